//! [`Workspace`]: the directory in which a tool (a memoized function) reads its files.
//!
//! A *dependency* is something that a tool read, such as a file or an environment variable, and its
//! *fingerprint* is a hash of what the tool saw. Files are named relative to the workspace, so that
//! copies of the directory share results. A lookup uses [`Workspace::fingerprint`] to compute the
//! fingerprints of recorded dependencies in the caller's own copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::id::Digest;
use crate::memo::contents::file_hash;
use crate::memo::dependency::{
    COMMAND_INPUTS, Dependency, NESTED, RESULT_ENCODING, WORKSPACE_LOCATION,
};
use crate::memo::fingerprint::{of_bytes, of_names, of_type, of_variable};
#[cfg(unix)]
use crate::memo::state::BaseDirs;
use crate::record::RootKind;

/// The working directory of a tool.
#[derive(Debug, Clone)]
pub(crate) struct Workspace {
    root: PathBuf,
    choice: Choice,
    /// Resolves the dependencies of commands, which a note gets from an answer among its sources.
    #[cfg(unix)]
    dirs: BaseDirs,
    /// Whether files are read each time, even if their size and times have not changed.
    is_strict: bool,
    /// `None` if the tool has the variables of this process.
    variables: Option<Arc<Variables>>,
}

/// Why a tool has its directory. That decides which one it has in a nested call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// Nobody has chosen one, so it takes that of its caller.
    Default,
    /// The user has chosen it, so it keeps it.
    Own,
    /// It runs for a peer, and must find no files. Nor must the tools that it asks.
    Sealed,
}

/// How the name of a dependency begins that a nested tool has in another workspace. The rest is an
/// [`Elsewhere`] as JSON.
const ELSEWHERE: &str = crate::record::Root::ELSEWHERE;

#[derive(Serialize, Deserialize)]
struct Elsewhere {
    /// Relative to the outer workspace, if it is inside.
    dir: PathBuf,
    strict: bool,
    #[serde(flatten)]
    dependency: Dependency,
}

impl Elsewhere {
    fn parse(kind: RootKind, name: &str) -> Option<Self> {
        let json = name.strip_prefix(ELSEWHERE).filter(|_| kind == RootKind::External)?;
        serde_json::from_str(json).ok()
    }
}

/// The directory and the dependency that [`Workspace::adopt`] has combined, if it has.
pub(super) fn elsewhere(kind: RootKind, name: &str) -> Option<(PathBuf, Dependency)> {
    Elsewhere::parse(kind, name).map(|it| (it.dir, it.dependency))
}

/// Whether a dependency may have another fingerprint in another workspace.
pub(super) fn is_of_a_directory(Dependency { kind, name }: &Dependency) -> bool {
    *kind != RootKind::External
        || name == WORKSPACE_LOCATION
        || name.starts_with(COMMAND_INPUTS)
        || name.starts_with(ELSEWHERE)
}

/// The variables of the program that runs a tool. It sends only those that lookups need.
#[derive(Debug)]
pub(super) struct Variables {
    known: BTreeMap<String, Option<String>>,
    unknown: Mutex<BTreeSet<String>>,
}

impl Variables {
    #[cfg(feature = "cli")]
    pub(super) fn new(known: BTreeMap<String, Option<String>>) -> Self {
        Self { known, unknown: Mutex::default() }
    }

    fn get(&self, name: &str) -> Option<String> {
        let value = self.known.get(name);
        // Names with `=` stand for dependencies that are no variables.
        if value.is_none() && !name.starts_with('=') {
            self.ask_for(name);
        }
        value?.clone()
    }

    fn ask_for(&self, name: &str) {
        self.unknown.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned());
    }
}

impl Workspace {
    pub(crate) fn new(dir: PathBuf) -> Self {
        let dir = match crate::simulated::current() {
            Some(process) => process.working_directory().join(dir),
            None => dir,
        };
        // This fails if the current directory was deleted. Later reads then fail too.
        let root = std::path::absolute(&dir).unwrap_or(dir);
        #[cfg(unix)]
        let dirs = BaseDirs::new(&root);
        Self {
            root,
            choice: Choice::Default,
            #[cfg(unix)]
            dirs,
            is_strict: false,
            variables: None,
        }
    }

    pub(super) fn chosen(self, choice: Choice) -> Self {
        Self { choice, ..self }
    }

    pub(super) fn choice(&self) -> Choice {
        self.choice
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The directory, if the user has chosen it.
    pub(super) fn own_dir(&self) -> Option<&Path> {
        (self.choice == Choice::Own).then_some(&self.root)
    }

    /// How this workspace names a directory: relative to itself if it is inside, so that copies of
    /// both share their answers.
    pub(super) fn relative<'a>(&self, dir: &'a Path) -> &'a Path {
        dir.strip_prefix(&self.root).unwrap_or(dir)
    }

    /// What a dependency of a tool in the workspace `inner` is called in this one. `None` if the
    /// path of that workspace is not UTF-8.
    pub(super) fn adopt(&self, inner: &Self, dependency: &Dependency) -> Option<Dependency> {
        let Dependency { kind, name } = dependency;
        let is_same = inner.root == self.root && (self.is_strict || !inner.is_strict);
        if is_same || !is_of_a_directory(dependency) {
            return Some(dependency.clone());
        }
        let (dir, strict, dependency) = match Elsewhere::parse(*kind, name) {
            Some(it) => (inner.root.join(it.dir), it.strict || inner.is_strict, it.dependency),
            None => (inner.root.clone(), inner.is_strict, dependency.clone()),
        };
        let dir = self.relative(&dir).components().collect();
        let json = serde_json::to_string(&Elsewhere { dir, strict, dependency }).ok()?;
        Some(Dependency { kind: RootKind::External, name: format!("{ELSEWHERE}{json}") })
    }

    /// The reverse of [`Self::adopt`]. `None` for a dependency of this workspace.
    pub(super) fn locate(&self, dependency: &Dependency) -> Option<(Self, Dependency)> {
        let Elsewhere { dir, strict, dependency } =
            Elsewhere::parse(dependency.kind, &dependency.name)?;
        let other = Self::new(self.root.join(dir).components().collect());
        let (is_strict, variables) = (strict || self.is_strict, self.variables.clone());
        Some((Self { is_strict, variables, ..other }, dependency))
    }

    /// Has the program that runs the tool send a value, as it does for variables.
    pub(super) fn ask_program_for(&self, name: &str) {
        if let Some(variables) = &self.variables {
            variables.ask_for(name);
        }
    }

    pub(super) fn strict(self, is_strict: bool) -> Self {
        Self { is_strict, ..self }
    }

    #[cfg(feature = "cli")]
    pub(super) fn with(self, variables: Variables) -> Self {
        Self { variables: Some(Arc::new(variables)), ..self }
    }

    /// Whether another program runs the tool.
    pub(super) fn is_foreign(&self) -> bool {
        self.variables.is_some()
    }

    /// The variables of that program that were fingerprinted although their values are unknown.
    pub(super) fn unknown_variables(&self) -> Vec<String> {
        let Some(variables) = &self.variables else { return Vec::new() };
        variables.unknown.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.variables.as_ref().map_or_else(|| std::env::var(name).ok(), |other| other.get(name))
    }

    pub(super) fn is_strict(&self) -> bool {
        self.is_strict
    }

    /// Normalizes a relative or absolute path to a name relative to the workspace. A `..` stays
    /// only after a symlink. Fails if the text of the path leaves the workspace or is not UTF-8.
    pub(super) fn name(&self, path: &Path) -> io::Result<String> {
        self.name_with(path, |before| before.ends_with("..") || before.is_symlink())
    }

    /// As [`Self::name`], with each `..`. It stays right when a directory becomes a symlink.
    pub(super) fn literal_name(&self, path: &Path) -> io::Result<String> {
        self.name_with(path, |_| true)
    }

    fn name_with(&self, path: &Path, keeps_parent_of: fn(&Path) -> bool) -> io::Result<String> {
        let inside =
            if path.is_absolute() { path.strip_prefix(&self.root).ok() } else { Some(path) };
        let outside = || {
            let what = format!("{} is outside of {}", path.display(), self.root.display());
            io::Error::new(io::ErrorKind::InvalidInput, what)
        };
        let (mut parts, mut depth) = (Vec::new(), 0_usize);
        for part in inside.ok_or_else(outside)?.components() {
            depth += usize::from(matches!(part, Component::Normal(_)));
            match part {
                Component::CurDir => {}
                Component::ParentDir => {
                    depth = depth.checked_sub(1).ok_or_else(outside)?;
                    if keeps_parent_of(&self.path(&parts.join("/"))) {
                        parts.push("..");
                    } else {
                        parts.pop();
                    }
                }
                Component::Normal(name) => parts.push(name.to_str().ok_or_else(|| {
                    let what = format!("{} is not UTF-8", path.display());
                    io::Error::new(io::ErrorKind::InvalidInput, what)
                })?),
                Component::Prefix(_) | Component::RootDir => return Err(outside()),
            }
        }
        Ok(parts.join("/"))
    }

    /// As [`Self::name`], but an absolute path outside the workspace is its own name.
    pub(super) fn name_or_absolute(&self, path: &Path) -> io::Result<String> {
        self.name(path).or_else(|error| {
            let normal: PathBuf = path.components().collect();
            normal.to_str().filter(|_| path.is_absolute()).map(str::to_owned).ok_or(error)
        })
    }

    /// The dependency on the workspace's absolute path, with its fingerprint.
    pub(super) fn location(&self) -> (Dependency, Digest) {
        let dependency =
            Dependency { kind: RootKind::External, name: WORKSPACE_LOCATION.to_owned() };
        let fingerprint = self.fingerprint(&dependency);
        (dependency, fingerprint)
    }

    /// The absolute path for a workspace-relative name.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The sorted names of the files and directories that match a pattern.
    pub(crate) fn glob(&self, pattern: &str) -> io::Result<Vec<String>> {
        super::glob::find(&self.root, pattern)
    }

    /// Fingerprints the current state of a dependency. Its `RootKind` (unrelated to `self.root`)
    /// says which aspect counts. The `of_*` functions hash what was read, or the failure to read
    /// it.
    pub(crate) fn fingerprint(&self, dependency: &Dependency) -> Digest {
        if let Some((other, dependency)) = self.locate(dependency) {
            return other.fingerprint(&dependency);
        }
        let path = self.path(&dependency.name);
        match dependency.kind {
            RootKind::Content if self.is_strict => of_bytes(fs::read(path).as_deref()),
            // Reuses the last hash if the file's metadata is unchanged.
            RootKind::Content => file_hash(path),
            RootKind::Type => of_type(fs::metadata(&path)),
            RootKind::Directory => of_names(list(&path).as_deref()),
            RootKind::Glob => of_names(self.glob(&dependency.name).as_deref()),
            RootKind::External if dependency.name == WORKSPACE_LOCATION => {
                of_variable(self.root.to_str())
            }
            RootKind::External if dependency.name == RESULT_ENCODING => of_variable(Some("cbor")),
            RootKind::External if dependency.name == NESTED => of_variable(Some("checked")),
            RootKind::External => of_variable(self.variable(&dependency.name).as_deref()),
            // What a traced command saw: all of a path's state, a listing, or whether it exists.
            #[cfg(unix)]
            RootKind::State | RootKind::Names | RootKind::Absent => {
                self.dirs.fingerprint(dependency)
            }
            // Other kinds, such as another request's result, are not evaluated here. This value
            // matches no real fingerprint.
            _ => Digest::of(b"unknown"),
        }
    }
}

/// The sorted names in a directory. Those of subdirectories end with a slash.
pub(super) fn list(path: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().into_string().map_err(|name| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{} is not UTF-8", name.display()))
        })?;
        // A symlink to a directory counts as a directory.
        let is_dir = fs::metadata(entry.path()).is_ok_and(|metadata| metadata.is_dir());
        names.push(if is_dir { name + "/" } else { name });
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_names_inside_the_workspace() {
        let workspace = Workspace::new(PathBuf::from("/folder"));
        let name = |path: &str| workspace.name(Path::new(path)).ok();
        for path in ["a/b", "./a/b", "/folder/a/b", "a/c/../b"] {
            assert_eq!(name(path).as_deref(), Some("a/b"), "{path}");
        }
        for path in ["../a", "/etc/hosts", "a/../../b"] {
            assert_eq!(name(path), None, "{path}");
        }
    }

    #[test]
    fn an_adopted_dependency_moves_with_the_workspace_that_contains_it() {
        let at = |dir: &str| Workspace::new(PathBuf::from(dir));
        let file = Dependency { kind: RootKind::Content, name: "file".to_owned() };
        assert_eq!(at("/a").adopt(&at("/a"), &file), Some(file.clone()));
        for (middle, inner, in_copy) in [
            ("/a", "/a/b", "/copy/b"),
            ("/a/b", "/a/b/c", "/copy/b/c"),
            ("/other", "/a/b", "/copy/b"),
            ("/a/b", "/other", "/other"),
        ] {
            let adopted = at(middle).adopt(&at(inner), &file).unwrap();
            let adopted = at("/a").adopt(&at(middle), &adopted).unwrap();
            let (workspace, dependency) = at("/copy").locate(&adopted).unwrap();
            assert_eq!((workspace.root(), &dependency), (Path::new(in_copy), &file), "{inner}");
        }
    }
}
