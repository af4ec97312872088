//! The file of `evalmesh slot reconcile`.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;

use crate::cli::programs::files;
use crate::cli::{Failure, exit, parse_size};
use crate::slot::{Registration, SlotLimits};

/// `slot` is required, so that an empty file does not remove all slots.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    slot: Vec<Table>,
}

/// The arguments of `evalmesh slot set`. Paths are relative to the file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    name: Spanned<String>,
    program: PathBuf,
    kind: Spanned<String>,
    probe: Option<PathBuf>,
    timeout: Option<Spanned<String>>,
    cpu: Option<Spanned<String>>,
    memory: Option<Spanned<String>>,
    output: Option<Spanned<String>>,
}

struct ListFile<'a> {
    path: &'a Path,
    text: String,
}

/// Reads the file, and the programs and probes that it names.
pub(super) fn read(path: &Path) -> Result<Vec<Registration>, Failure> {
    let text = std::fs::read_to_string(path).map_err(|error| Failure::unreadable(path, &error))?;
    let file = ListFile { path, text };
    let list: List = toml::from_str(&file.text)
        .map_err(|error| file.error(error.span().unwrap_or_default().start, error.message()))?;
    list.slot.iter().map(|table| file.registration(table)).collect()
}

impl ListFile<'_> {
    fn registration(&self, table: &Table) -> Result<Registration, Failure> {
        let time = |text| self.parse(text, humantime::parse_duration);
        let size = |text| self.parse(text, parse_size);
        let read = |path: &Path| files::read(&self.path.with_file_name("").join(path));
        Ok(Registration {
            name: self.parse(&table.name, str::parse)?,
            kind: self.parse(&table.kind, str::parse)?,
            limits: SlotLimits {
                memory: table.memory.as_ref().map(size).transpose()?,
                output: table.output.as_ref().map(size).transpose()?,
                time: table.timeout.as_ref().map(time).transpose()?,
                cpu: table.cpu.as_ref().map(time).transpose()?,
            },
            code: read(&table.program)?.into(),
            probe: table.probe.as_deref().map(read).transpose()?.map(Into::into),
        })
    }

    fn parse<T, E: Display>(
        &self,
        text: &Spanned<String>,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<T, Failure> {
        parse(text.get_ref()).map_err(|error| self.error(text.span().start, error))
    }

    fn error(&self, offset: usize, problem: impl Display) -> Failure {
        let line = 1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        let hint =
            "each `[[slot]]` has a `name`, a `program` and a `kind`; `slot = []` removes all";
        Failure::new(exit::USAGE, problem.to_string(), hint).in_line(self.path, line)
    }
}
