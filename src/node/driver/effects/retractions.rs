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

/// The delay before each search for the answers of one message.
const SEARCH_DELAYS: [Duration; 4] =
    [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(10), Duration::from_mins(1)];
/// Messages whose search may be waiting for a retry. Further messages get only the first search.
pub(super) const MAX_RETRYING: usize = 64;

/// Applies one message of retractions in a background task.
pub(super) fn apply(effects: &mut NodeEffects, peer: NodeId, answers: Vec<(ContentId, Digest)>) {
    let retry_permit = Arc::clone(&effects.retry_permits).try_acquire_owned();
    let (node, answers) = (effects.node.clone(), Arc::new(answers));
    let thread_permits = effects.threads.peer_thread_permits();
    effects.node.inner.runtime.spawn(async move {
        for delay in SEARCH_DELAYS {
            tokio::time::sleep(delay).await;
            let thread_permit = Arc::clone(&thread_permits).acquire_owned().await;
            let (node, answers) = (node.clone(), Arc::clone(&answers));
            let search = move || retract_copies(&node, peer, &answers);
            drop(tokio::task::spawn_blocking(search).await);
            drop(thread_permit);
            if retry_permit.is_err() {
                break;
            }
        }
    });
}

/// Retracts those of `answers` that are stored here and that `peer` produced. Blocks.
fn retract_copies(node: &Node, peer: NodeId, answers: &[(ContentId, Digest)]) {
    for &(id, answer) in answers {
        if node.cassette().has_answer_from(id, answer, peer) {
            node.inner.recorder.retract(id, answer, node.unix_micros(), move |result| {
                debug!(id = %id.short(), ?result, "a peer retracted its answer");
            });
        }
    }
}
