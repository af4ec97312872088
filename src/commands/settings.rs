//! The variables with which a build tool made a file.
//!
//! `make` does not rebuild after `CFLAGS` has changed, nor cargo after a change of a variable that
//! a build script reads without saying so. A file counts as current only if these are as they were.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs;

use super::input::{Input, Kind};
use super::origins::Recipes;
use super::patterns::any_matches;
use super::question::Question;
use super::variables;
use crate::id::Digest;
use crate::memo::entry::Key;

/// The variables of a build tool's process, with the assignments on its command line.
#[derive(Debug, Default)]
pub(super) struct Environment(BTreeMap<String, OsString>);

impl Environment {
    pub(super) fn new(env: &[(OsString, OsString)], args: &[String]) -> Self {
        let env = env.iter().filter_map(|(name, it)| Some((name.to_str()?.to_owned(), it.clone())));
        let assigned = args.iter().filter_map(|arg| arg.split_once('='));
        Self(env.chain(assigned.map(|(name, value)| (name.to_owned(), value.into()))).collect())
    }
}

/// Hashes the variables that affect recipes.
pub(super) struct Settings<'a> {
    question: &'a Question,
    /// The words of each build script that was read.
    words: HashMap<Input, BTreeSet<String>>,
}

impl<'a> Settings<'a> {
    pub(super) fn new(question: &'a Question) -> Self {
        Self { question, words: HashMap::new() }
    }

    /// Hashes the variables that the tool's profile lists, or that one of the project's build
    /// scripts among the recipe's sources names.
    pub(super) fn of(&mut self, recipes: &Recipes, recipe: u32, env: &Environment) -> Digest {
        let (dirs, mut key) = (&self.question.dirs, Key::new("settings"));
        let tool = recipes.recipes.get(recipe as usize).map_or("", |recipe| &recipe.tool);
        let profiles = self.question.project.profiles().iter().filter(|it| it.name() == tool);
        let builds: Vec<_> = profiles.filter_map(|profile| profile.build.as_ref()).collect();
        let is_script = |input: &&Input| {
            let name = input.name.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
            input.kind == Kind::State
                && builds.iter().any(|build| any_matches(&build.scripts, name))
                && dirs.path(&input.name).starts_with(&dirs.workspace)
        };
        let sources = recipes.sources_of(recipe).map(|(_, (input, _))| input);
        let scripts: Vec<_> = sources.filter(is_script).collect();
        for script in &scripts {
            self.words.entry((*script).clone()).or_insert_with(|| {
                let text = fs::read(dirs.path(&script.name)).unwrap_or_default();
                variables::words(&text).map(str::to_owned).collect()
            });
        }
        for (name, value) in &env.0 {
            if builds.iter().any(|build| any_matches(&build.variables, name))
                || scripts.iter().any(|script| self.words[*script].contains(name))
            {
                key = key.with(name).and(variables::fingerprint(Some(value), dirs));
            }
        }
        key.finish()
    }
}
