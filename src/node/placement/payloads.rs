//! The large payloads of a placed request. They travel by digest, and the worker fetches those that
//! it does not have from the asker.
//!
//! Invariant: a peer can read only the payloads of a request that is placed on it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::OnceCell;

use crate::error::{EvalError, RequestError};
use crate::id::{ContentId, NodeId};
use crate::limits::MAX_PAYLOAD;
use crate::node::Node;
use crate::node::streams::Opened;
use crate::payload::hashed_once;
use crate::reply::{BlobRef, Payload};
use crate::request::{Code, Request};
use crate::stream::protocol::{Op, Outcome};

/// The payloads that recent tasks have used, so that a program is fetched or read once.
#[derive(Default)]
pub(super) struct PayloadCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// Each with the number of its last use.
    by_blob: BTreeMap<BlobRef, (Arc<OnceCell<Bytes>>, u64)>,
    by_use: BTreeMap<u64, BlobRef>,
    uses: u64,
    bytes: u64,
}

impl PayloadCache {
    fn entry(&self, blob: BlobRef) -> Arc<OnceCell<Bytes>> {
        let cost = |blob: BlobRef| blob.len.saturating_add(ENTRY_BYTES).min(CACHE_BYTES);
        let entries = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.uses += 1;
        let (cell, last_use) = entries.by_blob.entry(blob).or_default();
        if entries.by_use.remove(&std::mem::replace(last_use, entries.uses)).is_none() {
            entries.bytes += cost(blob);
        }
        let cell = Arc::clone(cell);
        entries.by_use.insert(entries.uses, blob);
        while entries.bytes > CACHE_BYTES
            && let Some((_, oldest)) = entries.by_use.pop_first()
        {
            entries.by_blob.remove(&oldest);
            entries.bytes -= cost(oldest);
        }
        cell
    }
}

impl Node {
    /// Replaces large payloads with references, which this peer may then read.
    pub(super) async fn lend_payloads(
        &self,
        opened: &Opened,
        peer: NodeId,
        mut request: Request,
    ) -> Result<Request, EvalError> {
        let by_digest = move || {
            let (mut lent, mut inline_bytes) = (BTreeMap::new(), 0);
            for payload in request.payloads_mut() {
                let is_small = payload.bytes().is_some() && payload.len() <= MAX_INLINE_BYTES;
                inline_bytes += if is_small { payload.len() } else { 0 };
                if !is_small || inline_bytes > MAX_INLINE_TOTAL {
                    let blob = payload.blob_ref();
                    lent.insert(blob, std::mem::replace(payload, Payload::Stored(blob)));
                }
            }
            Ok((request, lent))
        };
        let (request, lent) = self.run_blocking(by_digest).await?;
        opened.session.lend(peer, lent);
        Ok(request)
    }

    /// Carries out [`Op::Read`].
    pub(in crate::node) async fn read_lent(&self, payload: Payload, offset: u64) -> Outcome {
        let piece = match payload {
            Payload::Inline(bytes) => {
                let start = usize::try_from(offset).map_or(bytes.len(), |it| it.min(bytes.len()));
                Some(bytes.slice(start..bytes.len().min(start + PIECE_BYTES as usize)))
            }
            Payload::Stored(blob) => {
                let cassette = self.cassette().clone();
                let read =
                    move || Ok(cassette.blob_range(blob, offset, PIECE_BYTES).ok().flatten());
                self.run_blocking(read).await.ok().flatten()
            }
        };
        piece.map_or(Outcome::Unknown, Outcome::Bytes)
    }

    /// Gives a request the bytes of its program, if this node holds them.
    pub(super) async fn load_program(&self, request: &mut Request) {
        if let Code::Bytes(payload) = &mut request.program.code
            && let Payload::Stored(blob) = *payload
            && let Ok(bytes) = self.payload(blob, None).await
        {
            *payload = Payload::Inline(bytes);
        }
    }

    /// Gives a peer's request all its bytes.
    pub(super) async fn fetch_payloads(
        &self,
        peer: NodeId,
        session: ContentId,
        request: &mut Request,
    ) -> Result<(), EvalError> {
        let found = request.payloads().map(Payload::len).fold(0, u64::saturating_add);
        if found > MAX_PAYLOAD {
            let what = "the size of the inputs".to_owned();
            return Err(RequestError::TooLarge { what, found, bound: MAX_PAYLOAD }.into());
        }
        let mut fetches = Vec::new();
        for payload in request.payloads_mut() {
            if let Payload::Stored(blob) = *payload {
                fetches.push(async move {
                    *payload = Payload::Inline(self.payload(blob, Some((peer, session))).await?);
                    Ok(())
                });
            }
        }
        stream::iter(fetches).buffer_unordered(CONCURRENT_FETCHES).try_collect().await
    }

    /// A payload from the cache, else from the session of a peer or, without one, from the ledger.
    /// A peer's program could print what the ledger keeps for this machine only.
    async fn payload(
        &self,
        blob: BlobRef,
        lender: Option<(NodeId, ContentId)>,
    ) -> Result<Bytes, EvalError> {
        let load = || async move {
            let Some((peer, session)) = lender else {
                let cassette = self.cassette().clone();
                let held = self.run_blocking(move || Ok(cassette.blob(blob.digest).ok().flatten()));
                let held = held.await?.filter(|bytes| bytes.len() as u64 == blob.len);
                return held.ok_or(EvalError::InputMissing(blob));
            };
            let mut bytes = Vec::new();
            while (bytes.len() as u64) < blob.len {
                match self.call_peer(peer, session, Op::Read(blob, bytes.len() as u64)).await {
                    Outcome::Bytes(piece) if !piece.is_empty() => bytes.extend_from_slice(&piece),
                    _ => return Err(EvalError::InputMissing(blob)),
                }
            }
            let verify = move || {
                let bytes = hashed_once(bytes);
                let is_right = Payload::Inline(bytes.clone()).blob_ref() == blob;
                is_right.then_some(bytes).ok_or(EvalError::InputMissing(blob))
            };
            self.run_blocking(verify).await
        };
        self.inner.placement.payloads.entry(blob).get_or_try_init(load).await.cloned()
    }
}

/// A smaller payload is not worth a round trip.
const MAX_INLINE_BYTES: u64 = 16 * 1024;
/// Leaves room in the frame for the references to the others.
const MAX_INLINE_TOTAL: u64 = 256 * 1024;
const PIECE_BYTES: u32 = 512 * 1024;
const CONCURRENT_FETCHES: usize = 4;
const CACHE_BYTES: u64 = 128 * 1024 * 1024;
/// About the memory of an empty entry.
const ENTRY_BYTES: u64 = 256;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Digest;

    #[test]
    fn the_cache_drops_what_was_used_longest_ago() {
        let blob = |name: &[u8]| BlobRef { digest: Digest::of(name), len: CACHE_BYTES / 3 };
        let cache = PayloadCache::default();
        for name in [b"a", b"b", b"a", b"c"] {
            drop(cache.entry(blob(name)).set(Bytes::new()));
        }
        assert!(cache.entry(blob(b"a")).initialized() && !cache.entry(blob(b"b")).initialized());
    }
}
