//! The output of a running evaluation, which any number of readers read by position.
//!
//! For a wasm program these bytes are the only copy, and become its reply. So a stream costs a node
//! no memory beyond the boundaries of its chunks, however slow its readers are.
//!
//! Invariant: a chunk that was read never changes.

use std::time::Duration;

use bytes::Bytes;

use super::limits::{CHUNK_BYTES, MAX_FRAME_BYTES, MAX_FRAMES_IN_FLIGHT, Meter};
use super::protocol::{Batch, Cursor, Outcome, Piece, RunName};
use super::replay::Timeline;
use super::{CHANNELS, Channel, Fault, Limit, Limits, Stats};

#[derive(Debug)]
pub(crate) struct Spool {
    run: RunName,
    buffers: [Buffer; CHANNELS],
    chunks: Vec<Mark>,
    /// How many of `chunks` were read.
    read: usize,
    meter: Meter,
    /// The limit that has ended `chunks`.
    exceeded: Option<Limit>,
    /// Whether the reply is made of these bytes, so that those beyond the limits are kept too.
    is_reserved: bool,
    /// See [`Batch::is_seeded`].
    pub(crate) is_seeded: bool,
    /// An injected fault, and the number of reads that it still applies to.
    pub(crate) fault: Option<(Fault, u32)>,
}

#[derive(Debug)]
enum Buffer {
    Growing(Vec<u8>),
    Complete(Bytes),
}

impl Buffer {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Growing(bytes) => bytes,
            Self::Complete(bytes) => bytes,
        }
    }
}

/// Where a chunk is in the buffer of its channel.
#[derive(Debug, Clone, Copy)]
struct Mark {
    channel: Channel,
    start: usize,
    len: usize,
    at: Duration,
}

impl Spool {
    pub(crate) fn new(run: RunName, limits: Limits) -> Self {
        let limits = Limits { frame_bytes: limits.frame_bytes.min(MAX_FRAME_BYTES), ..limits };
        Self {
            run,
            buffers: std::array::from_fn(|_| Buffer::Growing(Vec::new())),
            chunks: Vec::new(),
            read: 0,
            meter: Meter::new(limits),
            exceeded: (limits.frames_in_flight == 0).then_some(Limit::FramesInFlight),
            is_reserved: false,
            is_seeded: false,
            fault: None,
        }
    }

    /// Makes the caller the only writer, whose reply is the [`Self::contents`]. Returns `false` if
    /// there has been another.
    #[cfg(any(feature = "wasm", test))]
    pub(crate) fn reserve(&mut self) -> bool {
        let is_unused = !self.is_reserved && self.chunks.is_empty();
        self.is_reserved |= is_unused;
        is_unused
    }

    /// As [`Self::write`], for a writer that has not reserved the spool.
    pub(crate) fn write_copy(&mut self, channel: Channel, bytes: &[u8], at: Duration) {
        if !self.is_reserved {
            self.write(channel, bytes, at);
        }
    }

    /// Appends to standard output or error.
    pub(crate) fn write(&mut self, channel: Channel, bytes: &[u8], at: Duration) {
        let size = CHUNK_BYTES.min(self.meter.limits.frame_bytes as usize).max(1);
        for part in bytes.chunks(size) {
            if self.exceeded.is_none() {
                let has_been_read = self.read == self.chunks.len();
                let open = self.chunks.last_mut().filter(|last| {
                    let is_recent = at.saturating_sub(last.at) < JOINING_TIME;
                    let fits = last.channel == channel && last.len + part.len() <= size;
                    !has_been_read && is_recent && fits
                });
                self.exceeded = match open {
                    Some(last) => self.meter.add_bytes(part.len()).map(|()| last.len += part.len()),
                    None => self.begin_chunk(channel, part.len(), at),
                }
                .err();
            }
            if self.exceeded.is_none() || self.is_reserved {
                self.append(channel, part);
            }
        }
    }

    /// Appends an item of a tool as a chunk of its own.
    pub(crate) fn add_item(&mut self, item: &[u8], at: Duration) -> Result<(), Limit> {
        self.exceeded.map_or(Ok(()), Err)?;
        self.begin_chunk(Channel::Item, item.len(), at)?;
        self.append(Channel::Item, item);
        Ok(())
    }

    /// Ends the chunks, because an item that is part of the answer did not fit.
    pub(crate) fn exceed(&mut self, limit: Limit) {
        self.exceeded = Some(limit);
    }

    fn begin_chunk(&mut self, channel: Channel, len: usize, at: Duration) -> Result<(), Limit> {
        self.meter.add_chunk(len, at)?;
        let start = self.buffers[channel as usize].as_slice().len();
        self.chunks.push(Mark { channel, start, len, at });
        Ok(())
    }

    fn append(&mut self, channel: Channel, bytes: &[u8]) {
        let buffer = &mut self.buffers[channel as usize];
        if let Buffer::Complete(complete) = buffer {
            *buffer = Buffer::Growing(complete.to_vec());
        }
        if let Buffer::Growing(buffer) = buffer {
            buffer.extend_from_slice(bytes);
        }
    }

    /// All that was written to a channel, without a copy.
    pub(crate) fn contents(&mut self, channel: Channel) -> Bytes {
        let buffer = &mut self.buffers[channel as usize];
        let bytes = match buffer {
            Buffer::Growing(bytes) => std::mem::take(bytes).into(),
            Buffer::Complete(bytes) => bytes.clone(),
        };
        *buffer = Buffer::Complete(bytes.clone());
        bytes
    }

    /// The chunks after a cursor, or `None` if there is nothing new.
    pub(crate) fn read(&mut self, cursor: &Cursor) -> Option<Outcome> {
        let first = if cursor.run == Some(self.run) { cursor.position } else { 0 };
        let start =
            usize::try_from(first).map_or(self.chunks.len(), |it| it.min(self.chunks.len()));
        // The reader of another run must learn that it is over.
        let is_of_other_run = cursor.run.is_some_and(|run| run != self.run);
        if start == self.chunks.len() && self.exceeded.is_none() && !is_of_other_run {
            return None;
        }
        let fault = self.take_fault();
        if fault == Some(Fault::Lost) {
            return Some(Outcome::Lost);
        }
        let credit = cursor.credit.min(self.meter.limits.frames_in_flight);
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        for mark in self.chunks[start..].iter().take(credit.min(MAX_FRAMES_IN_FLIGHT) as usize) {
            bytes += mark.len;
            if bytes > BATCH_BYTES && !pieces.is_empty() {
                break;
            }
            let buffer = self.buffers[mark.channel as usize].as_slice();
            let mut data = buffer[mark.start..][..mark.len].to_vec();
            if let (Some(Fault::Corrupt), Some(byte)) = (fault, data.first_mut()) {
                *byte ^= 1;
            }
            pieces.push(Piece { channel: mark.channel, at: mark.at, data: data.into() });
        }
        let end = start + pieces.len();
        self.read = self.read.max(end);
        let has_more = end < self.chunks.len();
        let (exceeded, is_seeded) = (self.exceeded.filter(|_| !has_more), self.is_seeded);
        Some(Outcome::Chunks(Batch { run: self.run, first, pieces, has_more, exceeded, is_seeded }))
    }

    fn take_fault(&mut self) -> Option<Fault> {
        let (fault, remaining) = self.fault.as_mut()?;
        *remaining = remaining.checked_sub(1)?;
        Some(*fault)
    }

    pub(crate) fn stats(&self, running_for: Duration) -> Stats {
        let Meter { chunks, bytes, .. } = self.meter;
        Stats { producer: self.run.node, running_for, chunks, bytes }
    }

    /// At most this many of the last bytes of all channels. Each item ends a line.
    pub(crate) fn tail(&self, max: usize) -> Vec<u8> {
        let mut reversed = Vec::new();
        for mark in self.chunks.iter().rev().take(max) {
            reversed.extend((mark.channel == Channel::Item).then_some(b'\n'));
            let chunk = &self.buffers[mark.channel as usize].as_slice()[mark.start..][..mark.len];
            reversed.extend(chunk.iter().rev().take(max.saturating_sub(reversed.len())));
        }
        reversed.into_iter().take(max).rev().collect()
    }

    /// Whether any reader has had a chunk.
    pub(crate) fn was_read(&self) -> bool {
        self.read > 0
    }

    pub(crate) fn timeline(&self) -> Timeline {
        Timeline(self.chunks.iter().map(|mark| (mark.channel, mark.len, mark.at)).collect())
    }

    /// The items of a tool, with their times.
    pub(crate) fn items(&mut self) -> Vec<(Bytes, Duration)> {
        let all = self.contents(Channel::Item);
        let items = self.chunks.iter().filter(|mark| mark.channel == Channel::Item);
        items.map(|mark| (all.slice(mark.start..mark.start + mark.len), mark.at)).collect()
    }
}

/// Writes that follow each other within this time are one chunk, unless that was read meanwhile.
const JOINING_TIME: Duration = Duration::from_millis(1);
/// The bytes in one response, unless its only chunk is larger. Many fit into the queue to a peer.
const BATCH_BYTES: usize = 256 * 1024;
