//! A thread that traces processes with signal handlers, and restarts their interrupted calls.
//!
//! A signal cancels an intercepted call until the observer has received it. If the handler lacks
//! `SA_RESTART`, even `stat` then fails with `EINTR`. A traced thread stops before its handler
//! runs, and there its call is marked for a restart: it is as if the signal had come just before
//! the call. The stops also show who sends signals.
//!
//! Handlers are inherited by `fork` and removed by `exec`, and so is the tracing.

mod blocking;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{c_int, c_long};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::filter::Filter;
use super::process::status_field;
use super::signal_set::Signals;
use super::sys::Notification;
use super::sys::ptrace::{self, Cause, StoppedCall};

/// The kernel's internal result of a call that restarts unless a handler lacks `SA_RESTART`.
const ERESTARTSYS: c_int = 512;
/// The same for a call that always restarts.
pub(super) const ERESTARTNOINTR: c_int = 513;
/// The same for a call that restarts unless a handler runs.
const ERESTARTNOHAND: c_int = 514;

/// How often the observer looks again while it waits for the tracing thread.
const RETRY_INTERVAL: Duration = Duration::from_micros(200);
/// How long a thread gets to stop for its release. One that waits for its `vfork` child cannot.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The observer's handle of the tracing thread. Dropping it releases all threads.
pub(super) struct Tracer {
    requests: SyncSender<Request>,
    replies: Receiver<bool>,
    thread: JoinHandle<()>,
    waking: Waking,
    state: Arc<Mutex<State>>,
}

/// How the tracing thread is woken while it waits for its tracees.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Waking {
    /// By a signal, which needs a handler in this process.
    Signal,
    /// By a stop of the supervisor, which the thread then traces too. That is not allowed if this
    /// process is undumpable, as `evalmesh` itself is.
    Supervisor(u32),
}

enum Request {
    /// Trace all threads of this process.
    Seize(u32),
    /// Release this thread at its next stop.
    Release(u32),
    Exit,
}

/// What the tracing thread knows.
#[derive(Default)]
pub(super) struct State {
    tracees: BTreeMap<u32, Tracee>,
    /// The processes that have sent a signal to a traced one.
    pub(super) senders: BTreeSet<u32>,
    /// The signals that have ended children of traced processes.
    pub(super) fatal_signals: Signals,
    /// Whether an ignored signal, which wakes only a traced thread, has shortened or prolonged a
    /// call.
    pub(super) has_changed_call: bool,
}

#[derive(Default)]
struct Tracee {
    /// The number and arguments of its latest call that reached the observer.
    received: Option<(c_long, [u64; 6])>,
    /// Its latest wait for events that was restarted.
    wait: Option<RestartedWait>,
    is_leaving: bool,
}

struct RestartedWait {
    args: [u64; 6],
    first: Instant,
    latest: Instant,
}

impl Tracer {
    pub(super) fn start(filter: Filter, waking: Waking) -> io::Result<Self> {
        let (requests, request_receiver) = sync_channel(1);
        let (reply_sender, replies) = sync_channel(1);
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let run = move || {
            let can_be_woken = match waking {
                Waking::Signal => {
                    ptrace::allow_waking();
                    true
                }
                Waking::Supervisor(supervisor) => ptrace::seize(supervisor),
            };
            if reply_sender.send(can_be_woken).is_ok() && can_be_woken {
                serve(&request_receiver, &reply_sender, &shared, &filter, waking);
            }
        };
        let thread = thread::Builder::new().name("trace".into()).spawn(run)?;
        if replies.recv() != Ok(true) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(Self { requests, replies, thread, waking, state })
    }

    /// Traces a process. That fails in some sandboxes, and if a debugger has it.
    pub(super) fn seize(&self, pid: u32) {
        self.ask(Request::Seize(pid));
    }

    /// Stops tracing a thread. Returns `true` if that happens only once `caller`, the same thread,
    /// has left its suspended call. That call must then fail with [`ERESTARTNOINTR`].
    pub(super) fn release(&self, thread: u32, caller: u32) -> bool {
        if !self.ask(Request::Release(thread)) {
            return false;
        }
        let start = Instant::now();
        while thread != caller && self.traces(thread) && start.elapsed() < RELEASE_TIMEOUT {
            thread::sleep(RETRY_INTERVAL);
        }
        thread == caller
    }

    pub(super) fn traces(&self, thread: u32) -> bool {
        self.state().tracees.contains_key(&thread)
    }

    /// Notes that the observer has received a call. Returns whether its thread is traced.
    pub(super) fn on_received(&self, call: &Notification) -> bool {
        let mut state = self.state();
        let Some(tracee) = state.tracees.get_mut(&call.pid) else { return false };
        tracee.received = Some((call.number.into(), call.args));
        true
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns whether the request has succeeded.
    fn ask(&self, request: Request) -> bool {
        if self.requests.send(request).is_err() {
            return false;
        }
        if let Waking::Supervisor(supervisor) = self.waking {
            ptrace::wake_through(supervisor);
            return self.replies.recv().unwrap_or(false);
        }
        loop {
            ptrace::wake(&self.thread);
            match self.replies.recv_timeout(RETRY_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                reply => return reply.unwrap_or(false),
            }
        }
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        self.ask(Request::Exit);
    }
}

/// The tracing thread. When it ends, the kernel releases all that it traces.
fn serve(
    requests: &Receiver<Request>,
    replies: &SyncSender<bool>,
    state: &Mutex<State>,
    filter: &Filter,
    waking: Waking,
) {
    let mut has_tracees = false;
    loop {
        let request = if has_tracees {
            requests.try_recv().ok()
        } else {
            requests.recv().ok().or(Some(Request::Exit))
        };
        match request {
            Some(Request::Seize(pid)) => _ = replies.send(lock(state).seize(pid)),
            Some(Request::Release(thread)) => _ = replies.send(lock(state).release(thread)),
            Some(Request::Exit) => return,
            None => {}
        }
        has_tracees = match ptrace::wait() {
            Ok((thread, status)) if waking == Waking::Supervisor(thread) => {
                if !libc::WIFSTOPPED(status) {
                    return;
                }
                resume_supervisor(thread, status);
                true
            }
            Ok((thread, status)) => {
                lock(state).on_status(thread, status, filter);
                true
            }
            Err(error) => error.kind() == io::ErrorKind::Interrupted,
        };
    }
}

/// Lets the supervisor go on as if it was not traced, and had not got the wake signal.
fn resume_supervisor(supervisor: u32, status: c_int) {
    match (status >> 16, libc::WSTOPSIG(status)) {
        (0, signal) if signal != ptrace::WAKE_SIGNAL => ptrace::resume(supervisor, signal),
        (libc::PTRACE_EVENT_STOP, libc::SIGSTOP) => ptrace::listen(supervisor),
        _ => ptrace::resume(supervisor, 0),
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("the tracing thread does not panic")
}

impl State {
    fn seize(&mut self, pid: u32) -> bool {
        // A thread may start another one before it is seized, so repeat until none is new.
        loop {
            let before = self.tracees.len();
            let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            for thread in threads.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
                if !self.tracees.contains_key(&thread) && ptrace::seize(thread) {
                    self.tracees.insert(thread, Tracee::default());
                }
            }
            if self.tracees.len() == before {
                return self.tracees.contains_key(&pid);
            }
        }
    }

    fn release(&mut self, thread: u32) -> bool {
        let is_traced = ptrace::interrupt(thread);
        if is_traced {
            self.tracees.entry(thread).or_default().is_leaving = true;
        }
        is_traced
    }

    /// Handles a stop or the exit of a traced thread.
    fn on_status(&mut self, thread: u32, status: c_int, filter: &Filter) {
        if !libc::WIFSTOPPED(status) {
            self.tracees.remove(&thread);
            return;
        }
        let (event, stop_signal) = (status >> 16, libc::WSTOPSIG(status));
        // Only a stop without an event delivers its signal.
        let signal = if event == 0 { stop_signal } else { 0 };
        if signal != 0 {
            self.note_cause(thread, signal);
        }
        // New threads and children are traced from their start, and stop there.
        let tracee = self.tracees.entry(thread).or_default();
        let call = if signal == 0 { None } else { ptrace::stopped_call(thread) };
        // Other signals, such as `SIGPIPE`, come with a reason of their own for a short write.
        self.has_changed_call |= matches!(signal, libc::SIGCHLD | libc::SIGWINCH | libc::SIGURG)
            && call.as_ref().is_some_and(|call| {
                blocking::is_cut_short(thread, call) || blocking::loses_timeout(call)
            })
            && !is_handled(thread, signal);
        if let Some(call) = call
            && let Some(result) = tracee.mended_result(thread, signal, &call, filter)
        {
            ptrace::set_result(thread, result);
        }
        // A parent cannot wait for a traced child before its tracer has, although the child's pidfd
        // is readable by then. So a thread is released before it exits.
        let is_done = matches!(event, libc::PTRACE_EVENT_EXEC | libc::PTRACE_EVENT_EXIT);
        if is_done || tracee.is_leaving {
            self.tracees.remove(&thread);
            if event == libc::PTRACE_EVENT_EXEC {
                self.tracees.remove(&ptrace::former_id(thread).unwrap_or(thread));
            }
            ptrace::detach(thread, signal);
        } else if event == libc::PTRACE_EVENT_STOP && stop_signal != libc::SIGTRAP {
            ptrace::listen(thread);
        } else {
            ptrace::resume(thread, signal);
        }
    }

    fn note_cause(&mut self, thread: u32, signal: c_int) {
        match ptrace::signal_cause(thread) {
            Cause::Kill(sender) if !Signals::ROUTINE.contains(signal) => {
                self.senders.insert(sender);
            }
            Cause::ChildKilled(signal) => self.fatal_signals.set(signal, true),
            _ => {}
        }
    }
}

impl Tracee {
    /// The result that undoes our influence on a call that `signal` has ended, if we had any.
    fn mended_result(
        &mut self,
        thread: u32,
        signal: c_int,
        call: &StoppedCall,
        filter: &Filter,
    ) -> Option<c_long> {
        match c_int::try_from(call.result.checked_neg()?).ok()? {
            ERESTARTSYS if filter.intercepts(call.number, &call.args) => {
                let was_received = self.received.take() == Some((call.number, call.args));
                let is_rightly_interrupted = blocking::would_block(thread, call, was_received);
                (!is_rightly_interrupted).then_some((-ERESTARTNOINTR).into())
            }
            // An ignored signal wakes a thread only if that is traced. Most calls then restart by
            // themselves, but not `epoll_wait` and a few others. `close` must never be repeated.
            libc::EINTR if call.number != libc::SYS_close && !is_handled(thread, signal) => {
                Some(if self.has_timed_out(call) { 0 } else { (-ERESTARTNOHAND).into() })
            }
            _ => None,
        }
    }

    /// Whether a wait for events has lasted for its timeout. Each restart begins that anew, so
    /// frequent signals would prolong it for ever.
    fn has_timed_out(&mut self, call: &StoppedCall) -> bool {
        let Some(timeout) = blocking::epoll_timeout(call) else { return false };
        let now = Instant::now();
        let same = self.wait.take().filter(|it| it.args == call.args && now - it.latest < timeout);
        let first = same.map_or(now, |wait| wait.first);
        self.wait = (now - first < timeout).then_some(RestartedWait {
            args: call.args,
            first,
            latest: now,
        });
        self.wait.is_none()
    }
}

fn is_handled(thread: u32, signal: c_int) -> bool {
    let handled = status_field(thread, "SigCgt").and_then(|mask| Signals::parse(&mask));
    handled.is_none_or(|handled| handled.contains(signal))
}
