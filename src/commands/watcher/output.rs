//! Captures what a command prints, in order, and prints it again for a replay.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::terminal::without_erased;
use crate::commands::key::locations;
use crate::commands::key::locations::Location;
use crate::commands::reasons::unrecordable::MAX_OUTPUT_BYTES;
use crate::memo::state::BaseDirs;
use crate::observe::{self, Channel};

/// The output captured so far.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Consecutive bytes on one stream.
    chunks: Vec<(Channel, Vec<u8>)>,
    /// The total bytes printed, including those dropped after the limit was exceeded.
    len: usize,
}

/// Recorded output: the bytes of standard output and error, and how they were interleaved.
#[derive(Debug, Default)]
pub(crate) struct Printed {
    pub(crate) streams: [Bytes; 2],
    pub(crate) pieces: Vec<Piece>,
}

/// The next bytes of one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece {
    is_error: bool,
    len: usize,
    /// Set if they are the path of this directory. A replay prints its own path instead.
    pub(crate) location: Option<Location>,
}

impl Output {
    /// Captures output. Once the limit is exceeded, drops everything and returns `false`.
    pub(crate) fn capture(&mut self, channel: Channel, bytes: &[u8]) -> bool {
        self.len += bytes.len();
        if self.len > MAX_OUTPUT_BYTES {
            self.chunks = Vec::new();
        } else if let Some((_, last)) = self.chunks.last_mut().filter(|last| last.0 == channel) {
            last.extend_from_slice(bytes);
        } else {
            self.chunks.push((channel, bytes.to_owned()));
        }
        self.len <= MAX_OUTPUT_BYTES
    }

    /// Whether anything went to standard output, as all does where both streams are one.
    pub(super) fn has_stdout(&self) -> bool {
        self.chunks.iter().any(|(channel, _)| *channel == Channel::Stdout)
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.chunks.iter().flat_map(|(_, bytes)| bytes.split_inclusive(|byte| *byte == b'\n'))
    }

    /// `is_tidied` says for stdout and stderr whether erased text is left out.
    pub(crate) fn finish(self, dirs: &BaseDirs, is_tidied: [bool; 2]) -> Printed {
        let (mut streams, mut pieces) = ([Vec::new(), Vec::new()], Vec::new());
        for (channel, bytes) in self.chunks {
            let is_error = channel == Channel::Stderr;
            let bytes =
                if is_tidied[usize::from(is_error)] { without_erased(bytes) } else { bytes };
            for (range, location) in locations::split(&bytes, dirs) {
                pieces.push(Piece { is_error, len: range.len(), location });
            }
            streams[usize::from(is_error)].extend(bytes);
        }
        Printed { streams: streams.map(Bytes::from), pieces }
    }
}

impl Printed {
    /// Each piece with its bytes, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Piece, Bytes)> {
        let mut rest = self.streams.clone();
        self.pieces.iter().map(move |piece| {
            let rest = &mut rest[usize::from(piece.is_error)];
            (*piece, rest.split_to(piece.len.min(rest.len())))
        })
    }

    /// Prints it to this process's own streams.
    pub(crate) fn print(&self, dirs: &BaseDirs) -> io::Result<()> {
        self.chunks(dirs)
            .iter()
            .try_for_each(|(channel, bytes)| observe::write_output(*channel, bytes))
    }

    /// What [`Self::print`] would write to standard output and error.
    pub(crate) fn to_streams(&self, dirs: &BaseDirs) -> [Vec<u8>; 2] {
        let mut streams = [Vec::new(), Vec::new()];
        for (channel, bytes) in self.chunks(dirs) {
            streams[usize::from(channel == Channel::Stderr)].extend(bytes);
        }
        streams
    }

    /// The output with the paths of these directories.
    pub(crate) fn chunks(&self, dirs: &BaseDirs) -> Vec<(Channel, Vec<u8>)> {
        let mut output = Output::default();
        for (piece, bytes) in self.iter() {
            let channel = if piece.is_error { Channel::Stderr } else { Channel::Stdout };
            let bytes = piece.location.and_then(|it| it.path(dirs)).unwrap_or(&bytes);
            match output.chunks.last_mut() {
                Some((last, chunk)) if *last == channel => chunk.extend(bytes),
                _ => output.chunks.push((channel, bytes.to_owned())),
            }
        }
        output.chunks
    }
}
