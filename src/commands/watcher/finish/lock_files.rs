//! Lets an answer hold for a checkout that lacks a lock file which its tool would generate.

use super::Changed;
use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::watcher::Watcher;
use crate::commands::workspace::origins::Origin;
use crate::compact::CollectMap;
use crate::memo::state::absent;

impl Watcher<'_> {
    /// A lock file counts as "missing or the same" if the command has generated it, or an earlier
    /// one has from files that are unchanged. A replay then writes it where it is missing.
    pub(super) fn loosen_lock_files(&self, inputs: &mut Inputs, changes: &mut Vec<Changed>) {
        let dirs = &self.question.dirs;
        for (path, accessed) in self.accessed.iter().filter(|(it, _)| self.rules.is_lock_file(it)) {
            if self.locking.required.contains(path) {
                let existence = input::existence(accessed.fingerprint);
                inputs.insert(Input::at(Kind::Existence, path, dirs), existence);
                continue;
            }
            if self.is_own_change(path) {
                if !input::is_absent(accessed.fingerprint) || !path.is_file() {
                    continue;
                }
            } else {
                let Some(Origin::Built(recipe)) = self.origins.of(path) else { continue };
                let sources = self.origins.recipes.sources_of(recipe).map(|(_, it)| it.clone());
                let sources: Inputs = sources.collect_large_map();
                if sources.is_empty()
                    || sources.iter().any(|(it, then)| it.fingerprint(dirs) != *then)
                {
                    continue;
                }
                inputs.remove(&Input::at(Kind::State, path, dirs));
                inputs.extend(sources);
                changes.push(Changed {
                    path: path.clone(),
                    before: absent(),
                    is_dated: false,
                    keeps_time: false,
                });
            }
            inputs.extend([Input::lock_file(path, input::of_state(path), dirs).now(dirs)]);
        }
    }
}
