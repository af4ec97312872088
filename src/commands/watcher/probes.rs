//! Recognizes accesses that, as a program's profile says, tell it less than they could.

use std::path::Path;

use super::{Watcher, exists};
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::GitUse;
use crate::commands::key::input::{EXCLUSIONS, INDEX, Input, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::repository::{self, EXCLUDE_FILE, USER_SETTINGS};
use crate::observe::Access;

impl Watcher<'_> {
    /// Whether the current process is running for a check.
    pub(super) fn is_in_check(&self) -> bool {
        self.question.is_check || self.processes.traits().is_in_check
    }

    /// Whether a `stat` is the one with which the current program validates a variable.
    pub(super) fn is_first_probe(&self, path: &Path) -> bool {
        self.processes.traits().first_probe.borrow_mut().take_if(|it| it == path).is_some()
    }

    /// Whether a `stat` of this path by the current process only asks what kind of thing is there.
    pub(super) fn is_probe(&self, path: &Path) -> bool {
        let (workspace, traits) = (&self.question.dirs.workspace, self.processes.traits());
        match path.strip_prefix(workspace) {
            // Tools examine each parent folder to resolve a path.
            Err(_) => {
                workspace.starts_with(path) && (self.is_in_check() || traits.overwrites_outputs)
            }
            Ok(below) if below == ".git" => traits.git > GitUse::Input,
            Ok(below) => {
                let name = below.file_name().unwrap_or_default().as_encoded_bytes();
                traits.profiles.iter().any(|profile| any_matches(&profile.probes, name))
                    && !self.rules.is_installed(path)
            }
        }
    }

    /// Whether a build tool lists the temporary directory for a makefile that a compiler has put
    /// there, as gcc does for `-flto`. That names all its files.
    pub(super) fn is_listing_for_compiler(&self, dir: &Path) -> bool {
        let Some(tool) = self.processes.tool() else { return false };
        let is_script = |path: &Path| path.parent() == Some(dir) && self.is_new(path);
        self.processes.traits().compiler.is_some_and(|rule| !rule.loads_macros)
            && self.rules.is_temporary_root(dir)
            && tool.args.windows(2).any(|it| it[0] == "-f" && is_script(Path::new(&it[1])))
    }

    /// Makes an input of which files in `.git` the current program would take for sources. That
    /// counts in a worktree too, whose answer also holds for a clone.
    pub(super) fn track_names_in_git(&mut self) {
        for name in self.processes.traits().profiles.iter().flat_map(|it| &it.walks_for) {
            self.add_other_input(Input::new(Kind::Glob, format!(".git/**/{name}")));
        }
    }

    /// Whether git uses this path to refresh its index for a check. The entries are then an input,
    /// and the new times are no output. Other commands may be run for these times.
    pub(super) fn is_index_refresh(&mut self, path: &Path) -> bool {
        let question = self.question;
        let is_refresh = self.processes.traits().refreshes_index
            && question.is_check
            && question.part.is_none()
            && (path.ends_with("index") || path.ends_with("index.lock"))
            && path.with_extension("") == repository::index_path(&question.dirs.workspace);
        if is_refresh {
            if let Err(reason) = self.check_index() {
                self.mark_unrecordable(reason);
            }
            let index = Input::new(Kind::Machine, INDEX);
            if !self.other_inputs.contains_key(&index) {
                // With a lock that another git has left, the refresh is skipped.
                let lock = question.dirs.portable_name(&path.with_extension("lock"));
                self.add_other_input(Input::new(Kind::Existence, lock));
            }
            self.add_other_input(index);
        }
        is_refresh
    }

    fn is_git(&self) -> bool {
        self.processes.traits().profiles.iter().any(|it| !it.refreshes_index.is_empty())
    }

    /// Examines the index of any repository, if git is about to read it.
    pub(super) fn note_index(&mut self, path: &Path, access: Access) {
        let is_index = path.ends_with("index") || path.ends_with("index.lock");
        if access == Access::Read && is_index && self.is_git() && path.is_file() {
            self.has_untracked_cache |= repository::has_untracked_cache(path);
        }
    }

    /// Whether git may take the entries of this directory from an index, if its time is unchanged.
    pub(super) fn is_remembered_by_git(&self, dir: &Path) -> bool {
        let parent = self.question.dirs.workspace.parent();
        self.has_untracked_cache
            && self.is_git()
            && !parent.is_some_and(|it| it.starts_with(dir))
            && !dir.iter().any(|name| name == ".git")
            && dir.is_dir()
    }

    /// Fails if the entries of the index are an input, and have changed.
    pub(super) fn check_index(&self) -> Result<(), Unrecordable> {
        let dirs = &self.question.dirs;
        match self.other_inputs.get_key_value(&Input::new(Kind::Machine, INDEX)) {
            Some((input, then)) if input.fingerprint(dirs) != *then => {
                Err(Unrecordable::ChangedDuringRun(repository::index_path(&dirs.workspace)))
            }
            _ => Ok(()),
        }
    }

    /// Whether an access is to git's data and only part of a search for source files. The files
    /// that it finds become inputs anyway.
    pub(super) fn is_source_search(&mut self, path: &Path, access: Access) -> bool {
        let workspace = &self.question.dirs.workspace;
        let is_in_git = || path.strip_prefix(workspace).is_ok_and(|it| it.starts_with(".git"));
        let is_of_worktree = || {
            let leads_there = |dir: &Path| dir.starts_with(path) && !workspace.starts_with(path);
            self.shared_git_dir.as_deref().is_some_and(|it| path.starts_with(it) || leads_there(it))
        };
        // They are read for the name of the user's list of ignored files.
        let is_setting = || {
            let below = self.question.dirs.home.as_ref().and_then(|it| path.strip_prefix(it).ok());
            below.is_some_and(|it| USER_SETTINGS.iter().any(|name| it == *name))
        };
        match (self.processes.traits().git, access) {
            (GitUse::Input | GitUse::Probed, _) => false,
            (GitUse::ListedFiles, _) => {
                let is_search = is_in_git() || is_of_worktree() || is_setting();
                // A file that these hide becomes no input. A build tool wants only its time.
                let hides_files = path.ends_with(EXCLUDE_FILE) || is_setting();
                if is_search && hides_files && self.processes.tool().is_none() {
                    self.add_other_input(Input::new(Kind::Machine, EXCLUSIONS));
                }
                is_search
            }
            _ if !is_in_git() => false,
            (GitUse::Walked, Access::List) => {
                self.walked_git_dirs.insert(path.to_owned());
                true
            }
            // A walk examines only what it has found in a listing. `.git` itself is a probe.
            (GitUse::Walked, Access::Stat | Access::LinkStat | Access::ReadLink) => {
                path.parent().is_some_and(|dir| self.walked_git_dirs.contains(dir)) && exists(path)
            }
            (GitUse::Walked, _) => false,
        }
    }
}
