//! The key-value store behind the remote build cache, whose clients are tools such as Bazel and
//! ccache. It is built on a node, which runs in this process or in another one.
//!
//! Nodes map questions (a [`Request`], named by its [`ContentId`]) to answers (a [`Reply`]). This
//! store turns each key into a question and records the value as its answer. Values are therefore
//! persisted, fetched from peers and evicted like all other answers. A value of more than
//! [`CHUNK_BYTES`] is split into chunks, each recorded as an answer of its own.
//!
//! Keys live in scopes: namespaces such as `main` or `pr-17`. A client's [`Rights`] name the one
//! scope that it may write and those that it may read.
//!
//! Invariants: a value is recorded after its chunks, so a partial upload is never readable. The
//! first value of a key wins, with the exceptions listed at [`Store::write`].

mod upload;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::{Mutex, Semaphore};

pub(super) use self::upload::Upload;
use super::key::{Key, KeyKind};
use super::tokens::Rights;
use super::value::{Body, CHUNK_BYTES, Value};
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::{FLAKY, Host};
use crate::node::Forget;
use crate::record::{Evaluated, Root, RootKind, Trace};
use crate::reply::{Payload, Reply};
use crate::request::{Code, Engine, Name, Program, Request};

/// The kind of the questions for values. The kind is part of a question's id.
const VALUE_KIND: &str = "build-cache";
/// The kind of the questions for chunks.
const CHUNK_KIND: &str = "build-cache-piece";
/// How many chunks of one value are fetched concurrently.
const READ_AHEAD_CHUNKS: usize = 2;
/// Maximum number of concurrent writes. Further ones wait here, because the ledger (the node's log
/// on disk) rejects writes when its queue is full.
const MAX_CONCURRENT_WRITES: usize = 32;
/// How many locks the keys share. With this many, writes of different keys seldom meet.
const KEY_LOCKS: u64 = 1024;

/// The outcome of [`Store::write`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    /// The key has this value now.
    Stored,
    /// The key already has a different value, which was not replaced.
    Conflict,
}

/// The values stored on a node and its peers.
#[derive(Clone)]
pub(super) struct Store {
    node: Host,
    write_permits: Arc<Semaphore>,
    /// Makes the writes of one key take turns. A key's lock is chosen by its hash.
    key_locks: Arc<[Mutex<()>]>,
}

/// A question that serves only as a key: no program exists that could compute its answer.
fn question(kind: &str, scope: Option<&Name>, key: Bytes) -> Result<Request, EvalError> {
    // `version` and `abi` are hashed into the id. Changing them would orphan all stored values.
    let code = Code::Opaque { key, kind: kind.parse()?, version: 0 };
    let program = Program { engine: Engine::Host, abi: 1, code, entry: String::new() };
    Ok(Request { scope: scope.cloned(), ..Request::new(program) })
}

fn value_question(scope: &Name, key: &Key) -> Result<Request, EvalError> {
    question(VALUE_KIND, Some(scope), Bytes::copy_from_slice(key.name.as_bytes()))
}

/// Chunks have no scope, so equal chunks are stored once. Clients reach them only through a value.
fn chunk_question(digest: Digest) -> Result<Request, EvalError> {
    question(CHUNK_KIND, None, Bytes::copy_from_slice(digest.as_bytes()))
}

fn failed(error: impl std::fmt::Display) -> EvalError {
    EvalError::Failed(error.to_string())
}

impl Store {
    pub(super) fn new(node: Host) -> Self {
        let write_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES));
        Self { node, write_permits, key_locks: (0..KEY_LOCKS).map(|_| Mutex::new(())).collect() }
    }

    /// The value of a key, from the first readable scope that has all its bytes.
    pub(super) async fn find(
        &self,
        rights: &Rights,
        key: &Key,
    ) -> Result<Option<Value>, EvalError> {
        for scope in rights.readable() {
            let reply = self.lookup(value_question(scope, key)?.id()?).await?;
            if let Some(value) = reply.as_ref().and_then(Value::from_reply)
                && self.has_all_chunks(&value).await?
            {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    /// Stores a value in the client's writable scope. The value is on disk when this returns.
    ///
    /// An existing value is replaced only if data that it needs was evicted, or if the new value is
    /// a ccache manifest, which ccache updates in place.
    pub(super) async fn write(
        &self,
        rights: &Rights,
        key: &Key,
        value: &Value,
    ) -> Result<WriteOutcome, EvalError> {
        let request = value_question(rights.writable(), key)?;
        let (id, reply) = (request.id()?, value.to_reply()?);
        // `Reply::answer` is a digest of the reply's bytes, without the reported duration.
        let new_digest = reply.answer();
        let _lock = self.key_locks[(id.fingerprint() % KEY_LOCKS) as usize].lock().await;
        if let Some(existing) = self.lookup(id).await? {
            if existing.answer() == new_digest {
                return Ok(WriteOutcome::Stored);
            }
            if !value.is_ccache_manifest() && self.is_usable(rights, key, &existing).await? {
                self.report_conflict(&request, key).await?;
                return Ok(WriteOutcome::Conflict);
            }
            self.retract(id, &existing).await?;
        }
        self.record(request.clone(), reply).await?;
        // The value of another node may have arrived at the same moment.
        if self.lookup(id).await?.is_some_and(|existing| existing.answer() != new_digest) {
            self.report_conflict(&request, key).await?;
            return Ok(WriteOutcome::Conflict);
        }
        Ok(WriteOutcome::Stored)
    }

    /// Removes the value of a key from the client's writable scope, so that another can be written.
    #[cfg(feature = "remote-api")]
    pub(super) async fn remove(&self, rights: &Rights, key: &Key) -> Result<(), EvalError> {
        let id = value_question(rights.writable(), key)?.id()?;
        match self.lookup(id).await? {
            Some(existing) => self.retract(id, &existing).await,
            None => Ok(()),
        }
    }

    /// Retracts (invalidates) a value here, and on the peers that fetched it from here.
    async fn retract(&self, id: ContentId, value: &Reply) -> Result<(), EvalError> {
        // Without a local record, the value came from a peer, and is retracted by its digest.
        if self.node.forget(Forget::Answer(id)).await?.is_empty() {
            self.node.retract(id, value.answer()).await?;
        }
        Ok(())
    }

    /// Stores `reply` on this node as the answer to `request`.
    async fn record(&self, request: Request, reply: Reply) -> Result<(), EvalError> {
        let _permit = self.write_permits.acquire().await.map_err(failed)?;
        self.node.record(request, reply).await.map(drop)
    }

    /// A recorded answer of this node or of a peer.
    async fn lookup(&self, id: ContentId) -> Result<Option<Reply>, EvalError> {
        match self.node.get(id).await {
            Ok(answer) => Ok(Some(answer.reply)),
            Err(EvalError::NotHeld { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether every chunk of a value is stored locally, or a peer has announced that it holds it.
    async fn has_all_chunks(&self, value: &Value) -> Result<bool, EvalError> {
        let Body::Chunked(digests) = &value.body else { return Ok(true) };
        for digest in digests {
            let id = chunk_question(*digest)?.id()?;
            if !self.node.has_output(id, *digest).await?
                && self.node.holders(id).await?.nodes.is_empty()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a stored value is still usable: all of its chunks exist and, if it is the result of
    /// a build action, so do the output files that it refers to.
    async fn is_usable(
        &self,
        rights: &Rights,
        key: &Key,
        existing: &Reply,
    ) -> Result<bool, EvalError> {
        let Some(existing) = Value::from_reply(existing) else { return Ok(false) };
        if !self.has_all_chunks(&existing).await? {
            return Ok(false);
        }
        if key.kind == KeyKind::Action {
            for hash in existing.referenced_hashes() {
                if !self.has_content(rights, hash).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether content with this hash exists. An action's result does not name its hash function,
    /// so both are tried. Empty content always exists, without being stored.
    async fn has_content(&self, rights: &Rights, hash: &str) -> Result<bool, EvalError> {
        for key in [Key::from_sha256(hash), Key::from_blake3(hash)] {
            if key.is_empty_content() || self.find(rights, &key).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records a report that a key was given two different values, for `evalmesh flaky` to list.
    async fn report_conflict(&self, request: &Request, key: &Key) -> Result<(), EvalError> {
        let id = request.id()?;
        let scope = request.scope.as_ref().map_or("", Name::as_str);
        let title = format!("build cache, scope {scope}: {}", key.name);
        let text = format!(
            "{title}\ngot two different values. The first one stays, until \
             `evalmesh forget {id}`.\n"
        );
        // A trace lists the inputs (roots) of an answer. `evalmesh flaky` prints the name of the
        // `Question` root as the title of the report.
        let root = Root {
            kind: RootKind::Question,
            fingerprint: Digest::of(title.as_bytes()),
            name: title,
        };
        let trace = Some(Trace { roots: vec![root] });
        let evaluated = Evaluated { reply: Reply::ok(text), trace, upstream: Vec::new() };
        let key = Bytes::copy_from_slice(id.as_bytes());
        // The report is an answer too, to a question of the kind `FLAKY`.
        self.node.record_evaluated(question(FLAKY, None, key)?, evaluated).await?;
        Ok(())
    }

    /// The bytes of a value in this range, chunk by chunk.
    pub(super) fn read(
        self,
        value: Value,
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Bytes, EvalError>> {
        // Clips a chunk to the range. `start` is the offset of the chunk in the value.
        let clip = move |start: u64, bytes: &Bytes| {
            let local = |offset: u64| {
                usize::try_from(offset.saturating_sub(start)).unwrap_or(usize::MAX).min(bytes.len())
            };
            bytes.slice(local(range.start)..local(range.end))
        };
        match value.body {
            Body::Inline(bytes) => stream::iter([Ok(clip(0, &bytes))]).boxed(),
            Body::Chunked(digests) => {
                let len = CHUNK_BYTES as u64;
                let chunks = digests.into_iter().zip((0..).step_by(CHUNK_BYTES));
                let chunks: Vec<_> = chunks
                    .filter(|(_, start)| *start < range.end && start + len > range.start)
                    .collect();
                let read = move |(digest, start)| {
                    let (store, clip) = (self.clone(), clip);
                    async move { Ok(clip(start, &store.read_chunk(digest).await?)) }
                };
                stream::iter(chunks).map(read).buffered(READ_AHEAD_CHUNKS).boxed()
            }
        }
    }

    /// Stores a chunk, unless this node has it already. Returns its digest.
    async fn write_chunk(&self, bytes: Bytes) -> Result<Digest, EvalError> {
        let digest = Digest::of(&bytes);
        let request = chunk_question(digest)?;
        if !self.node.has_output(request.id()?, digest).await? {
            self.record(request, Reply::ok(bytes)).await?;
        }
        Ok(digest)
    }

    async fn read_chunk(&self, digest: Digest) -> Result<Bytes, EvalError> {
        let reply = self.node.get(chunk_question(digest)?.id()?).await?.reply;
        // `Reply::ok` in `write_chunk` stored the bytes as the reply's standard output.
        let bytes = reply.stdout.as_ref().and_then(Payload::bytes);
        let bytes = bytes.filter(|bytes| Digest::of(bytes) == digest).cloned();
        bytes.ok_or_else(|| failed("a chunk of a value does not match its digest"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_result_of_an_action_with_blake3_outputs_wins() {
        let node = crate::node::Node::builder().start().expect("a node");
        let (store, rights) = (Store::new(node.clone().into()), Rights::new("main", &[]).unwrap());
        let write = async |key: &Key, text: &str| {
            let mut upload = Upload::new(store.clone(), key);
            upload.add(text.as_bytes()).await.unwrap();
            store.write(&rights, key, &upload.finish().await.unwrap()).await.unwrap()
        };
        let hash = blake3::hash(b"output").to_string();
        write(&Key::from_blake3(&hash), "output").await;
        let action = Key { name: "ac/1".to_owned(), kind: KeyKind::Action };
        assert_eq!(write(&action, &hash).await, WriteOutcome::Stored);
        assert_eq!(write(&action, "another result").await, WriteOutcome::Conflict);
        node.shutdown();
    }
}
