//! Serves recorded answers (results of evaluations) to peers.
//!
//! An answer is found by the `ContentId` of its *question*, the program and inputs. It consists of
//! *payloads*, such as output files, and `Evidence`: their description, signed by the *producer*,
//! the node that computed it. Large payloads are requested separately, in chunks.
//!
//! Each request (an *ask*) becomes an [`Output`] for the node to read from disk. The result comes
//! back in an `on_found_…` call and is sent to the peer. In between, the ask is listed in
//! `Peer::serving`, which limits the concurrent requests of a peer.
//!
//! A node that has fetched an answer could announce that it is now a *holder* of it, too. Every
//! node indexes all announcements, so popular answers would bloat all indexes. Therefore a peer
//! needs a permit to announce, which the answer's producer grants only until there are
//! [`MAX_HOLDERS`] holders.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use foldhash::fast::RandomState;

use super::peer::Peer;
use super::{Fabric, Output, Step};
use crate::bao::{ChunkProof, LEAF};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::{MAX_ANNOUNCE_COUNTERS, MAX_ASKS_PER_PEER, MAX_HOLDERS};
use crate::message::{AskId, Message};
use crate::proof::Evidence;

/// The permits that this node has granted for answers that it produced.
#[derive(Debug, Default)]
pub(super) struct AnnouncePermits {
    /// Peers with a permit whose announcement has not been seen yet, by the 64-bit fingerprint of
    /// the question's id.
    granted: HashMap<u64, Vec<NodeId>, RandomState>,
    /// The keys of `granted`, oldest first, for eviction.
    order: VecDeque<u64>,
}

impl AnnouncePermits {
    /// Grants `requester` a permit if the answer has few enough holders, and returns whether it
    /// did. `holders` are the connected peers that have announced the answer.
    fn try_grant(
        &mut self,
        fingerprint: u64,
        requester: NodeId,
        holders: &[NodeId],
        is_connected_member: impl Fn(NodeId) -> bool,
    ) -> bool {
        let granted = match self.granted.entry(fingerprint) {
            Entry::Occupied(granted) => granted.into_mut(),
            Entry::Vacant(entry) => {
                self.order.push_back(fingerprint);
                entry.insert(Vec::new())
            }
        };
        // Do not count a peer twice, nor one that has disconnected.
        granted.retain(|peer| {
            *peer != requester && is_connected_member(*peer) && !holders.contains(peer)
        });
        // One more holder is this node, the producer.
        let is_allowed = granted.len() + holders.len() + 1 < MAX_HOLDERS;
        if is_allowed {
            granted.push(requester);
        }
        if self.order.len() > MAX_ANNOUNCE_COUNTERS
            && let Some(oldest) = self.order.pop_front()
        {
            self.granted.remove(&oldest);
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

    /// A peer asks for a byte range of the payload with the digest `blob`, in the answer to `id`.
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

    /// Registers a peer's request. Returns `false` if the peer has too many in progress, or is
    /// reusing the id of one of them. `fingerprint` is the shortened id of the question, which is
    /// kept for `on_found_answer`.
    pub(super) fn begin_serving(&mut self, to: NodeId, ask: AskId, fingerprint: u64) -> bool {
        let Some(peer) = self.peers.get_mut(&to) else { return false };
        let has_room = peer.serving.len() < MAX_ASKS_PER_PEER && !peer.serving.contains_key(&ask);
        if has_room {
            peer.serving.insert(ask, fingerprint);
        }
        self.counters.refused += u64::from(!has_room);
        has_room
    }

    /// Handles the result of [`Output::LookUp`]: evidence and payloads, or `None` for a miss.
    pub(super) fn on_found_answer(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        found: Option<(Evidence, Vec<Bytes>)>,
    ) {
        let fingerprint = self.peers.get(&to).and_then(|peer| peer.serving.get(&ask)).copied();
        // Only answers that are synced to disk are found, so retry if this one is very new.
        if found.is_none()
            && fingerprint.is_some_and(|fingerprint| {
                self.schedule_lookup_retry(step.now, to, ask, fingerprint)
            })
        {
            return;
        }
        let message = match (found, fingerprint) {
            (Some((evidence, payloads)), Some(fingerprint)) => {
                let is_connected_member = |peer| self.peers.get(&peer).is_some_and(Peer::is_member);
                // The producer is the node that signed the evidence. Peers that are not members
                // have read-only access and cannot announce.
                let announce = evidence.head.node == self.config.me && is_connected_member(to) && {
                    let holders = self.connected_holders(fingerprint);
                    self.announce_permits.try_grant(fingerprint, to, &holders, is_connected_member)
                };
                self.counters.served += 1;
                Message::Held { ask, evidence, payloads, announce }
            }
            // A miss, or the peer has disconnected and `finish_serving` sends nothing.
            _ => Message::NotHeld { ask },
        };
        self.finish_serving(step, to, ask, message);
    }

    /// Handles the result of [`Output::ReadChunk`].
    ///
    /// A chunk consists of 16 KiB leaves of the payload's BLAKE3 tree. Several leaves are sent one
    /// by one after their hashes, so that the peer can verify each on arrival. A single leaf is
    /// sent with its Merkle proof, or without one if it is the whole payload.
    pub(super) fn on_found_chunk(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        found: Option<(Bytes, ChunkProof)>,
    ) {
        let leaf_len = usize::try_from(LEAF).unwrap_or(usize::MAX);
        match found {
            None => {
                self.finish_serving(step, to, ask, Message::NotHeld { ask });
            }
            Some((bytes, proof)) if bytes.len() > leaf_len => {
                if self.finish_serving(step, to, ask, Message::Leaves { ask, proof }) {
                    let leaves = (0..bytes.len())
                        .step_by(leaf_len)
                        .map(|start| bytes.slice(start..bytes.len().min(start + leaf_len)));
                    let leaves = (0..).zip(leaves).map(|(number, bytes)| Message::Leaf {
                        ask,
                        number,
                        bytes,
                    });
                    step.out.extend(leaves.map(|leaf| Output::Send(to, leaf)));
                }
            }
            Some((bytes, proof)) if proof.leaves.is_empty() => {
                self.finish_serving(step, to, ask, Message::Chunk { ask, bytes });
            }
            Some((bytes, ChunkProof { siblings, .. })) => {
                self.finish_serving(step, to, ask, Message::ProvenChunk { ask, bytes, siblings });
            }
        }
    }

    /// Ends an ask and sends its result, unless the peer is gone. Returns whether it was sent.
    pub(super) fn finish_serving(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        message: Message,
    ) -> bool {
        let was_open =
            self.peers.get_mut(&to).is_some_and(|peer| peer.serving.remove(&ask).is_some());
        if was_open {
            step.out.push(Output::Send(to, message));
        }
        was_open
    }
}
