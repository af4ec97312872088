//! The origins of a workspace's generated files, kept in one file on this machine.
//!
//! A build tool that finds an up-to-date object file never opens the headers behind it, yet its
//! result depends on them. It also goes by file times, and is wrong after an older file was moved
//! in. So for each file that a job of a build tool wrote, the *recipe* is kept: what that job read.
//!
//! Invariant: an origin is valid only while its file has the same inode, size, mode and
//! modification time. Losing origins costs sharing, but causes no wrong answer.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::environment::Environment;
use crate::commands::key::input::{self, Input};
use crate::id::Digest;
use crate::memo::contents::Stamp;
use crate::memo::refuted::Supplier;

/// Limit on the files with an origin. Exceeding it forgets the older ones.
const MAX_FILES: usize = 500_000;
/// Limit on the suppliers of one tool's files, since each answer names them all and each CI job is
/// a new one. Exceeding it forgets all origins.
const MAX_SUPPLIERS: usize = 1024;

/// What one job of a build tool made its files from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recipe {
    /// The name of the build tool's profile.
    pub(crate) tool: String,
    /// Indices into a table of sources, which many recipes share.
    pub(crate) sources: Vec<u32>,
    /// Those among them that are files which the job read, and whose times its tool asked for.
    pub(crate) prerequisites: Vec<u32>,
    /// Whether the job may have run code of the project, which can read any variable.
    pub(crate) runs_own_code: bool,
}

/// Recipes with their table of sources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recipes {
    pub(crate) sources: Vec<(Input, Digest)>,
    pub(crate) recipes: Vec<Recipe>,
}

/// How a file was generated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// A command wrote it from scratch, outside of any build tool.
    Written,
    /// A job wrote it, by the recipe with this index.
    Built(u32),
}

/// What a build script or macro has left at a path, where an origin cannot tell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Remnant {
    Directory,
    /// A symlink with this target.
    Link(OsString),
    /// A file with this fingerprint, which the script of another build may overwrite.
    File(Digest),
    /// A file of unknown content that another job has overwritten since.
    Overwritten,
}

impl Remnant {
    pub(crate) fn at(path: &Path) -> Option<Self> {
        let entry = fs::symlink_metadata(path).ok()?;
        Some(if entry.is_dir() {
            Self::Directory
        } else if entry.is_symlink() {
            Self::Link(fs::read_link(path).ok()?.into_os_string())
        } else {
            Self::File(input::of_entry(path, &Ok(entry)))
        })
    }
}

/// A path that is no longer as a job has left it.
pub(crate) struct Lost<'a> {
    pub(crate) path: &'a Path,
    pub(crate) recipe: u32,
    /// `None` for a file whose origin no longer holds.
    pub(crate) remnant: Option<&'a Remnant>,
}

/// A file's stamp and mode.
type Seal = (Stamp, u32);

/// The files that one run generated.
#[derive(Debug, Default)]
pub(crate) struct Generated {
    pub(crate) files: Vec<(PathBuf, Origin)>,
    /// Each with the recipe of its script.
    pub(crate) remnants: Vec<(OsString, Remnant, u32)>,
    pub(crate) recipes: Recipes,
    /// For each recipe, the variables with which its tool ran.
    pub(crate) environments: Vec<Arc<Environment>>,
    /// The other nodes whose answers have gone into them.
    pub(crate) suppliers: BTreeSet<Supplier>,
}

/// The generated files of one workspace.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Origins {
    files: HashMap<OsString, (Seal, Origin)>,
    /// Each with its recipe. It stays while that has a file.
    remnants: Vec<(OsString, Remnant, u32)>,
    pub(crate) recipes: Recipes,
    /// For each recipe, an index into `environments`. Most recipes share a few of them.
    environment_of: Vec<u32>,
    environments: Vec<Environment>,
    /// By tool. They count for all its files, until none of the earlier ones is left.
    suppliers: BTreeMap<String, BTreeSet<Supplier>>,
}

impl Recipes {
    /// The sources of a recipe. An index that leads nowhere has none.
    pub(crate) fn sources_of(&self, recipe: u32) -> impl Iterator<Item = (u32, &(Input, Digest))> {
        let indices = self.recipes.get(recipe as usize).into_iter().flat_map(|it| &it.sources);
        indices.filter_map(|index| Some((*index, self.sources.get(*index as usize)?)))
    }

    /// See [`Recipe::prerequisites`].
    pub(crate) fn prerequisites_of(&self, recipe: u32) -> impl Iterator<Item = &(Input, Digest)> {
        let recipe = self.recipes.get(recipe as usize).into_iter();
        recipe.flat_map(|it| &it.prerequisites).filter_map(|it| self.sources.get(*it as usize))
    }
}

/// Builds [`Recipes`] in which each source occurs once.
#[derive(Default)]
pub(crate) struct RecipesBuilder {
    pub(crate) built: Recipes,
    indices: HashMap<(Input, Digest), u32, foldhash::fast::RandomState>,
}

impl RecipesBuilder {
    /// Adds a recipe, and returns its index.
    pub(crate) fn add(
        &mut self,
        tool: &str,
        runs_own_code: bool,
        sources: Vec<(Input, Digest)>,
        prerequisites: Vec<(Input, Digest)>,
    ) -> u32 {
        let (sources, prerequisites) = (self.intern(sources), self.intern(prerequisites));
        let recipe = Recipe { tool: tool.to_owned(), sources, prerequisites, runs_own_code };
        self.built.recipes.push(recipe);
        index(self.built.recipes.len() - 1)
    }

    fn intern(&mut self, sources: Vec<(Input, Digest)>) -> Vec<u32> {
        let table = &mut self.built.sources;
        let intern = |source| {
            *self.indices.entry(source).or_insert_with_key(|source| {
                table.push(source.clone());
                index(table.len() - 1)
            })
        };
        let mut indices: Vec<_> = sources.into_iter().map(intern).collect();
        indices.sort_unstable();
        indices.dedup();
        indices
    }

    /// Adds a recipe from another set, unless `copied` shows that this has been done.
    pub(crate) fn copy(
        &mut self,
        from: &Recipes,
        recipe: u32,
        copied: &mut HashMap<u32, u32>,
    ) -> u32 {
        *copied.entry(recipe).or_insert_with(|| {
            let old = from.recipes.get(recipe as usize);
            let (tool, runs_own_code) = old.map_or(("", true), |it| (&it.tool, it.runs_own_code));
            let sources = from.sources_of(recipe).map(|(_, source)| source.clone()).collect();
            self.add(tool, runs_own_code, sources, from.prerequisites_of(recipe).cloned().collect())
        })
    }
}

impl Origins {
    /// How a file was generated. `None` if that is unknown, or the file has changed since.
    pub(crate) fn of(&self, path: &Path) -> Option<Origin> {
        let (known, origin) = self.files.get(path.as_os_str())?;
        (seal(path) == Some(*known)).then_some(*origin)
    }

    /// What is no longer as the jobs with the `wanted` recipes have left it.
    pub(crate) fn lost(
        &self,
        wanted: impl Fn(u32) -> bool + Copy,
    ) -> impl Iterator<Item = Lost<'_>> {
        let files = self.files.iter().filter_map(move |(path, (known, origin))| {
            let (path, Origin::Built(recipe)) = (Path::new(path), *origin) else { return None };
            let is_lost = wanted(recipe) && seal(path) != Some(*known);
            is_lost.then_some(Lost { path, recipe, remnant: None })
        });
        let remnants = self.remnants.iter().filter_map(move |(path, remnant, recipe)| {
            let path = Path::new(path);
            let is_lost = wanted(*recipe) && Remnant::at(path).as_ref() != Some(remnant);
            is_lost.then_some(Lost { path, recipe: *recipe, remnant: Some(remnant) })
        });
        files.chain(remnants)
    }

    /// The variables with which the tool of a recipe ran.
    pub(crate) fn environment(&self, recipe: u32) -> Option<&Environment> {
        self.environments.get(*self.environment_of.get(recipe as usize)? as usize)
    }

    /// The other nodes whose answers may have gone into files with these origins.
    pub(crate) fn suppliers(&self, origins: impl Iterator<Item = Origin>) -> BTreeSet<Supplier> {
        if self.suppliers.is_empty() {
            return BTreeSet::new();
        }
        let tool = |origin| match origin {
            Origin::Built(recipe) => self.recipes.recipes.get(recipe as usize).map(|it| &it.tool),
            Origin::Written => None,
        };
        let tools: BTreeSet<_> = origins.filter_map(tool).collect();
        tools.into_iter().filter_map(|it| self.suppliers.get(it)).flatten().copied().collect()
    }

    /// Adds the files of a run, and drops the files and recipes that are outdated.
    pub(crate) fn add(&mut self, new: &Generated) {
        let mut old = std::mem::take(self);
        old.drop_outdated_files();
        if old.files.len() + new.files.len() > MAX_FILES {
            old.files.clear();
        }
        let stamped = |(path, origin): &(PathBuf, Origin)| {
            Some((path.as_os_str().to_owned(), (seal(path)?, *origin)))
        };
        let new_files: HashMap<_, _> = new.files.iter().filter_map(stamped).collect();
        old.note_overwritten(new_files.keys());
        let old_files = std::mem::take(&mut old.files);
        let mut builder = RecipesBuilder::default();
        let copied =
            self.insert(old_files, &old.recipes, &|recipe| old.environment(recipe), &mut builder);
        self.insert_remnants(&old.remnants, &copied);
        self.suppliers = old.suppliers;
        self.suppliers.retain(|tool, _| builder.built.recipes.iter().any(|it| it.tool == *tool));
        if !new.suppliers.is_empty() {
            for tool in new.recipes.recipes.iter().map(|it| &it.tool).collect::<BTreeSet<_>>() {
                self.suppliers.entry(tool.clone()).or_default().extend(&new.suppliers);
            }
        }
        let of_new = |recipe: u32| new.environments.get(recipe as usize).map(|it| &**it);
        let copied = self.insert(new_files, &new.recipes, &of_new, &mut builder);
        self.insert_remnants(&new.remnants, &copied);
        self.recipes = builder.built;
        if self.suppliers.values().any(|it| it.len() > MAX_SUPPLIERS) {
            *self = Self::default();
        }
    }

    /// One stays while its job has other files, for [`Self::lost`].
    fn drop_outdated_files(&mut self) {
        let is_outdated = |path: &OsString, (known, _): &mut (Seal, Origin)| {
            seal(Path::new(path)) != Some(*known)
        };
        let outdated: Vec<_> = self.files.extract_if(is_outdated).collect();
        let recipe = |(_, origin): &(Seal, Origin)| match origin {
            Origin::Built(recipe) => Some(*recipe),
            Origin::Written => None,
        };
        let live: BTreeSet<_> = self.files.values().filter_map(recipe).collect();
        let is_of_live = |(_, file): &(_, _)| recipe(file).is_some_and(|it| live.contains(&it));
        self.files.extend(outdated.into_iter().filter(is_of_live));
    }

    /// The tool's own files have a recipe without sources. It looks after these itself.
    fn note_overwritten<'a>(&mut self, paths: impl Iterator<Item = &'a OsString>) {
        let known: HashSet<_> = self.remnants.iter().map(|it| (it.0.clone(), it.2)).collect();
        for path in paths {
            if let Some((_, Origin::Built(recipe))) = self.files.remove(path)
                && self.recipes.sources_of(recipe).next().is_some()
                && !known.contains(&(path.clone(), recipe))
            {
                self.remnants.push((path.clone(), Remnant::Overwritten, recipe));
            }
        }
    }

    /// Keeps those whose recipes have been `copied`.
    fn insert_remnants(&mut self, all: &[(OsString, Remnant, u32)], copied: &HashMap<u32, u32>) {
        for (path, remnant, recipe) in all {
            self.remnants.extend(copied.get(recipe).map(|it| (path.clone(), remnant.clone(), *it)));
        }
    }

    /// Returns the new index of each recipe that has a file.
    fn insert<'a>(
        &mut self,
        files: HashMap<OsString, (Seal, Origin)>,
        recipes: &Recipes,
        environment_of: &dyn Fn(u32) -> Option<&'a Environment>,
        builder: &mut RecipesBuilder,
    ) -> HashMap<u32, u32> {
        let mut copied = HashMap::new();
        for (path, (seal, mut origin)) in files {
            if let Origin::Built(recipe) = origin {
                let Some(environment) = environment_of(recipe) else { continue };
                origin = Origin::Built(builder.copy(recipes, recipe, &mut copied));
                if self.environment_of.len() < builder.built.recipes.len() {
                    let known = self.environments.iter().position(|it| it == environment);
                    self.environment_of.push(index(known.unwrap_or(self.environments.len())));
                    if known.is_none() {
                        self.environments.push(environment.clone());
                    }
                }
            }
            self.files.insert(path, (seal, origin));
        }
        copied
    }
}

/// It lacks the ctime, so that a new hard link does not invalidate it.
fn seal(path: &Path) -> Option<Seal> {
    let entry = fs::symlink_metadata(path).ok()?;
    Some((Stamp::of(&entry)?.without_ctime(), entry.mode()))
}

fn index(position: usize) -> u32 {
    u32::try_from(position).expect("the limits on inputs and files are far lower")
}
