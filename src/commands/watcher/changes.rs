//! Tracks the changes that a command makes to the file system.
//!
//! Whatever a change reveals about the old state, its [`Exposure`], becomes an input. The path is
//! an output from then on, and later reads of it are not inputs.
//!
//! Changes are reported before the kernel performs them, and the tracer never learns whether they
//! succeeded. Failures must therefore be predicted: marking an untouched path as changed would hide
//! later reads.

use std::fs;
use std::path::Path;

use rustix::fs::{Access, access};

use super::{ChangedPath, Exposure, Watcher, exists, is_real_dir};
use crate::commands::config::profile::Contents;
use crate::commands::key::confinement;
use crate::commands::key::input;
use crate::commands::key::input::{Input, Kind};
use crate::commands::reasons::unrecordable::{MAX_INPUTS, Unrecordable};
use crate::commands::workspace::disk::is_disk_full;
use crate::commands::workspace::owner::Owner;
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;
use crate::memo::state::letter_of;
use crate::observe::{self, Change};

impl Watcher<'_> {
    /// Handles a change that the command is about to attempt.
    pub(super) fn track_change(&mut self, path: &Path, change: Change<'_>) {
        // The watcher skips accesses that it has handled before. Most changes can alter what a path
        // resolves to, so it has to forget those.
        if !matches!(change, Change::Truncate | Change::SetAttributes | Change::SetTimes) {
            self.handled_accesses.clear();
        }
        let follows_last_symlink = matches!(
            change,
            Change::Truncate | Change::Write | Change::SetAttributes | Change::SetTimes
        );
        let Some(resolved) = self.resolve(path, follows_last_symlink) else { return };
        if self.is_index_refresh(&resolved) {
            return;
        }
        self.note_renewal(&resolved, change);
        self.track_mounts(&resolved, change);
        if self.predict_failure(&resolved, change) {
            return;
        }
        self.invalidate_non_symlinks(&resolved);
        self.check_space(&resolved, change);
        // A replay does not restore extended attributes, nor their removal.
        if change == Change::SetAttributes
            && self.rules.is_restored(&resolved)
            && !input::attributes(&resolved).is_empty()
        {
            self.mark_unrecordable(Unrecordable::UnrestorableChange(resolved.clone()));
        }
        if matches!(change, Change::SetAttributes | Change::SetOfLink) && !self.is_new(&resolved) {
            self.former_owners.entry(resolved.clone()).or_insert_with(|| Owner::of(&resolved));
        }
        if change == Change::SetAttributes {
            self.overwritten.on_new_mode(&resolved);
        }
        if matches!(change, Change::Truncate | Change::Write) {
            self.reject_foreign_fifo(&resolved);
        }
        match change {
            // The old content cannot matter, but the mode stays.
            Change::Truncate => self.note_overwriting(&resolved),
            // `unlink` reveals only that there was something to remove.
            Change::Remove => self.track_access(&resolved, Exposure::Existence),
            // It succeeds only because the directory is empty.
            Change::RemoveDir => self.track_listing(&resolved),
            // After an append or a `chmod`, for example, the old content is part of the result.
            Change::Write | Change::SetAttributes | Change::SetTimes | Change::SetOfLink => {
                self.track_access(&resolved, Exposure::Content);
            }
            // After `rm -f`, it succeeds whatever was there.
            Change::CreateNew if self.cleared.contains(&resolved) => {}
            // An exclusive create (`O_EXCL`), often of a scratch file with a random name. If it is
            // removed again, its `Existence` input is dropped when the command ends. Otherwise the
            // inputs would differ in every run.
            Change::CreateNew => self.track_if_ordinary(&resolved, Exposure::Existence),
            // The tool provides it, as it does in a later run by finding it there.
            Change::CreateDir if self.is_owner() && self.kind(&resolved).is_built() => {
                self.note_look(&resolved, Exposure::Existence);
            }
            // A directory or hard link often serves as a lock. `Metadata` keeps it an input even if
            // it is removed again.
            Change::CreateDir => {
                self.note_missing_data(&resolved, self.rules.kind(&resolved));
                self.track_if_ordinary(&resolved, Exposure::Metadata);
            }
            // `resolved` is the new hard link, and `from` the existing file.
            Change::Link { from } => {
                self.track_if_ordinary(&resolved, Exposure::Metadata);
                // `false`: `link` does not follow a symlink in the last component.
                let Some(from) = self.resolve(from, false) else { return };
                self.track_access(&from, Exposure::Content);
                // The link will fail with `ENOENT` or `EPERM`.
                if !exists(&from) || is_real_dir(&from) {
                    return;
                }
                if let Some(accessed) = self.accessed.get_mut(&from) {
                    accessed.version.link();
                }
            }
            Change::Rename { to } => {
                // `false`: `rename` replaces a symlink at `to` instead of following it.
                let Some(to) = self.resolve(to, false) else { return };
                if !self.track_rename(&resolved, &to) {
                    return;
                }
            }
        }
        self.note_change_of_result(&resolved, change);
        self.track_writer(&resolved, change);
        self.mark_changed(&resolved, change == Change::Truncate);
    }

    /// Writes are not observed, and the end of the run does not show a disk that was full until the
    /// command has removed or emptied its own file.
    fn check_space(&mut self, path: &Path, change: Change<'_>) {
        if matches!(change, Change::Remove | Change::Truncate)
            && self.changed.contains_key(path)
            && is_disk_full(path)
            && path.is_file()
        {
            self.mark_unrecordable(Unrecordable::FullDisk);
        }
    }

    /// Notes whose work will be in a file. One that is changed in place gets no writer, because
    /// what it held before stays in it.
    fn track_writer(&mut self, path: &Path, change: Change<'_>) {
        if self.kind(path) == PathKind::Ignored {
            return;
        }
        // After this it is no longer known as a compiler's output, but its bytes live on.
        if self.processes.traits().compiler.is_none()
            && !matches!(change, Change::Remove | Change::Truncate)
        {
            self.compilers.on_read_by_other(path, &self.question.dirs);
        }
        let unit = self.processes.add_write(path);
        let mut writers = self.writers.remove(path);
        let is_dated = self.dated.remove(path);
        let mut path = path.to_owned();
        match change {
            Change::Remove | Change::RemoveDir => return,
            Change::Truncate | Change::CreateNew | Change::CreateDir | Change::Link { .. } => {
                writers = Some(Vec::new());
            }
            Change::Write if !exists(&path) => writers = Some(Vec::new()),
            Change::Write | Change::SetAttributes | Change::SetTimes | Change::SetOfLink => {}
            Change::Rename { to } => {
                let Some(to) = self.resolve(to, false) else { return };
                self.writers.remove(&to);
                path = to;
            }
        }
        let keeps_time = matches!(change, Change::SetAttributes | Change::Rename { .. });
        if change == Change::SetTimes || is_dated && keeps_time {
            self.dated.insert(path.clone());
        }
        if let Some(mut writers) = writers {
            writers.extend((!writers.contains(&unit)).then_some(unit));
            self.writers.insert(path, writers);
        }
    }

    /// Returns `true` if the kernel will reject a change. The cause then becomes an input, because
    /// the command may behave differently once it is gone.
    fn predict_failure(&mut self, path: &Path, change: Change<'_>) -> bool {
        let exists = exists(path);
        match change {
            // `EISDIR` or `EACCES`.
            Change::Write | Change::Truncate if exists => {
                // `ETXTBSY`, which lasts only as long as that process.
                if observe::is_running(path) {
                    self.mark_unrecordable(Unrecordable::RunningProgram(path.to_owned()));
                }
                let fails = path.is_dir() || !may_write(path);
                if fails {
                    self.track_refusal(path);
                }
                fails
            }
            // `EEXIST`, whatever the type or content of the existing entry.
            Change::CreateNew | Change::CreateDir | Change::Link { .. } if exists => {
                self.track_access(path, Exposure::Existence);
                true
            }
            Change::Remove
            | Change::RemoveDir
            | Change::Rename { .. }
            | Change::SetAttributes
            | Change::SetTimes
                if !exists =>
            {
                if change == Change::Remove {
                    self.cleared.insert(path.to_owned());
                }
                // In a temporary directory too: a clean-up must run once there is something.
                if matches!(self.kind(path), PathKind::Cache(_)) {
                    self.note_guest(path, Exposure::Existence);
                } else {
                    self.track_access(path, Exposure::Existence);
                }
                if change == Change::Remove {
                    self.end_helper_look(path);
                }
                true
            }
            // `unlink` of a directory, or `rmdir` of anything else.
            Change::Remove | Change::RemoveDir
                if is_real_dir(path) != (change == Change::RemoveDir) =>
            {
                self.track_access(path, Exposure::Metadata);
                true
            }
            // Whether it is empty cannot be seen, neither now nor before a replay.
            Change::RemoveDir if !self.is_new(path) && fs::read_dir(path).is_err() => {
                self.mark_unrecordable(Unrecordable::UnrestorableChange(path.to_owned()));
                true
            }
            Change::RemoveDir if is_nonempty_dir(path) => {
                self.track_listing(path);
                true
            }
            // Assumed to succeed: it needs no write permission on the parent directory.
            Change::SetAttributes | Change::SetTimes | Change::SetOfLink => false,
            // All remaining cases add or remove an entry of the parent directory.
            _ => self.is_parent_unwritable(path),
        }
    }

    /// Whether the parent directory is missing or read-only. If so, it becomes an input.
    fn is_parent_unwritable(&mut self, path: &Path) -> bool {
        let Some(dir) = path.parent() else { return true };
        let is_unwritable = !dir.is_dir() || !may_write(dir);
        if is_unwritable {
            self.track_refusal(dir);
        }
        is_unwritable
    }

    /// A directory's mode does not tell whether it is on a read-only mount, and is not compared for
    /// the parents of another checkout.
    pub(super) fn track_writability(&mut self, path: &Path) {
        if self.unrecordable.is_none()
            && path.is_dir()
            && let Some(dir) = self.resolve(path, true)
            && matches!(self.kind(&dir), PathKind::Ordinary | PathKind::Temporary)
            && !self.is_own_change(&dir)
            && !self.rules.is_made_for_cache(&dir)
        {
            self.add_other_input(Input::writable(&dir, &self.question.dirs));
        }
    }

    /// Makes inputs of what keeps the command from changing a path.
    fn track_refusal(&mut self, path: &Path) {
        self.track_access(path, Exposure::Metadata);
        // Unlike its mode, this is compared for the parents of another checkout too.
        if self.question.dirs.workspace.starts_with(path) && !self.is_own_change(path) {
            self.add_other_input(Input::writable(path, &self.question.dirs));
        }
        if confinement::is_mounted_read_only(path) {
            self.add_other_input(Input::mount(path, &self.question.dirs));
        }
    }

    /// Tracks what a rename depends on, and marks `to` as changed. The caller marks `from`. Returns
    /// `false` if the rename will fail.
    fn track_rename(&mut self, from: &Path, to: &Path) -> bool {
        if self.is_parent_unwritable(to) {
            return false;
        }
        let moves_dir = is_real_dir(from);
        // `EISDIR` or `ENOTEMPTY`.
        if is_real_dir(to) && (!moves_dir || is_nonempty_dir(to)) {
            self.track_listing(to);
            return false;
        }
        // `ENOTDIR`.
        if moves_dir && exists(to) && !is_real_dir(to) {
            self.track_access(to, Exposure::Metadata);
            return false;
        }
        self.track_access(from, Exposure::Content);
        // The contents of a pre-existing directory would become outputs without being inputs, so
        // the result of the command must not be cached.
        if moves_dir && self.rules.is_disposable(from) && self.rules.is_disposable(to) {
            self.moved_dirs.insert(from.to_owned());
        } else if moves_dir && !self.is_own_directory(from) && self.kind(from) != PathKind::Ignored
        {
            self.mark_unrecordable(Unrecordable::MovedDirectory(from.to_owned()));
        }
        self.invalidate_non_symlinks(to);
        if moves_dir {
            self.track_moved_entries(from, to);
            // The rename succeeds only because `to` is empty or absent.
            if exists(to) {
                self.track_listing(to);
            } else {
                self.track_if_ordinary(to, Exposure::Existence);
            }
            self.moved_dirs.insert(to.to_owned());
            self.note_new_cache(from, to);
        }
        self.mark_changed(to, false);
        true
    }

    /// cargo makes `target` under a random name, and takes another if that one is not free. As an
    /// input, the name would give each clean build a list of its own, for all later lookups to try.
    fn note_new_cache(&mut self, from: &Path, to: &Path) {
        let is_made_by_tool = self.is_owner() && self.is_new(from);
        if is_made_by_tool
            && is_draft_of_cargo(from, to)
            && self.rules.built_cache_root(to) == Some(to)
            && let Some(accessed) = self.accessed.get_mut(from)
        {
            accessed.exposure = Exposure::Nothing;
        }
    }

    /// Whether the command has put all into a directory that is in it. A `chmod` is not enough.
    fn is_own_directory(&self, dir: &Path) -> bool {
        self.is_new(dir) || self.writers.contains_key(dir) || self.moved_dirs.contains(dir)
    }

    /// Notes the new names of what is in a directory that is about to be moved.
    fn track_moved_entries(&mut self, from: &Path, to: &Path) {
        self.reject_foreign_entries(from, usize::MAX);
        for entry in input::walk(from).min_depth(1).into_iter().flatten() {
            self.moved_entries.extend(entry.path().strip_prefix(from).map(|name| to.join(name)));
        }
    }

    /// Marks a path as changed, and saves the fingerprint (hash) of its original state.
    fn mark_changed(&mut self, path: &Path, was_opened: bool) {
        self.compilers.on_change(self.processes.traits().compiler, path);
        let kind = self.kind(path);
        if matches!(kind, PathKind::Cache(_)) {
            self.note_need(path);
        }
        // The change needs its directory.
        if let Some(dir) = path.parent().filter(|_| kind == PathKind::Cache(Contents::Built)) {
            self.note_guest(dir, Exposure::Metadata);
            self.note_look(dir, Exposure::Metadata);
        }
        if kind == PathKind::Ordinary && self.processes.is_in_skippable_job() {
            self.changed_by_skippable_jobs.insert(path.to_owned());
        }
        // A later run that skips the script would not find what that has written.
        if kind.is_built()
            && let Some(script) = self.processes.other_script_behind(path)
        {
            self.processes.taint_unit(script);
        }
        self.note_replacement(path);
        self.end_helper_look(path);
        if matches!(kind, PathKind::Ordinary | PathKind::Temporary) || kind.is_built() {
            self.processes.add_change(path);
        }
        // A replay restores this file, even if it was compiled for a check.
        self.builds_outside_checks |= kind == PathKind::Ordinary
            && self.processes.traits().compiler.is_some()
            && !self.rules.is_download(path);
        // `ignore` covers the file, but not the directory that it needs.
        if let Some(dir) = path.parent().filter(|_| kind == PathKind::Ignored)
            && dir.starts_with(&self.question.dirs.workspace)
            && self.kind(dir) == PathKind::Ordinary
            && !self.is_own_change(dir)
        {
            self.add_other_input(Input::at(Kind::Existence, dir, &self.question.dirs));
            self.add_other_input(Input::writable(dir, &self.question.dirs));
        }
        if kind == PathKind::Ignored && self.changed_ignored.len() < MAX_INPUTS {
            self.changed_ignored.insert(path.to_owned());
        }
        if kind == PathKind::Ignored || self.was_absent.contains_key(path) {
            return;
        }
        if self.rules.is_lock_file(path) {
            let listed = self.listed.keys().cloned().collect();
            self.locking.listed_before.insert(path.to_owned(), listed);
        }
        if self.is_new(path) {
            self.changed_below.insert(path.to_owned());
            return;
        }
        let letter = letter_of(path.symlink_metadata().ok().map(|it| it.file_type()));
        let (before, exposure) = match self.accessed.get(path) {
            // The command accessed the path earlier, and it was fingerprinted then.
            Some(it) if it.kind == Kind::State => (it.fingerprint, it.exposure),
            // In a tool's cache it matters only that the file existed, which saves hashing it.
            None if matches!(kind, PathKind::Cache(_)) && path.is_file() => {
                (Digest::of(b"a file"), Exposure::Nothing)
            }
            known => (input::of_state(path), known.map_or(Exposure::Nothing, |it| it.exposure)),
        };
        let changed = ChangedPath { before, exposure, letter, was_opened };
        // This is the last chance to notice that another process edited what the command read.
        if self.accessed.get(path).is_some_and(|it| self.is_disturbed(path, it)) {
            self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.to_owned()));
        }
        if changed.exposure == Exposure::Content
            && let Err(reason) = self.former_texts.add(path)
        {
            self.mark_unrecordable(reason);
        }
        let was_absent = input::is_absent(changed.before);
        if was_absent {
            self.new_names.insert(path.file_name().unwrap_or_default().as_encoded_bytes().into());
        }
        self.was_absent.insert(path.to_owned(), was_absent);
        self.changed.insert(path.to_owned(), changed);
        if self.changed.len() > MAX_INPUTS {
            self.mark_unrecordable(Unrecordable::TooManyFiles);
        }
    }

    /// Notes that the current process replaces or removes a path. A helper is trusted only with the
    /// paths that it replaces itself: for `cp app app.old` it matters whether there was an `app`.
    fn end_helper_look(&mut self, path: &Path) {
        if self.helper_looks.remove(path).is_some_and(|helper| helper != self.current_process)
            && let Some(accessed) = self.accessed.get_mut(path)
        {
            accessed.is_lenient = false;
        }
    }

    /// Like [`Self::track_access`], but not in temporary directories and a tool's own cache, where
    /// commands pick arbitrary unused names.
    fn track_if_ordinary(&mut self, path: &Path, exposure: Exposure) {
        match self.kind(path) {
            PathKind::Ordinary => self.track_access(path, exposure),
            PathKind::Cache(_) => self.note_guest(path, exposure),
            PathKind::Temporary if !self.is_changed(path) => {
                self.taken_temporary.insert(path.to_owned());
            }
            PathKind::Temporary | PathKind::Ignored => {}
        }
    }

    /// Invalidates the set of paths known not to be symlinks before `path` changes. It is cleared
    /// entirely, because paths below `path` may be affected too.
    fn invalidate_non_symlinks(&mut self, path: &Path) {
        if self.non_symlinks.contains(path.as_os_str()) {
            self.non_symlinks.clear();
        }
    }
}

/// Whether a directory is one that cargo has made to become `target`: it has that name with six
/// more letters or digits, and holds only the tag that keeps it out of backups. Any other name may
/// be a fixed one, at which an interrupted run leaves something in the next one's way.
fn is_draft_of_cargo(dir: &Path, target: &Path) -> bool {
    let target = target.as_os_str().as_encoded_bytes();
    let suffix = dir.as_os_str().as_encoded_bytes().strip_prefix(target);
    suffix.is_some_and(|it| it.len() == 6 && it.iter().all(u8::is_ascii_alphanumeric))
        && fs::read_dir(dir).is_ok_and(|entries| entries.count() == 1)
        && fs::read_to_string(dir.join("CACHEDIR.TAG")).is_ok_and(|it| it.contains("by cargo"))
}

/// Whether this process may write to a file, or add entries to a directory.
fn may_write(path: &Path) -> bool {
    let enter = if path.is_dir() { Access::EXEC_OK } else { Access::empty() };
    access(path, Access::WRITE_OK | enter).is_ok()
}

fn is_nonempty_dir(path: &Path) -> bool {
    !path.is_symlink() && fs::read_dir(path).is_ok_and(|mut names| names.next().is_some())
}
