//! The signed retractions that a node has, in memory.
//!
//! Invariant: the set does not depend on the order in which retractions were added, so nodes that
//! have heard of the same ones have the same digest.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::{ContentId, NodeId};
use crate::message::{Finding, LabelHash, Refutation, Retraction, RetractionSummary, Subject};
use crate::request::Label;

/// Retractions that are kept within one budget, in about 25 MB. The oldest go first.
const MAX_PER_BUDGET: usize = 64 * 1024;
/// From this many refutations with a date in the future on, a budget takes no more of those.
const MAX_POSTDATED: usize = 1024;

/// How the ids of the cutoffs of paths begin.
pub(super) const PATHS: [u8; 16] = *b"evalmesh paths 1";
/// What follows the prefix of the call in the ids of forgotten results.
pub(super) const FORGOTTEN: &[u8] = b"gone";

/// Retractions displace only those of the same budget.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Budget {
    /// One signer's retractions of answers.
    Answers(NodeId),
    /// Those of paths and of calls.
    Forgotten(NodeId),
    /// Those of its refreshes, of which there may be many more.
    Refreshes(NodeId),
    /// The refutations under one label, or under none. Each CI job is a new signer, but only
    /// administrators make labels.
    Refutations(LabelHash),
}

#[derive(Default)]
pub(super) struct RetractionSet {
    by_number: BTreeMap<u64, Retraction>,
    by_question: BTreeSet<(ContentId, u64)>,
    /// The numbers of each budget's retractions, by their time and fingerprint.
    by_budget: BTreeMap<Budget, BTreeMap<(u64, u64), u64>>,
    pub(super) summary: RetractionSummary,
}

impl RetractionSet {
    pub(super) fn len(&self) -> usize {
        self.by_number.len()
    }

    /// The retractions from this number on, with their numbers.
    pub(super) fn since(&self, number: u64) -> impl DoubleEndedIterator<Item = (u64, Retraction)> {
        self.by_number.range(number..).map(|(number, retraction)| (*number, *retraction))
    }

    pub(super) fn of_question(&self, id: ContentId) -> impl Iterator<Item = &Retraction> {
        self.between([id, id])
    }

    /// Those whose ids lie within these bounds.
    pub(super) fn between(
        &self,
        [first, last]: [ContentId; 2],
    ) -> impl Iterator<Item = &Retraction> {
        let numbers = self.by_question.range((first, 0)..=(last, u64::MAX));
        numbers.map(|(_, number)| &self.by_number[number])
    }

    /// Whether its signer has stated that a retraction has this label.
    pub(super) fn was_labelled(&self, retraction: &Retraction, label: Label) -> bool {
        let statements = self.of_question(Subject::of_signer(retraction.by).id());
        statements.filter_map(Refutation::of).any(|it| {
            it.finding == Finding::Labelled
                && it.by == retraction.by
                && it.at >= retraction.until
                && it.has_label(label)
        })
    }

    /// The oldest refutation of each budget that is full. Earlier ones may have been dropped.
    pub(super) fn horizons(&self) -> impl Iterator<Item = Refutation> {
        let budgets = self.by_budget.range(Budget::Refutations(LabelHash::default())..);
        let full = budgets.map(|(_, kept)| kept).filter(|kept| kept.len() >= MAX_PER_BUDGET);
        full.filter_map(|kept| Refutation::of(&self.by_number[kept.values().next()?]))
    }

    /// Whether this is one of too many refutations from the future. A budget that was full of those
    /// would take no others, even after their signer's expulsion.
    pub(super) fn is_postdated_flood(&self, new: &Retraction, now: u64) -> bool {
        let has_many = |kept: &BTreeMap<(u64, u64), u64>| {
            kept.range((now, 0)..).nth(MAX_POSTDATED - 1).is_some()
        };
        new.until > now
            && Refutation::of(new).is_some()
            && self.by_budget.get(&budget(new)).is_some_and(has_many)
    }

    /// Whether [`Self::insert`] would add it.
    pub(super) fn lacks(&self, new: &Retraction) -> bool {
        let is_too_old = |own: &BTreeMap<(u64, u64), u64>| {
            own.len() >= MAX_PER_BUDGET && own.keys().next() > Some(&age(new))
        };
        self.same_but_for_time(new).is_none_or(|known| known.until < new.until)
            && !self.by_budget.get(&budget(new)).is_some_and(is_too_old)
    }

    /// Adds a retraction in place of any that it implies. Returns whether it is new.
    pub(super) fn insert(&mut self, new: Retraction) -> bool {
        if !self.lacks(&new) {
            return false;
        }
        if let Some(implied) = self.same_but_for_time(&new).copied() {
            self.remove(&implied);
        }
        let number = self.summary.end;
        self.summary.end += 1;
        self.summary.digest ^= new.fingerprint();
        self.by_number.insert(number, new);
        self.by_question.insert((new.id, number));
        let own = self.by_budget.entry(budget(&new)).or_default();
        own.insert(age(&new), number);
        if own.len() > MAX_PER_BUDGET
            && let Some(oldest) = own.values().next().map(|number| self.by_number[number])
        {
            self.remove(&oldest);
        }
        true
    }

    fn same_but_for_time(&self, other: &Retraction) -> Option<&Retraction> {
        let key = |it: &Retraction| (it.by, it.answer, it.of_anybody);
        self.of_question(other.id).find(|known| key(known) == key(other))
    }

    fn remove(&mut self, old: &Retraction) {
        let Some(number) =
            self.by_budget.get_mut(&budget(old)).and_then(|own| own.remove(&age(old)))
        else {
            return;
        };
        self.by_number.remove(&number);
        self.by_question.remove(&(old.id, number));
        self.summary.digest ^= old.fingerprint();
    }
}

fn budget(retraction: &Retraction) -> Budget {
    match Refutation::of(retraction) {
        Some(refutation) => Budget::Refutations(refutation.label),
        None if is_of_forget(retraction.id) => Budget::Forgotten(retraction.by),
        None if retraction.answer == Retraction::NO_ANSWER => Budget::Refreshes(retraction.by),
        None => Budget::Answers(retraction.by),
    }
}

/// Whether this is the id of the cutoff of a path or of forgotten results.
fn is_of_forget(id: ContentId) -> bool {
    id.as_bytes().starts_with(&PATHS) || id.as_bytes()[16..].starts_with(FORGOTTEN)
}

fn age(retraction: &Retraction) -> (u64, u64) {
    (retraction.until, retraction.fingerprint())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cassette::cutoffs::Group;
    use crate::id::Digest;
    use crate::identity::Signature;

    fn retraction(signer: u8, question: u64, until: u64) -> Retraction {
        Retraction {
            by: NodeId::from_bytes([signer; 32]),
            id: ContentId::of(&question.to_le_bytes()),
            answer: Digest::from_bytes([0; 32]),
            until,
            of_anybody: false,
            signature: Signature::from_bytes([0; 64]),
        }
    }

    #[test]
    fn refutations_have_one_limit_for_each_label_however_many_sign_them() {
        let refutation = |label: u8, n: u64| {
            let mut statement = [label; 32];
            statement[..6].copy_from_slice(b"\0ref:\x06");
            let answer = Digest::from_bytes(statement);
            Retraction { answer, ..retraction(n.to_le_bytes()[0], n, n) }
        };
        let mut set = RetractionSet::default();
        set.insert(refutation(1, 0));
        assert_eq!(set.horizons().count(), 0);
        let last = MAX_PER_BUDGET as u64 + 9;
        for n in 1..=last {
            set.insert(refutation(0, n));
        }
        assert_eq!(set.len(), MAX_PER_BUDGET + 1);
        assert_eq!(set.horizons().map(|it| it.at).collect::<Vec<_>>(), [10]);
        for (label, now, is_flood) in [(0, 20, true), (0, last - 20, false), (1, 20, false)] {
            assert_eq!(set.is_postdated_flood(&refutation(label, last + 1), now), is_flood);
        }
    }

    #[test]
    fn refreshes_do_not_displace_the_retraction_of_an_answer_a_path_or_a_call() {
        let forgotten = Retraction { answer: Digest::of(b"wrong"), ..retraction(1, 0, 0) };
        let mut set = RetractionSet::default();
        set.insert(forgotten);
        let groups = [Group::Path("a"), Group::Forgotten(forgotten.id, Group::ALL_INPUTS)];
        for group in groups {
            set.insert(Retraction { id: group.id(), ..retraction(1, 0, 0) });
        }
        for n in 1..=MAX_PER_BUDGET as u64 + 1 {
            set.insert(Retraction { answer: Retraction::NO_ANSWER, ..retraction(1, n, n) });
        }
        assert_eq!(set.of_question(forgotten.id).count(), 1);
        assert_eq!(groups.map(|it| set.of_question(it.id()).count()), [1, 1]);
    }

    #[test]
    fn a_flood_displaces_only_the_oldest_of_its_signer_in_any_order() {
        let flood = (10..MAX_PER_BUDGET as u64 + 12).map(|n| retraction(1, n, n));
        let all: Vec<_> = flood.chain([retraction(2, 0, 1), retraction(2, 0, 2)]).collect();
        let (mut forward, mut backward) = (RetractionSet::default(), RetractionSet::default());
        for (first, last) in all.iter().zip(all.iter().rev()) {
            forward.insert(*first);
            backward.insert(*last);
        }
        assert_eq!(forward.summary.digest, backward.summary.digest);
        assert_eq!(forward.len(), MAX_PER_BUDGET + 1);
        let times = |question| {
            let found = forward.of_question(retraction(0, question, 0).id);
            found.map(|it| it.until).collect::<Vec<_>>()
        };
        assert_eq!([times(0), times(11), times(12)], [vec![2], vec![], vec![12]]);
    }
}
