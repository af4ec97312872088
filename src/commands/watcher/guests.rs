//! Tracks what other programs find in a build tool's cache before the tool has looked there: a
//! test's fixtures in `target`, or the report that a makefile writes beside cargo's files.
//!
//! Invariant: such a path is an input with the state in which it was found, as it would be outside
//! the cache. A replay changes nothing in a cache, so what was there and has been changed must also
//! still be as it was left.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::processes::Use;
use super::{Exposure, Watcher, exists};
use crate::commands::config::part::PartKind;
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::id::Digest;
use crate::memo::state;

/// The fingerprints at the first access.
#[derive(Default)]
pub(super) struct Guests {
    found: BTreeMap<PathBuf, (Input, Digest)>,
    listed: BTreeMap<PathBuf, (Input, Digest)>,
}

impl Guests {
    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.found.keys()
    }
}

impl Watcher<'_> {
    /// Notes an access to a path in a cache.
    pub(super) fn note_guest(&mut self, path: &Path, exposure: Exposure) {
        // A linter or test runner of another language may merely walk through the cache.
        let may_walk = exposure < Exposure::Content && self.processes.traits().is_runner();
        if may_walk || self.built_caches.is_seen_by_tool(path) || !self.is_guest_at(path) {
            return;
        }
        let is_file = self.stat.of(path).is_ok_and(|it| !it.is_dir());
        if !self.built_caches.is_intermediate(path) && self.stat.of(path).is_ok() {
            let used = if is_file { Use::Built } else { Use::CacheDir };
            self.processes.add_use(|| used(path.into()));
        }
        if !self.guests.found.contains_key(path) && !self.is_own_work(path) {
            let (kind, dirs) =
                (if is_file { Kind::State } else { Kind::Existence }, &self.question.dirs);
            self.guests.found.insert(path.to_owned(), Input::at(kind, path, dirs).now(dirs));
        }
    }

    /// Notes that a directory in a cache is listed.
    pub(super) fn note_listing_by_guest(&mut self, dir: &Path) {
        let (traits, dirs) = (self.processes.traits(), &self.question.dirs);
        if traits.is_runner() || traits.compiles || !self.is_guest_at(dir) {
            return;
        }
        self.processes.add_use(|| Use::CacheListing(dir.into()));
        if !self.guests.listed.contains_key(dir) {
            // Next time the directory may be there already, with more entries.
            let input = if self.is_new(dir) {
                (Input::at(Kind::Existence, dir, dirs), state::absent())
            } else {
                Input::at(Kind::Listing, dir, dirs).now(dirs)
            };
            self.guests.listed.insert(dir.to_owned(), input);
        }
    }

    /// Whether the current process is a guest at this path. A build script is at home in its
    /// directory, and so are compilers and test runners among the files that they validate.
    fn is_guest_at(&mut self, path: &Path) -> bool {
        if !self.is_other_program() || self.is_in_script_folder(path) {
            return false;
        }
        let traits = self.processes.traits();
        let mut parts = traits.profiles.iter().flat_map(|profile| &profile.parts);
        let validates = traits.compiles || parts.any(|rule| rule.kind == PartKind::Test);
        self.kind(path).is_built() || !validates && self.rules.is_validated_in_build(path)
    }

    /// The inputs for what guests have found.
    pub(super) fn inputs_of_guests(&self) -> Result<Inputs, Unrecordable> {
        let (dirs, mut inputs) = (&self.question.dirs, Inputs::new());
        for (path, (input, then)) in &self.guests.found {
            if self.built_caches.is_tool_dir(path) {
                continue;
            }
            if !self.is_own_work(path) {
                if input.fingerprint(dirs) != *then {
                    return Err(Unrecordable::ChangedDuringRun(path.clone()));
                }
            } else if !input::is_absent(*then) {
                inputs.extend([Input::at(Kind::Stamp, path, dirs).now(dirs)]);
            }
            inputs.insert(input.clone(), *then);
        }
        for (dir, (input, then)) in &self.guests.listed {
            if input.kind == Kind::Listing
                && input.fingerprint(dirs) != *then
                && !self.changed.keys().any(|path| path.starts_with(dir))
            {
                return Err(Unrecordable::ChangedDuringRun(dir.clone()));
            }
            // A directory that was made and removed again has another name in each run.
            if input.kind == Kind::Listing || exists(dir) {
                inputs.insert(input.clone(), *then);
            }
        }
        Ok(inputs)
    }
}
