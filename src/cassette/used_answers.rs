//! Decides whether an answer that another one was made from has been retracted since.
//!
//! The node need not hold that answer: a hit of a command does not fetch its parts.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes are asked"))]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::cutoffs::Group;
use super::reader::Cassette;
use crate::id::{ContentId, Digest, NodeId};
use crate::message::Retraction;
use crate::request::Accept;

/// All by which a retraction can select the answer of a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartAnswer {
    pub(crate) id: ContentId,
    /// No two runs have the same.
    pub(crate) digest: Digest,
    /// These two name its [`Group`].
    pub(crate) call: ContentId,
    pub(crate) inputs: Digest,
    pub(crate) producer: NodeId,
    pub(crate) observed_at: u64,
}

impl PartAnswer {
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) fn of(record: &crate::record::Record) -> Option<Self> {
        let trace = record.trace.as_ref()?;
        Some(Self {
            id: record.request,
            digest: record.answer(),
            call: trace.call()?,
            inputs: trace.inputs_digest()?,
            producer: record.producer,
            observed_at: record.observed_at,
        })
    }
}

impl Cassette {
    /// Whether a retraction that counts for a caller has named it, replaced it or cut it off.
    pub(crate) fn is_part_retracted(&self, part: &PartAnswer, accept: &Accept) -> bool {
        if self.is_retracted(part.id, part.digest) {
            return true;
        }
        let set = self.inner.retractions.read();
        // A retraction of a later observation covers the earlier ones, which that has replaced.
        let covers = |it: &&Retraction| it.answer == part.digest || part.observed_at <= it.until;
        let cutoffs = [part.inputs, Group::ALL_INPUTS]
            .into_iter()
            .flat_map(|inputs| set.of_question(Group::Forgotten(part.call, inputs).id()));
        let me = self.inner.ledger.node();
        let cutoffs = cutoffs.filter(|it| it.by == me || it.concerns(part.producer));
        let mut covering = set.of_question(part.id).chain(cutoffs).filter(covers);
        covering.any(|it| it.of_anybody || self.counts_for(&set, it, self.own_label(), accept))
    }

    /// The date of each signer's latest retraction that counts for a caller: of an answer to one of
    /// these questions, or of the results of `call` for any inputs.
    pub(crate) fn last_withdrawals(
        &self,
        call: ContentId,
        questions: &[ContentId],
        accept: &Accept,
    ) -> BTreeMap<NodeId, u64> {
        let set = self.inner.retractions.read();
        let named = questions.iter().flat_map(|id| set.of_question(*id));
        let all = named.chain(set.between(Group::all_of(call)));
        let mut last = BTreeMap::new();
        for retraction in all {
            if retraction.of_anybody || self.counts_for(&set, retraction, self.own_label(), accept)
            {
                let date = last.entry(retraction.by).or_default();
                *date = retraction.until.max(*date);
            }
        }
        last
    }
}
