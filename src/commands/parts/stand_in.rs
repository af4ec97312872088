//! The process that stands in for a part. It holds the part's place among the command's processes:
//! its descriptors, signals and exit status. All decisions are the observer's.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use super::message::{Begin, Chunks, End, Message, Order, Terms};
use crate::commands::TIMEOUT_STATUS;
use crate::commands::key::identity::Identity;
use crate::commands::key::streams::Streams;
use crate::commands::reasons::unrecordable::MAX_OUTPUT_BYTES;
use crate::commands::timer::Timer;
use crate::observe::{
    self, Access, Change, Channel, Command, Ended, EventSink, Process, Untracked,
};

/// Replays or runs a program as a part of the command that observes this process. `None` means that
/// it has not run, and that the caller should execute it.
pub(crate) fn stand_in(
    program: PathBuf,
    line: &[OsString],
    withheld: &[OsString],
    terms: Terms,
) -> Option<io::Result<ExitStatus>> {
    let (command, streams) = take_place(&program, line, withheld)?;
    let argv = line.iter().map(|arg| arg.to_str().map(str::to_owned)).collect::<Option<_>>()?;
    let (env, cwd) = (command.env.clone(), command.cwd.clone());
    let identity = Identity::current();
    let is_leader = observe::leads_process_group();
    let descriptors = observe::low_descriptors(&env);
    let begin = Begin { program, argv, env, cwd, streams, identity, descriptors, is_leader, terms };
    let mut message = Message::Begin(Box::new(begin));
    loop {
        match postcard::from_bytes(&ask(&command, &message)?).ok()? {
            Order::Wait => message = Message::Resume,
            Order::Run => return run(&command, Some(Vec::new())).map(|(status, _)| status),
            Order::RunSuite(options) => return run_suite(command, &options),
            Order::RunAgain(_) => return None,
            Order::Print(chunks) => return Some(print(&chunks)),
            Order::Fail(reason) => {
                return Some(Err(io::Error::other(format!("cannot write its files: {reason}"))));
            }
        }
    }
}

/// Runs a nested command that has a `--timeout`, and so is no part. `timeout(1)` would move it to
/// another process group, which gets neither keys nor Ctrl-C. `None` as for [`stand_in`].
pub(crate) fn stand_in_with_timeout(
    program: &Path,
    line: &[OsString],
    withheld: &[OsString],
    timeout: Duration,
) -> Option<io::Result<ExitStatus>> {
    let (command, _) = take_place(program, line, withheld)?;
    let timer = Timer::start(timeout);
    let ended = observe::stand_in_for(&command, &mut Recorder { end: End::default(), len: 0 });
    let has_expired = timer.stop();
    match ended {
        // A wait status has the exit code in its second byte.
        Ok(_) if has_expired => Some(Ok(ExitStatus::from_raw(i32::from(TIMEOUT_STATUS) << 8))),
        Ok(ended) => Some(status_of(ended)),
        Err(error) => has_started(&error).then_some(Err(error)),
    }
}

/// Makes this process a stand-in, and describes the program. `None` if the program would notice.
fn take_place(
    program: &Path,
    line: &[OsString],
    withheld: &[OsString],
) -> Option<(Command, Streams)> {
    observe::become_stand_in();
    if !observe::has_room_for_stand_in() || !observe::can_pass_output_on() {
        return None;
    }
    let streams = Streams::current();
    let command = Command {
        program: program.to_owned(),
        args: line.to_vec(),
        env: std::env::vars_os().filter(|(name, _)| !withheld.contains(name)).collect(),
        cwd: std::env::current_dir().ok()?,
        has_empty_stdin: streams.has_empty_stdin,
        pipes_appended_output: false,
    };
    Some((command, streams))
}

fn ask(command: &Command, message: &Message) -> Option<Vec<u8>> {
    observe::ask_observer(command, postcard::to_vec(message).ok()?)
}

/// Runs a test runner, and once more if the observer asks for that.
fn run_suite(mut command: Command, options: &[OsString]) -> Option<io::Result<ExitStatus>> {
    command.args.splice(1..1, options.iter().cloned());
    let (status, order) = run(&command, None)?;
    let Some(Order::RunAgain(note)) = order else { return Some(status) };
    let _ = observe::write_output(Channel::Stderr, format!("evalmesh: {note}\n").as_bytes());
    run(&command, None).map(|(status, _)| status)
}

/// Runs the program, and keeps its output unless `output` is `None`. Also returns the observer's
/// reply to its end.
fn run(
    command: &Command,
    output: Option<Chunks>,
) -> Option<(io::Result<ExitStatus>, Option<Order>)> {
    let mut recorder = Recorder { end: End { output, ..End::default() }, len: 0 };
    let ended = match observe::stand_in_for(command, &mut recorder) {
        Ok(ended) => ended,
        Err(error) => return has_started(&error).then_some((Err(error), None)),
    };
    let crash = crate::commands::crash_status(ended.status);
    let reply = ask(
        command,
        &Message::End(End {
            code: ended.status.code().or(crash),
            has_crashed: crash.is_some(),
            left_running: ended.left_running,
            ..recorder.end
        }),
    );
    Some((status_of(ended), reply.and_then(|reply| postcard::from_bytes(&reply).ok())))
}

/// Only errors of the system come before the program has started.
fn has_started(error: &io::Error) -> bool {
    error.raw_os_error().is_none()
}

fn status_of(ended: Ended) -> io::Result<ExitStatus> {
    match ended.output_error {
        // The program wrote to a pipe of ours, and could not see the error.
        Some(error) if ended.status.success() && error != io::ErrorKind::BrokenPipe => {
            Err(cannot_print(&error.into()))
        }
        _ => Ok(ended.status),
    }
}

fn print(chunks: &Chunks) -> io::Result<ExitStatus> {
    match chunks.iter().try_for_each(|(to, bytes)| observe::write_output(*to, bytes)) {
        Ok(()) => Ok(ExitStatus::default()),
        // That would have ended the program.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(ExitStatus::from_raw(libc::SIGPIPE))
        }
        Err(error) => Err(cannot_print(&error)),
    }
}

fn cannot_print(error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot write its output: {error}"))
}

/// Collects what the observer cannot see.
struct Recorder {
    end: End,
    len: usize,
}

impl EventSink for Recorder {
    fn on_process(&mut self, _: Process) {}
    fn set_current_process(&mut self, _: usize) {}
    fn on_access(&mut self, _: &Path, _: Access) {}
    fn on_change(&mut self, _: &Path, _: Change<'_>) {}
    fn on_processor_info(&mut self) {}

    fn is_tracking(&self) -> bool {
        false
    }

    fn on_untracked(&mut self, what: Untracked) {
        if !self.end.untracked.contains(&what) {
            self.end.untracked.push(what);
        }
    }

    fn on_output(&mut self, channel: Channel, bytes: &[u8]) -> bool {
        self.len += bytes.len();
        self.end.output.take_if(|_| self.len > MAX_OUTPUT_BYTES);
        self.end.output.as_mut().map(|chunks| chunks.push((channel, bytes.to_owned()))).is_some()
    }
}
