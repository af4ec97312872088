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

use super::provenance::is_path;
use super::reader::Cassette;
use crate::id::{ContentId, Digest};
use crate::identity::Signer;
use crate::message::Retraction;
use crate::record::{Record, Root, RootKind, Trace};

/// The records that a cutoff is about.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Group<'a> {
    /// The results of the call with this first question, whatever they have read.
    Call(ContentId),
    /// The results of the same call as this trace that have read the same inputs.
    SameInputs(&'a Trace),
    /// Those that have looked at this path.
    Path(&'a str),
    /// Those that depend on the whole tree at this path.
    Tree(&'a str),
}

impl<'a> Group<'a> {
    /// The groups that together are `Selection::Read` of this path.
    pub(crate) fn readers_of(path: &'a str) -> impl Iterator<Item = Self> {
        let ancestors = path.match_indices('/').map(|(end, _)| &path[..end]);
        ancestors.chain([""]).map(Self::Tree).chain([Self::Path(path)])
    }

    fn id(self) -> ContentId {
        let (prefix, encoded) = match self {
            Self::Call(call) => (prefix_of(Some(call)), postcard::to_stdvec("call")),
            Self::SameInputs(trace) => {
                let inputs: Vec<_> = trace.inputs().collect();
                (prefix_of(trace.call()), postcard::to_stdvec(&("inputs", inputs)))
            }
            Self::Path(path) => (PATHS, postcard::to_stdvec(&("path", path))),
            Self::Tree(path) => (PATHS, postcard::to_stdvec(&("tree", path))),
        };
        let hash = Digest::of(&encoded.expect("plain values encode into memory"));
        with_prefix(prefix, *hash.as_bytes())
    }
}

/// A cutoff whose group has a certain record, whatever their times are.
pub(super) struct Cutoff {
    pub(super) retraction: Retraction,
    /// Whether it stems from a later answer for the same inputs.
    is_replacement: bool,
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
            let of_anybody = is_administrator && !matches!(group, Group::SameInputs(_));
            let latest = times.entry((group.id(), of_anybody)).or_insert(until);
            *latest = until.max(*latest);
        }
        let sign = |((id, of_anybody), until)| {
            Retraction::sign(signer, (id, Retraction::NO_ANSWER), until, of_anybody)
        };
        times.into_iter().map(sign).collect()
    }

    /// Whether a cutoff covers this record. Its signer has the same say as over a single answer.
    pub(super) fn is_cut_off(&self, record: &Record) -> bool {
        self.cutoffs(record.trace.as_ref()).iter().any(|Cutoff { retraction, is_replacement }| {
            let has_say = retraction.by == self.inner.ledger.node()
                || retraction.concerns(record.producer)
                || (*is_replacement && self.outdates(retraction, &record.class, record.label()));
            has_say && record.observed_at <= retraction.until
        })
    }

    /// The earliest time from `now` on at which no node takes a record with this trace as cut off.
    pub(crate) fn after_cutoffs(&self, trace: Option<&Trace>, now: u64) -> u64 {
        self.cutoffs(trace)
            .iter()
            .map(|it| it.retraction.until.saturating_add(1))
            .fold(now, u64::max)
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
        if let Some(call) = trace.call().filter(|call| has_any(prefix_of(Some(*call)))) {
            groups.extend([Group::Call(call), Group::SameInputs(trace)]);
        }
        if has_any(PATHS) {
            for Root { kind, name, .. } in trace.roots.iter().filter(|root| is_path(root.kind)) {
                groups.push(Group::Path(name));
                if *kind == RootKind::Tree {
                    groups.push(Group::Tree(name));
                }
            }
        }
        let of_group = |group: Group<'_>| {
            let is_replacement = matches!(group, Group::SameInputs(_));
            set.of_question(group.id()).map(move |it| Cutoff { retraction: *it, is_replacement })
        };
        groups.into_iter().flat_map(of_group).collect()
    }
}

/// How the ids of all groups of a call begin.
fn prefix_of(call: Option<ContentId>) -> [u8; 16] {
    let call = call.map_or([0; 32], |call| *call.as_bytes());
    std::array::from_fn(|index| !call[index])
}

fn with_prefix(prefix: [u8; 16], mut id: [u8; 32]) -> ContentId {
    id[..prefix.len()].copy_from_slice(&prefix);
    ContentId::from_bytes(id)
}

/// How the ids of the groups of paths begin.
const PATHS: [u8; 16] = *b"evalmesh paths 1";
