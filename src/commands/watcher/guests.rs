//! Tracks what other programs find in a build tool's cache before the tool has looked there: a
//! test's fixtures in `target`, or the report that a makefile writes beside cargo's files.
//!
//! Invariant: such a path is an input with the state in which it was found, as it would be outside
//! the cache. A replay changes nothing in a cache, so what was there and has been changed must also
//! still be as it was left.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::processes::Use;
use super::versions::{Version, stamp_of};
use super::{Exposure, FastSet, Watcher, fingerprint};
use crate::commands::config::part::PartKind;
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;
use crate::memo::contents::Stamp;
use crate::memo::state;

#[derive(Default)]
pub(super) struct Guests {
    found: BTreeMap<PathBuf, Found>,
    listed: BTreeMap<PathBuf, Listed>,
    /// The directories that a linter or test runner has listed in its search for sources.
    walked: FastSet<PathBuf>,
}

/// A path at its first access.
struct Found {
    kind: Kind,
    fingerprint: Digest,
    version: Version,
    /// Whether a guest may have done more than to see if there is something to replace.
    is_examined: bool,
}

/// A directory at its first listing.
struct Listed {
    /// `None` if the command had made it.
    fingerprint: Option<Digest>,
    stamp: Option<Stamp>,
}

impl Guests {
    pub(super) fn has_found(&self, path: &Path) -> bool {
        self.found.contains_key(path)
    }

    pub(super) fn has_listed(&self, dir: &Path) -> bool {
        self.listed.contains_key(dir)
    }

    /// The files whose content counts.
    pub(super) fn files(&self) -> impl Iterator<Item = PathBuf> {
        let files = self.found.iter().filter(|(_, it)| it.kind == Kind::State && it.is_examined);
        files.map(|(path, _)| path.clone())
    }
}

impl Watcher<'_> {
    /// Notes an access to a path in a cache.
    pub(super) fn note_guest(&mut self, path: &Path, exposure: Exposure) {
        if self.built_caches.is_provided(path)
            || !self.is_guest_at(path)
            || exposure < Exposure::Content && self.is_passing_by(path)
        {
            return;
        }
        let entry = self.stat.of(path);
        let (kind, used) = match &entry {
            Err(_) => (Kind::Existence, Use::Missing(path.into())),
            Ok(it) if it.is_dir() => (Kind::Type, Use::CacheDir(path.into())),
            Ok(_) => (Kind::State, Use::Built(path.into())),
        };
        if !self.built_caches.is_intermediate(path) {
            self.processes.add_use(|| used);
        }
        if self.is_own_work(path) {
            return;
        }
        let version = Version::of_entry(&entry);
        let found = self.guests.found.entry(path.to_owned()).or_insert_with(|| Found {
            kind,
            fingerprint: fingerprint(kind, path),
            version,
            is_examined: false,
        });
        found.is_examined |= exposure == Exposure::Content
            || exposure == Exposure::Metadata && !self.processes.traits().overwrites_outputs;
        if !found.version.is_same(version) {
            self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.to_owned()));
        }
    }

    /// Notes that a directory in a cache is listed.
    pub(super) fn note_listing_by_guest(&mut self, dir: &Path) {
        let (traits, dirs) = (self.processes.traits(), &self.question.dirs);
        if !self.is_guest_at(dir) || traits.compiles && self.built_caches.is_locked(dir) {
            return;
        }
        if self.is_passing_by(dir) {
            self.guests.walked.insert(dir.to_owned());
            return;
        }
        self.processes.add_use(|| Use::CacheListing(dir.into()));
        if !self.guests.listed.contains_key(dir) {
            let (stamp, listing) = (stamp_of(dir), Input::at(Kind::Listing, dir, dirs));
            let fingerprint = (!self.is_new(dir)).then(|| listing.fingerprint(dirs));
            self.guests.listed.insert(dir.to_owned(), Listed { fingerprint, stamp });
        }
    }

    /// Whether the current process is a guest at this path. A build script is at home in its
    /// directory, and so are compilers and test runners among the files that they validate.
    fn is_guest_at(&mut self, path: &Path) -> bool {
        let traits = self.processes.traits();
        if self.is_owner() || self.is_in_script_folder(path) {
            return false;
        }
        if !self.kind(path).is_built() {
            return self.is_other_program()
                && !traits.compiles
                && !self.starts_tests()
                && self.rules.is_validated_in_build(path);
        }
        // A compiler's job also runs macros, and the programs that it has made of doctests.
        self.is_other_program() || !self.is_work_of_jobs(path) || self.is_new(&traits.executable)
    }

    fn starts_tests(&self) -> bool {
        let traits = self.processes.traits();
        traits
            .profiles
            .iter()
            .flat_map(|it| it.parts.iter())
            .any(|rule| rule.kind == PartKind::Test)
    }

    /// Whether a linter or test runner only comes across a path, on a walk from the cache's root.
    fn is_passing_by(&mut self, path: &Path) -> bool {
        let Some(parent) = path.parent() else { return false };
        (self.processes.traits().is_runner() || self.starts_tests())
            && (self.guests.walked.contains(parent)
                || !matches!(self.kind(parent), PathKind::Cache(_)))
    }

    /// The inputs for what guests have found.
    pub(super) fn inputs_of_guests(&self) -> Result<Inputs, Unrecordable> {
        let (dirs, mut inputs) = (&self.question.dirs, Inputs::new());
        let scripts = LazyCell::new(|| self.kept_scripts());
        for (path, found) in &self.guests.found {
            let (at, existed) = (|kind| Input::at(kind, path, dirs), found.kind != Kind::Existence);
            let is_changed = self.is_own_work(path);
            if !is_changed && !found.version.is_same(Version::of_entry(&self.stat.of(path))) {
                return Err(Unrecordable::ChangedDuringRun(path.clone()));
            }
            // A clean build of the same jobs has such a directory too.
            if self.built_caches.is_made_for_job(path) || path.is_dir() && scripts.have_made(path) {
                continue;
            }
            inputs.extend((is_changed && existed).then(|| at(Kind::Stamp).now(dirs)));
            if !existed || is_changed && !found.is_examined {
                inputs.insert(at(Kind::Existence), input::existence(found.fingerprint));
            } else {
                inputs.insert(at(found.kind), found.fingerprint);
            }
        }
        for (dir, listed) in &self.guests.listed {
            if let Some(fingerprint) = listed.fingerprint {
                let is_own = || self.changed.keys().any(|path| path.starts_with(dir));
                if stamp_of(dir) != listed.stamp && !is_own() {
                    return Err(Unrecordable::ChangedDuringRun(dir.clone()));
                }
                inputs.insert(Input::at(Kind::Listing, dir, dirs), fingerprint);
            } else {
                // Next time it may be there already, with more entries.
                inputs.insert(Input::at(Kind::Existence, dir, dirs), state::absent());
            }
        }
        Ok(inputs)
    }
}
