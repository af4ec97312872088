//! Keeps the output of a wasm program that ends without an answer, such as at a limit.
//!
//! A stream ends with its evaluation, and its readers take the rest from the answer. Without one
//! they would miss the last output, which often says what went wrong. So the output can also be
//! read under a second name, until shortly after the end. Reads of that name never wait.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::evaluator::live::Live;
use crate::id::{ContentId, NodeId};
use crate::node::{Node, spawn};
use crate::stream::protocol::{Caller, Cursor, Op, Outcome};

/// The second name of the output of a request.
pub(crate) fn unanswered_name(id: ContentId) -> ContentId {
    // Ids are hashes, so no request has the complement of another's.
    ContentId::from_bytes(id.as_bytes().map(|byte| !byte))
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

    fn latest(&self, name: ContentId) -> Option<Output> {
        let attempts = Key { name, attempt: 0 }..=Key { name, attempt: u64::MAX };
        self.table().outputs.range(attempts).next_back().map(|(_, output)| output.clone())
    }
}

/// Stands for an attempt. Once it is dropped, the output stays for [`KEEP_TIME`].
pub(in crate::node) struct KeptOutput {
    outputs: Unanswered,
    key: Key,
    runtime: Handle,
}

impl KeptOutput {
    /// There is an answer, which has the output.
    pub(in crate::node) fn discard(self) {
        self.outputs.table().outputs.remove(&self.key);
    }
}

impl Drop for KeptOutput {
    fn drop(&mut self) {
        let key = self.key;
        let mut table = self.outputs.table();
        let bytes = match table.outputs.get(&key) {
            None => return,
            Some(Output::On(_)) => 0,
            Some(Output::Here(live)) => live.change(|spool| spool.stats(Duration::ZERO).bytes),
        };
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
    pub(super) fn keep_output_here(&self, live: Arc<Live>, id: ContentId) -> KeptOutput {
        self.keep_output(Output::Here(live), id)
    }

    pub(in crate::node) fn keep_output_on(&self, peer: NodeId, id: ContentId) -> KeptOutput {
        self.keep_output(Output::On(peer), id)
    }

    fn keep_output(&self, output: Output, id: ContentId) -> KeptOutput {
        let streams = &self.inner.streams;
        let key = Key { name: unanswered_name(id), attempt: streams.fresh_number() };
        streams.unanswered.table().outputs.insert(key, output);
        KeptOutput { outputs: streams.unanswered.clone(), key, runtime: self.inner.runtime.clone() }
    }

    /// The next chunks, or [`Outcome::Done`] after the last. `None` if this is no such name.
    pub(super) async fn read_unanswered(
        &self,
        caller: Caller,
        name: ContentId,
        cursor: Cursor,
    ) -> Option<Outcome> {
        Some(match self.inner.streams.unanswered.latest(name)? {
            Output::Here(live) => live.change(|spool| spool.read(&cursor)).unwrap_or(Outcome::Done),
            Output::On(peer) if caller == Caller::Local => {
                self.call_peer(peer, name, Op::Next(cursor)).await
            }
            Output::On(_) => Outcome::Unknown,
        })
    }
}

/// A caller reads the output as soon as it has its error.
const KEEP_TIME: Duration = Duration::from_secs(20);
/// These two bound what is kept besides the output that has ended last.
const MAX_ENDED_BYTES: u64 = 256 * 1024 * 1024;
const MAX_ENDED: usize = 1024;
