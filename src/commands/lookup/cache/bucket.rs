//! A command's entries in the bucket.
//!
//! A lookup reads a dozen entries, and a request for each would be too slow. So the bucket has one
//! index for all entries of a key. A lookup that finds nothing nearby loads that, and starts over.

use super::markers::FAILED_ONCE;
use super::{ANSWER_KIND, Cache, NEWEST_KIND, Scope, State};
use crate::error::EvalError;
use crate::id::Digest;
use crate::node::bucket_calls::{BucketCall, BucketResponse, Offer};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BucketIndex {
    NoBucket,
    NotLoaded,
    Loaded,
}

impl Cache<'_> {
    /// Makes the node read the latest failures and retractions in its bucket, if it has one.
    pub(super) async fn catch_up(&mut self) -> Result<(), EvalError> {
        let response = self.host.ask_bucket(BucketCall::CatchUp).await?;
        if response != BucketResponse::NoBucket && self.bucket == BucketIndex::NoBucket {
            self.bucket = BucketIndex::NotLoaded;
        }
        Ok(())
    }

    /// Returns whether lookups may find more than before.
    pub(super) async fn load_bucket_index(&mut self) -> Result<bool, EvalError> {
        if self.bucket != BucketIndex::NotLoaded {
            return Ok(false);
        }
        self.bucket = BucketIndex::Loaded;
        self.host.load_bucket_index(self.key(Scope::Shared)).await
    }

    /// Lets a failure be compared with the runs that have ended since its lookup.
    pub(super) async fn reload_bucket_index(&self) {
        if self.bucket != BucketIndex::NoBucket
            && !self.question.is_compiler()
            && let Err(error) = self.host.load_bucket_index(self.key(Scope::Shared)).await
        {
            tracing::debug!(%error, "the bucket's index is not loaded again");
        }
    }

    /// Has the entries of a state uploaded, with its list. `is_new` is false after a hit.
    pub(super) async fn offer_to_bucket(&self, state: State, list: Digest, is_new: bool) {
        // Runners often have the same host name and path, and would share the key of a folder.
        if self.bucket == BucketIndex::NoBucket || state.scope == Scope::Folder {
            return;
        }
        let offer = async {
            let key = self.key(Scope::Shared);
            let Some(index) = self.host.bucket_index(key)? else { return Ok(()) };
            let mut hints =
                self.lists(Scope::Shared).ids(list, state.is_of_failure).await?.to_vec();
            hints.push(self.host.entry(NEWEST_KIND, key)?.id);
            let answer = self.entry(ANSWER_KIND, state)?.id;
            let mut entries = vec![answer, self.entry(FAILED_ONCE, state)?.id];
            entries.extend(self.verdicts(state)?.map(|entry| entry.id));
            entries.push(self.note_of_streams(state)?.id);
            // Tools, commands around a test, and people refer to an answer by its id.
            let by_id = if self.question.is_compiler() { Vec::new() } else { vec![answer] };
            let offer = Offer { index, hints, entries, by_id, is_new };
            self.host.ask_bucket(BucketCall::Offer(offer)).await.map(drop)
        };
        if let Err(error) = Box::pin(offer).await {
            tracing::debug!(%error, "not offered to the bucket");
        }
    }
}
