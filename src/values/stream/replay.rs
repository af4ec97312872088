//! Cuts a complete reply into the chunks in which it was written.
//!
//! The boundaries and times of chunks are no part of an answer's digest. Those of a program are a
//! [`Timeline`], which is stored beside the answer. A tool's reply has its items in a file, and
//! their times as its standard error, which the digest does not cover.

use std::time::Duration;
use std::vec;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Channel;
use super::limits::CHUNK_BYTES;
use super::protocol::Piece;
use crate::record::LOCAL_EVALUATOR;
use crate::reply::{OutputFile, Payload, Reply};

/// The channel, length and time of each chunk. It may end before the output does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Timeline(pub(super) Vec<(Channel, usize, Duration)>);

impl Timeline {
    /// Whether a reader could tell a replay with this timeline from one without. Boundaries matter
    /// only if a reader has seen them.
    pub(crate) fn is_worth_keeping(&self, reply: &Reply, was_read: bool) -> bool {
        let is_early = |at: &Duration| reply.facts.duration.saturating_sub(*at) >= NOTICEABLE;
        let shape = |timeline| Replay::new(reply, timeline).map(|it| (it.channel, it.data.len()));
        self.0.iter().all(|(channel, ..)| *channel != Channel::Item)
            && (self.0.first().is_some_and(|(.., at)| is_early(at))
                || was_read && shape(self.clone()).ne(shape(Self::default())))
    }
}

/// Adds the items that a tool has emitted to its reply.
pub(crate) fn add_items(reply: &mut Reply, items: Vec<(Bytes, Duration)>) {
    fn encode(value: &impl Serialize) -> Payload {
        postcard::to_vec(value).expect("plain values encode into memory").into()
    }
    if items.is_empty() {
        return;
    }
    let (items, times): (Vec<_>, Vec<_>) = items.into_iter().unzip();
    let path = ITEMS_FILE.parse().expect("a valid path");
    reply.files.push(OutputFile { path, executable: false, data: encode(&items) });
    reply.stderr = Some(encode(&times));
}

/// The items that a tool has emitted. `None` if the reply has none.
pub(crate) fn items_of(reply: &Reply) -> Option<Vec<Piece>> {
    fn decode<T: DeserializeOwned>(payload: &Payload) -> Option<Vec<T>> {
        postcard::from_bytes(payload.bytes()?).ok()
    }
    // A program may write a file of any name, but its evaluator is named. The mark of a local
    // answer hides that name, and only a tool has a time for each item.
    let is_local = reply.facts.evaluator == LOCAL_EVALUATOR;
    let file = reply.files.iter().find(|file| file.path.as_str() == ITEMS_FILE);
    let items = decode(&file.filter(|_| is_local || reply.facts.evaluator.is_empty())?.data)?;
    let times = reply.stderr.as_ref().and_then(decode).unwrap_or_default();
    if is_local && (items.is_empty() || times.len() != items.len()) {
        return None;
    }
    let times = times.into_iter().chain(std::iter::repeat(reply.facts.duration));
    let pairs = items.into_iter().zip(times);
    Some(pairs.map(|(data, at)| Piece { channel: Channel::Item, at, data }).collect())
}

/// The chunks of a reply. Whatever the timeline says, they add up to exactly its output.
#[derive(Debug)]
pub(crate) struct Replay {
    items: vec::IntoIter<Piece>,
    timeline: vec::IntoIter<(Channel, usize, Duration)>,
    /// What is left of standard output and error.
    rest: [(Channel, Bytes); 2],
    /// The time of the output that the timeline does not cover.
    end: Duration,
}

impl Replay {
    pub(crate) fn new(reply: &Reply, timeline: Timeline) -> Self {
        let items = items_of(reply);
        let bytes = |payload: &Option<Payload>| {
            let payload = payload.as_ref().filter(|_| items.is_none());
            payload.and_then(Payload::bytes).cloned().unwrap_or_default()
        };
        let rest =
            [(Channel::Stdout, bytes(&reply.stdout)), (Channel::Stderr, bytes(&reply.stderr))];
        let (items, timeline) = (items.unwrap_or_default().into_iter(), timeline.0.into_iter());
        Self { items, timeline, rest, end: reply.facts.duration }
    }
}

impl Iterator for Replay {
    type Item = Piece;

    fn next(&mut self) -> Option<Piece> {
        if let Some(item) = self.items.next() {
            return Some(item);
        }
        loop {
            let (channel, len, at) = self.timeline.next().or_else(|| {
                let (channel, _) = self.rest.iter().find(|(_, rest)| !rest.is_empty())?;
                Some((*channel, CHUNK_BYTES, self.end))
            })?;
            let Some((_, rest)) = self.rest.get_mut(channel as usize) else { continue };
            let data = rest.split_to(len.min(CHUNK_BYTES).min(rest.len()));
            if !data.is_empty() {
                return Some(Piece { channel, at, data });
            }
        }
    }
}

const ITEMS_FILE: &str = "items";
/// People notice a delay from about here on.
const NOTICEABLE: Duration = Duration::from_millis(100);
