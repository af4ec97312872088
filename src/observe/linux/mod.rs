//! The Linux backend of `observe`: runs a command and reports its file accesses and output to an
//! `EventSink`, using seccomp user notification.
//!
//! A seccomp filter suspends the command's processes at selected system calls and announces each
//! call on a descriptor, the *listener*. A short-lived thread installs the filter on itself and
//! spawns the command, which inherits it. This leaves the listener in our process and our other
//! threads unfiltered.
//!
//! Between this process and the command sits a forked [`Supervisor`] process, which adopts orphans,
//! forwards signals and reports the exit status. The calling thread runs an [`EventLoop`] that
//! polls the listener, the command's output and the supervisor's status pipe. It leaves each
//! suspended call to the `Observer`, which inspects and resumes it.

mod calls;
mod embedded;
mod filter;
mod inherited;
mod mailbox;
mod observer;
mod obstacles;
mod output;
mod paths;
mod process;
mod programs;
mod redirect;
mod signal_set;
mod signals;
mod sockets;
mod supervisor;
mod sys;
mod termination;
#[cfg(test)]
mod tests;
mod tracer;
mod tree;
mod writes;

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::{PipeFlags, pipe_with};

use self::embedded::Cancellation;
pub(super) use self::embedded::capture;
use self::filter::Filter;
use self::inherited::{InheritedFiles, InputPosition};
pub(super) use self::inherited::{is_empty_input, low_descriptors};
pub(super) use self::mailbox::{ask, become_stand_in, resign};
use self::observer::Observer;
pub(super) use self::obstacles::obstacle;
pub(super) use self::output::can_capture;
use self::output::{Captured, Outputs, Streams};
pub(super) use self::redirect::{check_stand_ins, has_room_for_stand_in};
use self::supervisor::{CLOSE_OUTPUT, Supervisor, WaitStatus};
use self::sys::Listener;
pub(super) use self::sys::end_with_signal;
pub(super) use self::sys::files::{is_mount_point, is_open, is_running, mount_of};
use self::sys::last_call::LastCall;
pub(super) use self::sys::startup::{
    blocked_signals, ignored_signals, leads_process_group, personality, restore_startup_state,
    was_closed,
};
pub(super) use self::termination::terminate_command;
pub(crate) use self::writes::WriteWatch;
use super::streams::write_all;
use super::{Command, Ended, EventSink, Untracked};

/// How long to wait for background processes after the command itself has exited.
const GRACE_PERIOD: Duration = Duration::from_millis(200);

/// See [`EventSink::on_tick`].
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// After the grace period, pending output is drained until this many bytes were read since the
/// command exited. That exceeds a pipe's buffer, so any more must come from background processes.
const MAX_BYTES_AFTER_EXIT: usize = 1024 * 1024;

/// Runs the command on our standard streams until it ends; see [`super::run`].
pub(super) fn run(command: &Command, sink: &mut dyn EventSink) -> io::Result<Ended> {
    let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
    run_with(command, [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()], sink)
}

/// Runs the command with `streams` in place of our standard streams, which tests replace.
fn run_with(
    command: &Command,
    streams: Streams<'_>,
    sink: &mut dyn EventSink,
) -> io::Result<Ended> {
    run_in(command, streams, Mode::Ordinary, sink)
}

/// See [`super::stand_in_for`].
pub(super) fn stand_in_for(command: &Command, sink: &mut dyn EventSink) -> io::Result<Ended> {
    let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
    run_in(command, [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()], Mode::StandIn, sink)
}

/// What this process is to the command.
#[derive(Clone, Copy)]
enum Mode<'a> {
    Ordinary,
    /// The command takes neither signals nor descriptors from this process.
    Embedded(&'a Cancellation<'a>),
    /// Another process observes both.
    StandIn,
}

fn run_in(
    command: &Command,
    streams: Streams<'_>,
    mode: Mode<'_>,
    sink: &mut dyn EventSink,
) -> io::Result<Ended> {
    let cancellation = if let Mode::Embedded(it) = mode { Some(it) } else { None };
    let (is_embedded, is_of_stand_in) = (cancellation.is_some(), matches!(mode, Mode::StandIn));
    // The command writes to `child_fds`. We read pipes and terminals from `captured` while it runs,
    // and regular `files` afterwards. With `relays`, the supervisor takes over the copying if
    // background processes outlive us.
    let Outputs { captured, relays, child_fds, files, is_lost } =
        Outputs::open(streams, is_of_stand_in, command.pipes_appended_output)?;
    // The control pipe carries signals to the supervisor. The status pipe returns the wait status.
    let (control_reader, control_writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let (status_reader, status_writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let signals =
        (!is_embedded).then(|| sys::SignalForwarding::start(control_writer.as_fd())).flatten();
    let inherited = InheritedFiles::new(command, streams, &child_fds, is_embedded);
    let filter = &inherited.filter();
    let is_named = inherited::named_descriptors(command).next().is_some();
    for (holds, what) in [
        (is_lost, Untracked::OutputFailed),
        (is_named || inherited.has_too_many_descriptors(), Untracked::Descriptor),
        (was_closed(streams[0].as_raw_fd()), Untracked::StandardInput),
    ] {
        if holds {
            sink.on_untracked(what);
        }
    }
    let stdin_before = InputPosition::of(streams[0]);
    let last_call = Arc::new(LastCall::new()?);
    thread::scope(|scope| {
        let (listener_sender, listener_receiver) = sync_channel(1);
        let observers_last_call = Arc::clone(&last_call);
        let spawner =
            thread::Builder::new().name("start".into()).spawn_scoped(scope, move || {
                let listener =
                    install_listener((!is_of_stand_in).then_some(filter), &listener_sender);
                let supervisor = Supervisor {
                    control_reader,
                    status_writer,
                    listener,
                    last_call,
                    outputs: relays,
                };
                let child = spawn(command, streams[0], child_fds, supervisor, is_embedded)?;
                cancellation.inspect(|it| it.set_supervisor(child.id()));
                io::Result::Ok(child)
            })?;
        let listener = listener_receiver.recv().ok().flatten();
        let observer = listener.map(|listener| {
            Observer::new(
                command,
                listener,
                observers_last_call,
                filter.clone(),
                inherited,
                is_embedded,
            )
        });

        let event_loop = EventLoop {
            outputs: captured,
            control_writer: &control_writer,
            status_reader,
            observer,
            wait_status: None,
            has_processes: true,
            wants_output: true,
            output_error: None,
            cancellation,
            sink: &mut *sink,
        };
        let ended = event_loop.run();
        if signals.as_ref().is_some_and(sys::SignalForwarding::has_caught) {
            sink.on_untracked(Untracked::Signal);
        }
        // The filter sees reads of descriptor 0, but not of its duplicates.
        if InputPosition::of(streams[0]) != stdin_before {
            sink.on_untracked(Untracked::StandardInput);
        }
        files.iter().flatten().for_each(|file| file.read_back(sink));
        let mut supervisor =
            spawner.join().map_err(|_| io::Error::other("spawning the command panicked"))??;
        let ended = ended.ok_or_else(|| io::Error::other("the command's supervisor was killed"))?;
        if !ended.left_running {
            let _ = supervisor.wait(); // fails if `SIGCHLD` is ignored
        } else if is_embedded {
            // This process may live long, and would collect zombies.
            drop(thread::Builder::new().spawn(move || supervisor.wait()));
        }
        Ok(ended)
    })
}

/// See [`crate::observe::delay_signals`].
pub(super) fn delay_signals(work: &mut dyn FnMut()) {
    let Ok((reader, writer)) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK) else {
        return work();
    };
    let signals = sys::SignalForwarding::start(writer.as_fd());
    work();
    drop(signals);
    let mut caught = [0];
    if rustix::io::read(&reader, &mut caught) == Ok(1) {
        end_with_signal(caught[0].into());
    }
}

/// Installs the filter on the current thread. Sends the listener to the event loop's thread, and
/// returns its descriptor for the supervisor. Both get `None` if the installation fails.
fn install_listener(
    filter: Option<&Filter>,
    sender: &SyncSender<Option<Listener>>,
) -> Option<Arc<OwnedFd>> {
    // `obstacle` tells why it fails.
    let listener = filter.and_then(|filter| obstacles::install(filter).ok());
    let fd = listener.as_ref().map(|listener| Arc::clone(&listener.fd));
    sender.send(listener).ok()?;
    fd
}

/// Spawns the supervisor, which forks the command before `exec`. The returned child is the
/// supervisor.
fn spawn(
    command: &Command,
    stdin: BorrowedFd<'_>,
    [stdout, stderr]: [OwnedFd; 2],
    mut supervisor: Supervisor,
    is_embedded: bool,
) -> io::Result<Child> {
    let mut builder = std::process::Command::new(command.spelled_program());
    if let Some(name) = command.args.first() {
        builder.arg0(name);
    }
    builder.args(command.args.iter().skip(1)).env_clear().envs(command.env.iter().cloned());
    builder.current_dir(&command.cwd);
    builder.stdin(stdin.try_clone_to_owned()?).stdout(stdout).stderr(stderr);
    if !is_embedded {
        restore_startup_state(&mut builder);
    }
    sys::before_exec(&mut builder, move || supervisor.fork_command());
    // This must follow the last `fork`, at which wasmtime reopens a file without `FD_CLOEXEC`.
    let kept = if is_embedded { Vec::new() } else { inherited::inheritable_fds() };
    crate::sys::inherit_only(&mut builder, &kept);
    builder.spawn()
}

/// Serves the system calls and output of a running command.
struct EventLoop<'a> {
    /// Standard output and error, as long as they are open.
    outputs: [Option<Captured>; 2],
    /// The control pipe to the supervisor.
    control_writer: &'a OwnedFd,
    /// The status pipe from the supervisor. Reaches EOF when the command's last process has exited.
    status_reader: OwnedFd,
    /// `None` if the command cannot be observed.
    observer: Option<Observer>,
    /// The command's `waitpid` status as little-endian bytes, once it has exited.
    wait_status: Option<WaitStatus>,
    /// Whether any process of the command still runs.
    has_processes: bool,
    /// Whether the sink takes more output.
    wants_output: bool,
    output_error: Option<io::ErrorKind>,
    cancellation: Option<&'a Cancellation<'a>>,
    sink: &'a mut dyn EventSink,
}

/// Which descriptors `poll` found readable.
struct Ready {
    syscall: bool,
    status: bool,
    outputs: [bool; 2],
    /// Whether our own stream has lost its reader.
    broken: [bool; 2],
    /// Whether any process still has the filter.
    has_processes: bool,
}

impl EventLoop<'_> {
    /// Runs until all processes have exited or the grace period is over, and the output is drained.
    /// Returns `None` if the supervisor never reported a wait status.
    fn run(mut self) -> Option<Ended> {
        let mut buffer = vec![0; 64 * 1024];
        // The end of the grace period, set when the command exits.
        let mut deadline = None;
        let mut bytes_after_exit = 0;
        let mut last_tick = Instant::now();
        loop {
            if last_tick.elapsed() >= TICK_INTERVAL {
                self.sink.on_tick();
                self.outputs.iter_mut().flatten().for_each(Captured::pass_on_input_modes);
                last_tick = Instant::now();
            }
            if let Some(cancellation) = self.cancellation.filter(|_| self.has_processes) {
                cancellation.enforce(self.sink);
            }
            let ready = self.wait(deadline);
            for index in (0..2).filter(|index| ready.outputs[*index]) {
                let len = self.forward_output(index, &mut buffer);
                bytes_after_exit += if deadline.is_some() { len } else { 0 };
            }
            // Without waiting for a write to fail, so that the command's next one does.
            for index in (0..2).filter(|index| ready.broken[*index] && !ready.outputs[*index]) {
                self.sink.on_untracked(Untracked::OutputFailed);
                self.close_output(index);
            }
            if ready.syscall
                && let Some(observer) = &mut self.observer
            {
                observer.handle_next_syscall(self.sink);
            }
            if ready.status {
                self.read_wait_status();
                deadline = deadline.or_else(|| Some(Instant::now() + GRACE_PERIOD));
            }
            self.has_processes &= ready.has_processes;
            let is_drained = ready.outputs == [false; 2];
            let is_past_deadline = deadline.is_some_and(|deadline| deadline <= Instant::now());
            // Drain the command's own output even if a slow sink makes that outlast the deadline.
            if is_drained && (is_past_deadline || !self.has_processes)
                || is_past_deadline && bytes_after_exit > MAX_BYTES_AFTER_EXIT
            {
                return self.ended();
            }
        }
    }

    /// Forwards one read from stdout (`index` 0) or stderr (1). Returns the number of bytes.
    fn forward_output(&mut self, index: usize, buffer: &mut [u8]) -> usize {
        if let Some(output) = &mut self.outputs[index] {
            output.pass_on_input_modes();
        }
        if let Some(output) = &self.outputs[index]
            && let Some((channel, bytes)) = output.read(buffer)
        {
            self.wants_output = self.wants_output && self.sink.on_output(channel, bytes);
            let Err(error) = write_all(output.real(), bytes) else { return bytes.len() };
            self.output_error.get_or_insert(error.kind());
            self.sink.on_untracked(Untracked::OutputFailed);
        }
        // EOF, or forwarding failed.
        self.close_output(index);
        0
    }

    /// The command sees a broken pipe once the supervisor has closed its copy of the read end too.
    fn close_output(&mut self, index: usize) {
        self.outputs[index] = None;
        // On the control pipe, this byte is an order to close that copy, not a signal number.
        let close = [CLOSE_OUTPUT + u8::try_from(index).expect("one of two")];
        let _ = rustix::io::write(self.control_writer, &close);
    }

    /// Waits until a descriptor is readable or the deadline passes.
    fn wait(&self, deadline: Option<Instant>) -> Ready {
        let remaining = match deadline {
            _ if !self.has_processes => Some(Duration::ZERO),
            deadline => deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())),
        };
        let interval =
            if self.cancellation.is_some() { embedded::CHECK_INTERVAL } else { TICK_INTERVAL };
        let timeout = Timespec::try_from(remaining.unwrap_or(interval)).ok();
        let [stdout, stderr] = self.outputs.each_ref().map(Option::as_ref);
        let wanted = [
            self.has_processes.then(|| self.status_reader.as_fd()),
            self.observer.as_ref().map(Observer::listener),
            stdout.map(Captured::fd),
            stderr.map(Captured::fd),
        ];
        let watched = [stdout, stderr].map(|output| output.map(Captured::real));
        // Errors are reported without being requested. An absent descriptor gets a placeholder.
        let placeholder = || PollFd::new(&self.status_reader, PollFlags::empty());
        let poll_fd = |fd: Option<_>, events| {
            fd.map_or_else(placeholder, |fd| PollFd::from_borrowed_fd(fd, events))
        };
        let mut fds: [_; 6] = std::array::from_fn(|index| match wanted.get(index) {
            Some(fd) => poll_fd(*fd, PollFlags::IN),
            None => poll_fd(watched[index - wanted.len()], PollFlags::empty()),
        });
        let _ = poll(&mut fds, timeout.as_ref()); // a signal ends it early
        let has_events = |index: usize| !fds[index].revents().is_empty();
        let is_ready = |index: usize| wanted[index].is_some() && has_events(index);
        let listener_events = fds[1].revents();
        Ready {
            status: is_ready(0),
            syscall: is_ready(1) && listener_events.contains(PollFlags::IN),
            has_processes: !(is_ready(1) && listener_events.contains(PollFlags::HUP)),
            outputs: [is_ready(2), is_ready(3)],
            broken: [stdout.is_some() && has_events(4), stderr.is_some() && has_events(5)],
        }
    }

    /// Reads how the command ended, or notes that its last process has ended.
    fn read_wait_status(&mut self) {
        let mut wait_status = WaitStatus::default();
        match rustix::io::read(&self.status_reader, &mut wait_status) {
            Ok(read) if read == wait_status.len() => self.wait_status = Some(wait_status),
            Err(rustix::io::Errno::INTR) => {}
            _ => self.has_processes = false,
        }
    }

    /// Finishes observing and sums up the run. Returns `None` if there is no wait status.
    fn ended(mut self) -> Option<Ended> {
        self.outputs.iter_mut().flatten().for_each(Captured::pass_on_input_modes);
        if self.wait_status.is_none() {
            self.read_wait_status(); // it may have arrived since the last poll
        }
        let status = ExitStatus::from_raw(i32::from_le_bytes(self.wait_status?));
        let observer = self.observer.as_ref();
        let is_observed = observer.is_some_and(|observer| observer.finish(self.sink));
        Some(Ended {
            status,
            is_observed,
            left_running: self.has_processes,
            output_error: self.output_error,
        })
    }
}
