//! The results that a tool keeps in its own cache, although it does not check all that they depend
//! on. The work behind such a result is skipped, and so shows no inputs.
//!
//! Each result therefore gets an origin when it is written. `go` and `ruff` recognize the files.
//!
//! Invariant: an answer has the inputs of each result that was used, or else is in doubt.

pub(super) mod go;
pub(super) mod ruff;

use std::path::Path;

use super::Watcher;
use crate::commands::config::profile::Results;
use crate::commands::key::input::Input;
use crate::commands::workspace::origins::Origin;
use crate::id::Digest;
use crate::observe::Change;

impl<'a> Watcher<'a> {
    /// Handles a file that is about to be read.
    pub(super) fn note_read_of_result(&mut self, path: &Path) {
        match self.processes.traits().results {
            Some(Results::Go) => self.use_go_result(path),
            Some(Results::Ruff) => self.use_ruff_results(path),
            None => {}
        }
    }

    /// Handles a file that is about to be changed.
    pub(super) fn note_change_of_result(&mut self, path: &Path, change: Change<'_>) {
        let results = self.processes.traits().results;
        match (results, change) {
            (Some(Results::Go), Change::Write | Change::Truncate | Change::CreateNew) => {
                self.note_go_entry(path);
            }
            (Some(Results::Ruff), Change::Rename { to }) => {
                let to = self.resolve(to, false);
                self.ruff.written.extend(to.filter(|it| ruff::is_cache_file(it)));
            }
            (Some(Results::Ruff), Change::Truncate) if ruff::is_cache_file(path) => {
                self.ruff.written.insert(path.to_owned());
            }
            _ => {}
        }
    }

    fn recipe_of_result(&self, path: &Path, tool: Results) -> Option<u32> {
        let Some(Origin::Built(recipe)) = self.origins.of(path) else { return None };
        let made_by = &self.origins.recipes.recipes.get(recipe as usize)?.tool;
        (made_by == tool.name()).then_some(recipe)
    }

    /// Whether the sources of a recipe are unchanged.
    fn is_current(&self, recipe: u32) -> bool {
        let dirs = &self.question.dirs;
        self.sources_of_result(recipe).all(|(source, then)| source.fingerprint(dirs) == *then)
    }

    fn sources_of_result(
        &self,
        recipe: u32,
    ) -> impl Iterator<Item = &'a (Input, Digest)> + use<'a> {
        self.origins.recipes.sources_of(recipe).map(|(_, source)| source)
    }
}
