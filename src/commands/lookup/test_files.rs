//! What this machine remembers of the test files in a command's last run. Only their runner can
//! name them, and `--explain` and `--forget` do not start it.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use crate::client::Host;
use crate::commands::key::input::{Input, Kind};
use crate::commands::key::question::Question;
use crate::commands::workspace::history::History;
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::id::Digest;
use crate::node::trust::PartAnswer;

/// Limit on the commands of a workspace that have notes.
const MAX_COMMANDS: usize = 16;
/// Limit on the files of a command.
const MAX_FILES: usize = 20_000;
/// Limit on the files that an explanation names.
const MAX_EXPLAINED: usize = 50;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Notes {
    /// A path that one file has changed and another has read. Until a run is free of that, all
    /// files run.
    pub(crate) conflict: Option<String>,
    /// By name.
    files: BTreeMap<String, FileNote>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct FileNote {
    pub(crate) has_run: bool,
    /// Why it ran, unless that was due to its inputs.
    pub(crate) why: Option<String>,
    /// Why that run was not recorded.
    pub(crate) not_cached: Option<String>,
    /// The pass that was replayed or recorded.
    pub(crate) answer: Option<PartAnswer>,
    /// The last pass before that.
    pub(crate) earlier: Option<PartAnswer>,
}

type AllNotes = Vec<(Digest, Notes)>;

impl Notes {
    pub(crate) fn read(history: &History, command: &Question) -> Self {
        let (all, key): (AllNotes, _) = (history.test_files(), command.key());
        all.into_iter().find(|(other, _)| *other == key).map_or_default(|(_, it)| it)
    }

    /// Saves them for the commands with these keys.
    pub(crate) fn write(self, history: &History, keys: impl Iterator<Item = Digest>) {
        let mut all: AllNotes = history.test_files();
        for key in keys {
            all.retain(|(other, _)| *other != key);
            all.insert(0, (key, self.clone()));
        }
        all.truncate(MAX_COMMANDS);
        history.save_test_files(&all);
    }

    /// The notes after a later run.
    pub(crate) fn followed_by(
        self,
        files: BTreeMap<String, FileNote>,
        conflict: Option<String>,
    ) -> Self {
        let with_earlier = |(name, note): (String, FileNote)| {
            let earlier = self.files.get(&name).and_then(|it| it.answer.or(it.earlier));
            (name, FileNote { earlier, ..note })
        };
        Self { conflict, files: files.into_iter().take(MAX_FILES).map(with_earlier).collect_map() }
    }

    /// The last pass of each file.
    pub(crate) fn answers(&self) -> impl Iterator<Item = PartAnswer> {
        self.files.values().filter_map(|note| note.answer.or(note.earlier))
    }

    /// A line for each file that has run or would run.
    pub(crate) async fn explain(
        &self,
        host: &Host,
        command: &Question,
    ) -> Result<Vec<String>, EvalError> {
        let mut changes = Changes { host, command, known: HashMap::new() };
        let (mut coming, mut past) = (Vec::new(), Vec::new());
        if let Some(path) = &self.conflict {
            coming.push(format!("all test files run: one changes {path}, which another one reads"));
        }
        for (name, note) in &self.files {
            if let Some(what) = changes.since(note.answer).await? {
                coming.push(format!("test file {name} would run: {what}"));
            } else if let Some(why) = &note.not_cached {
                past.push(format!("test file {name} ran, and was not cached: {why}"));
            } else if note.has_run {
                let why = match (changes.since(note.earlier).await?, &note.why, note.earlier) {
                    (Some(what), ..) => what,
                    (None, Some(why), _) => why.clone(),
                    (None, None, Some(_)) => OTHER_KEY.to_owned(),
                    (None, None, None) => "it had no cached pass for its inputs".to_owned(),
                };
                past.push(format!("test file {name} ran: {why}"));
            }
        }
        let mut lines = [coming, past].concat();
        if let Some(more @ 1..) = lines.len().checked_sub(MAX_EXPLAINED) {
            lines.truncate(MAX_EXPLAINED);
            lines.push(format!("and {more} more test files"));
        }
        Ok(lines)
    }
}

const OTHER_KEY: &str = "its variables or the runner's settings differed, or its pass had expired";

/// Compares the workspace with the inputs of passes, most of which they have in common.
struct Changes<'a> {
    host: &'a Host,
    command: &'a Question,
    known: HashMap<Input, Digest>,
}

impl Changes<'_> {
    /// Names the first input that differs. `None` if none does, or the record is gone.
    async fn since(&mut self, pass: Option<PartAnswer>) -> Result<Option<String>, EvalError> {
        let Some(pass) = pass else { return Ok(None) };
        let trace = self.host.record_of(pass.id).await?.and_then(|record| record.trace);
        for root in trace.iter().flat_map(|trace| &trace.roots) {
            // A record has no hashes of variables.
            let Some(input) = Input::from_root(root).filter(|it| it.kind != Kind::Variable) else {
                continue;
            };
            let name = Input::new(input.kind, input.subject()).to_root(root.fingerprint).name;
            let now =
                self.known.entry(input).or_insert_with_key(|it| it.fingerprint(&self.command.dirs));
            if *now != root.fingerprint {
                return Ok(Some(format!("{} differs", if name.is_empty() { "." } else { &name })));
            }
        }
        Ok(None)
    }
}
