//! Turns the events of an exited command into its inputs and outputs.
//!
//! - `written` finds the files that the command changed;
//! - `accessed` and `listings` make an input of each path that it examined or listed;
//! - `derived` adds the sources of the generated files that it used, or finds that they are
//!   unknown;
//! - `generators` finds out whether a generated build script is current;
//! - `orders` adds the comparisons of times that a build tool made, and `updates` those by which it
//!   replaced a file;
//! - `times` adds the times themselves, where those comparisons are unknown;
//! - `skipping` says whether it would leave its files alone in a second run;
//! - `portable` and `lock_files` keep out of the inputs what differs between equal checkouts;
//! - `searches` finds the searches that would pass other directories elsewhere;
//! - `reports` finds the places to which a check was asked to write;
//! - `results` does the work of `derived` and `recipes` for the results in tools' own caches;
//! - `code` finds out whether a part has run code of the project;
//! - `recipes` says what its own generated files were made from, with `own_work`.

mod accessed;
mod code;
mod derived;
mod generators;
mod listings;
mod lock_files;
mod lost;
mod orders;
mod own_work;
mod portable;
mod recipes;
mod reports;
mod results;
mod searches;
mod skipping;
mod times;
mod updates;
mod written;

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;
use std::time::SystemTime;

pub(super) use self::accessed::is_random;
use self::listings::Listings;
pub(in crate::commands) use self::skipping::{Skipping, Target};
pub(in crate::commands) use self::written::Changed;
use super::{Exposure, FormerTexts, Hidden, Watcher, exists};
use crate::commands::config::profile::Contents;
use crate::commands::key::input::{CAPTURE, Input, Inputs, Kind};
use crate::commands::key::locations::Location;
use crate::commands::reasons::doubt::Doubt;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::output::Output;
use crate::commands::workspace::git;
use crate::commands::workspace::origins::{Generated, Origin};
use crate::commands::workspace::rules::PathKind;
use crate::compact::CollectMap;
use crate::memo::refuted::UsedPart;

/// What a command did.
#[derive(Default)]
pub(in crate::commands) struct Observed {
    /// Everything that its answer depends on.
    pub(in crate::commands) inputs: Inputs,
    /// Why the answer says nothing about other checkouts with the same inputs.
    pub(in crate::commands) doubt: Option<Doubt>,
    /// What a replay does not restore, and what must therefore be as the command left it.
    pub(in crate::commands) left: Inputs,
    /// What a failure depends on besides.
    pub(in crate::commands) if_failed: Inputs,
    /// The orders of times for which a build tool has replaced its targets.
    pub(in crate::commands) updates: Vec<Input>,
    pub(in crate::commands) skipping: Skipping,
    /// What the outputs of its compilers depend on, although no search of them may show it.
    pub(in crate::commands) hidden: Inputs,
    /// Whether these outputs were made for more than a check.
    pub(in crate::commands) builds_outside_checks: bool,
    /// What a compiler was given that is not understood.
    pub(in crate::commands) not_understood: Option<String>,
    /// Whether it is a part that has run code of the project, whose sources it does not know.
    pub(in crate::commands) has_run_own_code: bool,
    /// The patterns of the variables that its tools read.
    pub(in crate::commands) tool_variables: Vec<String>,
    /// The changed paths that no other process may have changed too.
    pub(in crate::commands) outputs: HashSet<PathBuf>,
    /// The files that it wrote and that a replay does not restore, except those of compilers.
    pub(in crate::commands) logs: Vec<PathBuf>,
    /// The files of the workspace whose content counts, each with whether it is installed there.
    pub(in crate::commands) read: Vec<(PathBuf, bool)>,
    /// Those among them that were read only as makefiles.
    pub(in crate::commands) makefiles: HashSet<PathBuf>,
    /// The other files whose content counts, except downloaded packages.
    pub(in crate::commands) read_outside: Vec<PathBuf>,
    /// Those among them that lie beside the workspace and are not installed, such as `../lib`.
    pub(in crate::commands) neighbors: Vec<PathBuf>,
    /// The texts that it read from files which it then changed or removed.
    pub(in crate::commands) former_texts: FormerTexts,
    /// The code and the settings that a test file has got from its runner.
    pub(in crate::commands) served_code: Vec<u8>,
    /// The files in which its build tools have noted their jobs, or the variables that those read.
    pub(in crate::commands) variable_lists: Vec<PathBuf>,
    /// The portable names of the paths that a test file has made and removed again.
    pub(in crate::commands) temporary_paths: Vec<bytes::Bytes>,
    /// The files of which only the type counts, unless the project's code names them or has one of
    /// the `measuring_words`.
    pub(in crate::commands) probed: Vec<PathBuf>,
    pub(in crate::commands) measuring_words: Vec<String>,
    /// The ambient variables that count if an installed file among those read names them.
    pub(in crate::commands) package_variables: Vec<String>,
    /// The texts by which its runners say that they have taken a result from their own caches.
    pub(in crate::commands) hit_marks: Vec<String>,
    /// The paths that a replay must restore.
    pub(in crate::commands) changes: Vec<Changed>,
    /// The times at which it found its inputs. Empty unless it gave a file a time.
    pub(in crate::commands) found_times: Vec<(PathBuf, SystemTime)>,
    /// Files in caches that tell later runs how this one ended.
    pub(in crate::commands) last_run_files: Vec<PathBuf>,
    pub(in crate::commands) generated: Generated,
    /// The argument that forbids a replay.
    pub(in crate::commands) always_runs: Option<String>,
    /// The ids of the answers of its parts.
    pub(in crate::commands) parts: Vec<UsedPart>,
}

impl Observed {
    /// Whether a replay restores a file that a build tool has made.
    pub(in crate::commands) fn restores_built_files(&self) -> bool {
        let restored: HashSet<_> = self.changes.iter().map(|change| &change.path).collect();
        let is_built = |origin: &Origin| matches!(origin, Origin::Built(_));
        self.generated
            .files
            .iter()
            .any(|(path, origin)| is_built(origin) && restored.contains(path))
    }
}

impl Watcher<'_> {
    /// Takes what the command printed.
    pub(in crate::commands) fn take_output(&mut self) -> Output {
        self.is_quiet_compiler = self.has_only_notices(&self.output);
        std::mem::take(&mut self.output)
    }

    /// Why the answer of the exited command cannot be recorded, as far as the events show it.
    pub(in crate::commands) fn objection(&self, is_success: bool) -> Option<Unrecordable> {
        let cause = self.if_failed.filter(|_| !is_success).map(Unrecordable::Untracked);
        let reasons = [cause, self.unrecordable.clone(), self.untracked.clone()];
        reasons.into_iter().flatten().max_by_key(Unrecordable::urgency)
    }

    /// Whether all accesses to files were tracked.
    pub(in crate::commands) fn has_seen_all(&self) -> bool {
        self.unrecordable.is_none()
    }

    /// The inputs that the events show, even if the command has no answer.
    pub(in crate::commands) fn inputs_seen(&self) -> Inputs {
        let files = self.accessed.iter().filter_map(|(path, it)| self.input_for(path, it));
        let mut inputs = self.other_inputs.clone();
        inputs.extend(files.chain(self.listing_inputs().unwrap_or_default().into_values()));
        self.add_surroundings(&mut inputs);
        inputs
    }

    /// Returns the inputs and outputs of the exited command, or why its answer cannot be recorded.
    pub(in crate::commands) fn finish(
        mut self,
        is_success: bool,
    ) -> Result<Observed, Unrecordable> {
        let dirs = &self.question.dirs;
        self.rules.settle();
        self.check_trusted_files()?;
        self.note_remaining_leftovers();
        self.note_strays();
        self.note_modes_kept_by_scripts();
        let lost = self.note_lost_files();
        let (written, mut changes) = self.written_or_removed()?;
        let (mut inputs, listings) = self.direct_inputs()?;
        let temporary = self.free_temporary_paths();
        let temporary_paths = temporary.keys().map(|input| input.name.clone()).collect();
        inputs.extend(temporary);
        self.add_surroundings(&mut inputs);
        self.loosen_lock_files(&mut inputs, &mut changes);
        let was_read = self.accessed.iter().filter(|(_, it)| it.exposure == Exposure::Content);
        let mut read: BTreeSet<_> = was_read.map(|(path, _)| path.clone()).collect();
        let doubt = lost.or_else(|| self.add_sources(&mut inputs, &mut read));
        let doubt = self.doubt_about_results().or(self.doubt_about_place(&read)).or(doubt);
        if self.is_captured(&read) {
            inputs.extend([Input::new(Kind::Machine, CAPTURE).now(dirs)]);
        }
        let mut left = self.left_behind(&written, doubt.is_some());
        let has_run_own_code = self.has_run_own_code();
        left.extend(self.replay_conditions(has_run_own_code));
        read.extend(self.guests.files());
        if doubt.is_some() {
            read.extend(self.possible_sources());
            left.extend(self.built_caches.lost_stamps(dirs));
        }
        if doubt.is_some() || self.precompiled.is_used {
            self.add_times(&mut inputs);
        }
        let own = read.iter().filter(|path| path.starts_with(&dirs.workspace));
        self.compilers.search_piped(&self.question.argv, &own);
        let skipping = self.skipping(&changes, &written, &read);
        let read = Vec::from_iter(read);
        let tool_variables = [self.tool_variables(), self.variables_of_sources(&read)].concat();
        let (inside, outside): (Vec<_>, _) =
            read.into_iter().partition(|path| path.starts_with(&dirs.workspace));
        let mut hidden = std::mem::take(&mut self.hidden);
        self.compilers.add_hidden(self.question, &mut hidden);
        let always_runs = self.processes.always_runs.take().or(hidden.clock_word.take());
        let failed = (!is_success).then_some(&written);
        Ok(Observed {
            always_runs: always_runs.or_else(|| self.unrestorable_header(&changes)),
            inputs,
            doubt,
            left,
            if_failed: failed.map_or_default(|it| self.conditions_of_failure(it)),
            updates: self.reasons_for_updates(),
            hidden: self.hidden_inputs(&hidden),
            builds_outside_checks: self.builds_outside_checks,
            not_understood: hidden.unknown,
            has_run_own_code,
            tool_variables,
            outputs: self.outputs(),
            logs: self.logs(&written),
            skipping,
            variable_lists: [self.variable_lists(), self.relocated_scripts(&inside)].concat(),
            read: self.searched_files(inside),
            makefiles: self.makefiles(),
            neighbors: self.neighbors(&outside),
            read_outside: self.searched_outside(outside),
            former_texts: std::mem::take(&mut self.former_texts),
            served_code: std::mem::take(&mut self.of_test_file.served_code),
            temporary_paths,
            probed: self.probed_files(),
            measuring_words: self.rules.all(|profile| &profile.probes_unless),
            package_variables: self.rules.all(|profile| &profile.ambient_in_packages),
            hit_marks: self.hit_marks(),
            changes,
            found_times: self.found_times(),
            last_run_files: self.files_about_last_run(&written),
            generated: self.generated(written, &listings),
            parts: self.earlier_parts(),
        })
    }

    /// Whether the command has read the project's code from another checkout.
    fn doubt_about_place(&self, read: &BTreeSet<PathBuf>) -> Option<Doubt> {
        let workspace = &self.question.dirs.workspace;
        let outside = read.iter().filter(|it| !it.starts_with(workspace));
        let code = outside.filter(|path| !self.rules.is_installed(path) && path.is_file());
        let foreign = git::in_other_checkout(workspace, code)?;
        Some(Doubt::OtherCheckout(foreign.display().to_string()))
    }

    /// The inputs for what the command itself has accessed, and the listings among them.
    fn direct_inputs(&self) -> Result<(Inputs, Listings), Unrecordable> {
        let mut inputs = self.accessed_inputs()?;
        let listings = self.listing_inputs()?;
        inputs.extend(listings.values().cloned());
        self.add_listed_changes(&mut inputs);
        inputs.extend(self.other_inputs.clone());
        inputs.extend(self.expected_in_caches());
        inputs.extend(self.inputs_of_ruff());
        inputs.extend(self.inputs_of_guests()?);
        inputs.extend(self.time_orders());
        Ok((inputs, listings))
    }

    /// A tool may fail because its cache is damaged or has another owner. That is no input, so it
    /// must be unchanged. A build that has got as far as a test is exempt.
    fn conditions_of_failure(&self, written: &[PathBuf]) -> Inputs {
        let (dirs, mut conditions) = (&self.question.dirs, self.orders_of_outdated_targets());
        let has_built = self.processes.units.iter().any(|unit| unit.is_test);
        let may_be_damaged = |path: &&PathBuf| {
            if self.rules.kind(path).is_built() || self.rules.is_validated_in_build(path) {
                !has_built
            } else {
                path.is_file()
            }
        };
        let found = self.cache_files.iter().filter(may_be_damaged);
        let found = found.chain(self.bookkeeping.iter().filter(|_| !has_built));
        for path in found.filter(|it| !self.is_new(it) && exists(it)) {
            let behind_link = path.read_link().map(|target| path.with_file_name(target));
            let paths = behind_link.iter().chain([path]);
            conditions.extend(paths.map(|path| Input::at(Kind::Stamp, path, dirs).now(dirs)));
        }
        // A replay removes an outdated list of failed tests only within the workspace.
        let lists = self.files_about_last_run(written);
        let kept = lists.iter().filter(|path| !path.starts_with(&dirs.workspace));
        conditions.extend(kept.map(|path| Input::at(Kind::Stamp, path, dirs).now(dirs)));
        conditions
    }

    /// Checks the files that are no inputs themselves, but that others stand for.
    fn check_trusted_files(&self) -> Result<(), Unrecordable> {
        if let Some(path) = self.replaced_derived_file() {
            return Err(Unrecordable::ChangedDuringRun(path.to_owned()));
        }
        self.check_index()?;
        self.reject_untracked_build()
    }

    fn logs(&self, written: &[PathBuf]) -> Vec<PathBuf> {
        let is_log = |path: &&PathBuf| match self.rules.kind(path) {
            PathKind::Cache(Contents::Built) => {
                let writers = self.writers.get(*path).into_iter().flatten();
                let mut units = writers.map(|unit| &self.processes.units[*unit]);
                units.any(|unit| unit.is_test || unit.script_folder.is_some())
            }
            PathKind::Cache(contents) => contents == Contents::Validated,
            _ => !self.rules.is_restored(path),
        };
        // Their files were written under other names.
        let moved = self.moved_dirs.iter().filter(|dir| !self.rules.is_restored(dir));
        written.iter().filter(is_log).chain(&self.changed_ignored).chain(moved).cloned().collect()
    }

    fn files_about_last_run(&self, written: &[PathBuf]) -> Vec<PathBuf> {
        let profiles = self.question.project.profiles();
        let in_caches = self.cache_files.iter().chain(written);
        let last_run = in_caches.filter(|path| {
            profiles.describes_last_run(path) && matches!(self.rules.kind(path), PathKind::Cache(_))
        });
        last_run.chain(&self.last_run_files).cloned().collect()
    }

    fn found_times(&self) -> Vec<(PathBuf, SystemTime)> {
        if self.dated.is_empty() {
            return Vec::new();
        }
        self.accessed.iter().filter_map(|(path, it)| Some((path.clone(), it.modified?))).collect()
    }

    fn hidden_inputs(&self, hidden: &Hidden) -> Inputs {
        let (dirs, mut inputs) = (&self.question.dirs, Inputs::new());
        let mut locations = hidden.locations.clone();
        // A precompiled header, for example, holds the paths and the times of its sources.
        if hidden.unknown.is_some() {
            locations.extend(Location::ALL);
            self.add_times(&mut inputs);
        }
        inputs.extend(locations.into_iter().map(|it| Input::location(it).now(dirs)));
        inputs.extend(hidden.parents.iter().map(|it| it.clone().now(dirs)));
        if hidden.has_spelling {
            inputs.extend([Input::new(Kind::Variable, "PWD").now(dirs)]);
        }
        inputs
    }

    /// The stamps of the paths that a replay does not restore, and that must therefore still be as
    /// the command left them. `written` has the files that it wrote and all that it removed.
    fn left_behind(&self, written: &[PathBuf], has_doubt: bool) -> Inputs {
        let left = written.iter().chain(self.changed.keys().filter(|path| exists(path)));
        let left = left.chain(self.changed_below.iter().filter(|path| self.guests.has_found(path)));
        let left = left.filter(|path| !self.rules.is_restored(path));
        let used = self.cache_files.iter().filter(|path| !self.rules.is_installed(path));
        // A replay cannot bring back `target/debug/app`, so `cargo build` is replayed only while
        // all is unchanged that it used in tool caches, or left behind. A check needs only the
        // reports that it was asked to write, and the files in doubt.
        let is_vouched_for = self.vouched_for(written);
        let is_needed = |path: &PathBuf| {
            if is_vouched_for(path) {
                true
            } else if matches!(self.rules.kind(path), PathKind::Cache(_)) {
                (!self.question.is_check || self.question.is_implicit())
                    && self.needed_cache_files.contains(path)
            } else {
                // The rest of the command may expect what a part has left in the temporary folder.
                !self.question.is_check || self.question.part.is_some()
            }
        };
        let is_report = |path: &PathBuf| {
            self.question.project.profiles().is_report(path)
                && matches!(self.rules.kind(path), PathKind::Cache(Contents::Validated))
                || self.is_product_in_cache(path)
                || self.rules.kind(path) == PathKind::Temporary && self.rules.is_cache_data(path)
        };
        let places = LazyCell::new(|| self.named_places());
        let is_named = |path: &PathBuf| {
            let text = path.to_string_lossy();
            self.question.argv.iter().any(|arg| arg.contains(&*text))
                || self.is_asked_for(path, &places)
        };
        let is_doubted = |path: &PathBuf| {
            has_doubt
                && self.rules.kind(path) != PathKind::Cache(Contents::Validated)
                && path.is_file()
        };
        let left = left.filter(|path| is_needed(path) || is_named(path) || is_report(path));
        let used = used.filter(|path| is_needed(path) || is_doubted(path));
        let dirs = &self.question.dirs;
        let stamps = left.chain(used).map(|path| Input::at(Kind::Stamp, path, dirs).now(dirs));
        let mut stamps = stamps.collect_large_map();
        // `touch build.rs` asks for a new build, whose script may look at the clock.
        let is_product = |path: &PathBuf| is_needed(path) && self.built_caches.is_locked(path);
        if self.question.part.is_none() && self.cache_files.iter().any(is_product) {
            self.add_times(&mut stamps);
        }
        stamps
    }
}
