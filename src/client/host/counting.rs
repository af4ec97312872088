//! Tells the node about the hits and misses of this process. Failures are ignored.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{Host, Inner};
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
        match self.connection().local() {
            Some(node) => node.count(lookup),
            None => self.enqueue(|queue| queue.lookups.push(lookup)),
        }
    }

    /// As [`Self::count`].
    #[cfg(feature = "cli")]
    pub(crate) fn credit(&self, credit: Credit) {
        match self.connection().local() {
            Some(node) => node.credit(credit),
            None => self.enqueue(|queue| queue.credits.push(credit)),
        }
    }

    fn enqueue(&self, push: impl FnOnce(&mut Queue)) {
        let mut queue = self.inner.uncounted.queue();
        if queue.lookups.len() + queue.credits.len() < MAX_UNCOUNTED {
            push(&mut queue);
        }
        if !std::mem::replace(&mut queue.has_sender, true) {
            drop(spawn(&self.inner.runtime, Arc::clone(&self.inner).keep_sending()));
        }
    }

    /// Sends what is queued.
    pub(super) async fn send_counts(&self) {
        let (host, runtime) = (Arc::clone(&self.inner), self.runtime());
        let sending = spawn(&runtime, async move { host.send_counts().await });
        tokio::select! {
            biased;
            _ = sending => {}
            true = sleep(&runtime, PATIENCE) => {}
        }
    }

    /// Makes a call that has no result, and waits a moment for it.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn tell(&self, call: ActivityCall) {
        drop(tokio::time::timeout(PATIENCE, self.inner.tell(&call)).await);
    }
}

impl Inner {
    /// Sends batches until there is nothing left.
    async fn keep_sending(self: Arc<Self>) {
        loop {
            self.send_counts().await;
            sleep(&self.runtime, BATCH_INTERVAL).await;
            let mut queue = self.uncounted.queue();
            if queue.lookups.is_empty() && queue.credits.is_empty() {
                queue.has_sender = false;
                return;
            }
        }
    }

    async fn send_counts(&self) {
        let _alone = self.uncounted.sending.lock().await;
        let lookups = std::mem::take(&mut self.uncounted.queue().lookups);
        if !lookups.is_empty() {
            self.tell(&ActivityCall::Count(lookups)).await;
        }
        let credits = std::mem::take(&mut self.uncounted.queue().credits);
        if !credits.is_empty() {
            self.tell(&ActivityCall::Credit(credits)).await;
        }
    }

    async fn tell(&self, call: &ActivityCall) {
        let call = calls::activity::<()>(call);
        if let Err(error) = self.node.call(call.call, call.is_repeatable).await {
            tracing::debug!(%error, "the node has not taken the counts");
        }
    }
}

impl Uncounted {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A process that exits without [`Host::close`] may lose the counts of this long.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// How long a caller waits for a node that does not respond.
const PATIENCE: Duration = Duration::from_secs(1);
/// Further calls are not counted while the node does not respond.
const MAX_UNCOUNTED: usize = 8192;
