//! Writes to this process's own standard output and error.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use super::Channel;

/// Writes all bytes to our own stream, without a buffer. Waits for a slow reader even if the stream
/// is non-blocking.
pub(crate) fn write_output(channel: Channel, bytes: &[u8]) -> io::Result<()> {
    match channel {
        Channel::Stdout => write_all(io::stdout().as_fd(), bytes),
        Channel::Stderr => write_all(io::stderr().as_fd(), bytes),
    }
}

/// Like [`write_output`], for any descriptor. Neither allocates nor locks.
pub(super) fn write_all(to: BorrowedFd<'_>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(to, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            // If the wait fails, the next write tells why.
            Err(Errno::AGAIN) => _ = poll(&mut [PollFd::new(&to, PollFlags::OUT)], None),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
