//! Turns what a [`Watcher`] has collected into the inputs and outputs of the exited command.
//!
//! The command's *answer* (output, exit status and changed files) is *replayed*, in place of a new
//! run, while its *inputs* keep their fingerprints (hashes of their state; `absent()` is that of a
//! missing path). Inputs come from three places:
//!
//! - the paths that the command accessed, to the degree ([`Exposure`]) that it saw their original
//!   state: from least to most, nothing, existence, metadata or content;
//! - the directories that it listed;
//! - the inputs of *producers*: earlier commands that generated files which this one used. A test
//!   binary, for example, brings along the sources that it was compiled from.
//!
//! The *history*, a local file for each project directory, remembers each producer's inputs. A
//! *tool cache* is a directory such as `target/`, which its tool keeps up to date; a replay does
//! not restore it.
//!
//! Inputs are fingerprinted again here. If another process changed one during the run, the answer
//! is [`Unrecordable`].

mod inherited;
mod listings;

use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use super::{AccessedPath, ChangedPath, Exposure, Observed, Watcher, exists};
use crate::commands::history::Input;
use crate::commands::rules::{PathKind, Rules};
use crate::commands::unrecordable::Unrecordable;
use crate::id::Digest;
use crate::record::RootKind;
use crate::tools::Dependency;
use crate::tools::state::{self, absent};

/// What a command changed.
struct Written {
    /// The files that it wrote, and everything that it removed. They update the history.
    files: Vec<PathBuf>,
    /// The paths that a replay must restore, each with its fingerprint before the command.
    changes: Vec<(PathBuf, Digest)>,
}

impl Watcher<'_> {
    /// Returns the inputs and outputs of the exited command, or why its answer cannot be recorded.
    pub(in crate::commands) fn finish(mut self) -> Result<Observed, Unrecordable> {
        if let Some(reason) = self.unrecordable.take() {
            return Err(reason);
        }
        let Written { files: written, changes } = self.written_or_removed()?;
        let mut inputs = self.accessed_inputs()?;
        self.add_listings(&mut inputs)?;
        self.add_listed_changes(&mut inputs)?;
        self.add_inherited_inputs(&mut inputs)?;
        // The history needs this order: a generated file depends only on the inputs that were
        // accessed before it was written.
        inputs.sort_by_key(|input| input.accessed_at);
        // A replay cannot bring back `target/debug/app`, so `cargo build` is replayed only while
        // all `cache_files` are unchanged: those that it used in tool caches, or left behind.
        let is_leftover = |path: &&PathBuf| !self.is_restored_on_replay(path) && path.exists();
        let leftovers = written.iter().filter(is_leftover).cloned();
        let cache_files = self.cache_files.iter().cloned().chain(leftovers).collect();
        // A test or linter needs only the cache files whose sources are missing from `inputs`:
        // files that have no known producer, and that the test did not rebuild.
        let unattributed_cache_files = self
            .unattributed_cache_files
            .iter()
            .filter(|path| !self.is_changed(path))
            .cloned()
            .collect();
        Ok(Observed { inputs, changes, written, cache_files, unattributed_cache_files })
    }

    /// Whether a replay restores this path. It does not restore tool caches, temporary files, or
    /// download caches in the home directory, such as `~/.cargo/registry`.
    fn is_restored_on_replay(&self, path: &Path) -> bool {
        self.rules.kind(path, &self.programs) == PathKind::Ordinary
            && !self.rules.is_home_cache(path)
    }

    /// Finds what the command wrote or removed, by comparing each path that it changed with the
    /// fingerprint from `before` the change.
    fn written_or_removed(&self) -> Result<Written, Unrecordable> {
        let (mut files, mut changes) = (Vec::new(), Vec::new());
        for (path, changed) in &self.changed {
            // A directory that the command created or moved here has only new contents, so walk all
            // of it. Otherwise, depth 0 visits just `path` itself.
            let is_all_new = changed.before == absent() || self.moved_dirs.contains(path);
            let depth = if is_all_new { usize::MAX } else { 0 };
            let entries = WalkDir::new(path).follow_root_links(false).max_depth(depth);
            for entry in entries {
                let entry = match entry {
                    Ok(entry) => entry,
                    // A removed path is handled after this loop.
                    Err(_) if !exists(path) || !self.is_restored_on_replay(path) => continue,
                    // A replay would lack the contents of an unreadable directory.
                    Err(_) => return Err(Unrecordable::UnrestorableChange(path.clone())),
                };
                let is_descendant = entry.path() != path;
                // The outer loop visits this path separately.
                if is_descendant && self.changed.contains_key(entry.path()) {
                    continue;
                }
                let before = if is_descendant { absent() } else { changed.before };
                if entry.file_type().is_file() {
                    files.push(entry.path().to_owned());
                }
                if self.is_restored_on_replay(entry.path())
                    && state::of_path(entry.path()) != before
                {
                    changes.push((entry.into_path(), before));
                }
            }
            if !exists(path) && changed.before != absent() {
                files.push(path.clone());
                if self.is_restored_on_replay(path) {
                    changes.push((path.clone(), changed.before));
                }
            }
        }
        Ok(Written { files, changes })
    }

    /// The inputs for the paths that the command accessed.
    fn accessed_inputs(&self) -> Result<Vec<Input>, Unrecordable> {
        let mut inputs = Vec::with_capacity(self.accessed.len());
        for accessed in &self.accessed {
            let AccessedPath { path, fingerprint, accessed_at, modified, is_cargo_only, .. } =
                accessed;
            // A path below a created or moved directory has changed too, but has no entry of its
            // own in `self.changed`.
            let implied_change = ChangedPath { before: *fingerprint, exposure: accessed.exposure };
            let is_in_new_dir = || {
                let is_moved = path.ancestors().any(|ancestor| self.moved_dirs.contains(ancestor));
                is_moved || self.is_new(path)
            };
            let own_change = self.changed.get(path);
            let change = own_change.or_else(|| is_in_new_dir().then_some(&implied_change));
            // `state::of_path` is the current fingerprint. If it differs although the command did
            // not change the path, another process did.
            if change.is_none() && state::of_path(path) != *fingerprint {
                return Err(Unrecordable::ChangedDuringRun(path.clone()));
            }
            let exposure = change.map_or(accessed.exposure, |it| self.effective_exposure(path, it));
            let (kind, fingerprint) = match exposure {
                Exposure::Nothing => continue,
                // The kind says what must match for a replay. `Absent`: only whether the path
                // exists, either way. `State`: its whole state (type, mode and contents).
                Exposure::Existence => (RootKind::Absent, state::existence(*fingerprint)),
                Exposure::Metadata | Exposure::Content => (RootKind::State, *fingerprint),
            };
            let dependency = Dependency { kind, name: self.portable_name(path)? };
            let is_overwritten = change.is_some() && exposure < Exposure::Content;
            // The history stores inputs for later commands to inherit. Two kinds are left out:
            // files that only cargo itself read, such as manifests, which a later cargo command
            // reads directly; and files that were overwritten unread, from which nothing was
            // generated.
            let skip_history = *is_cargo_only || is_overwritten;
            inputs.push(Input {
                dependency,
                fingerprint,
                accessed_at: *accessed_at,
                modified: *modified,
                skip_history,
            });
        }
        Ok(inputs)
    }

    /// How much of a changed path's original state the answer depends on. This can be less than the
    /// command saw, so that its own outputs do not invalidate its answer.
    fn effective_exposure(
        &self,
        path: &Path,
        &ChangedPath { before, exposure }: &ChangedPath,
    ) -> Exposure {
        let (existed, exists) = (before != absent(), exists(path));
        // Created and removed again, probably under a random name.
        let is_scratch_file = exposure == Exposure::Existence && !existed && !exists;
        // Build tools `stat` their old output, but produce the same new one regardless.
        let is_rebuilt = exposure < Exposure::Content && exists && self.rules.is_build_tool;
        // Cargo generated `Cargo.lock`. The answer stays valid for the next run, although the file
        // exists by then.
        let is_new_cargo_lock =
            !existed && exists && Rules::is_cargo_managed_lock(path, &self.programs);
        match exposure {
            _ if is_scratch_file || is_rebuilt || is_new_cargo_lock => Exposure::Nothing,
            // A test or linter overwrote its last report without reading it.
            Exposure::Metadata if exists && self.rules.is_check => Exposure::Existence,
            _ => exposure,
        }
    }

    /// The machine-independent name under which a path is recorded, such as `src/lib.rs` or
    /// `~/.cargo/config.toml`.
    fn portable_name(&self, path: &Path) -> Result<String, Unrecordable> {
        self.dirs.portable_name(path).ok_or_else(|| Unrecordable::NonUtf8Path(path.to_owned()))
    }
}
