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
pub(crate) fn write_all(to: BorrowedFd<'_>, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(to, next_lines(bytes)) {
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

/// What to write next. Programs that share a pipe rely on each line being one write, which stays in
/// one piece only up to `PIPE_BUF`. So lines must not be merged into a longer write.
fn next_lines(bytes: &[u8]) -> &[u8] {
    let Some(atomic) = bytes.get(..libc::PIPE_BUF) else { return bytes };
    let end = memchr::memrchr(b'\n', atomic).or_else(|| memchr::memchr(b'\n', bytes));
    end.map_or(bytes, |end| &bytes[..=end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_has_whole_lines_and_is_long_only_for_a_long_line() {
        let lines = "0123456789\n".repeat(1000);
        assert_eq!(next_lines(lines.as_bytes()).len(), libc::PIPE_BUF / 11 * 11);
        let long = "x".repeat(5000) + "\n";
        assert_eq!(next_lines((long.clone() + &lines).as_bytes()), long.as_bytes());
        assert_eq!(next_lines(b"a\nb"), b"a\nb");
    }
}
