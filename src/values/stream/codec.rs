//! Encodes the events of a stream as frames of bounded size.
//!
//! A frame is a version byte, 16 bytes that name the stream, its number as `u64` (little-endian), a
//! byte that is 1 in the last frame of an event, and a part of the event's postcard form.

use bytes::Bytes;

use super::limits::Meter;
use super::replay::{Replay, Timeline};
use super::{Chunk, Event, Limit, Limits, Metadata};
use crate::eval::Answer;
use crate::limits::MAX_PAYLOAD;

/// Why events cannot be encoded, or frames are not a stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The first event is not the start.
    #[error("the stream has no start")]
    MissingStart,
    /// A frame or chunk is missing, repeated or out of order.
    #[error("expected number {expected}, found {found}")]
    Gap {
        /// The number that should have come.
        expected: u64,
        /// The number that came.
        found: u64,
    },
    /// The frame is damaged or of another stream, or the event is a second start or after the end.
    #[error("the frame is not part of this stream")]
    ForeignFrame,
    /// The last event is not the end.
    #[error("the stream has no end")]
    MissingEnd,
    /// A limit was reached.
    #[error("the stream reached its limit on {0}")]
    LimitExceeded(Limit),
}

/// Turns the events of one stream into frames. A frame has a header of 26 bytes, and at most
/// [`Limits::frame_bytes`] more.
#[derive(Debug)]
pub struct Encoder {
    name: Name,
    frames: u64,
    order: Order,
}

impl Encoder {
    /// `name` tells this stream's frames from those of others.
    #[must_use]
    pub fn new(name: [u8; 16], limits: Limits) -> Self {
        Self { name, frames: 0, order: Order::new(limits) }
    }

    /// The frames of the next event.
    pub fn encode(&mut self, event: &Event) -> Result<Vec<Bytes>, CodecError> {
        let size = self.order.meter.limits.frame_bytes as usize;
        if size == 0 {
            return Err(CodecError::LimitExceeded(Limit::FrameBytes));
        }
        self.order.check(event)?;
        let body = postcard::to_vec(event).expect("plain values encode into memory");
        let last = self.frames + body.len().div_ceil(size) as u64 - 1;
        let frame = |(number, part): (u64, &[u8])| {
            let is_last = [u8::from(number == last)];
            [&[VERSION][..], &self.name, &number.to_le_bytes(), &is_last, part].concat().into()
        };
        let frames = (self.frames..).zip(body.chunks(size)).map(frame).collect();
        self.frames = last + 1;
        Ok(frames)
    }

    /// The frames of a whole stream that replays an answer.
    pub fn encode_answer(mut self, answer: &Answer) -> Result<Vec<Bytes>, CodecError> {
        let metadata = Metadata { id: Some(answer.id), kind: None, arguments: String::new() };
        let mut frames = self.encode(&Event::Started(metadata))?;
        let size = self.order.meter.limits.frame_bytes as usize;
        for mut piece in Replay::new(&answer.reply, Timeline::default()) {
            while !piece.data.is_empty() {
                // An item is never cut.
                let is_item = piece.channel == super::Channel::Item;
                let len = if is_item { piece.data.len() } else { piece.data.len().min(size) };
                let (sequence, data) = (self.order.meter.chunks, piece.data.split_to(len));
                let chunk = Chunk { sequence, channel: piece.channel, at: piece.at, data };
                frames.extend(self.encode(&Event::Chunk(chunk))?);
            }
        }
        frames.extend(self.encode(&Event::End(Ok(answer.clone())))?);
        Ok(frames)
    }
}

/// Turns the frames of one stream back into events.
#[derive(Debug)]
pub struct Decoder {
    name: Option<Name>,
    frames: u64,
    /// The parts of an event that is not complete yet.
    body: Vec<u8>,
    order: Order,
}

impl Decoder {
    /// A decoder for the stream that its first frame belongs to.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { name: None, frames: 0, body: Vec::new(), order: Order::new(limits) }
    }

    /// Takes the next frame, and returns an event if the frame completes one.
    pub fn decode(&mut self, frame: &[u8]) -> Result<Option<Event>, CodecError> {
        let (name, number, is_last, part) = split(frame).ok_or(CodecError::ForeignFrame)?;
        match self.name {
            None if number != 0 => return Err(CodecError::MissingStart),
            Some(known) if known != name || self.order.has_ended => {
                return Err(CodecError::ForeignFrame);
            }
            _ => expect_number(self.frames, number)?,
        }
        let limits = self.order.meter.limits;
        if part.len() as u64 > limits.frame_bytes.into() {
            return Err(CodecError::LimitExceeded(Limit::FrameBytes));
        }
        if (self.body.len() + part.len()) as u64 > limits.bytes.min(MAX_PAYLOAD) + END_OVERHEAD {
            return Err(CodecError::LimitExceeded(Limit::Bytes));
        }
        (self.name, self.frames) = (Some(name), number + 1);
        self.body.extend_from_slice(part);
        if !is_last {
            return Ok(None);
        }
        let body = std::mem::take(&mut self.body);
        let Ok((event, [])) = postcard::take_from_bytes(&body) else {
            return Err(CodecError::ForeignFrame);
        };
        self.order.check(&event)?;
        Ok(Some(event))
    }

    /// Checks that the stream has ended.
    pub fn finish(self) -> Result<(), CodecError> {
        if self.order.has_ended { Ok(()) } else { Err(CodecError::MissingEnd) }
    }
}

fn split(frame: &[u8]) -> Option<(Name, u64, bool, &[u8])> {
    let (name, rest) = frame.strip_prefix(&[VERSION])?.split_first_chunk()?;
    let (number, [is_last @ (0 | 1), part @ ..]) = rest.split_first_chunk()? else { return None };
    Some((*name, u64::from_le_bytes(*number), *is_last == 1, part))
}

/// Checks that events form a stream within its limits.
#[derive(Debug)]
struct Order {
    meter: Meter,
    has_started: bool,
    has_ended: bool,
}

impl Order {
    fn new(limits: Limits) -> Self {
        Self { meter: Meter::new(limits), has_started: false, has_ended: false }
    }

    fn check(&mut self, event: &Event) -> Result<(), CodecError> {
        match event {
            Event::Started(_) if !self.has_started => self.has_started = true,
            _ if !self.has_started => return Err(CodecError::MissingStart),
            _ if self.has_ended => return Err(CodecError::ForeignFrame),
            Event::Started(_) => return Err(CodecError::ForeignFrame),
            Event::Chunk(chunk) => {
                expect_number(self.meter.chunks, chunk.sequence)?;
                let counted = self.meter.add_chunk(chunk.data.len(), chunk.at);
                counted.map_err(CodecError::LimitExceeded)?;
            }
            Event::Diagnostic(_) => {}
            Event::End(_) => self.has_ended = true,
        }
        Ok(())
    }
}

fn expect_number(expected: u64, found: u64) -> Result<(), CodecError> {
    if expected == found { Ok(()) } else { Err(CodecError::Gap { expected, found }) }
}

type Name = [u8; 16];

const VERSION: u8 = 1;
/// Room in the end of a stream for all of an answer but its output, such as the names of files.
const END_OVERHEAD: u64 = 2 * 1024 * 1024;
