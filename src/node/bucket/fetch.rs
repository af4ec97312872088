//! Downloads answers, verifies them, and stores them in the ledger, where lookups then find them.
//!
//! Invariant: nothing is stored that this node would not take from a peer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared, join_all};
use tokio::sync::{OnceCell, oneshot};
use tokio::time::timeout;
use tracing::{debug, warn};

use super::fault::Fault;
use super::index::{AnswerReader, Directory, Index, MAX_INDEX_BYTES, Place, Row};
use super::statements::View;
use super::{Bucket, MAX_WAIT, lock};
use crate::id::{ContentId, NodeId};
use crate::identity::Ed25519;
use crate::limits::MAX_PAYLOAD;
use crate::message::{Kept, ListedAnswer};
use crate::node::bucket_calls::MEMO_ENTRY_POINT;
use crate::record::Record;
use crate::request::Accept;
use crate::verified::{Checked, VerifiedReply};

/// The producer of an answer that was stored.
pub(super) type Fetched = Option<NodeId>;
/// The fetches by id that are under way. Callers of the same question share one.
pub(super) type Fetches = BTreeMap<ContentId, Shared<BoxFuture<'static, Fetched>>>;

/// The rows of the commands' indexes that were loaded lately.
#[derive(Default)]
pub(super) struct Loaded {
    rows: BTreeMap<ContentId, Vec<Arc<LoadedRow>>>,
    /// What `rows` was when it last became too large.
    earlier: BTreeMap<ContentId, Vec<Arc<LoadedRow>>>,
    bytes: usize,
}

struct LoadedRow {
    directory: Directory,
    index: ContentId,
    row: Row,
    /// Set after the first attempt to fetch it.
    is_tried: OnceCell<()>,
}

/// Why an answer is not stored.
#[derive(Debug, thiserror::Error)]
enum Rejected {
    #[error("it is damaged: {0}")]
    Damaged(String),
    #[error("its producer {} is no member, or lacks its label", .0.short())]
    Stranger(NodeId),
    #[error("it is retracted, too large, or not trusted here")]
    Unusable,
}

impl Loaded {
    fn insert(&mut self, new: LoadedRow) {
        if self.bytes > MAX_LOADED_BYTES {
            self.earlier = std::mem::take(&mut self.rows);
            self.bytes = 0;
        }
        self.bytes += 2 * size_of::<LoadedRow>();
        if let Place::Inline(bytes) = &new.row.place {
            self.bytes += bytes.len();
        }
        let rows = self.rows.entry(new.row.id).or_default();
        rows.retain(|it| it.directory.label != new.directory.label);
        rows.push(Arc::new(new));
    }

    fn get(&self, id: ContentId) -> Vec<Arc<LoadedRow>> {
        self.rows.get(&id).or_else(|| self.earlier.get(&id)).cloned().unwrap_or_default()
    }
}

impl Bucket {
    /// Reads the indexes of a command, for [`Self::fetch_loaded`]. Returns whether there is one.
    pub(super) async fn load_index(&self, index: ContentId) -> bool {
        let rows = self.rows_of(index).await;
        let has_rows = !rows.is_empty();
        let mut loaded = lock(&self.state.loaded);
        for row in rows {
            loaded.insert(row);
        }
        has_rows
    }

    /// Fetches an entry of a command if a loaded index has a later one than this node.
    pub(super) async fn fetch_loaded(&self, id: ContentId) -> Fetched {
        let mut rows = lock(&self.state.loaded).get(id);
        rows.retain(|row| !row.is_tried.initialized());
        if rows.is_empty() {
            return None;
        }
        let this = self.clone();
        self.spawn(async move { this.fetch_rows(rows).await }).await.ok()?
    }

    /// Fetches those of these answers that an index has and this node lacks.
    pub(super) async fn fetch_all(&self, index: ContentId, ids: Vec<ContentId>) {
        let mut is_loaded = false;
        for id in ids {
            if let Ok(None) = self.node.accepted_record(id, Accept::Members).await {
                if !std::mem::replace(&mut is_loaded, true) {
                    self.load_index(index).await;
                }
                self.fetch_loaded(id).await;
            }
        }
    }

    /// Fetches the answers to a question that this node lacks.
    pub(super) async fn fetch(&self, id: ContentId) -> Fetched {
        if !self.is_usable() {
            return None;
        }
        let this = self.clone();
        let fetching = async move {
            // Each label has one answer.
            let mut rows = this.rows_of(id).await;
            rows.retain(|it| it.row.id == id);
            rows.dedup_by_key(|it| it.directory);
            let fetched = this.fetch_rows(rows.into_iter().map(Arc::new).collect()).await;
            lock(&this.state.fetches).remove(&id);
            fetched
        };
        let start = || self.spawn(fetching).map(Result::unwrap_or_default).boxed().shared();
        let shared = lock(&self.state.fetches).entry(id).or_insert_with(start).clone();
        shared.await
    }

    /// What the indexes with this id list, under all labels that this node can use.
    async fn rows_of(&self, index: ContentId) -> Vec<LoadedRow> {
        let of_label = |label| async move {
            let directory = self.directory(label)?;
            let bytes = self.get(&directory.index(index), None, MAX_INDEX_BYTES, MAX_WAIT).await?;
            let Some(Index(rows)) = Index::decode(&bytes) else {
                self.reject(index, &Rejected::Damaged("its index cannot be read".to_owned()));
                return None;
            };
            let loaded = |row| LoadedRow { directory, index, row, is_tried: OnceCell::new() };
            Some(rows.into_iter().map(loaded).collect::<Vec<_>>())
        };
        let all = join_all(self.node.cassette().usable_labels().into_iter().map(of_label)).await;
        all.into_iter().flatten().flatten().collect()
    }

    async fn fetch_rows(&self, rows: Vec<Arc<LoadedRow>>) -> Fetched {
        let fetch = |it: Arc<LoadedRow>| async move {
            let mut fetched = None;
            let attempt = async {
                if self.lacks(it.directory, &it.row).await {
                    fetched = self.fetch_row(it.directory, &it.row).boxed().await;
                }
            };
            it.is_tried.get_or_init(|| attempt).await;
            if fetched.is_some() && it.index == it.row.id {
                lock(&self.state.queue).note_present(it.index, it.row.id);
            }
            fetched
        };
        join_all(rows.into_iter().map(fetch)).await.into_iter().flatten().next()
    }

    async fn lacks(&self, directory: Directory, &Row { id, observed_at, .. }: &Row) -> bool {
        let listed = ListedAnswer { id, observed_at, cost_micros: 0, bytes: 0 };
        let cassette = self.node.cassette().clone();
        let kept = move || Ok(cassette.kept(&listed, directory.label).unwrap_or(Kept::Nothing));
        self.node.run_blocking(kept).await.is_ok_and(|kept| kept == Kept::Nothing)
    }

    pub(super) async fn fetch_row(&self, directory: Directory, row: &Row) -> Fetched {
        let bytes = match row.place {
            Place::Inline(ref bytes) => bytes.clone(),
            Place::Packed { pack, offset, len } => {
                let patience = MAX_WAIT + row.took.min(MAX_RUN_TIME) * RUN_TIME_FACTOR;
                let len = len.min(2 * MAX_PAYLOAD);
                self.get(&directory.pack(pack), Some(offset), len, patience).await?
            }
        };
        // The statements may have aged during the download, or since the index was loaded.
        self.catch_up().await;
        let view = self.view().filter(|it| it.bulletins.era() == Some(directory.era))?;
        if !self.is_usable() {
            return None;
        }
        let (this, id) = (self.clone(), row.id);
        let (done, stored) = oneshot::channel();
        let store = move || {
            match this.verify(id, &bytes, &view) {
                Ok(verified) => {
                    let producer = verified.record().producer;
                    let done =
                        move |result: Result<_, _>| drop(done.send(result.map(|_| producer)));
                    this.node.inner.recorder.adopt_then(*verified, true, Box::new(done));
                }
                Err(why) => this.reject(id, &why),
            }
            Ok(())
        };
        self.node.run_blocking(store).await.ok()?;
        let stored = stored.await.ok()?;
        let producer = stored.inspect_err(|error| debug!(%error, "not stored")).ok()?;
        self.state.counts.fetched.fetch_add(1, Relaxed);
        Some(producer)
    }

    /// Blocks.
    fn verify(
        &self,
        id: ContentId,
        bytes: &[u8],
        view: &View,
    ) -> Result<Box<VerifiedReply>, Rejected> {
        let (evidence, reader) = AnswerReader::open(bytes).map_err(damaged)?;
        let record = evidence.verify(&Ed25519).map_err(damaged)?;
        // Unlike in the ledger, this node's own signature is not enough: others may have its key.
        let members = self.members();
        let has_its_label =
            record.tenure().is_none_or(|it| members.tenure(record.producer) == Some(it));
        // Only its inviter ends a short-lived member, and that may be switched off.
        let has_ended =
            members.member_until(record.producer).is_some_and(|end| end < self.node.unix_micros());
        if !members.is_member(record.producer) || has_ended || !has_its_label {
            return Err(Rejected::Stranger(record.producer));
        }
        if is_in_doubt(&record, view)
            || is_too_large(&record)
            || !self.node.cassette().accepts(&record)
        {
            return Err(Rejected::Unusable);
        }
        let payloads = reader.payloads(&record).map_err(damaged)?;
        match VerifiedReply::check(id, evidence, payloads, &Ed25519).map_err(damaged)? {
            Checked::Complete(verified) => Ok(verified),
            Checked::RecordOnly(_) => Err(damaged("it has no payloads")),
        }
    }

    fn reject(&self, id: ContentId, why: &Rejected) {
        if matches!(why, Rejected::Damaged(_)) {
            warn!(id = %id.short(), %why, "an answer in the bucket is not used");
        } else {
            debug!(id = %id.short(), %why, "an answer in the bucket is not used");
        }
        if !matches!(why, Rejected::Unusable) {
            self.state.counts.rejected.fetch_add(1, Relaxed);
        }
    }

    /// `None` if the object is missing, or the bucket fails.
    async fn get(
        &self,
        name: &str,
        offset: Option<u64>,
        max_len: u64,
        patience: Duration,
    ) -> Option<Bytes> {
        let _permit = self.state.downloads.acquire().await;
        // It may have failed during that wait.
        if !self.is_usable() {
            return None;
        }
        let response = timeout(patience, self.state.s3.get(name, offset, max_len).boxed()).await;
        response.unwrap_or(Err(Fault::Slow)).unwrap_or_else(|fault| {
            self.state.reads.note(Err(fault), self.now());
            None
        })
    }
}

/// Whether it may rest on an expelled member's answer, or may have been retracted by one.
fn is_in_doubt(record: &Record, view: &View) -> bool {
    // Lists of inputs are hints, and a node that has one does not record it again.
    let is_hint =
        record.evaluator == MEMO_ENTRY_POINT && record.kind.as_str().starts_with("input-list");
    let began_at = record.began_at();
    (!record.upstream.is_empty() && began_at <= view.bulletins.lost_at())
        || (!is_hint && view.is_void_at(began_at))
}

/// The limit is that between peers.
pub(super) fn is_too_large(record: &Record) -> bool {
    record.blobs().map(|blob| blob.len).fold(0, u64::saturating_add) > MAX_PAYLOAD
}

fn damaged(error: impl std::fmt::Display) -> Rejected {
    Rejected::Damaged(error.to_string())
}

const MAX_LOADED_BYTES: usize = 16 * 1024 * 1024;
/// A download may take this many times as long as its run did, beyond [`MAX_WAIT`].
const RUN_TIME_FACTOR: u32 = 2;
const MAX_RUN_TIME: Duration = Duration::from_mins(5);
