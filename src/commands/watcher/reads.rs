//! Tracks the paths that a command examines, reads and lists.

use std::fs;
use std::path::{Path, PathBuf};

use super::processes::{Tool, Use};
use super::versions::{self, Version};
use super::{AccessedPath, Derived, Exposure, Listing, Watcher, exists, fingerprint};
use crate::commands::config::aliases;
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::{Contents, GitUse, Profile, Targets};
use crate::commands::key::input::{self, Input, Kind};
use crate::commands::key::locations;
use crate::commands::reasons::unrecordable::{MAX_INPUTS, Unrecordable};
use crate::commands::workspace::rules::PathKind;
use crate::memo::state;
use crate::observe::Access;

/// A file that is only examined with `stat` is hashed all the same, because a program may go by its
/// time. Beyond this many bytes in a run, the time itself is the input.
const MAX_HASHED_UNREAD_BYTES: u64 = 128 * 1024 * 1024;
/// Files up to this size do not count towards that limit.
const SMALL_FILE_BYTES: u64 = 64 * 1024;

impl Watcher<'_> {
    pub(super) fn track_unless_handled(&mut self, path: &Path, access: Access) {
        self.stopwatch.on_event(self.processes.traits().compiles);
        self.writes.inspect(|writes| writes.on_access());
        if access == Access::Stat && self.is_first_probe(path) {
            return;
        }
        let handled = self.handled_accesses.entry((self.current_process, access)).or_default();
        if self.unrecordable.is_some() {
            return;
        }
        let known = handled.get(path.as_os_str()).copied();
        // `realpath` asks this of each directory on the way, and then examines the file itself.
        if access == Access::ReadLink && matches!(known, Some(Version::Other { .. })) {
            return;
        }
        let found = match self.stat.of(path) {
            Ok(it) if it.is_symlink() && follows_last_symlink(access) => fs::metadata(path),
            entry => entry,
        };
        let version = Version::of_entry(&found);
        if known == Some(version) {
            return;
        }
        let resolved = self.track(path, access);
        // Another process may create a file or add an entry, and undo that before the end.
        let is_absent =
            |path| self.accessed.get(path).is_some_and(|it| it.version == Version::Absent);
        let is_read_by_alias = access == Access::Read && resolved.as_deref() != Some(path);
        if access != Access::List && !is_read_by_alias && !resolved.as_ref().is_some_and(is_absent)
        {
            let handled = self.handled_accesses.entry((self.current_process, access));
            handled.or_default().insert(path.into(), version);
        }
    }

    /// Handles an access. Returns the path without symlinks, unless the access fails on the way.
    pub(super) fn track(&mut self, path: &Path, access: Access) -> Option<PathBuf> {
        if let Some(name) = self.question.search_path.note(path, &mut self.searches) {
            self.processes.add_use(|| Use::Program(name.into()));
        }
        self.note_search_on_own_path(path, access);
        let resolved = self.resolve(path, follows_last_symlink(access))?;
        self.note_untracked_build(path, &resolved);
        self.note_start_of_node(&resolved, access);
        self.note_index(&resolved, access);
        // Tracking a scan of `.git` would invalidate the answer at every commit.
        if self.is_source_search(&resolved, access) || self.is_index_refresh(&resolved) {
            self.note_trigger(&resolved);
            return Some(resolved);
        }
        match access {
            Access::List => self.track_listing(&resolved),
            Access::LinkStat if self.is_remembered_by_git(&resolved) => {
                self.track_listing(&resolved)
            }
            Access::Attributes | Access::LinkAttributes => self.track_attributes(&resolved),
            Access::Read | Access::Execute => {
                self.note_read_of_result(&resolved);
                self.track_opening(path, &resolved, access);
                self.track_read(&resolved);
                self.track_bytecode(path, &resolved);
            }
            // On anything but a symlink, `readlink` fails and reveals only the file type.
            Access::ReadLink if self.stat.is_symlink(&resolved) => self.track_read(&resolved),
            Access::ReadLink | Access::Stat | Access::LinkStat | Access::Writability => {
                self.track_access(&resolved, Exposure::Metadata);
            }
        }
        Some(resolved)
    }

    fn track_read(&mut self, path: &Path) {
        self.reject_foreign_fifo(path);
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        for profile in &self.processes.traits().profiles {
            if self.rules.discover(profile, path) {
                self.kinds.clear();
            }
            if self.processes.always_runs.is_none() && any_matches(&profile.option_files, name) {
                let text = fs::read_to_string(path).unwrap_or_default();
                self.processes.always_runs =
                    profile.always_runs_in(&profile.options_in_file(&text));
            }
        }
        if let Some(tool) = self.processes.tool().filter(|tool| tool.is_setting(path)) {
            let settings = fs::read_to_string(path).unwrap_or_default();
            self.locking.on_arguments(tool.profile, &settings);
            let alias = aliases::hiding_rules(tool.profile, &settings, &tool.args);
            if let Some(alias) = alias {
                self.processes.always_runs.get_or_insert_with(|| format!("the alias {alias}"));
            }
            self.processes.add_options_of_aliases(&settings);
        }
        // The file is chosen by this variable.
        if !self.is_in_check() && path.ancestors().nth(2).is_some_and(|it| it.ends_with("terminfo"))
        {
            self.replay_inputs
                .extend([Input::new(Kind::Variable, "TERM").now(&self.question.dirs)]);
        }
        // CMake looks for packages beside each directory of the `PATH`.
        let configures = |it: &&Profile| it.compares_times && any_matches(&it.signs, name);
        if self.processes.traits().profiles.iter().any(configures) {
            self.add_other_input(Input::new(Kind::Variable, "PATH"));
        }
        self.track_access(path, Exposure::Content);
    }

    /// Makes `path` a candidate input, unless it is ignored, in a tool cache, or already changed by
    /// the command. `path` must have been through `resolve`.
    pub(super) fn track_access(&mut self, path: &Path, exposure: Exposure) {
        let (kind, targets) = (self.kind(path), self.processes.tool().map(|it| it.build.targets));
        self.overwritten.on_access(path);
        let is_time_of_target =
            targets == Some(Targets::Anywhere) && exposure == Exposure::Metadata;
        if is_time_of_target && kind != PathKind::Ignored && !self.rules.is_bookkeeping(path) {
            self.timed.insert(path.to_owned());
        }
        match kind {
            PathKind::Ignored => {}
            PathKind::Cache(contents) => self.track_cache_file(path, contents, exposure),
            PathKind::Ordinary if self.rules.is_bookkeeping(path) => {
                self.bookkeeping.insert(path.to_owned());
            }
            PathKind::Ordinary | PathKind::Temporary => {
                self.note_look_of_ruff(path, exposure);
                self.note_missing_data(path, kind);
                // A build tool asks for the time of every file, which says nothing about one job.
                if targets.is_none() || exposure == Exposure::Content || self.is_tool_setting(path)
                {
                    self.processes.add_use(|| Use::Path(path.into()));
                } else if let Some(job) = self.processes.job_around_tool() {
                    self.processes.units[job].add_use(Use::Path(path.into()));
                }
                // A path right beside the workspace is left to `implied_inputs`.
                if locations::is_named_after_workspace(path, &self.question.dirs)
                    && path.parent() != self.question.dirs.workspace.parent()
                {
                    self.track_workspace_name();
                }
                if self.is_changed(path) {
                    return self.reject_foreign(path);
                }
                if self.processes.traits().profiles.iter().any(|profile| profile.compares_times) {
                    self.compared.insert(path.to_owned());
                }
                if is_time_of_target || self.derived.contains_key(path) {
                    self.track_derived(path, false, exposure);
                }
                self.note_lock_file(path);
                self.add_candidate(path, exposure, targets == Some(Targets::Caches));
                if self.processes.traits().is_helper {
                    self.helper_looks.entry(path.to_owned()).or_insert(self.current_process);
                }
            }
        }
        if self.accessed.len() + self.listed.len() > MAX_INPUTS {
            self.mark_unrecordable(Unrecordable::TooManyInputs);
        }
    }

    /// Makes it an input that a test has found none of its data in a cache. That holds even if the
    /// command has only just made the cache, and whatever the name is.
    pub(super) fn note_missing_data(&mut self, path: &Path, kind: PathKind) {
        if kind == PathKind::Temporary && self.rules.is_cache_data(path) && !exists(path) {
            self.add_other_input(Input::at(Kind::Existence, path, &self.question.dirs));
        }
    }

    /// Whether the current process is a build tool, and `path` has the name of one of its settings.
    fn is_tool_setting(&self, path: &Path) -> bool {
        self.processes.tool().is_some_and(|tool| tool.is_setting(path))
    }

    /// Fingerprints a path as far as the command has now seen it.
    fn add_candidate(&mut self, path: &Path, exposure: Exposure, sees_only_type: bool) {
        let is_read = exposure == Exposure::Content;
        let sees_only_type = sees_only_type && !is_read;
        let (traits, name) = (self.processes.traits(), path.file_name().unwrap_or_default());
        let is_kept =
            traits.profiles.iter().any(|it| any_matches(&it.keeps, name.as_encoded_bytes()));
        let mut is_lenient = traits.overwrites_outputs && !is_kept;
        let mut may_be_report = is_lenient || traits.is_runner();
        let is_makefile = self.processes.tool().is_some_and(|tool| {
            tool.build.has_make_comments
                && any_matches(&tool.build.scripts, name.as_encoded_bytes())
        });
        let is_data = is_read && !is_makefile;
        let large_len = || {
            let len = self.stat.of(path).map_or(0, |it| it.len());
            if len > SMALL_FILE_BYTES { len } else { 0 }
        };
        let (mut exposure, mut is_probed) = (exposure, !is_read && self.is_probe(path));
        if self.accessed.get(path).is_some_and(|known| self.is_disturbed(path, known)) {
            return self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.to_owned()));
        }
        if let Some(known) = self.accessed.get_mut(path) {
            if is_read && known.exposure < exposure && known.kind == Kind::State {
                self.hashed_unread_bytes = self.hashed_unread_bytes.saturating_sub(large_len());
            }
            known.exposure = known.exposure.max(exposure);
            known.is_lenient &= is_lenient;
            known.may_be_report &= may_be_report;
            known.is_data |= is_data;
            known.is_probed &= is_probed || sees_only_type;
            if known.kind == Kind::State || sees_only_type || known.kind == Kind::Stamp && !is_read
            {
                return;
            }
            (exposure, is_lenient) = (known.exposure, known.is_lenient);
            may_be_report = known.may_be_report;
            is_probed &= known.kind == Kind::Type || known.is_probed;
            if fingerprint(known.kind, path) != known.fingerprint && !self.rules.is_disposable(path)
            {
                return self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.to_owned()));
            }
        }
        let unread = if is_read || sees_only_type { 0 } else { large_len() };
        let kind = if sees_only_type {
            Kind::Type
        } else if self.hashed_unread_bytes + unread > MAX_HASHED_UNREAD_BYTES {
            Kind::Stamp
        } else {
            self.hashed_unread_bytes += unread;
            Kind::State
        };
        // The version comes first, so that a change while the file is hashed shows later.
        let entry = self.stat.of(path);
        let version = Version::of_entry(&entry);
        let fingerprint = match kind {
            Kind::State => input::of_entry(path, &entry),
            _ => fingerprint(kind, path),
        };
        let modified = entry.and_then(|it| it.modified()).ok();
        let accessed = AccessedPath {
            kind,
            fingerprint,
            version,
            modified,
            exposure,
            is_lenient,
            may_be_report,
            is_probed,
            is_data,
        };
        self.accessed.insert(path.to_owned(), accessed);
    }

    fn track_cache_file(&mut self, path: &Path, contents: Contents, exposure: Exposure) {
        if !self.cache_files.contains(path) {
            self.cache_files.insert(path.to_owned());
        }
        self.note_need(path);
        self.note_guest(path, exposure);
        if contents == Contents::PythonBytecode {
            self.stopwatch.on_compiled();
        }
        if contents == Contents::Built {
            self.note_look(path, exposure);
            self.note_look_of_inner_tool(path);
        }
        if self.is_changed(path) {
            return;
        }
        if contents == Contents::Built {
            self.track_derived(path, true, exposure);
        }
        // With an option such as `--rerun-failed`, this file chooses the tests.
        if exposure == Exposure::Content
            && self.processes.always_runs.is_some()
            && self.question.project.profiles().describes_last_run(path)
        {
            self.add_other_input(Input::at(Kind::State, path, &self.question.dirs));
        }
    }

    /// A build tool within a job skips the work for a file that it finds, and then the job does not
    /// read what that was made from. make also examines what other jobs have just provided.
    fn note_look_of_inner_tool(&mut self, path: &Path) {
        let Some(job) = self.processes.job_around_tool() else { return };
        let is_found = !self.is_changed(path)
            || self.processes.tool().is_some_and(Tool::has_cache)
                && !self.processes.is_changed_within(path, job);
        if is_found && self.stat.is_file(path) {
            self.processes.taint_unit(job);
        }
    }

    /// Notes that the current process uses or changes a path in a cache.
    pub(super) fn note_need(&mut self, path: &Path) {
        // Other tests of the same command may use what a test has built.
        let may_be_needed = !self.is_in_check() || self.question.is_implicit();
        if may_be_needed && !self.needed_cache_files.contains(path) {
            self.needed_cache_files.insert(path.to_owned());
        }
    }

    /// Notes the origin of a file before the command can replace it, and who reads it.
    fn track_derived(&mut self, path: &Path, is_in_cache: bool, exposure: Exposure) {
        let unit = self.processes.unit();
        // Another build may link a program here, and the former one again before the end.
        if let Some(known) = self.derived.get(path).filter(|it| it.is_in_cache)
            && !known.version.is_same_entry(&self.stat.of(path))
            && !self.is_own_change(path)
        {
            self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.to_owned()));
        }
        if self.stat.is_file(path) && !self.derived.contains_key(path) {
            let version = Version::of_entry(&self.stat.of(path));
            let origin = self.origins.of(path);
            let derived = Derived { origin, version, is_in_cache, unit, readers: Vec::new() };
            self.derived.insert(path.to_owned(), derived);
        }
        if is_in_cache && self.stat.is_file(path) {
            self.note_finder(path);
        }
        let is_read_by_job = exposure == Exposure::Content && self.processes.tool().is_none();
        if let Some(derived) = self.derived.get_mut(path).filter(|_| is_read_by_job)
            && derived.readers.last() != Some(&unit)
        {
            derived.readers.push(unit);
        }
    }

    /// Makes a directory and the names and types of its entries inputs.
    pub(super) fn track_listing(&mut self, dir: &Path) {
        self.track_access(dir, Exposure::Metadata);
        if matches!(self.kind(dir), PathKind::Cache(_)) {
            self.note_listing_in_cache(dir);
            self.note_listing_by_guest(dir);
        }
        self.note_listed_leftovers(dir);
        self.note_listing_of_compiler(dir);
        let mut searched = self.question.part.iter().flat_map(|part| &part.searched_dirs);
        if searched.any(|it| it == dir)
            || self.is_listing_for_compiler(dir)
            || matches!(self.kind(dir), PathKind::Ignored | PathKind::Cache(_))
        {
            return;
        }
        if self.processes.tool().is_none() {
            self.processes.add_use(|| Use::Listing(dir.into()));
        } else if let Some(job) = self.processes.job_around_tool() {
            self.processes.units[job].add_use(Use::Listing(dir.into()));
        }
        if self.is_new(dir) {
            return self.reject_foreign_entries(dir, 1);
        }
        if !self.rules.is_download(dir) {
            self.note_trigger(dir);
        }
        let traits = self.processes.traits();
        let (is_lenient, tells_git) = (traits.overwrites_outputs, traits.git == GitUse::Input);
        // Only build tools, runners and tests are trusted to pass over a cache. A check may also
        // start a program such as `grep -r`, which does not.
        let is_runner =
            |it: &&Profile| it.interprets || !it.checks.is_empty() || !it.launches.is_empty();
        let runs_tests = traits.profiles.iter().any(is_runner)
            || self.processes.units[self.processes.unit()].is_test
            || self.question.is_implicit();
        let is_trusted = self.is_in_check() && runs_tests || self.processes.tool().is_some();
        let tells_caches = traits.is_helper || !(is_trusted || is_lenient);
        let is_linter = |it: &&Profile| !it.checks.is_empty() && it.probes_unless.is_empty();
        let may_be_by_test = self.processes.units[self.processes.unit()].is_test
            || traits.profiles.iter().any(|it| it.interprets)
                && !traits.profiles.iter().any(is_linter);
        if let Some(listed) = self.listed.get_mut(dir) {
            listed.may_be_by_test |= may_be_by_test;
            listed.tells_caches |= tells_caches;
            listed.is_lenient &= is_lenient;
            listed.tells_git |= tells_git;
            self.check_listing(dir);
        } else {
            let stamp = versions::stamp_of(dir);
            if let Ok(entries) = state::list(dir) {
                let listing =
                    Listing { entries, stamp, is_lenient, tells_git, tells_caches, may_be_by_test };
                self.listed.insert(dir.to_owned(), listing);
            }
        }
        // It is left out of the listing, and counts as if it was probed.
        if !tells_git && dir == self.question.dirs.workspace {
            self.add_candidate(&dir.join(".git"), Exposure::Metadata, true);
        }
    }

    fn track_attributes(&mut self, path: &Path) {
        self.track_access(path, Exposure::Metadata);
        if self.accessed.contains_key(path) && !self.is_changed(path) {
            self.add_other_input(Input::at(Kind::Attributes, path, &self.question.dirs));
        }
    }
}

fn follows_last_symlink(access: Access) -> bool {
    !matches!(access, Access::LinkStat | Access::ReadLink | Access::LinkAttributes)
}
