//! Implements `--file` and `--dir`: copies host files into the request for a sandboxed wasm or GPU
//! program, and writes the files of its answer (its result) back.
//!
//! The program has a virtual file system. A `name` is a path in there, and a `path` is one on the
//! host. By default the name is the normalized path: `./a` becomes `a`, and `/etc/hosts` becomes
//! `etc/hosts` below the virtual root.
//!
//! Invariant: nothing is written through a symlink, outside of the given directories, or into
//! `.git`. Answers may come from other machines, so their files are not trusted.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use walkdir::{DirEntry, WalkDir};

use crate::cli::{Failure, exit, note};
use crate::error::EvalError;
use crate::eval::Answer;
use crate::limits::{MAX_INPUTS, MAX_PAYLOAD};
use crate::reply::{OutputFile, Payload};
use crate::request::{RelPath, Request, Slot, Source};

/// The directory that a program neither sees nor changes. A hook written there would run outside of
/// the sandbox.
const GIT: &str = ".git";

/// The host directories given with `--dir`. The program sees a copy of them.
#[derive(Default)]
pub(crate) struct Mounts(Vec<Mount>);

struct Mount {
    /// The directory's path in the program. Empty for the program's root.
    name: String,
    /// The directory's path on this machine.
    path: PathBuf,
}

/// Parses the options `--dir [NAME=]PATH`.
pub(crate) fn parse_mounts(dirs: &[String]) -> Result<Mounts, Failure> {
    let parse = |text: &String| {
        let (name, path) = parse_mapping(text)?;
        let metadata = fs::metadata(path).map_err(|error| Failure::unreadable(path, &error))?;
        if !metadata.is_dir() {
            let message = format!("{} is not a directory", path.display());
            return Err(Failure::new(exit::INPUT, message, "for a file use --file"));
        }
        Ok(Mount { name, path: path.to_owned() })
    };
    dirs.iter().map(parse).collect::<Result<_, _>>().map(Mounts)
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    fs::read(path).map_err(|error| Failure::unreadable(path, &error))
}

/// Adds the files of the options `--file [NAME=]PATH`.
pub(crate) fn add_files(mut request: Request, files: &[String]) -> Result<Request, Failure> {
    for file in files {
        let (name, path) = file.split_once('=').unwrap_or((file, file));
        request = add_file(request, name, path)?;
    }
    Ok(request)
}

pub(crate) fn add_file(request: Request, name: &str, path: &str) -> Result<Request, Failure> {
    Ok(request.file(&inner_name(name)?, read(Path::new(path))?).map_err(EvalError::from)?)
}

/// Parses `[NAME=]PATH` to the path in the program and the path on this machine.
fn parse_mapping(text: &str) -> Result<(String, &Path), Failure> {
    let (name, path) = text.split_once('=').unwrap_or((text, text));
    Ok((inner_name(name)?, Path::new(path)))
}

/// The path in the program for a NAME.
fn inner_name(name: &str) -> Result<String, Failure> {
    let outside = || {
        let message = format!("`{name}` lies outside of what the program sees");
        Failure::new(exit::USAGE, message, "give it another name there: NAME=PATH")
    };
    normalize(Path::new(name)).ok_or_else(outside)
}

/// A path without `.`, `..` and the slash at its beginning. `None` if it leads out of the root, or
/// is not UTF-8.
fn normalize(path: &Path) -> Option<String> {
    let mut parts = Vec::new();
    for part in path.components() {
        match part {
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
            Component::ParentDir => drop(parts.pop()?),
            Component::Normal(name) => parts.push(name.to_str()?),
        }
    }
    Some(parts.join("/"))
}

impl Mounts {
    /// Adds the contents of all mounts to the inputs of a request. Symlinks are followed. Symlink
    /// loops and unreadable files are skipped with a warning.
    pub(crate) fn add_inputs(&self, mut request: Request) -> Result<Request, Failure> {
        let (mut files, mut bytes) = (0, 0);
        for mount in &self.0 {
            let entries = WalkDir::new(&mount.path).follow_links(true).into_iter();
            for entry in entries.filter_entry(|entry| entry.file_name() != GIT) {
                let input = entry.map_err(io::Error::from).and_then(|entry| mount.input(&entry));
                let (slot, data) = match input {
                    Ok(Some(input)) => input,
                    Ok(None) => continue,
                    // A symlink to nothing, or a file that was deleted just now, needs no warning.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => {
                        note!("evalmesh: left out of {}: {error}", mount.path.display());
                        continue;
                    }
                };
                (files, bytes) = (files + 1, bytes + data.len() as u64);
                if files > MAX_INPUTS || bytes > MAX_PAYLOAD {
                    return Err(mount.too_large());
                }
                request = request.input(slot, Source::Payload(Payload::Inline(data)));
            }
        }
        Ok(request)
    }

    /// Finds the innermost mount that contains an output file. Returns the mount's host path, and
    /// the file's path relative to it.
    fn find_mount<'a>(&self, file_name: &'a str) -> Option<(&Path, &'a str)> {
        let relative = |mount: &'_ Mount| match mount.name.as_str() {
            "" => Some(file_name),
            name => file_name.strip_prefix(name)?.strip_prefix('/'),
        };
        let found =
            self.0.iter().filter_map(|mount| Some((mount.path.as_path(), relative(mount)?)));
        found.min_by_key(|(_, relative)| relative.len())
    }

    /// The files of an answer that lie in no mount.
    pub(crate) fn outside<'a>(&self, answer: &'a Answer) -> Vec<&'a OutputFile> {
        let files = answer.reply.files.iter();
        files.filter(|file| self.find_mount(file.path.as_str()).is_none()).collect()
    }

    /// Writes each file of an answer to its mount, or else to `output_dir`. Returns how many files
    /// were skipped because they have neither.
    pub(crate) fn write(
        &self,
        answer: &Answer,
        output_dir: Option<&Path>,
    ) -> Result<usize, Failure> {
        let mut unwritten = 0;
        for file in &answer.reply.files {
            let name = file.path.as_str();
            match self.find_mount(name).or_else(|| output_dir.map(|dir| (dir, name))) {
                Some((dir, name)) => write_output(dir, name, file)?,
                None => unwritten += 1,
            }
        }
        Ok(unwritten)
    }
}

impl Mount {
    /// Reads a directory entry as an input of the request: its [`Slot`] (where the program finds
    /// it) and its bytes. `None` for the virtual root, and for special files such as sockets.
    fn input(&self, entry: &DirEntry) -> io::Result<Option<(Slot, Bytes)>> {
        let relative = entry.path().strip_prefix(&self.path).unwrap_or(entry.path());
        let name = normalize(&Path::new(&self.name).join(relative));
        let name: RelPath = match name {
            // The program's own root.
            Some(name) if name.is_empty() => return Ok(None),
            Some(name) => name.parse().map_err(io::Error::other)?,
            None => {
                let message = format!("the name {} is not UTF-8", entry.path().display());
                return Err(io::Error::other(message));
            }
        };
        if entry.file_type().is_dir() {
            return Ok(Some((Slot::Directory(name), Bytes::new())));
        }
        if !entry.file_type().is_file() {
            return Ok(None);
        }
        let with_path = |error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", entry.path().display()))
        };
        Ok(Some((Slot::File(name), fs::read(entry.path()).map_err(with_path)?.into())))
    }

    fn too_large(&self) -> Failure {
        let size = bytesize::ByteSize(MAX_PAYLOAD);
        let path = self.path.display();
        Failure::new(
            exit::INPUT,
            format!("{path} has more than {MAX_INPUTS} files or {size}"),
            "name a smaller directory",
        )
    }
}

/// Writes one output file below `dir`.
fn write_output(dir: &Path, name: &str, file: &OutputFile) -> Result<(), Failure> {
    let bytes = file.data.bytes().map_or(&[][..], |bytes| bytes);
    write_below(dir, Path::new(name), bytes, file.executable).map_err(|error| {
        let path = dir.join(name);
        Failure::new(exit::FAILED, format!("cannot write {}: {error}", path.display()), None)
    })
}

/// Writes `dir/name`, creating directories one by one so that none of them can be a symlink.
fn write_below(dir: &Path, name: &Path, bytes: &[u8], is_executable: bool) -> io::Result<()> {
    if let Some(parent) = dir.parent() {
        fs::create_dir_all(parent)?;
    }
    // Drop a trailing slash, with which `symlink_metadata` would follow a symlink.
    let mut path: PathBuf = dir.components().collect();
    // Each round checks or creates the directory that is to contain `part`, starting with `dir`.
    for part in name {
        if part.eq_ignore_ascii_case(GIT) {
            return Err(io::Error::other("programs do not write into .git"));
        }
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => {}
            Ok(_) => {
                let why = format!("{} is a symlink, or not a directory", path.display());
                return Err(io::Error::other(why));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::create_dir(&path)?,
            Err(error) => return Err(error),
        }
        path.push(part);
    }
    replace_file(&path, bytes)?;
    #[cfg(unix)]
    if is_executable {
        use std::os::unix::fs::PermissionsExt;

        // Set the execute bit wherever the read bit is set.
        let mode = path.metadata()?.permissions().mode();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode | (mode & 0o444) >> 2))?;
    }
    Ok(())
}

/// Replaces a file atomically by renaming, which also leaves the targets of symlinks and hard links
/// untouched. A file that already has this content keeps its modification time.
fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let old = path.symlink_metadata().ok().filter(fs::Metadata::is_file);
    if old.as_ref().is_some_and(|old| old.len() == bytes.len() as u64)
        && fs::read(path).is_ok_and(|existing| existing == bytes)
    {
        return Ok(());
    }
    // The file's own name is left out, since it may be as long as a name can be.
    let temp = path.with_file_name(format!(".evalmesh.{}.new", std::process::id()));
    let written = File::create_new(&temp).and_then(|mut file| {
        file.write_all(bytes)?;
        if let Some(old) = old {
            file.set_permissions(old.permissions())?;
        }
        fs::rename(&temp, path)
    });
    if written.is_err() {
        let _ = fs::remove_file(&temp);
    }
    written
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_are_not_written_through_links() {
        let root = tempfile::tempdir().unwrap();
        let (dir, elsewhere) = (root.path().join("out"), root.path().join("elsewhere"));
        fs::create_dir(&elsewhere).unwrap();
        fs::write(elsewhere.join("kept"), "old").unwrap();
        let write = |name: &str| write_below(&dir, Path::new(name), b"new", false);
        write("a/b").unwrap();
        write("a/b").unwrap();
        assert_eq!(fs::read(dir.join("a/b")).unwrap(), b"new");
        symlink(elsewhere.join("kept"), dir.join("link")).unwrap();
        fs::hard_link(elsewhere.join("kept"), dir.join("second name")).unwrap();
        symlink(&elsewhere, dir.join("linked")).unwrap();
        write("link").unwrap();
        write("second name").unwrap();
        write("linked/kept").unwrap_err();
        write("linked/more/kept").unwrap_err();
        write("a/.Git/hooks/x").unwrap_err();
        assert_eq!(fs::read(dir.join("link")).unwrap(), b"new");
        symlink(&elsewhere, root.path().join("other")).unwrap();
        for name in ["other", "other/"] {
            write_below(&root.path().join(name), Path::new("kept"), b"new", false).unwrap_err();
        }
        assert_eq!(fs::read(elsewhere.join("kept")).unwrap(), b"old");
        assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 1);
        assert_eq!(fs::read_dir(dir.join("a")).unwrap().count(), 1, "nothing is left behind");
    }

    #[test]
    fn paths_are_meant_as_a_person_writes_them() {
        let name = |text: &str| parse_mapping(text).map(|(name, _)| name).ok();
        for text in ["a/b", "./a/b", "/a/b", "a//b/", "a/c/../b", "a/b=/elsewhere"] {
            assert_eq!(name(text).as_deref(), Some("a/b"), "{text}");
        }
        assert_eq!(name(".").as_deref(), Some(""));
        assert_eq!(name("../a"), None);
        assert_eq!(name("a=../a").as_deref(), Some("a"));
    }
}

pub(crate) fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    match io::stdin().lock().read_to_end(&mut bytes) {
        Ok(_) => Ok(bytes),
        Err(error) => Err(Failure::unreadable(Path::new("standard input"), &error)),
    }
}
