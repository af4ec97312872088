//! Inputs: what an answer of a command depends on besides its key, and their fingerprints.
//!
//! A *fingerprint* is a hash of the present state of an input. An answer is recorded under the
//! fingerprints of all its inputs, so it is found exactly where all of them are the same.

mod machine;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) use self::machine::{machine_property, output_widths};
pub(crate) use self::tree::{matching, walk};
use super::locations::{Location, portable_text};
use super::question::{MAX_HASHED_BYTES, Question};
use super::{identity, package_scope, search_path, variables};
use crate::commands::config::patterns::Glob;
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::contents::Stamp;
use crate::memo::entry::Key;
use crate::memo::state::{self, BaseDirs, SEPARATOR};
use crate::record::{Root, RootKind};

/// Inputs with their fingerprints.
pub(crate) type Inputs = BTreeMap<Input, Digest>;

/// Something that a command's answer depends on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Input {
    pub(crate) kind: Kind,
    /// If [`Self::is_path`], it begins with the portable name of a path.
    pub(crate) name: Bytes,
}

/// What the fingerprint of an input covers. The numbers are part of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// A path's type, mode, and content or symlink target.
    State = 0,
    /// Whether there is something at a path.
    Existence = 1,
    /// A path's type and mode.
    Type = 2,
    /// The names and types in a directory; see [`BaseDirs::of_listing`].
    Listing = 3,
    /// A path's inode, size and times, which no other checkout has.
    Stamp = 4,
    /// A path's extended attributes.
    Attributes = 5,
    /// The state of a file or symlink in which the paths of the checkout and the home folder do not
    /// count. Nor do lines that begin with one of the texts after the path in the input's name.
    Relocatable = 6,
    /// Whether a file is missing, or has the state that follows the path in the input's name.
    LockFile = 7,
    /// The states of all that has this name in a parent folder of the workspace.
    Above = 8,
    /// What the `PATH` resolves a name to.
    Program = 9,
    /// The names that match a pattern of `evalmesh.toml`.
    Glob = 10,
    /// An ambient variable.
    Variable = 11,
    /// One of the properties of the machine that are named below.
    Machine = 12,
    /// Whether a source is newer than a file that was built from it; see [`Input::order`].
    Order = 13,
    /// The fields of a `package.json` by which Node loads modules.
    PackageScope = 14,
}

pub(crate) const HOST_NAME: &str = "the host name";
pub(crate) const KERNEL: &str = "the kernel's release";
pub(crate) const PROCESSOR: &str = "the kind of processor";
pub(crate) const IGNORED_SIGNALS: &str = "the set of ignored signals";
pub(crate) const SANDBOX: &str = "the sandbox";
pub(crate) const EXCLUSIONS: &str = "what git's settings exclude";
pub(crate) const INDEX: &str = "what git's index lists";
/// Marks a run whose tests had none of its streams. It has no value.
pub(crate) const CAPTURE: &str = "that the output of its tests is captured";
pub(crate) const WAY_OUT: &str = "the way out of the project";
pub(crate) const WAY_IN: &str = "the way into the project";
/// Followed by a portable name.
pub(crate) const MOUNT: &str = "the mount of ";
/// Followed by two portable names.
const ONE_MOUNT: &str = "whether one mount has ";
/// Followed by a portable name.
const MODIFIED: &str = "the modification time of ";
/// Followed by a path below `/proc/sys`.
pub(crate) const KERNEL_SETTING: &str = "the kernel's setting ";
/// Followed by `../` for each level above the workspace.
const PARENT: &str = "the path of ";
/// Followed by the portable name of a file; see [`locations::named_parents`].
pub(crate) const NAMED_PARENTS: &str = "what applies to this folder in ";
/// Followed by a name such as `../sdk`, and the portable name of installed software.
const OTHER_COPY: &str = "whether other software is at ";
/// Followed by a portable name.
const WRITABLE: &str = "whether files can be written at ";
/// Followed by a portable name.
const OVERWRITTEN: &str = "the mode of a file that is written at ";
/// Followed by a portable name.
const USABLE_CACHE: &str = "whether a tool can keep files in ";
/// Stands between two paths, neither of which can have two slashes in a row.
const PATH_SEPARATOR: &[u8] = b" // ";
pub(crate) const OUTPUT_WIDTH: &str = "the width of the terminal";
pub(crate) const OUTPUT_FILE: &str = "whether the output goes to a file";
pub(crate) const INPUT_WIDTH: &str = "the width of the input's terminal";
/// The name of the input for all variables of a part, except those that any shell changes.
pub(crate) const ALL_VARIABLES: &str = "*";
const WORKSPACE: &str = "the project's folder";
/// The same, if it decides which files are read. A whole then has this input of its part.
pub(crate) const WORKSPACE_BY_NAME: &str = "the folder that a path leads back into";
const HOME: &str = "the home folder";

impl Input {
    pub(crate) fn new(kind: Kind, name: impl AsRef<[u8]>) -> Self {
        Self { kind, name: Bytes::copy_from_slice(name.as_ref()) }
    }

    pub(crate) fn at(kind: Kind, path: &Path, dirs: &BaseDirs) -> Self {
        Self { kind, name: dirs.portable_name(path).into() }
    }

    /// The input for a search through the parents. It may skip the home directory if the file there
    /// is used in any case.
    pub(crate) fn above(name: &[u8], skips_home: bool) -> Self {
        Self::new(Kind::Above, if skips_home { [name, b"~"].join(&SEPARATOR) } else { name.into() })
    }

    /// The input that ties an answer to where a directory is.
    pub(crate) fn location(location: Location) -> Self {
        Self::new(Kind::Machine, if location == Location::Home { HOME } else { WORKSPACE })
    }

    /// The input that ties an answer to the directory so many levels above the workspace.
    pub(crate) fn parent(levels: usize) -> Self {
        Self::new(Kind::Machine, [PARENT, &"../".repeat(levels)].concat())
    }

    /// The input for whether a path is mounted read-only, or so that programs cannot run.
    pub(crate) fn mount(path: &Path, dirs: &BaseDirs) -> Self {
        Self::new(Kind::Machine, [MOUNT.as_bytes(), &dirs.portable_name(path)].concat())
    }

    /// The input for whether two directories are on one mount, or would be if they were made.
    pub(crate) fn one_mount(paths: [&Path; 2], dirs: &BaseDirs) -> Self {
        let names = paths.map(|path| dirs.portable_name(path)).join(PATH_SEPARATOR);
        Self::new(Kind::Machine, [ONE_MOUNT.as_bytes(), &names].concat())
    }

    /// The input that a path was modified at `time`. Unlike a stamp, it survives `chmod`.
    pub(crate) fn modified_at(path: &Path, time: SystemTime, dirs: &BaseDirs) -> (Self, Digest) {
        let name = [MODIFIED.as_bytes(), &dirs.portable_name(path)].concat();
        (Self::new(Kind::Machine, name), of_property(&encoded_time(time)))
    }

    /// The input for whether a checkout has its own copy of software that lies near this one.
    pub(crate) fn other_copy(installed: &Path, dirs: &BaseDirs) -> Option<Self> {
        let installed = Self::at(Kind::State, installed, dirs);
        let names = [installed.relative_alias(dirs)?.name, installed.name].join(PATH_SEPARATOR);
        Some(Self::new(Kind::Machine, [OTHER_COPY.as_bytes(), &names].concat()))
    }

    /// The input for what decides whether a file can be written at a path, or in it. Unlike
    /// [`Kind::Type`], it is the same with a file and without one.
    pub(crate) fn writable(path: &Path, dirs: &BaseDirs) -> Self {
        Self::new(Kind::Machine, [WRITABLE.as_bytes(), &dirs.portable_name(path)].concat())
    }

    /// That input as it was when a file was written, whatever mode the file has got since.
    pub(crate) fn written_file(path: &Path, dirs: &BaseDirs) -> (Self, Digest) {
        (Self::writable(path, dirs), of_property(&machine::Writable::default().encoded()))
    }

    /// As [`Self::writable`], together with the mode that the file then has.
    pub(crate) fn overwritten(path: &Path, dirs: &BaseDirs) -> Self {
        Self::new(Kind::Machine, [OVERWRITTEN.as_bytes(), &dirs.portable_name(path)].concat())
    }

    /// The input for whether a tool can keep files in a directory, which it makes if it is missing.
    pub(crate) fn usable_cache(dir: &Path, dirs: &BaseDirs) -> Self {
        Self::new(Kind::Machine, [USABLE_CACHE.as_bytes(), &dirs.portable_name(dir)].concat())
    }

    /// The reverse of [`Self::location`].
    pub(crate) fn as_location(&self) -> Option<Location> {
        Location::ALL.into_iter().find(|location| *self == Self::location(*location))
    }

    /// Whether it is an [`Input::parent`].
    pub(crate) fn is_parent(&self) -> bool {
        let steps = self.name.strip_prefix(PARENT.as_bytes());
        self.kind == Kind::Machine && steps.is_some_and(|it| it.starts_with(b"../"))
    }

    pub(crate) fn is_path(&self) -> bool {
        self.kind <= Kind::LockFile || self.kind == Kind::PackageScope
    }

    /// The input for a lock file that a tool would generate with this state.
    pub(crate) fn lock_file(path: &Path, state: Digest, dirs: &BaseDirs) -> Self {
        let name = [dirs.portable_name(path), state.to_string().into_bytes()].join(&SEPARATOR);
        Self::new(Kind::LockFile, name)
    }

    /// The input for whether a tool that compares times would build a file again.
    pub(crate) fn order(source: &[u8], built: &[u8]) -> Self {
        Self::new(Kind::Order, [source, built].join(PATH_SEPARATOR))
    }

    /// The paths of the source and the built file, if this is an [`Self::order`].
    pub(crate) fn as_order(&self, dirs: &BaseDirs) -> Option<[PathBuf; 2]> {
        if self.kind != Kind::Order {
            return None;
        }
        two_paths(&self.name, dirs)
    }

    /// Whether it is a path outside the workspace.
    pub(crate) fn is_outside(&self) -> bool {
        matches!(self.name.first(), Some(b'/' | b'~'))
    }

    /// The name without the details that follow it.
    pub(crate) fn subject(&self) -> &[u8] {
        self.name.split(|byte| *byte == SEPARATOR).next().unwrap_or_default()
    }

    /// Whether it is of a path that matches, or of one below that. A stamp is of no other checkout.
    pub(crate) fn is_within(&self, matches: impl Fn(&[u8]) -> bool) -> bool {
        let name = self.subject();
        let mut ends = memchr::memchr_iter(b'/', name).chain([name.len()]);
        self.is_path() && self.kind != Kind::Stamp && ends.any(|end| matches(&name[..end]))
    }

    pub(crate) fn details(&self) -> impl Iterator<Item = &[u8]> {
        self.name.split(|byte| *byte == SEPARATOR).skip(1)
    }

    /// The input together with its present fingerprint.
    pub(crate) fn now(self, dirs: &BaseDirs) -> (Self, Digest) {
        let fingerprint = self.fingerprint(dirs);
        (self, fingerprint)
    }

    pub(crate) fn fingerprint(&self, dirs: &BaseDirs) -> Digest {
        let (path, text) = (|| dirs.path(&self.name), || String::from_utf8_lossy(&self.name));
        match self.kind {
            Kind::State => of_state(&path()),
            Kind::Existence => state::of_existence(&path()),
            Kind::Type => of_type(&path()),
            Kind::Listing => dirs.of_listing(&self.name),
            Kind::Stamp => of_stamp(&path()),
            Kind::Attributes => {
                attributes(&path()).iter().fold(Key::new("attributes"), Key::with).finish()
            }
            Kind::Relocatable => of_relocatable(&path(), &self.details().collect::<Vec<_>>(), dirs),
            Kind::LockFile => {
                let state = of_state(&path());
                let is_same = self.details().any(|it| it == state.to_string().as_bytes());
                if is_same { state::absent() } else { state }
            }
            Kind::PackageScope => {
                package_scope::fingerprint(&path()).unwrap_or_else(|| of_state(&path()))
            }
            Kind::Above => {
                of_parents(OsStr::from_bytes(self.subject()), self.details().next().is_some(), dirs)
            }
            Kind::Program => search_path::current().fingerprint(&self.name, dirs),
            Kind::Glob => {
                let found = Glob::try_from(format!("./{}", text())).map(|it| matching(&it, dirs));
                found.unwrap_or_default().iter().fold(Key::new("names"), Key::with).finish()
            }
            Kind::Variable if self.name == "PATH" => {
                variables::fingerprint(Some(&search_path::current().text()), dirs)
            }
            Kind::Variable => variables::fingerprint(std::env::var_os(&*text()).as_ref(), dirs),
            Kind::Machine => of_property(&machine::value(&self.name, dirs)),
            Kind::Order => {
                let times = self.as_order(dirs).map(|paths| paths.map(|path| modified(&path)));
                of_order(matches!(times, Some([Some(source), Some(built)]) if source > built))
            }
        }
    }

    /// The fingerprint of a variable for a part, which has other ones than this process. The name
    /// may be [`ALL_VARIABLES`].
    pub(crate) fn fingerprint_in_part(&self, question: &Question) -> Option<Digest> {
        let part = question.part.as_ref().filter(|_| self.kind == Kind::Variable)?;
        if let Some((_, fingerprint)) = part.unkeyed.iter().find(|(name, _)| self.name == *name) {
            return Some(*fingerprint);
        }
        let is_named = |name: &OsStr| {
            if self.name == ALL_VARIABLES {
                !variables::SHELL_VARIABLES.iter().any(|own| name == *own)
            } else {
                self.name == name.as_bytes()
            }
        };
        let named = question.env.iter().filter(|(name, _)| is_named(name));
        let named = named.map(|(name, value)| (name, value)).collect_map();
        let add = |key: Key, (name, value): (&OsString, _)| {
            key.with(name.as_bytes()).and(variables::fingerprint(Some(value), &question.dirs))
        };
        Some(named.into_iter().fold(Key::new("variables"), add).finish())
    }

    /// A second name for an input near the workspace, such as `../lib/x.h`. `None` for others.
    ///
    /// The observer sees absolute paths, so it cannot know whether the command found such an input
    /// at a fixed place or next to the workspace. In another clone these are different files, and
    /// both must match. An input is *near* if it shares a directory other than `/` with the
    /// workspace. The workspace's ancestors are not near, though their listings are. Nor are hidden
    /// entries of the home directory, where tools keep their files, except a project's `.env`.
    pub(crate) fn relative_alias(&self, dirs: &BaseDirs) -> Option<Self> {
        let (name, exclusions) = self.name.split_at(self.subject().len());
        let path = dirs.path(name);
        let (levels, shared) =
            dirs.workspace.ancestors().enumerate().find(|(_, dir)| path.starts_with(dir))?;
        let below = path.strip_prefix(shared).ok()?.as_os_str().as_encoded_bytes();
        let is_ancestor = below.is_empty() && self.kind != Kind::Listing;
        // The workspace itself may be in such an entry, as in `~/.agent/worktrees`.
        let is_hidden_in_home = name.starts_with(b"~/.")
            && !name.starts_with(b"~/.env")
            && dirs.home.as_ref().is_some_and(|home| home.starts_with(shared));
        if levels == 0 || shared.parent().is_none() || is_ancestor || is_hidden_in_home {
            return None;
        }
        Some(Self::new(self.kind, [&b"../".repeat(levels), below, exclusions].concat()))
    }

    /// The input as it stands in the trace of a record, by which answers are explained and
    /// retracted. The fingerprint of a variable is left out, because records are shared.
    pub(crate) fn to_root(&self, fingerprint: Digest) -> Root {
        let name = String::from_utf8_lossy(&self.name);
        let (kind, name) = match self.kind {
            Kind::State => (RootKind::State, name.into_owned()),
            Kind::Existence => (RootKind::Absent, name.into_owned()),
            Kind::Type => (RootKind::Type, name.into_owned()),
            Kind::Listing => (RootKind::Names, name.into_owned()),
            Kind::Glob => (RootKind::Glob, name.into_owned()),
            kind => {
                let prefix =
                    PREFIXES.iter().find(|(other, _)| *other == kind).map_or("", |it| it.1);
                (RootKind::External, format!("{prefix}{name}"))
            }
        };
        let fingerprint = if self.kind == Kind::Variable { Digest::of(b"") } else { fingerprint };
        Root { kind, name, fingerprint }
    }

    /// The reverse of [`Self::to_root`]. `None` for a root that cannot be compared.
    pub(crate) fn from_root(root: &Root) -> Option<Self> {
        let kind = match root.kind {
            _ if root.name.contains(char::REPLACEMENT_CHARACTER) => return None,
            RootKind::State => Kind::State,
            RootKind::Absent => Kind::Existence,
            RootKind::Type => Kind::Type,
            RootKind::Names => Kind::Listing,
            RootKind::Glob => Kind::Glob,
            RootKind::External => {
                let strip = |(kind, prefix)| Some(Self::new(kind, root.name.strip_prefix(prefix)?));
                return PREFIXES.into_iter().find_map(strip);
            }
            _ => return None,
        };
        Some(Self::new(kind, &root.name))
    }
}

/// How the inputs that have no kind of root are named, in traces and for people.
const PREFIXES: [(Kind, &str); 10] = [
    (Kind::PackageScope, "what Node takes from "),
    (Kind::Relocatable, "the installed file "),
    (Kind::LockFile, "the lock file "),
    (Kind::Above, "a parent folder's "),
    (Kind::Program, "where the PATH finds "),
    (Kind::Stamp, "the time of "),
    (Kind::Order, "the order of the times of "),
    (Kind::Attributes, "the extended attributes of "),
    (Kind::Variable, "variable "),
    (Kind::Machine, ""),
];

/// The paths on both sides of a [`PATH_SEPARATOR`].
fn two_paths(names: &[u8], dirs: &BaseDirs) -> Option<[PathBuf; 2]> {
    let (first, rest) = names.split_at(memchr::memmem::find(names, PATH_SEPARATOR)?);
    Some([dirs.path(first), dirs.path(&rest[PATH_SEPARATOR.len()..])])
}

/// Fingerprints many inputs, on several threads if that pays.
pub(crate) fn fingerprints(inputs: &[&Input], dirs: &BaseDirs) -> Vec<Digest> {
    const MIN_PER_THREAD: usize = 1000;
    const MAX_THREADS: usize = 4;
    let of = |inputs: &[&Input]| fingerprints_in_order(inputs, dirs);
    let mut parts = inputs.chunks(inputs.len().div_ceil(MAX_THREADS).max(MIN_PER_THREAD));
    let first = parts.next().unwrap_or_default();
    std::thread::scope(|scope| {
        let spawn =
            |part| (part, std::thread::Builder::new().spawn_scoped(scope, move || of(part)));
        let threads: Vec<_> = parts.map(spawn).collect();
        let rest = threads.into_iter().flat_map(|(part, thread)| {
            thread.ok().and_then(|it| it.join().ok()).unwrap_or_else(|| of(part))
        });
        of(first).into_iter().chain(rest).collect()
    })
}

/// Inputs are sorted, and many lie below a missing directory, as when the loader searches for a
/// library. Those need no `lstat`.
fn fingerprints_in_order(inputs: &[&Input], dirs: &BaseDirs) -> Vec<Digest> {
    let mut missing: Option<PathBuf> = None;
    let of = |input: &&Input| {
        if input.kind != Kind::Existence {
            return input.fingerprint(dirs);
        }
        let path = dirs.path(&input.name);
        let rest =
            |dir: &PathBuf| path.as_os_str().as_bytes().strip_prefix(dir.as_os_str().as_bytes());
        if missing.as_ref().and_then(rest).is_some_and(|rest| rest.starts_with(b"/")) {
            return state::absent();
        }
        let fingerprint = state::of_existence(&path);
        missing = (fingerprint == state::absent()).then_some(path);
        fingerprint
    };
    inputs.iter().map(of).collect()
}

pub(crate) fn of_order(is_source_newer: bool) -> Digest {
    Key::new("order").with([u8::from(is_source_newer)]).finish()
}

pub(crate) fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|it| it.modified()).ok()
}

/// Like [`modified`], but does not follow a symlink.
pub(crate) fn entry_modified(path: &Path) -> Option<SystemTime> {
    fs::symlink_metadata(path).and_then(|it| it.modified()).ok()
}

/// Empty for a time before 1970.
fn encoded_time(time: SystemTime) -> Vec<u8> {
    postcard::to_vec(&time).unwrap_or_default()
}

fn of_property(value: &[u8]) -> Digest {
    Key::new("machine").with(value).finish()
}

/// Fingerprints the state of a path. A huge file is identified by its stamp.
pub(crate) fn of_state(path: &Path) -> Digest {
    of_entry(path, &fs::symlink_metadata(path))
}

/// The same, with the result of an `lstat` that has just been made.
pub(crate) fn of_entry(path: &Path, entry: &io::Result<fs::Metadata>) -> Digest {
    match entry {
        Ok(metadata) if metadata.len() > MAX_HASHED_BYTES => of_stamp(path),
        // A command can still ask for its size, move it, append to it, or make it readable.
        Ok(metadata) if identity::is_unreadable(path, metadata) => of_stamp(path),
        Ok(metadata) => state::of_entry(path, metadata),
        Err(error) => state::of_failure(error),
    }
}

pub(crate) fn of_stamp(path: &Path) -> Digest {
    match fs::symlink_metadata(path) {
        Ok(metadata) => {
            let stamp = postcard::to_vec(&Stamp::of(&metadata)).unwrap_or_default();
            Key::new("stamp").with(stamp).finish()
        }
        Err(error) => state::of_failure(&error),
    }
}

pub(crate) fn of_type(path: &Path) -> Digest {
    match fs::symlink_metadata(path) {
        Ok(it) => Key::new("type").with(it.mode().to_le_bytes()).finish(),
        Err(error) => state::of_failure(&error),
    }
}

fn of_relocatable(path: &Path, dropped_lines: &[&[u8]], dirs: &BaseDirs) -> Digest {
    let text = match fs::read_link(path) {
        Ok(target) => Some(target.into_os_string().into_encoded_bytes()),
        Err(_) => path.is_file().then(|| fs::read(path).ok()).flatten(),
    };
    // With a NUL, a text could pass for one in which a path was replaced.
    let Some(text) = text.filter(|text| !text.contains(&0)) else { return of_state(path) };
    let text = portable_text(&text, dirs);
    let lines = text.split(|byte| *byte == b'\n');
    let lines = lines.take_while(|line| !(line.is_empty() && dropped_lines.contains(line)));
    let is_dropped =
        |line: &[u8]| dropped_lines.iter().any(|it| !it.is_empty() && line.starts_with(it));
    let lines = lines.filter(|line| !is_dropped(line));
    lines.fold(Key::new("relocatable").and(of_type(path)), Key::with).finish()
}

fn of_parents(name: &OsStr, skips_home: bool, dirs: &BaseDirs) -> Digest {
    let parents = dirs.workspace.ancestors().skip(1);
    let parents = parents.filter(|dir| !skips_home || dirs.home.as_deref() != Some(dir));
    let states = parents.map(|dir| of_state(&dir.join(name))).filter(|it| !is_absent(*it));
    states.fold(Key::new("parents"), Key::and).finish()
}

/// Whether a fingerprint is that of a path at which there is nothing.
pub(crate) fn is_absent(fingerprint: Digest) -> bool {
    fingerprint == state::absent() || fingerprint == state::blocked()
}

/// Reduces the fingerprint of a path to that of its existence.
pub(crate) fn existence(fingerprint: Digest) -> Digest {
    if is_absent(fingerprint) { fingerprint } else { state::present() }
}

/// The extended attributes of a path, each as its name, a NUL and its value. The security label
/// is left out, because the system gives one to every file.
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
pub(crate) fn attributes(path: &Path) -> BTreeSet<Vec<u8>> {
    let read = |call: &dyn Fn(&mut [u8]) -> rustix::io::Result<usize>| {
        // Nearly all paths have no attributes. The larger size is the system's limit.
        let fill = |len| {
            let mut bytes = vec![0; len];
            let len = call(&mut bytes).ok()?;
            bytes.truncate(len);
            Some(bytes)
        };
        fill(256).or_else(|| fill(64 * 1024)).unwrap_or_default()
    };
    let names = read(&|buffer| rustix::fs::llistxattr(path, buffer));
    let names = names.split(|byte| *byte == 0);
    let with_value = |name: &[u8]| {
        [name, &[0], &read(&|buffer| rustix::fs::lgetxattr(path, name, buffer))].concat()
    };
    names.filter(|name| !name.is_empty() && *name != b"security.selinux").map(with_value).collect()
}

#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
pub(crate) fn attributes(_: &Path) -> BTreeSet<Vec<u8>> {
    BTreeSet::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_directory_stands_only_for_the_paths_below_it() {
        let workspace = tempfile::tempdir().unwrap();
        fs::write(workspace.path().join("lib2"), "").unwrap();
        let dirs = BaseDirs::new(workspace.path());
        let inputs = ["lib", "lib/a", "lib2", "lib2/a"].map(|it| Input::new(Kind::Existence, it));
        assert_eq!(
            fingerprints(&inputs.each_ref(), &dirs),
            [state::absent(), state::absent(), state::present(), state::blocked()]
        );
    }

    #[test]
    fn only_inputs_near_the_workspace_have_a_relative_alias() {
        let dirs = BaseDirs { workspace: "/home/me/src/app".into(), home: Some("/home/me".into()) };
        let alias =
            |kind, name: &str| Input::new(kind, name).relative_alias(&dirs).map(|it| it.name);
        assert_eq!(alias(Kind::State, "~/src/lib/x.h").unwrap(), "../lib/x.h");
        assert_eq!(alias(Kind::State, "~/src/.cargo").unwrap(), "../.cargo");
        assert_eq!(alias(Kind::Existence, "/home/Cargo.toml").unwrap(), "../../../Cargo.toml");
        assert_eq!(alias(Kind::Listing, "~/src\0target").unwrap(), "../\0target");
        for name in ["", "a.rs", "~/src", "~/.cargo/config.toml", "/usr/bin/cc"] {
            assert_eq!(alias(Kind::State, name), None, "{name}");
        }
        let hidden = BaseDirs { workspace: "/home/me/.agent/app".into(), ..dirs.clone() };
        let neighbour = Input::new(Kind::State, "~/.agent/lib");
        assert_eq!(neighbour.relative_alias(&hidden).unwrap().name, "../lib");
    }

    #[test]
    fn a_trace_has_no_hash_of_a_variable() {
        let input = Input::new(Kind::Variable, "USER");
        let root = input.to_root(Digest::of(b"alice"));
        assert_eq!(root, input.to_root(Digest::of(b"bob")));
        assert_eq!(Input::from_root(&root), Some(input));
    }
}
