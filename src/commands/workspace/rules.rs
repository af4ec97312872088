//! Classifies the paths that a command accesses, by the profiles that apply to it so far.
//!
//! If every path were an input, few commands would ever be replayed, because tools update their
//! caches, locks and logs in each run.
//!
//! Invariant: a path that is not an input either cannot affect the answer, or is in a cache whose
//! files are shown to be current in another way.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use foldhash::fast::RandomState;
use globset::GlobSet;

use crate::commands::config::patterns::{Glob, Place, any_matches};
use crate::commands::config::profile::{Cache, Contents, Profile};
use crate::commands::key::question::Question;

/// The role of a path for a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathKind {
    /// An input if the command accesses it, and an output if the command changes it.
    Ordinary,
    /// In a temporary directory. Can be an input, but is not restored by a replay.
    Temporary,
    /// In the cache of a tool that the command runs. Neither an input nor restored.
    Cache(Contents),
    /// Not tracked at all: locks and usage logs, for example.
    Ignored,
}

impl PathKind {
    /// Whether it is in a cache whose files need a known origin.
    pub(crate) fn is_built(self) -> bool {
        self == Self::Cache(Contents::Built)
    }
}

/// The places of the profiles that apply to one command.
pub(crate) struct Rules<'a> {
    question: &'a Question,
    applied: Vec<&'a Profile>,
    /// The `ignore` patterns of `evalmesh.toml`.
    ignored_by_project: GlobSet,
    /// The `scratch` folders of `evalmesh.toml`.
    scratch: Vec<Place>,
    ignored: Vec<Place>,
    temporary: Vec<Place>,
    downloads: Vec<Place>,
    /// `~/.cache`, also behind a symlink.
    home_cache: Option<Place>,
    installed: Vec<Place>,
    per_checkout: Vec<Place>,
    bookkeeping: Vec<Place>,
    reinstalled: Vec<Place>,
    caches: Vec<(Place, &'a Cache)>,
    relocatable: Vec<(Place, &'a [String])>,
    /// The variables in patterns of `downloads`, with the values that tools have started with.
    download_variables: BTreeSet<(&'a str, PathBuf)>,
    /// The results of [`Self::kind`] since [`Self::settle`].
    settled_kinds: Option<RefCell<HashMap<OsString, PathKind, RandomState>>>,
}

impl<'a> Rules<'a> {
    /// The rules before any program has started: those of the profile for all commands.
    pub(crate) fn new(question: &'a Question) -> Self {
        let (project, dirs) = (&question.project, &question.dirs);
        // A leading slash means the project's root. An absolute path is understood as well.
        let scratch = project.scratch.iter().flat_map(|path| [format!("./{path}"), path.clone()]);
        let mut rules = Self {
            question,
            applied: Vec::new(),
            ignored_by_project: Glob::set(&project.ignore, false),
            scratch: scratch.filter_map(|path| Place::new(&path, dirs, &|_| None)).collect(),
            ignored: Vec::new(),
            temporary: Vec::new(),
            downloads: Vec::new(),
            home_cache: Place::new("~/.cache", dirs, &|_| None),
            installed: Vec::new(),
            per_checkout: Vec::new(),
            bookkeeping: Vec::new(),
            reinstalled: Vec::new(),
            caches: Vec::new(),
            relocatable: Vec::new(),
            download_variables: BTreeSet::new(),
            settled_kinds: None,
        };
        for (profile, _) in project.profiles().of(&[""], &[]) {
            rules.apply(profile);
        }
        rules
    }

    /// Applies the profile of a program that has started: `target/` is a cache for `cargo test`,
    /// but ordinary for `ls target`. Returns whether it is new.
    pub(crate) fn apply(&mut self, profile: &'a Profile) -> bool {
        if self.applied.iter().any(|other| std::ptr::eq(*other, profile)) {
            return false;
        }
        self.applied.push(profile);
        let question = self.question;
        let variable = |name: &str| {
            question.variable(name).filter(|it| !it.is_empty()).map(|it| question.cwd.join(it))
        };
        let places = |patterns: &[String]| -> Vec<Place> {
            patterns.iter().filter_map(|it| Place::new(it, &question.dirs, &variable)).collect()
        };
        self.ignored.extend(places(&profile.ignored));
        self.temporary.extend(places(&profile.temporary));
        self.downloads.extend(places(&profile.downloads));
        self.installed.extend(places(&profile.installed));
        self.per_checkout.extend(places(&profile.per_checkout));
        self.bookkeeping.extend(places(&profile.bookkeeping));
        self.reinstalled.extend(places(&profile.reinstalled));
        for files in &profile.relocatable {
            let lines = &files.without_lines[..];
            self.relocatable.extend(places(&files.paths).into_iter().map(|place| (place, lines)));
        }
        // A tool validates its cache, but a test file only reads what its runner has put there.
        let is_trusted =
            |it: &&Cache| it.contents != Contents::Validated || question.test_file().is_none();
        for cache in profile.caches.iter().filter(is_trusted) {
            self.caches.extend(places(&cache.paths).into_iter().map(|place| (place, cache)));
        }
        true
    }

    /// Notes the variables of a program, which a script may have set anew.
    pub(crate) fn note_variables(&mut self, profile: &'a Profile, env: &[(OsString, OsString)]) {
        for name in profile.downloads.iter().filter_map(|pattern| variable_in(pattern)) {
            let values = env.iter().filter(|(it, _)| it == name);
            self.download_variables.extend(values.map(|(_, value)| (name, value.into())));
        }
    }

    /// Notes that a program with this profile looks for `path`, which may show where its cache is.
    /// Returns whether that cache is new.
    pub(crate) fn discover(&mut self, profile: &'a Profile, path: &Path) -> bool {
        let is_sign = |cache: &&Cache| cache.found_by.as_ref().is_some_and(|it| path.ends_with(it));
        let (Some(cache), Some(dir)) = (profile.caches.iter().find(is_sign), path.parent()) else {
            return false;
        };
        let is_new = self.cache_of(path).is_none() && !self.workspace().starts_with(dir);
        if is_new {
            self.caches.push((Place::at(dir.to_owned()), cache));
        }
        is_new
    }

    /// Notes that the command has exited, so that neither the rules nor the markers of caches
    /// change any more. The kind of each written file is then asked for a dozen times.
    pub(crate) fn settle(&mut self) {
        self.settled_kinds = Some(RefCell::default());
    }

    /// Classifies a path that is free of symlinks.
    pub(crate) fn kind(&self, path: &Path) -> PathKind {
        let Some(kinds) = &self.settled_kinds else { return self.present_kind(path) };
        let known = kinds.borrow().get(path.as_os_str()).copied();
        known.unwrap_or_else(|| {
            *kinds.borrow_mut().entry(path.into()).or_insert_with(|| self.present_kind(path))
        })
    }

    fn present_kind(&self, path: &Path) -> PathKind {
        let name = path.strip_prefix(self.workspace());
        if name.is_ok_and(|name| self.ignored_by_project.is_match(name))
            || self.is_in(&self.ignored, path)
        {
            PathKind::Ignored
        } else if self.is_in(&self.scratch, path) {
            PathKind::Cache(Contents::Validated)
        } else if let Some((cache, below)) = self.cache_of(path) {
            if is_validated(cache, below) {
                PathKind::Cache(Contents::Validated)
            } else if any_matches(&cache.data, below.as_os_str().as_encoded_bytes()) {
                PathKind::Temporary
            } else {
                PathKind::Cache(cache.contents)
            }
        } else if self.is_temporary(path) {
            PathKind::Temporary
        } else {
            PathKind::Ordinary
        }
    }

    /// Whether a temporary path is one at which tests keep their data in a cache.
    pub(crate) fn is_cache_data(&self, temporary: &Path) -> bool {
        self.cache_of(temporary).is_some()
    }

    /// Whether a build tool would take a file at this path for its own work, whatever the project's
    /// settings say and wherever symlinks lead.
    pub(crate) fn needs_origin(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        self.built_cache_of(path).is_some_and(|cache| !any_matches(&cache.validated, name))
    }

    /// Whether a path is in a build tool's cache, and only `validated` says that it is not built.
    pub(crate) fn is_validated_in_build(&self, path: &Path) -> bool {
        self.built_cache_of(path).is_some()
            && self.kind(path) == PathKind::Cache(Contents::Validated)
            && !self.is_in(&self.scratch, path)
    }

    /// The root of the build tool's cache that contains `path`.
    pub(crate) fn built_cache_root<'p>(&self, path: &'p Path) -> Option<&'p Path> {
        let (_, below) = self.cache_of(path).filter(|(it, _)| it.contents == Contents::Built)?;
        path.ancestors().nth(below.iter().count())
    }

    fn built_cache_of(&self, path: &Path) -> Option<&'a Cache> {
        self.cache_of(path).map(|(cache, _)| cache).filter(|it| it.contents == Contents::Built)
    }

    /// Whether a tool keeps its downloads below this entry of the home directory, and no variable
    /// has moved them. It then reads its settings there, wherever the checkout is.
    pub(crate) fn is_home_of_tool(&self, name: &OsStr) -> bool {
        let is_below = |pattern: &String| {
            let mut names = pattern.split('/');
            names.next() == Some("~")
                && names.next().is_some_and(|it| name == it)
                && names.next().is_some()
        };
        let is_moved = |pattern: &String| {
            let usual = self.question.dirs.home.as_ref().map(|home| home.join(name));
            let mut values = self.download_variables.iter();
            values.any(|(it, dir)| Some(*it) == variable_in(pattern) && Some(dir) != usual.as_ref())
        };
        let mut lists = self.applied.iter().map(|profile| &profile.downloads);
        lists.any(|list| list.iter().any(is_below) && !list.iter().any(is_moved))
    }

    /// The names that caches have in `dir`, whether or not they are there.
    pub(crate) fn cache_names(&self, dir: &Path) -> Vec<&OsStr> {
        let names = self.caches.iter().filter_map(|(place, _)| place.name_in(dir));
        names.filter(|name| self.cache_of(&dir.join(name)).is_some()).collect()
    }

    /// Whether a program that has run generates this file if it is missing.
    pub(crate) fn is_lock_file(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        self.applied.iter().any(|profile| any_matches(&profile.lock_files, name))
    }

    /// Whether a replay restores this path.
    pub(crate) fn is_restored(&self, path: &Path) -> bool {
        self.kind(path) == PathKind::Ordinary
            && !self.is_download(path)
            && !self.is_disposable(path)
    }

    /// Whether it does not matter what was at a path that the command changes: it is reinstalled in
    /// each run, or is a folder such as `~/.config` that was made only to hold a cache.
    pub(crate) fn is_disposable(&self, path: &Path) -> bool {
        self.is_in(&self.reinstalled, path) || self.holds_cache(path) && path.is_dir()
    }

    /// Whether `path` is a folder above one in which a tool keeps files. In the workspace, that is
    /// only one that the cache's pattern names, such as `Testing` in `**/Testing/Temporary`.
    pub(crate) fn holds_cache(&self, path: &Path) -> bool {
        if path.starts_with(self.workspace()) {
            let patterns = self.caches.iter().flat_map(|(_, cache)| &cache.paths);
            let mut nested = patterns.filter_map(|it| it.strip_prefix("**/")?.rsplit_once('/'));
            let is_cache = |path: &Path| matches!(self.kind(path), PathKind::Cache(_));
            let has_only_caches = || {
                let mut entries = path.read_dir().into_iter().flatten().flatten().peekable();
                entries.peek().is_some() && entries.all(|entry| is_cache(&entry.path()))
            };
            // `node_modules` is also there for its packages.
            return nested
                .any(|(parent, name)| path.ends_with(parent) && is_cache(&path.join(name)))
                && (!self.is_installed(path) || has_only_caches());
        }
        let caches = self.caches.iter().map(|(place, _)| place);
        let mut places = caches.chain(&self.ignored).chain(&self.downloads);
        places.any(|place| place.lies_below(path))
    }

    /// Whether a folder [holds a cache](Self::holds_cache), and its tool makes it if it is missing.
    pub(crate) fn is_made_for_cache(&self, path: &Path) -> bool {
        self.holds_cache(path)
            && self.question.dirs.home.as_deref() != Some(path)
            && !self.is_temporary_root(path)
    }

    /// Whether `path` is in a folder in which a tool keeps what it has downloaded.
    pub(crate) fn is_download(&self, path: &Path) -> bool {
        self.is_in(&self.downloads, path)
    }

    pub(crate) fn is_in_home_cache(&self, path: &Path) -> bool {
        self.is_in(self.home_cache.as_slice(), path)
    }

    /// Whether `path` is one of the temporary directories.
    pub(crate) fn is_temporary_root(&self, path: &Path) -> bool {
        self.temporary.iter().any(|place| place.root_of(path, self.workspace()) == Some(path))
    }

    /// Whether `path` belongs to an installed package.
    pub(crate) fn is_installed(&self, path: &Path) -> bool {
        self.is_in(&self.installed, path)
    }

    /// Whether `path` only tells a build tool which jobs to run.
    pub(crate) fn is_bookkeeping(&self, path: &Path) -> bool {
        self.is_in(&self.bookkeeping, path)
    }

    /// Whether a tool has chosen `path` by the checkout's path.
    pub(crate) fn is_per_checkout(&self, path: &Path) -> bool {
        self.is_in(&self.per_checkout, path)
    }

    /// If the checkout's path does not count in this file, the beginnings of the lines that do not
    /// count either.
    pub(crate) fn relocatable(&self, path: &Path) -> Option<&'a [String]> {
        path.strip_prefix(self.workspace()).ok()?;
        let has_path = |place: &Place| place.root_of(path, self.workspace()).is_some();
        self.relocatable.iter().find(|(place, _)| has_path(place)).map(|(_, lines)| *lines)
    }

    /// The profiles that apply.
    pub(crate) fn applied(&self) -> impl Iterator<Item = &'a Profile> {
        self.applied.iter().copied()
    }

    /// The entries of one list in all profiles that apply.
    pub(crate) fn all(&self, list: fn(&Profile) -> &Vec<String>) -> Vec<String> {
        self.applied.iter().flat_map(|profile| list(profile).clone()).collect()
    }

    /// The patterns of the variables that the tools of these profiles read.
    pub(crate) fn tool_variables(&self) -> impl Iterator<Item = &String> {
        self.applied.iter().flat_map(|profile| profile.tool_variables())
    }

    /// The cache that contains `path`, and the path within it.
    fn cache_of<'p>(&self, path: &'p Path) -> Option<(&'a Cache, &'p Path)> {
        self.caches.iter().find_map(|(place, cache)| {
            let root = place.root_of(path, self.workspace())?;
            let has_marker = |marker: &String| beside(root, marker).exists();
            let needs_marker = place.is_anywhere() && !cache.markers.is_empty();
            let is_cache = !needs_marker || cache.markers.iter().any(has_marker);
            is_cache.then_some((*cache, path.strip_prefix(root).ok()?))
        })
    }

    /// Whether `path` is below a temporary directory. Nothing in the workspace is.
    fn is_temporary(&self, path: &Path) -> bool {
        let is_below = |it: &Place| it.root_of(path, self.workspace()).is_some_and(|it| it != path);
        !path.starts_with(self.workspace()) && self.temporary.iter().any(is_below)
    }

    fn is_in(&self, places: &[Place], path: &Path) -> bool {
        places.iter().any(|place| place.root_of(path, self.workspace()).is_some())
    }

    fn workspace(&self) -> &Path {
        &self.question.dirs.workspace
    }
}

/// The variable with which a pattern begins.
fn variable_in(pattern: &str) -> Option<&str> {
    pattern.strip_prefix('$')?.split('/').next()
}

/// Whether `validated` has one of the names in a path within a cache, or that whole path.
fn is_validated(cache: &Cache, below: &Path) -> bool {
    let is_path = |pattern: &String| {
        pattern.contains('/')
            && any_matches(std::slice::from_ref(pattern), below.as_os_str().as_encoded_bytes())
    };
    below.iter().any(|name| any_matches(&cache.validated, name.as_encoded_bytes()))
        || cache.validated.iter().any(is_path)
}

/// Joins a relative path to a folder that need not exist.
fn beside(dir: &Path, relative: &str) -> PathBuf {
    match (relative.strip_prefix("../"), dir.parent()) {
        (Some(rest), Some(parent)) => beside(parent, rest),
        _ => dir.join(relative),
    }
}
