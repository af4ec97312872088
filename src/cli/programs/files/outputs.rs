//! Decides where the files of a program's answer go, and what each of them may replace.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{Mount, Mounts, NamedFile, has_hard_links, shown};
use crate::cli::programs::listing::Version;
use crate::cli::programs::write_back::{self, NewDirectory, Replaces, Target, WriteError};
use crate::cli::{Failure, exit, note};
use crate::eval::Answer;
use crate::reply::{OutputFile, Status};
use crate::request::mounts::{Access, NameChanges};
use crate::request::{Slot, Source};

impl Mounts {
    /// The innermost mount that contains a file, and the file's path relative to it.
    fn find<'a>(&self, file_name: &'a str) -> Option<(&Mount, &'a str)> {
        let relative = |mount: &'_ Mount| match mount.name.as_str() {
            "" => Some(file_name),
            name if name == file_name => Some(""),
            name => file_name.strip_prefix(name)?.strip_prefix('/'),
        };
        let found = self
            .dirs
            .iter()
            .enumerate()
            .filter_map(|(index, mount)| Some((index, (mount, relative(mount)?))));
        // Of merged directories, the last one that has the file. A new file goes to the first of
        // those that have most of the directories above it.
        let found = found.rev().max_by_key(|(index, (mount, name))| {
            let is_merged = self.dirs.iter().filter(|it| it.name == mount.name).count() > 1;
            let above = Path::new(name).ancestors().skip(1);
            let depth = is_merged.then(|| above.filter(|it| mount.path.join(it).is_dir()).count());
            (mount.name.len(), self.given_at(&mount.path, name).map(|_| *index), depth)
        });
        found.map(|(_, it)| it)
    }

    /// As [`Self::find`], if the file is written back to that mount.
    fn find_writable<'a>(&self, file_name: &'a str) -> Option<(&Mount, &'a str)> {
        self.find(file_name).filter(|(mount, _)| mount.access == Access::Writable)
    }

    /// The files of an answer that lie in no writable mount.
    pub(crate) fn outside<'a>(&self, answer: &'a Answer) -> Vec<&'a OutputFile> {
        let files = answer.reply.written_files();
        files.filter(|file| self.find_writable(file.path.as_str()).is_none()).collect()
    }

    /// Writes each file of an answer to its mount, or else to `output_dir`. Returns how many files
    /// were skipped because they have neither.
    pub(crate) fn write(
        &self,
        answer: &Answer,
        output_dir: Option<&Path>,
    ) -> Result<usize, Failure> {
        self.write_job(answer, output_dir, &[])
    }

    /// As [`Self::write`], for a job of `map` that has got these files besides.
    pub(crate) fn write_job(
        &self,
        answer: &Answer,
        output_dir: Option<&Path>,
        own_files: &[NamedFile],
    ) -> Result<usize, Failure> {
        let (mut targets, mut unwritten, mut withheld) = (Vec::new(), 0, 0);
        // Such a program has left its files half written.
        let has_trapped = matches!(answer.reply.status, Status::Trap(_));
        let mut names = answer.reply.name_changes();
        if has_trapped {
            names = NameChanges { moved_from: names.moved_from, ..NameChanges::default() };
        } else if let Some(path) = self.lost_original(answer, &names) {
            return Err(WriteError::Changed { path, written: 0 }.into_failure(answer.id));
        }
        // Any output may be a renamed `--file`, and only a request with mounts tells which.
        let inputs = self.files.iter().chain(own_files).filter(|it| !it.name.is_empty());
        let (of_files, none) = (inputs.filter_map(|it| it.rights).collect(), BTreeSet::new());
        for file in answer.reply.written_files() {
            let name = file.path.as_str();
            let (dir, name, replaces) = match (self.find_writable(name), output_dir) {
                (Some((mount, relative)), _) if !has_trapped => {
                    let path = mount.path.join(relative);
                    let hiding = self.files.iter().chain(own_files).rfind(|it| it.name == name);
                    let was_seen = hiding
                        .is_none_or(|it| path.canonicalize().is_ok_and(|real| real == it.path));
                    let given = self
                        .given_at(&mount.path, relative)
                        .filter(|given| was_seen && self.has_seen(file, given));
                    (&*mount.path, relative, given.map_or(Replaces::Nothing, Replaces::Only))
                }
                (None, Some(dir)) if !has_trapped || dir.join(name).symlink_metadata().is_err() => {
                    (dir, name, self.replaced_in_output_dir(dir, name, own_files))
                }
                (None, None) => {
                    unwritten += 1;
                    continue;
                }
                _ => {
                    withheld += 1;
                    continue;
                }
            };
            self.check_not_read_only(dir, name)?;
            let limits =
                if self.find_writable(file.path.as_str()).is_some() { &none } else { &of_files };
            let target = Target { dir, name, file, replaces, moved_from: None, limits };
            targets.push(Target { moved_from: self.origin(&target, &names, own_files), ..target });
        }
        let directories = self.new_directories(&names)?;
        self.write_targets(&directories, &targets, own_files)
            .map_err(|error| error.into_failure(answer.id))?;
        if let Some(dir) = output_dir.filter(|_| !has_trapped) {
            self.warn_of_older_outputs(dir, answer, own_files);
        }
        if withheld > 0 {
            note!("evalmesh: the program has trapped, so {withheld} files are not written back");
        }
        for path in names.removed.iter().filter_map(|name| self.path_of(name)) {
            note!("evalmesh: kept {}, which the program has removed or renamed", shown(&path));
        }
        Ok(unwritten)
    }

    /// What the program has renamed or written into, if that has changed or gone here meanwhile.
    fn lost_original(&self, answer: &Answer, names: &NameChanges) -> Option<PathBuf> {
        let written = answer.reply.written_files().map(|file| &file.path);
        for name in written.chain(&names.new_directories) {
            let Some((mount, relative)) = self.find_writable(name.as_str()) else { continue };
            let Some(real) =
                mount.path.canonicalize().ok().filter(|it| mount.real_path.as_ref() == Some(it))
            else {
                return Some(mount.path.clone());
            };
            if let Some(parent) = self.listing.lost_parent(&real.join(relative)) {
                return Some(parent.to_owned());
            }
        }
        names.moved_from.values().find_map(|name| {
            let (mount, relative) = self.find_writable(name.as_str())?;
            let (path, given) = (mount.path.join(relative), self.given_at(&mount.path, relative)?);
            (!write_back::has_content(&path, given)).then_some(path)
        })
    }

    /// A program that edits its inputs in place has no output for one that needs no change. The
    /// output of an earlier run would then pass for this one's.
    fn warn_of_older_outputs(&self, dir: &Path, answer: &Answer, own_files: &[NamedFile]) {
        for NamedFile { name, path, .. } in self.files.iter().chain(own_files) {
            let older = dir.join(name);
            let is_written = || answer.reply.written_files().any(|it| it.path.as_str() == name);
            let input = || match self.given.get(path) {
                Some(given) => Some(given.clone()),
                None if path.is_file() => fs::read(path).ok().map(Bytes::from),
                None => None,
            };
            if !self.is_for_shader
                && older.is_file()
                && !is_written()
                && input().is_some_and(|input| !write_back::has_content(&older, &input))
            {
                note!("evalmesh: {} is older: this run has no such output", shown(&older));
            }
        }
    }

    /// Also says where working on copies may have made a difference.
    fn write_targets(
        &self,
        directories: &[NewDirectory<'_>],
        targets: &[Target<'_>],
        own_files: &[NamedFile],
    ) -> Result<(), WriteError> {
        let real = |target: &Target<'_>| target.path().canonicalize().ok();
        let is_aliased = |path: &PathBuf| {
            // A new file has no real path yet.
            let mut real = path.ancestors().flat_map(Path::canonicalize);
            path.is_symlink()
                || path.metadata().is_ok_and(|it| has_hard_links(&it))
                || (!self.aliased.is_empty() && real.any(|it| self.aliased.contains(&it)))
        };
        let is_also_named = |target: &Target<'_>| {
            let mut others = own_files
                .iter()
                .filter(|it| !it.name.is_empty() && it.name != target.file.path.as_str());
            others.any(|it| real(target).as_ref() == Some(&it.path))
        };
        let aliased = targets.iter().filter(|it| is_aliased(&it.path()) || is_also_named(it));
        let aliased: Vec<_> = aliased.map(Target::path).collect();
        for path in write_back::write_all(directories, targets)? {
            if self.written_twice.borrow_mut().insert(path.clone()) {
                let path = shown(&path);
                note!("evalmesh: several runs have made the same change to {path}; it counts once");
            }
        }
        for path in aliased {
            let path = shown(&path);
            note!("evalmesh: {path} has other names, of which the program had separate copies");
        }
        let made = directories.iter().flat_map(|it| it.dir.join(it.name).canonicalize());
        self.written.borrow_mut().extend(made);
        self.written.borrow_mut().extend(
            targets
                .iter()
                .filter_map(real)
                .filter(|it| self.contains(it) || self.given.contains_key(it)),
        );
        Ok(())
    }

    fn new_directories<'a>(
        &'a self,
        names: &'a NameChanges,
    ) -> Result<Vec<NewDirectory<'a>>, Failure> {
        let mut directories = Vec::new();
        for path in &names.new_directories {
            let Some((mount, name)) = self.find_writable(path.as_str()) else { continue };
            self.check_not_read_only(&mount.path, name)?;
            let moved_from = names.moved_from.get(path).and_then(|it| self.path_of(it.as_str()));
            directories.push(NewDirectory { dir: &mount.path, name, moved_from });
        }
        Ok(directories)
    }

    /// The file on this machine that an output is made from, if it is written elsewhere.
    fn origin(
        &self,
        target: &Target<'_>,
        names: &NameChanges,
        own_files: &[NamedFile],
    ) -> Option<PathBuf> {
        let moved = names.moved_from.get(&target.file.path);
        let name = moved.unwrap_or(&target.file.path).as_str();
        let Some(given) = self.files.iter().chain(own_files).rfind(|it| it.name == name) else {
            return self.path_of(moved?.as_str());
        };
        let is_in_mount = self.find_writable(target.file.path.as_str()).is_some();
        if !is_in_mount
            || !given.path.is_file()
            || target.path().canonicalize().is_ok_and(|it| it == given.path)
        {
            return None;
        }
        note!(
            "evalmesh: --file is not written back, so the program's version of {} goes to {}",
            shown(&given.path),
            shown(&target.path())
        );
        Some(given.path.clone())
    }

    /// Whether a file was written, or moved to this path, after the inputs were read.
    fn has_changed(&self, path: &Path) -> bool {
        let (Some(started), Some(changed)) =
            (self.started, Version::of(path).and_then(|it| it.time))
        else {
            return false;
        };
        // A time in the future is that of another machine's clock.
        changed > started && changed.elapsed().is_ok()
    }

    fn contains(&self, real: &Path) -> bool {
        self.dirs.iter().flat_map(|it| it.path.canonicalize()).any(|it| real.starts_with(it))
    }

    /// Not so for a file that one of a merged directory has hidden.
    fn has_seen(&self, file: &OutputFile, content: &[u8]) -> bool {
        let Some(Source::Payload(seen)) = self.seen.get(&Slot::File(file.path.clone())) else {
            return false;
        };
        seen.bytes().is_some_and(|bytes| bytes == content)
    }

    /// `--output-dir` is overwritten, except for an input that was edited meanwhile.
    fn replaced_in_output_dir(
        &self,
        dir: &Path,
        name: &str,
        own_files: &[NamedFile],
    ) -> Replaces<'_> {
        if let Some(given) = self.given_at(dir, name) {
            return Replaces::Only(given);
        }
        // A file that has been deleted has no real path.
        let real = dir.join(name).canonicalize();
        let Ok(path) = real.or_else(|_| dir.canonicalize().map(|dir| dir.join(name))) else {
            return Replaces::Anything;
        };
        let named = self.files.iter().chain(own_files).find(|file| file.path == path);
        if let Some(version) = named.and_then(|file| file.version) {
            return Replaces::Version(version);
        }
        // Nothing was noted of these inputs, so their times must do.
        if (self.is_for_shader || self.contains(&path)) && self.has_changed(&path) {
            return Replaces::Nothing;
        }
        Replaces::Anything
    }

    /// Fails if a file below `dir` lies in a read-only directory, which has another name.
    fn check_not_read_only(&self, dir: &Path, name: &str) -> Result<(), Failure> {
        let Ok(dir) = dir.canonicalize() else { return Ok(()) };
        let path = dir.join(name);
        let read_only = self.dirs.iter().filter(|mount| mount.access == Access::ReadOnly);
        let mut read_only = read_only.flat_map(|mount| mount.path.canonicalize());
        if read_only.any(|it| it.starts_with(&dir) && path.starts_with(it)) {
            let message = format!("cannot write {}: it is below --dir-ro", path.display());
            return Err(Failure::new(exit::FAILED, message, "give its directory only one name"));
        }
        Ok(())
    }

    /// What the program was given from `dir/name`.
    fn given_at(&self, dir: &Path, name: &str) -> Option<&[u8]> {
        Some(self.given.get(&dir.canonicalize().ok()?.join(name))?)
    }

    /// The path on this machine for a name in a writable mount.
    fn path_of(&self, name: &str) -> Option<PathBuf> {
        self.find_writable(name).map(|(mount, name)| mount.path.join(name))
    }
}
