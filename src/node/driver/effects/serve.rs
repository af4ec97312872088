//! Reads what peers need from this node's disk: answers, chunks of large outputs, and its log. An
//! *answer* is the recorded result of a *question*, a request to run a program.
//!
//! The fabric, the node's sans-IO state machine, requests each of these jobs and gets its result as
//! an [`Input`]. The job runs on a blocking thread. Each call of `run` or `run_for_peer` (which has
//! a lower priority) takes two closures: the first makes the input if the node is overloaded or the
//! job panics, and the second is the job. An [`AskId`] matches a response to its request.
//!
//! Answers are stored in the append-only *ledger*; the *cassette* is the index and cache on top of
//! it. The *log* is a view of the ledger that tells peers which answers this node has. A position
//! in it is the number of a ledger entry. An *announcement* is a signed batch of new log entries.
//! For peers that are far behind, the log is cut into compressed *segments*, and a signed
//! *manifest* lists their digests.

use std::sync::Arc;

use tracing::warn;

use super::NodeEffects;
use crate::fabric::{Input, segment};
use crate::id::{ContentId, Digest, NodeId};
use crate::message::{Announcement, AskId, Manifest};
use crate::proof::Hash;
use crate::request::Accept;

/// Looks up the recorded answer to the question `id`. A read error is logged, and the peer is told
/// that there is no answer.
pub(super) fn answer(
    effects: &mut NodeEffects,
    peer: NodeId,
    ask: AskId,
    id: ContentId,
    accept: Accept,
) {
    #[cfg(feature = "bucket")]
    if let Some(bucket) = effects.node.bucket() {
        bucket.catch_up_soon();
    }
    let (cassette, signer) = (effects.cassette(), Arc::clone(&effects.signer));
    effects.threads.run_for_peer(
        move |_| Input::TooBusyToServe(peer, ask),
        move || {
            let found = cassette.accepted_answer_for_peer(peer, &accept, id, &*signer);
            let found = found.unwrap_or_else(|error| {
                warn!(%error, id = %id.short(), "cannot serve an answer");
                None
            });
            Input::FoundAnswer(peer, ask, found)
        },
    );
}

/// Reads `len` bytes at `offset` of one output of the answer to `id`, with their Merkle proof.
/// `blob` is the digest of that output.
pub(super) fn chunk(
    effects: &mut NodeEffects,
    peer: NodeId,
    ask: AskId,
    id: ContentId,
    blob: Digest,
    offset: u64,
    len: u32,
) {
    let cassette = effects.cassette();
    effects.threads.run_for_peer(
        move |_| Input::TooBusyToServe(peer, ask),
        move || {
            let chunk = cassette.payload_chunk(id, blob, offset, len).unwrap_or_else(|error| {
                warn!(%error, id = %id.short(), "cannot serve a chunk");
                None
            });
            Input::FoundChunk(peer, ask, chunk)
        },
    );
}

/// Encodes segment `number` of the log, up to the position `end`. It is sent only if it still has
/// the requested `digest`: entries may have been deleted or damaged since the manifest was made.
pub(super) fn log_segment(
    effects: &mut NodeEffects,
    peer: NodeId,
    ask: AskId,
    number: u64,
    end: u64,
    digest: Digest,
) {
    let ledger = effects.cassette().ledger().clone();
    effects.threads.run_for_peer(
        move |_| Input::TooBusyToServe(peer, ask),
        move || {
            let read = |position, max_items| ledger.batch(position, max_items);
            Input::FoundSegment(peer, ask, segment::read_matching(number, end, digest, read))
        },
    );
}

/// Reads and signs the log entries that begin at the position `start`. Announcements form a hash
/// chain, and `prev_chain` is its value after the previous one.
pub(super) fn announcement(effects: &mut NodeEffects, start: u64, prev_chain: Hash) {
    let (ledger, signer) = (effects.cassette().ledger().clone(), Arc::clone(&effects.signer));
    effects.threads.run(
        |_| Input::AnnouncementBuilt(None),
        move || {
            let read = |position, max_items| ledger.batch(position, max_items);
            Input::AnnouncementBuilt(Announcement::sign_next(&*signer, &prev_chain, start, read))
        },
    );
}

/// Fills in the missing segment digests of `manifest`, and signs it.
pub(super) fn manifest(effects: &mut NodeEffects, manifest: Manifest) {
    let (ledger, signer) = (effects.cassette().ledger().clone(), Arc::clone(&effects.signer));
    effects.threads.run(
        |_| Input::ManifestBuilt(None),
        move || {
            let read = |position, max_items| ledger.batch(position, max_items);
            Input::ManifestBuilt(segment::complete_manifest(manifest, &*signer, read))
        },
    );
}
