//! What people can look at after a run or during it: the frames that were sent, figures over time,
//! and events as text.
//!
//! Invariant: recording this does not change the run. Its digest stays the same.

use std::fmt;
use std::time::Duration;

use super::NodeIndex;
use super::queue::Event;
use crate::fabric::Time;
use crate::message::Message;

/// The maximum number of frames that are recorded. A picture cannot show more.
const MAX_HOPS: usize = 6000;

/// The way of a frame from one node to another.
#[derive(Debug, Clone, Copy)]
pub struct Hop {
    /// Sender and receiver.
    pub between: (NodeIndex, NodeIndex),
    /// When it was sent.
    pub sent: Time,
    /// When it arrives; `None` if it was lost.
    pub arrives: Option<Time>,
    /// The kind of message.
    pub what: &'static str,
}

/// The frames that were sent: the first [`MAX_HOPS`], without heartbeats.
#[derive(Debug, Clone, Default)]
pub(super) struct Hops(pub(super) Vec<Hop>);

impl Hops {
    pub(super) fn note(
        &mut self,
        sent: Time,
        between: (NodeIndex, NodeIndex),
        arrives: Option<Time>,
        bytes: &[u8],
    ) {
        if self.0.len() >= MAX_HOPS {
            return;
        }
        let what = crate::wire::decode(bytes).map_or("garbage", |message| name(&message));
        let is_heartbeat = matches!(what, "heads" | "pong");
        if !is_heartbeat {
            self.0.push(Hop { between, sent, arrives, what });
        }
    }
}

/// The name of a kind of message.
pub(super) fn name(message: &Message) -> &'static str {
    match message {
        Message::Hello { .. } => "hello",
        Message::Heartbeat { .. } => "heads",
        Message::Pong { .. } => "pong",
        Message::Pull { .. } => "pull",
        Message::GetManifest => "describe",
        Message::Announce(_) => "announce",
        Message::Manifest(_) => "manifest",
        Message::GetSegment { .. } => "get-segment",
        Message::Segment { .. } => "segment",
        Message::Have { .. } => "have",
        Message::Graft { .. } => "graft",
        Message::Prune => "prune",
        Message::Link { .. } => "link",
        Message::Busy { .. } => "busy",
        Message::Ask { .. } => "ask",
        Message::Held { .. } => "held",
        Message::NotHeld { .. } => "not-held",
        Message::GetChunk { .. } => "get-chunk",
        Message::Chunk { .. } | Message::ProvenChunk { .. } => "chunk",
        Message::Leaves { .. } => "leaves",
        Message::Leaf { .. } => "leaf",
        Message::Cancel { .. } => "cancel",
        Message::Addresses(_) => "addresses",
        Message::WhereIs { .. } => "where-is",
        Message::Placement(_) => "placement",
        Message::Membership(_) => "membership",
        Message::Lease(_) => "lease",
        Message::Retracted(_) => "retracted",
    }
}

/// Figures of the whole fleet at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct Sample {
    /// The time, in milliseconds.
    pub at: u64,
    /// How many log entries of its neighbours a node does not know of, summed over all nodes.
    /// Neighbours that lie do not count.
    pub behind: u64,
    /// Pairs of nodes of which one does not know all of the other's log.
    pub pairs_behind: u64,
    /// Questions answered so far.
    pub answered: u64,
    /// Questions answered so far from memory or by a peer.
    pub hits: u64,
    /// Running nodes.
    pub up: u64,
}

/// Displays an event as text, for people who watch a run.
pub(super) struct Told<'a>(pub(super) &'a Event);

impl fmt::Display for Told<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Event::Ask(number) => write!(f, "ask {number}"),
            Event::Abandon(_, job) => write!(f, "caller {} goes away", job.0),
            Event::Frame { from, to, bytes, .. } => match crate::wire::decode(bytes) {
                Ok(Message::Announce(told)) => {
                    let (first, end) = (told.batch.first, told.batch.end());
                    write!(f, "{from} -> {to} announce {first}..{end} ({} B)", bytes.len())
                }
                Ok(Message::Heartbeat { length, floor, .. }) => {
                    write!(f, "{from} -> {to} heads {floor}..{length}")
                }
                Ok(message) => write!(f, "{from} -> {to} {} ({} B)", name(&message), bytes.len()),
                Err(error) => write!(f, "{from} -> {to} garbage: {error}"),
            },
            Event::Up(a, b) => write!(f, "{a} and {b} find each other"),
            Event::Dial(place) => write!(f, "{place} looks for connections"),
            Event::Down { place, peer, .. } => write!(f, "{place} notices that {peer} is gone"),
            Event::Break(a, b) => write!(f, "the connection between {a} and {b} breaks"),
            Event::Done(_, what, _) => write!(f, "off the loop: {what:?}"),
            Event::Computed(_, flight, _) => write!(f, "evaluation of flight {} ends", flight.0),
            Event::Work(_, work, _) => write!(f, "work {} for a peer begins", work.0),
            Event::Answered(_, work, ..) => write!(f, "work {} for a peer has its answer", work.0),
            Event::Written(_) => f.write_str("written"),
            Event::Synced(_) => f.write_str("synced"),
            Event::Wake(..) => f.write_str("timer"),
            Event::Retract(_, question) => write!(f, "retracts its answer to question {question}"),
            Event::Resume(place) => write!(f, "node {place} goes on"),
            Event::Step(episode, step) => write!(f, "fault #{episode}, step {step}"),
            Event::Restart(place) => write!(f, "node {place} comes up"),
            Event::Expel => f.write_str("the liars are expelled"),
            Event::Calm => f.write_str("from now on nothing fails"),
            Event::Sample => f.write_str("figures"),
        }
    }
}

/// A time in whole milliseconds.
pub(super) fn millis(at: Time) -> u64 {
    u64::try_from(at.0.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a time as seconds with six decimal places.
#[must_use]
pub fn clock(at: Duration) -> String {
    format!("{:>4}.{:06}", at.as_secs(), at.subsec_micros())
}
