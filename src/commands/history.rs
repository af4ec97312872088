//! Remembers which inputs the files of a workspace were built from, in one machine-local file.
//!
//! The parent module *observes* a command (traces its file accesses) and records its result, the
//! *answer*. While the inputs are unchanged, the answer is *replayed* instead of running the
//! command again.
//!
//! A build tool that finds an up-to-date object file may never open the headers behind it, yet its
//! result depends on them. So for each file that an observed command wrote, the history keeps the
//! inputs that the command had accessed until then. Later commands that use the file inherit them.
//!
//! The history also lists the commands that fail under observation, and the files that must be in
//! tool caches (such as `target/`) for a recorded answer to be replayed.
//!
//! Invariant: an entry is valid only while its file has the same [`Stamp`] (inode, size and
//! modification time). Losing entries causes extra runs, but no wrong answers.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::id::Digest;
use crate::node::unix_micros;
use crate::private_files;
use crate::tools::Dependency;
use crate::tools::contents::Stamp;

/// Raised when the format or the fingerprints change, so that older files are not used.
pub(super) const VERSION: u8 = 2;
/// A history file is named by this many characters of the digest of its workspace's path and
/// [`VERSION`].
pub(super) const FILE_NAME_LEN: usize = 16;
/// Limit on history files. The least recently written one is evicted.
const MAX_WORKSPACES: usize = 200;
/// Limit on file entries in one history. Exceeding it clears them all.
const MAX_FILES: usize = 100_000;
/// Stale file entries are pruned once there are over `2 * len_after_prune + PRUNE_SLACK` entries.
const PRUNE_SLACK: usize = 500;
/// Limit on answers with required cache files. Exceeding it clears them all.
const MAX_ANSWERS: usize = 64;

/// A path or directory listing that a command accessed, with its fingerprint (a hash of its state)
/// at that time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Input {
    pub(super) dependency: Dependency,
    pub(super) fingerprint: Digest,
    /// The time of the first access, in microseconds since the Unix epoch.
    pub(super) accessed_at: i64,
    /// The file's modification time in the same unit. 0 for missing files and listings.
    pub(super) modified: i64,
    /// Set if later commands need not inherit this input, which is then not saved: the command
    /// overwrote the path without reading it, or its tool rechecks it in every run.
    #[serde(skip)]
    pub(super) skip_history: bool,
}

/// The stored form of a file's [`Origin`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct FileEntry {
    stamp: Stamp,
    /// The number of the command in [`History::commands`].
    command: u32,
    /// See [`Origin::input_count`].
    input_count: u32,
}

/// Which command wrote a file, and from which inputs.
pub(super) struct Origin {
    /// The number of the command that wrote it.
    pub(super) command: u32,
    /// How many of its inputs the command had accessed when it wrote the file.
    pub(super) input_count: usize,
}

/// The history of one workspace.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct History {
    /// The inputs of each command, by its number.
    commands: HashMap<u32, Vec<Input>>,
    files: HashMap<PathBuf, FileEntry>,
    /// The length of `files` after the last pruning.
    len_after_prune: usize,
    /// The digests of the cache keys of commands that fail under observation, such as setuid
    /// programs.
    unobservable: BTreeSet<Digest>,
    /// For each answer id, the files in tool caches that must be unchanged for a replay.
    /// A path without a stamp must still be missing.
    required_cache_files: HashMap<String, Vec<(PathBuf, Option<Stamp>)>>,
}

impl History {
    /// Loads a history. A missing or corrupt file yields an empty one.
    pub(super) fn read(path: &Path) -> Self {
        let saved = fs::read(path).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok());
        saved.unwrap_or_default()
    }

    pub(super) fn save(&self, path: &Path) -> io::Result<()> {
        if !path.exists() {
            path.parent().map_or(Ok(()), evict_oldest)?;
        }
        private_files::replace(path, &postcard::to_stdvec(self).map_err(io::Error::other)?)
    }

    /// Which command wrote a file. `None` if that is unknown or the file has changed since.
    pub(super) fn origin(&self, path: &Path) -> Option<Origin> {
        let is_unchanged = |entry: &&FileEntry| stamp(path) == Some(entry.stamp);
        let entry = self.files.get(path).filter(is_unchanged)?;
        self.commands.get(&entry.command)?;
        Some(Origin { command: entry.command, input_count: entry.input_count as usize })
    }

    /// Whether a known command wrote this file from scratch. One that edited it in place, such as
    /// `strip` or `chmod`, had it as an input, under the workspace-relative `name`.
    pub(super) fn is_generated(&self, path: &Path, name: &str) -> bool {
        let is_itself = |input: &Input| input.dependency.name == name && input.modified != NO_MTIME;
        let inputs = self.origin(path).map(|origin| self.inputs(origin.command, usize::MAX));
        inputs.is_some_and(|inputs| !inputs.iter().any(is_itself))
    }

    /// The first `count` inputs of a command, in order of access.
    pub(super) fn inputs(&self, command: u32, count: usize) -> &[Input] {
        let all = self.commands.get(&command).map_or(&[][..], Vec::as_slice);
        &all[..count.min(all.len())]
    }

    /// Adds a command and the files that it wrote or removed. `inputs` must be sorted by access
    /// time.
    pub(super) fn add(&mut self, mut inputs: Vec<Input>, written: impl Iterator<Item = PathBuf>) {
        inputs.retain(|input| !input.skip_history);
        let command = self.commands.keys().max().map_or(0, |last| last.wrapping_add(1));
        for path in written {
            let (Some(stamp), Ok(metadata)) = (stamp(&path), fs::symlink_metadata(&path)) else {
                self.files.remove(&path);
                continue;
            };
            // A file cannot depend on inputs accessed after it was written. A modification time
            // from before the run was copied, as by `cp -p`, so assume that all inputs apply.
            let modified = modified(&metadata);
            let first_access = inputs.first().map_or(i64::MAX, |input| input.accessed_at);
            let written_by = modified.saturating_add(MTIME_LAG_MICROS);
            let preceding_inputs = if modified < first_access {
                inputs.len()
            } else {
                inputs.partition_point(|input| input.accessed_at <= written_by)
            };
            let input_count = u32::try_from(preceding_inputs).unwrap_or(u32::MAX);
            self.files.insert(path, FileEntry { stamp, command, input_count });
        }
        self.commands.insert(command, inputs);
        if self.files.len() > 2 * self.len_after_prune + PRUNE_SLACK {
            self.files.retain(|path, entry| stamp(path) == Some(entry.stamp));
            self.len_after_prune = self.files.len();
        }
        if self.files.len() > MAX_FILES {
            self.files.clear();
        }
        let referenced: BTreeSet<u32> = self.files.values().map(|entry| entry.command).collect();
        self.commands.retain(|command, _| referenced.contains(command));
    }

    /// Whether the command whose cache key has this digest is known to fail under observation.
    pub(super) fn is_unobservable(&self, key: Digest) -> bool {
        self.unobservable.contains(&key)
    }

    pub(super) fn mark_unobservable(&mut self, key: Digest) {
        self.unobservable.insert(key);
    }

    /// Stores the current stamps of the cache files that an answer requires.
    pub(super) fn require_cache_files(
        &mut self,
        answer_id: String,
        paths: impl Iterator<Item = PathBuf>,
    ) {
        if self.required_cache_files.len() >= MAX_ANSWERS {
            self.required_cache_files.clear();
        }
        let required_cache_files = paths.map(|path| (path.clone(), stamp(&path)));
        self.required_cache_files.insert(answer_id, required_cache_files.collect());
    }

    /// Whether the cache files that an answer requires are known here and unchanged.
    pub(super) fn has_required_cache_files(&self, answer_id: &str) -> bool {
        let is_unchanged = |(path, saved): &(PathBuf, Option<Stamp>)| stamp(path) == *saved;
        self.required_cache_files
            .get(answer_id)
            .is_some_and(|required_cache_files| required_cache_files.iter().all(is_unchanged))
    }
}

/// Deletes the least recently written history if the directory is at its limit.
fn evict_oldest(dir: &Path) -> io::Result<()> {
    let mut saved = Vec::new();
    for entry in
        fs::read_dir(dir)?.flatten().filter(|entry| entry.file_name().len() == FILE_NAME_LEN)
    {
        saved.push((entry.metadata()?.modified()?, entry.path()));
    }
    match saved.iter().min() {
        Some((_, oldest)) if saved.len() >= MAX_WORKSPACES => fs::remove_file(oldest),
        _ => Ok(()),
    }
}

/// File timestamps come from a coarse clock, which lags the system clock by up to one kernel tick.
const MTIME_LAG_MICROS: i64 = 10_000;

/// The time in microseconds since 1970.
pub(super) fn now() -> i64 {
    i64::try_from(unix_micros()).unwrap_or(i64::MAX)
}

/// The stamp of a path, without its ctime, so that a new hard link does not invalidate it.
fn stamp(path: &Path) -> Option<Stamp> {
    let metadata = fs::symlink_metadata(path).ok()?;
    Stamp::of(&metadata).map(Stamp::without_ctime)
}

/// The modification time of what has none: a missing file, or a directory listing.
pub(super) const NO_MTIME: i64 = 0;

/// When a file was last modified, in microseconds since 1970. Never [`NO_MTIME`].
pub(super) fn modified(metadata: &fs::Metadata) -> i64 {
    use std::os::unix::fs::MetadataExt;
    let micros = metadata.mtime().saturating_mul(1_000_000);
    micros.saturating_add(metadata.mtime_nsec() / 1000).max(NO_MTIME + 1)
}
