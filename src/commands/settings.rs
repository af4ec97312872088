//! The variables with which a build tool made a file.
//!
//! `make` does not rebuild after `CFLAGS` has changed, nor cargo after a change of a variable that
//! a build script or macro reads without saying so. A file counts as current only if the variables
//! that may have affected it are as they were.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::input::Kind;
use super::origins::Recipes;
use super::patterns::any_matches;
use super::question::Question;
use super::variables;
use crate::id::Digest;
use crate::memo::state::BaseDirs;

/// Larger files are data or machine code.
const MAX_SEARCHED_BYTES: u64 = 8 * 1024 * 1024;
/// Variables that differ between any two runs, and only say where and how jobs are started.
const SCHEDULING: [&str; 4] = ["_", "OLDPWD", "SHLVL", "PATH"];

/// The hashes of the variables of a build tool's process, with the assignments on its command line.
/// They never leave the machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Environment(BTreeMap<String, Digest>);

impl Environment {
    pub(super) fn new(env: &[(OsString, OsString)], args: &[String], dirs: &BaseDirs) -> Self {
        let env = env.iter().filter_map(|(name, it)| Some((name.to_str()?.to_owned(), it.clone())));
        let assigned = args.iter().filter_map(|arg| arg.split_once('='));
        let all = env.chain(assigned.map(|(name, value)| (name.to_owned(), value.into())));
        Self(all.map(|(name, value)| (name, variables::fingerprint(Some(&value), dirs))).collect())
    }

    /// The names of the variables that only one of the two has, or that have other values.
    fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let only_other = other.0.keys().filter(|name| !self.0.contains_key(*name));
        let changed = self.0.iter().filter(|(name, value)| other.0.get(*name) != Some(value));
        changed.map(|(name, _)| name).chain(only_other).map(String::as_str)
    }
}

/// Finds the variables that make the files of recipes outdated.
pub(super) struct Settings<'a> {
    question: &'a Question,
    /// The words of each build script that was read.
    words: HashMap<PathBuf, BTreeSet<String>>,
    /// The variables that have changed since code of the project ran in a job, each with a file
    /// that the job made.
    suspects: BTreeMap<&'a str, &'a Path>,
}

impl<'a> Settings<'a> {
    pub(super) fn new(question: &'a Question) -> Self {
        Self { question, words: HashMap::new(), suspects: BTreeMap::new() }
    }

    /// A changed variable that the profile of the recipe's tool or of a compiler lists, or that one
    /// of the project's build scripts among its sources names. `file` was made by the recipe.
    pub(super) fn changed(
        &mut self,
        file: &'a Path,
        (recipes, recipe): (&Recipes, u32),
        [then, now]: [&'a Environment; 2],
    ) -> Option<&'a str> {
        let changed: Vec<_> = then.differences(now).collect();
        let made_by = recipes.recipes.get(recipe as usize).filter(|_| !changed.is_empty())?;
        if made_by.runs_own_code {
            self.suspects.extend(changed.iter().map(|name| (*name, file)));
        }
        let (dirs, profiles) = (&self.question.dirs, self.question.project.profiles());
        let tools = profiles.iter().filter(|profile| profile.name() == made_by.tool);
        let builds: Vec<_> = tools.filter_map(|profile| profile.build.as_ref()).collect();
        let mut scripts = Vec::new();
        for (_, (source, _)) in recipes.sources_of(recipe) {
            let name = source.name.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
            if source.kind == Kind::State && builds.iter().any(|it| any_matches(&it.scripts, name))
            {
                scripts.push(dirs.path(&source.name));
            }
        }
        scripts.retain(|script| script.starts_with(&dirs.workspace));
        for script in &scripts {
            self.words
                .entry(script.clone())
                .or_insert_with(|| variables::words(&text_of(script)).map(str::to_owned).collect());
        }
        changed.into_iter().find(|name| {
            builds.iter().any(|build| any_matches(&build.variables, name))
                || profiles.iter().any(|it| it.compiles && any_matches(&it.variables, name))
                || scripts.iter().any(|script| self.words[script].contains(*name))
        })
    }

    /// A variable that has changed since code of the project ran in a job, and that one of the
    /// project's `sources` reads. Also returns a file that the job made.
    pub(super) fn read_by_own_code(
        mut self,
        sources: impl Iterator<Item = &'a PathBuf>,
    ) -> Option<(&'a str, &'a Path)> {
        self.suspects.retain(|name, _| !SCHEDULING.contains(name));
        if self.suspects.is_empty() {
            return None;
        }
        for text in sources.map(|path| text_of(path)) {
            let found = variables::words(&text).find_map(|word| self.suspects.get_key_value(word));
            if let Some((name, file)) = found {
                return Some((name, file));
            }
        }
        None
    }
}

/// Empty for anything but a text file.
fn text_of(path: &Path) -> Vec<u8> {
    let is_small =
        fs::metadata(path).is_ok_and(|it| it.is_file() && it.len() <= MAX_SEARCHED_BYTES);
    let text = if is_small { fs::read(path).unwrap_or_default() } else { Vec::new() };
    if memchr::memchr(0, &text).is_some() { Vec::new() } else { text }
}
