//! The open files that an observed command inherits: standard streams, terminals and extra
//! descriptors.
//!
//! This process, the *observer*, records which files a command reads, so that its result can be
//! reused while they are unchanged. Data that arrives through an inherited descriptor cannot be
//! checked for changes in that way. So a result is not cached if the command reads its standard
//! input, opens or configures a terminal, or uses or names another inherited descriptor. The
//! observer suspends the command at such calls, and asks [`InheritedFiles`] which file is meant.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::IsTerminal;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, Stat};

use super::filter::{Filter, MAX_DESCRIPTORS};
use super::output::Streams;
use super::sys::{self, startup::was_closed};
use crate::compact::CollectMap;
use crate::observe::Command;

/// Files that were open before the command started. Each is identified by its *name*: the target of
/// its link in `/proc/PID/fd`, such as `/dev/pts/0` or `pipe:[123]`, which survives `dup` and
/// `fork`.
#[derive(Debug, Default)]
pub(super) struct InheritedFiles {
    /// Standard input, unless it is known to be empty.
    stdin: Option<Vec<u8>>,
    /// Whether standard input is a file that has been read in part.
    has_stdin_offset: bool,
    /// The descriptors above 2, except those of a jobserver.
    descriptors: BTreeMap<RawFd, Vec<u8>>,
    /// The observer's standard streams that are terminals.
    terminals: Vec<Vec<u8>>,
    /// Whether the observer has a terminal, so that `/dev/tty` can be opened.
    has_controlling_terminal: bool,
    /// The pipes, pseudoterminals or files that capture the command's standard output and error.
    outputs: Vec<Vec<u8>>,
}

impl InheritedFiles {
    /// `streams` are the observer's standard input, output and error. The command shares the first,
    /// and gets `outputs` in place of the other two. An embedded command gets no other descriptor.
    pub(super) fn new(
        command: &Command,
        streams: Streams<'_>,
        outputs: &[OwnedFd],
        is_embedded: bool,
    ) -> Self {
        let terminals = streams.iter().filter(|stream| stream.is_terminal());
        Self {
            stdin: name_of(&streams[0]).filter(|_| !command.has_empty_stdin),
            has_stdin_offset: rustix::fs::tell(streams[0]).is_ok_and(|offset| offset != 0),
            descriptors: if is_embedded {
                BTreeMap::new()
            } else {
                extra_descriptors(&command.env)
            },
            terminals: terminals.filter_map(name_of).collect(),
            has_controlling_terminal: File::open("/dev/tty").is_ok(),
            outputs: outputs.iter().filter_map(name_of).collect(),
        }
    }

    /// The filter that intercepts the uses of these files.
    pub(super) fn filter(&self) -> Filter {
        let descriptors: Vec<_> = self.descriptors.keys().copied().collect();
        Filter::new(self.stdin.is_some(), &descriptors)
    }

    /// Whether there are more descriptors than the filter can watch.
    pub(super) fn has_too_many_descriptors(&self) -> bool {
        self.descriptors.len() > MAX_DESCRIPTORS
    }

    /// The name of an inherited descriptor above 2.
    pub(super) fn descriptor(&self, fd: RawFd) -> Option<&[u8]> {
        self.descriptors.get(&fd).map(Vec::as_slice)
    }

    pub(super) fn has_stdin_offset(&self) -> bool {
        self.has_stdin_offset
    }

    /// Whether `name` is standard input, and that is not known to be empty.
    pub(super) fn is_stdin(&self, name: &[u8]) -> bool {
        self.stdin.as_deref() == Some(name)
    }

    /// The path of the user's terminal, if one of the observer's standard streams is that.
    pub(super) fn terminal(&self) -> Option<&OsStr> {
        self.terminals.last().map(|name| OsStr::from_bytes(name))
    }

    pub(super) fn has_controlling_terminal(&self) -> bool {
        self.has_controlling_terminal
    }

    /// Whether `name` is what the command got as standard output or error.
    pub(super) fn is_output(&self, name: &[u8]) -> bool {
        self.outputs.iter().any(|output| output == name)
    }

    /// Whether `name` is a terminal that is one of the observer's standard streams.
    pub(super) fn is_terminal(&self, name: &[u8]) -> bool {
        self.terminals.iter().any(|terminal| terminal == name)
    }
}

/// How far an input has been read. If that differs after a command, the command may have read it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InputPosition {
    /// The offset in a regular file.
    offset: Option<u64>,
    /// The bytes that can be read without waiting.
    unread_bytes: Option<u64>,
    /// Whether a pipe or socket has lost its last writer.
    is_hung_up: bool,
}

impl InputPosition {
    /// `None` for a terminal, where the user may type ahead while a command runs.
    pub(super) fn of(input: BorrowedFd<'_>) -> Option<Self> {
        let mut ready = [PollFd::new(&input, PollFlags::IN)];
        let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
        // This comes first, so that no bytes can arrive after they were counted.
        let is_hung_up =
            poll(&mut ready, Some(&no_wait)).is_ok() && ready[0].revents().contains(PollFlags::HUP);
        (!input.is_terminal()).then(|| Self {
            offset: rustix::fs::tell(input).ok(),
            unread_bytes: rustix::io::ioctl_fionread(input).ok(),
            is_hung_up,
        })
    }
}

/// Whether an input has nothing to deliver: `/dev/null`, an empty file, or a drained pipe without a
/// writer.
pub(in crate::observe) fn is_empty_input(input: BorrowedFd<'_>) -> bool {
    // Reading a closed input is an error.
    let Some(name) = name_of(&input).filter(|_| !was_closed(input.as_raw_fd())) else {
        return false;
    };
    if !name.starts_with(b"/") {
        // Unlike a pipe with a path, this one cannot get a new writer.
        return InputPosition::of(input)
            .is_some_and(|it| it.is_hung_up && it.unread_bytes == Some(0));
    }
    // Files in `/proc` have the size 0 and content all the same, so try to read a byte.
    let is_file = |stat: Stat| FileType::from_raw_mode(stat.st_mode).is_file();
    name == b"/dev/null"
        || rustix::fs::fstat(input).is_ok_and(is_file)
            && rustix::io::pread(input, &mut [0], 0) == Ok(0)
}

/// The descriptors above 2 that this process has inherited itself.
pub(super) fn inheritable_fds() -> Vec<RawFd> {
    let open = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    open.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|fd| *fd > libc::STDERR_FILENO && sys::is_inheritable(*fd))
        .collect()
}

/// The descriptors from which a command of this process may get data, with their names. A file on
/// standard input has none, because a command can learn its size without being seen to read it.
pub(super) fn inputs_of(command: &Command) -> Vec<(RawFd, Vec<u8>)> {
    let stdin = std::io::stdin();
    let is_file =
        rustix::fs::fstat(&stdin).is_ok_and(|it| FileType::from_raw_mode(it.st_mode).is_file());
    let name = name_of(&stdin).filter(|_| !is_file).unwrap_or_default();
    let stdin = (!command.has_empty_stdin).then_some((0, name));
    stdin.into_iter().chain(extra_descriptors(&command.env)).collect()
}

/// See [`crate::observe::low_descriptors`].
pub(in crate::observe) fn low_descriptors(env: &[(OsString, OsString)]) -> Vec<RawFd> {
    // Shells can name no higher ones, and editors leave higher ones open by accident.
    // A look at a higher one would count as its use if this process is itself observed.
    descriptors_up_to(9, env).into_keys().collect()
}

/// The descriptors above 2 that the command inherits, with their names. Those of a jobserver are
/// left out: they only limit how many processes run at once.
fn extra_descriptors(env: &[(OsString, OsString)]) -> BTreeMap<RawFd, Vec<u8>> {
    descriptors_up_to(RawFd::MAX, env)
}

fn descriptors_up_to(last: RawFd, env: &[(OsString, OsString)]) -> BTreeMap<RawFd, Vec<u8>> {
    let variables = env.iter().filter(|(name, _)| name == "MAKEFLAGS" || name == "CARGO_MAKEFLAGS");
    let flags = variables.filter_map(|(_, value)| value.to_str());
    // The jobserver is a pipe, given by its two ends: `--jobserver-auth=3,4`.
    let pairs = flags.flat_map(|flags| flags.split(' ')).filter_map(|flag| {
        flag.strip_prefix("--jobserver-auth=").or_else(|| flag.strip_prefix("--jobserver-fds="))
    });
    // A job server can also be `fifo:PATH`, which is opened by its name and needs no descriptor.
    let job_server: Vec<RawFd> =
        pairs.flat_map(|pair| pair.split(',')).filter_map(|fd| fd.parse().ok()).collect();
    inheritable_fds()
        .into_iter()
        .filter(|fd| *fd <= last)
        .filter_map(|fd| Some((fd, name_of(&fd)?)))
        // The variables may have outlived the jobserver.
        .filter(|(fd, name)| !(job_server.contains(fd) && name.starts_with(b"pipe:")))
        .collect_map()
}

/// The descriptors above 2 that arguments name, as in `/dev/fd/3` or `/proc/self/fd/3`.
pub(super) fn named_descriptors(command: &Command) -> impl Iterator<Item = RawFd> {
    let args = command.args.iter().filter_map(|arg| arg.to_str());
    let after_prefix =
        args.flat_map(|arg| arg.split("/dev/fd/").skip(1).chain(arg.split("/self/fd/").skip(1)));
    let numbers = after_prefix.filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
    numbers.filter_map(|number| number.parse().ok()).filter(|fd| *fd > libc::STDERR_FILENO)
}

fn name_of(fd: &impl AsRawFd) -> Option<Vec<u8>> {
    let name = fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).ok()?;
    Some(name.into_os_string().into_encoded_bytes())
}
