//! Makes, accepts and applies signed retractions, which hold in the whole fleet.
//!
//! They act as a filter on records, like trust: a record that one covers is *withdrawn*, and is
//! neither served nor taken from a peer. So it does not matter whether a copy arrives before or
//! after its retraction, or comes back with a backup.
//!
//! An entry `Retracted` in the ledger is something else: it holds on this node only.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes use all of it"))]

use std::io;

use super::Lookup;
use super::provenance::record_at;
use super::reader::{Cassette, CassetteError};
use super::refutations::CLOCK_MARGIN_MICROS;
use super::retraction_set::RetractionSet;
use crate::error::NotHeld;
use crate::id::{ContentId, Digest, NodeId};
use crate::identity::{Signer, Verifier};
use crate::ledger::ReadError;
use crate::limits::MAX_RETRACTED;
use crate::membership::Members;
use crate::message::{
    CheckedRetractions, Finding, Refutation, Retraction, RetractionMessage, StoredRetractions,
    Subject,
};
use crate::record::Record;
use crate::request::{Accept, Class, Label};

impl Cassette {
    /// Whether a signed retraction covers this record.
    pub(crate) fn is_withdrawn(&self, record: &Record) -> bool {
        self.is_withdrawn_by_id(record) || self.is_cut_off(record)
    }

    fn is_withdrawn_by_id(&self, record: &Record) -> bool {
        if self.inner.retractions.is_empty() {
            return false;
        }
        let set = self.inner.retractions.read();
        set.of_question(record.request).any(|it| {
            let is_named = it.concerns(record.producer) && it.answer == record.answer();
            record.observed_at <= it.until
                && (is_named
                    || (record.class == Class::Observed && self.replaces(&set, it, record)))
        })
    }

    /// Whether a retraction also covers the earlier answers of others. An observation has replaced
    /// them, and they must not come back. A node that would not have used it keeps them.
    fn outdates(
        &self,
        set: &RetractionSet,
        retraction: &Retraction,
        class: &Class,
        label: Option<Label>,
    ) -> bool {
        *class == Class::Observed && self.follows(set, retraction, label)
    }

    /// [`Self::follows`] for a record. If the node's setting excludes that, only callers with an
    /// `accept` of their own use it, and they may accept the signer too.
    pub(super) fn replaces(&self, set: &RetractionSet, new: &Retraction, record: &Record) -> bool {
        let me = self.inner.ledger.node();
        let is_excluded = record.producer != me
            && self.inner.accept.get().is_some_and(|it| !record.is_accepted(me, it));
        self.follows(set, new, record.label())
            || (is_excluded && self.counts_for(set, new, record.label(), &Accept::Members))
    }

    /// Whether the signer's new answer takes the place of a record with this label here.
    pub(super) fn follows(
        &self,
        set: &RetractionSet,
        retraction: &Retraction,
        label: Option<Label>,
    ) -> bool {
        self.counts_for(set, retraction, label, self.inner.accept.get().unwrap_or(&Accept::Members))
    }

    /// The same for a caller with this `accept`.
    pub(super) fn counts_for(
        &self,
        set: &RetractionSet,
        retraction: &Retraction,
        label: Option<Label>,
        accept: &Accept,
    ) -> bool {
        if retraction.of_anybody && label.is_some() {
            return true;
        }
        let present_label = self.trust().and_then(|trust| trust.members.label(retraction.by));
        let has_label = |label| present_label == Some(label) || set.was_labelled(retraction, label);
        // Nodes with the record's label would not have used it, and may ask this node.
        if !label.is_none_or(has_label) {
            return false;
        }
        let Accept::Only(ids) = accept else { return true };
        retraction.by == self.inner.ledger.node()
            || ids.contains(&retraction.by)
            || ids.iter().copied().filter_map(Label::of_id).any(has_label)
    }

    /// Signs that this node's retractions up to this time have its label. The fleet forgets that of
    /// a former member, which must not revive what it has replaced.
    pub(crate) fn sign_own_label(&self, signer: &dyn Signer, until: u64) -> Option<Retraction> {
        let me = signer.node();
        let label = self.trust()?.members.label(me)?;
        let plain = Refutation::new(me, Subject::of_signer(me), Finding::Labelled, until);
        Some(plain.with_details(Some(label), me, "").sign(signer))
    }

    /// The earliest time of an observation that is not replaced for a caller with this `accept`.
    ///
    /// A labelled record stays valid for those who want its label, so other callers must skip it.
    pub(crate) fn first_current_time(&self, id: ContentId, accept: &Accept) -> u64 {
        if !self.inner.retractions.any(id, |_| true) {
            return 0;
        }
        let Some(trust) = self.trust().filter(|it| !it.members.labels_in_force().is_empty()) else {
            return 0;
        };
        let set = self.inner.retractions.read();
        let replaces = |it: &&Retraction| {
            it.answer == Retraction::NO_ANSWER
                && trust.members.is_source(trust.me, accept, it.by)
                && self.follows(&set, it, self.own_label())
        };
        let relevant = set.of_question(id).filter(replaces);
        relevant.map(|it| it.until.saturating_add(1)).max().unwrap_or(0)
    }

    /// Sets the node's own `accept`, once.
    pub(crate) fn set_accept(&self, accept: Accept) {
        self.inner.accept.get_or_init(|| accept);
    }

    /// The earliest time of a new record of this node that no retraction covers.
    pub(super) fn first_valid_time(&self, id: ContentId, class: &Class) -> u64 {
        let (me, set) = (self.inner.ledger.node(), self.inner.retractions.read());
        let covers =
            |it: &&Retraction| it.concerns(me) || self.outdates(&set, it, class, self.own_label());
        let relevant = set.of_question(id).filter(covers);
        relevant.map(|it| it.until.saturating_add(1)).max().unwrap_or(0)
    }

    /// Whether signed retractions cover all records of this answer here.
    pub(crate) fn is_answer_withdrawn(&self, id: ContentId, answer: Digest) -> bool {
        let is_gone = |record: &Record| record.answer() != answer || self.is_withdrawn(record);
        self.has_signed_retraction(id) && self.records_of(id).is_ok_and(|it| it.iter().all(is_gone))
    }

    /// Whether any answer to this question has a signed retraction.
    pub(crate) fn has_signed_retraction(&self, id: ContentId) -> bool {
        let has_cutoff = |records: Vec<Record>| records.iter().any(|it| self.is_cut_off(it));
        let store = &self.inner.retractions;
        store.any(id, |_| true) || (!store.is_empty() && self.records_of(id).is_ok_and(has_cutoff))
    }

    /// Whether this question has a retraction, and this node has no other answer to it.
    pub(crate) fn is_unanswered_since_retraction(&self, id: ContentId) -> bool {
        match self.lookup(id) {
            Ok(Lookup::Hit(_)) => false,
            Ok(Lookup::Miss(NotHeld::Retracted)) => true,
            Ok(Lookup::Miss(_)) | Err(_) => self.has_signed_retraction(id),
        }
    }

    /// Whether this node has signed the retraction of the record's answer, and a member has
    /// computed it again since. All other nodes accept such a record, so this one does too.
    pub(super) fn is_reinstated(&self, record: &Record) -> bool {
        let me = self.inner.ledger.node();
        let is_own = |it: &Retraction| it.by == me && it.answer == record.answer();
        let has_own_cutoff =
            || self.cutoffs(record.trace.as_ref()).iter().any(|it| it.retraction.by == me);
        (self.inner.retractions.any(record.request, is_own) || has_own_cutoff())
            && (self.inner.index.latest_timestamp(&record.request))
                .is_ok_and(|latest| record.observed_at > latest)
    }

    /// Signs the retraction of an answer, if this node may withdraw it in the whole fleet: as an
    /// administrator, or as a member that produced it.
    pub(crate) fn sign_retraction(
        &self,
        signer: &dyn Signer,
        (id, answer): (ContentId, Digest),
        now: u64,
    ) -> Result<Option<Retraction>, CassetteError> {
        let me = signer.node();
        let Some(trust) = self.trust().filter(|trust| trust.members.is_member(me)) else {
            return Ok(None);
        };
        let of_anybody = trust.members.is_administrator(me);
        let mut records = self.records_of(id)?;
        records.retain(|it| {
            it.answer() == answer && (of_anybody || it.producer == me) && !it.stays_local()
        });
        let Some(newest) = records.iter().max_by_key(|record| record.observed_at) else {
            return Ok(None);
        };
        let until = if newest.class == Class::Observed && !of_anybody {
            // Later observations of others have replaced this one, and stay.
            newest.observed_at
        } else {
            // The producer's clock may be ahead of this one.
            newest.observed_at.max(now)
        };
        Ok(Some(Retraction::sign(signer, (id, answer), until, of_anybody)))
    }

    /// Signs the retraction of all observations before this node's latest one, unless it is in a
    /// fleet without being a member.
    pub(crate) fn sign_replacement(
        &self,
        signer: &dyn Signer,
        id: ContentId,
    ) -> Result<Option<Retraction>, CassetteError> {
        let me = signer.node();
        if self.trust().is_some_and(|trust| !trust.members.is_member(me)) {
            return Ok(None);
        }
        let latest = self.latest_record(id, |it| {
            it.producer == me && it.class == Class::Observed && !it.stays_local()
        })?;
        // What has overtaken a run must stay.
        let replaces_at =
            |it: &Record| if self.is_cut_off(it) { it.began_at() } else { it.observed_at };
        let until = latest.map(|it| replaces_at(&it).saturating_sub(1));
        Ok(until.map(|until| Retraction::sign(signer, (id, Retraction::NO_ANSWER), until, false)))
    }

    /// Whether the ledger retracts a peer's answer to this question that other nodes still use.
    pub(crate) fn is_retracted_here_only(&self, id: ContentId) -> Result<bool, CassetteError> {
        let me = self.inner.ledger.node();
        let trust = self.trust();
        Ok(self.records_of(id)?.iter().any(|it| {
            // This node's cutoff may hold only here too.
            let is_used = trust.as_ref().is_none_or(|trust| trust.is_trusted(it))
                && !self.is_withdrawn_by_id(it);
            it.producer != me && is_used && self.is_retracted(id, it.answer())
        }))
    }

    /// All readable records of a question, whether they are valid or not.
    pub(crate) fn records_of(&self, id: ContentId) -> Result<Vec<Record>, ReadError> {
        self.records_in(self.inner.index.entries(&id)?, id)
    }

    /// Those of [`Self::records_of`] that are neither retracted nor withdrawn.
    #[cfg(any(test, feature = "node"))]
    pub(crate) fn standing_records_of(&self, id: ContentId) -> Result<Vec<Record>, ReadError> {
        let mut records = self.records_in(self.inner.index.unretracted_entries(&id)?, id)?;
        records.retain(|it| !self.is_retracted(id, it.answer()) && !self.is_withdrawn(it));
        Ok(records)
    }

    fn records_in(&self, seqs: Vec<u64>, id: ContentId) -> Result<Vec<Record>, ReadError> {
        let mut records = Vec::new();
        for seq in seqs {
            records.extend(record_at(&self.inner.ledger, seq)?.filter(|it| it.request == id));
        }
        Ok(records)
    }

    /// The latest of [`Self::records_of`] that is wanted.
    pub(crate) fn latest_record(
        &self,
        id: ContentId,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Option<Record>, ReadError> {
        let index = &self.inner.index;
        let latest = index.latest_entry(&id, |it| it.record().is_some_and(|it| is_wanted(&it)))?;
        Ok(latest.and_then(|(_, entry)| entry.into_record()))
    }

    /// As [`Self::latest_record`], by the order of the ledger instead of the dates.
    #[cfg(feature = "node")]
    pub(crate) fn last_record(
        &self,
        id: ContentId,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Option<Record>, ReadError> {
        let mut seqs = self.inner.index.entries(&id)?;
        seqs.sort_unstable();
        for seq in seqs.into_iter().rev() {
            if let Some(record) = self.records_in(vec![seq], id)?.pop().filter(&is_wanted) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Applies retractions at once, and then makes them durable. They hold until the node stops
    /// even if that fails.
    pub(crate) fn store_retractions(
        &self,
        mut retractions: Vec<Retraction>,
    ) -> (StoredRetractions, io::Result<()>) {
        let store = &self.inner.retractions;
        store.insert(&mut retractions);
        (self.describe(retractions.into_iter()), store.save())
    }

    /// Writes the retractions that a full disk has refused, and reserves room for such ones.
    #[cfg(feature = "net")]
    pub(crate) fn save_retractions(&self) -> io::Result<()> {
        self.inner.retractions.save()?;
        self.inner.retractions.reserve()
    }

    /// Removes the refutations from a peer's page that are too many and too far in the future.
    /// `now` is in microseconds since 1970.
    pub(crate) fn drop_postdated(&self, page: &mut Vec<Retraction>, now: u64) {
        let set = self.inner.retractions.read();
        page.retain(|it| !set.is_postdated_flood(it, now.saturating_add(CLOCK_MARGIN_MICROS)));
    }

    /// Whether this retraction would be new here.
    pub(crate) fn lacks_retraction(&self, retraction: &Retraction) -> bool {
        self.inner.retractions.read().lacks(retraction)
    }

    /// Stores those of a peer's retractions that are new and authorized.
    pub(crate) fn accept_retractions(
        &self,
        sender: NodeId,
        mut retractions: Vec<Retraction>,
        members: &Members,
        verifier: &dyn Verifier,
    ) -> CheckedRetractions {
        let set = self.inner.retractions.read();
        retractions.retain(|retraction| set.lacks(retraction));
        drop(set);
        let new = retractions.len();
        retractions.retain(|it| it.is_taken_from(sender, members));
        if !retractions.iter().all(|retraction| retraction.verify(verifier)) {
            return CheckedRetractions::Forged;
        }
        let is_complete = retractions.len() == new;
        let (stored, saved) = self.store_retractions(retractions);
        if let Err(error) = saved {
            tracing::warn!(%error, "retractions are not in their file yet");
        }
        CheckedRetractions::Stored { stored, is_complete }
    }

    #[cfg(feature = "bucket")]
    pub(crate) fn all_retractions(&self) -> Vec<Retraction> {
        self.inner.retractions.read().since(0).map(|(_, it)| it).collect()
    }

    /// Changes with each new retraction.
    #[cfg(feature = "bucket")]
    pub(crate) fn retraction_digest(&self) -> u64 {
        self.inner.retractions.read().summary.digest
    }

    /// What the fabric must know of the retractions when it starts.
    pub(crate) fn stored_retractions(&self) -> StoredRetractions {
        let set = self.inner.retractions.read();
        let newest: Vec<_> = set.since(0).rev().take(MAX_RETRACTED).map(|(_, it)| it).collect();
        drop(set);
        self.describe(newest.into_iter().rev())
    }

    fn describe(&self, new: impl Iterator<Item = Retraction>) -> StoredRetractions {
        let summary = self.inner.retractions.read().summary;
        let mut stored = StoredRetractions { summary, ..StoredRetractions::default() };
        for retraction in new {
            stored.questions.push(retraction.id);
            let names_answer =
                retraction.answer != Retraction::NO_ANSWER && Refutation::of(&retraction).is_none();
            if names_answer && retraction.concerns(self.inner.ledger.node()) {
                stored.own.push((retraction.id, retraction.answer));
            }
        }
        stored
    }

    /// The response to a peer that wants the retractions from this number on. Reads no disk.
    pub(crate) fn retraction_page(&self, from: u64) -> RetractionMessage {
        let set = self.inner.retractions.read();
        let mut numbered = set.since(from);
        let retractions = numbered.by_ref().take(MAX_RETRACTED).map(|(_, it)| it).collect();
        let to = numbered.next().map_or(set.summary.end, |(number, _)| number);
        RetractionMessage::Page { from, to, retractions, summary: set.summary }
    }

    /// The fingerprints of the questions that have signed retractions.
    pub(super) fn retracted_questions(&self) -> Vec<u64> {
        self.inner.retractions.read().since(0).map(|(_, it)| it.id.fingerprint()).collect()
    }
}
