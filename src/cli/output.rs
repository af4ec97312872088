//! Writes to stdout.

use std::io;

use super::escape::printable;
use super::{Failure, exit};

/// Writes text to stdout, escaped by [`printable`].
pub(super) fn print_text(text: &str) -> Result<(), Failure> {
    print_bytes(printable(text).as_bytes())
}

/// Writes bytes to stdout unchanged. A closed pipe is not an error.
pub(super) fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    use io::Write;

    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::new(exit::FAILED, format!("cannot write to stdout: {error}"), None))
        }
        _ => Ok(()),
    }
}
