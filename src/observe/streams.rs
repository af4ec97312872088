//! Writes to this process's own standard output and error.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use super::Channel;

/// Writes all bytes to our own stream, without a buffer. Waits for a slow reader even if the stream
/// is non-blocking.
pub(crate) fn write_output(channel: Channel, bytes: &[u8]) -> io::Result<()> {
    let (stdout, stderr) = (io::stdout(), io::stderr());
    let to = if channel == Channel::Stdout { stdout.as_fd() } else { stderr.as_fd() };
    if !bytes.is_empty() && super::system::was_closed(to.as_raw_fd()) {
        return Err(Errno::BADF.into());
    }
    write_all(to, bytes)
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
