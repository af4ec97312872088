//! Follows the signal handlers of an observed command, so that observing makes no call fail with
//! `EINTR`, and so that signals from outside are noticed.
//!
//! A process is handed to the [`Tracer`] when it installs a handler that lacks `SA_RESTART`, or one
//! for a request to end. It is released when a debugger wants it, and while it looks for one. Where
//! it is not traced, it is *exposed*, and its cancelled calls can only be detected: each leaves a
//! gap in the ids of the notifications.

use std::collections::BTreeMap;
use std::ffi::c_int;

use rustix::process::{Pid, test_kill_process};

use super::calls::has_flag;
use super::filter::Filter;
use super::signal_set::{Handlers, Signals};
use super::sys::{Notification, ptrace};
use super::tracer::{Tracer, Waking};
use super::tree::ProcessTree;
use crate::observe::{EventSink, Untracked};

/// For how many notifications after a `kill` a gap is put down to the death of its target.
const IDS_AFTER_KILL: u64 = 16;

/// The signals of a running command.
pub(super) struct SignalWatch {
    filter: Filter,
    /// Whether this process embeds evalmesh, and so must get no signal handler.
    is_embedded: bool,
    /// Started for the first process that needs it.
    tracer: Option<Tracer>,
    /// The signals that the command's own processes have sent.
    sent: Signals,
    /// The signals for which any process has had a handler without `SA_RESTART`.
    ever_interrupting: Signals,
    /// The id of the latest notification, and what its caller means for a gap.
    latest: Option<(u64, Caller)>,
    /// The id of the latest `kill` that is likely to have ended its target.
    latest_kill: Option<u64>,
    /// Whether a call was cancelled, and it is not known yet whose it was.
    has_open_gap: bool,
    /// The processes that need tracing, and are released while they look for a debugger.
    hidden_from: Vec<Looker>,
    /// Whether any process could be traced.
    can_trace: bool,
    /// Otherwise the exposed processes that expect a signal, each with the id of the latest call at
    /// which it was alive.
    suspects: BTreeMap<u32, u64>,
    /// Whether a call was cancelled while there was one.
    has_suspicious_gap: bool,
}

#[derive(PartialEq, Eq)]
struct Looker {
    pid: u32,
    thread: u32,
}

/// What a cancelled call would mean for a process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Caller {
    /// It would have failed with `EINTR`.
    Exposed,
    /// It would have been restarted, or its thread was ended by the exit of another.
    Unharmed,
    /// The process has no handlers, so the call was probably that of another.
    Bystander,
}

impl SignalWatch {
    pub(super) fn new(filter: Filter, is_embedded: bool) -> Self {
        Self {
            filter,
            is_embedded,
            tracer: None,
            sent: Signals::default(),
            ever_interrupting: Signals::default(),
            latest: None,
            latest_kill: None,
            has_open_gap: false,
            hidden_from: Vec::new(),
            can_trace: false,
            suspects: BTreeMap::new(),
            has_suspicious_gap: false,
        }
    }

    /// Takes note of each call, and detects whether one was cancelled before it.
    ///
    /// A gap does not say whose call it was. It is put down to the process that called just before
    /// if that explains it harmlessly, and otherwise to the next caller that has handlers.
    pub(super) fn on_call(
        &mut self,
        call: &Notification,
        handlers: Handlers,
        has_threads: bool,
        sink: &mut dyn EventSink,
    ) {
        let is_traced = self.tracer.as_ref().is_some_and(|tracer| tracer.on_received(call));
        let caller = if !is_traced && self.can_be_interrupted(handlers) {
            Caller::Exposed
        } else if is_traced || has_threads || handlers.restarting != Signals::default() {
            Caller::Unharmed
        } else {
            Caller::Bystander
        };
        if self.latest.is_some_and(|(id, _)| call.id != id.wrapping_add(1)) {
            self.on_gap();
        }
        self.latest = Some((call.id, caller));
        if caller != Caller::Bystander
            && std::mem::take(&mut self.has_open_gap)
            && caller == Caller::Exposed
        {
            sink.on_untracked(Untracked::InterruptedCall);
        }
    }

    /// Without a tracer, a process that is interrupted may exit before its next call, so that
    /// [`Self::on_call`] would blame another.
    pub(super) fn update_suspects(&mut self, id: u64, pid: u32, handlers: Handlers) {
        if self.can_trace {
            return self.suspects.clear();
        }
        if handlers.interrupting.0 & (Signals::EXPECTED.0 | self.sent.0) == 0 {
            self.suspects.remove(&pid);
        } else {
            self.suspects.insert(pid, id);
        }
        self.suspects.retain(|pid, alive_at| {
            if Pid::from_raw(pid.cast_signed()).is_some_and(|it| test_kill_process(it).is_ok()) {
                *alive_at = id;
            }
            id.wrapping_sub(*alive_at) < IDS_AFTER_KILL
        });
    }

    /// Notes that a call was cancelled after the latest one.
    pub(super) fn on_gap(&mut self) {
        let Some((id, caller)) = self.latest else { return };
        let follows_kill =
            self.latest_kill.is_some_and(|kill| id.wrapping_sub(kill) < IDS_AFTER_KILL);
        self.has_suspicious_gap |= !self.suspects.is_empty() && !follows_kill;
        self.has_open_gap |= caller != Caller::Unharmed && !follows_kill;
    }

    /// Handles a `sigaction` of process `pid`, with the first two fields of its new action.
    pub(super) fn on_action(
        &mut self,
        pid: u32,
        supervisor: Option<u32>,
        handlers: &mut Handlers,
        signal: c_int,
        [handler, flags]: [u64; 2],
    ) {
        let is_handled = handler > libc::SIG_IGN as u64 && !Signals::SYNCHRONOUS.contains(signal);
        let interrupts = is_handled && !has_flag(flags, libc::SA_RESTART);
        handlers.interrupting.set(signal, interrupts);
        handlers.restarting.set(signal, is_handled && !interrupts);
        self.ever_interrupting.0 |= handlers.interrupting.0;
        let needs_tracer = interrupts || is_handled && Signals::ENDING.contains(signal);
        if needs_tracer && ptrace::CAN_RESTART && !handlers.was_offered {
            handlers.was_offered = true;
            if self.tracer.is_none() {
                let waking = if self.is_embedded {
                    supervisor.map(Waking::Supervisor)
                } else {
                    Some(Waking::Signal)
                };
                self.tracer = waking.and_then(|it| Tracer::start(self.filter.clone(), it).ok());
            }
            if let Some(tracer) = self.tracer.as_ref().filter(|tracer| !tracer.traces(pid)) {
                tracer.seize(pid);
                self.can_trace |= tracer.traces(pid);
            }
        }
    }

    /// Notes that a process of the command sends a signal.
    pub(super) fn on_send(&mut self, call: &Notification, signal: c_int) {
        self.sent.set(signal, true);
        if signal != 0 && !self.ever_interrupting.contains(signal) {
            self.latest_kill = Some(call.id);
        }
    }

    /// See [`Tracer::release`].
    pub(super) fn release(&self, thread: u32, caller: u32) -> bool {
        self.tracer.as_ref().is_some_and(|tracer| tracer.release(thread, caller))
    }

    /// Whether a process is traced, or will be again after [`Self::hide`].
    pub(super) fn has_traced(&self, pid: u32) -> bool {
        self.hidden_from.iter().any(|it| it.pid == pid)
            || self.tracer.as_ref().is_some_and(|tracer| tracer.traces(pid))
    }

    /// Releases a process whose `thread` is about to look for a debugger. Returns what
    /// [`Tracer::release`] does.
    pub(super) fn hide(&mut self, pid: u32, thread: u32, handlers: Handlers) -> bool {
        let Some(tracer) = self.tracer.as_ref().filter(|it| it.traces(pid)) else { return false };
        if self.can_be_interrupted(handlers) {
            self.hidden_from.push(Looker { pid, thread });
        }
        tracer.release(pid, thread)
    }

    /// Traces a process again if this thread, which opens another file, has finished looking.
    pub(super) fn end_hiding(&mut self, pid: u32, thread: u32) {
        if let Some(at) = self.hidden_from.iter().position(|it| *it == Looker { pid, thread }) {
            self.hidden_from.swap_remove(at);
            self.tracer.as_ref().inspect(|tracer| tracer.seize(pid));
        }
    }

    /// Reports what can only be judged after the command has exited.
    pub(super) fn finish(&self, tree: &ProcessTree, sink: &mut dyn EventSink) {
        if self.has_suspicious_gap
            || self.has_open_gap && self.latest.is_some_and(|(_, caller)| caller == Caller::Exposed)
        {
            sink.on_untracked(Untracked::InterruptedCall);
        }
        let Some(state) = self.tracer.as_ref().map(Tracer::state) else { return };
        if state.has_changed_call {
            sink.on_untracked(Untracked::InterruptedCall);
        }
        // The kernel has its own reasons for other fatal signals.
        let was_child_ended = [libc::SIGTERM, libc::SIGKILL]
            .into_iter()
            .any(|signal| state.fatal_signals.contains(signal) && !self.sent.contains(signal));
        if was_child_ended || state.senders.iter().any(|sender| !tree.contains(*sender)) {
            sink.on_untracked(Untracked::Signal);
        }
    }

    /// Whether a signal that an undisturbed run can get has a handler without `SA_RESTART`.
    fn can_be_interrupted(&self, handlers: Handlers) -> bool {
        handlers.interrupting.0 & (!Signals::ENDING.0 | self.sent.0) != 0
    }
}
