//! Imports the three files in which releases before 0.2.0 counted commands, models and build tools.
//!
//! 490660e6 counted the hits of commands and build tools both there and in the history. Either may
//! lack some: the history is younger than c804c23's file and loses a minute in a crash, and users
//! may have deleted a file. So of two counts of the same thing, the larger is taken.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::history::{History, Tally, Usage, short_name};
use super::lookup::Kind;
use super::millis;
use super::savings::{BuildTool, Model, PARTS_OF};

/// JSON lines, each a [`CommandLine`].
const COMMANDS: &str = "workspaces/saved";
/// JSON lines, each a [`Model`].
const MODELS: &str = "model-calls";
/// A JSON object with a [`BuildTool`] for each name.
const BUILD_TOOLS: &str = "build-cache-usage.json";

/// `answers` replays of `command` saved `ms` milliseconds in total.
#[derive(Deserialize)]
struct CommandLine {
    command: String,
    answers: u64,
    ms: u64,
}

/// Adds the files to a history that does not have them yet. Returns whether they had any content.
/// After an error, the history is unchanged.
pub(super) fn import(history: &mut History, data_dir: &Path) -> io::Result<bool> {
    if history.has_imported {
        return Ok(false);
    }
    let read = |name| match fs::read(data_dir.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        bytes => bytes,
    };
    let (commands, models, tools) = (read(COMMANDS)?, read(MODELS)?, read(BUILD_TOOLS)?);
    import_commands(history, lines(&commands));
    for Model { model, usage } in lines(&models) {
        let total = history.models.entry(short_name(model.into())).or_default();
        total.spent.add(usage.spent);
        total.avoided.add(usage.avoided);
    }
    import_build_tools(history, serde_json::from_slice(&tools).unwrap_or_default());
    history.has_imported = true;
    Ok(commands.len() + models.len() + tools.len() > 0)
}

/// Deletes the files, once the history that includes them is on disk.
pub(super) fn remove(data_dir: &Path) {
    for name in [COMMANDS, MODELS, BUILD_TOOLS] {
        // One that stays is not imported again.
        drop(fs::remove_file(data_dir.join(name)));
    }
}

fn import_commands(history: &mut History, lines: impl Iterator<Item = CommandLine>) {
    let mut by_line = BTreeMap::<String, Tally>::new();
    let mut of_parts = Vec::new();
    for CommandLine { command, answers, ms } in lines {
        let saved_ms = millis(Duration::from_millis(ms));
        if let Some(command) = command.strip_prefix(PARTS_OF) {
            of_parts.push((command.to_owned(), answers, saved_ms));
        } else {
            let tally = by_line.entry(short_name(command.into()).into()).or_default();
            tally.hits = tally.hits.saturating_add(answers);
            tally.saved_ms += saved_ms;
        }
    }
    merge(history, Kind::Command, &by_line);

    // The history had no parts.
    for (command, runs, saved_ms) in of_parts {
        let usage = row(history, Kind::Command, &command);
        usage.parts.runs = usage.parts.runs.saturating_add(runs);
        usage.parts.saved_ms += saved_ms;
        usage.tally.saved_ms += saved_ms;
        history.kinds.entry(Kind::Command).or_default().saved_ms += saved_ms;
    }
}

fn import_build_tools(history: &mut History, tools: BTreeMap<String, BuildTool>) {
    let mut by_name = BTreeMap::new();
    for (name, BuildTool { hits, misses, read_bytes, written_bytes, saved_ms }) in tools {
        let usage = row(history, Kind::BuildCache, &name);
        usage.read_bytes = read_bytes;
        usage.written_bytes = written_bytes;
        let saved_ms = millis(Duration::from_millis(saved_ms));
        by_name.insert(name, Tally { hits, misses, saved_ms, ..Tally::default() });
    }
    merge(history, Kind::BuildCache, &by_name);
}

/// Raises each row to the count of a file, and the total to at least that of the rows.
fn merge(history: &mut History, kind: Kind, by_name: &BTreeMap<String, Tally>) {
    let raise = |tally: &mut Tally, other: &Tally| {
        tally.hits = tally.hits.max(other.hits);
        tally.misses = tally.misses.max(other.misses);
        tally.saved_ms = tally.saved_ms.max(other.saved_ms);
    };
    for (name, tally) in by_name {
        raise(&mut row(history, kind, name).tally, tally);
    }
    if let Some(rows) = history.names.get(&kind) {
        let sum = Tally::sum(rows.values().map(|usage| &usage.tally));
        raise(history.kinds.entry(kind).or_default(), &sum);
    }
}

/// No row makes room for an imported one. A table that is too long then does not grow further.
fn row<'a>(history: &'a mut History, kind: Kind, name: &str) -> &'a mut Usage {
    let name = short_name(name.into());
    let rows = history.names.entry(kind).or_default();
    rows.entry(name.clone()).or_insert_with(|| Usage::new(kind, name, 0))
}

/// Skips malformed lines, such as one that a crash has cut.
fn lines<T: DeserializeOwned>(bytes: &[u8]) -> impl Iterator<Item = T> {
    bytes.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::activity::lookup::{Lookup, Outcome, Source};
    use crate::node::activity::savings::Savings;

    fn hit(history: &mut History, kind: Kind, name: &str, ms: u64) {
        let outcome = Outcome::Hit { source: Source::Disk, saved: Duration::from_millis(ms) };
        history.add(Lookup { kind, name: name.into(), id: None, took: Duration::ZERO, outcome }, 0);
    }

    fn rows(savings: &Savings) -> Vec<(&str, u64, u64)> {
        savings.commands.iter().map(|row| (&*row.command, row.hits, row.saved_ms)).collect()
    }

    #[test]
    fn a_hit_that_two_files_have_counts_once_and_a_second_import_adds_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name, text: &str| fs::write(folder.path().join(name), text).unwrap();
        fs::create_dir(folder.path().join("workspaces")).unwrap();
        write(
            COMMANDS,
            r#"{"command":"make","answers":1,"ms":700}
               {"command":"make","answers":1,"ms":300}
               {"command":"parts of make","answers":2,"ms":50}
               {"command":"older","answers":3,"ms":9}
               {"command":"cut of"#,
        );
        let tally = r#"{"calls":1,"input_tokens":3,"output_tokens":5}"#;
        write(
            MODELS,
            &format!("{{\"model\":\"m\",\"spent\":{tally},\"avoided\":{tally}}}\n").repeat(2),
        );
        write(BUILD_TOOLS, r#"{"nx":{"hits":1,"misses":4,"read_bytes":9,"saved_ms":20}}"#);
        let mut history = History::default();
        hit(&mut history, Kind::Command, "make", 300);
        hit(&mut history, Kind::Command, "only here", 2);
        hit(&mut history, Kind::BuildCache, "nx", 20);

        for is_first in [true, false] {
            assert_eq!(import(&mut history, folder.path()).unwrap(), is_first);
            let savings = Savings::of(&history);
            assert_eq!(
                rows(&savings),
                [("make", 2, 1000), ("parts of make", 2, 50), ("older", 3, 9), ("only here", 1, 2)]
            );
            assert_eq!((savings.saved_ms, history.kinds[&Kind::Command].hits), (1061, 6));
            assert_eq!(savings.models[0].usage.avoided.output_tokens, 10);
            let nx =
                BuildTool { hits: 1, misses: 4, read_bytes: 9, written_bytes: 0, saved_ms: 20 };
            assert_eq!(savings.build_tools["nx"], nx);
        }
    }
}
