//! The lists of inputs that a key leads to.
//!
//! What a computation reads depends on what it finds, so one key has several lists: that of a cold
//! build and that of a warm one, for example. They are independent of each other. A caller
//! fingerprints the inputs of each, newest first, and looks for an entry under those fingerprints.
//!
//! An *index* names the lists of a key. Nodes with a label have one of their own: they cannot read
//! that of the others, and would replace it. Failures have their own too, so that later passes
//! do not displace their lists.
//!
//! Invariant: lists are only hints. A lost, outdated or forged one can hide an entry, but leads to
//! none for other inputs. So concurrent writers need no lock, and `accept` does not apply to them.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, Key, decode, encode};
use crate::client::Host;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::node::control::calls;
use crate::request::{Accept, Label, Terms};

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
    /// The positions in the list of the paths that it has found missing, and has made.
    pub(crate) made: Vec<usize>,
}

#[derive(Clone, Copy)]
struct IndexName {
    label: Option<Label>,
    of_failures: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Index {
    summaries: Vec<Summary>,
    /// Makes this a new value, also if the order is one that the index had before.
    written_at: u64,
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

    /// Describes the lists of each index of passes or of failures, newest first. Unless
    /// `is_likely`, only the peers that have announced an index are asked.
    pub(crate) async fn summaries(
        &self,
        labels: &[Option<Label>],
        of_failures: bool,
        is_likely: bool,
    ) -> Result<Vec<Vec<Summary>>, EvalError> {
        let mut indexes = Vec::new();
        for &label in labels {
            // Most keys have only the first index. The others must not cost a round trip.
            let is_announced = !is_likely || !indexes.is_empty();
            indexes
                .push(self.index(IndexName { label, of_failures }, is_announced).await?.summaries);
        }
        Ok(indexes)
    }

    /// The labels that have an index, first that which this node writes. They are the same for
    /// all keys.
    pub(crate) async fn labels(&self) -> Result<Vec<Option<Label>>, EvalError> {
        Ok(self.host.call_if_known(calls::usable_labels()).await?.unwrap_or_else(|| vec![None]))
    }

    async fn index(&self, name: IndexName, is_announced: bool) -> Result<Index, EvalError> {
        let request = self.index_entry(name)?.request;
        match self.host.lookup_on_terms(request, Terms { is_announced, ..Terms::default() }).await {
            Err(EvalError::NotHeld { .. }) => Ok(Index::default()),
            found => Ok(decode(&found?.reply).unwrap_or_default()),
        }
    }

    fn index_entry(&self, name: IndexName) -> Result<Entry<'_>, EvalError> {
        let key = Key::new("index").and(self.key).with([u8::from(name.of_failures)]);
        let label = name.label.as_ref().map_or(&[][..], |label| label.as_bytes());
        self.host.entry(INDEX_KIND, key.with(label).finish())
    }

    /// The list with this hash, unless it is lost.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        list: Digest,
    ) -> Result<Option<Vec<T>>, EvalError> {
        Ok(self.host.entry(LIST_KIND, list)?.get().await?.as_ref().and_then(decode))
    }

    /// The ids of a list, and of the index in which this node names it.
    pub(crate) async fn ids(
        &self,
        list: Digest,
        of_failures: bool,
    ) -> Result<[ContentId; 2], EvalError> {
        let label = self.labels().await?.first().copied().flatten();
        let index = self.index_entry(IndexName { label, of_failures })?;
        Ok([self.host.entry(LIST_KIND, list)?.id, index.id])
    }

    /// Makes this list the newest one. Returns its hash.
    pub(crate) async fn add<T: Serialize>(
        &self,
        inputs: &[T],
        witnesses: Vec<Vec<u8>>,
        made: Vec<usize>,
        took: Duration,
        has_failed: bool,
    ) -> Result<Digest, EvalError> {
        let encoded = encode(&inputs);
        let list = encoded.answer();
        // The records of another node may end with its membership, before this node's answer does.
        let own = Self { host: self.host.accept(Accept::Only([].into())), key: self.key };
        let entry = own.host.entry(LIST_KIND, list)?;
        if entry.get().await?.is_none() {
            entry.put(encoded).await?;
        }
        let label = self.labels().await?.first().copied().flatten();
        let name = IndexName { label, of_failures: has_failed };
        let mut summaries = self.index(name, false).await?.summaries;
        let is_same = |other: &Summary| {
            other.list == list && other.witnesses == witnesses && other.made == made
        };
        let now = crate::node::unix_micros();
        if !summaries.first().is_some_and(is_same)
            || !own.index(name, false).await?.summaries.iter().any(is_same)
        {
            summaries.retain(|other| !is_same(other));
            summaries.truncate(MAX_LISTS - 1);
            summaries.insert(0, Summary { list, witnesses, took, made });
            let index = Index { summaries, written_at: now };
            self.index_entry(name)?.put(encode(&index)).await?;
        }
        Ok(list)
    }
}
