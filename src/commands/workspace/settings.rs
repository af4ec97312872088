//! The variables with which a build tool made a file.
//!
//! `make` does not rebuild after `CFLAGS` has changed, nor cargo after a change of a variable that
//! a build script or macro reads without saying so. A file counts as current only if the variables
//! that may have affected it are as they were.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use memchr::memmem;

use super::environment::{Environment, MESSAGES_OF_MAKE};
use super::origins::Recipes;
use crate::commands::config::patterns::any_matches;
use crate::commands::key::input::Kind;
use crate::commands::key::question::Question;
use crate::commands::key::texts::{MAX_SEARCHED_BYTES, read_text};
use crate::commands::key::variables;

/// Variables that differ between any two runs, and only say where and how jobs are started.
const SCHEDULING: [&str; 4] = ["_", "OLDPWD", "SHLVL", "PATH"];

/// Finds the variables that make the files of recipes outdated.
pub(crate) struct Settings<'a> {
    question: &'a Question,
    /// The files that are build scripts whatever their names.
    included: HashSet<&'a Path>,
    /// Whether a file lies beside the workspace, and is not installed there.
    is_neighbor: &'a dyn Fn(&Path) -> bool,
    /// The words of each build script that was read.
    words: HashMap<PathBuf, BTreeSet<String>>,
    /// The variables that have changed since code of the project ran in a job, each with a file
    /// that the job made.
    suspects: BTreeMap<&'a str, &'a Path>,
}

impl<'a> Settings<'a> {
    pub(crate) fn new(
        question: &'a Question,
        included: HashSet<&'a Path>,
        is_neighbor: &'a dyn Fn(&Path) -> bool,
    ) -> Self {
        Self { question, included, is_neighbor, words: HashMap::new(), suspects: BTreeMap::new() }
    }

    /// A changed variable that the profile of the recipe's tool or of a compiler lists, or that one
    /// of the project's build scripts among its sources names. `file` was made by the recipe.
    ///
    /// A file in a cache is no input, so an answer that used it also hits where nothing is built
    /// yet. If code of the project has made it, every variable counts that is not known to be
    /// harmless.
    pub(crate) fn changed(
        &mut self,
        file: &'a Path,
        is_in_cache: bool,
        (recipes, recipe): (&Recipes, u32),
        [then, now]: [&'a Environment; 2],
    ) -> Option<&'a str> {
        let changed: Vec<_> = then.changes(now).collect();
        let made_by = recipes.recipes.get(recipe as usize).filter(|_| !changed.is_empty())?;
        if made_by.runs_own_code {
            self.suspects.extend(changed.iter().map(|(name, _)| (*name, file)));
        }
        let (dirs, profiles) = (&self.question.dirs, self.question.project.profiles());
        let tools = profiles.iter().filter(|profile| profile.name() == made_by.tool);
        let builds: Vec<_> = tools.filter_map(|profile| profile.build.as_ref()).collect();
        let (mut scripts, mut starts_make) = (Vec::new(), false);
        for (_, (source, _)) in recipes.sources_of(recipe) {
            let name = source.name.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
            let path = dirs.path(&source.name);
            starts_make |= source.kind == Kind::State && matches!(name, b"make" | b"gmake");
            if source.kind == Kind::State
                && (builds.iter().any(|it| any_matches(&it.scripts, name))
                    || self.included.contains(&*path))
            {
                scripts.push(path);
            }
        }
        scripts.retain(|it| {
            it.starts_with(&dirs.workspace)
                || self.included.contains(&**it)
                || (self.is_neighbor)(it)
        });
        for script in &scripts {
            self.words.entry(script.clone()).or_insert_with(|| names_in(script));
        }
        let is_harmless = |name: &str, is_own: bool| {
            if MESSAGES_OF_MAKE.contains(&name) {
                return !starts_make;
            }
            SCHEDULING.contains(&name)
                || profiles.is_ambient(name)
                // The project has said that it does not need this one; see `read_by_own_code`.
                || !is_own && !self.question.project.passes(name.as_ref())
                || builds.iter().any(|build| any_matches(&build.harmless, name))
        };
        let found = changed.into_iter().find(|(name, is_own)| {
            let may_be_read = made_by.runs_own_code && !is_harmless(name, *is_own);
            is_in_cache && (Environment::is_setting(name) || may_be_read)
                || builds.iter().any(|build| any_matches(&build.variables, name))
                || profiles.iter().any(|it| it.compiles && any_matches(&it.variables, name))
                || scripts.iter().any(|script| self.words[script].contains(*name))
        });
        found.map(|(name, _)| name)
    }

    /// A variable that has changed since code of the project ran in a job, and that one of the
    /// project's `own` sources reads. If it is withheld now, `all` sources and programs count,
    /// since the list was made without them. Also returns a file that the job made.
    pub(crate) fn read_by_own_code(
        mut self,
        own: impl Iterator<Item = &'a PathBuf>,
        all: impl Iterator<Item = &'a PathBuf>,
    ) -> Option<(&'a str, &'a Path)> {
        let project = &self.question.project;
        self.suspects.retain(|name, _| !SCHEDULING.contains(name));
        self.first_suspect(own, |path| self.suspect_in_text(path)).or_else(|| {
            let is_withheld =
                |name: &str| !project.passes(name.as_ref()) && !project.profiles().is_ambient(name);
            self.suspects.retain(|name, _| is_withheld(name));
            self.first_suspect(all, |path| {
                self.suspect_in_text(path).or_else(|| self.suspect_in_program(path))
            })
        })
    }

    /// Reads no file if there are no suspects.
    fn first_suspect(
        &self,
        sources: impl Iterator<Item = &'a PathBuf>,
        search: impl Fn(&Path) -> Option<&'a str>,
    ) -> Option<(&'a str, &'a Path)> {
        let name = sources.take_while(|_| !self.suspects.is_empty()).find_map(|it| search(it))?;
        Some((name, self.suspects.get(name)?))
    }

    fn suspect_in_text(&self, path: &Path) -> Option<&'a str> {
        variables::words(&text_of(path))
            .find_map(|word| Some(*self.suspects.get_key_value(word)?.0))
    }

    /// Go and Rust join their texts, so a name need not be a word.
    fn suspect_in_program(&self, path: &Path) -> Option<&'a str> {
        if !is_small_file(path) {
            return None;
        }
        let code = fs::read(path).unwrap_or_default();
        if !code.starts_with(b"\x7fELF") {
            return None;
        }
        self.suspects.keys().copied().find(|name| memmem::find(&code, name.as_bytes()).is_some())
    }
}

/// What may be names of variables in a build script. Makefiles also have some of one letter.
fn names_in(script: &Path) -> BTreeSet<String> {
    let text = text_of(script);
    let pieces = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    let letters = pieces.filter(|it| matches!(it, [letter] if letter.is_ascii_alphabetic()));
    let letters = letters.filter_map(|it| str::from_utf8(it).ok());
    variables::words(&text).chain(letters).map(str::to_owned).collect()
}

fn is_small_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| it.is_file() && it.len() <= MAX_SEARCHED_BYTES)
}

/// Empty for anything but a text file.
fn text_of(path: &Path) -> Vec<u8> {
    if is_small_file(path) { read_text(path).unwrap_or_default() } else { Vec::new() }
}
