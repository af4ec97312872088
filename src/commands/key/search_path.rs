//! The `PATH`: looks programs up on it, and makes inputs of what it resolves to.
//!
//! A search cannot be told from other accesses. So each name that a command looks for in a folder
//! of the `PATH` becomes an input, whose fingerprint says which folders have that name.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use super::locations::portable_text;
use crate::id::Digest;
use crate::memo::entry::Key;
use crate::memo::state::{BaseDirs, SEPARATOR};

/// The name of the file that marks a *wrapper directory*, in which `evalmesh wrap` has put symlinks
/// to evalmesh under the names of programs, so that a plain `cargo test` goes through evalmesh.
pub(crate) const WRAPPER_DIR_MARKER: &str = ".evalmesh-wrap";

/// Ends the name of an input for which the spelling of the folders counts, too.
const AS_WRITTEN: &[u8] = b"as written";

static CURRENT: LazyLock<RwLock<Arc<SearchPath>>> = LazyLock::new(|| RwLock::new(read()));

/// The `PATH` of this process, as of its first use or the last [`refresh`].
pub(crate) fn current() -> Arc<SearchPath> {
    Arc::clone(&CURRENT.read().unwrap_or_else(PoisonError::into_inner))
}

/// Reads the `PATH` and resolves its symlinks again. A process that lives long must do so.
pub(crate) fn refresh() {
    let fresh = read();
    *CURRENT.write().unwrap_or_else(PoisonError::into_inner) = fresh;
}

fn read() -> Arc<SearchPath> {
    let text = std::env::var_os("PATH").unwrap_or_default();
    // Wrapper directories would lead back to evalmesh.
    let is_real = |dir: &PathBuf| !dir.join(WRAPPER_DIR_MARKER).exists();
    Arc::new(SearchPath::new(std::env::split_paths(&text).filter(is_real).collect()))
}

/// A list of folders in which programs are looked up.
#[derive(Debug)]
pub(crate) struct SearchPath {
    pub(crate) entries: Vec<PathBuf>,
    /// The distinct folders, each as it is written and without symlinks.
    folders: Vec<(PathBuf, PathBuf)>,
    /// For each spelling of a folder, its index in `folders`.
    ranks: HashMap<PathBuf, usize, foldhash::fast::RandomState>,
}

/// In which folders a command has looked for one name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Search {
    first: usize,
    last: usize,
    /// Whether it got to the last entry, and might have gone on.
    has_reached_end: bool,
}

/// The searches of a command, by name.
pub(crate) type Searches = HashMap<OsString, Search>;

impl SearchPath {
    pub(crate) fn new(entries: Vec<PathBuf>) -> Self {
        let (mut folders, mut ranks) = (Vec::new(), HashMap::default());
        for entry in &entries {
            let real = entry.canonicalize().unwrap_or_else(|_| entry.clone());
            let rank = *ranks.entry(real.clone()).or_insert_with(|| {
                folders.push((entry.clone(), real));
                folders.len() - 1
            });
            ranks.insert(entry.clone(), rank);
        }
        Self { entries, folders, ranks }
    }

    pub(crate) fn text(&self) -> OsString {
        std::env::join_paths(&self.entries).unwrap_or_default()
    }

    /// The entries of another `PATH` that this one lacks, if there are any.
    pub(crate) fn additions_in(&self, other: &OsStr) -> Option<OsString> {
        let added = std::env::split_paths(other).filter(|entry| !self.entries.contains(entry));
        std::env::join_paths(added).ok().filter(|added| !added.is_empty())
    }

    /// Whether searches can be recognized. A relative entry is another folder for each process.
    pub(crate) fn is_plain(&self) -> bool {
        let is_plain = |entry: &PathBuf| {
            entry.is_absolute() && !entry.components().any(|part| part == Component::ParentDir)
        };
        self.entries.iter().all(is_plain)
    }

    /// Looks a program up as a shell does. Returns it, and the candidates tried before it.
    pub(crate) fn locate(&self, program: &Path, cwd: &Path) -> Option<(PathBuf, Vec<PathBuf>)> {
        if program.components().count() > 1 || program.is_absolute() {
            let path = cwd.join(program);
            return is_program(&path).then_some((path, Vec::new()));
        }
        let mut tried: Vec<_> = self.entries.iter().map(|it| cwd.join(it).join(program)).collect();
        tried.truncate(tried.iter().position(|path| is_program(path))? + 1);
        Some((tried.pop()?, tried))
    }

    /// Notes an access. Returns the name that it may be a search for.
    pub(crate) fn note<'a>(&self, path: &'a Path, searches: &mut Searches) -> Option<&'a OsStr> {
        let (dir, name) = (path.parent()?, path.file_name()?);
        let rank = *self.ranks.get(dir)?;
        let new = Search { first: rank, last: rank, has_reached_end: false };
        let search = searches.entry(name.to_owned()).or_insert(new);
        (search.first, search.last) = (search.first.min(rank), search.last.max(rank));
        search.has_reached_end |= self.entries.last().is_some_and(|last| last == dir);
        Some(name)
    }

    /// Names the input for a search: the program, and how many of the folders that have it count.
    /// That is more than one after `which -a`, or a wrapper that calls the next one of its name.
    /// `None` if the accesses cannot have been a search.
    pub(crate) fn input(&self, name: &OsStr, search: Search) -> Option<Vec<u8>> {
        let found: Vec<_> = self.ranks_with(name).collect();
        if search.first == search.last && search.first > 0 && found.first() != Some(&search.first) {
            return None;
        }
        let passed = found.iter().filter(|rank| **rank < search.last).count();
        let count =
            if search.has_reached_end { "all".to_owned() } else { (passed + 1).to_string() };
        Some([name.as_bytes(), count.as_bytes()].join(&SEPARATOR))
    }

    /// The fingerprint of such an input.
    pub(crate) fn fingerprint(&self, input: &[u8], dirs: &BaseDirs) -> Digest {
        let mut parts = input.split(|byte| *byte == SEPARATOR);
        let name = OsStr::from_bytes(parts.next().unwrap_or_default());
        let count = parts.next().and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        let is_as_written = parts.next() == Some(AS_WRITTEN);
        let folder = |rank: usize| {
            let (written, real) = &self.folders[rank];
            portable_text(if is_as_written { written } else { real }.as_os_str().as_bytes(), dirs)
        };
        let found = self.ranks_with(name).take(count.unwrap_or(usize::MAX));
        found.map(folder).fold(Key::new("program"), Key::with).finish()
    }

    /// The distinct folders, without symlinks.
    pub(crate) fn real_folders(&self) -> impl Iterator<Item = &Path> {
        self.folders.iter().map(|(_, real)| real.as_path())
    }

    /// Whether so many of the folders were listed or printed that it is no accident.
    pub(crate) fn is_exposed(&self, is_seen: impl Fn(&Path) -> bool) -> bool {
        let seen = self.folders.iter().filter(|(written, real)| is_seen(written) || is_seen(real));
        seen.count() >= self.folders.len().clamp(1, 2)
    }

    fn ranks_with(&self, name: &OsStr) -> impl Iterator<Item = usize> {
        let has_name =
            move |rank: &usize| self.folders[*rank].1.join(name).symlink_metadata().is_ok();
        (0..self.folders.len()).filter(has_name)
    }
}

/// The stricter form of a program's input, for a command that has printed where it found it.
pub(crate) fn as_written(input: &[u8]) -> Vec<u8> {
    [input, AS_WRITTEN].join(&SEPARATOR)
}

/// Looks a program up on the `PATH`, skipping wrappers.
pub(crate) fn find_program(program: &Path) -> Option<PathBuf> {
    current().locate(program, Path::new(".")).map(|(path, _)| path)
}

/// The value of the `PATH` without wrapper directories.
pub(crate) fn without_shims() -> OsString {
    current().text()
}

pub(crate) fn is_program(path: &Path) -> bool {
    path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok()
}
