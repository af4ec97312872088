//! Runs a command as a child process and reports, in order, which paths its process tree accesses
//! and changes. [`crate::commands`] derives the command's inputs and outputs from these events,
//! in order to cache its result.
//!
//! On Linux, seccomp user notification suspends a process at every system call that names a path or
//! reaches another process. The call is reported to an [`EventSink`] and then performed unchanged,
//! so the command behaves as it would unobserved. Only `io_uring` is refused, because it bypasses
//! seccomp. Processes with signal handlers are also traced, because a signal would make a suspended
//! call fail. On other systems the command just runs, and only its output is reported.

#![cfg_attr(
    not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))),
    expect(dead_code, reason = "the fallback reports only output")
)]

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
#[expect(clippy::disallowed_methods, reason = "the grace period for background processes")]
#[path = "linux/mod.rs"]
mod system;
#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
#[path = "plain.rs"]
mod system;
// The fallback is unused on Linux, but is tested there.
#[cfg(all(test, target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
#[expect(dead_code, reason = "only running a command is tested")]
mod plain;

mod streams;

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::AtomicBool;

use serde::{Deserialize, Serialize};

pub(crate) use self::streams::{write_all, write_output};
pub(crate) use self::system::WriteWatch;

/// Whether observation is implemented for this target. A sandbox may still forbid it at run time:
/// see [`obstacle`].
pub(crate) const IS_POSSIBLE: bool =
    cfg!(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")));

/// `argv[0]` of a stand-in. The program's path and its own arguments follow.
pub(crate) const STAND_IN_NAME: &str = "evalmesh-stand-in";

/// What to run.
pub(crate) struct Command {
    /// The executable, already looked up on the `PATH`.
    pub(crate) program: PathBuf,
    /// The arguments, including `argv[0]`.
    pub(crate) args: Vec<OsString>,
    /// All environment variables.
    pub(crate) env: Vec<(OsString, OsString)>,
    /// The working directory, as an absolute path.
    pub(crate) cwd: PathBuf,
    /// Whether [`is_empty_input`] held for standard input. The command may then read it and still
    /// be cached, so this must be part of the cache key.
    pub(crate) has_empty_stdin: bool,
    /// Whether it gets a pipe in place of an output file that is open for appending. Otherwise its
    /// output cannot be told from that of others.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "it always gets pipes"))]
    pub(crate) pipes_appended_output: bool,
}

impl Command {
    /// The path to execute, once the directory is `cwd`; see [`spelled_program`].
    fn spelled_program(&self) -> PathBuf {
        let name = self.args.first().map_or(self.program.as_os_str(), OsString::as_os_str);
        let path = self.env.iter().find(|(name, _)| name == "PATH").map(|(_, it)| it.as_os_str());
        spelled_program(&self.program, name, path, &self.cwd)
    }
}

/// The path by which a shell in `cwd` would execute `program`, which `name` stands for on the
/// `search_path`. It may be relative. The kernel gives this path to a script as `$0`.
pub(crate) fn spelled_program(
    program: &Path,
    name: &OsStr,
    search_path: Option<&OsStr>,
    cwd: &Path,
) -> PathBuf {
    let program = cwd.join(program);
    let candidates = if name.as_encoded_bytes().contains(&b'/') {
        vec![PathBuf::from(name)]
    } else {
        let dirs = search_path.into_iter().flat_map(std::env::split_paths);
        dirs.map(|dir| if dir == Path::new("") { Path::new(".") } else { &dir }.join(name))
            .collect()
    };
    candidates.into_iter().find(|it| cwd.join(it) == program).unwrap_or(program)
}

/// A process of the command, from its `fork` or from one of its `exec`s to the next.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    /// The number of the process that forked it or, after an `exec`, its own previous number.
    /// `None` for the first process, and for an orphan whose parent is not known.
    pub(crate) parent: Option<usize>,
    /// What it has executed. `None` after a `fork`: it still runs the program of its parent.
    pub(crate) program: Option<Program>,
    pub(crate) pid: u32,
}

/// What a successful `exec` has started.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    /// The id of its process, which is suspended while it is announced.
    pub(crate) pid: u32,
    /// The file as passed to `exec`: absolute, with its symlinks unresolved. It may be a script.
    pub(crate) path: PathBuf,
    /// The binary that runs, without symlinks. For a script, this is its interpreter.
    pub(crate) executable: PathBuf,
    /// The arguments after `exec`, including `argv[0]`. For a script, the interpreter comes first.
    pub(crate) args: Vec<OsString>,
    /// All environment variables.
    pub(crate) env: Vec<(OsString, OsString)>,
    /// The directory in which it starts, if that is known.
    pub(crate) cwd: Option<PathBuf>,
}

/// A read-only access to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Access {
    /// Queries existence or metadata, following symlinks (`stat`, `access`).
    Stat,
    /// Queries metadata without following a final symlink (`lstat`).
    LinkStat,
    /// A `Stat` that also depends on whether it may write there: `access` with `W_OK`, or making a
    /// file without a name in a directory (`O_TMPFILE`).
    Writability,
    /// Opens it for reading.
    Read,
    /// Executes it, directly or as the interpreter or dynamic loader of another program.
    Execute,
    /// Lists a directory.
    List,
    /// Reads the target of a symlink.
    ReadLink,
    /// Reads or lists extended attributes, following symlinks.
    Attributes,
    /// Reads or lists extended attributes without following a final symlink.
    LinkAttributes,
}

/// An attempt to change a path. It is reported beforehand, so it may still fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change<'a> {
    /// Opens a file with `O_TRUNC`: its old content cannot matter.
    Truncate,
    /// Creates a file (`O_EXCL`), symlink, FIFO or socket. Fails if the path exists, even as a
    /// dangling symlink.
    CreateNew,
    /// Opens a file for writing without truncating it: its old content matters.
    Write,
    /// Creates a directory. Fails if the path exists.
    CreateDir,
    /// Removes anything but a directory. Does not follow a symlink.
    Remove,
    /// Removes an empty directory.
    RemoveDir,
    /// Moves it to another path, and replaces what is there. Does not follow symlinks.
    Rename {
        /// The new path.
        to: &'a Path,
    },
    /// Creates a hard link at this path. Fails if the path exists.
    Link {
        /// The existing path.
        from: &'a Path,
    },
    /// Changes the permissions, owner or extended attributes of what is there.
    SetAttributes,
    /// Changes the access or modification time of what is there.
    SetTimes,
    /// Changes the owner, attributes or times of a symlink itself.
    SetOfLink,
}

/// An action whose influence on the command's result cannot be expressed as accesses to paths.
/// It keeps the result from being cached. In the `Display` texts, "it" is the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Untracked {
    /// A connection to another machine, or to a server here that is not part of the command.
    Network,
    /// A Unix socket of a process that is not part of the command, such as a database or Docker.
    Socket,
    /// Shared memory, semaphores or message queues that other processes can reach.
    SharedMemory,
    /// Namespaces, mounts or `chroot`, after which paths no longer mean what they mean to us.
    Namespaces,
    /// The terminal was opened directly.
    Terminal,
    /// The name of standard input was asked for, its terminal was opened by that name, or the
    /// output's terminal was configured. Reads of the new descriptor are reported only if the
    /// process waits for them with `epoll`.
    TerminalSetup,
    /// Standard input was read, or it changed while the command ran.
    StandardInput,
    /// An inherited descriptor other than the standard streams was used or named, as with `>&3`
    /// or `<(..)`, or was found to be missing.
    Descriptor,
    /// Output went to a file from which it cannot be read back reliably, as with `>>`.
    SharedOutput,
    /// A device whose content is not known, or a change to the settings of the kernel.
    Device,
    /// Processes that are not part of the command were inspected, traced or signalled.
    Processes,
    /// A system call that is unknown or unsupported, or whose arguments could not be read.
    Unreadable,
    /// A setuid program or one with file capabilities. It gains its privileges only when
    /// unobserved.
    Setuid,
    /// The current process asked for `io_uring`, and was refused. Most programs do without it.
    IoUring,
    /// A 32-bit program, or one for another CPU architecture.
    ForeignArch,
    /// A signal from outside reached the run, whether or not the command survived it.
    Signal,
    /// Output could not be passed on, or went where that cannot be checked.
    OutputFailed,
    /// A signal made a call fail with `EINTR` while it waited for us. Unobserved, it would not.
    InterruptedCall,
    /// A port that the command chose. Binding it fails while another process has it, and shortly
    /// afterwards, so only a success can be cached.
    FixedPort,
    /// A tracer that takes its calls from a seccomp filter, as `strace --seccomp-bpf` and `proot`
    /// do. The kernel prefers our filter, so the tracer misses the calls that we intercept.
    SeccompTracer,
}

/// An output stream of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Channel {
    /// Standard output. Also standard error, if both lead to the same file, as after `2>&1`.
    Stdout,
    /// Standard error.
    Stderr,
}

/// Receives the events of a running command. A thread whose system call is being reported stays
/// suspended until the method returns.
///
/// Paths are absolute, and their symlinks are not resolved. A system call is reported before it is
/// performed, even if it is going to fail. Implementations must not open a FIFO: that could block
/// on the very process that is suspended.
///
/// Not reported are system information (`/sys`, most of `/proc`), devices such as `/dev/null`, and
/// communication among the command's own processes.
pub(crate) trait EventSink {
    /// Announces a process before its first event. Processes are numbered from 0 in this order,
    /// and threads share the number of their process. A process or program is missed if neither it
    /// nor a descendant makes an intercepted call.
    fn on_process(&mut self, process: Process);
    /// Names the process that causes the following events.
    fn set_current_process(&mut self, number: usize);
    /// Whether events are still wanted. If not, calls are resumed without decoding. Processes are
    /// still announced, and whatever means that observing changes the command is still reported:
    /// [`Untracked::Setuid`], [`Untracked::IoUring`], [`Untracked::InterruptedCall`] and
    /// [`Untracked::SeccompTracer`].
    fn is_tracking(&self) -> bool;
    /// A process is about to access a path.
    fn on_access(&mut self, path: &Path, how: Access);
    /// A process is about to change what is at a path.
    fn on_change(&mut self, path: &Path, how: Change<'_>);
    /// A process did something that cannot be tracked. May be reported repeatedly.
    fn on_untracked(&mut self, what: Untracked);
    /// A process is about to open `/proc/cpuinfo`.
    fn on_processor_info(&mut self);
    /// A process has named `path` by going down from `turn`, where it began or which `..` led to.
    fn on_detour(&mut self, _turn: &Path, _path: &Path) {}
    /// A process changes its directory by an absolute path, as a shell does even for `cd ..`.
    fn on_absolute_directory(&mut self, _path: &Path) {}
    /// A process is about to read a file below `/proc/sys`, such as `vm/overcommit_memory`.
    fn on_kernel_setting(&mut self, _name: &str) {}
    /// A process asks for the size of a terminal: that of its output, or else that of its input.
    fn on_terminal_size(&mut self, _is_output: bool) {}
    /// A process signals or inspects the process with this number, or else uses a socket or a
    /// process group by which it may reach any other process of the command.
    fn on_contact(&mut self, _other: Option<usize>) {}
    /// A process uses a socket through which it reaches only the process with this number, or
    /// which is its own and has no address that another process could know beforehand.
    fn on_socket(&mut self, _owner: usize) {}
    /// A process takes, tests or releases a lock on a file.
    fn on_lock(&mut self, _path: &Path) {}
    /// Called a few times a second, also while the command is silent.
    fn on_tick(&mut self) {}
    /// Whether a stand-in should run in place of the program that was just announced. It is not
    /// asked where that is impossible, and the stand-in may fail to appear.
    fn wants_stand_in(&mut self) -> bool {
        false
    }
    /// The stand-in that was wanted for the current process does not come.
    fn on_no_stand_in(&mut self, _why: NoStandIn) {}
    /// Replies to the current process's [`ask_observer`]. From the `unwatched` descriptors, its
    /// program could get data without an event.
    fn on_message(&mut self, _message: &[u8], _unwatched: &[RawFd], _: Hold) -> Option<Vec<u8>> {
        None
    }
    /// Receives a copy of the command's output, which needs no forwarding. What went to a regular
    /// file arrives after the command has exited. Returns `false` if no more is wanted.
    fn on_output(&mut self, channel: Channel, bytes: &[u8]) -> bool;
}

/// How a command ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    /// Its exit status or signal.
    pub(crate) status: ExitStatus,
    /// Whether its system calls were reported. An enclosing sandbox can prevent that.
    pub(crate) is_observed: bool,
    /// Whether processes of the command are still running.
    pub(crate) left_running: bool,
    /// The first error in forwarding its output. The command may not have noticed it.
    pub(crate) output_error: Option<io::ErrorKind>,
}

/// What keeps this process from observing commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("observing needs Linux 5.5 or later")]
    OldKernel,
    #[error("/proc is missing, or belongs to another PID namespace")]
    ForeignProc,
    #[error("a debugger or tracer is attached")]
    Traced,
    #[error("this system cannot set a child subreaper")]
    NoSubreaper,
    #[error("another seccomp listener exists, as in WSL 2 with mirrored networking")]
    OtherListener,
    #[error("a sandbox refuses seccomp user notification")]
    Refused,
}

/// Why a process cannot be redirected to a stand-in. "It" is the program of that process.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoStandIn {
    #[error("parts need Linux on x86-64")]
    Platform,
    /// Another program that offers the command line may not know the name of a stand-in.
    #[error("the name of this executable does not begin with `evalmesh`")]
    Renamed,
    #[error("{0} is set, which would also change how evalmesh is loaded in its place")]
    LoaderVariable(String),
    #[error("its environment has two values of {0}")]
    RepeatedVariable(String),
    #[error("a debugger or tracer is attached to it")]
    Traced,
    #[error("it has another user, root directory or namespace")]
    OtherSurroundings,
    #[error("its resource limits are too tight for evalmesh to run in its place")]
    TightLimits,
    #[error("a process of the command has confined itself")]
    Sandbox,
    #[error("it is not started by the dynamic loader of glibc")]
    NoLoader,
    #[error("it cannot be redirected: {0}")]
    Failed(String),
}

/// What a [`WriteWatch`] has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Interference {
    /// Another process wrote or removed this path, after the command had changed it.
    Changed(PathBuf),
    /// The directory of this changed path cannot be watched.
    Unwatched(PathBuf),
    /// The kernel has dropped events.
    Overflow,
}

/// How a file may be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opened {
    AtAll,
    ForWriting,
}

/// `None` if the kernel and any enclosing sandbox let this process observe commands.
pub(crate) fn obstacle() -> Option<Obstacle> {
    system::obstacle()
}

/// Whether there is no [`obstacle`].
pub(crate) fn is_allowed() -> bool {
    obstacle().is_none()
}

/// Whether any process has this regular file open or mapped. `false` where that cannot be told: for
/// another user's file, and on network file systems.
pub(crate) fn is_open(path: &Path, how: Opened) -> bool {
    system::is_open(path, how)
}

/// The mount points of this process, each with whether it is a `tmpfs`; see `proc_mounts(5)`.
pub(crate) fn mounts() -> HashMap<PathBuf, bool> {
    let table = std::fs::read("/proc/self/mounts").unwrap_or_default();
    let parse = |line: &str| {
        let mut fields = line.split(' ').skip(1);
        let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
        let unescape = |path: String, (code, text)| path.replace(code, text);
        let path = escapes.into_iter().fold(fields.next()?.to_owned(), unescape);
        Some((path.into(), fields.next()? == "tmpfs"))
    };
    String::from_utf8_lossy(&table).lines().filter_map(parse).collect()
}

/// Whether the process with this id has not exited.
pub(crate) fn is_alive(pid: u32) -> bool {
    // Its state follows its name, which may have any character.
    let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    memchr::memrchr(b')', &stat).is_some_and(|end| stat.get(end + 2) != Some(&b'Z'))
}

/// Whether a process runs this program, so that the file cannot be opened for writing.
pub(crate) fn is_running(path: &Path) -> bool {
    system::is_running(path)
}

/// Fails if the programs that this process starts could not be redirected to stand-ins.
pub(crate) fn check_stand_ins() -> Result<(), NoStandIn> {
    system::check_stand_ins()
}

/// Whether the resource limits of this process let it be a stand-in.
pub(crate) fn has_room_for_stand_in() -> bool {
    system::has_room_for_stand_in(std::process::id())
}

/// Whether writes to stdout and stderr will work. What a program does otherwise is up to it.
pub(crate) fn can_pass_output_on() -> bool {
    let (stdout, stderr) = (io::stdout(), io::stderr());
    [stdout.as_fd(), stderr.as_fd()].into_iter().all(|it| system::can_capture(it).unwrap_or(false))
}

/// Whether this process is the leader of its process group.
pub(crate) fn leads_process_group() -> bool {
    system::leads_process_group()
}

/// The descriptors from 3 to 9 that a command with these variables would inherit, except those of a
/// jobserver. A write to one that is missing fails without an event.
pub(crate) fn low_descriptors(env: &[(OsString, OsString)]) -> Vec<RawFd> {
    system::low_descriptors(env)
}

/// Sends `SIGTERM` to all processes of the running command, except daemons. Returns whether it has
/// found any.
pub(crate) fn terminate_command() -> bool {
    system::terminate_command()
}

/// The signals that were ignored when this process started, as they then are for its commands. Bit
/// `n` stands for signal `n`.
pub(crate) fn ignored_signals() -> u32 {
    system::ignored_signals()
}

/// The same for the blocked signals.
pub(crate) fn blocked_signals() -> u32 {
    system::blocked_signals()
}

/// The flags of personality(2), which `setarch` sets and commands inherit. Usually 0.
pub(crate) fn personality() -> u32 {
    system::personality()
}

/// Whether something is mounted at a path, so that it cannot be replaced.
pub(crate) fn is_mount_point(path: &Path) -> bool {
    system::is_mount_point(path)
}

/// The id of the mount that has a path. `None` if the path is missing.
pub(crate) fn mount_of(path: &Path) -> Option<u64> {
    system::mount_of(path)
}

/// Does some work. A signal that would end this process meanwhile does so afterwards.
pub(crate) fn delay_signals(work: &mut dyn FnMut()) {
    system::delay_signals(work);
}

/// Whether a standard stream was closed when this process started, as after `>&-`.
pub(crate) fn was_closed(stream: BorrowedFd<'_>) -> bool {
    system::was_closed(stream.as_raw_fd())
}

/// Whether an input is known to be empty, like `/dev/null`.
pub(crate) fn is_empty_input(input: BorrowedFd<'_>) -> bool {
    system::is_empty_input(input)
}

/// Runs a command to its end. Fails if it could not be started.
pub(crate) fn run(command: &Command, sink: &mut dyn EventSink) -> io::Result<Ended> {
    system::run(command, sink)
}

/// Makes this process a *stand-in*, if it is observed. Its own calls are then not reported, until
/// it executes another program.
pub(crate) fn become_stand_in() {
    system::become_stand_in();
}

/// Undoes [`become_stand_in`].
pub(crate) fn resign_as_stand_in() {
    system::resign();
}

/// Keeps a stand-in within [`ask_observer`] until it is dropped. Other processes go on meanwhile.
pub(crate) struct Hold {
    _locked_mailbox: std::fs::File,
}

/// Sends a stand-in's message about its command to the observer's sink, and returns the reply.
pub(crate) fn ask_observer(command: &Command, message: Vec<u8>) -> Option<Vec<u8>> {
    system::ask(command, message)
}

/// Runs the command of a stand-in. Its calls go to the observer of this process, so `sink` gets
/// only its output, and what is untracked about its standard streams and signals.
pub(crate) fn stand_in_for(command: &Command, sink: &mut dyn EventSink) -> io::Result<Ended> {
    system::stand_in_for(command, sink)
}

/// Runs a command for a program that embeds evalmesh, and returns its standard output and error.
///
/// The command gets an empty standard input and no other descriptor, and this process gets no
/// signal handler. All processes of the command are killed once `is_cancelled` is set.
pub(crate) fn capture(
    command: &Command,
    is_cancelled: &AtomicBool,
    sink: &mut dyn EventSink,
) -> io::Result<(Ended, [Vec<u8>; 2])> {
    system::capture(command, is_cancelled, sink)
}

/// Lets an unobserved command inherit what Rust's runtime hides from this process: closed standard
/// streams, and an ignored `SIGPIPE`.
pub(crate) fn restore_startup_state(command: &mut std::process::Command) {
    system::restore_startup_state(command);
}

/// A variable that has two values. `getenv` finds the first and a shell the last, so only the
/// unchanged environment gives each program what it would have without evalmesh.
pub(crate) fn repeated_variable(env: &[(OsString, OsString)]) -> Option<&OsString> {
    let mut seen = std::collections::HashMap::with_capacity(env.len());
    let mut differing =
        env.iter().filter(|(name, value)| *seen.entry(name).or_insert(value) != value);
    differing.next().map(|(name, _)| name)
}

/// Ends this process with the signal that has ended a command. A shell stops a loop or script after
/// Ctrl-C only if its child died of the signal. Returns if that is not possible.
pub(crate) fn end_with_signal(signal: i32) {
    system::end_with_signal(signal);
}

impl std::fmt::Display for Untracked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Network => "it used the network",
            Self::Socket => "it talked to another process over a socket",
            Self::SharedMemory => "it used memory that is shared with other processes",
            Self::Namespaces => "it changed namespaces or mounts",
            Self::Terminal => "it opened the terminal",
            Self::TerminalSetup => "it set up the terminal",
            Self::StandardInput => "it may have read standard input",
            Self::Descriptor => "it used open files beside the standard streams",
            Self::SharedOutput => "its output was added to a file",
            Self::Device => "it used a device, or changed a setting of the kernel",
            Self::Processes => "it looked at other processes, or changed one",
            Self::Unreadable => "one of its calls could not be read, or is not understood",
            Self::Setuid => "it ran a program with more rights (setuid)",
            Self::SeccompTracer => "a tracer in it relies on seccomp, and may have missed calls",
            Self::IoUring => "it failed without io_uring",
            Self::ForeignArch => "it ran a program for another processor",
            Self::Signal => "a signal from outside reached it",
            Self::OutputFailed => "its output could not be passed on",
            Self::FixedPort => "it failed, and binds a fixed port, which may have been in use",
            Self::InterruptedCall => {
                "a signal interrupted one of its calls while that was observed"
            }
        })
    }
}
