//! Entries of the memo table, named by a kind and a [`Key`].
//!
//! An entry is an ordinary answer of the class `Observed`, so nodes store and share it like any
//! other, and the one that was recorded last wins.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Host;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::evaluator::Evaluated;
use crate::id::{ContentId, Digest};
use crate::node::Delay;
use crate::node::control::calls;
use crate::reply::{Payload, Reply};
use crate::request::{Class, Code, Engine, Program, Request, Terms};

/// Builds the key of an entry from a sequence of byte strings.
///
/// The key is the BLAKE3 hash, derived with [`KEY_CONTEXT`], of each string preceded by its length
/// as eight little-endian bytes. The first string says what the key is for.
pub(crate) struct Key(blake3::Hasher);

impl Key {
    pub(crate) fn new(purpose: &str) -> Self {
        Self(blake3::Hasher::new_derive_key(KEY_CONTEXT)).with(purpose)
    }

    pub(crate) fn add(&mut self, bytes: impl AsRef<[u8]>) {
        let bytes = bytes.as_ref();
        self.0.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
    }

    pub(crate) fn with(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.add(bytes);
        self
    }

    pub(crate) fn and(self, digest: Digest) -> Self {
        self.with(digest.as_bytes())
    }

    pub(crate) fn finish(&self) -> Digest {
        Digest::from_bytes(*self.0.finalize().as_bytes())
    }
}

/// One entry, which may or may not have a value.
#[derive(Clone)]
pub(crate) struct Entry<'a> {
    host: &'a Host,
    pub(crate) request: Request,
    pub(crate) id: ContentId,
}

impl Host {
    /// The entry of this kind and key, in the host's scope.
    pub(crate) fn entry(&self, kind: &str, key: Digest) -> Result<Entry<'_>, EvalError> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let code = Code::Opaque { key, kind: kind.parse()?, version: VERSION };
        let program = Program { engine: Engine::Tool, abi: 1, code, entry: ENTRY_POINT.to_owned() };
        let mut request = Request::new(program).class(Class::Observed);
        request.scope = self.scope_of_questions();
        Ok(Entry { host: self, id: request.id()?, request })
    }
}

impl Entry<'_> {
    /// The value on this node or another one, whatever its age.
    pub(crate) async fn get(&self) -> Result<Option<Reply>, EvalError> {
        Ok(self.answer().await?.map(|answer| answer.reply))
    }

    async fn answer(&self) -> Result<Option<Answer>, EvalError> {
        match self.host.lookup(self.request.clone()).await {
            Ok(answer) => Ok(Some(answer)),
            Err(EvalError::NotHeld { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// As [`Self::get`], but only within the host's maximum age.
    pub(crate) async fn get_fresh(&self) -> Result<Option<Reply>, EvalError> {
        Ok(self.fresh_answer().await?.map(|answer| answer.reply))
    }

    /// As [`Self::get_fresh`], with where the value came from.
    pub(crate) async fn fresh_answer(&self) -> Result<Option<Answer>, EvalError> {
        let Some(answer) = self.answer().await? else { return Ok(None) };
        Ok(self.host.is_fresh(self.id, answer.reply.answer()).await?.then_some(answer))
    }

    /// As [`Self::get`], unless the value is known to be older than this. With `is_announced`,
    /// only peers that are known to have it are asked.
    pub(crate) async fn get_unless_older(
        &self,
        limit: Duration,
        is_announced: bool,
    ) -> Result<Option<Reply>, EvalError> {
        let terms = Terms { is_announced, ..Terms::default() };
        let answer = match self.host.lookup_on_terms(self.request.clone(), terms).await {
            Err(EvalError::NotHeld { .. }) => return Ok(None),
            found => found?,
        };
        let record = self.host.record_or_successor(&answer).await?;
        let age = record.and_then(|record| record.age(self.host.now()));
        Ok(age.is_none_or(|age| age <= limit).then_some(answer.reply))
    }

    /// What a lookup that is under way waits for. An older node cannot tell, and the lookup itself
    /// reports a node that has failed.
    pub(crate) async fn delay(&self) -> Option<Delay> {
        self.host.call(calls::delay(self.id, self.host.accepted())).await.unwrap_or_default()
    }

    /// Replaces the value.
    pub(crate) async fn put(&self, value: impl Into<Evaluated>) -> Result<(), EvalError> {
        let mut value: Evaluated = value.into();
        // Tells it from the records of c804c23, which keepers are not given.
        value.reply.facts.evaluator = ENTRY_POINT.into();
        self.host.record_evaluated(self.request.clone(), value).await.map(drop)
    }

    /// As [`Self::put`], but also wins against a peer's value whose clock was ahead. That has to be
    /// fetched first, so this is for small values.
    pub(crate) async fn put_as_latest(&self, value: impl Into<Evaluated>) -> Result<(), EvalError> {
        let terms = Terms { is_announced: true, ..Terms::default() };
        match self.host.lookup_on_terms(self.request.clone(), terms).await {
            Ok(earlier) => self.host.until_recorded(&earlier).await?,
            Err(EvalError::NotHeld { .. }) => {}
            Err(error) => return Err(error),
        }
        self.put(value).await
    }

    /// Retracts all values. Returns whether there was one.
    pub(crate) async fn retract(&self) -> Result<bool, EvalError> {
        let mut existed = false;
        // Retracting one value may uncover an older one on another node.
        for _ in 0..MAX_RETRACTIONS {
            let Some(reply) = self.get().await? else { break };
            existed = true;
            // This waits for the record of a peer's value, which a retraction in the fleet needs.
            self.host.is_fresh(self.id, reply.answer()).await?;
            if self.host.forget(crate::node::Forget::Answer(self.id)).await?.is_empty() {
                // It came from a peer, and its record is not written yet.
                self.host.retract(self.id, reply.answer()).await?;
            }
        }
        Ok(existed)
    }
}

/// A reply whose standard output is this value.
pub(crate) fn encode(value: &impl Serialize) -> Reply {
    Reply::ok(postcard::to_vec(value).expect("plain values encode into memory"))
}

/// The value in a reply from [`encode`]. `None` if the reply has another form.
pub(crate) fn decode<T: DeserializeOwned>(reply: &Reply) -> Option<T> {
    postcard::from_bytes(reply.stdout.as_ref().and_then(Payload::bytes)?).ok()
}

const KEY_CONTEXT: &str = "evalmesh 2026-12-26 a key of the memo table v1";
/// No Rust function has this path, so entries never collide with tools.
const ENTRY_POINT: &str = crate::node::bucket_calls::MEMO_ENTRY_POINT;
/// Raised when the values of entries change their form or meaning, which retires all older ones.
const VERSION: u32 = 2;
const MAX_RETRACTIONS: usize = 32;
