//! Takes over the inputs of a part, as if the current process had accessed them.

use std::path::{Component, PathBuf};

use serde::{Deserialize, Serialize};

use super::Watcher;
use crate::commands::config::part::PartKind;
use crate::commands::config::profile::Profile;
use crate::commands::key::input;
use crate::commands::key::input::{
    ALL_VARIABLES, HOST_NAME, INPUT_WIDTH, Input, Inputs, KERNEL, Kind, OUTPUT_WIDTH,
};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::observe::{Access, EventSink};

/// What follows from the tools that a command has started, for a command around it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OfTools {
    /// The patterns of the variables that they read.
    pub(crate) variables: Vec<String>,
    /// What the outputs of compilers depend on, although no search of them may show it.
    pub(in crate::commands) hidden: Vec<Input>,
    /// The orders of times for which a build tool has replaced its targets.
    pub(in crate::commands) updates: Vec<Input>,
}

impl<'a> Watcher<'a> {
    /// Whether the command has changed one of a part's inputs since they were fingerprinted. What
    /// others have changed is left to [`Self::adopt`].
    pub(in crate::commands) fn has_outdated(&self, inputs: &Inputs) -> bool {
        let dirs = &self.question.dirs;
        let may_be_changed = |input: &Input| match input.kind {
            Kind::Variable | Kind::Machine => false,
            Kind::State | Kind::Existence if self.is_tracking() => {
                self.is_own_change(&dirs.path(&input.name))
            }
            _ => true,
        };
        inputs.iter().any(|(input, seen)| may_be_changed(input) && input.fingerprint(dirs) != *seen)
    }

    /// Takes the inputs that events would have shown.
    pub(in crate::commands) fn adopt(&mut self, inputs: &Inputs) {
        for (input, fingerprint) in inputs {
            let path = self.question.dirs.path(&input.name);
            match input.kind {
                Kind::State | Kind::Relocatable | Kind::LockFile | Kind::PackageScope => {
                    self.stat.begin_access();
                    let is_file = self.stat.of(&path).is_ok_and(|it| it.is_file());
                    let access = if is_file { Access::Read } else { Access::ReadLink };
                    self.track_unless_handled(&path, access);
                    self.stat.end_access();
                }
                // It may have tried to open the file. After a mere `stat`, a compiler would be
                // trusted not to mind that the command makes the file later.
                Kind::Existence if input::is_absent(*fingerprint) => {
                    self.on_access(&path, Access::Read);
                }
                Kind::Existence | Kind::Type | Kind::Stamp => {
                    self.on_access(&path, Access::LinkStat)
                }
                Kind::Listing => self.on_access(&path, Access::List),
                Kind::Attributes => self.on_access(&path, Access::LinkAttributes),
                Kind::Above | Kind::Program | Kind::Glob => self.add_other_input(input.clone()),
                Kind::Variable if input.name == "PATH" => self.add_other_input(input.clone()),
                Kind::Machine if input.name == OUTPUT_WIDTH => self.on_terminal_size(true),
                Kind::Machine if input.name == INPUT_WIDTH => self.on_terminal_size(false),
                Kind::Machine if !input.is_derived_property() => self.adopt_property(input),
                Kind::Machine | Kind::Variable | Kind::Order => {}
            }
            // Somebody outside the command may have edited it since the lookup.
            let seen = self.accessed.get(&path).filter(|it| it.kind == Kind::State);
            let differs = seen.is_some_and(|seen| match input.kind {
                Kind::State => seen.fingerprint != *fingerprint,
                Kind::Existence => {
                    input::is_absent(seen.fingerprint) != input::is_absent(*fingerprint)
                }
                _ => false,
            });
            if differs && !self.is_own_change(&path) {
                self.mark_unrecordable(Unrecordable::ChangedDuringRun(path));
            }
        }
    }

    fn adopt_property(&mut self, input: &Input) {
        // A relative alias has `..` in it.
        let path = input.as_writable(&self.question.dirs).map(|path| {
            let is_alias = path.components().any(|it| it == Component::ParentDir);
            is_alias.then(|| self.resolve(&path, false)).flatten().unwrap_or(path)
        });
        // The next run provides such a directory by itself.
        let is_provided = path.is_some_and(|path| {
            self.is_own_change(&path) || matches!(self.kind(&path), PathKind::Cache(_))
        });
        if !is_provided {
            self.add_other_input(input.clone());
        }
    }

    /// Takes the outputs that a replayed part has left alone, because they were right already. Its
    /// whole does not restore them either, so it depends on their staying so.
    pub(in crate::commands) fn adopt_untouched(&mut self, paths: &[PathBuf]) {
        for path in paths {
            self.on_access(path, if path.is_symlink() { Access::ReadLink } else { Access::Read });
        }
    }

    /// Takes the inputs that no event shows, whether the part ran or was replayed.
    ///
    /// A test or script depends on all variables and on where it is only because it does not know
    /// its sources. This watcher's command knows them, and searches them itself.
    pub(in crate::commands) fn adopt_conditions<'i>(
        &mut self,
        kind: PartKind,
        inputs: impl Iterator<Item = &'i Input>,
    ) {
        let knows_sources = !matches!(kind, PartKind::Test | PartKind::Script);
        for input in inputs {
            if let Some(paths) = input.as_order(&self.question.dirs) {
                // Its make has gone by times, which the recipe of a job cannot hold.
                if kind == PartKind::Script && self.can_be_target(&paths[1]) {
                    self.processes.taint();
                }
                if paths.iter().all(|path| self.has_kept_time(path)) {
                    self.add_other_input(input.clone());
                }
            } else if knows_sources {
                self.adopt_condition(input);
            }
        }
    }

    fn adopt_condition(&mut self, input: &Input) {
        let name = String::from_utf8_lossy(&input.name);
        if let Some(location) = input.as_location() {
            self.hidden.locations.insert(location);
            self.builds_outside_checks |= !self.is_in_check();
        } else if input.is_parent() {
            self.hidden.parents.insert(input.clone());
            self.builds_outside_checks |= !self.is_in_check();
        } else if input.kind == Kind::Variable && name == "PWD" {
            self.hidden.has_spelling = true;
        } else if input.kind == Kind::Variable && name == ALL_VARIABLES {
            // It has run code of the project, such as a script in the place of a linker.
            let unit = self.processes.unit();
            self.processes.units[unit].runs_own_code = true;
        } else if input.kind == Kind::Variable {
            // All other variables are in the key.
            if name == "PATH" || self.question.project.profiles().is_ambient(&name) {
                self.add_other_input(input.clone());
            }
        } else if input.kind == Kind::Machine && [HOST_NAME, KERNEL].contains(&&*name) {
            self.add_other_input(input.clone());
        }
    }

    /// Takes what the programs within a replayed part would have shown by starting.
    pub(in crate::commands) fn adopt_tools(&mut self, tools: &OfTools, last_run_files: &[PathBuf]) {
        self.tool_variables.extend(tools.variables.iter().cloned());
        self.adopted_updates.extend_from_slice(&tools.updates);
        tools.hidden.iter().for_each(|input| self.adopt_condition(input));
        self.last_run_files.extend(last_run_files.iter().cloned());
    }

    /// The profiles of the current process's program.
    pub(in crate::commands) fn profiles(&self) -> Vec<&'a Profile> {
        self.processes.traits().profiles.clone()
    }

    /// Whether an argument has asked that everything really runs.
    pub(in crate::commands) fn always_runs(&self) -> bool {
        self.processes.always_runs.is_some()
    }
}
