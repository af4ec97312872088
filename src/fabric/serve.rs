//! Answers questions of peers within a limit for each, and decides which of them may announce the
//! answer.
//!
//! A node that fetched an answer may announce that it has it, too. Every peer then notes that in
//! its index, so a popular answer would fill all indexes. So the answer's producer allows only the
//! first few nodes to announce it. Invariant: `Peer::serving` has exactly the look-ups in progress
//! for that peer.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};

use bytes::Bytes;
use foldhash::fast::RandomState;

use super::{Fabric, Output, Peer, Step};
use crate::bao::{ChunkProof, LEAF};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::{MAX_ANNOUNCE_COUNTERS, MAX_ASKS_PER_PEER, MAX_HOLDERS};
use crate::message::{AskId, Message};
use crate::proof::Evidence;

/// The tickets that this node gave. A ticket allows a peer to announce an answer of this node.
#[derive(Debug, Default)]
pub(super) struct Tickets {
    /// By the fingerprint of the question: peers with a ticket that may not have used it yet.
    given: HashMap<u64, Vec<NodeId>, RandomState>,
    /// The same questions, oldest first.
    order: VecDeque<u64>,
}

impl Tickets {
    /// Gives this peer a ticket if the answer has few enough holders. Returns whether it did.
    /// `holders` are the connected members that have announced the answer.
    fn give(
        &mut self,
        question: u64,
        to: NodeId,
        holders: &[NodeId],
        is_connected_member: impl Fn(NodeId) -> bool,
    ) -> bool {
        let given = match self.given.entry(question) {
            Entry::Occupied(given) => given.into_mut(),
            Entry::Vacant(place) => {
                self.order.push_back(question);
                place.insert(Vec::new())
            }
        };
        given.retain(|peer| *peer != to && is_connected_member(*peer) && !holders.contains(peer));
        // One more holder is this node, the producer.
        let is_allowed = given.len() + holders.len() + 1 < MAX_HOLDERS;
        if is_allowed {
            given.push(to);
        }
        if self.order.len() > MAX_ANNOUNCE_COUNTERS
            && let Some(oldest) = self.order.pop_front()
        {
            self.given.remove(&oldest);
        }
        is_allowed
    }
}

impl Fabric {
    /// A peer asks for an answer.
    pub(super) fn on_ask(&mut self, step: &mut Step<'_>, from: NodeId, ask: AskId, id: ContentId) {
        if self.begin_serving(from, ask, id.fingerprint()) {
            step.out.push(Output::LookUp(from, ask, id));
        } else {
            step.out.push(Output::Send(from, Message::Busy { ask }));
        }
    }

    /// A peer asks for a part of a payload.
    pub(super) fn on_get_chunk(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        (id, blob): (ContentId, Digest),
        (offset, len): (u64, u32),
    ) {
        if self.begin_serving(from, ask, id.fingerprint()) {
            step.out.push(Output::ReadChunk(from, ask, id, blob, offset, len));
        } else {
            step.out.push(Output::Send(from, Message::Busy { ask }));
        }
    }

    /// Notes that a look-up for a peer begins. Returns `false` if the peer has too many, or if this
    /// one is in progress already: each ask needs a new number.
    pub(super) fn begin_serving(&mut self, to: NodeId, ask: AskId, question: u64) -> bool {
        let Some(peer) = self.peers.get_mut(&to) else { return false };
        let has_room = peer.serving.len() < MAX_ASKS_PER_PEER && !peer.serving.contains_key(&ask);
        if has_room {
            peer.serving.insert(ask, question);
        }
        self.counters.refused += u64::from(!has_room);
        has_room
    }

    /// The result of [`Output::LookUp`].
    pub(super) fn on_found(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        found: Option<(Evidence, Vec<Bytes>)>,
    ) {
        let question = self.peers.get(&to).and_then(|peer| peer.serving.get(&ask)).copied();
        // An answer that was recorded a moment ago is looked up again until it is durable.
        if found.is_none()
            && question.is_some_and(|question| self.look_up_again(step.now, to, ask, question))
        {
            return;
        }
        let message = match (found, question) {
            (Some((evidence, payloads)), Some(question)) => {
                let is_connected_member = |peer| self.peers.get(&peer).is_some_and(Peer::is_member);
                // Only the producer allows this, and only to members: readers announce nothing.
                let announce = evidence.head.node == self.config.me && is_connected_member(to) && {
                    let holders = self.connected_holders(question);
                    self.tickets.give(question, to, &holders, is_connected_member)
                };
                self.counters.served += 1;
                Message::Held { ask, evidence, payloads, announce }
            }
            // Without a `question` the look-up has ended, and `served` sends nothing.
            _ => Message::NotHeld { ask },
        };
        self.served(step, to, ask, message);
    }

    /// The result of [`Output::ReadChunk`]. Several leaves are sent one by one after their proof,
    /// so that the peer can verify each when it arrives. A single leaf is sent with its proof, or
    /// alone if it is the whole payload.
    pub(super) fn on_found_chunk(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        found: Option<(Bytes, ChunkProof)>,
    ) {
        let leaf = usize::try_from(LEAF).unwrap_or(usize::MAX);
        match found {
            None => {
                self.served(step, to, ask, Message::NotHeld { ask });
            }
            Some((bytes, proof)) if bytes.len() > leaf => {
                if self.served(step, to, ask, Message::Leaves { ask, proof }) {
                    let leaves = (0..bytes.len())
                        .step_by(leaf)
                        .map(|at| bytes.slice(at..bytes.len().min(at + leaf)));
                    let leaves = (0..).zip(leaves).map(|(number, bytes)| Message::Leaf {
                        ask,
                        number,
                        bytes,
                    });
                    step.out.extend(leaves.map(|leaf| Output::Send(to, leaf)));
                }
            }
            Some((bytes, proof)) if proof.leaves.is_empty() => {
                self.served(step, to, ask, Message::Chunk { ask, bytes });
            }
            Some((bytes, ChunkProof { siblings, .. })) => {
                self.served(step, to, ask, Message::ProvenChunk { ask, bytes, siblings });
            }
        }
    }

    /// Ends a look-up and sends its result, unless the peer is gone. Returns whether it was sent.
    pub(super) fn served(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        message: Message,
    ) -> bool {
        let waits = self.peers.get_mut(&to).is_some_and(|peer| peer.serving.remove(&ask).is_some());
        if waits {
            step.out.push(Output::Send(to, message));
        }
        waits
    }
}
