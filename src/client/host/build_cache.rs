//! What only the build cache needs of a node.

use super::Host;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};

impl Host {
    /// As `Node::supersede`. The node of another process does a whole `forget` instead.
    pub(crate) async fn supersede(&self, id: ContentId) -> Result<Vec<ContentId>, EvalError> {
        match self.connection().local().cloned() {
            Some(node) => node.supersede(id).await,
            None => self.forget(crate::node::Forget::Answer(id)).await,
        }
    }

    /// Whether the node has the bytes of an output of the answer to `id`. Eviction may have deleted
    /// them and kept the record, and their producer may have left the fleet.
    pub(crate) async fn has_output(
        &self,
        id: ContentId,
        digest: Digest,
    ) -> Result<bool, EvalError> {
        let Some(cassette) = self.connection().local().map(|node| node.cassette().clone()) else {
            return Ok(self.record_of(id).await?.is_some());
        };
        // The caller relies on it from now on, as after a hit.
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.connection().local().and_then(crate::node::Node::bucket) {
            bucket.offer_one(id, false);
        }
        let found = self.blocking(move || cassette.has_payload(id, digest)).await?;
        found.map_err(|error| EvalError::Ledger(error.to_string()))
    }

    /// The disk budget of the node, if it has one and runs in this process.
    pub(crate) fn disk_budget(&self) -> Option<u64> {
        self.connection().local()?.disk_budget()
    }
}
