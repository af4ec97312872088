//! Tells the node about the hits and misses of this process. Failures are ignored.
//!
//! Counts go to the present node, without a failover. They are not worth starting a node, and a
//! repetition could count a call twice.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{Host, Inner};
use crate::client::connection::Connection;
use crate::client::silence::sleep;
use crate::error::EvalError;
use crate::node::activity::{ActivityCall, Credit, Lookup};
use crate::node::control::calls;
use crate::node::spawn;

/// What the node of another process has not been told about.
#[derive(Default)]
pub(super) struct Uncounted {
    queue: Mutex<Queue>,
    /// Locked while a batch is on its way, so that closing can wait for it.
    sending: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Queue {
    lookups: Vec<Lookup>,
    credits: Vec<Credit>,
    /// Whether a task is going to send them.
    has_sender: bool,
}

impl Host {
    /// As [`Node::metrics`](crate::node::Node::metrics).
    pub async fn metrics(&self) -> Result<String, EvalError> {
        self.send_counts().await;
        Ok(self.call(calls::activity(&ActivityCall::Metrics)).await?)
    }

    /// Counts a call without waiting. Another process is told in batches.
    pub(crate) fn count(&self, lookup: Lookup) {
        match self.connection() {
            Connection::InProcess(node) => node.count(lookup),
            Connection::OtherProcess(_) => self.enqueue(|queue| queue.lookups.push(lookup)),
        }
    }

    /// As [`Self::count`].
    #[cfg(feature = "cli")]
    pub(crate) fn credit(&self, credit: Credit) {
        match self.connection() {
            Connection::InProcess(node) => node.credit(credit),
            Connection::OtherProcess(_) => self.enqueue(|queue| queue.credits.push(credit)),
        }
    }

    fn enqueue(&self, push: impl FnOnce(&mut Queue)) {
        let mut queue = self.inner.uncounted.queue();
        if queue.lookups.len() + queue.credits.len() < MAX_UNCOUNTED {
            push(&mut queue);
        }
        if !std::mem::replace(&mut queue.has_sender, true) {
            drop(spawn(&self.inner.runtime, keep_sending(Arc::clone(&self.inner))));
        }
    }

    /// Sends what is queued.
    pub(super) async fn send_counts(&self) {
        let (connection, uncounted) = (self.connection(), Arc::clone(&self.inner.uncounted));
        let runtime = self.runtime();
        let sending = spawn(&runtime, async move { uncounted.send(&connection).await });
        tokio::select! {
            biased;
            _ = sending => {}
            true = sleep(&runtime, PATIENCE) => {}
        }
    }

    /// Makes a call that has no result, and waits a moment for it.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn tell(&self, call: ActivityCall) {
        drop(tokio::time::timeout(PATIENCE, tell(&self.connection(), &call)).await);
    }
}

/// Sends batches until there is nothing left.
async fn keep_sending(host: Arc<Inner>) {
    loop {
        host.uncounted.send(&host.node.connection()).await;
        sleep(&host.runtime, BATCH_INTERVAL).await;
        let mut queue = host.uncounted.queue();
        if queue.lookups.is_empty() && queue.credits.is_empty() {
            queue.has_sender = false;
            return;
        }
    }
}

impl Uncounted {
    async fn send(&self, connection: &Connection) {
        let _alone = self.sending.lock().await;
        let lookups = std::mem::take(&mut self.queue().lookups);
        if !lookups.is_empty() {
            tell(connection, &ActivityCall::Count(lookups)).await;
        }
        let credits = std::mem::take(&mut self.queue().credits);
        if !credits.is_empty() {
            tell(connection, &ActivityCall::Credit(credits)).await;
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn tell(connection: &Connection, call: &ActivityCall) {
    if let Err(error) = connection.call(calls::activity::<()>(call).call).await {
        tracing::debug!(%error, "the node has not taken the counts");
    }
}

/// A process that exits without [`Host::close`] may lose the counts of this long.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// How long a caller waits for a node that does not respond.
const PATIENCE: Duration = Duration::from_secs(1);
/// Further calls are not counted while the node does not respond.
const MAX_UNCOUNTED: usize = 8192;
