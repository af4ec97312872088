//! Writes data to stdout, and messages to stderr.

use std::io::{self, Write};

use comfy_table::{LineStyle, Table, presets};

use super::escape::printable;
use super::{Failure, exit};

/// Like `eprintln!`, but does not panic if stderr is closed, as after `2>&1 | head -1`.
macro_rules! note {
    ($($arguments:tt)*) => {{
        use std::io::Write as _;
        // There is nowhere to report a failure.
        let _ = writeln!(std::io::stderr(), $($arguments)*);
    }};
}
pub(super) use note;

/// Writes text to stdout. Control characters are escaped by [`printable`], because the text may
/// come from a program or a peer.
pub(super) fn print_text(text: &str) -> Result<(), Failure> {
    print_bytes(printable(text).as_bytes())
}

/// Writes bytes to stdout unchanged. A closed pipe is not an error.
pub(super) fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    print_if_open(bytes).map(drop)
}

/// As [`print_bytes`]. Returns `false` if nobody reads stdout any more.
pub(super) fn print_if_open(bytes: &[u8]) -> Result<bool, Failure> {
    match write_all(io::stdout().lock(), bytes) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::new(exit::FAILED, format!("cannot write to stdout: {error}"), None))
        }
        written => Ok(written.is_ok()),
    }
}

/// Writes a program's bytes to stderr unchanged.
pub(super) fn print_to_stderr(bytes: &[u8]) {
    // There is nowhere to report a failure.
    let _ = write_all(io::stderr().lock(), bytes);
}

/// Waits for a slow reader, also if another process has made the stream non-blocking.
#[cfg(unix)]
fn write_all(mut stream: impl Write + std::os::fd::AsFd, bytes: &[u8]) -> io::Result<()> {
    stream.flush()?;
    crate::observe::write_all(stream.as_fd(), bytes)
}

#[cfg(not(unix))]
fn write_all(mut stream: impl Write, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes)?;
    stream.flush()
}

/// A table with a rule below its header.
pub(super) fn new_table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    let rule = LineStyle::none().fill('─').junction('─');
    table.load_style(presets::NOTHING.header_separator(rule)).set_header(header);
    table
}
