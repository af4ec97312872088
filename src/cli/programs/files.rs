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
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::write_back::{self, Replaces, Target};
use crate::cli::{Failure, exit, note, printable};
use crate::eval::Answer;
use crate::program_inputs::{InputError, Inputs, inner_name, read_bounded, read_found};
use crate::reply::{OutputFile, Status};
use crate::request::Request;
use crate::request::mounts::Access;

/// The host directories of which the program sees a copy.
#[derive(Default)]
pub(crate) struct Mounts {
    /// Outer ones come first.
    dirs: Vec<Mount>,
    /// The contents that the program was given, by their real paths.
    given: BTreeMap<PathBuf, Bytes>,
    files: Vec<NamedFile>,
    /// The files that another run has changed in the same way, which is said once.
    written_twice: RefCell<BTreeSet<PathBuf>>,
}

/// A file of `--file`. It hides that of a mount with its name.
pub(crate) struct NamedFile {
    name: String,
    /// Its real path. A pipe has none, and keeps the one that was given.
    path: PathBuf,
}

impl NamedFile {
    pub(crate) fn new(name: &str, path: &Path) -> Result<Self, Failure> {
        Ok(Self {
            name: inner_name(name)?,
            path: path.canonicalize().unwrap_or_else(|_| path.to_owned()),
        })
    }
}

struct Mount {
    /// The directory's path in the program. Empty for the program's root.
    name: String,
    /// The directory's path on this machine.
    path: PathBuf,
    access: Access,
}

/// Parses the options `--dir` and `--dir-ro`.
pub(crate) fn parse_mounts(writable: &[String], read_only: &[String]) -> Result<Mounts, Failure> {
    let mut mounts = Vec::new();
    for (texts, access) in [(writable, Access::Writable), (read_only, Access::ReadOnly)] {
        for text in texts {
            let (name, path) = split_mapping(text);
            let name = inner_name(name)?;
            let metadata = fs::metadata(path).map_err(|error| Failure::unreadable(path, &error))?;
            if !metadata.is_dir() {
                let message = format!("{} is not a directory", path.display());
                return Err(Failure::new(exit::INPUT, message, "for a file use --file"));
            }
            mounts.push(Mount { name, path: path.to_owned(), access });
        }
    }
    mounts.sort_by_key(|mount| mount.name.len());
    Ok(Mounts { dirs: mounts, ..Mounts::default() })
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
        let mut inputs = Inputs::new(request);
        for Mount { name, path, access } in &self.dirs {
            inputs.add_directory(name, path, *access)?;
        }
        for (name, path) in files.iter().map(|file| split_mapping(file)) {
            let file = NamedFile::new(name, path)?;
            inputs.add_file(name, &file.path)?;
            self.files.push(file);
        }
        let complete = inputs.read(|path, found| {
            let bytes = Bytes::from(read_found(path, found)?);
            self.given.insert(path.to_owned(), bytes.clone());
            Ok(bytes)
        })?;
        for warning in &complete.warnings {
            note!("evalmesh: {}", printable(warning));
        }
        Ok(complete.request)
    }

    /// The innermost mount that contains a file, and the file's path relative to it.
    fn find<'a>(&self, file_name: &'a str) -> Option<(&Mount, &'a str)> {
        let relative = |mount: &'_ Mount| match mount.name.as_str() {
            "" => Some(file_name),
            name if name == file_name => Some(""),
            name => file_name.strip_prefix(name)?.strip_prefix('/'),
        };
        self.dirs.iter().rev().find_map(|mount| Some((mount, relative(mount)?)))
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
        let removed = self.removed_paths(answer);
        let (mut targets, mut unwritten, mut withheld) = (Vec::new(), 0, 0);
        // Such a program has left its files half written.
        let has_trapped = matches!(answer.reply.status, Status::Trap(_));
        for file in answer.reply.written_files() {
            let name = file.path.as_str();
            let (dir, name, replaces) = match (self.find_writable(name), output_dir) {
                (Some((mount, relative)), _) if !has_trapped => {
                    let path = mount.path.join(relative);
                    let hiding = self.files.iter().chain(own_files).rfind(|it| it.name == name);
                    let was_seen = hiding
                        .is_none_or(|it| path.canonicalize().is_ok_and(|real| real == it.path));
                    let given = self.given_at(&mount.path, relative).filter(|_| was_seen);
                    (&*mount.path, relative, given.map_or(Replaces::Nothing, Replaces::Only))
                }
                (None, Some(dir)) if !has_trapped || !dir.join(name).exists() => {
                    (dir, name, self.given_at(dir, name).map_or(Replaces::Anything, Replaces::Only))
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
            let is_source = |it: &&Removed<'_>| {
                it.content.is_some() && it.content == file.data.bytes().map(|bytes| &bytes[..])
            };
            let moved_from = removed.iter().find(is_source).map(|it| it.path.as_path());
            targets.push(Target { dir, name, file, replaces, moved_from });
        }
        for path in
            write_back::write_all(&targets).map_err(|error| error.into_failure(answer.id))?
        {
            if self.written_twice.borrow_mut().insert(path.clone()) {
                let path = printable(&path.to_string_lossy());
                note!("evalmesh: several runs have made the same change to {path}; it counts once");
            }
        }
        if withheld > 0 {
            note!("evalmesh: the program has trapped, so {withheld} files are not written back");
        }
        if !has_trapped {
            for Removed { path, .. } in &removed {
                let path = printable(&path.to_string_lossy());
                note!("evalmesh: kept {path}, which the program has removed or renamed");
            }
        }
        Ok(unwritten)
    }

    /// What the program was given from `dir/name`.
    fn given_at(&self, dir: &Path, name: &str) -> Option<&[u8]> {
        // The file may be gone by now, or be a symlink to the one that was read.
        let paths = [dir.canonicalize().map(|dir| dir.join(name)), dir.join(name).canonicalize()];
        paths.iter().flatten().find_map(|path| Some(&self.given.get(path)?[..]))
    }

    fn removed_paths(&self, answer: &Answer) -> Vec<Removed<'_>> {
        let removed = |name: &String| {
            let (mount, name) = self.find_writable(name)?;
            Some(Removed { path: mount.path.join(name), content: self.given_at(&mount.path, name) })
        };
        answer.reply.removed_inputs().iter().filter_map(removed).collect()
    }
}

/// A file or directory of this machine whose copy the program has removed or renamed.
struct Removed<'a> {
    path: PathBuf,
    content: Option<&'a [u8]>,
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
