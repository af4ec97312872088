//! Captures the standard output and error of a command whose file accesses the parent module
//! observes. "We" are the observing process.
//!
//! In place of each of our own ("real") streams, the command gets a pipe or pseudoterminal from
//! which we read. A regular file is passed to it directly and read back after it exits, because
//! programs such as `grep -r` must recognize their output file in order to skip it. So is
//! whatever else may refuse writes, such as `/dev/full`, so that the command sees the errors.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat, fstatvfs, makedev, tell as position};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Resource, getrlimit};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::supervisor::Relay;
use super::sys::{self, startup::was_closed};
use crate::observe::{Channel, EventSink, Untracked};

/// A file system with less room than this may have refused a write.
const MIN_FREE_BYTES: u64 = 1024 * 1024;

/// Our standard input, output and error.
pub(super) type Streams<'a> = [BorrowedFd<'a>; 3];

/// A pipe or terminal from which we read what the command writes.
pub(super) struct Captured {
    channel: Channel,
    read_end: OwnedFd,
    /// Our own stream, to which it is forwarded.
    real: OwnedFd,
    /// For a terminal, the local modes that it had when they were last looked at.
    modes: Option<LocalModes>,
}

impl Captured {
    /// Gives the real terminal the input modes that the command has set on this one. curses sets
    /// them through its output, and then reads keys from its input.
    pub(super) fn pass_on_input_modes(&mut self) {
        let Some(Ok(wanted)) = self.modes.map(|_| tcgetattr(&self.read_end)) else { return };
        if self.modes.replace(wanted.local_modes) != self.modes
            && let Ok(mut real) = tcgetattr(&self.real)
        {
            real.local_modes = wanted.local_modes;
            real.input_modes = wanted.input_modes;
            real.special_codes = wanted.special_codes;
            let _ = tcsetattr(&self.real, OptionalActions::Now, &real);
        }
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.read_end.as_fd()
    }

    pub(super) fn real(&self) -> BorrowedFd<'_> {
        self.real.as_fd()
    }

    /// Reads once. Returns the bytes and whether they are stdout or stderr, or `None` at EOF or on
    /// an error.
    pub(super) fn read<'a>(&self, buffer: &'a mut [u8]) -> Option<(Channel, &'a [u8])> {
        match rustix::io::retry_on_intr(|| rustix::io::read(&self.read_end, &mut *buffer)) {
            // A pseudoterminal signals EOF with `EIO`.
            Ok(0) | Err(_) => None,
            Ok(read) => Some((self.channel, &buffer[..read])),
        }
    }
}

/// The output streams of a command that is about to start. Each array is `[stdout, stderr]`. A
/// stream is either captured and relayed, or a file, or lost. A stderr that shares stdout is none.
pub(super) struct Outputs {
    /// The pipes and terminals from which we read.
    pub(super) captured: [Option<Captured>; 2],
    /// Duplicates of `captured`, paired with the real streams. The command's
    /// [supervisor](super::supervisor) process copies between them if background processes outlive
    /// us.
    pub(super) relays: [Option<Relay>; 2],
    /// What the command gets as standard output and error.
    pub(super) child_fds: [OwnedFd; 2],
    /// The files to which the command writes directly.
    pub(super) files: [Option<OutputFile>; 2],
    /// Whether a stream is passed on directly and cannot be read back.
    pub(super) is_lost: bool,
}

/// A file to which the command writes directly.
pub(super) struct OutputFile {
    channel: Channel,
    file: OwnedFd,
    /// The offset at which the command begins to write. `None` if the file is open for appending:
    /// then others may write to its end too.
    start: Option<u64>,
}

impl OutputFile {
    /// Returns `None` unless `real` is a regular file.
    fn new(channel: Channel, real: BorrowedFd<'_>) -> io::Result<Option<Self>> {
        if FileType::from_raw_mode(fstat(real)?.st_mode) != FileType::RegularFile {
            return Ok(None);
        }
        let is_append = fcntl_getfl(real)?.contains(OFlags::APPEND);
        let start = (!is_append).then(|| position(real)).transpose()?;
        Ok(Some(Self { channel, file: real.try_clone_to_owned()?, start }))
    }

    /// Reads back what the exited command wrote and passes it to `sink`. Reports
    /// [`Untracked::SharedOutput`] if its output cannot be told from the rest of the file, which
    /// keeps the command's result from being cached.
    pub(super) fn read_back(&self, sink: &mut dyn EventSink) {
        let Some(mut offset) = self.start else {
            return sink.on_untracked(Untracked::SharedOutput);
        };
        // Our descriptor may be for writing only, so the file is opened again to read it.
        let file = File::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        // The command shares our descriptor's file offset, which therefore marks where it stopped.
        let (Ok(file), Ok(end)) = (file, position(&self.file)) else {
            return sink.on_untracked(Untracked::SharedOutput);
        };
        if self.may_be_cut_short(end) {
            return sink.on_untracked(Untracked::OutputFailed);
        }
        // If that is not the end of the file, the command seeked back or another process wrote too.
        let stopped_at_eof = file.metadata().is_ok_and(|metadata| metadata.len() == end);
        let mut buffer = vec![0; 64 * 1024];
        while stopped_at_eof && offset < end {
            let len = usize::try_from(end - offset).unwrap_or(usize::MAX).min(buffer.len());
            let read = file.read_at(&mut buffer[..len], offset).unwrap_or(0);
            if read == 0 {
                break;
            }
            // This returns false if the rest is not wanted.
            if !sink.on_output(self.channel, &buffer[..read]) {
                return;
            }
            offset += read as u64;
        }
        if !stopped_at_eof || offset < end {
            sink.on_untracked(Untracked::SharedOutput);
        }
    }

    /// Whether the file, which ends at `end`, has reached a limit. The writes are not seen.
    fn may_be_cut_short(&self, end: u64) -> bool {
        // Some file systems report no sizes at all.
        let is_full = fstatvfs(&self.file).is_ok_and(|it| {
            let total = it.f_blocks.saturating_mul(it.f_frsize);
            total > 0 && it.f_bavail.saturating_mul(it.f_frsize) < MIN_FREE_BYTES.min(total / 16)
        });
        is_full || getrlimit(Resource::Fsize).current.is_some_and(|limit| end >= limit)
    }
}

impl Outputs {
    /// Opens what the command gets in place of our standard output and error. If both are the same
    /// file, pipe or terminal, it gets one for both: this keeps the order of what it writes. Files
    /// that `are_shared` with other writers cannot be read back, so they get a pipe too.
    pub(super) fn open(
        [_, stdout, stderr]: Streams<'_>,
        are_shared: bool,
        pipes_appended: bool,
    ) -> io::Result<Self> {
        let out = Stream::open(Channel::Stdout, stdout, are_shared, pipes_appended)?;
        let err = if is_same_file(stdout, stderr) && !out.is_lost && can_capture(stderr)? {
            Stream::direct(out.child_fd.as_fd())?
        } else {
            Stream::open(Channel::Stderr, stderr, are_shared, pipes_appended)?
        };
        Ok(Self {
            is_lost: out.is_lost || err.is_lost,
            captured: [out.captured, err.captured],
            relays: [out.relay, err.relay],
            child_fds: [out.child_fd, err.child_fd],
            files: [out.file, err.file],
        })
    }
}

/// One of the two [`Outputs`], with the same fields.
struct Stream {
    captured: Option<Captured>,
    relay: Option<Relay>,
    child_fd: OwnedFd,
    file: Option<OutputFile>,
    is_lost: bool,
}

impl Stream {
    fn open(
        channel: Channel,
        real: BorrowedFd<'_>,
        is_shared: bool,
        pipes_appended: bool,
    ) -> io::Result<Self> {
        if !can_capture(real)? {
            return Ok(Self { is_lost: true, ..Self::direct(real)? });
        }
        if !is_shared
            && let Some(file) = OutputFile::new(channel, real)?
            && (file.start.is_some() || !pipes_appended)
        {
            return Ok(Self { file: Some(file), ..Self::direct(real)? });
        }
        let (relay, child_fd) = open_capture(real, is_shared)?;
        let modes = tcgetattr(&relay.from).ok().map(|it| it.local_modes);
        let captured = Captured {
            channel,
            read_end: relay.from.try_clone()?,
            real: relay.to.try_clone()?,
            modes,
        };
        Ok(Self {
            captured: Some(captured),
            relay: Some(relay),
            child_fd,
            file: None,
            is_lost: false,
        })
    }

    fn direct(to: BorrowedFd<'_>) -> io::Result<Self> {
        let child_fd = to.try_clone_to_owned()?;
        Ok(Self { captured: None, relay: None, child_fd, file: None, is_lost: false })
    }
}

/// Whether a stream can be written to, and is a file, pipe, socket, terminal or `/dev/null`.
pub(in crate::observe) fn can_capture(real: BorrowedFd<'_>) -> io::Result<bool> {
    let stat = fstat(real)?;
    let is_known = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile | FileType::Fifo | FileType::Socket => true,
        FileType::CharacterDevice => real.is_terminal() || stat.st_rdev == makedev(1, 3),
        _ => false,
    };
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    // Even without requested events, `poll` tells that the reader is gone.
    let is_broken = poll(&mut [PollFd::new(&real, PollFlags::empty())], Some(&no_wait)) == Ok(1);
    let is_writable = fcntl_getfl(real)?.intersects(OFlags::WRONLY | OFlags::RDWR);
    Ok(is_known && is_writable && !is_broken && !was_closed(real.as_raw_fd()))
}

fn is_same_file(one: BorrowedFd<'_>, other: BorrowedFd<'_>) -> bool {
    let file = |fd| fstat(fd).map(|file| (file.st_dev, file.st_ino));
    matches!((file(one), file(other)), (Ok(one), Ok(other)) if one == other)
}

/// Opens a pseudoterminal if `real` is a terminal, otherwise a pipe. Returns our end, paired with
/// `real` in a `Relay`, and the command's end.
fn open_capture(real: BorrowedFd<'_>, is_of_stand_in: bool) -> io::Result<(Relay, OwnedFd)> {
    let is_terminal = real.is_terminal();
    let (from, child_fd) = if is_terminal {
        sys::open_pty_like(real)?
    } else if is_of_stand_in && FileType::from_raw_mode(fstat(real)?.st_mode) == FileType::Socket {
        // Node gives its children sockets. Unlike a pipe, these cannot be opened as `/dev/stderr`.
        let (ours, theirs) = UnixStream::pair()?;
        (ours.into(), theirs.into())
    } else {
        pipe_with(PipeFlags::CLOEXEC)?
    };
    Ok((Relay { from, to: real.try_clone_to_owned()?, is_terminal }, child_fd))
}
