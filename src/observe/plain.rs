//! The fallback for systems without seccomp: runs a command without observing which files it
//! accesses, and reports only its output.
//!
//! Two threads read standard output and error, and a third waits for the exit. They send events to
//! the calling thread, which owns the [`EventSink`].

use std::ffi::OsString;
use std::io::{self, Read};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use super::{
    Change, Channel, Command, Ended, EventSink, Interference, Obstacle, Opened, Untracked,
    write_output,
};

/// Capacity of the event queue. A slow sink blocks the reader threads, and thereby the command.
const MAX_QUEUED_EVENTS: usize = 4;
/// How long to wait for more output from background processes after the command has exited.
const GRACE_PERIOD: Duration = Duration::from_millis(200);

type Write = fn(Channel, &[u8]) -> io::Result<()>;

enum Event {
    Written(Channel, Vec<u8>),
    /// One of the two outputs has ended.
    Closed,
    /// The command itself has ended.
    Ended(io::Result<ExitStatus>),
}

/// Notices nothing, since no change is observed here.
#[derive(Default)]
pub(crate) struct WriteWatch {
    found: Vec<Interference>,
}

#[expect(clippy::unused_self, reason = "it has the interface of the one for Linux")]
impl WriteWatch {
    pub(crate) fn on_change(&mut self, _: &Path, _: Change<'_>) {}

    pub(crate) fn on_access(&mut self) {}

    pub(crate) fn is_replaced(&mut self, _: &Path) -> bool {
        false
    }

    pub(crate) fn interferences(&mut self) -> &[Interference] {
        &self.found
    }
}

/// Commands can never be observed on these systems.
#[expect(clippy::unnecessary_wraps, reason = "it has the interface of the one for Linux")]
pub(super) fn obstacle() -> Option<Obstacle> {
    Some(Obstacle::OldKernel)
}

/// Always `false`: it cannot be told on these systems.
pub(super) fn is_open(_: &Path, _: Opened) -> bool {
    false
}

/// Always `false`: these systems let a running program be written.
pub(super) fn is_running(_: &Path) -> bool {
    false
}

/// Always empty: they are not known on these systems.
pub(super) fn low_descriptors(_: &[(OsString, OsString)]) -> Vec<std::os::fd::RawFd> {
    Vec::new()
}

/// None: it cannot be told on these systems.
pub(super) fn ignored_signals() -> u32 {
    0
}

/// Likewise.
pub(super) fn blocked_signals() -> u32 {
    0
}

/// Only Linux has one.
pub(super) fn personality() -> u32 {
    0
}

/// Always `false`: single files are not mounted on these systems.
pub(super) fn is_mount_point(_: &Path) -> bool {
    false
}

/// Always `None`: no command is observed on these systems.
pub(super) fn mount_of(_: &Path) -> Option<u64> {
    None
}

/// Always `false`: the processes are not known on these systems.
pub(super) fn terminate_command() -> bool {
    false
}

/// Signals are not delayed on these systems.
pub(super) fn delay_signals(work: &mut dyn FnMut()) {
    work();
}

/// Always `false`: only stand-ins ask.
pub(super) fn leads_process_group() -> bool {
    false
}

pub(super) fn check_stand_ins() -> Result<(), super::NoStandIn> {
    Err(super::NoStandIn::Platform)
}

/// Always `false`: there are no stand-ins on these systems.
pub(super) fn has_room_for_stand_in(_: u32) -> bool {
    false
}

/// Always `false`, for the same reason.
#[expect(clippy::unnecessary_wraps, reason = "it can fail on Linux")]
pub(super) fn can_capture(_: std::os::fd::BorrowedFd<'_>) -> io::Result<bool> {
    Ok(false)
}

/// Always `false`: reads of standard input are not reported on these systems anyway.
pub(super) fn is_empty_input(_: std::os::fd::BorrowedFd<'_>) -> bool {
    false
}

/// Always `false`: it cannot be told on these systems.
pub(super) fn was_closed(_: std::os::fd::RawFd) -> bool {
    false
}

/// Does nothing: the state is not known on these systems.
pub(super) fn restore_startup_state(_: &mut std::process::Command) {}

/// Sends the signal to this process, which ends unless it ignores or handles it.
pub(super) fn end_with_signal(signal: i32) {
    if let Some(signal) = rustix::process::Signal::from_named_raw(signal) {
        let _ = rustix::process::kill_process(rustix::process::getpid(), signal);
    }
}

/// Runs `command` to its end, and passes its output to `sink`. `command.args` includes `argv[0]`.
pub(super) fn run(command: &Command, sink: &mut dyn EventSink) -> io::Result<Ended> {
    run_with(command, sink, write_output)
}

pub(super) fn stand_in_for(command: &Command, sink: &mut dyn EventSink) -> io::Result<Ended> {
    run(command, sink)
}

/// No process is observed here.
pub(super) fn become_stand_in() {}

pub(super) fn resign() {}

pub(super) fn ask(_: &Command, _: Vec<u8>) -> Option<Vec<u8>> {
    None
}

/// Fails: a command that cannot be observed is captured with the standard library.
pub(super) fn capture(
    _: &Command,
    _: &AtomicBool,
    _: &mut dyn EventSink,
) -> io::Result<(Ended, [Vec<u8>; 2])> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Like [`run`], but forwards output with `write`.
fn run_with(command: &Command, sink: &mut dyn EventSink, write: Write) -> io::Result<Ended> {
    let mut child = std::process::Command::new(command.spelled_program());
    #[cfg(unix)]
    if let Some(name) = command.args.first() {
        std::os::unix::process::CommandExt::arg0(&mut child, name);
    }
    child.args(command.args.iter().skip(1)).env_clear().envs(command.env.iter().cloned());
    child.current_dir(&command.cwd).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = child.spawn()?;

    // The threads are detached: a background process may keep a pipe open indefinitely.
    let (sender, events) = sync_channel(MAX_QUEUED_EVENTS);
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let (stdout_sender, stderr_sender) = (sender.clone(), sender.clone());
    let wanted = [(); 2].map(|()| Arc::new(AtomicBool::new(true)));
    let [wants_stdout, wants_stderr] = wanted.clone();
    thread::spawn(move || forward(Channel::Stdout, stdout, &stdout_sender, &wants_stdout));
    thread::spawn(move || forward(Channel::Stderr, stderr, &stderr_sender, &wants_stderr));
    thread::spawn(move || sender.send(Event::Ended(child.wait())));
    relay_until_end(&events, &wanted, sink, write)
}

/// Sends what is read from an output, until it ends or is no longer wanted. Then closes the output:
/// the command gets an error if it goes on writing.
fn forward(
    channel: Channel,
    pipe: Option<impl Read>,
    events: &SyncSender<Event>,
    is_wanted: &AtomicBool,
) {
    let mut buffer = vec![0; 64 * 1024];
    if let Some(mut pipe) = pipe {
        while let Ok(read @ 1..) = pipe.read(&mut buffer) {
            let event = Event::Written(channel, buffer[..read].to_vec());
            if !is_wanted.load(Ordering::Relaxed) || events.send(event).is_err() {
                break;
            }
        }
    }
    let _ = events.send(Event::Closed);
}

/// Passes output to `sink` until the command has exited and its pipes are closed or idle. `wanted`
/// has a flag for stdout and one for stderr, which is cleared when forwarding that channel fails.
fn relay_until_end(
    events: &Receiver<Event>,
    wanted: &[Arc<AtomicBool>; 2],
    sink: &mut dyn EventSink,
    write: Write,
) -> io::Result<Ended> {
    let mut status = None;
    let mut open_outputs = 2;
    let (mut wants_output, mut output_error) = (true, None);
    while status.is_none() || open_outputs > 0 {
        let event = match status {
            None => events.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(_) => events.recv_timeout(GRACE_PERIOD),
        };
        match event {
            Ok(Event::Written(channel, bytes)) => {
                wants_output = wants_output && sink.on_output(channel, &bytes);
                if let Err(error) = write(channel, &bytes) {
                    output_error.get_or_insert(error.kind());
                    sink.on_untracked(Untracked::OutputFailed);
                    wanted[usize::from(channel == Channel::Stderr)].store(false, Ordering::Relaxed);
                }
            }
            Ok(Event::Closed) => open_outputs -= 1,
            Ok(Event::Ended(ended)) => status = Some(ended?),
            Err(_) => break,
        }
    }
    let status = status.ok_or_else(|| io::Error::other("nobody waited for the command"))?;
    Ok(Ended { status, is_observed: false, left_running: open_outputs > 0, output_error })
}

#[cfg(all(test, unix))]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::observe::{Access, Change, Process};

    #[derive(Default)]
    struct Reader {
        stdout: Vec<u8>,
        stderr: Vec<u8>,
    }

    impl EventSink for Reader {
        fn on_access(&mut self, _: &std::path::Path, _: Access) {}
        fn on_change(&mut self, _: &std::path::Path, _: Change<'_>) {}
        fn on_untracked(&mut self, _: Untracked) {}
        fn on_process(&mut self, _: Process) {}
        fn set_current_process(&mut self, _: usize) {}
        fn on_processor_info(&mut self) {}
        fn is_tracking(&self) -> bool {
            true
        }
        fn on_output(&mut self, channel: Channel, bytes: &[u8]) -> bool {
            match channel {
                Channel::Stdout => self.stdout.extend(bytes),
                Channel::Stderr => self.stderr.extend(bytes),
            }
            true
        }
    }

    #[test]
    fn who_reads_one_output_no_more_still_gets_the_other_one() {
        let script = "echo one; sleep 0.1; echo two; sleep 0.1; echo error >&2; exit 3";
        let command = Command {
            program: "/bin/sh".into(),
            args: ["sh", "-c", script].map(OsString::from).into(),
            env: Vec::new(),
            cwd: "/".into(),
            has_empty_stdin: is_empty_input(std::os::fd::AsFd::as_fd(&io::stdin())),
            pipes_appended_output: false,
        };
        assert!(obstacle().is_some());
        let mut reader = Reader::default();
        let write: Write = |channel, _| match channel {
            Channel::Stdout => Err(io::ErrorKind::BrokenPipe.into()),
            Channel::Stderr => Ok(()),
        };
        let ended = run_with(&command, &mut reader, write).expect("it runs");
        assert_eq!(ended.output_error, Some(io::ErrorKind::BrokenPipe));
        let silent = Command { args: ["sh", "-c", ":"].map(OsString::from).into(), ..command };
        assert_eq!(run(&silent, &mut reader).expect("it runs").output_error, None);
        assert_eq!((ended.status.code(), ended.is_observed), (Some(3), false));
        assert_eq!((&reader.stdout[..4], &reader.stderr[..]), (&b"one\n"[..], &b"error\n"[..]));
    }
}
