//! Turns the file accesses of an exited command into its inputs and outputs.
//!
//! `evalmesh run` caches a command's *answer*: what it printed, its exit status and the files that
//! it changed. While its *inputs* are unchanged, the answer is *replayed* in place of a new run. A
//! [`Watcher`] has collected the accesses. Each submodule derives one part of the result:
//!
//! - `written`: the files that the command changed;
//! - `accessed`: an input for each path that it read or examined;
//! - `listings`: an input for each directory that it listed, and each entry that it then created
//!   or removed there;
//! - `inherited`: the sources of generated files that it used, such as those of a test binary. They
//!   come from the *history*, a local file that says which earlier command wrote which file.
//!
//! A *tool cache* is a directory such as `target/`, which its tool keeps up to date. A replay does
//! not restore it, so an answer may require that files in there are unchanged.

mod accessed;
mod inherited;
mod listings;
mod written;

use std::path::{Path, PathBuf};

use self::written::Written;
use super::{Observed, Watcher, exists};
use crate::commands::rules::PathKind;
use crate::commands::unrecordable::Unrecordable;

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
        let is_leftover = |path: &&PathBuf| !self.is_restored_on_replay(path) && exists(path);
        let leftovers = written.iter().chain(self.changed.keys()).filter(is_leftover).cloned();
        let cache_files = self.cache_files.iter().cloned().chain(leftovers).collect();
        // A test or linter needs only the cache files whose sources are missing from `inputs`:
        // files that the history does not know, and that the test did not rebuild.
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
        // `programs` are those that the command ran: `target/` is a cache only if cargo was one.
        self.rules.kind(path, &self.programs) == PathKind::Ordinary
            && !self.rules.is_home_cache(path)
    }

    /// The machine-independent name under which a path is recorded, such as `src/lib.rs` or
    /// `~/.cargo/config.toml`.
    fn portable_name(&self, path: &Path) -> Result<String, Unrecordable> {
        self.dirs.portable_name(path).ok_or_else(|| Unrecordable::NonUtf8Path(path.to_owned()))
    }
}
