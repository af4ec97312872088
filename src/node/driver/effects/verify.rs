//! Verifies the signatures and hashes of what peers send: answers, logs and membership grants.
//!
//! The fabric, the node's sans-IO state machine, requests each of these jobs and gets its result as
//! an [`Input`]. The job runs on a blocking thread. Each call of `run` or `run_for_peer` (which has
//! a lower priority) takes two closures: the first makes the input if the node is overloaded or the
//! job panics, and the second is the job. An [`AskId`] matches a response to its request.
//!
//! A *question* is a program with its inputs, and an *answer* is its result. A *record* says which
//! node gave which answer, and has the digests of the outputs. `peer` is the node that sent the
//! data, which need not be the one that signed it.
//!
//! Every node publishes a log of the answers that it has. An announcement is a signed batch of new
//! log entries. For peers that are far behind, the log is cut into compressed segments, and a
//! signed manifest lists their digests.

use std::sync::Arc;

use bytes::Bytes;

use super::NodeEffects;
use crate::bao::ProvenPrefix;
use crate::fabric::{Input, SignatureCheck, segment};
use crate::id::{ContentId, NodeId};
use crate::membership::{Grant, Members};
use crate::message::{Announcement, AskId, Manifest, Message, SegmentName};
use crate::proof::Evidence;
use crate::verified::VerifiedReply;

/// Verifies a peer's answer to the question `id`: the signed record in `evidence`, and the output
/// bytes in `payloads`. The cassette, this node's store of answers, then decides whether the record
/// is acceptable, meaning that this node trusts it and has not invalidated its answer.
pub(super) fn answer(
    effects: &mut NodeEffects,
    peer: NodeId,
    ask: AskId,
    id: ContentId,
    evidence: Evidence,
    payloads: Vec<Bytes>,
) {
    let (verifier, cassette) = (Arc::clone(&effects.verifier), effects.cassette());
    effects.threads.run(
        // Report local overload as a `Busy` response, so that the fabric tries the next peer.
        move |_| Input::Message(peer, Message::Busy { ask }),
        move || {
            let checked = VerifiedReply::check(id, evidence, payloads, &*verifier);
            Input::answer_checked(peer, ask, checked, |record| cassette.accepts(record))
        },
    );
}

/// Like [`answer`], for large payloads that were downloaded and verified chunk by chunk.
pub(super) fn chunked_answer(
    effects: &mut NodeEffects,
    peer: NodeId,
    ask: AskId,
    id: ContentId,
    evidence: Evidence,
    proven: Vec<ProvenPrefix>,
) {
    let (verifier, cassette) = (Arc::clone(&effects.verifier), effects.cassette());
    effects.threads.run(
        move |_| Input::Message(peer, Message::Busy { ask }),
        move || {
            let checked = VerifiedReply::assemble(id, evidence, proven, &*verifier);
            Input::answer_checked(peer, ask, checked, |record| cassette.accepts(record))
        },
    );
}

/// Verifies the signature of an announcement. Also lists the non-reproducible questions for which
/// it announces a different answer than this node has, so that the fabric can fetch and compare
/// them.
pub(super) fn announcement(
    effects: &mut NodeEffects,
    peer: NodeId,
    announcement: Arc<Announcement>,
) {
    let (verifier, unchecked) = (Arc::clone(&effects.verifier), Arc::clone(&announcement));
    let cassette = effects.cassette();
    effects.threads.run_for_peer(
        // The fabric asks for it again after a later heartbeat (periodic message) of a peer.
        move |_| {
            Input::AnnouncementChecked(peer, unchecked, SignatureCheck::Overloaded, Vec::new())
        },
        move || {
            let verdict = SignatureCheck::of(&announcement, &*verifier);
            let differing = match verdict {
                SignatureCheck::Valid(_) => cassette.conflicting_observations(&announcement.batch),
                _ => Vec::new(),
            };
            Input::AnnouncementChecked(peer, announcement, verdict, differing)
        },
    );
}

/// Verifies the signature of a manifest. The result is `None` if it could not be checked.
pub(super) fn manifest(effects: &mut NodeEffects, peer: NodeId, manifest: Arc<Manifest>) {
    let (verifier, unchecked) = (Arc::clone(&effects.verifier), Arc::clone(&manifest));
    effects.threads.run_for_peer(
        move |_| Input::ManifestChecked(peer, unchecked, None),
        move || {
            let is_valid = manifest.verify(&*verifier);
            Input::ManifestChecked(peer, manifest, Some(is_valid))
        },
    );
}

/// Verifies a segment against its digest in `name`, and decodes it into keys (shortened question
/// ids). The result is `None` if it could not be checked.
pub(super) fn log_segment(
    effects: &mut NodeEffects,
    peer: NodeId,
    ask: AskId,
    name: SegmentName,
    bytes: Bytes,
) {
    effects.threads.run_for_peer(
        move |_| Input::SegmentChecked(peer, ask, None),
        move || {
            let checked = segment::check(&name, &bytes).map(|keys| (keys, bytes));
            Input::SegmentChecked(peer, ask, Some(checked))
        },
    );
}

/// Verifies grants: signed statements that admit a node to the fleet or revoke it. `members` is the
/// membership known so far. The result is `None` if they could not be checked.
pub(super) fn grants(
    effects: &mut NodeEffects,
    peer: NodeId,
    grants: Vec<Grant>,
    members: Arc<Members>,
) {
    let verifier = Arc::clone(&effects.verifier);
    effects.threads.run_for_peer(
        move |_| Input::GrantsChecked(peer, None),
        move || Input::GrantsChecked(peer, Some(members.check(grants, &*verifier))),
    );
}
