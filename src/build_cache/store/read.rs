//! Looks values up and reads them.
//!
//! Invariant: a value is reported only after this node has got its bytes. That a peer has announced
//! them proves nothing, because the peer may have stopped or evicted them since.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tokio::sync::OwnedSemaphorePermit;

use super::{Store, chunk_question, failed, value_question};
use crate::build_cache::key::Key;
use crate::build_cache::tokens::Rights;
use crate::build_cache::value::{Body, CHUNK_BYTES, Value};
use crate::error::EvalError;
use crate::id::Digest;
use crate::reply::Payload;
use crate::request::Name;
use crate::request::{Accept, Terms};

/// How many chunks of one value are read or fetched concurrently.
const CONCURRENT_CHUNKS: usize = 2;

/// The bytes of a value, or of a range of it.
pub(in crate::build_cache) type Content = BoxStream<'static, Result<Bytes, EvalError>>;

/// A chunk that was read for a response which has not begun.
struct Prepared {
    digest: Digest,
    /// The offset in the value.
    start: u64,
    /// `None` if too many chunks are in memory. Then this one is read again when it is sent.
    held: Option<(Bytes, OwnedSemaphorePermit)>,
}

impl Store {
    /// The value of a key, from the first readable scope that has all its bytes. Fetches those that
    /// are not on this node.
    pub(in crate::build_cache) async fn find(
        &self,
        rights: &Rights,
        key: &Key,
    ) -> Result<Option<Value>, EvalError> {
        for scope in rights.readable() {
            if let Some(value) = self.value(scope, key).await?
                && self.fetch_chunks(&value).await?
            {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    /// As [`Self::find`], with the bytes in the range that `range` chooses for the value's length.
    pub(in crate::build_cache) async fn open(
        &self,
        rights: &Rights,
        key: &Key,
        range: impl Fn(u64) -> Range<u64>,
    ) -> Result<Option<(Value, Content)>, EvalError> {
        for scope in rights.readable() {
            if let Some(value) = self.value(scope, key).await?
                && let Some(content) = self.prepare(&value, range(value.len)).await?
            {
                return Ok(Some((value, content)));
            }
        }
        Ok(None)
    }

    /// Whether this node itself has all `len` bytes of a key. Asks no peer.
    #[cfg(feature = "remote-api")]
    pub(in crate::build_cache) async fn has_locally(
        &self,
        rights: &Rights,
        key: &Key,
        len: u64,
    ) -> Result<bool, EvalError> {
        if key.is_empty_content() {
            return Ok(len == 0);
        }
        'scopes: for scope in rights.readable() {
            let reply = self.lookup_locally(value_question(scope, key)?.id()?).await?;
            let value = reply.as_ref().and_then(Value::from_reply);
            let Some(value) = value.filter(|value| value.len == len) else { continue };
            for digest in value.chunks() {
                if !self.has_chunk(digest).await? {
                    continue 'scopes;
                }
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// All bytes of a value in one buffer. `None` if a part is lost.
    #[cfg(feature = "remote-api")]
    pub(super) async fn read_whole(&self, value: &Value) -> Result<Option<Bytes>, EvalError> {
        if let Body::Inline(bytes) = &value.body {
            return Ok(Some(bytes.clone()));
        }
        let mut whole = Vec::new();
        for digest in value.chunks() {
            let Some(bytes) = self.read_chunk(digest).await? else { return Ok(None) };
            whole.extend_from_slice(&bytes);
        }
        Ok(Some(whole.into()))
    }

    /// The value of a key in one scope, whose chunks may be lost. Empty content is always found,
    /// because Bazel does not upload it.
    pub(super) async fn value(&self, scope: &Name, key: &Key) -> Result<Option<Value>, EvalError> {
        if key.is_empty_content() {
            return Ok(Some(Value::empty()));
        }
        let answer = match self.node.get(value_question(scope, key)?.id()?).await {
            Err(EvalError::NotHeld { .. }) => return Ok(None),
            answer => answer?,
        };
        // The chunks of a larger value would evict each other while they are fetched.
        let value = Value::from_reply(&answer.reply).filter(|value| value.len <= self.max_len);
        Ok(value.map(|value| Value { origin: Some(answer.origin), ..value }))
    }

    /// Fetches the chunks that this node lacks. Returns whether it got all.
    pub(super) async fn fetch_chunks(&self, value: &Value) -> Result<bool, EvalError> {
        let fetch = |digest: Digest| async move {
            Ok(self.has_chunk(digest).await? || self.read_chunk(digest).await?.is_some())
        };
        let fetched = stream::iter(value.chunks()).map(fetch).buffer_unordered(CONCURRENT_CHUNKS);
        fetched.try_all(std::future::ready).await
    }

    /// Reads the chunks in a range, and keeps as many in memory as are allowed, where eviction
    /// cannot reach them. `None` if one is lost.
    async fn prepare(
        &self,
        value: &Value,
        range: Range<u64>,
    ) -> Result<Option<Content>, EvalError> {
        let Range { start: from, end: to } = range;
        // Clips a chunk to the range. `start` is the offset of the chunk in the value.
        let clip = move |start: u64, bytes: &Bytes| {
            let local = |offset: u64| {
                usize::try_from(offset.saturating_sub(start)).unwrap_or(usize::MAX).min(bytes.len())
            };
            bytes.slice(local(from)..local(to))
        };
        if let Body::Inline(bytes) = &value.body {
            return Ok(Some(stream::iter([Ok(clip(0, bytes))]).boxed()));
        }
        let mut wanted: Vec<(Digest, u64)> =
            value.chunks().into_iter().zip((0..).step_by(CHUNK_BYTES)).collect();
        wanted.retain(|(_, start)| *start < to && start + CHUNK_BYTES as u64 > from);
        let read = |(digest, start): (Digest, u64)| async move {
            Ok::<_, EvalError>(self.read_chunk(digest).await?.map(|bytes| {
                let permit = Arc::clone(&self.held_chunks).try_acquire_owned().ok();
                Prepared { digest, start, held: permit.map(|permit| (bytes, permit)) }
            }))
        };
        let mut reads = stream::iter(wanted).map(read).buffered(CONCURRENT_CHUNKS);
        let mut prepared = Vec::new();
        while let Some(chunk) = reads.try_next().await? {
            let Some(chunk) = chunk else { return Ok(None) };
            prepared.push(chunk);
        }
        let store = self.clone();
        let send = move |Prepared { digest, start, held }: Prepared| {
            let store = store.clone();
            async move {
                let bytes = match held {
                    Some((bytes, _permit)) => Some(bytes),
                    None => store.read_chunk(digest).await?,
                };
                Ok(clip(start, &bytes.ok_or_else(|| failed("a value was lost while it was sent"))?))
            }
        };
        Ok(Some(stream::iter(prepared).map(send).buffered(CONCURRENT_CHUNKS).boxed()))
    }

    /// Whether this node has a chunk. Counts as a use, which delays its eviction.
    pub(super) async fn has_chunk(&self, digest: Digest) -> Result<bool, EvalError> {
        self.node.has_output(chunk_question(digest)?.id()?, digest).await
    }

    /// A chunk from this node or a peer.
    async fn read_chunk(&self, digest: Digest) -> Result<Option<Bytes>, EvalError> {
        // Its hash is checked, so `accept` need not apply. It does not in `has_chunk` either.
        let id = chunk_question(digest)?.id()?;
        let answer = self.node.answer_on_terms(id, Some(Accept::Members), Terms::default()).await?;
        // `write_chunk` stored the bytes as the reply's standard output.
        let bytes =
            answer.as_ref().and_then(|it| it.reply.stdout.as_ref()).and_then(Payload::bytes);
        Ok(bytes.filter(|bytes| Digest::of(bytes) == digest).cloned())
    }
}
