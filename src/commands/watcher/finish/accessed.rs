//! Makes inputs of the paths that a command accessed. A path counts only as far as the command saw
//! it, which is its [`Exposure`].
//!
//! Invariant: if an input differs now and the command did not change it, the answer is
//! [`Unrecordable`].

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::versions::Version;
use crate::commands::watcher::{AccessedPath, Exposure, Watcher, exists, fingerprint};
use crate::commands::workspace::rules::PathKind;
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::state;

/// The permissions of a file's group and of other users.
const FOR_OTHERS: u32 = 0o077;

impl Watcher<'_> {
    /// The inputs for the paths that the command accessed.
    pub(super) fn accessed_inputs(&self) -> Result<Inputs, Unrecordable> {
        // Such a path would be taken for one that the command has removed.
        let is_hidden = |path: &&PathBuf| {
            self.rules.is_restored(path)
                && path.symlink_metadata().is_err_and(|it| it.kind() == ErrorKind::PermissionDenied)
        };
        if let Some(path) = self.changed.keys().chain(&self.changed_below).find(is_hidden) {
            return Err(Unrecordable::UnrestorableChange(path.clone()));
        }
        let mut inputs = Inputs::new();
        for (path, accessed) in &self.accessed {
            if !self.is_own_change(path) && self.differs(path, accessed) {
                return Err(Unrecordable::ChangedDuringRun(path.clone()));
            }
            inputs.extend(self.input_for(path, accessed));
        }
        inputs.extend(self.places_of_blind_writes());
        inputs.extend(self.inputs_of_overwritten());
        inputs.extend(self.overwritable_files());
        inputs.extend(self.fixed_temporary_paths());
        inputs.extend(self.parents_of_changes(|_| true));
        inputs.extend(self.usable_caches());
        inputs.extend(self.ways_to_real_paths());
        Ok(inputs)
    }

    /// Whether a path is not as it was found. One `lstat` serves its version and its fingerprint.
    fn differs(&self, path: &Path, accessed: &AccessedPath) -> bool {
        let entry = path.symlink_metadata();
        let now = match accessed.kind {
            Kind::State => input::of_entry(path, &entry),
            kind => fingerprint(kind, path),
        };
        let is_same_version = accessed.version.is_same(Version::of_entry(&entry));
        now != accessed.fingerprint || !is_same_version && self.is_disturbed(path, accessed)
    }

    /// The kernel tells a process the real paths of its directory and its program. So no directory
    /// of the workspace on the way to one of those may have become a symlink.
    fn ways_to_real_paths(&self) -> impl Iterator<Item = (Input, Digest)> {
        let dirs = &self.question.dirs;
        let entered =
            self.accessed.iter().filter(|(_, it)| matches!(it.version, Version::Other { .. }));
        let mut ways = BTreeSet::new();
        for path in entered.map(|(path, _)| path).chain(&self.executed) {
            let is_inside =
                |dir: &&Path| dir.starts_with(&dirs.workspace) && *dir != dirs.workspace;
            ways.extend(path.ancestors().skip(1).take_while(is_inside));
        }
        let is_input = |dir: &&Path| {
            !self.accessed.contains_key(*dir)
                && !self.is_own_change(dir)
                && self.rules.is_restored(dir)
                && dir.is_dir()
        };
        ways.into_iter().filter(is_input).map(move |dir| Input::at(Kind::Type, dir, dirs).now(dirs))
    }

    /// What a write depends on although the command has not examined its path.
    fn places_of_blind_writes(&self) -> impl Iterator<Item = (Input, Digest)> {
        let dirs = &self.question.dirs;
        let blind = self.changed.iter().filter(|(_, it)| it.exposure == Exposure::Nothing);
        blind.filter(|(path, _)| self.rules.is_restored(path)).filter_map(move |(path, changed)| {
            match path.symlink_metadata() {
                // The command has removed the file again, so it would remove one that is there.
                Err(_) if input::is_absent(changed.before) => {
                    Some((Input::at(Kind::Existence, path, dirs), changed.before))
                }
                // The next run would write through this link.
                Ok(entry) if entry.is_symlink() && changed.was_opened => {
                    Some((Input::at(Kind::State, path, dirs), changed.before))
                }
                _ => None,
            }
        })
    }

    /// That files can be written, where their former modes are no inputs. A replay checks this by
    /// itself, but a verdict does not.
    fn overwritable_files(&self) -> impl Iterator<Item = (Input, Digest)> {
        let lacks_mode = |path: &&PathBuf| {
            let accessed = self.accessed.get(*path);
            accessed.is_none_or(|it| self.exposure_of_output(path, it) < Exposure::Metadata)
        };
        let changed = self.changed.keys().filter(|_| !self.question.is_implicit());
        let files = changed.filter(|path| {
            self.rules.is_restored(path) && path.symlink_metadata().is_ok_and(|it| it.is_file())
        });
        files.filter(lacks_mode).map(|path| Input::written_file(path, &self.question.dirs))
    }

    /// The temporary paths that the command has made and left, and that its next run would find.
    pub(super) fn fixed_temporary_paths(&self) -> impl Iterator<Item = (Input, Digest)> {
        // `mkstemp`, `mkdtemp` and their like make a path private. The crate `tempfile` does not,
        // and `cp -a` may open up a directory of `mktemp`.
        let is_fixed = |path: &&PathBuf| {
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            path.symlink_metadata().is_ok_and(|it| it.mode() & FOR_OTHERS != 0)
                && !name.starts_with(b".tmp")
                && !name.starts_with(b"tmp.")
                && !is_surely_random(path)
                && !self.rules.is_disposable(path)
        };
        let fixed = self.taken_temporary.iter().filter(is_fixed);
        fixed.map(|path| (Input::at(Kind::Existence, path, &self.question.dirs), state::absent()))
    }

    /// The directories in which the command has made or written files must be there. Those of a
    /// compiler's or test's outputs are left to the replay, which checks them too.
    pub(super) fn parents_of_changes(
        &self,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> impl Iterator<Item = (Input, Digest)> {
        let counts = |path: &Path, was_absent: bool| match self.rules.kind(path) {
            PathKind::Ordinary if self.is_own_download(path) => true,
            PathKind::Ordinary if exists(path) => {
                self.rules.is_restored(path) && !self.question.is_implicit()
            }
            PathKind::Ordinary => was_absent && self.rules.is_restored(path),
            PathKind::Temporary => true,
            PathKind::Cache(_) | PathKind::Ignored => false,
        };
        let changed = self.changed.iter();
        let parents: BTreeSet<_> = changed
            .filter(|(path, it)| is_wanted(path) && counts(path, input::is_absent(it.before)))
            .filter_map(|(path, _)| path.parent())
            .collect();
        let dirs = &self.question.dirs;
        let kept = parents
            .into_iter()
            .filter(|dir| !self.is_own_change(dir) && !self.rules.is_made_for_cache(dir));
        kept.flat_map(move |dir| {
            [Input::writable(dir, dirs), Input::at(Kind::Existence, dir, dirs)]
                .map(|it| it.now(dirs))
        })
    }

    /// A build tool fails if it cannot write to its cache, as after a build by another user.
    fn usable_caches(&self) -> Inputs {
        let dirs = &self.question.dirs;
        let mut roots: Vec<&Path> = Vec::new();
        for path in self.cache_files.iter().filter(|_| !self.question.is_implicit()) {
            if roots.last().is_none_or(|root| !path.starts_with(root)) {
                roots.extend(self.rules.built_cache_root(path));
            }
        }
        roots.into_iter().map(|root| Input::usable_cache(root, dirs).now(dirs)).collect_large_map()
    }

    /// Returns `None` if the answer does not depend on the path after all.
    pub(super) fn input_for(&self, path: &Path, it: &AccessedPath) -> Option<(Input, Digest)> {
        let is_output = self.is_own_change(path);
        let dirs = &self.question.dirs;
        // A parent folder has another name for each checkout, and exists for each.
        if it.is_probed && !is_output && !path.starts_with(&dirs.workspace) {
            return None;
        }
        // A compiler's temporary files have other names each time.
        if is_output
            && self.question.is_compiler()
            && input::is_absent(it.fingerprint)
            && !exists(path)
        {
            return None;
        }
        // The tool makes this folder if it is missing.
        if it.exposure < Exposure::Content
            && self.question.is_check
            && self.rules.holds_cache(path)
            && path.is_dir()
        {
            return None;
        }
        if !is_output
            && it.kind == Kind::State
            && it.exposure >= Exposure::Metadata
            && let Some(relocated) = self.relocated(path)
        {
            return Some(relocated);
        }
        if !is_output
            && it.exposure == Exposure::Content
            && self.of_test_file.package_scopes.contains(path)
            && path.is_file()
        {
            return Some(Input::at(Kind::PackageScope, path, dirs).now(dirs));
        }
        let (kind, fingerprint) =
            match if is_output { self.exposure_of_output(path, it) } else { it.exposure } {
                Exposure::Nothing => return None,
                Exposure::Existence => (Kind::Existence, input::existence(it.fingerprint)),
                // Whatever else was asked, the answer was that there is nothing.
                _ if input::is_absent(it.fingerprint) => (Kind::Existence, it.fingerprint),
                Exposure::Metadata | Exposure::Content => (it.kind, it.fingerprint),
            };
        Some((Input::at(kind, path, dirs), fingerprint))
    }

    /// Whether the command changed this path. Moving a directory changes all paths below it, too.
    pub(in crate::commands::watcher) fn is_own_change(&self, path: &Path) -> bool {
        self.is_changed(path)
            || !self.moved_dirs.is_empty()
                && path.ancestors().any(|it| self.moved_dirs.contains(it))
    }

    /// Whether a tool may keep an output that it finds, where a replay would not notice: a target
    /// that is not restored, or a file that a script of `cmake` writes only `if(NOT EXISTS)`.
    fn may_be_kept(&self, path: &Path) -> bool {
        if self.timed.contains(path) {
            return !self.rules.is_restored(path);
        }
        // One that also has the generator's scripts holds files of the project.
        let is_build_dir = |dir: &Path| {
            let has_any = |names: &[String]| names.iter().any(|name| dir.join(name).exists());
            let mut generators = self.rules.applied().filter(|it| it.compares_times);
            generators.any(|it| has_any(&it.keeps) && !has_any(&it.signs))
        };
        self.compared.contains(path) && !path.ancestors().skip(1).any(is_build_dir)
    }

    /// How far the answer depends on the original state of a path that the command went on to
    /// change. This can be less than it saw, so that its own outputs do not invalidate its answer.
    fn exposure_of_output(&self, path: &Path, accessed: &AccessedPath) -> Exposure {
        let exposure = accessed.exposure;
        let (existed, exists) = (!input::is_absent(accessed.fingerprint), exists(path));
        // Created and removed again, under a random name.
        let is_scratch_file =
            exposure == Exposure::Existence && !existed && !exists && is_random(path);
        // A check looked whether a name was free in the temporary folder, and took it.
        let is_scratch_file = is_scratch_file
            || !existed
                && self.question.is_check
                && self.rules.kind(path) == PathKind::Temporary
                && is_random(path);
        // All that was looked for in a new directory was missing only because that was. And a
        // replay does not make an old one anew.
        let is_dir = path.is_dir() && !(existed && path.is_symlink());
        let is_rebuilt = exposure < Exposure::Content
            && exists
            && accessed.is_lenient
            && !is_dir
            && !self.may_be_kept(path);
        // The answer stays valid for the next run, although the file exists by then.
        let is_new_lock_file = !existed && exists && self.rules.is_lock_file(path);
        let is_report = self.question.is_check && accessed.may_be_report;
        match exposure {
            _ if self.rules.is_disposable(path) => Exposure::Nothing,
            // It was examined before its tool started, and a replay does not build it.
            _ if self.rules.kind(path).is_built() => exposure,
            _ if is_scratch_file || is_rebuilt || is_new_lock_file => Exposure::Nothing,
            // A runner or linter overwrote its last report without reading it.
            Exposure::Metadata if exists && !is_dir && is_report => Exposure::Existence,
            _ => exposure,
        }
    }
}

/// Whether a file's name seems to have a time, a process id or random letters in it.
pub(in crate::commands::watcher) fn is_random(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    let count = |is_of_class: fn(&u8) -> bool| name.iter().filter(|it| is_of_class(it)).count();
    count(u8::is_ascii_digit) >= 3
        || name.len() >= 16 && count(u8::is_ascii_uppercase).min(count(u8::is_ascii_lowercase)) >= 3
}

/// The same, but not for a version or the number of the user, as in `app-py311` and `app-1000`.
fn is_surely_random(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let user = rustix::process::getuid().as_raw().to_string();
    let numbers = name.split(|it: char| !it.is_ascii_digit()).filter(|number| *number != user);
    let lengths: Vec<_> = numbers.map(str::len).collect();
    lengths.iter().any(|len| *len >= 4)
        || lengths.iter().sum::<usize>() >= 7
        || is_random(Path::new(&name.replace(|it: char| it.is_ascii_digit(), "-")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_or_the_user_makes_no_name_random() {
        for name in [
            "app-py311",
            "app-1.2.10",
            "x86_64",
            &format!("app-{}", rustix::process::getuid().as_raw()),
        ] {
            assert!(!is_surely_random(Path::new(name)), "{name}");
        }
        for name in ["app-48213", "3f2a9c7e-51b4", "V1StGXRa_ZbjdHicB-myT"] {
            assert!(is_surely_random(Path::new(name)), "{name}");
        }
    }
}
