//! What only the build cache needs of a node.

use super::Host;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::node::control::calls;
use crate::request::Accept;

impl Host {
    /// As `Node::supersede`. The node of another process does a whole `forget` instead.
    pub(crate) async fn supersede(&self, id: ContentId) -> Result<Vec<ContentId>, EvalError> {
        match self.connection().local().cloned() {
            Some(node) => node.supersede(id).await,
            None => self.forget(crate::node::Forget::Answer(id)).await,
        }
    }

    /// Whether the node has the bytes of an output of the answer to `id`. Eviction may have deleted
    /// them and kept the record.
    pub(crate) async fn has_output(
        &self,
        id: ContentId,
        digest: Digest,
    ) -> Result<bool, EvalError> {
        let Some(cassette) = self.connection().local().map(|node| node.cassette().clone()) else {
            return Ok(self.record_of(id).await?.is_some());
        };
        // The bytes outlast the membership of their producer, but no lookup returns them then.
        if self.call(calls::accepted_record(id, Some(Accept::Members))).await?.is_none() {
            return Ok(false);
        }
        // The caller relies on it from now on, as after a hit.
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.connection().local().and_then(crate::node::Node::bucket) {
            bucket.offer_one(id, false);
        }
        let read = self.blocking(move || cassette.payload_range(id, digest, 0, 1)).await?;
        Ok(read.map_err(|error| EvalError::Ledger(error.to_string()))?.is_some())
    }

    /// The disk budget of the node, if it has one and runs in this process.
    pub(crate) fn disk_budget(&self) -> Option<u64> {
        self.connection().local()?.disk_budget()
    }
}
