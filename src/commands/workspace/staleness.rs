//! Tells whether `make` would leave a built file alone.
//!
//! A replay of a clean build may replace what `make` would build again anyway. It must not replace
//! what `make` would keep: after `make DEBUG=1`, a plain `make` does nothing.

use std::collections::HashMap;
use std::path::Path;

use super::origins::{Origin, Origins};
use crate::commands::config::profile::{Profiles, Targets};
use crate::commands::key::input;
use crate::memo::state::BaseDirs;

pub(crate) struct Staleness<'a> {
    origins: &'a Origins,
    dirs: &'a BaseDirs,
    /// By recipe, whether its files are outdated. Files of one recipe are written together.
    known: HashMap<u32, bool>,
}

impl<'a> Staleness<'a> {
    pub(crate) fn new(origins: &'a Origins, dirs: &'a BaseDirs) -> Self {
        Self { origins, dirs, known: HashMap::new() }
    }

    /// Whether a file is current, and was built by a tool that ignores changes of its commands.
    pub(crate) fn is_kept(&mut self, path: &Path, profiles: Profiles<'_>) -> bool {
        let Some(Origin::Built(recipe)) = self.origins.of(path) else { return false };
        let Some(recipe) = self.origins.recipes.recipes.get(recipe as usize) else { return false };
        let tools = profiles.iter().filter(|profile| profile.name() == recipe.tool);
        let mut builds = tools.filter_map(|profile| profile.build.as_ref());
        // cargo does not notice that a run with other features has replaced a file.
        builds.any(|build| !build.tracks_commands || build.targets == Targets::Caches)
            && !self.is_outdated(path)
    }

    /// Whether a prerequisite of a built file is edited, or is outdated itself. `make` ignores a
    /// change of anything else that the file was made from, such as a flag in the makefile.
    fn is_outdated(&mut self, path: &Path) -> bool {
        let (origins, dirs) = (self.origins, self.dirs);
        let Some(Origin::Built(recipe)) = origins.of(path) else { return false };
        if let Some(known) = self.known.get(&recipe) {
            return *known;
        }
        // This ends a circle of recipes.
        self.known.insert(recipe, false);

        let built = input::modified(path);
        let is_outdated = origins.recipes.prerequisites_of(recipe).any(|(source, then)| {
            let path = dirs.path(&source.name);
            // A newer time proves little: it may be an order-only prerequisite, or one of another
            // goal, or the job may leave its file alone if the content is the same.
            let is_edited = input::modified(&path) > built && source.fingerprint(dirs) != *then;
            is_edited || self.is_outdated(&path)
        });
        self.known.insert(recipe, is_outdated);
        is_outdated
    }
}
