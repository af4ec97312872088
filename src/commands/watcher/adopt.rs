//! Takes over the inputs of a part that was replayed, as if the current process had accessed them.

use std::fs;

use super::Watcher;
use crate::commands::input::{self, INPUT_WIDTH, Inputs, Kind, OUTPUT_WIDTH, PROCESSOR};
use crate::commands::profile::Profile;
use crate::commands::unrecordable::Unrecordable;
use crate::observe::{Access, EventSink};

impl<'a> Watcher<'a> {
    /// Variables, host names and the checkout's path are left out. They follow from the sources and
    /// the output, which this watcher's command searches for itself.
    pub(in crate::commands) fn adopt(&mut self, inputs: &Inputs) {
        for (input, fingerprint) in inputs {
            let path = self.question.dirs.path(&input.name);
            match input.kind {
                Kind::State | Kind::Relocatable | Kind::LockFile => {
                    let is_file = fs::symlink_metadata(&path).is_ok_and(|it| it.is_file());
                    self.on_access(&path, if is_file { Access::Read } else { Access::ReadLink });
                }
                Kind::Existence | Kind::Type | Kind::Stamp => {
                    self.on_access(&path, Access::LinkStat)
                }
                Kind::Listing => self.on_access(&path, Access::List),
                Kind::Attributes => self.on_access(&path, Access::LinkAttributes),
                Kind::Above | Kind::Program => self.add_other_input(input.clone()),
                Kind::Machine if input.name == PROCESSOR => self.track_processor(),
                Kind::Machine if input.name == OUTPUT_WIDTH => self.on_terminal_size(true),
                Kind::Machine if input.name == INPUT_WIDTH => self.on_terminal_size(false),
                Kind::Machine | Kind::Variable | Kind::Glob => {}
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

    /// The profiles of the current process's program.
    pub(in crate::commands) fn profiles(&self) -> Vec<&'a Profile> {
        self.processes.traits().profiles.clone()
    }

    /// Whether an argument has asked that everything really runs.
    pub(in crate::commands) fn always_runs(&self) -> bool {
        self.processes.always_runs.is_some()
    }
}
