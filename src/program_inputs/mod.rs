//! Copies files and directories of this machine into the request of a sandboxed program.
//!
//! A *name* is a path in the program's file system, and a *path* is one on this machine. [`Inputs`]
//! first collects what there is, and reads it only if all of it is within the limits.
//!
//! Invariant: a directory gives the program nothing that lies outside of it, or in `.git`.

mod cache;
#[cfg(all(test, unix))]
mod tests;

use std::fs::{self, DirEntry, File, Metadata};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use bytesize::ByteSize;

pub(crate) use self::cache::FileCache;
use crate::limits::{MAX_INPUTS, MAX_PAYLOAD};
use crate::payload::Payload;
use crate::request::mounts::{Access, MountTable, RESERVED_FILE};
use crate::request::{Engine, RelPath, Request, Slot, Source};

/// The directory that a program neither sees nor changes. A hook written there would run outside of
/// the sandbox.
pub(crate) const GIT: &str = ".git";
/// Begins the name of a file that is being written back. Other runs do not see it.
pub(crate) const STAGED_PREFIX: &str = ".evalmesh-staged.";

#[derive(Debug, thiserror::Error)]
pub(crate) enum InputError {
    #[error("cannot read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error(
        "with {}, the inputs have more than {MAX_INPUTS} files or {}",
        .0.display(), ByteSize(MAX_PAYLOAD)
    )]
    TooLarge(PathBuf),
    #[error("`{0}` lies outside of what the program sees")]
    Outside(String),
    #[error("`{0}` cannot be the name of a file in the program")]
    Name(String),
}

impl InputError {
    fn unreadable(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Unreadable { path: path.to_owned(), source }
    }
}

/// The inputs of a request that have been found, and not read yet. Of two with one name, the later
/// counts.
pub(crate) struct Inputs {
    request: Request,
    files: Vec<Found>,
    mounts: MountTable,
    /// Of the request and `files`.
    bytes: u64,
    warnings: Vec<String>,
    links: Vec<(PathBuf, PathBuf)>,
}

struct Found {
    name: RelPath,
    path: PathBuf,
    metadata: Metadata,
    is_in_mount: bool,
}

/// A request with its inputs.
pub(crate) struct Complete {
    pub(crate) request: Request,
    /// What was left out of directories, and why.
    pub(crate) warnings: Vec<String>,
    /// The symlinks that were followed, each with its target.
    pub(crate) links: Vec<(PathBuf, PathBuf)>,
}

impl Inputs {
    pub(crate) fn new(request: Request) -> Self {
        let bytes = request.payloads().map(Payload::len).sum();
        Self {
            request,
            files: Vec::new(),
            mounts: MountTable::default(),
            bytes,
            warnings: Vec::new(),
            links: Vec::new(),
        }
    }

    pub(crate) fn add_file(&mut self, name: &str, path: &Path) -> Result<(), InputError> {
        self.add_detours(name, path)?;
        let name = file_name(name)?;
        let metadata = fs::metadata(path).map_err(InputError::unreadable(path))?;
        self.add(Found { name, path: path.to_owned(), metadata, is_in_mount: false })
    }

    /// Add outer directories first. Directories of the same name are merged.
    pub(crate) fn add_directory(
        &mut self,
        name: &str,
        path: &Path,
        access: Access,
    ) -> Result<(), InputError> {
        self.add_detours(name, path)?;
        let name = inner_name(name)?;
        let root = path.canonicalize().map_err(InputError::unreadable(path))?;
        let entries = list(&root).map_err(InputError::unreadable(path))?;
        if !name.is_empty() && !self.mounts.0.contains_key(&name) {
            self.hide(&name);
            self.add_empty_directory(file_name(&name)?, path)?;
        }
        self.add_entries(&name, entries, &mut vec![root])?;
        self.mounts.0.insert(name, access);
        Ok(())
    }

    /// Adds `a` for the name `a/../b`, so that the program can open that as it was given.
    fn add_detours(&mut self, name: &str, path: &Path) -> Result<(), InputError> {
        let before_dots = Path::new(name).ancestors().filter(|it| it.ends_with(".."));
        for left in before_dots.filter_map(Path::parent) {
            let left = inner_name(&left.to_string_lossy())?;
            if !left.is_empty() {
                self.add_empty_directory(file_name(&left)?, path)?;
            }
        }
        Ok(())
    }

    /// Drops what an outer mount has at and below this name.
    fn hide(&mut self, name: &str) {
        let is_hidden = |it: &RelPath| Path::new(it.as_str()).starts_with(name);
        for hidden in self.files.extract_if(.., |file| is_hidden(&file.name)) {
            self.bytes -= hidden.metadata.len();
        }
        self.request.inputs.retain(|slot, _| !matches!(slot, Slot::Directory(it) if is_hidden(it)));
    }

    /// `open` has the real paths of the directories that are being read, the mount's first.
    fn add_entries(
        &mut self,
        parent: &str,
        entries: Vec<DirEntry>,
        open: &mut Vec<PathBuf>,
    ) -> Result<(), InputError> {
        for entry in entries {
            let found = match inspect(parent, &entry, open) {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(error) => {
                    self.leave_out(&entry.path(), error)?;
                    continue;
                }
            };
            if entry.file_type().is_ok_and(|it| it.is_symlink()) {
                self.links.push((entry.path(), found.path.clone()));
            }
            if found.metadata.is_file() {
                self.add(found)?;
                continue;
            }
            self.add_empty_directory(found.name.clone(), &found.path)?;
            match list(&found.path) {
                Ok(entries) => {
                    open.push(found.path);
                    self.add_entries(found.name.as_str(), entries, open)?;
                    open.pop();
                }
                Err(error) => self.leave_out(&found.path, error)?,
            }
        }
        Ok(())
    }

    /// Goes on without an entry of a directory, unless the cause is a fault of this machine.
    fn leave_out(&mut self, path: &Path, error: io::Error) -> Result<(), InputError> {
        match error.kind() {
            // A symlink to nothing, or a file that was deleted just now, needs no warning.
            io::ErrorKind::NotFound => {}
            io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported => {
                self.warnings.push(format!("left out {}: {error}", path.display()));
            }
            _ => return Err(InputError::unreadable(path)(error)),
        }
        Ok(())
    }

    fn add(&mut self, found: Found) -> Result<(), InputError> {
        self.make_room(&found.path, found.metadata.len())?;
        self.files.push(found);
        Ok(())
    }

    fn add_empty_directory(&mut self, name: RelPath, path: &Path) -> Result<(), InputError> {
        self.make_room(path, 0)?;
        self.request.inputs.insert(Slot::Directory(name), Source::Payload(Bytes::new().into()));
        Ok(())
    }

    fn make_room(&mut self, path: &Path, bytes: u64) -> Result<(), InputError> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > MAX_PAYLOAD || self.request.inputs.len() + self.files.len() >= MAX_INPUTS {
            return Err(InputError::TooLarge(path.to_owned()));
        }
        Ok(())
    }

    /// Reads the files with `load`, which is given the metadata that they were found with.
    pub(crate) fn read(
        mut self,
        mut load: impl FnMut(&Path, &Metadata) -> Result<Bytes, InputError>,
    ) -> Result<Complete, InputError> {
        for Found { name, path, metadata, is_in_mount } in std::mem::take(&mut self.files) {
            match load(&path, &metadata) {
                Ok(bytes) => {
                    // It may be a pipe, or have grown.
                    self.make_room(&path, (bytes.len() as u64).saturating_sub(metadata.len()))?;
                    self.request.inputs.insert(Slot::File(name), Source::Payload(bytes.into()));
                }
                Err(InputError::Unreadable { source, .. }) if is_in_mount => {
                    self.leave_out(&path, source)?
                }
                Err(error) => return Err(error),
            }
        }
        let Self { mut request, mounts, warnings, links, .. } = self;
        if request.program.engine == Engine::Wasm && !mounts.0.is_empty() {
            request = mounts.add_to(request);
        }
        Ok(Complete { request, warnings, links })
    }
}

fn list(directory: &Path) -> io::Result<Vec<DirEntry>> {
    fs::read_dir(directory)?.collect()
}

/// The file or directory that an entry stands for. `None` for `.git`, and for special files such as
/// sockets. What the program must not get is an error of the kind `Unsupported`.
fn inspect(parent: &str, entry: &DirEntry, open: &[PathBuf]) -> io::Result<Option<Found>> {
    let refused = |why: &str| io::Error::new(io::ErrorKind::Unsupported, why);
    let own_name = entry.file_name();
    if own_name == GIT || own_name.as_encoded_bytes().starts_with(STAGED_PREFIX.as_bytes()) {
        return Ok(None);
    }
    let own_name = own_name.to_str().ok_or_else(|| refused("its name is not UTF-8"))?;
    let name = if parent.is_empty() { own_name.to_owned() } else { [parent, own_name].join("/") };
    let name =
        checked(&name).ok_or_else(|| refused("a program cannot have a file of this name"))?;
    let (mut path, mut metadata) = (entry.path(), entry.metadata()?);
    if metadata.is_symlink() {
        path = path.canonicalize().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => error,
            _ => refused(&error.to_string()),
        })?;
        let Ok(inside) = path.strip_prefix(&open[0]) else {
            return Err(refused("it is a symlink that leads out of the directory"));
        };
        if inside.iter().any(|part| part == GIT) {
            return Err(refused("it is a symlink into .git"));
        }
        metadata = path.symlink_metadata()?;
    }
    if metadata.is_dir() && open.contains(&path) {
        return Err(refused("it is part of a loop of symlinks"));
    }
    let is_ordinary = metadata.is_file() || metadata.is_dir();
    Ok(is_ordinary.then_some(Found { name, path, metadata, is_in_mount: true }))
}

/// Reads the file that was found with this metadata, and no other that has taken its place: that
/// might be a symlink.
pub(crate) fn read_found(path: &Path, found: &Metadata) -> Result<Vec<u8>, InputError> {
    let unreadable = InputError::unreadable(path);
    let file = File::open(path).map_err(&unreadable)?;
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt;

        let opened = file.metadata().map_err(&unreadable)?;
        if found.is_file() && (opened.dev(), opened.ino()) != (found.dev(), found.ino()) {
            return Err(unreadable(io::Error::other("it was replaced just now; try again")));
        }
    }
    read_bounded(path, file, found.len())
}

/// Reads an input whose length is probably `len`, unless it is too long.
pub(crate) fn read_bounded(path: &Path, input: impl Read, len: u64) -> Result<Vec<u8>, InputError> {
    let unreadable = InputError::unreadable(path);
    let too_large = || InputError::TooLarge(path.to_owned());
    if len > MAX_PAYLOAD {
        return Err(too_large());
    }
    let mut bytes = Vec::new();
    let capacity = usize::try_from(len).map_err(|_| too_large())?;
    bytes.try_reserve_exact(capacity).map_err(|error| unreadable(error.into()))?;
    input.take(MAX_PAYLOAD + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > MAX_PAYLOAD { Err(too_large()) } else { Ok(bytes) }
}

/// As [`inner_name`], for what cannot be the root.
pub(crate) fn file_name(name: &str) -> Result<RelPath, InputError> {
    checked(&inner_name(name)?).ok_or_else(|| InputError::Name(name.to_owned()))
}

fn checked(name: &str) -> Option<RelPath> {
    name.parse().ok().filter(|_| name.split('/').next() != Some(RESERVED_FILE))
}

/// A name without `.`, `..` and the slash at its beginning. That of the root is empty.
pub(crate) fn inner_name(name: &str) -> Result<String, InputError> {
    let mut parts = Vec::new();
    for part in Path::new(name).components() {
        match part {
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
            Component::ParentDir => {
                parts.pop().ok_or_else(|| InputError::Outside(name.to_owned()))?;
            }
            Component::Normal(part) => parts.push(part.to_string_lossy()),
        }
    }
    Ok(parts.join("/"))
}

/// The real paths of this process's mount points below a directory.
#[cfg(unix)]
pub(crate) fn mounts_below(directory: &Path) -> Vec<PathBuf> {
    let Ok(real) = directory.canonicalize() else { return Vec::new() };
    let points = crate::observe::mounts().into_keys();
    points.filter(|point| point.starts_with(&real) && *point != real).collect()
}
