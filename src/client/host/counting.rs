//! Tells the node about the hits and misses of this process. Failures are ignored.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::client::Host;
use crate::client::connection::Connection;
use crate::client::silence::sleep;
use crate::error::EvalError;
use crate::node::activity::{ActivityCall, Lookup};
use crate::node::control::calls;
use crate::node::spawn;

/// The calls that the node of another process has not been told about.
#[derive(Default)]
pub(super) struct Uncounted {
    lookups: Vec<Lookup>,
    is_sending: bool,
}

impl Host {
    /// As [`Node::metrics`](crate::node::Node::metrics).
    pub async fn metrics(&self) -> Result<String, EvalError> {
        self.send_counts().await;
        Ok(self.call(calls::activity(&ActivityCall::Metrics)).await?)
    }

    /// Counts a call without waiting. Another process is told in batches.
    pub(crate) fn count(&self, lookup: Lookup) {
        let connection = self.connection();
        if let Some(node) = connection.local() {
            return node.count(lookup);
        }
        let mut uncounted = lock(&self.inner.uncounted);
        if uncounted.lookups.len() < MAX_UNCOUNTED {
            uncounted.lookups.push(lookup);
        }
        if !std::mem::replace(&mut uncounted.is_sending, true) {
            let (queue, runtime) = (Arc::clone(&self.inner.uncounted), self.inner.runtime.clone());
            drop(spawn(&self.inner.runtime, async move {
                while send(&connection, &queue, true).await {
                    sleep(&runtime, BATCH_INTERVAL).await;
                }
            }));
        }
    }

    /// Sends what [`Self::count`] has queued.
    pub(super) async fn send_counts(&self) {
        let (connection, queue) = (self.connection(), Arc::clone(&self.inner.uncounted));
        let runtime = self.runtime();
        let sending = spawn(&runtime, async move { send(&connection, &queue, false).await });
        tokio::select! {
            biased;
            _ = sending => {}
            true = sleep(&runtime, PATIENCE) => {}
        }
    }

    /// Makes a call that has no result. It does not fail over, which a held claim could delay.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn tell(&self, call: ActivityCall) {
        let connection = self.connection();
        drop(
            tokio::time::timeout(PATIENCE, connection.call(calls::activity::<()>(&call).call))
                .await,
        );
    }
}

/// Returns whether there was anything to send. If not, the task that sends batches must end.
async fn send(connection: &Connection, queue: &Mutex<Uncounted>, is_task: bool) -> bool {
    let lookups = {
        let mut uncounted = lock(queue);
        if is_task {
            uncounted.is_sending = !uncounted.lookups.is_empty();
        }
        std::mem::take(&mut uncounted.lookups)
    };
    if lookups.is_empty() {
        return false;
    }
    drop(connection.call(calls::activity::<()>(&ActivityCall::Count(lookups)).call).await);
    true
}

fn lock(queue: &Mutex<Uncounted>) -> MutexGuard<'_, Uncounted> {
    queue.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A process that exits without [`Host::close`] may lose the counts of this long.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// How long a caller waits for a node that does not respond.
const PATIENCE: Duration = Duration::from_secs(1);
/// Further calls are not counted while the node does not respond.
const MAX_UNCOUNTED: usize = 8192;
