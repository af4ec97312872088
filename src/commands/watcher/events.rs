//! Receives the events of a command, and hands each to the part of the watcher that tracks it.

use std::io::{IsTerminal, stdin};
use std::path::Path;

use super::interference::Writes;
use super::{Watcher, compile};
use crate::commands::config::profile::Profile;
use crate::commands::key::input::{
    INPUT_WIDTH, Input, KERNEL_SETTING, Kind, OUTPUT_WIDTH, WAY_OUT,
};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::observe::{Access, Change, Channel, EventSink, Process, Untracked};

impl EventSink for Watcher<'_> {
    fn on_process(&mut self, process: Process) {
        self.processes.add(&process);
        let Some(program) = process.program else { return };
        self.handled_accesses.clear();
        if self.processes.traits().compiles
            && compile::searches_parent(&program.args, &program.env, &self.question.dirs)
        {
            self.track_workspace_name();
        }
        for profile in &self.processes.traits().profiles {
            self.locking.on_program(profile, &program);
            self.warnings.on_program(profile, &program);
            self.rules.note_variables(profile, &program.env);
            if self.rules.apply(profile) {
                self.kinds.clear();
            }
        }
        self.note_args_of_runner(&program);
        self.track_program(&program);
        self.note_toolchain(&program);
        self.track_names_in_git();
    }

    fn set_current_process(&mut self, number: usize) {
        self.current_process = number;
        self.processes.set_current(number);
    }

    fn is_tracking(&self) -> bool {
        self.unrecordable.is_none()
    }

    fn on_processor_info(&mut self) {
        if !self.processes.traits().profiles.iter().any(|profile| profile.counts_processors) {
            self.track_processor();
        }
    }

    fn on_detour(&mut self, turn: &Path, path: &Path) {
        let workspace = &self.question.dirs.workspace;
        if !turn.starts_with(workspace) && path.starts_with(workspace) {
            self.track_workspace_name();
        }
    }

    fn on_absolute_directory(&mut self, path: &Path) {
        let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        if !real.starts_with(&self.question.dirs.workspace) {
            self.add_other_input(Input::new(Kind::Machine, WAY_OUT));
        }
    }

    fn on_kernel_setting(&mut self, name: &str) {
        self.add_other_input(Input::new(Kind::Machine, [KERNEL_SETTING, name].concat()));
    }

    fn on_terminal_size(&mut self, is_output: bool) {
        if !self.is_in_check() {
            let width =
                Input::new(Kind::Machine, if is_output { OUTPUT_WIDTH } else { INPUT_WIDTH });
            self.replay_inputs
                .entry(width)
                .or_insert_with_key(|it| it.fingerprint(&self.question.dirs));
        }
    }

    fn on_access(&mut self, path: &Path, access: Access) {
        if access == Access::Writability {
            self.on_access(path, Access::Stat);
            return self.track_writability(path);
        }
        self.stat.begin_access();
        self.track_unless_handled(path, access);
        self.stat.end_access();
    }

    fn on_change(&mut self, path: &Path, change: Change<'_>) {
        let traits = self.processes.traits();
        self.stopwatch.on_event(traits.compiles);
        self.writes.inspect(|writes| writes.on_change(path, change));
        if self.unrecordable.is_none() {
            self.track_change(path, change);
        }
    }

    fn on_tick(&mut self) {
        self.writes.map(Writes::mark);
    }

    fn on_contact(&mut self, other: Option<usize>) {
        self.processes.add_contact(other);
    }

    fn on_socket(&mut self, owner: usize) {
        self.processes.add_contact(Some(owner));
    }

    fn on_lock(&mut self, path: &Path) {
        if self.processes.tool().is_some() && matches!(self.kind(path), PathKind::Cache(_)) {
            self.built_caches.on_lock(path);
        }
        // Another process of the command may hold a lock on a file that a part has found. A tool
        // only waits for that on its own lock file.
        if self.question.part.is_some()
            && matches!(self.kind(path), PathKind::Ordinary | PathKind::Temporary)
            && !self.is_new(path)
            && !self.rules.is_lock_file(path)
        {
            self.mark_unrecordable(Unrecordable::Contact);
        }
    }

    fn on_untracked(&mut self, action: Untracked) {
        let reason = Unrecordable::Untracked(action);
        let profiles = &self.processes.traits().profiles;
        let is_tolerated = |it: &&Profile| match action {
            Untracked::TerminalSetup => it.polls_terminal || it.reads_keys,
            Untracked::Terminal | Untracked::StandardInput => {
                it.reads_keys && self.question.embedding.is_none() && stdin().is_terminal()
            }
            _ => false,
        };
        if profiles.iter().any(is_tolerated) {
            return;
        }
        if action == Untracked::IoUring {
            if !profiles.iter().any(|profile| profile.probes_io_uring) {
                self.if_failed = Some(action);
            }
            return;
        }
        if action == Untracked::FixedPort {
            self.if_failed.get_or_insert(action);
            return;
        }
        // A job that did this has made its files from more than files.
        if !reason.is_disturbance() {
            self.processes.taint();
        }
        if reason.urgency() > self.untracked.as_ref().map_or(0, Unrecordable::urgency) {
            self.untracked = Some(reason.clone());
        }
        let hides_files = matches!(
            action,
            Untracked::Namespaces | Untracked::Unreadable | Untracked::ForeignArch
        );
        // CMake searches `/proc` whenever a program is missing.
        let is_build = self.processes.has_build_tool() || !self.compared.is_empty();
        // The warning about withheld variables goes by the files that are read, and so does the
        // removal of the results that tools keep.
        let needs_reads = self.question.project.variables.is_some()
            || self.question.is_fresh
            || self.question.compares_files;
        if hides_files || reason.is_due_to_observation() || !is_build && !needs_reads {
            self.mark_unrecordable(reason);
        }
    }

    fn on_output(&mut self, channel: Channel, bytes: &[u8]) -> bool {
        self.progress.add_output(bytes);
        let has_room = self.output.capture(channel, bytes);
        if !has_room {
            self.mark_unrecordable(Unrecordable::TooMuchOutput);
        }
        has_room
    }
}
