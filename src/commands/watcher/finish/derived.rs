//! Checks the generated files that a build tool took for up to date.
//!
//! Such a file is *current* if its origin is known and all that it was made from is unchanged. Its
//! sources then become inputs. If one is not current, the tool may have been misled by file times,
//! and the answer is in [`Doubt`].

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::own_work::OwnWork;
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::Build;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::key::texts::read_text;
use crate::commands::reasons::doubt::Doubt;
use crate::commands::watcher::{Derived, Watcher};
use crate::commands::workspace::environment::Environment;
use crate::commands::workspace::git;
use crate::commands::workspace::origins::Origin;
use crate::commands::workspace::settings::Settings;
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::refuted::{Supplier, UsedPart};

impl Watcher<'_> {
    /// Adds the sources of the generated files that the command used to `inputs` and `read`.
    /// Returns the first doubt about these files.
    pub(super) fn add_sources(
        &self,
        inputs: &mut Inputs,
        read: &mut BTreeSet<PathBuf>,
    ) -> Option<Doubt> {
        if let Some(doubt) = self.doubt_about_caches(read) {
            return Some(doubt);
        }
        let (dirs, recipes) = (&self.question.dirs, &self.origins.recipes);
        let own_env = Environment::new(&self.question.env, &self.question.argv, dirs);
        let (mut by_tool, mut environments_now) = (HashMap::new(), HashMap::new());
        for unit in self.derived.values().map(|derived| derived.unit) {
            environments_now.extend(self.environment_of(unit, &mut by_tool).map(|it| (unit, it)));
        }
        let own_work = LazyCell::new(|| OwnWork::of(self));
        let (included, is_neighbor) = (self.read_by_tools().into_keys(), self.neighbor_test());
        let mut settings = Settings::new(self.question, included.collect(), &is_neighbor);
        let (mut checked_recipes, mut checked_sources) = (HashSet::new(), HashSet::new());
        let used: Vec<_> =
            self.derived.iter().filter(|(path, it)| self.is_used(path, it)).collect();
        for (path, derived) in &used {
            let outdated = |source| Some(Doubt::Outdated { file: self.display(path), source });
            let recipe = match derived.origin {
                Some(Origin::Built(recipe)) => recipe,
                _ if derived.is_in_cache => return Some(Doubt::UnknownOrigin(self.display(path))),
                _ => continue,
            };
            if derived.is_in_cache && !self.is_made_by_owner(recipe) {
                return Some(Doubt::UnknownOrigin(self.display(path)));
            }
            if !checked_recipes.insert(recipe) {
                continue;
            }
            let sources = recipes.sources_of(recipe);
            for (_, (source, then)) in sources.filter(|(index, _)| checked_sources.insert(*index)) {
                let path = dirs.path(&source.name);
                // A script may have patched it while the tool ran.
                let tool = self.processes.innermost_tool(derived.unit);
                let was_other = tool.is_some_and(|tool| {
                    source.kind == Kind::State && self.processes.is_changed_since(&path, tool)
                        || derived.is_in_cache && own_work.was_other(source, tool)
                });
                if was_other || source.fingerprint(dirs) != *then {
                    return outdated(described(source, *then));
                }
                // The command builds it where it is missing, and has checked its origin too.
                if source.is_path() && self.built_caches.is_of_used_job(&path) {
                    continue;
                }
                if !self.is_own_source(source, &path) {
                    inputs.insert(source.clone(), *then);
                }
                read.extend((source.kind == Kind::State).then_some(path));
            }
            let now = environments_now.get(&derived.unit).map_or(&own_env, |it| &**it);
            let Some(then) = self.origins.environment(recipe) else {
                return Some(Doubt::UnknownOrigin(self.display(path)));
            };
            if let Some(name) =
                settings.changed(path, derived.is_in_cache, (recipes, recipe), [then, now])
            {
                return outdated(format!("the variable {name}"));
            }
        }
        let own = read.iter().filter(|path| self.is_own_file(path) || is_neighbor(path));
        if let Some((name, file)) = settings.read_by_own_code(own, read.iter()) {
            let source = format!("the variable {name}");
            return Some(Doubt::Outdated { file: self.display(file), source });
        }
        let timed = used.into_iter().filter(|(_, derived)| !derived.is_in_cache);
        let doubt = self.doubt_about_targets(&timed.collect::<Vec<_>>(), read);
        doubt.or_else(|| self.doubt_about_updates(read))
    }

    /// Stands for the answers that the generated files which it used have come from.
    pub(super) fn earlier_parts(&self) -> Vec<UsedPart> {
        let used = self.derived.iter().filter(|(path, it)| self.is_used(path, it));
        let results = self.go.used.iter().filter_map(|it| it.recipe.map(Origin::Built));
        let suppliers = self.origins.suppliers(used.filter_map(|(_, it)| it.origin).chain(results));
        let oldest = self.go.used.iter().map(|it| it.made_at).min().map(UsedPart::of_time);
        suppliers.into_iter().map(Supplier::into_part).chain(oldest).collect()
    }

    /// Whether a file is the project's, and not an installed package's.
    pub(super) fn is_own_file(&self, path: &Path) -> bool {
        path.starts_with(&self.question.dirs.workspace) && !self.rules.is_installed(path)
    }

    /// Whether the command itself has provided a source. Changing the time or mode of a directory
    /// does not provide its entries.
    fn is_own_source(&self, source: &Input, path: &Path) -> bool {
        match source.kind {
            Kind::Listing => self.is_new(path),
            _ => source.is_path() && self.is_own_change(path),
        }
    }

    /// What takes the place of the sources of a cache's files, if those are in doubt: all files
    /// whose times a tool may have compared with them.
    pub(super) fn possible_sources(&self) -> impl Iterator<Item = PathBuf> {
        let uses_cache = self.derived.values().any(|derived| derived.is_in_cache);
        let examined = self.accessed.iter().filter(move |(_, it)| uses_cache && !it.is_probed);
        examined.map(|(path, _)| path).filter(|path| path.is_file()).cloned()
    }

    /// The doubts about files in caches that no recipe shows.
    fn doubt_about_caches(&self, read: &BTreeSet<PathBuf>) -> Option<Doubt> {
        if let Some(file) = &self.doubted_bytecode {
            return Some(Doubt::UnknownOrigin(self.display(file)));
        }
        if let Some(path) = &self.leftovers.used {
            return Some(Doubt::Leftover(self.display(path)));
        }
        let source = self.source_with_hidden_warning(read)?;
        Some(Doubt::HiddenWarning(self.display(source)))
    }

    /// With `$?`, what a job does depends on the time that its target had, which is gone now.
    fn doubt_about_updates(&self, read: &BTreeSet<PathBuf>) -> Option<Doubt> {
        let existed = |path: &&PathBuf| self.was_absent.get(*path) == Some(&false);
        let updated = self.timed.iter().filter(existed).min()?;
        let has_word = |(text, build): (String, &Build)| {
            // `$$?` is the status in a shell.
            let text = text.replace("$$", "");
            build.newer_words.iter().any(|word| text.contains(word))
        };
        self.scripts(read).any(has_word).then(|| Doubt::PartlyUpdated(self.display(updated)))
    }

    /// The texts of the build scripts among the files that were read, each with its tool.
    pub(super) fn scripts(
        &self,
        read: &BTreeSet<PathBuf>,
    ) -> impl Iterator<Item = (String, &Build)> {
        let tools = self.processes.units.iter().filter_map(|unit| unit.tool.as_ref());
        let builds = tools.map(|it| (it.profile.name(), it.build)).collect_map();
        let included = self.read_by_tools();
        read.iter().filter_map(move |path| {
            let name = path.file_name()?.as_encoded_bytes();
            let build = builds.values().find(|build| any_matches(&build.scripts, name));
            let build =
                build.or_else(|| included.get(path.as_path())).filter(|_| path.is_file())?;
            Some((String::from_utf8_lossy(&read_text(path)?).into_owned(), *build))
        })
    }

    /// Whether the old content of a file had a part in the answer. It had none if the file was made
    /// anew, unless a tool had kept it, or a job other than its writer had read it before.
    pub(super) fn is_used(&self, path: &Path, derived: &Derived) -> bool {
        let writers = self.writers.get(path).map_or(&[][..], Vec::as_slice);
        !self.is_own_change(path)
            || self.built_caches.was_kept(path)
            || derived.readers.iter().any(|unit| !writers.contains(unit))
    }

    /// Whether a recipe is of a tool that builds into its own cache. A copy of `target` that a
    /// makefile has made says nothing about the sources here.
    fn is_made_by_owner(&self, recipe: u32) -> bool {
        let recipe = self.origins.recipes.recipes.get(recipe as usize);
        let mut profiles = self.question.project.profiles().iter();
        recipe.is_some_and(|recipe| {
            profiles.any(|it| it.name() == recipe.tool && !it.caches.is_empty())
        })
    }

    /// `make` does not say which of the files whose times it compares are its targets. A file that
    /// git tracks is taken for a source. Of the others, this looks for signs that one was built
    /// unobserved: it is object code, git ignores it, a rule names it, or there is a source that
    /// nothing has read.
    fn doubt_about_targets(
        &self,
        timed: &[(&PathBuf, &Derived)],
        read: &BTreeSet<PathBuf>,
    ) -> Option<Doubt> {
        let workspace = &self.question.dirs.workspace;
        let current = self.current_scripts(timed);
        let timed = timed.iter().filter(|(path, _)| !self.rules.is_installed(path));
        // ninja generates its own script again, which has no origin outside of the workspace.
        let is_outside_script = |(path, _): &&(&PathBuf, &Derived)| {
            !path.starts_with(workspace) && self.is_timed_script(path)
        };
        if let Some((path, _)) = timed.clone().find(is_outside_script) {
            return Some(Doubt::UnknownOrigin(self.display(path)));
        }
        let timed: Vec<_> = timed.filter(|(path, _)| path.starts_with(workspace)).collect();
        let is_built = |derived: &Derived| matches!(derived.origin, Some(Origin::Built(_)));
        let mut unknown: Vec<_> = timed.iter().filter(|(_, it)| !is_built(it)).collect();
        let by_git = if unknown.is_empty() { None } else { self.files_by_git() };
        let unread = unknown.iter().find(|(path, it)| {
            it.origin.is_none() && !read.contains(*path) && !current.sources.contains(path)
        });
        let unread = unread.map(|(path, _)| *path);
        unknown.retain(|(path, _)| by_git.is_none_or(|it| it.get(*path) != Some(&true)));
        let in_rules = if unknown.is_empty() { HashSet::new() } else { self.named_targets(read) };
        let looks_built = |(path, derived): &&&&(&PathBuf, &Derived)| {
            let is_ignored = by_git.is_some_and(|files| !files.contains_key(*path));
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let by_pattern = name.rsplit_once('.').map(|(_, extension)| format!("%.{extension}"));
            let is_named =
                in_rules.contains(&*name) || by_pattern.is_some_and(|it| in_rules.contains(&it));
            is_ignored && derived.origin.is_none()
                || is_named && !current.scripts.contains(path)
                || is_object_code(path)
        };
        if let Some((path, _)) = unknown.iter().find(looks_built) {
            return Some(Doubt::UnknownOrigin(self.display(path)));
        }
        let may_have_skipped = !unknown.is_empty() || timed.iter().any(|(_, it)| is_built(it));
        unread.filter(|_| may_have_skipped).map(|path| Doubt::UnreadSource(self.display(path)))
    }

    /// The file names and patterns that the build scripts name as targets of rules with recipes.
    fn named_targets(&self, read: &BTreeSet<PathBuf>) -> HashSet<String> {
        let mut targets = HashSet::new();
        for (text, _) in self.scripts(read) {
            let text = text.replace("\\\n", " ");
            for (line, next) in text.lines().zip(text.lines().skip(1).chain([""])) {
                let has_recipe = next.starts_with(['\t', ' ']) || line.contains(';');
                if let Some((names, _)) = line.split_once(':').filter(|_| has_recipe)
                    && !line.starts_with(['\t', '#'])
                {
                    let names = names.split_whitespace().filter_map(|it| it.rsplit('/').next());
                    targets.extend(names.map(str::to_owned));
                }
            }
        }
        targets
    }

    /// See [`git::files`].
    pub(super) fn files_by_git(&self) -> Option<&HashMap<PathBuf, bool>> {
        self.files_by_git.get_or_init(|| git::files(&self.question.dirs.workspace)).as_ref()
    }

    pub(super) fn display(&self, path: &Path) -> String {
        String::from_utf8_lossy(&self.question.dirs.portable_name(path)).into_owned()
    }
}

/// Whether a file is an ELF object or an archive of them.
fn is_object_code(path: &Path) -> bool {
    let mut magic = [0; 4];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && matches!(&magic, b"\x7fELF" | b"!<ar")
}

/// A source as a message names it.
fn described(source: &Input, fingerprint: Digest) -> String {
    let name = source.to_root(fingerprint).name;
    match (source.kind, name.split('\0').next().unwrap_or_default()) {
        (Kind::Listing, "") => "the project's list of files".to_owned(),
        (Kind::Listing, dir) => format!("the list of files in {dir}"),
        (_, subject) => subject.to_owned(),
    }
}
