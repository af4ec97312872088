//! The standard streams of a command, as far as they are in its key.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};

use crate::observe;

/// What a command can find out about its standard streams. It is part of the key because programs
/// adapt to it, for example with colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Streams {
    /// The file type bits of standard input (pipe, file, device), or 0 if they are unknown.
    pub(super) stdin_type: u32,
    /// Whether standard input will deliver nothing. Only then is a command that reads it cached.
    pub(crate) has_empty_stdin: bool,
    /// Whether stdout and stderr are the same file, as after `2>&1`.
    pub(super) is_merged: bool,
    /// Whether stdout and stderr are terminals.
    pub(super) terminals: [bool; 2],
    /// Whether they are closed, so that the command's writes fail.
    pub(super) closed: [bool; 2],
}

impl Streams {
    /// `/dev/null` and two pipes.
    pub(crate) const CAPTURED: Self = Self {
        stdin_type: CHARACTER_DEVICE,
        has_empty_stdin: true,
        is_merged: false,
        terminals: [false; 2],
        closed: [false; 2],
    };

    pub(crate) fn current() -> Self {
        let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
        let [stdin, stdout, stderr] = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
        let file_id = |fd| rustix::fs::fstat(fd).map_or((0, 0), |stat| (stat.st_dev, stat.st_ino));
        Self {
            stdin_type: stdin
                .try_clone_to_owned()
                .and_then(|fd| File::from(fd).metadata())
                .map_or(0, |metadata| metadata.mode() & FILE_TYPE_MASK),
            has_empty_stdin: observe::is_empty_input(stdin),
            is_merged: file_id(stdout) == file_id(stderr),
            terminals: [stdout, stderr].map(rustix::termios::isatty),
            closed: [stdout, stderr].map(observe::was_closed),
        }
    }

    /// Whether stdout and stderr are one terminal.
    pub(crate) fn is_one_terminal(self) -> bool {
        self.is_merged && self.terminals == [true; 2]
    }

    /// Whether both are open, and neither is a terminal.
    pub(crate) fn is_piped(self) -> bool {
        self.terminals == [false; 2] && self.closed == [false; 2]
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        let flags = [
            self.has_empty_stdin,
            self.is_merged,
            self.terminals[0],
            self.terminals[1],
            self.closed[0],
            self.closed[1],
        ];
        [&self.stdin_type.to_le_bytes()[..], &flags.map(u8::from)].concat()
    }
}

/// `S_IFMT`: the file type bits of a mode.
const FILE_TYPE_MASK: u32 = 0o170_000;
/// `S_IFCHR`.
const CHARACTER_DEVICE: u32 = 0o20_000;
