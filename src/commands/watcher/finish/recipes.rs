//! Says what the files that a command generated were made from.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::slice::from_ref;
use std::sync::Arc;

use super::listings::Listings;
use super::own_work::OwnWork;
use super::searches::Implied;
use crate::commands::config::profile::Contents;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::watcher::processes::{Tool, UnitId, Use};
use crate::commands::watcher::{Exposure, Watcher, exists, is_real_dir};
use crate::commands::workspace::environment::Environment;
use crate::commands::workspace::origins::{Generated, Origin, RecipesBuilder, Remnant};
use crate::commands::workspace::rules::PathKind;
use crate::compact::CollectMap;
use crate::id::Digest;

impl Watcher<'_> {
    /// The origins of the written files that a later command may ask for.
    pub(super) fn generated(&self, written: Vec<PathBuf>, listings: &Listings) -> Generated {
        let (mut generated, mut builder) = (Generated::default(), RecipesBuilder::default());
        let (mut recipes, mut environments) = (HashMap::new(), HashMap::new());
        let own_work = LazyCell::new(|| OwnWork::of(self));
        let kept = LazyCell::new(|| self.kept_targets());
        let mut own_sources = HashMap::new();
        let generators = self.generator_jobs();
        let implied = LazyCell::new(|| self.implied_inputs());
        for path in written {
            let kind = self.rules.kind(&path);
            let counts = matches!(kind, PathKind::Ordinary | PathKind::Cache(Contents::Built));
            let Some(writers) = self.writers.get(&path).filter(|_| counts) else { continue };
            let innermost = writers.first().and_then(|unit| self.processes.tools(*unit).next());
            let Some(tool) = innermost else {
                generated.files.push((path, Origin::Written));
                continue;
            };
            let units = &self.processes.units;
            if writers.iter().any(|unit| units[*unit].is_tainted && units[*unit].tool.is_none()) {
                continue;
            }
            let has_lost_source = |unit: &UnitId| {
                let known = own_sources.entry(*unit);
                known.or_insert_with(|| self.own_sources(*unit, &own_work, &kept)).is_none()
            };
            if writers.iter().any(has_lost_source) {
                // A generator uses the tool's log. Its files count as when it runs on its own.
                if writers.iter().all(|unit| generators.contains(unit)) {
                    generated.files.push((path, Origin::Written));
                }
                continue;
            }
            let is_lock_file = self.rules.is_lock_file(&path);
            let recipe = *recipes.entry((writers, is_lock_file)).or_insert_with(|| {
                let runs_own_code = writers.iter().any(|unit| self.runs_own_code(*unit));
                let sources = writers.iter().flat_map(|unit| {
                    if is_lock_file {
                        self.sources_of_lock(&path, *unit, listings)
                    } else {
                        self.sources_of(*unit, listings)
                    }
                });
                let sources =
                    sources.chain(writers.iter().flat_map(|it| self.implied_by(*it, &implied)));
                let own = writers.iter().filter_map(|unit| own_sources.get(unit)?.clone());
                let prerequisites =
                    writers.iter().flat_map(|it| self.prerequisites_of(*it, listings));
                let env = self.environment_of(writers[0], &mut environments);
                generated.environments.push(env.unwrap_or_else(|| Arc::clone(&tool.env)));
                builder.add(
                    tool.profile.name(),
                    runs_own_code,
                    sources.chain(own.flatten()).collect(),
                    prerequisites.collect(),
                )
            });
            generated.files.push((path, Origin::Built(recipe)));
        }
        generated.remnants = self.remnants_of_scripts(&recipes);
        self.add_origins_of_results(&mut generated, &mut builder, listings);
        Generated { recipes: builder.built, ..generated }
    }

    /// `recipes` has the recipe for the writers of a file, and for whether that is a lock file.
    fn remnants_of_scripts(
        &self,
        recipes: &HashMap<(&Vec<UnitId>, bool), u32>,
    ) -> Vec<(OsString, Remnant, u32)> {
        let written = self.writers.iter().map(|(path, writers)| (path, writers.as_slice()));
        let asked_for = self.leftovers.asked_for.iter().map(|(path, it)| (path, from_ref(it)));
        let remnant = |(path, writers): (&PathBuf, &[UnitId])| {
            let units = &self.processes.units;
            let folder = writers.iter().find_map(|it| units[*it].script_folder.as_ref())?;
            let counts = match self.rules.kind(path) {
                // No other build writes into a script's own directory.
                PathKind::Cache(Contents::Built) => {
                    !path.starts_with(folder) || !path.symlink_metadata().ok()?.is_file()
                }
                // The project's files are inputs as they are, whoever has written them.
                PathKind::Ordinary => !self.is_own_file(path) && path.is_file(),
                _ => false,
            };
            let recipe = *recipes.get(&(&writers.to_vec(), false)).filter(|_| counts)?;
            Some((path.as_os_str().to_owned(), Remnant::at(path)?, recipe))
        };
        written.chain(asked_for).filter_map(remnant).collect()
    }

    /// The inputs that follow from the uses of a job.
    pub(super) fn implied_by(&self, unit: UnitId, implied: &Implied) -> Inputs {
        let units = &self.processes.units;
        if units[unit].tool.is_some() {
            return Inputs::new();
        }
        let job = self.subtree(unit);
        let of_job =
            implied.iter().filter(|(used, _)| job.iter().any(|it| units[*it].has_used(used)));
        of_job.flat_map(|(_, inputs)| inputs.clone()).collect_large_map()
    }

    /// The further sources of a unit among the command's own changes. `None` if one is lost.
    fn own_sources(
        &self,
        unit: UnitId,
        own_work: &OwnWork<'_>,
        kept: &HashSet<&Path>,
    ) -> Option<Inputs> {
        if self.has_lost_source(unit) {
            return None;
        }
        if self.processes.units[unit].tool.is_some() {
            Some(Inputs::new())
        } else if self.processes.tools(unit).next().is_some_and(Tool::has_cache) {
            own_work.sources_of(unit).filter(|_| !self.has_kept_target(unit, kept))
        } else {
            own_work.places_of(unit)
        }
    }

    /// Whether a tool such as make within a job may have kept one of these `targets`. That decision
    /// went by times, which no recipe has.
    fn has_kept_target(&self, unit: UnitId, targets: &HashSet<&Path>) -> bool {
        let units = &self.processes.units;
        let is_target = |used: &Use| matches!(used, Use::Path(path) if targets.contains(&**path));
        units[unit].uses.iter().any(is_target)
            && self.subtree(unit).iter().any(|it| units[*it].tool.is_some())
    }

    /// Whether a job has used a file that the rest of the command then changed or removed, as a
    /// script does that patches a source for one build. What the job saw is not known any more.
    fn has_lost_source(&self, unit: UnitId) -> bool {
        let units = &self.processes.units;
        let is_lost = |used| self.is_lost(used, unit);
        units[unit].tool.is_none()
            && self.subtree(unit).iter().flat_map(|it| &units[*it].uses).any(is_lost)
    }

    fn is_lost(&self, used: &Use, job: UnitId) -> bool {
        let Use::Path(path) = used else { return false };
        self.processes.is_changed_since(path, job)
            && !is_real_dir(path)
            && !(self.is_new(path) && self.processes.is_taken_by_tool(path, job))
    }

    /// The variables that count for the files of a unit, together with the files of settings that
    /// its tool has found from its directory. `known` has the results by the unit of that tool.
    pub(super) fn environment_of(
        &self,
        unit: UnitId,
        known: &mut HashMap<UnitId, Arc<Environment>>,
    ) -> Option<Arc<Environment>> {
        let (units, invoked) = (&self.processes.units, self.processes.invoked_tool(unit)?);
        let innermost = self.processes.innermost_tool(unit)?;
        let tool = units[innermost].tool.as_ref()?;
        let environment = known.entry(innermost).or_insert_with(|| {
            let found = units[innermost].uses.iter().filter_map(|used| match used {
                Use::Path(path) if tool.is_setting_of_folder(path) && self.was_read(path) => {
                    Some(&**path)
                }
                _ => None,
            });
            Arc::new(invoked.env.with_settings(found, &self.question.dirs))
        });
        Some(Arc::clone(environment))
    }

    fn was_read(&self, path: &Path) -> bool {
        self.accessed.get(path).is_some_and(|it| it.exposure == Exposure::Content) && path.is_file()
    }

    /// The files that a job has read, and whose times a tool such as `make` has asked for.
    fn prerequisites_of(&self, unit: UnitId, listings: &Listings) -> Vec<(Input, Digest)> {
        let units = &self.processes.units;
        if self.timed.is_empty() || units[unit].tool.is_some() {
            return Vec::new();
        }
        let job = self.subtree(unit);
        let is_timed = |used: &&Use| match used {
            Use::Path(path) => self.timed.contains(&**path) && path.is_file(),
            _ => false,
        };
        let timed = job.iter().flat_map(|unit| &units[*unit].uses).filter(is_timed);
        timed.filter_map(|used| self.source(used, Some(&job), listings)).collect()
    }

    /// What a tool made a lock file from: all that it read and listed. Nothing if that includes an
    /// older lock file or the network.
    fn sources_of_lock(
        &self,
        path: &Path,
        unit: UnitId,
        listings: &Listings,
    ) -> Vec<(Input, Digest)> {
        let unit = &self.processes.units[unit];
        if !self.is_new(path) || unit.is_tainted {
            return Vec::new();
        }
        let source = |used: &Use| match used {
            Use::Path(read) if !self.is_own_change(read) => {
                self.input_for(read, self.accessed.get(&**read)?)
            }
            _ => None,
        };
        let listed = self.locking.listed_before.get(path).into_iter().flatten();
        let listed = listed.filter_map(|dir| listings.get(dir).cloned());
        unit.uses.iter().filter_map(source).chain(listed).collect()
    }

    /// What the files of a unit were made from.
    fn sources_of(&self, unit: UnitId, listings: &Listings) -> Vec<(Input, Digest)> {
        let units = &self.processes.units;
        // What a build tool writes itself is its own bookkeeping.
        let own = if units[unit].tool.is_some() { BTreeSet::new() } else { self.subtree(unit) };
        let uses = own.iter().flat_map(|unit| &units[*unit].uses);
        let mut sources: Vec<_> =
            uses.filter_map(|it| self.source(it, Some(&own), listings)).collect();
        // A tool that does not track commands leaves a file as it is when its command line changes.
        // So the file also depends on the makefile, and on what `$(shell ..)` read.
        let mut child = unit;
        for parent in self.processes.ancestors(unit).skip(1).filter(|_| !own.is_empty()) {
            let outer = &units[parent];
            if let Some(tool) = outer.tool.as_ref().filter(|tool| tool.build.tracks_commands) {
                // It does not track the variables that its settings give to its jobs. Of the other
                // files with such names, it only asks for the times.
                let counts =
                    |path: &Path| tool.is_setting(path) && (self.was_read(path) || !exists(path));
                // Nor does it track where it has found the programs for its jobs.
                // It compares a vendored package with its checksums only when it builds that.
                let vendored = self.vendored_package(child, parent);
                let is_verified = |path: &Path| {
                    vendored.as_ref().is_some_and(|it| path.starts_with(it)) && self.was_read(path)
                };
                let settings = outer.uses.iter().filter(|it| match it {
                    Use::Path(path) => counts(path) || is_verified(path),
                    Use::Program(_) => true,
                    _ => false,
                });
                sources.extend(settings.filter_map(|used| self.source(used, None, listings)));
                break;
            }
            let is_query = |job: &&UnitId| **job < child && !units[**job].has_written;
            let queries = outer.children.iter().take_while(is_query).take(MAX_QUERIES);
            let queries = queries.flat_map(|job| self.subtree(*job)).flat_map(|it| &units[it].uses);
            let uses = outer.uses[..units[child].began_after].iter().chain(queries);
            sources.extend(uses.filter_map(|used| self.source(used, None, listings)));
            child = parent;
        }
        sources
    }

    /// The directory of a job's package, if its tool has read a list of checksums there.
    fn vendored_package(&self, job: UnitId, tool: UnitId) -> Option<PathBuf> {
        let units = &self.processes.units;
        let package = units[job].package.as_ref()?.canonicalize().ok()?;
        let checksums = Use::Path(package.join(".cargo-checksum.json").into());
        units[tool].has_used(&checksums).then_some(package)
    }

    /// The source for something that the units of a `job` used, or else the tool around it.
    pub(super) fn source(
        &self,
        used: &Use,
        job: Option<&BTreeSet<UnitId>>,
        listings: &Listings,
    ) -> Option<(Input, Digest)> {
        let dirs = &self.question.dirs;
        match used {
            Use::Other(input) => {
                self.other_inputs.get(input).map(|fingerprint| ((**input).clone(), *fingerprint))
            }
            Use::Built(path) => {
                let (job, writers) = (job?, self.writers.get(&**path));
                let is_own = writers.is_some_and(|it| it.iter().any(|unit| job.contains(unit)));
                (!is_own && path.is_file()).then(|| Input::at(Kind::State, path, dirs).now(dirs))
            }
            Use::CacheDir(dir) => {
                let counts = !self.is_own_work(dir) && !self.built_caches.is_provided(dir);
                counts.then(|| Input::at(Kind::Type, dir, dirs).now(dirs))
            }
            Use::CacheListing(dir) => {
                let counts = dir.is_dir() && !self.built_caches.is_intermediate(dir);
                counts.then(|| Input::at(Kind::Listing, dir, dirs).now(dirs))
            }
            Use::Program(name) => self.program(name),
            Use::Missing(path) => {
                let is_still = !exists(path) && !self.was_absent.contains_key(&**path);
                is_still.then(|| Input::at(Kind::Existence, path, dirs).now(dirs))
            }
            // What the rest of the command has made counts as it was left.
            Use::Listing(dir) if self.is_own_change(dir) => {
                let counts = !self.processes.is_changed_within(dir, *job?.first()?) && dir.is_dir();
                counts.then(|| Input::at(Kind::Listing, dir, dirs).now(dirs))
            }
            Use::Listing(dir) => listings.get(&**dir).cloned(),
            Use::Path(path) if self.is_own_change(path) => {
                let (job, writers) = (job?, self.writers.get(&**path));
                let is_own = writers.is_some_and(|it| it.iter().any(|unit| job.contains(unit)));
                let is_provided = || job.first().is_some_and(|it| self.is_provided(path, *it));
                let kind = if path.is_file() {
                    (!is_own && !self.rules.is_disposable(path)).then_some(Kind::State)
                } else if path.is_symlink() {
                    is_provided().then_some(Kind::State)
                } else {
                    (!exists(path) && is_provided()).then_some(Kind::Existence)
                };
                Some(Input::at(kind?, path, dirs).now(dirs))
            }
            Use::Path(path) => {
                // Lists of dependencies, which `make` includes, change with each build of one file.
                let origin = self.derived.get(&**path).and_then(|derived| derived.origin);
                let is_list = job.is_none() && matches!(origin, Some(Origin::Built(_)));
                self.input_for(path, self.accessed.get(&**path).filter(|_| !is_list)?)
            }
        }
    }

    /// Whether a path of the project is as the rest of the command had left it for a job.
    fn is_provided(&self, path: &Path, job: UnitId) -> bool {
        self.rules.is_restored(path)
            && !self.processes.is_ever_changed_within(path, job)
            && !self.processes.is_changed_since(path, job)
    }

    /// Whether a job has run code of the project. What a build tool writes itself is no job's.
    fn runs_own_code(&self, unit: UnitId) -> bool {
        let units = &self.processes.units;
        units[unit].tool.is_none() && self.subtree(unit).iter().any(|it| units[*it].runs_own_code)
    }

    /// A unit and all units below it.
    pub(super) fn subtree(&self, unit: UnitId) -> BTreeSet<UnitId> {
        let (mut found, mut pending) = (BTreeSet::new(), vec![unit]);
        while let Some(unit) = pending.pop() {
            found.insert(unit);
            pending.extend(&self.processes.units[unit].children);
        }
        found
    }
}

/// Limit on the jobs before the first writing one that count for all later jobs. It keeps the cost
/// linear for a makefile that runs thousands of checks first.
const MAX_QUERIES: usize = 256;
