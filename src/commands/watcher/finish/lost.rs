//! Notices that what a skipped build script or macro has left is no longer as it was.
//!
//! A tool does not miss what these have written beside the files that it asks for. So it keeps
//! their jobs, and the command finds another state than a clean build would.

use std::collections::HashMap;

use crate::commands::reasons::doubt::Doubt;
use crate::commands::watcher::Watcher;
use crate::commands::workspace::origins::{Lost, Origin, Remnant};
use crate::commands::workspace::rules::PathKind;

impl Watcher<'_> {
    /// Returns the doubt, if the command may have missed something. The compilers that were given a
    /// script's directory then leave no origins, since a later run may keep their work too.
    pub(super) fn note_lost_files(&mut self) -> Option<Doubt> {
        let doubt = self.doubt_about_lost_files()?;
        for unit in 0..self.processes.units.len() {
            if self.processes.units[unit].given_folder.is_some() {
                self.processes.taint_unit(unit);
            }
        }
        Some(doubt)
    }

    fn doubt_about_lost_files(&self) -> Option<Doubt> {
        let kept = self.derived.iter().filter_map(|(file, it)| match it.origin? {
            Origin::Built(recipe) if it.is_in_cache && self.built_caches.is_seen_by_tool(file) => {
                self.is_used(file, it).then_some((recipe, file))
            }
            _ => None,
        });
        let kept: HashMap<_, _> = kept.collect();
        if kept.is_empty() {
            return None;
        }
        let lost = self.origins.lost(|recipe| kept.contains_key(&recipe));
        let lost = lost.filter(|it| self.may_have_missed(it)).min_by_key(|it| it.path)?;
        let file = self.display(kept.get(&lost.recipe)?);
        Some(Doubt::Outdated { file, source: self.display(lost.path) })
    }

    fn may_have_missed(&self, &Lost { path, remnant, .. }: &Lost<'_>) -> bool {
        let is_listed = |dir| self.guests.has_listed(dir) || self.listed_by_compilers.contains(dir);
        let was_seen = || {
            self.accessed.contains_key(path)
                || self.guests.has_found(path)
                || path.parent().is_some_and(is_listed)
        };
        let is_of_project =
            || self.is_own_file(path) && self.rules.kind(path) == PathKind::Ordinary;
        !self.is_own_change(path)
            && match remnant {
                None | Some(Remnant::File(_)) => was_seen(),
                // The project's files are inputs as they are, whoever has written them.
                Some(Remnant::Overwritten) => was_seen() && !is_of_project(),
                // The way to another path may lead through it.
                Some(Remnant::Directory | Remnant::Link(_)) => true,
            }
    }
}
