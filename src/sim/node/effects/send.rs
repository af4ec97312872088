//! Sends the messages of a simulated node as encoded frames over the virtual network.
//!
//! Two things can tamper with a message on its way out: a mutation, which is a bug planted in all
//! nodes to test the checks, and a liar, which is a node that breaks the protocol on purpose. Frame
//! sizes, leaked keys and announced log entries go into the history, for the checks after the run.
//!
//! `self.state` belongs to the sending node, whose secret key is `identity.seed()`. `self.shared`
//! belongs to the whole simulation, and has one of its `environments` for each node.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::NodeEffects;
use crate::fabric::{ExtendedEffects, ExtendedInput, Input, PeerConnection};
use crate::id::{ContentId, NodeId};
use crate::membership::{LabelGrant, Members};
use crate::message::{
    Announcement, AskId, Batch, Extension, ListedAnswer, LogItem, Message, Retraction,
};
use crate::request::{Accept, Label};
use crate::sim::NodeIndex;
use crate::sim::event::{Event, Task};
use crate::sim::history::Announced;
use crate::sim::liar::Tampered;
use crate::sim::signatures::contains_secret;
use crate::stream::protocol::{Caller, StreamMessage};

/// How long after a message a liar replays it.
const REPLAY_DELAY: Duration = Duration::from_millis(700);
/// In fleets of up to this many nodes, every frame is scanned for the sender's secret key.
const MAX_NODES_FOR_FULL_SCAN: usize = 16;
/// In larger fleets only one in this many frames is scanned, to save time.
const SCAN_INTERVAL: u64 = 16;

/// [`Liar::tamper`](crate::sim::liar::Liar::tamper) and mutations leave extensions alone.
impl ExtendedEffects for NodeEffects<'_> {
    fn send_extension(&mut self, to: NodeId, extension: Extension) {
        let Some(&receiver) = self.shared.node_indexes.get(&to) else { return };
        let failures = &mut self.shared.history.unexpected_failures;
        if self.shared.environments[receiver].is_old {
            let sender = self.state.index();
            failures.push(format!("node {sender} sent {extension:?} to the old node {receiver}"));
        }
        match crate::wire::encode_extension(&extension) {
            Ok(bytes) => self.transmit(receiver, bytes),
            Err(error) => failures.push(format!("an extension cannot be encoded: {error}")),
        }
    }

    /// A simulated node writes no log.
    fn peer_build(&mut self, _: NodeId, _: u16, _: String) {}

    fn stream_message(&mut self, from: Caller, message: StreamMessage) {
        self.on_stream_message(from, message);
    }

    fn send_retractions(&mut self, to: NodeId, from: u64) {
        let page = self.state.cassette.retraction_page(from);
        self.send_extension(to, Extension::Retractions(page));
    }

    fn check_retractions(
        &mut self,
        from: PeerConnection,
        page: Vec<Retraction>,
        members: Arc<Members>,
    ) {
        self.accept_retractions(from, page, &members);
    }

    fn check_labels(&mut self, from: NodeId, grants: Vec<LabelGrant>, members: Arc<Members>) {
        let checked = members.check_labels(grants, &*self.shared.verifier);
        self.finish_task(Task::LabelsChecked, ExtendedInput::LabelsChecked(from, checked));
    }

    fn look_up_accepted(&mut self, peer: NodeId, ask: AskId, id: ContentId, accept: Accept) {
        let state = &self.state;
        let found = state.cassette.accepted_answer_for_peer(peer, &accept, id, &state.identity);
        self.finish_task(Task::FoundAnswer, Input::FoundAnswer(peer, ask, found.ok().flatten()));
    }

    fn list_answers(&mut self, keeper: NodeId, ask: AskId, positions: Range<u64>) {
        self.list_for_keeper(keeper, ask, positions);
    }

    fn check_kept(&mut self, ask: AskId, answer: ListedAnswer, label: Option<Label>) {
        self.check_if_kept(ask, &answer, label);
    }
}

impl NodeEffects<'_> {
    pub(super) fn send_message(&mut self, to: NodeId, message: Message) {
        let Some(&receiver) = self.shared.node_indexes.get(&to) else { return };
        // A planted bug may change the message, and so may a liar.
        let message = match self.shared.mutation {
            None => message,
            Some(mutation) => match mutation.tamper(message, &self.state.identity.seed()) {
                Some(message) => message,
                None => return,
            },
        };
        let Some(liar) = &mut self.shared.environments[self.state.index()].liar else {
            let Some(bytes) = self.encode(&message) else { return };
            return self.transmit(receiver, bytes);
        };
        // A falsified message may be impossible to encode. That is not a bug, so it is just
        // dropped.
        match liar.tamper(message, to) {
            Tampered::Dropped => {}
            Tampered::Bytes(bytes) => self.transmit(receiver, bytes),
            Tampered::Message(message) => {
                if let Ok(bytes) = crate::wire::encode(&message) {
                    self.transmit(receiver, bytes);
                }
            }
            Tampered::Twice(message) => {
                let Ok(bytes) = crate::wire::encode(&message) else { return };
                let from = self.state.index();
                if let Some(connection) = self.shared.network.connection_id(from, receiver) {
                    self.shared.queue.schedule_after(
                        REPLAY_DELAY,
                        Event::Frame { from, to: receiver, connection, bytes: bytes.clone() },
                    );
                }
                self.transmit(receiver, bytes);
            }
        }
    }

    /// Sends a frame over the virtual network, which may lose it or deliver it twice.
    fn transmit(&mut self, to: NodeIndex, bytes: Bytes) {
        let from = self.state.index();
        let history = &mut self.shared.history;
        history.peaks.frame = history.peaks.frame.max(bytes.len());
        let secret = self.state.identity.seed();
        let should_scan = self.shared.environments.len() <= MAX_NODES_FOR_FULL_SCAN
            || self.shared.network.traffic.frames.is_multiple_of(SCAN_INTERVAL);
        if should_scan && contains_secret(&bytes, &secret) {
            history.nodes[from].leaks.push(format!("in a frame to node {to}"));
        }
        let now = self.shared.queue.now();
        let arrival = self.shared.network.send(now, from, to, bytes.len());
        if let Some(sent_frames) = &mut self.shared.sent_frames {
            sent_frames.record(now, (from, to), arrival.as_ref().map(|arrival| arrival.at), &bytes);
        }
        let Some(arrival) = arrival else { return };
        let connection = arrival.connection;
        if let Some(duplicate_at) = arrival.duplicate_at {
            self.shared.queue.schedule_at(
                duplicate_at,
                Event::Frame { from, to, connection, bytes: bytes.clone() },
            );
        }
        self.shared.queue.schedule_at(arrival.at, Event::Frame { from, to, connection, bytes });
    }

    /// Encodes a message. Records a failure as a bug.
    fn encode(&mut self, message: &Message) -> Option<Bytes> {
        let frame = self.shared.frame_cache.encode(message);
        frame
            .map_err(|error| {
                self.shared
                    .history
                    .unexpected_failures
                    .push(format!("a message cannot be encoded: {error}"))
            })
            .ok()
    }

    /// Notes in the history what an honest node is about to announce, as its peers will see it.
    /// An announcement is a signed batch of entries from the log of results that the node holds.
    pub(super) fn note_announcement(&mut self, announcement: &Announcement) {
        if self.shared.environments[self.state.index()].liar.is_some() {
            return;
        }
        let tampered = self.shared.mutation.and_then(|mutation| {
            let message = Message::Announce(Arc::new(announcement.clone()));
            mutation.tamper(message, &self.state.identity.seed())
        });
        match tampered {
            Some(Message::Announce(tampered)) => self.note_batch(&tampered.batch),
            _ => self.note_batch(&announcement.batch),
        }
    }

    /// Notes the facts in a batch of log entries. A fact says that this node holds the result of a
    /// question (a request), which it names by the first eight bytes of its id.
    fn note_batch(&mut self, batch: &Batch) {
        let mut position = batch.first;
        let mut facts = Vec::new();
        for item in &batch.items {
            if let LogItem::Fact { question, .. } = item {
                facts.push((position, u64::from_le_bytes(*question)));
            }
            // An item that is not a fact may skip several log entries.
            position += item.positions();
        }
        let (node, at) = (self.state.index(), self.shared.queue.now());
        let history = &mut self.shared.history;
        history.peaks.batch = history.peaks.batch.max(batch.items.len());
        history.announced.push(Announced { node, at, epoch: batch.head.epoch, facts });
    }
}
