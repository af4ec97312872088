//! The key-value store behind the remote build cache, whose clients are tools such as Bazel and
//! ccache. It is built on a node, which runs in this process or in another one.
//!
//! Nodes map questions (a [`Request`], named by its [`ContentId`]) to answers (a [`Reply`]). This
//! store turns each key into a question and records the value as its answer. Values are therefore
//! persisted, fetched from peers and evicted like all other answers. A value of more than
//! `CHUNK_BYTES` is split into chunks, each recorded as an answer of its own.
//!
//! Keys live in scopes: namespaces such as `main` or `pr-17`. A client's [`Rights`] name the one
//! scope that it may write and those that it may read.
//!
//! Invariants: a value is recorded after its chunks, so a partial upload is never readable. The
//! first value of a key wins, with the exceptions listed at [`Store::write`].

#[cfg(feature = "remote-api")]
pub(super) mod actions;
mod read;
mod upload;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Mutex, Semaphore};

pub(super) use self::upload::Upload;
use super::key::{Key, KeyKind};
use super::tokens::Rights;
use super::value::Value;
use crate::client::Host;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::FLAKY;
use crate::record::{Evaluated, Root, RootKind, Trace};
use crate::reply::Reply;
use crate::request::{Code, Engine, Name, Program, Request};

/// The kind of the questions for values. The kind is part of a question's id.
const VALUE_KIND: &str = "build-cache";
/// The kind of the questions for chunks.
const CHUNK_KIND: &str = "build-cache-piece";
/// Maximum number of chunks that all responses together keep in memory until they are sent.
const MAX_HELD_CHUNKS: usize = 32;
/// A value may take this fraction of the disk budget. Eviction starts before the budget is reached
/// and frees more than needed, so a larger value could lose chunks while it is written.
const BUDGET_DIVISOR: u64 = 2;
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
    /// The length of the largest value.
    max_len: u64,
    write_permits: Arc<Semaphore>,
    held_chunks: Arc<Semaphore>,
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
        Self {
            max_len: node.disk_budget().map_or(u64::MAX, |budget| budget / BUDGET_DIVISOR),
            node,
            write_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES)),
            held_chunks: Arc::new(Semaphore::new(MAX_HELD_CHUNKS)),
            key_locks: (0..KEY_LOCKS).map(|_| Mutex::new(())).collect(),
        }
    }

    /// The length of the largest value, if there is a limit.
    #[cfg(feature = "remote-api")]
    pub(super) fn max_len(&self) -> Option<u64> {
        Some(self.max_len).filter(|len| *len < u64::MAX)
    }

    /// Fails, with the reason, if a value of this length must be refused.
    pub(super) fn check_len(&self, len: u64) -> Result<(), String> {
        if len <= self.max_len {
            return Ok(());
        }
        Err(format!("a value has at most {} bytes, half of the node's disk budget", self.max_len))
    }

    /// Stores a value in the client's writable scope. The value is on disk when this returns.
    ///
    /// An existing value is replaced only if data that it needs cannot be fetched, or if the new
    /// value is a ccache manifest, which ccache updates in place.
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
        // No peer can have other bytes for a hash, so its copy need not be downloaded.
        let existing = match key.kind {
            KeyKind::Content => self.lookup_locally(id).await?,
            _ => self.lookup(id).await?,
        };
        if let Some(existing) = existing {
            if existing.answer() == new_digest {
                return Ok(WriteOutcome::Stored);
            }
            if let Some(old) = Value::from_reply(&existing).filter(|_| !value.is_ccache_manifest())
            {
                #[cfg(feature = "remote-api")]
                if self.has_same_outputs(key, &old, value).await? {
                    return Ok(WriteOutcome::Stored);
                }
                if self.is_usable(rights, key, &old).await? {
                    self.report_conflict(&request, key).await?;
                    return Ok(WriteOutcome::Conflict);
                }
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

    /// Retracts (invalidates) a value here, and on the peers that fetched it from here.
    async fn retract(&self, id: ContentId, value: &Reply) -> Result<(), EvalError> {
        // Without a local record, the value came from a peer, and is retracted by its digest.
        if self.node.supersede(id).await?.is_empty() {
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

    /// A recorded answer of this node.
    async fn lookup_locally(&self, id: ContentId) -> Result<Option<Reply>, EvalError> {
        if self.node.record_of(id).await?.is_none() {
            return Ok(None);
        }
        self.lookup(id).await
    }

    /// Whether a stored value is still usable: all of its chunks can be fetched and, if it is the
    /// result of a build action, so can the output files that it refers to.
    async fn is_usable(
        &self,
        rights: &Rights,
        key: &Key,
        existing: &Value,
    ) -> Result<bool, EvalError> {
        if !self.fetch_chunks(existing).await? {
            return Ok(false);
        }
        #[cfg(feature = "remote-api")]
        if let KeyKind::Action(function) = key.kind
            && let Some(result) = self.action_result(key, existing).await?
        {
            return self.fetch_outputs(rights, &result, function).await;
        }
        if matches!(key.kind, KeyKind::Action(_)) {
            for hash in existing.referenced_hashes() {
                if !self.has_content(rights, hash).await? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Whether content with this hash exists. A result of unknown format does not name its hash
    /// function, so both are tried.
    async fn has_content(&self, rights: &Rights, hash: &str) -> Result<bool, EvalError> {
        for key in [Key::from_sha256(hash), Key::from_blake3(hash)] {
            if self.find(rights, &key).await?.is_some() {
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

    /// Stores a chunk, unless this node has it already. Returns its digest.
    async fn write_chunk(&self, bytes: Bytes) -> Result<Digest, EvalError> {
        let digest = Digest::of(&bytes);
        if !self.has_chunk(digest).await? {
            self.record(chunk_question(digest)?, Reply::ok(bytes)).await?;
        }
        Ok(digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build_cache::key::HashFunction;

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
        let action = Key { name: "ac/1".to_owned(), kind: KeyKind::Action(HashFunction::Blake3) };
        assert_eq!(write(&action, &hash).await, WriteOutcome::Stored);
        assert_eq!(write(&action, "another result").await, WriteOutcome::Conflict);
        node.shutdown();
    }
}
