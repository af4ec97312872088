//! Fingerprints of what a command sees at a path. A command sees more than a tool: modes, links,
//! and files outside of its folder.
//!
//! Machines can share these fingerprints, since a path has the same name on all of them. It is
//! relative to the workspace, begins with `~/` in the user's home folder, or is absolute.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::contents::file_hash;
#[cfg(feature = "cli")]
use super::workspace::FOLDER;
use super::workspace::{Look, of_error, tagged};
use crate::id::Digest;
use crate::record::RootKind;

/// Separates the path of a folder from the names in it that do not count; see [`listing`]. No path
/// contains this character.
const SEPARATOR: char = '\0';

/// The names under which a record says where the workspace and the home folder are.
#[cfg(feature = "cli")]
pub(crate) const PLACES: [&str; 2] = [FOLDER, "HOME"];

/// The folders that have other paths on other machines. These paths contain no links.
#[derive(Debug, Clone)]
pub(crate) struct Places {
    pub(crate) workspace: PathBuf,
    pub(crate) home: Option<PathBuf>,
}

impl Places {
    pub(crate) fn new(workspace: &Path) -> Self {
        let real = |path: PathBuf| fs::canonicalize(&path).unwrap_or(path);
        let home = std::env::home_dir().map(real).filter(|home| home.parent().is_some());
        Self { workspace: real(workspace.to_owned()), home }
    }

    /// The name of an absolute path. `None` if it is not UTF-8.
    #[cfg(any(test, feature = "cli"))]
    pub(crate) fn name(&self, path: &Path) -> Option<String> {
        if let Ok(inside) = path.strip_prefix(&self.workspace) {
            let name = inside.to_str()?;
            return Some(if name.starts_with('~') { format!("./{name}") } else { name.to_owned() });
        }
        let home = self.home.as_ref().and_then(|home| path.strip_prefix(home).ok());
        match home {
            Some(below) => Some(format!("~/{}", below.to_str()?)),
            None => path.to_str().map(str::to_owned),
        }
    }

    /// The path with this name.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        match (name.strip_prefix("~/"), &self.home) {
            (Some(below), Some(home)) => home.join(below),
            // An absolute path replaces the workspace.
            _ => self.workspace.join(name),
        }
    }

    /// Looks at something as it is now, and returns its fingerprint.
    pub(crate) fn look(&self, look: &Look) -> Digest {
        match look.kind {
            RootKind::Names => self.list(&look.name),
            RootKind::Absent => whether(state(&self.path(&look.name))),
            _ => state(&self.path(&look.name)),
        }
    }

    /// The fingerprint for a name that [`listing`] made.
    fn list(&self, name: &str) -> Digest {
        let mut parts = name.split(SEPARATOR);
        let folder = self.path(parts.next().unwrap_or_default());
        let without: Vec<&str> = parts.collect();
        names(&folder, |name| without.contains(&name))
    }
}

/// The name of a look at the names in a folder, without some that do not count.
#[cfg(feature = "cli")]
pub(crate) fn listing<'a>(folder: &str, without: impl IntoIterator<Item = &'a str>) -> String {
    without.into_iter().fold(folder.to_owned(), |mut name, without| {
        name.push(SEPARATOR);
        name.push_str(without);
        name
    })
}

/// The path in the name of a look, as people are shown it.
#[cfg(feature = "cli")]
pub(crate) fn display_path(name: &str) -> &str {
    let path = name.split(SEPARATOR).next().unwrap_or(name);
    match path {
        "" => ".",
        FOLDER => "the project's folder",
        path => path,
    }
}

/// The fingerprint of what is at a path: its state. A link is not followed.
pub(crate) fn state(path: &Path) -> Digest {
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) => return of_error(&error),
    };
    let (kind, mode) = (metadata.file_type(), metadata.permissions().mode() & 0o7777);
    let with_mode = |tag: &[u8], rest: &[u8]| tagged(tag, &[&mode.to_le_bytes(), rest].concat());
    if kind.is_symlink() {
        match fs::read_link(path) {
            Ok(text) => tagged(b"link", text.as_os_str().as_bytes()),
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

/// Reduces the state of a path to whether there is something.
pub(crate) fn whether(state: Digest) -> Digest {
    if state == absent() { state } else { tagged(b"something", b"") }
}

/// The fingerprint of the names in a folder, without the ignored ones.
fn names(folder: &Path, is_ignored: impl Fn(&str) -> bool) -> Digest {
    let list = || fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name())).collect();
    match list() {
        Ok(names) => of_names(names, is_ignored),
        Err(error) => of_error(&error),
    }
}

/// The fingerprint of these names in a folder, without the ignored ones.
pub(crate) fn of_names(mut names: Vec<OsString>, is_ignored: impl Fn(&str) -> bool) -> Digest {
    names.retain(|name| !name.to_str().is_some_and(&is_ignored));
    names.sort();
    let names: Vec<&[u8]> = names.iter().map(|name| name.as_bytes()).collect();
    tagged(b"names", &names.join(&0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lead_back_to_their_paths() {
        let home = Some(PathBuf::from("/home/me"));
        let places = Places { workspace: PathBuf::from("/home/me/project"), home };
        for (path, name) in [
            ("/home/me/project", ""),
            ("/home/me/project/src/lib.rs", "src/lib.rs"),
            ("/home/me/project/~/x", "./~/x"),
            ("/home/me/.cargo/config.toml", "~/.cargo/config.toml"),
            ("/usr/bin/cc", "/usr/bin/cc"),
        ] {
            assert_eq!(places.name(Path::new(path)).as_deref(), Some(name));
            assert_eq!(places.path(name), Path::new(path));
        }
    }

    #[test]
    fn a_state_covers_content_mode_and_links() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let mut states = vec![state(&path)];
        fs::write(&path, "one").unwrap();
        states.push(state(&path));
        fs::write(&path, "two").unwrap();
        states.push(state(&path));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        states.push(state(&path));
        std::os::unix::fs::symlink("file", folder.path().join("link")).unwrap();
        states.push(state(&folder.path().join("link")));
        states.push(state(folder.path()));
        let different: std::collections::BTreeSet<_> = states.iter().collect();
        assert_eq!(different.len(), states.len());
        let listed = |without: &[&str]| names(folder.path(), |name| without.contains(&name));
        assert_ne!(listed(&[]), listed(&["link"]));
        fs::remove_file(folder.path().join("link")).unwrap();
        assert_eq!(listed(&[]), listed(&["link"]));
    }
}
