//! Applies the unsigned retractions that peers send, as all do that speak only protocol 9.
//!
//! A *question* is a request to run a program. Its *answer* is the result, which nodes cache and
//! copy from each other.
//!
//! A node retracts an answer that has turned out to be wrong or outdated, and tells its peers. Each
//! answer is named by the id of its question and its own digest. This node retracts its copy only
//! if the sender is the node that produced it, so nobody can retract the answers of others.
//!
//! A copy may still be downloading, or queued for the disk, when its retraction arrives. So the
//! cassette, this node's store of answers, is searched again a few times.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, warn};

use super::NodeEffects;
use crate::id::{ContentId, Digest, NodeId};
use crate::node::{Node, spawn, spawn_blocking};

/// The delay before each search for the answers of one message.
const SEARCH_DELAYS: [Duration; 4] =
    [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(10), Duration::from_mins(1)];
/// How many messages may have their search repeated at a time. Others get only the first search.
const MAX_RETRYING: usize = 64;
/// Messages of one peer that may be in progress: up to a million retractions, in 64 MiB. Further
/// ones are dropped. The limit is per peer, so that a flood displaces nobody else's retractions.
const MAX_PENDING_PER_PEER: usize = 1024;

/// Bounds the tasks that apply retractions.
pub(super) struct Permits {
    /// [`MAX_PENDING_PER_PEER`] permits for each peer that has messages in progress.
    pending: BTreeMap<NodeId, Arc<Semaphore>>,
    /// [`MAX_RETRYING`] permits.
    retrying: Arc<Semaphore>,
}

impl Permits {
    pub(super) fn new() -> Self {
        Self { pending: BTreeMap::new(), retrying: Arc::new(Semaphore::new(MAX_RETRYING)) }
    }

    /// A permit for one more message of `peer`. `None` if it has reached its limit.
    fn admit(&mut self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        self.pending.retain(|_, permits| permits.available_permits() < MAX_PENDING_PER_PEER);
        let new = || Arc::new(Semaphore::new(MAX_PENDING_PER_PEER));
        Arc::clone(self.pending.entry(peer).or_insert_with(new)).try_acquire_owned().ok()
    }
}

/// Applies one message of retractions in a background task. `effects` is the state with which the
/// node's event loop performs I/O.
pub(super) fn apply(effects: &mut NodeEffects, peer: NodeId, answers: Vec<(ContentId, Digest)>) {
    let Some(pending_permit) = effects.retraction_permits.admit(peer) else {
        warn!(peer = %peer.short(), count = answers.len(), "too many retractions; dropping some");
        return;
    };
    let retry_permit = Arc::clone(&effects.retraction_permits.retrying).try_acquire_owned();
    let (node, answers) = (effects.node.clone(), Arc::new(answers));
    // Bounds the blocking threads that work for peers.
    let thread_permits = effects.threads.peer_thread_permits();
    spawn(&effects.node.inner.runtime, async move {
        for delay in SEARCH_DELAYS {
            tokio::time::sleep(delay).await;
            let thread_permit = Arc::clone(&thread_permits).acquire_owned().await;
            let (node, answers) = (node.clone(), Arc::clone(&answers));
            let search = move || retract_copies(&node, peer, &answers);
            drop(spawn_blocking(&Handle::current(), search).await);
            drop(thread_permit);
            if retry_permit.is_err() {
                break;
            }
        }
        drop(pending_permit);
    });
}

/// Retracts those of `answers` that are stored here and that `peer` produced. Blocks.
fn retract_copies(node: &Node, peer: NodeId, answers: &[(ContentId, Digest)]) {
    for &(id, answer) in answers {
        if node.cassette().has_answer_from(id, answer, peer) {
            node.inner.recorder.retract(
                id,
                answer,
                node.unix_micros(),
                move |result| match result {
                    Ok(_) => debug!(id = %id.short(), "a peer retracted its answer"),
                    Err(error) => warn!(%error, id = %id.short(), "cannot record a retraction"),
                },
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    #[test]
    fn a_flood_from_one_peer_is_bounded_and_does_not_displace_other_peers() {
        let node = Node::builder().start().unwrap();
        let mut effects = NodeEffects::new(node.clone(), Arc::new(Identity::from_seed([1; 32])));
        // No search can start, as if all threads waited for a slow disk.
        effects.threads.peer_thread_permits().forget_permits(usize::MAX);
        let tasks = || node.runtime().metrics().num_alive_tasks();
        // After this the task of the node's event loop exists.
        crate::node::block_on(node.status());
        let before = tasks();
        for _ in 0..2 * MAX_PENDING_PER_PEER {
            apply(&mut effects, NodeId::from_bytes([2; 32]), Vec::new());
        }
        apply(&mut effects, NodeId::from_bytes([3; 32]), Vec::new());
        assert_eq!(tasks() - before, MAX_PENDING_PER_PEER + 1);
    }
}
