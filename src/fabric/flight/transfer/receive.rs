//! Verifies the data that arrives during a transfer, the chunked download of a large evaluation
//! result from peers. Each output in the result is a *payload*, or *blob*. A transfer belongs to a
//! *flight*, this node's attempt to obtain that result. Its `scheduler` tracks which parts were
//! requested from whom, and which have arrived.
//!
//! A payload's digest is the root of a BLAKE3 Merkle tree with 16 KiB *leaves*. Each request (an
//! *ask*) is for a *chunk* of consecutive leaves. The peer first sends their hashes with a Merkle
//! proof (`on_leaves`), then each leaf (`on_leaf`). A chunk of a single leaf comes in one message
//! with its proof (`on_chunk`).
//!
//! Every leaf is verified on arrival. A peer that sends invalid data is banned after wasting at
//! most one leaf, and the valid leaves that it sent before are kept.
//!
//! These methods belong to `Fabric`, the node's I/O-free state machine. A `Step` has the current
//! time and collects the messages to send.

use bytes::Bytes;

use crate::bao::{ChunkClaim, ChunkProof, InvalidChunk, ProvenChunk};
use crate::fabric::{Fabric, Step};
use crate::id::NodeId;
use crate::message::AskId;

impl Fabric {
    /// Verifies a chunk that consists of a single leaf. `siblings` is its Merkle proof.
    pub(in crate::fabric) fn on_chunk(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        ask: AskId,
        bytes: Bytes,
        siblings: Vec<[u8; 32]>,
    ) {
        let len = bytes.len();
        let Some((_, transfer)) = self.transfer_of(sender, ask) else {
            // No transfer awaits this ask from this peer.
            return self.count_wasted(len);
        };
        let Some(range) = transfer.scheduler.range_of(ask) else { return };
        if len as u64 != u64::from(range.len) {
            self.count_wasted(len);
            let why = "a chunk whose length is not the requested one".to_owned();
            return self.ban(step, sender, why);
        }
        let blob = transfer.scheduler.blob(range);
        let proven = ChunkClaim { blob, offset: range.offset, bytes, siblings }.prove();
        self.on_leaf_checked(step, sender, ask, len, proven);
    }

    /// Verifies and stores the hashes of a chunk's leaves.
    pub(in crate::fabric) fn on_leaves(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        ask: AskId,
        proof: ChunkProof,
    ) {
        let Some((_, transfer)) = self.transfer_of(sender, ask) else { return };
        if let Err(why) = transfer.scheduler.set_leaf_hashes(ask, proof, step.now) {
            self.ban(step, sender, why.to_string());
        }
    }

    /// Verifies the leaf at `leaf_index` in its chunk. Hashing it inline takes microseconds,
    /// less than handing it to another thread.
    pub(in crate::fabric) fn on_leaf(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        ask: AskId,
        leaf_index: u32,
        bytes: Bytes,
    ) {
        let len = bytes.len();
        if !self.flight_of_ask.contains_key(&ask)
            && let Some(peer) = self.peers.get_mut(&sender)
        {
            peer.last_stale_leaf_at = Some(step.now);
        }
        let transfer = self.transfer_of(sender, ask);
        match transfer
            .and_then(|(_, transfer)| transfer.scheduler.verify_leaf(ask, leaf_index, bytes))
        {
            Some(proven) => self.on_leaf_checked(step, sender, ask, len, proven),
            // It is not needed any more, or the hashes of its chunk are missing.
            None => self.count_wasted(len),
        }
    }

    /// Stores a valid leaf of `len` bytes and requests more, or bans the sender of an invalid one.
    fn on_leaf_checked(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        ask: AskId,
        len: usize,
        proven: Result<ProvenChunk, InvalidChunk>,
    ) {
        let leaf = match proven {
            Ok(leaf) => leaf,
            Err(why) => {
                self.count_wasted(len);
                return self.ban(step, sender, why.to_string());
            }
        };
        let Some((flight_id, transfer)) = self.transfer_of(sender, ask) else { return };
        let outcome = transfer.scheduler.on_leaf(ask, leaf, step.now);
        if outcome.is_new {
            transfer.last_progress_at = step.now;
            // Measures throughput, to detect a slow transfer.
            transfer.bytes_in_period += len as u64;
            transfer.progress.received_bytes += len as u64;
        } else {
            self.count_wasted(len);
        }
        self.counters.chunks += u64::from(outcome.completes_chunk);
        // A leaf can finish two asks if a second peer was asked to take over its chunk.
        for ask in &outcome.finished_asks {
            self.flight_of_ask.remove(ask);
        }
        if !outcome.finished_asks.is_empty() {
            self.continue_transfer(step, flight_id);
        }
    }

    /// Counts bytes that were of no use.
    fn count_wasted(&mut self, len: usize) {
        self.counters.wasted += len as u64;
    }
}
