//! Keeps the output of a wasm program that ends without an answer, such as at a limit.
//!
//! A stream ends with its evaluation, and its readers take the rest from the answer. Without one
//! they would miss the last output, which often says what went wrong. So the output can also be
//! read under a second name, until shortly after the end. Reads of that name never wait.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::error::{EvalError, LimitHit};
use crate::evaluator::live::Live;
use crate::id::{ContentId, Digest, NodeId};
use crate::node::{Node, spawn};
use crate::request::Request;
use crate::stream::protocol::{Caller, Cursor, Op, Outcome};

/// The second name of the output of a request that has reached this limit. Callers of one request
/// may have different limits, and so different outputs.
pub(crate) fn unanswered_name(id: ContentId, limit: &LimitHit) -> ContentId {
    // Ids are hashes, so no request has most of the complement of another's.
    let mut name = id.as_bytes().map(|byte| !byte);
    let of_limit = Digest::of(limit.to_string().as_bytes());
    name[REQUEST_BYTES..].copy_from_slice(&of_limit.as_bytes()[REQUEST_BYTES..]);
    ContentId::from_bytes(name)
}

#[derive(Clone, Default)]
pub(super) struct Unanswered(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    outputs: BTreeMap<Key, Output>,
    /// Those that have ended, the oldest first, with their bytes.
    ended: VecDeque<(Key, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    name: ContentId,
    /// Later attempts have higher numbers.
    attempt: u64,
}

#[derive(Clone)]
enum Output {
    Here(Arc<Live>),
    On(NodeId),
}

impl Unanswered {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The longest output of this name, since an equal call may just have begun. A caller that has
    /// joined a run with another timeout finds none, and gets the request's latest.
    fn find(&self, name: ContentId) -> Option<Output> {
        let ending_in = |byte, attempt| {
            let mut name = *name.as_bytes();
            name[REQUEST_BYTES..].fill(byte);
            Key { name: ContentId::from_bytes(name), attempt }
        };
        let table = self.table();
        let of_request = table.outputs.range(ending_in(0, 0)..=ending_in(u8::MAX, u64::MAX));
        let named = of_request.clone().filter(|(key, _)| key.name == name);
        // The length of a peer's output is not known here.
        if let Some((_, on_peer @ Output::On(_))) = named.clone().next_back() {
            return Some(on_peer.clone());
        }
        let longest = named.max_by_key(|(_, output)| output.bytes_here());
        let (_, output) = longest.or_else(|| of_request.max_by_key(|(key, _)| key.attempt))?;
        Some(output.clone())
    }
}

impl Output {
    fn bytes_here(&self) -> u64 {
        match self {
            Self::Here(live) => live.change(|spool| spool.stats(Duration::ZERO).bytes),
            Self::On(_) => 0,
        }
    }
}

/// Stands for an attempt. Once it is dropped, the output stays for [`KEEP_TIME`].
pub(in crate::node) struct KeptOutput {
    outputs: Unanswered,
    id: ContentId,
    key: Key,
    runtime: Handle,
}

impl KeptOutput {
    /// Notes how the attempt has ended. Without an error, the answer has the output.
    pub(in crate::node) fn end(mut self, error: Option<&EvalError>) {
        let mut table = self.outputs.table();
        let Some(output) = table.outputs.remove(&self.key) else { return };
        match error {
            Some(EvalError::Limit(limit)) => self.key.name = unanswered_name(self.id, limit),
            // Its callers have left, as they do at their timeouts.
            Some(EvalError::Cancelled) => {}
            _ => return,
        }
        table.outputs.insert(self.key, output);
    }
}

impl Drop for KeptOutput {
    fn drop(&mut self) {
        let key = self.key;
        let mut table = self.outputs.table();
        let Some(bytes) = table.outputs.get(&key).map(Output::bytes_here) else { return };
        table.make_room();
        table.ended.push_back((key, bytes));
        drop(table);
        let outputs = self.outputs.clone();
        spawn(&self.runtime, async move {
            tokio::time::sleep(KEEP_TIME).await;
            let mut table = outputs.table();
            table.outputs.remove(&key);
            table.ended.retain(|(ended, _)| *ended != key);
        });
    }
}

impl Table {
    fn make_room(&mut self) {
        let mut total: u64 = self.ended.iter().map(|(_, bytes)| bytes).sum();
        while (total > MAX_ENDED_BYTES || self.ended.len() >= MAX_ENDED)
            && let Some((oldest, bytes)) = self.ended.pop_front()
        {
            self.outputs.remove(&oldest);
            total -= bytes;
        }
    }
}

impl Node {
    /// Peers can read it too, so the evaluation must be one that they may watch.
    pub(super) fn keep_output_here(
        &self,
        live: Arc<Live>,
        id: ContentId,
        request: &Request,
    ) -> KeptOutput {
        self.keep_output(Output::Here(live), id, request)
    }

    pub(in crate::node) fn keep_output_on(
        &self,
        peer: NodeId,
        id: ContentId,
        request: &Request,
    ) -> KeptOutput {
        self.keep_output(Output::On(peer), id, request)
    }

    fn keep_output(&self, output: Output, id: ContentId, request: &Request) -> KeptOutput {
        let streams = &self.inner.streams;
        // A caller notices its timeout by itself, while the program still runs.
        let ms = request.options.timeout.unwrap_or(Duration::MAX).as_millis();
        let timeout = LimitHit::Deadline { ms: ms.try_into().unwrap_or(u64::MAX) };
        let key = Key { name: unanswered_name(id, &timeout), attempt: streams.fresh_number() };
        streams.unanswered.table().outputs.insert(key, output);
        KeptOutput {
            outputs: streams.unanswered.clone(),
            id,
            key,
            runtime: self.inner.runtime.clone(),
        }
    }

    /// The next chunks, or [`Outcome::Done`] after the last. `None` if this is no such name.
    pub(super) async fn read_unanswered(
        &self,
        caller: Caller,
        name: ContentId,
        cursor: Cursor,
    ) -> Option<Outcome> {
        Some(match self.inner.streams.unanswered.find(name)? {
            Output::Here(live) => live.change(|spool| spool.read(&cursor)).unwrap_or(Outcome::Done),
            Output::On(peer) if caller == Caller::Local => {
                self.call_peer(peer, name, Op::Next(cursor)).await
            }
            Output::On(_) => Outcome::Unknown,
        })
    }
}

/// How much of a name stands for the request. The rest stands for the limit.
const REQUEST_BYTES: usize = 24;
/// A caller reads the output as soon as it has its error, unless its own reader has paused.
const KEEP_TIME: Duration = Duration::from_mins(5);
/// These two bound what is kept besides the output that has ended last.
const MAX_ENDED_BYTES: u64 = 256 * 1024 * 1024;
const MAX_ENDED: usize = 1024;
