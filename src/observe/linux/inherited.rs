//! The open files that an observed command inherits: standard streams, terminals and extra
//! descriptors.
//!
//! This process, the *observer*, records which files a command reads, so that its result can be
//! reused while they are unchanged. Data that arrives through an inherited descriptor cannot be
//! checked for changes in that way. The observer uses [`InheritedFiles`] to recognize such reads,
//! which keep the command's result from being cached.

use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::output::Streams;
use super::process::read_proc_link;
use crate::observe::Command;

/// Files that were open before the command started. Each is identified by its *name*: the target of
/// its link in `/proc/PID/fd`, such as `/dev/pts/0` or `pipe:[123]`, which survives `dup` and
/// `fork`.
#[derive(Debug, Default)]
pub(super) struct InheritedFiles {
    /// The name and descriptor of standard input, unless it is `/dev/null`.
    stdin: Option<(Vec<u8>, OwnedFd)>,
    /// Files whose descriptors are named in an argument, as `/dev/fd/3`.
    in_arguments: Vec<Vec<u8>>,
    /// Our own standard streams that are terminals.
    terminals: Vec<Vec<u8>>,
    /// Whether this process has a terminal, so that `/dev/tty` can be opened.
    has_controlling_terminal: bool,
    /// What the command gets as standard output and error. See [`super::output`].
    outputs: Vec<Vec<u8>>,
}

impl InheritedFiles {
    /// `streams` are our own standard input, output and error. The command shares the first, and
    /// gets `outputs` in place of the other two.
    pub(super) fn new(command: &Command, streams: Streams<'_>, outputs: &[OwnedFd]) -> Self {
        let name = |fd: RawFd| read_proc_link(std::process::id(), &format!("fd/{fd}")).ok();
        let terminals = streams.iter().filter(|stream| stream.is_terminal());
        let stdin = name(streams[0].as_raw_fd()).filter(|name| name != b"/dev/null");
        Self {
            // Ignoring a failed `dup` is safe: spawning duplicates stdin too, and fails as well.
            stdin: stdin.zip(streams[0].try_clone_to_owned().ok()),
            in_arguments: named_descriptors(command).filter_map(name).collect(),
            terminals: terminals.filter_map(|stream| name(stream.as_raw_fd())).collect(),
            has_controlling_terminal: File::open("/dev/tty").is_ok(),
            outputs: outputs.iter().filter_map(|output| name(output.as_raw_fd())).collect(),
        }
    }

    /// Whether reads of standard input have to be observed.
    pub(super) fn has_stdin(&self) -> bool {
        self.stdin.is_some()
    }

    /// Whether `name` is standard input and may still deliver data. Must be called before the
    /// command's read, which could drain it.
    pub(super) fn is_live_stdin(&self, name: &[u8]) -> bool {
        let Some((stdin, fd)) = &self.stdin else { return false };
        stdin == name && !is_at_eof(fd)
    }

    /// Whether `name` is a file that an argument names by its descriptor.
    pub(super) fn is_named_in_arguments(&self, name: &[u8]) -> bool {
        self.in_arguments.iter().any(|other| other == name)
    }

    pub(super) fn has_controlling_terminal(&self) -> bool {
        self.has_controlling_terminal
    }

    /// Whether `name` is what the command got as standard output or error.
    pub(super) fn is_output(&self, name: &[u8]) -> bool {
        self.outputs.iter().any(|output| output == name)
    }

    /// Whether `name` is a terminal that is one of our own standard streams.
    pub(super) fn is_terminal(&self, name: &[u8]) -> bool {
        self.terminals.iter().any(|terminal| terminal == name)
    }
}

/// Whether a pipe or socket is empty and nobody can write to it any more.
fn is_at_eof(fd: &OwnedFd) -> bool {
    let mut ready = [PollFd::new(fd, PollFlags::IN)];
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut ready, Some(&no_wait)).is_ok()
        && ready[0].revents().contains(PollFlags::HUP)
        && rustix::io::ioctl_fionread(fd).is_ok_and(|waiting| waiting == 0)
}

/// The descriptors above 2 that the command inherits: those named in an argument, as with the
/// shell's `<(..)`, and those of `make`'s jobserver. All others are closed, because their contents
/// could change the result unnoticed.
pub(super) fn extra_fds(command: &Command) -> Vec<RawFd> {
    let variables =
        command.env.iter().filter(|(name, _)| name == "MAKEFLAGS" || name == "CARGO_MAKEFLAGS");
    let flags = variables.filter_map(|(_, value)| value.to_str());
    // The jobserver is a pipe, given by its two ends: `--jobserver-auth=3,4`.
    let pairs = flags.flat_map(|flags| flags.split(' ')).filter_map(|flag| {
        flag.strip_prefix("--jobserver-auth=").or_else(|| flag.strip_prefix("--jobserver-fds="))
    });
    // A job server can also be `fifo:PATH`, which is opened by its name and needs no descriptor.
    let job_server = pairs.flat_map(|pair| pair.split(',')).filter_map(|fd| fd.parse().ok());
    job_server.chain(named_descriptors(command)).filter(|fd| *fd > libc::STDERR_FILENO).collect()
}

/// The descriptors that arguments name, as in `/dev/fd/3`.
fn named_descriptors(command: &Command) -> impl Iterator<Item = RawFd> {
    let args = command.args.iter().skip(1).filter_map(|arg| arg.to_str());
    args.filter_map(|arg| arg.split_once("/dev/fd/")?.1.parse().ok())
}
