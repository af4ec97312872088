//! Puts the node's label on its new records, and picks the answer for a peer that wants a label.
//!
//! The label is part of the signed record. So it covers exactly what the node made while it used
//! only answers of that label: nothing from before, from a time in another fleet, or from an older
//! program on the same data directory. No clocks of different machines are compared.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes use all of it"))]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use smol_str::SmolStr;

use super::reader::{Cassette, CassetteError};
use crate::id::{ContentId, NodeId};
use crate::identity::Signer;
use crate::limits::INLINE_REPLY;
use crate::membership::Members;
use crate::proof::Evidence;
use crate::record::Record;
use crate::reply::Facts;
use crate::request::{Accept, Label};

/// A reading of the clock may be so old when it is used.
const SET_BACK_MICROS: u64 = 10_000_000;

impl Cassette {
    /// Replaces the members in [`Self::trust`]. `now` is in microseconds since 1970.
    pub(crate) fn set_members(&self, members: Arc<Members>, now: u64) {
        let Some(trust) = self.trust() else { return };
        if members.own_tenure(trust.me) != trust.members.own_tenure(trust.me) {
            self.inner.labelled_at.store(now, Ordering::SeqCst);
        }
        self.set_trust(trust.with_members(members, now));
    }

    /// When the node got its label, in microseconds since 1970. 0 if that is not known.
    pub(crate) fn labelled_at(&self) -> u64 {
        self.inner.labelled_at.load(Ordering::SeqCst)
    }

    /// Takes that time from before a restart, which a run may have outlasted.
    #[cfg(feature = "net")]
    pub(crate) fn restore_labelled_at(&self, saved: u64) {
        self.inner.labelled_at.fetch_max(saved, Ordering::SeqCst);
    }

    /// After the clock was set back, no run would have the label until it has caught up.
    pub(crate) fn follow_clock(&self, now: u64) {
        if self.labelled_at() > now.saturating_add(SET_BACK_MICROS) {
            self.inner.labelled_at.fetch_min(now, Ordering::SeqCst);
        }
    }

    /// Other nodes sign with this node's key too, so its records count only while its label does.
    pub(crate) fn note_shared_key(&self) {
        self.inner.has_shared_key.store(true, Ordering::Relaxed);
    }

    /// See [`Members::own_label`].
    pub(crate) fn own_label(&self) -> Option<Label> {
        self.trust().and_then(|trust| trust.members.own_label(trust.me))
    }

    /// The labels that trusted records can have, first that of this node's own.
    pub(crate) fn usable_labels(&self) -> Vec<Option<Label>> {
        let mut labels = vec![self.own_label()];
        if let (None, Some(trust)) = (labels[0], self.trust()) {
            labels.extend(trust.members.labels_in_force().iter().copied().map(Some));
        }
        labels
    }

    /// See [`Members::sources`].
    pub(crate) fn sources(&self, accept: &Accept) -> Accept {
        self.trust().map_or_else(|| accept.clone(), |it| it.members.sources(it.me, accept))
    }

    /// [`Record::host`] for an evaluation of this node that ended at this time.
    pub(crate) fn labelled_host(&self, facts: &Facts, ended_at: u64) -> SmolStr {
        let label = self.trust().and_then(|trust| trust.members.own_tenure(trust.me));
        let labelled_for = ended_at.saturating_sub(self.inner.labelled_at.load(Ordering::SeqCst));
        // One that began before the node had its label may have used any member's answers.
        let is_covered = facts.duration <= Duration::from_micros(labelled_for);
        Record::host_with_label(&facts.host, label.filter(|_| is_covered))
    }

    /// As [`Self::answer_for_peer`], but prefers an answer that the peer can use. Otherwise any
    /// member could hide the answers of a label from a keeper's clients, by giving later ones.
    pub(crate) fn accepted_answer_for_peer(
        &self,
        peer: NodeId,
        accept: &Accept,
        id: ContentId,
        signer: &dyn Signer,
    ) -> Result<Option<(Evidence, Vec<Bytes>)>, CassetteError> {
        let label = self.trust().and_then(|trust| trust.members.label(peer));
        if label.is_some() || *accept != Accept::Members {
            let is_usable = |record: &Record| {
                record.is_accepted(peer, accept) && (label.is_none() || record.label() == label)
            };
            if let Some(proven) = self.evidence_where(id, INLINE_REPLY as u64, signer, is_usable)? {
                return Ok(Some(proven.for_peer(INLINE_REPLY as u64)));
            }
        }
        // Without any answer, the peer would take this node's announcement for a false one.
        self.answer_for_peer(id, signer)
    }
}
