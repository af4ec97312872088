//! Checks the results that tools have taken from their own caches, and gives new ones an origin.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use super::listings::Listings;
use super::own_work::OwnWork;
use super::reports::Place;
use super::searches::Implied;
use crate::commands::config::profile::{Profile, Results};
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::reasons::doubt::Doubt;
use crate::commands::watcher::processes::{UnitId, Use};
use crate::commands::watcher::results::go::{self, UsedResult};
use crate::commands::watcher::{Watcher, exists, is_real_dir};
use crate::commands::workspace::origins::{Generated, Origin, RecipesBuilder};
use crate::id::Digest;

/// What is known of the whole command, and is needed for the origin of each test.
struct Around<'w> {
    listings: &'w Listings,
    implied: Implied,
    own_work: OwnWork<'w>,
    places: Vec<Place>,
}

impl Watcher<'_> {
    /// What ruff has examined only in the runs whose results it has used.
    pub(super) fn inputs_of_ruff(&self) -> Inputs {
        let mut inputs = self.ruff.inherited.clone();
        inputs
            .retain(|input, _| !self.accessed.contains_key(&self.question.dirs.path(&input.name)));
        inputs
    }

    /// Why a result that was used may be outdated. What a job has made after it gets no origin.
    pub(super) fn doubt_about_results(&mut self) -> Option<Doubt> {
        let mut doubt = self.ruff.doubted.as_ref().map(|it| Doubt::UnknownOrigin(self.display(it)));
        for used in self.go.used.iter().filter(|it| it.recipe.is_none()).rev() {
            self.processes.taint_unit(used.unit);
            doubt = Some(Doubt::GoResult(used.package.clone()));
        }
        doubt
    }

    /// The texts by which a runner says that it has skipped a test which nobody has accounted for.
    /// go may also get its results from another program, with `GOCACHEPROG`.
    pub(super) fn hit_marks(&self) -> Vec<String> {
        let has_results = !self.go.used.is_empty()
            || self.go.written.keys().any(|entry| go::tested_package(entry).is_some());
        let is_accounted_for = |it: &Profile| has_results && it.results == Some(Results::Go);
        let profiles = self.rules.applied().filter(|profile| !is_accounted_for(profile));
        profiles.flat_map(|profile| profile.hit_marks.clone()).collect()
    }

    /// Adds the origins of the results that the command has written, or given a new time.
    pub(super) fn add_origins_of_results(
        &self,
        generated: &mut Generated,
        builder: &mut RecipesBuilder,
        listings: &Listings,
    ) {
        if !self.ruff.written.is_empty() && self.ruff.doubted.is_none() {
            let sources = self.ruff.found.iter().cloned().collect();
            let origin = Origin::Built(builder.add(Results::Ruff.name(), false, sources, vec![]));
            generated.environments.push(Arc::default());
            generated.files.extend(self.ruff.written.iter().map(|path| (path.clone(), origin)));
        }

        let around = LazyCell::new(|| Around {
            listings,
            implied: self.implied_inputs(),
            own_work: OwnWork::of(self),
            places: self.named_places(),
        });
        for (entry, env) in &self.go.written {
            let Some(package) = go::tested_package(entry) else { continue };
            if let Some(sources) = self.sources_of_package(&package, &around) {
                let recipe = builder.add(Results::Go.name(), true, sources, Vec::new());
                generated.environments.push(Arc::clone(env));
                generated.files.push((entry.clone(), Origin::Built(recipe)));
            }
        }

        let is_renewed = |used: &&UsedResult| {
            self.is_changed(&used.entry) && !self.go.written.contains_key(&used.entry)
        };
        for used in self.go.used.iter().filter(is_renewed) {
            let Some(old) = used.recipe else { continue };
            let Some(env) = self.origins.environment(old) else { continue };
            let recipe = builder.copy(&self.origins.recipes, old, &mut HashMap::new());
            generated.environments.push(Arc::new(env.clone()));
            generated.files.push((used.entry.clone(), Origin::Built(recipe)));
        }
    }

    /// What all tests that may be those of a package have used. `None` if that is not known.
    fn sources_of_package(
        &self,
        package: &str,
        around: &Around<'_>,
    ) -> Option<Vec<(Input, Digest)>> {
        let (mut all, mut has_run) = (Vec::new(), false);
        for (id, unit) in self.processes.units.iter().enumerate() {
            let Some(program) = unit.go_test.as_ref().filter(|it| go::is_test_of(it, package))
            else {
                continue;
            };
            let job = self.subtree(id);
            if !self.can_be_skipped(id, &job, program, &around.own_work) {
                return None;
            }
            let uses = job.iter().flat_map(|it| &self.processes.units[*it].uses);
            let uses = uses.filter(|used| !is_scaffolding(used, program));
            all.extend(uses.filter_map(|used| {
                let provided = self.provided(used, id, &around.own_work);
                provided.or_else(|| self.source(used, Some(&job), around.listings))
            }));
            all.extend(self.implied_by(id, &around.implied));
            all.extend(self.conditions_of_changes(id, around));
            has_run |= !unit.is_go_link;
        }
        has_run.then_some(all)
    }

    /// The source for what the rest of the command has changed before a test used it.
    fn provided(
        &self,
        used: &Use,
        test: UnitId,
        own_work: &OwnWork<'_>,
    ) -> Option<(Input, Digest)> {
        let is_provided = |path: &Path| {
            self.is_own_change(path)
                && !self.processes.is_ever_changed_within(path, test)
                && !self.rules.is_disposable(path)
        };
        let (kind, path) = match used {
            Use::Path(path) if is_provided(path) && is_real_dir(path) => (Kind::Type, path),
            Use::Path(path) if is_provided(path) && exists(path) => (Kind::State, path),
            Use::Path(path) if is_provided(path) && self.is_changed_itself(path) => {
                (Kind::Existence, path)
            }
            Use::Listing(dir) if own_work.changed_in(dir).any(is_provided) => (Kind::Listing, dir),
            _ => return None,
        };
        Some(Input::at(kind, path, &self.question.dirs).now(&self.question.dirs))
    }

    fn is_changed_itself(&self, path: &Path) -> bool {
        self.was_absent.contains_key(path) || self.changed_below.contains(path)
    }

    /// The conditions for what a test has changed outside the project.
    fn conditions_of_changes(&self, test: UnitId, around: &Around<'_>) -> Vec<(Input, Digest)> {
        let dirs = &self.question.dirs;
        let is_own = |path: &Path| self.processes.is_ever_changed_within(path, test);
        let changed = self.changed.keys().chain(&self.changed_below).filter(|path| is_own(path));
        let reports = changed.filter(|it| it.is_file() && self.is_asked_for(it, &around.places));
        let mut all: Vec<_> =
            reports.map(|it| Input::at(Kind::State, it, dirs).now(dirs)).collect();
        all.extend(self.fixed_temporary_paths().filter(|(it, _)| is_own(&dirs.path(&it.name))));
        all.extend(self.parents_of_changes(is_own));
        all
    }

    /// Whether the uses of a test are all that it depends on, and its output is all that it gives.
    fn can_be_skipped(
        &self,
        test: UnitId,
        job: &BTreeSet<UnitId>,
        program: &Path,
        own_work: &OwnWork<'_>,
    ) -> bool {
        let units = || job.iter().map(|it| &self.processes.units[*it]);
        // A build tool skips work too.
        if units().any(|unit| unit.is_tainted || unit.tool.is_some()) {
            return false;
        }
        // What the test has found there is not known any more.
        let is_lost = |path: &Path| self.processes.is_changed_since(path, test);
        let mut uses = units().flat_map(|it| &it.uses).filter(|it| !is_scaffolding(it, program));
        let has_lost_source = uses.any(|used| match used {
            Use::Path(path) => is_lost(path),
            Use::Listing(dir) => is_lost(dir) || own_work.changed_in(dir).any(is_lost),
            _ => false,
        });
        let mut changed = self.changed.keys().chain(&self.changed_below);
        !has_lost_source
            && !changed.any(|path| {
                self.processes.is_ever_changed_within(path, test)
                    && self.rules.is_restored(path)
                    && !is_around(path, program)
            })
    }
}

/// Whether it is a use of what go has made to run a test program, and removes afterwards.
fn is_scaffolding(used: &Use, program: &Path) -> bool {
    matches!(used, Use::Path(path) | Use::Listing(path) if is_around(path, program))
}

/// Whether a path is in go's temporary directory, where a test is `go-build123/b001/app.test`.
fn is_around(path: &Path, program: &Path) -> bool {
    let Some(work) = program.ancestors().nth(2) else { return false };
    let name = work.file_name().unwrap_or_default().as_encoded_bytes();
    name.starts_with(b"go-build") && path.starts_with(work)
}
