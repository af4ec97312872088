//! Applies the retractions that peers send.
//!
//! A node retracts an answer that has turned out to be wrong or outdated, and tells its peers. Each
//! answer is named by the id of its question and its own digest. This node retracts its copy only
//! if the sender is the node that produced it, so nobody can retract the answers of others.
//!
//! A copy may still be downloading, or queued for the disk, when its retraction arrives. So the
//! cassette, this node's store of answers, is searched again a few times.

use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use super::NodeEffects;
use crate::id::{ContentId, Digest, NodeId};
use crate::node::Node;

/// When a peer takes answers back, this node searches for them several times, because some may be
/// on their way to it or to its disk. These are the pauses before each search.
const SEARCH_PAUSES: [Duration; 4] =
    [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(10), Duration::from_mins(1)];
/// How many messages that take answers back may have their search repeated at the same time. For
/// the others this node searches once.
pub(super) const MAX_REPEATED: usize = 64;

/// Applies one message of retractions in a background task.
pub(super) fn apply(effects: &mut NodeEffects, peer: NodeId, answers: Vec<(ContentId, Digest)>) {
    let repeat_permit = Arc::clone(&effects.repeat_permits).try_acquire_owned();
    let (node, answers) = (effects.node.clone(), Arc::new(answers));
    let permits = effects.threads.free_for_peers();
    effects.node.inner.runtime.spawn(async move {
        for pause in SEARCH_PAUSES {
            tokio::time::sleep(pause).await;
            let permit = Arc::clone(&permits).acquire_owned().await;
            let (node, answers) = (node.clone(), Arc::clone(&answers));
            let search = move || take_back(&node, peer, &answers);
            drop(tokio::task::spawn_blocking(search).await);
            drop(permit);
            if repeat_permit.is_err() {
                break;
            }
        }
    });
}

/// Takes back those of these answers that the peer gave to this node.
fn take_back(node: &Node, peer: NodeId, answers: &[(ContentId, Digest)]) {
    for &(id, answer) in answers {
        if node.cassette().is_given_by(id, answer, peer) {
            node.inner.recorder.retract(id, answer, node.unix_micros(), move |result| {
                debug!(id = %id.short(), ?result, "a peer took its answer back");
            });
        }
    }
}
