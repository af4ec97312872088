//! Cutoffs: signed retractions that select records by their trace, and not by their question.
//!
//! One call of a tool has answers under many keys, and no node can list them all: a key also has
//! inputs of earlier runs and the definitions of inner tools, and its holder may be away. So a
//! cutoff names a [`Group`] of records and a time, and each node applies it to all that it sees.
//!
//! It travels as a retraction without an answer, whose id is that of no question. A node that does
//! not know cutoffs stores it and passes it on.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes sign cutoffs"))]

use std::collections::BTreeMap;

use super::provenance::path_of;
use super::reader::Cassette;
use super::retraction_set::{FORGOTTEN, PATHS};
use crate::id::{ContentId, Digest};
use crate::identity::Signer;
use crate::message::Retraction;
use crate::record::{Record, RouteStep, Trace};
use crate::reply::Facts;
use crate::request::Class;

/// The records that a cutoff is about.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Group<'a> {
    /// The results of the call with this first question that have this among [`Trace::digests`].
    Forgotten(ContentId, Digest),
    /// The same results, after a later run for these inputs. Any member has a say over them.
    Replaced(ContentId, Digest),
    /// The results of this call whose runs were under way at this time, whatever they have read.
    /// Each time has its own group, since a later cutoff would take the place of an earlier one.
    UnderWay(ContentId, u64),
    /// The results of this call whose route has the question of this step, and goes on otherwise.
    /// They may be for the same files as a later run, so any member has a say over them.
    OffRoute(ContentId, RouteStep),
    /// The records whose trace names this path.
    Path(&'a str),
}

impl Group<'_> {
    /// In a group of a call, this stands for any inputs.
    pub(crate) const ALL_INPUTS: Digest = Digest::from_bytes([0; 32]);

    /// What a result with this trace replaces.
    pub(crate) fn replaced_by(trace: &Trace) -> impl Iterator<Item = Self> {
        trace.digests().filter_map(|inputs| Some(Self::Replaced(trace.call()?, inputs)))
    }

    /// What an observation may replace without knowing of it.
    pub(crate) fn off_route_of(record: &Record) -> impl Iterator<Item = Self> {
        // One of 0.1.0 that has read nothing only seems to answer the first question.
        let is_known = |it: &&Trace| it.route().last() == Some(RouteStep::end_at(record.request));
        let trace = record.trace.iter().filter(|_| record.class == Class::Observed);
        trace.filter(is_known).flat_map(|trace| {
            trace.route().filter_map(|step| Some(Self::OffRoute(trace.call()?, step)))
        })
    }

    /// The first and the last id that a group of this call can have.
    pub(super) fn all_of(call: ContentId) -> [ContentId; 2] {
        [0, 0xff].map(|byte| with_prefix(prefix_of(call), [byte; 32]))
    }

    fn is_replacement(self) -> bool {
        matches!(self, Self::Replaced(..) | Self::OffRoute(..))
    }

    pub(super) fn id(self) -> ContentId {
        let (prefix, encoded) = match self {
            Self::Forgotten(call, inputs) => {
                (prefix_of(call), postcard::to_vec(&("forgotten", inputs)))
            }
            Self::Replaced(call, inputs) => {
                (prefix_of(call), postcard::to_vec(&("replaced", inputs)))
            }
            Self::UnderWay(call, at) => {
                let mut id = [0; 32];
                id[24..].copy_from_slice(&at.to_be_bytes());
                return with_prefix(prefix_of(call), id);
            }
            Self::OffRoute(call, step) => return with_prefix(prefix_of(call), step.to_bytes()),
            Self::Path(path) => (PATHS, postcard::to_vec(&("path", path))),
        };
        let hash = Digest::of(&encoded.expect("plain values encode into memory"));
        let mut id = *hash.as_bytes();
        if matches!(self, Self::Forgotten(..)) {
            id[16..][..FORGOTTEN.len()].copy_from_slice(FORGOTTEN);
        }
        with_prefix(prefix, id)
    }
}

/// A cutoff whose group has a certain record, whatever their times are.
pub(super) struct Cutoff {
    pub(super) retraction: Retraction,
    /// Whether it stems from a later answer for the same inputs.
    is_replacement: bool,
    /// Whether it leaves the runs that had ended by its time.
    spares_ended: bool,
}

impl Cassette {
    /// Signs one cutoff for each group, with the latest of the times that are given for it.
    pub(crate) fn sign_cutoffs<'a>(
        &self,
        signer: &dyn Signer,
        groups: impl IntoIterator<Item = (Group<'a>, u64)>,
    ) -> Vec<Retraction> {
        let is_administrator =
            self.trust().is_some_and(|trust| trust.members.is_administrator(signer.node()));
        let mut times = BTreeMap::new();
        for (group, until) in groups {
            // An administrator's new answer counts no more than anybody's.
            let of_anybody = is_administrator && !group.is_replacement();
            let latest = times.entry((group.id(), of_anybody)).or_insert(until);
            *latest = until.max(*latest);
        }
        let sign = |((id, of_anybody), until)| {
            Retraction::sign(signer, (id, Retraction::NO_ANSWER), until, of_anybody)
        };
        times.into_iter().map(sign).collect()
    }

    /// Whether a cutoff covers this record.
    pub(super) fn is_cut_off(&self, record: &Record) -> bool {
        self.cutoffs(record.trace.as_ref()).iter().any(|cutoff| {
            let Cutoff { retraction, is_replacement, spares_ended } = cutoff;
            let covers_others = if *is_replacement {
                self.replaces(&self.inner.retractions.read(), retraction, record)
            } else {
                retraction.by == self.inner.ledger.node()
            };
            let until = retraction.until;
            // A record is dated just after a cutoff from the future; see `date_among_cutoffs`.
            let was_running =
                record.began_at() < until && until.saturating_add(1) < record.made_at();
            let is_spared = *spares_ended && record.observed_at < until;
            (covers_others || retraction.concerns(record.producer))
                && (record.observed_at <= until || was_running)
                && !is_spared
        })
    }

    /// The date for this node's record of a run that ends `now`, by its pauses and the cutoffs.
    ///
    /// A cutoff from during the run must cover the record, since the run may have seen the world as
    /// it was before. One from a clock that is ahead must not.
    pub(crate) fn date_among_cutoffs(&self, trace: Option<&Trace>, facts: &Facts, now: u64) -> u64 {
        let has_say = |it: &Cutoff| {
            let set = self.inner.retractions.read();
            it.retraction.concerns(self.inner.ledger.node())
                || (it.is_replacement && self.follows(&set, &it.retraction, self.own_label()))
        };
        let times = self.cutoffs(trace).into_iter().filter(has_say).map(|it| it.retraction.until);
        match times.max() {
            Some(until) if until >= now => until.saturating_add(1),
            Some(until) if until > facts.began_at(now) => until,
            Some(until) => facts.made_at(now).max(until + 1),
            None => facts.made_at(now),
        }
    }

    /// The cutoffs of all groups that a record with this trace is in. Reads no disk.
    pub(super) fn cutoffs(&self, trace: Option<&Trace>) -> Vec<Cutoff> {
        let Some(trace) = trace.filter(|_| !self.inner.retractions.is_empty()) else {
            return Vec::new();
        };
        let set = self.inner.retractions.read();
        // This spares most hits the hashing of their roots.
        let has_any = |prefix| {
            set.between([0, 0xff].map(|byte| with_prefix(prefix, [byte; 32]))).next().is_some()
        };
        let mut groups = Vec::new();
        if let Some(call) = trace.call().filter(|call| has_any(prefix_of(*call)))
            && let digests = trace.digests().collect::<Vec<_>>()
            && !digests.is_empty()
        {
            let all_times = [0, u64::MAX].map(|at| Group::UnderWay(call, at).id());
            groups.extend(set.between(all_times).map(|it| Group::UnderWay(call, it.until)));
            for own in trace.route() {
                let bound = |list| Group::OffRoute(call, RouteStep { list, ..own }).id();
                let signed = set.between([0, u64::MAX].map(bound));
                let steps = signed.map(|it| RouteStep::from_bytes(it.id.as_bytes()));
                groups.extend(steps.filter(|it| *it != own).map(|it| Group::OffRoute(call, it)));
            }
            for inputs in digests.into_iter().chain([Group::ALL_INPUTS]) {
                groups.extend([Group::Forgotten(call, inputs), Group::Replaced(call, inputs)]);
            }
        }
        let roots = if has_any(PATHS) { &trace.roots[..] } else { &[] };
        let paths: Vec<_> = roots.iter().filter_map(path_of).collect();
        groups.extend(paths.iter().map(|path| Group::Path(path)));
        let of_group = |group: Group<'_>| {
            let is_replacement = group.is_replacement();
            let spares_ended = matches!(group, Group::UnderWay(..));
            let cutoff =
                move |it: &Retraction| Cutoff { retraction: *it, is_replacement, spares_ended };
            set.of_question(group.id()).map(cutoff)
        };
        groups.into_iter().flat_map(of_group).collect()
    }
}

/// How the ids of all groups of a call begin.
fn prefix_of(call: ContentId) -> [u8; 16] {
    std::array::from_fn(|index| !call.as_bytes()[index])
}

fn with_prefix(prefix: [u8; 16], mut id: [u8; 32]) -> ContentId {
    id[..prefix.len()].copy_from_slice(&prefix);
    ContentId::from_bytes(id)
}
