//! Passes each event to the watchers of the command and of the parts that its process belongs to.

use std::os::fd::RawFd;
use std::path::Path;

use super::message::Message;
use super::{Known, Parts};
use crate::commands::config::part::PartKind;
use crate::commands::lookup::nested::LOCAL_MARKER;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::Watcher;
use crate::observe::{Access, Change, Channel, EventSink, Hold, NoStandIn, Process, Untracked};

impl EventSink for Parts<'_, '_> {
    fn on_process(&mut self, process: Process) {
        let parent = process.parent.and_then(|number| self.processes.get(number));
        let mut known = parent.cloned().unwrap_or_default();
        known.parts.retain_mut(|(part, number)| {
            let process = Process { parent: Some(*number), ..process.clone() };
            self.running.get_mut(part).map(|part| *number = part.announce(process)).is_some()
        });
        known.rule = None;
        self.whole.set_current_process(process.parent.unwrap_or(usize::MAX));
        let launchers = self.whole.profiles();
        let runs_tests =
            launchers.iter().flat_map(|it| it.parts.iter()).any(|it| it.kind == PartKind::Test);
        known.forks = match (&process.program, process.parent) {
            // Any other program may have set an alarm or made a first attempt before its `exec`.
            (Some(_), _) => known.forks.filter(|_| !known.has_program || runs_tests),
            (None, Some(_)) => known.forks.map(|forks| forks + 1),
            // Any process without a parent but the first is an orphan.
            (None, None) => self.processes.is_empty().then_some(0),
        };
        known.has_program =
            process.program.as_ref().is_some_and(|it| !it.path.ends_with("bin/env"));
        self.whole.on_process(process.clone());
        self.current = self.processes.len();
        if let Some(program) = &process.program
            && !std::mem::take(&mut known.is_stand_in)
            && !known.is_in_leaf
        {
            self.choose_rule(&mut known, program, &launchers);
        }
        known.is_in_leaf |= self.whole.profiles().iter().any(|profile| profile.compiles);
        self.processes.push(known);
        self.place_in_suite(&process);
    }

    fn set_current_process(&mut self, number: usize) {
        self.current = number;
        self.whole.set_current_process(number);
    }

    fn is_tracking(&self) -> bool {
        self.whole.is_tracking()
            || !self.running.is_empty()
            || !self.lookups.is_empty()
            || self.files.is_active()
    }

    fn on_access(&mut self, path: &Path, how: Access) {
        if self.is_of_plugin(path) {
            return self.serve_plugin(path);
        }
        if path.as_os_str() == LOCAL_MARKER
            && let Some(known) = self.processes.get_mut(self.current)
        {
            known.bar_parts();
        }
        self.check_look(path);
        self.each_watcher(|watcher| watcher.on_access(path, how));
    }

    fn on_change(&mut self, path: &Path, how: Change<'_>) {
        if self.is_of_plugin(path) {
            return;
        }
        self.changes += 1;
        self.add_change_in_suite(path, how);
        self.check_conflict(path);
        if let Change::Rename { to } = how {
            self.check_conflict(to);
        }
        self.each_watcher(|watcher| watcher.on_change(path, how));
    }

    fn on_untracked(&mut self, what: Untracked) {
        self.each_watcher(|watcher| watcher.on_untracked(what));
    }

    fn on_processor_info(&mut self) {
        self.each_watcher(|watcher| watcher.on_processor_info());
    }

    fn on_detour(&mut self, turn: &Path, path: &Path) {
        self.each_watcher(|watcher| watcher.on_detour(turn, path));
    }

    fn on_absolute_directory(&mut self, path: &Path) {
        self.each_watcher(|watcher| watcher.on_absolute_directory(path));
    }

    fn on_kernel_setting(&mut self, name: &str) {
        self.each_watcher(|watcher| watcher.on_kernel_setting(name));
    }

    fn on_terminal_size(&mut self, is_output: bool) {
        self.each_watcher(|watcher| watcher.on_terminal_size(is_output));
    }

    fn on_tick(&mut self) {
        self.whole.on_tick();
    }

    fn on_lock(&mut self, path: &Path) {
        self.each_watcher(|watcher| watcher.on_lock(path));
    }

    fn on_contact(&mut self, other: Option<usize>) {
        self.pass_contact_on(other);
        // A runner ends each of its workers with a signal.
        let is_routine = self.is_runner() && other.is_some();
        self.note_contact(other, if is_routine { Some(self.current) } else { other });
    }

    fn on_socket(&mut self, owner: usize) {
        self.pass_contact_on(Some(owner));
        self.note_contact(None, Some(owner));
    }

    fn wants_stand_in(&mut self) -> bool {
        let Some(known) = self.processes.get_mut(self.current) else { return false };
        let is_wanted = (known.rule.is_some() || self.files.expects_stand_in(known))
            && self.store.lost.is_none();
        known.is_stand_in = is_wanted;
        is_wanted
    }

    fn on_no_stand_in(&mut self, why: NoStandIn) {
        self.give_up_suite(&why);
        self.note_no_stand_in(self.current, why);
    }

    fn on_message(&mut self, message: &[u8], unwatched: &[RawFd], hold: Hold) -> Option<Vec<u8>> {
        self.store.collect(|_| false);
        let order = match postcard::from_bytes(message).ok()? {
            Message::Begin(begin) => self.begin(*begin, unwatched, hold)?,
            Message::Resume => self.resume(hold)?,
            Message::End(end) if self.is_suite() => self.end_suite(&end)?,
            Message::End(end) => {
                self.end(end, Some(hold));
                return Some(Vec::new());
            }
        };
        postcard::to_vec(&order).ok()
    }

    fn on_output(&mut self, channel: Channel, bytes: &[u8]) -> bool {
        self.whole.on_output(channel, bytes)
    }
}

impl Parts<'_, '_> {
    pub(super) fn each_watcher(&mut self, mut act: impl FnMut(&mut Watcher<'_>)) {
        act(self.whole);
        for (id, number) in self.processes.get(self.current).into_iter().flat_map(|it| &it.parts) {
            let Some(part) = self.running.get_mut(id) else { continue };
            part.with(|watcher| {
                watcher.set_current_process(*number);
                act(watcher);
            });
        }
    }

    /// Tells the watchers of a contact. Each has its own number for the other process.
    fn pass_contact_on(&mut self, other: Option<usize>) {
        self.whole.on_contact(other);
        let of_other = other.and_then(|it| self.processes.get(it)).map_or(&[][..], |it| &it.parts);
        for (id, number) in self.processes.get(self.current).into_iter().flat_map(|it| &it.parts) {
            let Some(part) = self.running.get_mut(id) else { continue };
            part.with(|watcher| {
                watcher.set_current_process(*number);
                watcher.on_contact(of_other.iter().find(|it| it.0 == *id).map(|it| it.1));
            });
        }
    }

    /// Keeps the parts from being cached that only one end of a contact belongs to. The current
    /// process is one end. For test files, `other_of_files` takes the place of `other`.
    fn note_contact(&mut self, other: Option<usize>, other_of_files: Option<usize>) {
        let known = |number: Option<usize>| self.processes.get(number?);
        for (id, part) in &mut self.running {
            let other = if part.question().test_file().is_some() { other_of_files } else { other };
            if belongs_to(known(Some(self.current)), *id) != belongs_to(known(other), *id) {
                part.with(|watcher| watcher.mark_unrecordable(Unrecordable::Contact));
            }
        }
    }

    /// A process that looks at the files of a nested run before that has ended may be waiting for
    /// them. A replay would skip the states that it waits for.
    fn check_look(&mut self, path: &Path) {
        let known = self.processes.get(self.current);
        for (id, part) in &mut self.running {
            if !belongs_to(known, *id) && !part.question().is_implicit() {
                part.with(|watcher| {
                    if watcher.is_changed(path) {
                        watcher.mark_unrecordable(Unrecordable::Contact);
                    }
                });
            }
        }
    }

    /// If the current process changes the output of a part that it does not belong to, neither that
    /// part nor its own can tell what it has made.
    fn check_conflict(&mut self, path: &Path) {
        let known = self.processes.get(self.current);
        if self.running.keys().all(|id| belongs_to(known, *id)) {
            return;
        }
        let in_real_dir = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        let paths = [path.canonicalize().ok(), in_real_dir()];
        let mut conflicts = Vec::new();
        for (id, part) in self.running.iter_mut().filter(|(id, _)| !belongs_to(known, **id)) {
            let is_output =
                |it: &mut Watcher<'_>| paths.iter().flatten().any(|path| it.is_changed(path));
            conflicts.extend(part.with(is_output).filter(|is_output| *is_output).map(|_| *id));
        }
        for (id, part) in self.running.iter_mut().filter(|_| !conflicts.is_empty()) {
            if conflicts.contains(id) || belongs_to(known, *id) {
                let reason = Unrecordable::ChangedDuringRun(path.to_owned());
                part.with(|watcher| watcher.mark_unrecordable(reason));
            }
        }
    }
}

fn belongs_to(process: Option<&Known<'_>>, part: usize) -> bool {
    process.is_some_and(|known| known.parts.iter().any(|(id, _)| *id == part))
}
