//! What this machine knows about a workspace, in files of the data directory.
//!
//! Invariant: these files are only caches. If one is lost, damaged or overwritten by a concurrent
//! run, commands are shared less or waited for in vain, but no answer is wrong.

use std::collections::{HashMap, VecDeque};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::clues::Clues;
use super::origins::{Generated, Origins};
use crate::commands::key::input::Inputs;
use crate::commands::key::question::Question;
use crate::commands::key::variables::Variables;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::id::Digest;
use crate::memo::contents;
use crate::memo::entry::Key;
use crate::node::{GENERATION_FILE, WORKSPACES_DIR, unix_micros};
use crate::private_files;

/// The length of the files' names, which are prefixes of hashes.
const FILE_NAME_LEN: usize = 16;
/// Limit on the files of all workspaces. The least recently written one is evicted.
const MAX_FILES: usize = 400;
/// Limit on the runs of a workspace that are remembered.
const MAX_RUNS: usize = 64;
/// A cheap part is timed again after so long.
const CHEAP_FOR: Duration = Duration::from_hours(1);

/// The hashes of the command lines of parts that cost less than their lookup.
#[derive(Default)]
pub(crate) struct CheapParts {
    /// Each with the time at which that was found, in microseconds.
    since: HashMap<Digest, u64>,
    has_grown: bool,
}

impl CheapParts {
    pub(crate) fn contains(&self, line: Digest) -> bool {
        self.since.contains_key(&line)
    }

    pub(crate) fn add(&mut self, line: Digest) {
        self.since.insert(line, unix_micros());
        self.has_grown = true;
    }
}

/// The last run of a command with the same key and variables.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LastRun {
    pub(crate) key: Digest,
    pub(crate) variables: Variables,
    pub(crate) took: Duration,
    /// Why its answer was not kept.
    pub(crate) not_kept: Option<String>,
    /// Whether observation changed what it does, so that it must run unobserved.
    pub(crate) is_unobservable: bool,
}

impl LastRun {
    pub(crate) fn new(
        question: &Question,
        took: Duration,
        not_kept: Option<&Unrecordable>,
    ) -> Self {
        Self {
            key: question.key(),
            variables: question.variables.clone(),
            took,
            not_kept: not_kept.map(|why| format!("{why}{}", why.hint())),
            is_unobservable: not_kept.is_some_and(Unrecordable::is_due_to_observation),
        }
    }
}

/// Whether a command would find its caches in this checkout, had it never been replayed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Warmth {
    /// It has not been used here.
    Cold,
    /// It has been replayed here. Without evalmesh, that would have been a run.
    Replayed,
    /// It has run here. If its last run was complete, it took this long.
    Ran(Option<Duration>),
}

/// The files of one workspace.
pub(crate) struct History {
    /// `None` for a node without a data directory. Nothing is kept then.
    dir: Option<PathBuf>,
    workspace: PathBuf,
    /// The [`GENERATION_FILE`] when this was opened. No other generation sees these files.
    generation: Vec<u8>,
}

impl History {
    /// Also loads the hashes of files that earlier processes have computed.
    pub(crate) fn open(data_dir: &Path, workspace: &Path) -> Self {
        let dir = data_dir.join(WORKSPACES_DIR);
        let _ = private_files::create_dir_all(&dir);
        contents::load(&dir.join("contents"));
        let generation = fs::read(dir.join(GENERATION_FILE)).unwrap_or_default();
        Self { dir: Some(dir), workspace: workspace.to_owned(), generation }
    }

    pub(crate) fn open_or_empty(data_dir: Option<&Path>, workspace: &Path) -> Self {
        let empty = || Self { dir: None, workspace: workspace.to_owned(), generation: Vec::new() };
        data_dir.map_or_else(empty, |data_dir| Self::open(data_dir, workspace))
    }

    /// Saves the hashes of files, so that the next lookup need not read them again.
    pub(crate) fn save_hashes(&self) {
        if let Some(dir) = &self.dir {
            let _ = contents::save(&dir.join("contents"));
        }
    }

    /// The last runs, newest first.
    pub(crate) fn runs(&self) -> VecDeque<LastRun> {
        self.read("runs 1")
    }

    pub(crate) fn last_run(&self, question: &Question) -> Option<LastRun> {
        let key = question.key();
        self.runs().into_iter().find(|run| run.key == key && run.variables == question.variables)
    }

    /// What observation did to the command with this key, if it has to run unobserved.
    pub(crate) fn why_unobservable(&self, key: Digest) -> Option<String> {
        self.runs().into_iter().find(|run| run.key == key && run.is_unobservable)?.not_kept
    }

    pub(crate) fn forget_runs(&self, key: Digest) {
        let mut runs = self.runs();
        runs.retain(|run| run.key != key);
        let _ = self.write("runs 1", &runs);
    }

    pub(crate) fn add_run(&self, run: LastRun) {
        let mut runs = self.runs();
        runs.retain(|other| (other.key, &other.variables) != (run.key, &run.variables));
        runs.push_front(run);
        // Whether a command can be observed is worth more than why it missed.
        while runs.len() > MAX_RUNS {
            let oldest = runs.iter().skip(1).rposition(|run| !run.is_unobservable);
            runs.remove(oldest.map_or(MAX_RUNS, |index| index + 1));
        }
        let _ = self.write("runs 1", &runs);
    }

    pub(crate) fn warmth(&self, key: Digest) -> Warmth {
        let runs = self.runs();
        if let Some(run) = runs.iter().find(|run| run.key == key) {
            return Warmth::Ran(run.not_kept.is_none().then_some(run.took));
        }
        let hits = self.hits();
        // A list that is full may have lost the key.
        let is_unknown = runs.len() >= MAX_RUNS || hits.len() >= MAX_RUNS;
        if is_unknown || hits.contains(&key) { Warmth::Replayed } else { Warmth::Cold }
    }

    /// Notes that the command with this key has been replayed.
    pub(crate) fn add_hit(&self, key: Digest) {
        let mut hits = self.hits();
        hits.push_front(key);
        hits.truncate(MAX_RUNS);
        let _ = self.write("hits 1", &hits);
    }

    fn hits(&self) -> VecDeque<Digest> {
        self.read("hits 1")
    }

    pub(crate) fn origins(&self) -> Origins {
        self.read("origins 5")
    }

    pub(crate) fn add_origins(&self, generated: &Generated) {
        if !generated.files.is_empty() {
            let mut origins = self.origins();
            origins.add(generated);
            let _ = self.write("origins 5", &origins);
        }
    }

    pub(crate) fn cheap_parts(&self) -> CheapParts {
        let (mut since, now): (HashMap<Digest, u64>, _) = (self.read("cheap 1"), unix_micros());
        since.retain(|_, since| Duration::from_micros(now.abs_diff(*since)) < CHEAP_FOR);
        CheapParts { since, has_grown: false }
    }

    pub(crate) fn save_cheap_parts(&self, parts: &CheapParts) {
        if parts.has_grown {
            let _ = self.write("cheap 1", &parts.since);
        }
    }

    /// See `lookup::test_files`.
    pub(crate) fn test_files<T: DeserializeOwned + Default>(&self) -> T {
        self.read("test files 1")
    }

    pub(crate) fn save_test_files(&self, notes: &impl Serialize) {
        let _ = self.write("test files 1", notes);
    }

    pub(crate) fn clues(&self) -> Clues {
        self.of_machine().read("clues 1")
    }

    pub(crate) fn add_clues(&self, question: &Question, inputs: &Inputs) {
        let mut clues = self.clues();
        clues.add(question, inputs);
        let _ = self.of_machine().write("clues 1", &clues);
    }

    /// The files that all workspaces share.
    fn of_machine(&self) -> Self {
        Self {
            dir: self.dir.clone(),
            workspace: PathBuf::new(),
            generation: self.generation.clone(),
        }
    }

    /// The file with this content and version of its format.
    fn path(&self, format: &str) -> Option<PathBuf> {
        let place = [self.workspace.as_os_str().as_encoded_bytes(), &self.generation].concat();
        let name = Key::new(format).with(place).finish();
        Some(self.dir.as_ref()?.join(&name.to_string()[..FILE_NAME_LEN]))
    }

    fn read<T: DeserializeOwned + Default>(&self, format: &str) -> T {
        let file = self.path(format).and_then(|path| fs::read(path).ok()).unwrap_or_default();
        let checked = file.split_last_chunk().filter(|(it, sum)| Digest::of(it).as_bytes() == *sum);
        checked.and_then(|(bytes, _)| postcard::from_bytes(bytes).ok()).unwrap_or_default()
    }

    fn write(&self, format: &str, value: &impl Serialize) -> io::Result<()> {
        let (Some(dir), Some(path)) = (&self.dir, self.path(format)) else { return Ok(()) };
        if !path.exists() {
            Self::evict_oldest(dir)?;
        }
        let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
        // The file is not synced, so it needs a checksum.
        private_files::replace(&path, &[&bytes[..], Digest::of(&bytes).as_bytes()].concat())
    }

    /// Deletes the least recently written file if the directory is at its limit.
    fn evict_oldest(dir: &Path) -> io::Result<()> {
        let mut saved = Vec::new();
        for entry in fs::read_dir(dir)?.flatten() {
            if entry.file_name().len() == FILE_NAME_LEN {
                saved.push((entry.metadata()?.modified()?, entry.path()));
            }
        }
        match saved.iter().min() {
            Some((_, oldest)) if saved.len() >= MAX_FILES => fs::remove_file(oldest),
            _ => Ok(()),
        }
    }
}
