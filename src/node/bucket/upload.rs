//! Uploads the queued answers in batches: first their packs, then the indexes that name them.
//!
//! An index is read, changed and written without a lock. Of two writers at once, one may lose its
//! rows, which costs a miss.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::time::sleep;

use super::fault::Fault;
use super::fetch::is_too_large;
use super::index::{
    Directory, Index, MAX_INDEX_BYTES, MAX_INLINE_BYTES, Place, Row, encode_answer,
};
use super::queue::{Update, Wish};
use super::{Bucket, TICK, lock};
use crate::cassette::ProvenReply;
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::node::bucket_calls::{MEMO_ENTRY_POINT, Offer};
use crate::node::records::ledger_error;
use crate::record::Record;
use crate::request::Class;

/// A pack that is being filled.
#[derive(Default)]
struct OpenPack {
    bytes: Vec<u8>,
    /// Each with its offset and length.
    rows: Vec<(Row, u64, u64)>,
}

impl Bucket {
    pub(super) fn offer(&self, Offer { index, hints, entries, by_id, is_new }: Offer) {
        for (ids, is_inline) in [(hints, true), (entries, false)] {
            for id in ids {
                self.enqueue(index, id, Wish { is_new, is_inline });
            }
        }
        for id in by_id {
            self.enqueue(id, id, Wish { is_new, is_inline: false });
        }
    }

    /// Offers an answer that has an index of its own.
    pub(crate) fn offer_one(&self, id: ContentId, is_new: bool) {
        self.enqueue(id, id, Wish { is_new, is_inline: true });
    }

    fn enqueue(&self, index: ContentId, id: ContentId, wish: Wish) {
        if self.writes() && !lock(&self.state.queue).add(index, id, wish) {
            self.state.counts.left_out.fetch_add(1, Relaxed);
        }
    }

    /// Never completes.
    pub(super) async fn keep_uploading(self) {
        let mut known_for = None;
        loop {
            sleep(TICK).await;
            // Objects expire, and the fleet or its era may be another one.
            let period = self.now().as_secs() / RECHECK_INTERVAL.as_secs();
            if let Some(now) = self.own_directory().map(|directory| (directory, period))
                && known_for.replace(now).is_some_and(|before| before != now)
            {
                lock(&self.state.queue).forget_present();
            }
            if !self.state.uploads.is_paused(self.now()) {
                self.upload_all().await;
            }
        }
    }

    /// Returns when the queue is empty, or the bucket fails.
    pub(super) async fn upload_all(&self) {
        let _alone = self.state.uploading.lock().await;
        while !lock(&self.state.queue).is_empty() {
            // What has been retracted meanwhile must not replace a valid answer.
            self.catch_up().await;
            let Some(directory) = self.own_directory().filter(|_| self.is_usable()) else { return };
            let batch = lock(&self.state.queue).take(MAX_BATCH);
            let result = self.upload(directory, &batch).boxed().await;
            let has_failed = result.is_err();
            // A batch that needed no writing says nothing of the right to write.
            if result != Ok(0) {
                self.state.uploads.note(result.map(drop), self.now());
            }
            let mut queue = lock(&self.state.queue);
            for (index, update) in batch {
                if !has_failed {
                    update.answers.keys().for_each(|id| queue.note_present(index, *id));
                } else if !queue.put_back(index, &update) {
                    self.state.counts.left_out.fetch_add(1, Relaxed);
                }
            }
            if has_failed {
                return;
            }
        }
    }

    /// Returns how many answers it has written.
    async fn upload(&self, to: Directory, batch: &[(ContentId, Update)]) -> Result<u64, Fault> {
        self.until_durable().await;
        let checks: Vec<_> =
            batch.iter().map(|(id, it)| self.needed(to, *id, it).boxed()).collect();
        let needed: Vec<_> =
            stream::iter(checks).buffered(CONCURRENT_REQUESTS).try_collect().await?;

        let mut is_inline = BTreeMap::new();
        for (id, wish) in needed.iter().flatten() {
            *is_inline.entry(*id).or_insert(true) &= wish.is_inline;
        }
        let rows = self.write_packs(to, is_inline).await?;

        let mut writes = Vec::new();
        for ((index, _), ids) in batch.iter().zip(&needed) {
            let rows: Vec<_> = ids.iter().filter_map(|(id, _)| rows.get(id).cloned()).collect();
            if !rows.is_empty() {
                writes.push(self.write_index(to, *index, rows).boxed());
            }
        }
        stream::iter(writes).buffer_unordered(CONCURRENT_REQUESTS).try_collect::<()>().await?;
        self.state.counts.uploaded.fetch_add(rows.len() as u64, Relaxed);
        Ok(rows.len() as u64)
    }

    /// Only records that are on disk have a signature.
    async fn until_durable(&self) {
        let ledger = self.node.cassette().ledger();
        let length = ledger.length();
        for _ in 0..MAX_SYNC_POLLS {
            if ledger.durable_entries().end >= length {
                break;
            }
            sleep(SYNC_POLL_INTERVAL).await;
        }
    }

    /// The answers of an update that this node may upload, and that are new or not in the index.
    async fn needed(
        &self,
        to: Directory,
        index: ContentId,
        update: &Update,
    ) -> Result<Vec<(ContentId, Wish)>, Fault> {
        let mut present = None;
        let mut needed = Vec::new();
        for (&id, &wish) in &update.answers {
            let Some(proven) = self.proven(to, id, 0).await? else { continue };
            let record = proven.held.record();
            // Only its command knows whether such an entry holds outside its directory.
            let is_from_lookup_by_id = index == id && wish.is_inline;
            if is_from_lookup_by_id && record.evaluator == MEMO_ENTRY_POINT {
                continue;
            }
            if is_too_large(record) {
                self.state.counts.left_out.fetch_add(1, Relaxed);
                continue;
            }
            if !wish.is_new && present.is_none() {
                present = Some(self.read_index(to, index).await?);
            }
            let row = present.as_ref().and_then(|it| it.row(id));
            if wish.is_new || row.is_none_or(|row| row.observed_at < time_of(record)) {
                needed.push((id, wish));
                // A tool's answer is used only together with those that it was made from.
                for upstream in &record.upstream {
                    self.offer_one(upstream.request, false);
                }
            }
        }
        Ok(needed)
    }

    /// Returns a row for each answer that the node still holds.
    async fn write_packs(
        &self,
        to: Directory,
        is_inline: BTreeMap<ContentId, bool>,
    ) -> Result<BTreeMap<ContentId, Row>, Fault> {
        let mut rows = Vec::new();
        let mut pack = OpenPack::default();
        for (id, is_inline) in is_inline {
            let Some(proven) = self.proven(to, id, u64::MAX).await? else { continue };
            let record = proven.held.record();
            let row = Row {
                id,
                answer: record.answer().fingerprint(),
                observed_at: time_of(record),
                took: record.duration,
                place: Place::Inline(Bytes::new()),
            };
            let (evidence, payloads) = proven.for_peer(u64::MAX);
            let s3 = Arc::clone(&self.state.s3);
            let encode = move || {
                s3.secrets.add_from_environment();
                // It may be a peer's answer, older than the bucket, or have a token that is new.
                if payloads.iter().chain([&evidence.record]).any(|it| s3.secrets.occur_in(it)) {
                    return Ok(None);
                }
                encode_answer(&evidence, &payloads).map(Some).map_err(ledger_error)
            };
            let Some(bytes) = self.node.run_blocking(encode).await? else {
                tracing::warn!(%id, "an answer with the bucket's key or credentials stays here");
                self.state.counts.left_out.fetch_add(1, Relaxed);
                continue;
            };
            if is_inline && bytes.len() <= MAX_INLINE_BYTES {
                rows.push(Row { place: Place::Inline(bytes.into()), ..row });
                continue;
            }
            pack.rows.push((row, pack.bytes.len() as u64, bytes.len() as u64));
            pack.bytes.extend(bytes);
            if pack.bytes.len() >= PACK_BYTES {
                rows.extend(self.write_pack(to, std::mem::take(&mut pack)).await?);
            }
        }
        if !pack.rows.is_empty() {
            rows.extend(self.write_pack(to, pack).await?);
        }
        Ok(rows.into_iter().map(|row| (row.id, row)).collect_map())
    }

    async fn write_pack(&self, to: Directory, open: OpenPack) -> Result<Vec<Row>, Fault> {
        let OpenPack { bytes, rows } = open;
        let (pack, bytes) = self.node.run_blocking(|| Ok((Digest::of(&bytes), bytes))).await?;
        self.state.s3.put(&to.pack(pack), bytes.into()).await?;
        let placed = |(row, offset, len)| Row { place: Place::Packed { pack, offset, len }, ..row };
        Ok(rows.into_iter().map(placed).collect())
    }

    async fn write_index(&self, to: Directory, id: ContentId, rows: Vec<Row>) -> Result<(), Fault> {
        let replaces_all = matches!(&rows[..], [row] if row.id == id && row.observed_at.is_none());
        let mut index =
            if replaces_all { Index::default() } else { self.read_index(to, id).await? };
        for row in rows {
            let old = index.row(row.id);
            // A later observation stays. Anybody could claim a date, so it has to be verified.
            if let Some(old) = old.filter(|old| old.observed_at > row.observed_at)
                && self.fetch_row(to, old).boxed().await.is_some()
            {
                continue;
            }
            if row.id == id && row.observed_at.is_some() {
                self.withdraw_earlier(&row, old.is_some_and(|old| old.answer != row.answer))
                    .await?;
            }
            index.insert(row);
        }
        self.state.s3.put(&to.index(id), index.encode()).await
    }

    /// Peers hear of a later observation from its announcement. Other holders of an earlier one
    /// need a retraction. Commands sign their own, and old values of the build cache stay valid.
    async fn withdraw_earlier(&self, new: &Row, replaces_row: bool) -> Result<(), EvalError> {
        let (id, cassette) = (new.id, self.node.cassette().clone());
        let held = move || cassette.records_of(id).map_err(ledger_error);
        let held = self.node.run_blocking(held).await?;
        let is_own = |it: &Record| {
            it.producer == self.node.id()
                && time_of(it) == new.observed_at
                && it.evaluator != MEMO_ENTRY_POINT
                && !it.kind.as_str().starts_with("build-cache")
        };
        let differs = |it: &Record| it.answer().fingerprint() != new.answer;
        if held.iter().any(is_own) && (replaces_row || held.iter().any(differs)) {
            self.node.withdraw_expired(id).boxed().await?;
        }
        Ok(())
    }

    /// One that is missing or damaged is empty.
    async fn read_index(&self, directory: Directory, id: ContentId) -> Result<Index, Fault> {
        let bytes = self.state.s3.get(&directory.index(id), None, MAX_INDEX_BYTES).await?;
        Ok(bytes.and_then(|bytes| Index::decode(&bytes)).unwrap_or_default())
    }

    async fn proven(
        &self,
        to: Directory,
        id: ContentId,
        max_bytes: u64,
    ) -> Result<Option<ProvenReply>, EvalError> {
        let node = self.node.clone();
        let read = move || {
            let found =
                node.cassette().shared_answer(id, to.label, max_bytes, &node.inner.identity);
            found.map_err(ledger_error)
        };
        self.node.run_blocking(read).await
    }

    fn own_directory(&self) -> Option<Directory> {
        self.directory(self.node.cassette().own_label())
    }
}

fn time_of(record: &Record) -> Option<u64> {
    (record.class == Class::Observed).then_some(record.observed_at)
}

/// In indexes. The inline answers of a batch are in memory together.
const MAX_BATCH: usize = 64;
const CONCURRENT_REQUESTS: usize = 16;
/// A pack is closed once it has this size.
const PACK_BYTES: usize = 8 * 1024 * 1024;
/// How often the hits of an answer check that the bucket still has it.
const RECHECK_INTERVAL: Duration = Duration::from_hours(12);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_SYNC_POLLS: u32 = 1000;
