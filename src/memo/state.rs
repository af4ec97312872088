//! Fingerprints of what a command finds at a path.
//!
//! The *state* of a path is its file type, mode, and content or symlink target, without times.
//!
//! So that machines can share answers, paths are recorded under *portable names*: relative to the
//! workspace (the project's directory) if inside it, starting with `~/` in the home directory, and
//! otherwise absolute.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::contents::hash_with;
use super::dependency::Dependency;
use super::fingerprint::{of_error, tagged};
use crate::id::Digest;
use crate::record::RootKind;

/// In the name of a listing, this precedes each entry that is left out. No path contains it.
pub(crate) const SEPARATOR: u8 = 0;

/// The canonical paths of the directories whose location differs between machines.
#[derive(Debug, Clone)]
pub(crate) struct BaseDirs {
    pub(crate) workspace: PathBuf,
    /// `None` if it is unknown or `/`.
    pub(crate) home: Option<PathBuf>,
}

impl BaseDirs {
    pub(crate) fn new(workspace: &Path) -> Self {
        let canonical = |path: PathBuf| fs::canonicalize(&path).unwrap_or(path);
        let home = std::env::home_dir().map(canonical).filter(|home| home.parent().is_some());
        Self { workspace: canonical(workspace.to_owned()), home }
    }

    /// The portable name of an absolute path.
    #[cfg(feature = "cli")]
    pub(crate) fn portable_name(&self, path: &Path) -> Vec<u8> {
        let name = |prefix: &[u8], path: &Path| [prefix, path.as_os_str().as_bytes()].concat();
        if let Ok(inside) = path.strip_prefix(&self.workspace) {
            // Keep a workspace entry called `~` apart from the home directory.
            let is_tilde = inside.as_os_str().as_bytes().starts_with(b"~");
            return name(if is_tilde { b"./" } else { b"" }, inside);
        }
        match self.home.as_ref().and_then(|home| path.strip_prefix(home).ok()) {
            Some(below) => name(b"~/", below),
            None => name(b"", path),
        }
    }

    /// The local path for a portable name, or for the name of a listing.
    pub(crate) fn path(&self, name: &[u8]) -> PathBuf {
        let name = name.split(|byte| *byte == SEPARATOR).next().unwrap_or(name);
        match (name.strip_prefix(b"~/"), &self.home) {
            (Some(below), Some(home)) => home.join(OsStr::from_bytes(below)),
            // `join` returns an absolute name unchanged.
            _ => self.workspace.join(OsStr::from_bytes(name)),
        }
    }

    /// The current fingerprint of a directory listing, a path's existence, or a path's state.
    pub(crate) fn fingerprint(&self, dependency: &Dependency) -> Digest {
        let name = dependency.name.as_bytes();
        match dependency.kind {
            RootKind::Names => self.of_listing(name),
            RootKind::Absent => of_existence(&self.path(name)),
            _ => of_path(&self.path(name)),
        }
    }

    /// Fingerprints a listing. Its name is that of the directory, followed by the entries to leave
    /// out, as in `app\0target`.
    pub(crate) fn of_listing(&self, name: &[u8]) -> Digest {
        let excluded: HashSet<&[u8]> = name.split(|byte| *byte == SEPARATOR).skip(1).collect();
        of_directory(&self.path(name), |name| excluded.contains(name))
    }
}

/// Fingerprints the state of a path, without following a final symlink.
pub(crate) fn of_path(path: &Path) -> Digest {
    fs::symlink_metadata(path).map_or_else(|error| of_failure(&error), |it| of_entry(path, &it))
}

/// As [`of_path`], with the result of its `lstat`.
pub(crate) fn of_entry(path: &Path, metadata: &fs::Metadata) -> Digest {
    let (kind, mode) = (metadata.file_type(), metadata.permissions().mode() & 0o7777);
    // `tagged` hashes bytes together with a tag, so that different file types never collide.
    let with_mode =
        |tag: &[u8], content: &[u8]| tagged(tag, &[&mode.to_le_bytes(), content].concat());
    if kind.is_symlink() {
        match fs::read_link(path) {
            Ok(target) => tagged(b"link", target.as_os_str().as_bytes()),
            Err(error) => of_error(&error),
        }
    } else if kind.is_dir() {
        with_mode(b"folder", b"")
    } else if kind.is_file() {
        with_mode(b"file", hash_with(path, metadata).as_bytes())
    } else if kind.is_block_device() || kind.is_char_device() {
        with_mode(b"device", &metadata.rdev().to_le_bytes())
    } else {
        with_mode(b"other", b"")
    }
}

/// The fingerprint of a path at which there is nothing.
pub(crate) fn absent() -> Digest {
    static ABSENT: LazyLock<Digest> = LazyLock::new(|| of_error(&io::ErrorKind::NotFound.into()));
    *ABSENT
}

/// The fingerprint of a path that leads through a file as if that was a directory.
pub(crate) fn blocked() -> Digest {
    static BLOCKED: LazyLock<Digest> = LazyLock::new(|| tagged(b"error", b"not a directory"));
    *BLOCKED
}

/// The fingerprint of the error with which `lstat` failed.
pub(crate) fn of_failure(error: &io::Error) -> Digest {
    match error.kind() {
        io::ErrorKind::NotFound => absent(),
        io::ErrorKind::NotADirectory => blocked(),
        _ => of_error(error),
    }
}

/// Fingerprints whether there is something at a path.
pub(crate) fn of_existence(path: &Path) -> Digest {
    fs::symlink_metadata(path).map_or_else(|error| of_failure(&error), |_| present())
}

/// The fingerprint of the existence of a path at which there is something.
pub(crate) fn present() -> Digest {
    tagged(b"something", b"")
}

/// The name of a directory entry, and a letter for its type. A listing reveals both: `find -type f`
/// examines no file.
pub(crate) type ListedEntry = (OsString, u8);

pub(crate) fn list(dir: &Path) -> io::Result<Vec<ListedEntry>> {
    let describe = |entry: fs::DirEntry| (entry.file_name(), letter_of(entry.file_type().ok()));
    fs::read_dir(dir)?.map(|entry| entry.map(describe)).collect()
}

/// The letter of a [`ListedEntry`].
pub(crate) fn letter_of(kind: Option<fs::FileType>) -> u8 {
    match kind {
        Some(kind) if kind.is_file() => b'f',
        Some(kind) if kind.is_dir() => b'd',
        Some(kind) if kind.is_symlink() => b'l',
        _ => b'?',
    }
}

/// Lists a directory and fingerprints its entries.
fn of_directory(dir: &Path, is_ignored: impl Fn(&[u8]) -> bool) -> Digest {
    list(dir).map_or_else(|error| of_error(&error), |entries| of_entries(entries, is_ignored))
}

/// Fingerprints entries regardless of their order, leaving out those with ignored names.
pub(crate) fn of_entries(
    mut entries: Vec<ListedEntry>,
    is_ignored: impl Fn(&[u8]) -> bool,
) -> Digest {
    entries.retain(|(name, _)| !is_ignored(name.as_bytes()));
    entries.sort();
    let mut bytes = Vec::new();
    for (name, letter) in entries {
        bytes.extend(name.as_bytes());
        bytes.extend([0, letter]);
    }
    tagged(b"entries", &bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(feature = "cli")]
    fn names_lead_back_to_their_paths() {
        let home = Some(PathBuf::from("/home/me"));
        let dirs = BaseDirs { workspace: PathBuf::from("/home/me/project"), home };
        for (path, name) in [
            ("/home/me/project", ""),
            ("/home/me/project/src/lib.rs", "src/lib.rs"),
            ("/home/me/project/~/x", "./~/x"),
            ("/home/me/.cargo/config.toml", "~/.cargo/config.toml"),
            ("/usr/bin/cc", "/usr/bin/cc"),
        ] {
            assert_eq!(dirs.portable_name(Path::new(path)), name.as_bytes());
            assert_eq!(dirs.path(name.as_bytes()), Path::new(path));
        }
    }

    #[test]
    fn a_state_covers_content_mode_and_links() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut states = vec![of_path(&path)];
        fs::write(&path, "one").unwrap();
        states.push(of_path(&path));
        fs::write(&path, "two").unwrap();
        states.push(of_path(&path));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        states.push(of_path(&path));
        std::os::unix::fs::symlink("file", dir.path().join("link")).unwrap();
        states.push(of_path(&dir.path().join("link")));
        states.push(of_path(dir.path()));
        let different: std::collections::BTreeSet<_> = states.iter().collect();
        assert_eq!(different.len(), states.len());
        assert_ne!(of_path(&path.join("x")), of_path(&dir.path().join("x/x")));
        let listed = |excluded: &[&[u8]]| of_directory(dir.path(), |name| excluded.contains(&name));
        assert_ne!(listed(&[]), listed(&[b"link"]));
        fs::remove_file(dir.path().join("link")).unwrap();
        assert_eq!(listed(&[]), listed(&[b"link"]));
    }
}
