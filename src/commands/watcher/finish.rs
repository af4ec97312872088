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

use std::collections::BTreeSet;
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
        let required_files = self.required_files(&written);
        let follows_absolute_symlink = self.follows_absolute_symlink;
        Ok(Observed { inputs, changes, written, required_files, follows_absolute_symlink })
    }

    /// The paths that a replay does not restore, and that must therefore still be as the command
    /// left them. `written` has the files that it wrote and everything that it removed.
    fn required_files(&self, written: &[PathBuf]) -> BTreeSet<PathBuf> {
        let left_behind = written.iter().chain(self.changed.keys().filter(|path| exists(path)));
        let left_behind = left_behind.filter(|path| !self.is_restored_on_replay(path));
        if !self.rules.is_check {
            // A replay cannot bring back `target/debug/app`, so `cargo build` is replayed only
            // while all is unchanged that it used in tool caches, or left behind.
            return self.cache_files.iter().chain(left_behind).cloned().collect();
        }
        // A test or linter needs only the cache files whose sources are not among its inputs (the
        // history does not know them, and it did not rebuild them), and the reports that it was
        // asked to write.
        let unknown = self.unattributed_cache_files.iter().filter(|path| !self.is_changed(path));
        let reports = left_behind.filter(|path| self.rules.is_in_arguments(path));
        unknown.chain(reports).cloned().collect()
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
