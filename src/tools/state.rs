//! Fingerprints for the inputs of system commands (`evalmesh run`). A fingerprint is a hash of what
//! a command found; its cached result is reused while all of them match. A `Dependency` names one
//! input, and its `RootKind` says what to hash. The *state* of a path is its file type, mode, and
//! content or symlink target. Timestamps are not included.
//!
//! So that machines can share results, paths are recorded under *portable names*: relative to the
//! workspace (the project's directory) if inside it, starting with `~/` in the home directory, and
//! otherwise absolute.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::contents::file_hash;
use super::dependency::Dependency;
#[cfg(feature = "cli")]
use super::dependency::WORKSPACE_LOCATION;
use super::fingerprint::{of_error, tagged};
use crate::id::Digest;
use crate::record::RootKind;

/// The separator in [`encode_listing`]. It cannot occur in a path.
const SEPARATOR: char = '\0';

/// The names of the dependencies on the location of the workspace and of the home directory.
#[cfg(feature = "cli")]
pub(crate) const LOCATION_NAMES: [&str; 2] = [WORKSPACE_LOCATION, "HOME"];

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

    /// The portable name of an absolute path. `None` if it is not UTF-8.
    #[cfg(any(test, feature = "cli"))]
    pub(crate) fn portable_name(&self, path: &Path) -> Option<String> {
        if let Ok(inside) = path.strip_prefix(&self.workspace) {
            let name = inside.to_str()?;
            // Keep a workspace entry called `~` apart from the home directory.
            return Some(if name.starts_with('~') { format!("./{name}") } else { name.to_owned() });
        }
        let home = self.home.as_ref().and_then(|home| path.strip_prefix(home).ok());
        match home {
            Some(below) => Some(format!("~/{}", below.to_str()?)),
            None => path.to_str().map(str::to_owned),
        }
    }

    /// A second name for an input near the workspace, such as `../lib/x.h`. `None` for other
    /// inputs.
    ///
    /// The observer sees absolute paths, so it cannot know whether the command found such an input
    /// at a fixed place or next to the workspace. In another clone these are different files, and
    /// both must match. An input is *near* if it shares a directory other than `/` with the
    /// workspace. The workspace's ancestors are not near, though their listings are. Nor are hidden
    /// entries of the home directory, where tools keep their files.
    #[cfg(any(test, feature = "cli"))]
    pub(crate) fn relative_alias(&self, input: &Dependency) -> Option<Dependency> {
        let name_len = input.name.find(SEPARATOR).unwrap_or(input.name.len());
        let (name, exclusions) = input.name.split_at(name_len);
        let path = self.path(name);
        let (levels, shared) =
            self.workspace.ancestors().enumerate().find(|(_, dir)| path.starts_with(dir))?;
        let below = path.strip_prefix(shared).ok()?.to_str()?;
        let is_ancestor = below.is_empty() && input.kind != RootKind::Names;
        // The workspace itself may be in such an entry, as in `~/.agent/worktrees`.
        let is_hidden_in_home = name.starts_with("~/.")
            && self.home.as_ref().is_some_and(|home| home.starts_with(shared));
        if levels == 0 || shared.parent().is_none() || is_ancestor || is_hidden_in_home {
            return None;
        }
        let name = format!("{}{below}{exclusions}", "../".repeat(levels));
        Some(Dependency { kind: input.kind, name })
    }

    /// The local path for a portable name.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        match (name.strip_prefix("~/"), &self.home) {
            (Some(below), Some(home)) => home.join(below),
            // `join` returns an absolute name unchanged.
            _ => self.workspace.join(name),
        }
    }

    /// The current fingerprint of a directory listing, a path's existence, or a path's state.
    pub(crate) fn fingerprint(&self, dependency: &Dependency) -> Digest {
        match dependency.kind {
            RootKind::Names => self.of_listing(&dependency.name),
            RootKind::Absent => existence(of_path(&self.path(&dependency.name))),
            _ => of_path(&self.path(&dependency.name)),
        }
    }

    /// Fingerprints the listing described by a name from [`encode_listing`].
    fn of_listing(&self, name: &str) -> Digest {
        let mut parts = name.split(SEPARATOR);
        let dir = self.path(parts.next().unwrap_or_default());
        let excluded: Vec<&str> = parts.collect();
        of_directory(&dir, |name| excluded.contains(&name))
    }
}

/// The dependency name for a directory listing: the directory's portable name, followed by the
/// entries to exclude, as in `app\0target`. Build caches and entries that the command creates or
/// removes are excluded, so that it does not invalidate its own result.
#[cfg(feature = "cli")]
pub(crate) fn encode_listing<'a>(dir: &str, excluded: impl IntoIterator<Item = &'a str>) -> String {
    excluded.into_iter().fold(dir.to_owned(), |mut name, excluded| {
        name.push(SEPARATOR);
        name.push_str(excluded);
        name
    })
}

/// The path in a dependency name, for messages.
#[cfg(feature = "cli")]
pub(crate) fn display_path(name: &str) -> &str {
    let path = name.split(SEPARATOR).next().unwrap_or(name);
    match path {
        "" => ".",
        WORKSPACE_LOCATION => "the project's folder",
        path => path,
    }
}

/// Fingerprints the state of a path, without following a final symlink.
pub(crate) fn of_path(path: &Path) -> Digest {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) => return of_error(&error),
    };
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
        with_mode(b"file", file_hash(path).as_bytes())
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

/// Reduces a state to whether the path exists.
pub(crate) fn existence(state: Digest) -> Digest {
    if state == absent() { state } else { tagged(b"something", b"") }
}

/// The name of a directory entry, and a letter for its type. A listing reveals both: `find -type f`
/// examines no file.
pub(crate) type ListedEntry = (OsString, u8);

pub(crate) fn list(dir: &Path) -> io::Result<Vec<ListedEntry>> {
    let describe = |entry: fs::DirEntry| {
        let letter = match entry.file_type() {
            Ok(kind) if kind.is_file() => b'f',
            Ok(kind) if kind.is_dir() => b'd',
            Ok(kind) if kind.is_symlink() => b'l',
            _ => b'?',
        };
        (entry.file_name(), letter)
    };
    fs::read_dir(dir)?.map(|entry| entry.map(describe)).collect()
}

/// Lists a directory and fingerprints its entries.
fn of_directory(dir: &Path, is_ignored: impl Fn(&str) -> bool) -> Digest {
    list(dir).map_or_else(|error| of_error(&error), |entries| of_entries(entries, is_ignored))
}

/// Fingerprints entries regardless of their order, leaving out those with ignored names.
pub(crate) fn of_entries(
    mut entries: Vec<ListedEntry>,
    is_ignored: impl Fn(&str) -> bool,
) -> Digest {
    entries.retain(|(name, _)| !name.to_str().is_some_and(&is_ignored));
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
            assert_eq!(dirs.portable_name(Path::new(path)).as_deref(), Some(name));
            assert_eq!(dirs.path(name), Path::new(path));
        }
    }

    #[test]
    fn only_inputs_near_the_workspace_have_a_relative_alias() {
        let home = Some(PathBuf::from("/home/me"));
        let dirs = BaseDirs { workspace: PathBuf::from("/home/me/src/app"), home };
        let alias = |kind, name: &str| {
            dirs.relative_alias(&Dependency { kind, name: name.to_owned() }).map(|it| it.name)
        };
        assert_eq!(alias(RootKind::State, "~/src/lib/x.h").unwrap(), "../lib/x.h");
        assert_eq!(alias(RootKind::State, "~/src/.cargo").unwrap(), "../.cargo");
        assert_eq!(alias(RootKind::Absent, "/home/Cargo.toml").unwrap(), "../../../Cargo.toml");
        assert_eq!(alias(RootKind::Names, "~/src\0target").unwrap(), "../\0target");
        for name in ["", "a.rs", "~/src", "~/.cargo/config.toml", "/usr/bin/cc"] {
            assert_eq!(alias(RootKind::State, name), None, "{name}");
        }
        let hidden = BaseDirs { workspace: PathBuf::from("/home/me/.agent/app"), ..dirs.clone() };
        let neighbour = Dependency { kind: RootKind::State, name: "~/.agent/lib".to_owned() };
        assert_eq!(hidden.relative_alias(&neighbour).unwrap().name, "../lib");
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
        let listed = |excluded: &[&str]| of_directory(dir.path(), |name| excluded.contains(&name));
        assert_ne!(listed(&[]), listed(&["link"]));
        fs::remove_file(dir.path().join("link")).unwrap();
        assert_eq!(listed(&[]), listed(&["link"]));
    }
}
