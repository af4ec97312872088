//! The lists of inputs that a key leads to.
//!
//! What a computation reads depends on what it finds, so one key has several lists: that of a cold
//! build and that of a warm one, for example. They are independent of each other. A caller
//! fingerprints the inputs of each, newest first, and looks for an entry under those fingerprints.
//!
//! Invariant: lists are only hints. A lost, outdated or forged one can cause a miss, but no wrong
//! hit. So concurrent writers need no lock, and the caller's trust does not apply to them.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry::{decode, encode};
use crate::client::Host;
use crate::error::EvalError;
use crate::id::Digest;

/// Limit on the lists of one key. Unrelated projects share a key if they use the same command line.
const MAX_LISTS: usize = 64;
const INDEX_KIND: &str = "input-lists";
const LIST_KIND: &str = "input-list";

/// Describes one list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    /// The hash of the list.
    pub(crate) list: Digest,
    /// A few files that existed, by which a caller can pass over the list without fetching it.
    pub(crate) witnesses: Vec<Vec<u8>>,
    /// How long the computation took when the list was added.
    pub(crate) took: Duration,
}

/// The lists of one key.
pub(crate) struct Lists {
    host: Host,
    key: Digest,
}

impl Lists {
    pub(crate) fn new(host: &Host, key: Digest) -> Self {
        Self { host: host.for_hints(), key }
    }

    /// Describes all lists, newest first.
    pub(crate) async fn summaries(&self) -> Result<Vec<Summary>, EvalError> {
        let index = self.host.entry(INDEX_KIND, self.key)?.get().await?;
        Ok(index.as_ref().and_then(decode).unwrap_or_default())
    }

    /// The list with this hash, unless it is lost.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        list: Digest,
    ) -> Result<Option<Vec<T>>, EvalError> {
        Ok(self.host.entry(LIST_KIND, list)?.get().await?.as_ref().and_then(decode))
    }

    /// Makes this list the newest one. Returns its hash.
    pub(crate) async fn add<T: Serialize>(
        &self,
        inputs: &[T],
        witnesses: Vec<Vec<u8>>,
        took: Duration,
    ) -> Result<Digest, EvalError> {
        let encoded = encode(&inputs);
        let list = encoded.answer();
        let entry = self.host.entry(LIST_KIND, list)?;
        if entry.get().await?.is_none() {
            entry.put(encoded).await?;
        }
        let mut summaries = self.summaries().await?;
        let is_same = |other: &Summary| other.list == list && other.witnesses == witnesses;
        if !summaries.first().is_some_and(is_same) {
            summaries.retain(|other| !is_same(other));
            summaries.truncate(MAX_LISTS - 1);
            summaries.insert(0, Summary { list, witnesses, took });
            // The time makes this a new value, also if the order is one that the index had before.
            let index = encode(&(summaries, crate::node::unix_micros()));
            self.host.entry(INDEX_KIND, self.key)?.put(index).await?;
        }
        Ok(list)
    }
}
