//! Finds bytecode that hides a warning from a command for which warnings are errors.
//!
//! Python warns of an invalid escape, for example, only while it compiles. Such a command passes
//! with `__pycache__` and fails without it. Only the interpreter knows what it warns of.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::Watcher;
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::Profile;
use crate::commands::key::texts::read_searched_text;
use crate::observe::Program;

#[derive(Default)]
pub(super) struct Warnings {
    /// The `strict_with` of the programs that have run.
    patterns: Vec<String>,
    /// Whether the command line or a variable of one of them matches.
    is_strict: bool,
    /// By interpreter, the sources that it did not have to compile.
    skipped: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
}

impl Warnings {
    pub(super) fn on_program(&mut self, profile: &Profile, program: &Program) {
        for cache in profile.caches.iter().filter(|cache| !cache.strict_with.is_empty()) {
            self.patterns.retain(|known| !cache.strict_with.contains(known));
            self.patterns.extend_from_slice(&cache.strict_with);

            let args: Vec<_> = program.args.iter().map(|arg| arg.as_encoded_bytes()).collect();
            let variables = program.env.iter().map(|(name, value)| {
                [name.as_encoded_bytes(), value.as_encoded_bytes()].join(&b'=')
            });
            let mut texts = variables.chain([args.join(&b' ')]);
            self.is_strict |= texts.any(|text| any_matches(&cache.strict_with, text));
        }
    }
}

impl Watcher<'_> {
    /// Notes that the current process reads the bytecode of `source`.
    pub(super) fn note_skipped_source(&mut self, source: &Path) {
        let traits = self.processes.traits();
        let name = traits.executable.file_name().unwrap_or_default().as_encoded_bytes();
        let is_interpreter = traits.profiles.iter().any(|profile| {
            any_matches(&profile.programs, name)
                && profile.caches.iter().any(|cache| !cache.strict_with.is_empty())
        });
        if is_interpreter {
            let skipped = self.warnings.skipped.entry(traits.executable.clone()).or_default();
            skipped.insert(source.to_owned());
        }
    }

    /// A source that might have failed the command if it had been compiled.
    pub(super) fn source_with_hidden_warning(&self, read: &BTreeSet<PathBuf>) -> Option<&PathBuf> {
        let Warnings { patterns, is_strict, skipped } = &self.warnings;
        if skipped.is_empty() {
            return None;
        }
        let own = read.iter().filter(|path| !self.rules.is_installed(path));
        let mut texts = own.filter_map(|path| read_searched_text(path));
        if !is_strict && !texts.any(|text| any_matches(patterns, text)) {
            return None;
        }
        skipped.iter().find_map(|(interpreter, sources)| {
            // An interpreter that cannot be asked vouches for none.
            sources.iter().nth(count_without_warning(interpreter, sources).unwrap_or(0))
        })
    }
}

/// How many of the sources compile before the first warning. None of their code runs.
fn count_without_warning(interpreter: &Path, sources: &BTreeSet<PathBuf>) -> io::Result<usize> {
    let mut command = Command::new(interpreter);
    command.args(["-I", "-S", "-B", "-Werror", "-c", COMPILE]);
    command.env_remove(crate::node::bucket_calls::BUCKET_KEY_VAR);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn()?;
    let names: Vec<_> = sources.iter().map(|path| path.as_os_str().as_encoded_bytes()).collect();
    let written = child.stdin.take().map(|mut stdin| stdin.write_all(&names.join(&0)));
    let output = child.wait_with_output()?;
    written.transpose()?;
    Ok(output.stdout.len())
}

/// Prints one byte for each file that it has compiled.
const COMPILE: &str = r"
import sys
for name in sys.stdin.buffer.read().split(b'\0'):
    with open(name, 'rb') as source:
        compile(source.read(), name, 'exec')
    sys.stdout.write('.')
";
