//! [`Cassette`], the read handle of a node's local store of replies, and the state behind it. Its
//! query methods are in the sibling modules `lookup`, `payload_lookup`, `selection` and `sharing`.
//!
//! The data is in the ledger, the node's append-only log. Each *record* there says which node gave
//! which *answer* (the digest of a reply) to which *question* (the [`ContentId`] of a request).
//! This file has the three reasons for which a recorded answer is not served:
//! - It is *untrusted*: the node that produced it is not a member of the fleet (the group of nodes
//!   that share replies), or an expelled member may have influenced it; see [`Trust`]. The record
//!   is kept, because a node can be readmitted.
//! - It is *retracted*: a later ledger entry, or a signed retraction, declares it invalid.
//! - It is *lost*: its entry or one of its payloads (the reply's outputs) is damaged or evicted.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use crate::id::{ContentId, Digest};
use crate::ledger::{LedgerReader, ReadError, Recovery};
use crate::membership::Trust;
use crate::record::{Observation, Record};
use crate::reply::Facts;
use crate::request::{Accept, Class};

use super::health::Health;
use super::index::Index;
use super::provenance::ProvenanceIndex;
use super::question_state::AnswerState;
use super::retraction_store::RetractionStore;
use super::stats::{Counters, Stats, increment};

/// Looks up replies in a ledger. Cheap to clone.
#[derive(Clone)]
pub struct Cassette {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) ledger: LedgerReader,
    /// Maps questions to ledger entries, and caches replies in memory.
    pub(super) index: Index,
    /// Maps files and other inputs to the answers that were made from them.
    pub(super) provenance: ProvenanceIndex,
    pub(super) counters: Counters,
    /// What was found and repaired when the ledger was opened.
    pub(super) recovery: Recovery,
    /// Whether replies can be recorded now.
    pub(super) health: Health,
    /// Whose answers are trusted. `None` if all are.
    trust: RwLock<Option<Trust>>,
    /// See [`Cassette::labelled_at`].
    pub(super) labelled_at: AtomicU64,
    /// See [`Cassette::note_shared_key`].
    pub(super) has_shared_key: AtomicBool,
    pub(super) retractions: RetractionStore,
    /// Whose answers the node uses unless a caller says otherwise. Unset if those of all members.
    pub(super) accept: OnceLock<Accept>,
}

/// The disk failed during a lookup, so it is not known whether there is a reply.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the cassette cannot be read: {0}")]
pub struct CassetteError(#[from] ReadError);

impl CassetteError {
    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        self.0.hint()
    }
}

impl Cassette {
    pub(super) fn new(
        ledger: LedgerReader,
        index: Index,
        recovery: Recovery,
        retractions: RetractionStore,
    ) -> Self {
        let (counters, health, trust) = (Counters::default(), Health::default(), RwLock::default());
        counters.reset_to(&ledger.totals());
        let provenance = ProvenanceIndex::new(&ledger);
        let accept = OnceLock::new();
        let inner = Inner {
            ledger,
            index,
            provenance,
            counters,
            recovery,
            health,
            trust,
            labelled_at: AtomicU64::new(0),
            has_shared_key: AtomicBool::new(false),
            retractions,
            accept,
        };
        Self { inner: Arc::new(inner) }
    }

    /// The ledger behind this cassette.
    #[must_use]
    pub fn ledger(&self) -> &LedgerReader {
        &self.inner.ledger
    }

    /// Sets whose answers are trusted. Before the first call, all are.
    pub fn set_trust(&self, trust: Trust) {
        *self.inner.trust.write().unwrap_or_else(PoisonError::into_inner) = Some(trust);
    }

    /// Whose answers are trusted. `None` if all are.
    #[must_use]
    pub fn trust(&self) -> Option<Trust> {
        self.inner.trust.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether the answer in this record is trusted, and no signed retraction covers it.
    pub(super) fn is_trusted(&self, record: &Record) -> bool {
        let trust = self.inner.trust.read().unwrap_or_else(PoisonError::into_inner);
        let is_trusted = trust.as_ref().is_none_or(|trust| {
            let has_ended = self.inner.has_shared_key.load(Ordering::Relaxed)
                && trust.members.label(record.producer).is_none();
            trust.is_trusted(record) && !has_ended
        });
        // `is_withdrawn` takes this lock too.
        drop(trust);
        is_trusted && !self.is_withdrawn(record)
    }

    /// Whether this answer to the question `id` was retracted and not recorded again since. Also
    /// `true` on a disk error.
    #[must_use]
    pub fn is_retracted(&self, id: ContentId, answer: Digest) -> bool {
        match self.inner.index.answer_state(&id, &answer) {
            Ok(state) => state == AnswerState::Retracted,
            Err(error) => {
                // A retracted answer must not be served, even while the disk cannot be read.
                tracing::warn!(id = %id.short(), %error, "cannot check for retractions");
                true
            }
        }
    }

    /// The timestamp for a new record of the question `id`, normally `now` (microseconds since
    /// 1970). `class` says how reproducible the answer is.
    ///
    /// Of the answers to a [`Class::Observed`] question, such as a fetched web page, all nodes
    /// prefer the latest. For that class the result is therefore later than every known record of
    /// the question, even if a clock was wrong. For all classes it is later than the retractions
    /// that would otherwise cover the record.
    #[must_use]
    pub fn observed_at(&self, id: ContentId, class: &Class, now: u64) -> u64 {
        let now = now.max(self.first_valid_time(id, class));
        let latest =
            if *class == Class::Observed { self.inner.index.latest_timestamp(&id) } else { Ok(0) };
        // If the disk fails, the new record cannot be written anyway.
        latest.map_or(now, |latest| now.max(latest.saturating_add(1)))
    }

    /// Turns the present time in the metadata of a new record into its [`Self::observed_at`].
    pub(crate) fn date(&self, metadata: &mut Observation, facts: &mut Facts) {
        let now = metadata.observed_at;
        facts.end_at(now);
        let earliest = self.date_among_cutoffs(metadata.trace.as_ref(), facts, now);
        // A run that was cut off must not come after the answer that has replaced it.
        let is_cut_off = earliest < now && earliest != facts.made_at(now);
        metadata.observed_at = if is_cut_off {
            // Its start must not move, since a refresh retracts what came before that.
            let backdating = Duration::from_micros(facts.made_at(now).saturating_sub(earliest));
            facts.duration = facts.duration.saturating_sub(backdating);
            earliest
        } else {
            self.observed_at(metadata.request, &metadata.class, earliest)
        };
        facts.note_postdating(now, metadata.observed_at);
    }

    /// Marks the answer to `id` in ledger entry number `seq` as lost, so that lookups skip it.
    /// `error` is why it could not be read.
    pub(super) fn mark_lost(
        &self,
        id: ContentId,
        seq: u64,
        error: &ReadError,
    ) -> Result<(), ReadError> {
        let is_new = self.inner.index.mark_lost(&id, seq)?;
        // What is missing was usually deleted to free disk space, so it is not reported as damage.
        if is_new && !matches!(error, ReadError::PayloadGone { .. } | ReadError::Deleted { .. }) {
            increment(&self.inner.counters.damaged, 1);
            tracing::warn!(seq, id = %id.short(), %error, "a recorded reply is lost");
        }
        Ok(())
    }

    /// Counters and sizes.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let Inner { ledger, index, counters, recovery, .. } = &*self.inner;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            questions: index.question_count(),
            records: read(&counters.records),
            bytes: read(&counters.bytes),
            ram_bytes: index.cached_bytes() as u64,
            index_bytes: (index.table_bytes() + ledger.index_bytes()) as u64,
            ram_hits: read(&counters.ram_hits),
            disk_hits: read(&counters.disk_hits),
            misses: read(&counters.misses),
            retracted: read(&counters.retracted),
            damaged: read(&counters.damaged),
            failure: self.inner.health.failure(),
            durable: ledger.durable(),
            length: ledger.length(),
            segments: ledger.segments(),
            recovery: recovery.clone(),
        }
    }
}

impl fmt::Debug for Cassette {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cassette").field("ledger", &self.inner.ledger).finish_non_exhaustive()
    }
}
