//! What commands ask of a node's bucket. Without one, these calls do nothing.

use crate::client::Host;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::node::bucket_calls::{BucketCall, BucketResponse};
use crate::node::control::calls;

impl Host {
    /// The id of the bucket's index for a command's key. `None` if its entries stay on this
    /// machine.
    pub(crate) fn bucket_index(&self, key: Digest) -> Result<Option<ContentId>, EvalError> {
        let entry = self.entry("bucket-index", key)?;
        Ok((!entry.request.stays_local()).then_some(entry.id))
    }

    /// Lets lookups find the entries that the bucket has for a key. Returns whether there are any.
    pub(crate) async fn load_bucket_index(&self, key: Digest) -> Result<bool, EvalError> {
        let Some(index) = self.bucket_index(key)? else { return Ok(false) };
        let response = self.ask_bucket(BucketCall::LoadIndex(index, self.accepted())).await?;
        Ok(response == BucketResponse::Loaded { has_entries: true })
    }

    pub(crate) async fn ask_bucket(&self, call: BucketCall) -> Result<BucketResponse, EvalError> {
        let response = Box::pin(self.call_if_known(calls::bucket(call))).await?;
        Ok(response.unwrap_or(BucketResponse::NoBucket))
    }
}
