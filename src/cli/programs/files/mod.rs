//! Implements `--file`, `--dir` and `--dir-ro`: gives files to a sandboxed wasm or GPU program.
//! `outputs` decides where the files of its answer go.
//!
//! The program has a virtual file system. A `name` is a path in there, and a `path` is one on the
//! host. By default the name is the normalized path: `./a` becomes `a`, and `/etc/hosts` becomes
//! `etc/hosts` below the virtual root.

mod outputs;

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
use crate::cli::{Failure, exit, note, printable};
use crate::compact::SortCompact;
use crate::program_inputs::{InputError, Inputs, inner_name, read_bounded, read_found};
use crate::request::mounts::Access;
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
    mounts.sort_compact_by_key(|mount| mount.name.len());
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
