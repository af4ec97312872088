//! Implements `--file`, `--dir` and `--dir-ro`: gives files to a sandboxed wasm or GPU program, and
//! decides where the files of its answer go.
//!
//! The program has a virtual file system. A `name` is a path in there, and a `path` is one on the
//! host. By default the name is the normalized path: `./a` becomes `a`, and `/etc/hosts` becomes
//! `etc/hosts` below the virtual root.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Seek};
#[cfg(unix)]
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;

use super::listing::{Listing, Version};
use super::permissions::Rights;
use super::write_back::{self, NewDirectory, Replaces, Target, WriteError};
use crate::cli::{Failure, exit, note, printable};
use crate::eval::Answer;
use crate::program_inputs::{InputError, Inputs, inner_name, read_bounded, read_found};
use crate::reply::{OutputFile, Status};
use crate::request::mounts::{Access, NameChanges};
use crate::request::{Engine, Request, Slot, Source};

/// The host directories of which the program sees a copy.
#[derive(Default)]
pub(crate) struct Mounts {
    /// Outer ones come first.
    dirs: Vec<Mount>,
    /// The contents that the program was given, by their real paths and those of their symlinks.
    given: BTreeMap<PathBuf, Bytes>,
    /// Taken before they were read.
    listing: Listing,
    /// The contents by their names in the program.
    seen: BTreeMap<Slot, Source>,
    /// The real paths of files and directories with several names, here or in the program.
    aliased: BTreeSet<PathBuf>,
    files: Vec<NamedFile>,
    /// When the program's inputs were read. `None` if it has not run now.
    started: Option<SystemTime>,
    /// A shader also has inputs that were not read here.
    is_for_shader: bool,
    /// The files that another run has changed in the same way, which is said once.
    written_twice: RefCell<BTreeSet<PathBuf>>,
    /// The real paths of the files and directories in mounts that this process has written.
    written: RefCell<BTreeSet<PathBuf>>,
}

/// A file of `--file`. It hides that of a mount with its name.
pub(crate) struct NamedFile {
    name: String,
    /// Its real path. A pipe has none, and keeps the one that was given.
    path: PathBuf,
    /// The path as it was given.
    given_path: PathBuf,
    version: Option<Version>,
    rights: Option<Rights>,
}

impl NamedFile {
    /// Must be called before the file is read, so that no later edit goes unnoticed.
    pub(crate) fn new(name: &str, path: &Path) -> Result<Self, Failure> {
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        Ok(Self {
            name: inner_name(name)?,
            given_path: path.to_owned(),
            version: Version::of(&real),
            rights: Rights::of(&real),
            path: real,
        })
    }
}

struct Mount {
    /// The directory's path in the program. Empty for the program's root.
    name: String,
    /// The same before it was normalized.
    given_name: String,
    /// The directory's path on this machine.
    path: PathBuf,
    access: Access,
    real_path: Option<PathBuf>,
}

impl Mount {
    /// Whether it contains the directory of another mount, under another name.
    fn shows_elsewhere(&self, inner: &Self) -> bool {
        let (Some(own), Some(other)) = (&self.real_path, &inner.real_path) else { return false };
        other
            .strip_prefix(own)
            .is_ok_and(|below| Path::new(&self.name).join(below) != Path::new(&inner.name))
    }
}

/// Parses the options `--dir` and `--dir-ro`.
#[expect(clippy::disallowed_methods, reason = "compared with the times of files")]
pub(crate) fn parse_mounts(writable: &[String], read_only: &[String]) -> Result<Mounts, Failure> {
    let mut mounts = Vec::new();
    for (texts, access) in [(writable, Access::Writable), (read_only, Access::ReadOnly)] {
        for text in texts {
            let (given_name, path) = split_mapping(text);
            let name = inner_name(given_name)?;
            let metadata = fs::metadata(path).map_err(|error| Failure::unreadable(path, &error))?;
            if !metadata.is_dir() {
                let message = format!("{} is not a directory", path.display());
                return Err(Failure::new(exit::INPUT, message, "for a file use --file"));
            }
            if mounts.iter().any(|other: &Mount| other.name == name && other.access != access) {
                return Err(Failure::new(
                    exit::USAGE,
                    format!("`/{name}` is given with both --dir and --dir-ro"),
                    RENAME_HINT,
                ));
            }
            // Nothing is written below a symlink, but this one is the user's own choice.
            let path = match path.canonicalize() {
                Ok(real) if path.components().as_path().is_symlink() => real,
                _ => path.to_owned(),
            };
            mounts.push(Mount {
                name,
                given_name: given_name.to_owned(),
                real_path: path.canonicalize().ok(),
                path,
                access,
            });
        }
    }
    mounts.sort_by_key(|mount| mount.name.len());
    Ok(Mounts { dirs: mounts, started: Some(SystemTime::now()), ..Mounts::default() })
}

/// Splits `[NAME=]PATH`.
fn split_mapping(text: &str) -> (&str, &Path) {
    let (name, path) = text.split_once('=').unwrap_or((text, text));
    (name, Path::new(path))
}

/// Reads a file, unless it is too large for a request.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    let file = File::open(path).map_err(|error| Failure::unreadable(path, &error))?;
    Ok(read_bounded(path, &file, remaining_len(&file))?)
}

/// Node gives its children sockets instead of pipes.
#[cfg(unix)]
fn is_pipe(path: &Path) -> bool {
    path.metadata().is_ok_and(|it| it.file_type().is_fifo() || it.file_type().is_socket())
}

#[cfg(not(unix))]
fn is_pipe(_: &Path) -> bool {
    false
}

pub(crate) fn read_stdin() -> Result<Vec<u8>, Failure> {
    #[cfg(unix)]
    let len = std::os::fd::AsFd::as_fd(&io::stdin())
        .try_clone_to_owned()
        .map_or(0, |stdin| remaining_len(&stdin.into()));
    #[cfg(not(unix))]
    let len = 0;
    Ok(read_bounded(Path::new("standard input"), io::stdin().lock(), len)?)
}

/// Zero if it is not known, as for a pipe.
fn remaining_len(mut file: &File) -> u64 {
    let len = file.metadata().map_or(0, |metadata| metadata.len());
    file.stream_position().map_or(0, |position| len.saturating_sub(position))
}

/// Adds the files of the options `--file [NAME=]PATH`.
pub(crate) fn add_files(request: Request, files: &[String]) -> Result<Request, Failure> {
    Mounts::default().add_inputs(request, files)
}

pub(crate) fn add_file(request: Request, name: &str, path: &str) -> Result<Request, Failure> {
    let mut inputs = Inputs::new(request);
    inputs.add_file(name, Path::new(path))?;
    Ok(inputs.read(|path, found| Ok(read_found(path, found)?.into()))?.request)
}

impl Mounts {
    /// Adds the contents of all mounts to a request, and the files of the options `--file`.
    pub(crate) fn add_inputs(
        &mut self,
        request: Request,
        files: &[String],
    ) -> Result<Request, Failure> {
        self.is_for_shader = request.program.engine == Engine::Gpu;
        self.listing = self.list();
        let mut inputs = Inputs::new(request);
        for Mount { given_name, path, access, .. } in &self.dirs {
            inputs.add_directory(given_name, path, *access)?;
        }
        for (name, path) in files.iter().map(|file| split_mapping(file)) {
            let file = NamedFile::new(name, path)?;
            inputs.add_file(name, &file.path)?;
            self.files.push(file);
        }
        let complete = inputs.read(|path, found| {
            let bytes = Bytes::from(read_found(path, found)?);
            if self.given.insert(path.to_owned(), bytes.clone()).is_some() || has_hard_links(found)
            {
                self.aliased.insert(path.to_owned());
            }
            Ok(bytes)
        })?;
        for (link, target) in complete.links {
            self.aliased.insert(target.clone());
            if let Some(bytes) = self.given.get(&target).cloned() {
                self.given.insert(link, bytes);
            }
        }
        let twice: Vec<_> = self
            .dirs
            .iter()
            .filter(|inner| self.dirs.iter().any(|it| it.shows_elsewhere(inner)))
            .collect();
        self.aliased.extend(twice.iter().filter_map(|it| it.real_path.clone()));
        for warning in &complete.warnings {
            note!("evalmesh: {}", printable(warning));
        }
        self.seen.clone_from(&complete.request.inputs);
        Ok(complete.request)
    }

    /// Protects the file of `run < FILE` like one of `--file`. It has no name in the program.
    pub(crate) fn note_stdin(&mut self) {
        if let Ok(path) = fs::canonicalize("/dev/stdin")
            && path.is_file()
        {
            self.files.extend(NamedFile::new("", &path));
        }
    }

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

    /// Whoever writes to standard input may expect the program to see what was written before.
    pub(crate) fn warn_of_later_changes(&self) {
        if let Some(path) = self.changed_meanwhile() {
            note!(
                "evalmesh: {} has changed meanwhile; the program got the files as they were before \
                 its input came",
                shown(&path)
            );
        }
    }

    /// A file that somebody else has added to a mount, changed or removed since that was read.
    fn changed_meanwhile(&self) -> Option<PathBuf> {
        let (written, later) = (self.written.borrow(), self.list());
        let named = self.files.iter().filter(|it| {
            let real = it.given_path.canonicalize().ok();
            it.rights.is_some() && real.is_none_or(|real| Version::of(&real) != it.version)
        });
        let streams: Vec<_> =
            ["/dev/stdout", "/dev/stderr"].iter().flat_map(fs::canonicalize).collect();
        let is_own = |path: &PathBuf| {
            // A directory may have been made for a file.
            let first_below = written.range(path.clone()..).next();
            first_below.is_some_and(|it| it.starts_with(path)) || streams.contains(path)
        };
        let mut changed = self.listing.changes(&later).chain(named.map(|it| &it.path));
        changed.find(|path| !is_own(path)).cloned()
    }

    fn list(&self) -> Listing {
        Listing::of(self.dirs.iter().map(|it| it.path.as_path()))
    }

    /// Whether a `--file` or standard input comes from another process, which may change files too.
    pub(crate) fn has_piped_input(&self) -> bool {
        is_pipe(Path::new("/dev/stdin")) || self.files.iter().any(|it| is_pipe(&it.path))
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

fn shown(path: &Path) -> String {
    printable(&path.to_string_lossy())
}

#[cfg(unix)]
fn has_hard_links(metadata: &fs::Metadata) -> bool {
    metadata.nlink() > 1
}

#[cfg(not(unix))]
fn has_hard_links(_: &fs::Metadata) -> bool {
    false
}

impl From<InputError> for Failure {
    fn from(error: InputError) -> Self {
        let (code, hint) = match &error {
            InputError::Unreadable { source, .. } => match source.kind() {
                io::ErrorKind::OutOfMemory | io::ErrorKind::Other => (exit::INPUT, None),
                _ => (exit::INPUT, Some("check the path and its permissions")),
            },
            InputError::TooLarge(_) => {
                (exit::INPUT, Some("give the program less, or split the work with `evalmesh map`"))
            }
            InputError::Outside(_) => (exit::USAGE, Some(RENAME_HINT)),
            InputError::Name(_) => (exit::REFUSED, Some(RENAME_HINT)),
        };
        Self::new(code, error.to_string(), hint)
    }
}

const RENAME_HINT: &str = "give it another name there: NAME=PATH";
