//! Decides what the refutations that a node has heard of mean for a caller.
//!
//! A refutation *counts* for the callers that accept its signer's answers, and does so for good.
//! It is *open*, and keeps new runs from being cached, until one of the two machines is expelled,
//! it is cleared, or [`OPEN_FOR`] has passed.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes use it"))]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::reader::Cassette;
use crate::compact::SortCompact;
use crate::id::NodeId;
use crate::membership::{Members, Trust};
use crate::message::{Finding, ListHash, Refutation, Subject, Topic};
use crate::request::{Accept, Label};

pub(crate) const OPEN_FOR: Duration = Duration::from_hours(7 * 24);
/// Where only their dates order two events, clocks may differ by this much.
pub(crate) const CLOCK_MARGIN_MICROS: u64 = 5 * 60 * 1_000_000;
/// Limit on the failures of one topic that a caller is told of.
const MAX_FAILURES: usize = 1024;

/// What counts for a caller, of the topics that it has asked about.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Statements {
    pub(crate) disagreements: Vec<Disagreement>,
    /// Newest first.
    pub(crate) failures: Vec<FailedRun>,
    /// The failures that do not count for the caller, newest first.
    pub(crate) unaccepted: Vec<FailedRun>,
    /// The node may have dropped statements up to this time, of any topic.
    pub(crate) horizon: Option<u64>,
}

/// A statement with [`Finding::Failed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailedRun {
    pub(crate) subject: Subject,
    pub(crate) list: ListHash,
    /// See [`Topic::signed_by`].
    pub(crate) signer: u64,
    /// In microseconds since 1970. It grows with each failure of the same `signer`.
    pub(crate) at: u64,
}

/// A refutation as a caller is told of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Disagreement {
    pub(crate) subject: Subject,
    pub(crate) finding: Finding,
    /// The node that noticed it.
    pub(crate) by: NodeId,
    /// The node on which the command had ended in another way. It may be the same.
    pub(crate) other: NodeId,
    /// In microseconds since 1970.
    pub(crate) at: u64,
    pub(crate) program: String,
    pub(crate) is_open: bool,
}

impl Disagreement {
    /// On how many subjects each node differs from another one.
    pub(crate) fn count_by_node(all: &[Self]) -> BTreeMap<NodeId, u32> {
        let between_two = all.iter().filter(|it| it.by != it.other);
        let sides = between_two.flat_map(|it| [(it.by, it.subject), (it.other, it.subject)]);
        let mut counts = BTreeMap::new();
        for (node, _) in sides.collect::<BTreeSet<_>>() {
            *counts.entry(node).or_default() += 1;
        }
        counts
    }
}

/// What a run has shown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Findings {
    pub(crate) subjects: Vec<(Subject, Finding)>,
    pub(crate) other: NodeId,
    pub(crate) program: String,
}

/// Some of a node's refutations: all that it has of their subjects, sorted by subject.
pub(crate) struct Refutations {
    all: Vec<Refutation>,
    /// The oldest ones that are kept, where others may have been dropped.
    horizons: Vec<Refutation>,
    trust: Trust,
    /// In microseconds since 1970.
    now: u64,
}

impl Cassette {
    /// The refutations of these topics, or with `None` all. Reads no disk.
    pub(crate) fn refutations(&self, topics: Option<&[Topic]>, now: u64) -> Refutations {
        let me = self.inner.ledger.node();
        let alone = || Trust { me, members: Members::new(me).into(), lost_at: 0 };
        let trust = self.trust().unwrap_or_else(alone);
        let set = self.inner.retractions.read();
        let mut all: Vec<_> = match topics {
            Some(topics) => {
                let topics: BTreeSet<_> = topics.iter().collect();
                let found = topics.iter().flat_map(|topic| set.between(topic.bounds()));
                found.filter_map(Refutation::of).collect()
            }
            None => set.since(0).filter_map(|(_, it)| Refutation::of(&it)).collect(),
        };
        all.sort_compact_by_key(|it| (it.subject, it.at, it.by));
        Refutations { all, horizons: set.horizons().collect(), trust, now }
    }
}

impl Refutations {
    /// Those of a store that has no other signer than `me`, and drops none.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) fn without_fleet(me: NodeId, mut all: Vec<Refutation>, now: u64) -> Self {
        all.sort_compact_by_key(|it| (it.subject, it.at));
        let trust = Trust { me, members: Members::new(me).into(), lost_at: 0 };
        Self { all, horizons: Vec::new(), trust, now }
    }

    /// Those that count for a caller, in an order that is the same on all nodes.
    pub(crate) fn counting_for(&self, accept: &Accept) -> Vec<Disagreement> {
        let counting = self.all.iter().filter(|it| self.counts(it, accept));
        counting.filter(|it| it.finding != Finding::Failed).map(|it| self.describe(it)).collect()
    }

    pub(crate) fn statements_for(&self, accept: &Accept) -> Statements {
        let own_label = self.trust.members.own_label(self.trust.me);
        let horizons = self.horizons.iter().filter(|it| own_label.is_none_or(|l| it.has_label(l)));
        Statements {
            disagreements: self.counting_for(accept),
            failures: self.failures_for(accept),
            unaccepted: self.failures_where(|it| !self.counts(it, accept)),
            horizon: horizons.map(|it| it.at).max(),
        }
    }

    fn failures_for(&self, accept: &Accept) -> Vec<FailedRun> {
        self.failures_where(|it| self.counts(it, accept))
    }

    fn failures_where(&self, is_wanted: impl Fn(&Refutation) -> bool) -> Vec<FailedRun> {
        let counts = |it: &&Refutation| it.finding == Finding::Failed && is_wanted(it);
        let mut counting: Vec<_> = self.all.iter().filter(counts).collect();
        counting.sort_compact_by_key(|it| std::cmp::Reverse(it.at));
        let mut told = BTreeMap::<Topic, usize>::new();
        let mut failures = Vec::new();
        for failure @ &Refutation { subject, by, at, .. } in counting {
            let count = told.entry(subject.topic()).or_default();
            *count += 1;
            if *count < MAX_FAILURES {
                // The jobs of a bucket key do not know of each other's failures.
                let is_shared = self.trust.members.is_bucket_key(by);
                let topic = if is_shared { Topic::of(subject.id()) } else { subject.topic() };
                let signer = topic.signed_by(by);
                failures.push(FailedRun { subject, list: failure.list(), signer, at });
            } else if *count == MAX_FAILURES {
                // One with unknown inputs stands for all the rest.
                failures.push(FailedRun { subject, list: ListHash::default(), signer: 0, at });
            }
        }
        failures
    }

    /// This node's statements of a failure. A node with a label also signs one without it, which
    /// any member can pass on after the node has left.
    pub(crate) fn fail(&self, subject: Subject, list: ListHash) -> Vec<Refutation> {
        let Trust { me, members, .. } = &self.trust;
        let own =
            self.all.iter().filter(|it| it.by == *me && it.subject.topic() == subject.topic());
        let at = own.map(|it| it.at.saturating_add(1)).fold(self.now, u64::max);
        let plain = Refutation::new(*me, subject, Finding::Failed, at);
        let labels = BTreeSet::from([None, members.label(*me)]);
        let mut all: Vec<_> =
            labels.into_iter().map(|label| plain.with_list(label, list)).collect();
        // What an administrator forgets is gone for all, as with a retraction.
        if subject.topic() == subject.topic().of_forgetting() && members.is_administrator(*me) {
            let mut for_all = plain.with_list(None, list);
            for_all.of_anybody = true;
            all.push(for_all);
        }
        all
    }

    /// The open ones that are meant for people, whether they count here or not. Newest first.
    pub(crate) fn reported(&self) -> Vec<Disagreement> {
        let reported = self.all.iter().filter(|it| it.finding == Finding::Reported);
        let open = reported.filter(|it| self.is_open(it));
        let mut open: Vec<_> = open.map(|it| self.describe(it)).collect();
        open.sort_compact_by_key(|it| (std::cmp::Reverse(it.at), it.subject, it.by));
        open
    }

    /// This node's refutations for the findings of a run. They have one time, which shows that
    /// they belong together.
    pub(crate) fn refute(&self, findings: &Findings) -> Vec<Refutation> {
        let Trust { me, members, .. } = &self.trust;
        // Whatever the clocks say, they replace earlier ones and have not been cleared.
        let earlier = findings.subjects.iter().flat_map(|(subject, _)| self.of(*subject));
        let earlier = earlier.filter(|it| it.by == *me || it.of_anybody);
        let at = earlier.map(|it| it.at.saturating_add(1)).fold(self.now, u64::max);
        let refutation = |(subject, finding): &(Subject, Finding)| {
            let plain = Refutation::new(*me, *subject, *finding, at);
            plain.with_details(members.label(*me), findings.other, &findings.program)
        };
        findings.subjects.iter().map(refutation).collect()
    }

    /// What closes the refutations of these subjects, and the others of the same runs. Only an
    /// administrator can close those of other nodes.
    pub(crate) fn clear(&self, subjects: &[Subject]) -> Vec<Refutation> {
        let me = self.trust.me;
        let of_anybody = self.trust.members.is_administrator(me);
        let runs_of = |subject| self.of(subject).map(|it| (it.by, it.at));
        let runs: BTreeSet<_> = subjects.iter().copied().flat_map(runs_of).collect();
        // A run also names its parts, which have signed refutations of their own.
        let of_runs = self.all.iter().filter(|it| runs.contains(&(it.by, it.at)));
        let runs: BTreeSet<_> = of_runs.flat_map(|it| runs_of(it.subject)).collect();
        let is_meant = |it: &&Refutation| {
            (of_anybody || it.by == me) && runs.contains(&(it.by, it.at)) && self.is_open(it)
        };
        let cleared = |it: &Refutation| {
            let mut cleared = Refutation::new(me, it.subject, Finding::Cleared, it.at);
            cleared.of_anybody = of_anybody;
            cleared
        };
        self.all.iter().filter(is_meant).map(cleared).collect()
    }

    fn counts(&self, refutation: &Refutation, accept: &Accept) -> bool {
        let Trust { me, members, .. } = &self.trust;
        if refutation.finding == Finding::Cleared {
            return false;
        }
        if refutation.finding == Finding::Failed && refutation.of_anybody {
            return true;
        }
        let has_label = |label| refutation.has_label(label);
        let is_accepted = match accept {
            Accept::Members => true,
            Accept::Only(ids) => {
                refutation.by == *me
                    || ids.contains(&refutation.by)
                    || ids.iter().copied().filter_map(Label::of_id).any(has_label)
            }
        };
        // A node whose label has ended signs without one, and still obeys itself.
        let is_own_without_label = refutation.by == *me && members.label(*me).is_none();
        is_own_without_label || (is_accepted && members.own_label(*me).is_none_or(has_label))
    }

    fn is_open(&self, refutation: &Refutation) -> bool {
        let Trust { me, members, .. } = &self.trust;
        let is_present = |node| node == *me || members.is_member(node);
        let clears = |it: &Refutation| {
            it.finding == Finding::Cleared
                && it.at >= refutation.at
                && (it.of_anybody || it.by == refutation.by)
        };
        // The broken machine is the other one if it has failed first.
        let is_expelled_other = |node| refutation.is_against(node) && !is_present(node);
        let is_dropped_other = |prefix: &[u8]| {
            refutation.is_against_prefix(prefix) && !is_present(refutation.other(members))
        };
        matches!(refutation.finding, Finding::Flaky | Finding::Reported)
            && Duration::from_micros(self.now.saturating_sub(refutation.at)) < OPEN_FOR
            && is_present(refutation.by)
            && !self.of(refutation.subject).any(clears)
            && !members.revoked().into_iter().any(is_expelled_other)
            && !members.dropped().any(|prefix| is_dropped_other(&prefix))
    }

    fn of(&self, subject: Subject) -> impl Iterator<Item = &Refutation> {
        let first = self.all.partition_point(|it| it.subject < subject);
        self.all[first..].iter().take_while(move |it| it.subject == subject)
    }

    fn describe(&self, refutation: &Refutation) -> Disagreement {
        Disagreement {
            subject: refutation.subject,
            finding: refutation.finding,
            by: refutation.by,
            other: refutation.other(&self.trust.members),
            at: refutation.at,
            program: refutation.program(),
            is_open: self.is_open(refutation),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ContentId;
    use crate::identity::{Identity, Signer};
    use crate::membership::Role;

    const FOUNDER: u8 = 0;
    const DESK: u8 = 1;
    const LAPTOP: u8 = 2;
    /// These two have the label `ci`.
    const RUNNER: u8 = 3;
    const NEXT_RUNNER: u8 = 4;
    const WEEK: u64 = 7 * 24 * 3600 * 1_000_000;

    fn key(node: u8) -> Identity {
        Identity::from_seed([node; 32])
    }

    fn subject() -> Subject {
        Subject::of_answer(ContentId::of(b"test"))
    }

    struct Fleet {
        members: Members,
        all: Vec<Refutation>,
        now: u64,
    }

    impl Fleet {
        fn refuted_by(node: u8) -> Self {
            let founder = key(FOUNDER);
            let mut members = Members::new(founder.node());
            for node in DESK..=NEXT_RUNNER {
                let grant = members.sign(&founder, key(node).node(), Some(Role::Member));
                let label = members.sign_label(&founder, &grant, "ci".parse().unwrap());
                members.merge(founder.node(), [grant]);
                members.merge_labels(founder.node(), (node >= RUNNER).then_some(label));
            }
            let mut fleet = Self { members, all: Vec::new(), now: WEEK };
            fleet.refute(node);
            fleet
        }

        fn on(&self, node: u8) -> Refutations {
            let members = self.members.clone().into();
            let trust = Trust { me: key(node).node(), members, lost_at: 0 };
            Refutations { all: self.all.clone(), horizons: Vec::new(), trust, now: self.now }
        }

        fn refute(&mut self, node: u8) {
            let subjects = vec![(subject(), Finding::Reported)];
            let findings = Findings { subjects, other: key(DESK).node(), program: "make".into() };
            self.all.extend(self.on(node).refute(&findings));
        }

        fn clear(&mut self, node: u8) {
            self.all.extend(self.on(node).clear(&[subject()]));
        }

        fn expel(&mut self, node: u8) {
            let grants = self.members.expel(&key(FOUNDER), key(node).node(), 0);
            self.members.merge(key(FOUNDER).node(), grants);
        }

        /// For each refutation that counts, whether it is open.
        fn seen(&self, node: u8, accept: &str) -> Vec<bool> {
            let counting = self.on(node).counting_for(&accept.parse().unwrap());
            counting.iter().map(|it| it.is_open).collect()
        }
    }

    #[test]
    fn a_refutation_counts_where_the_answers_of_its_signer_are_accepted() {
        for (signer, node, accept, count) in [
            (LAPTOP, DESK, "members", 1),
            (LAPTOP, DESK, "own", 0),
            (LAPTOP, LAPTOP, "own", 1),
            (LAPTOP, DESK, &key(LAPTOP).node().to_string(), 1),
            (LAPTOP, DESK, "label:ci", 0),
            (LAPTOP, RUNNER, "members", 0),
            (FOUNDER, RUNNER, "members", 0),
            (RUNNER, NEXT_RUNNER, "members", 1),
            (RUNNER, DESK, "label:ci", 1),
            (RUNNER, DESK, "label:release", 0),
        ] {
            let fleet = Fleet::refuted_by(signer);
            assert_eq!(fleet.seen(node, accept).len(), count, "{signer} on {node} with {accept}");
            assert_eq!(fleet.on(node).reported().len(), 1);
        }
    }

    #[test]
    fn each_way_back_closes_a_refutation_and_none_revives_the_answer() {
        let ways: [fn(&mut Fleet); 5] = [
            |fleet| fleet.now += 1,
            |fleet| fleet.expel(RUNNER),
            |fleet| fleet.expel(DESK),
            |fleet| fleet.clear(FOUNDER),
            |fleet| fleet.clear(RUNNER),
        ];
        for way in ways {
            let mut fleet = Fleet::refuted_by(RUNNER);
            fleet.now += WEEK - 1;
            fleet.clear(LAPTOP);
            assert_eq!(fleet.seen(NEXT_RUNNER, "members"), [true]);
            way(&mut fleet);
            assert_eq!(fleet.seen(NEXT_RUNNER, "members"), [false]);
            assert_eq!(fleet.on(LAPTOP).reported(), []);
        }
    }

    #[test]
    fn any_member_can_pass_on_the_failure_of_an_ended_runner_but_not_with_its_label() {
        let mut fleet = Fleet::refuted_by(LAPTOP);
        let list = ListHash::of(crate::id::Digest::of(b"list"));
        fleet.all = fleet.on(RUNNER).fail(subject(), list);
        fleet.expel(RUNNER);
        assert_eq!(fleet.on(NEXT_RUNNER).failures_for(&Accept::Members).len(), 1);
        fleet.all.retain(|it| it.is_authorized(&fleet.members, key(DESK).node()));
        assert_eq!(fleet.on(LAPTOP).failures_for(&Accept::Members)[0].list, list);
        assert_eq!(fleet.on(NEXT_RUNNER).failures_for(&Accept::Members), []);
    }

    #[test]
    fn only_an_administrator_forgets_for_a_label() {
        let mut fleet = Fleet::refuted_by(LAPTOP);
        let forgotten =
            Subject::in_state(subject().topic().of_forgetting(), crate::id::Digest::of(b""));
        for (signer, subject, count) in
            [(FOUNDER, forgotten, 1), (DESK, forgotten, 0), (FOUNDER, subject(), 0)]
        {
            fleet.all = fleet.on(signer).fail(subject, ListHash::default());
            assert_eq!(fleet.on(RUNNER).failures_for(&Accept::Members).len(), count);
        }
    }

    #[test]
    fn failures_are_ordered_whatever_the_clock_says_and_too_many_count_as_unknown() {
        let mut fleet = Fleet::refuted_by(DESK);
        for _ in 0..=MAX_FAILURES {
            fleet.all.extend(fleet.on(LAPTOP).fail(subject(), ListHash([1; 20])));
            fleet.now -= 1;
        }
        let told = fleet.on(DESK).failures_for(&Accept::Members);
        assert_eq!((told.len(), told[0].at), (MAX_FAILURES, WEEK + MAX_FAILURES as u64));
        assert_eq!(told[MAX_FAILURES - 1].list, ListHash::default());
    }

    #[test]
    fn a_members_flood_does_not_move_the_horizon_of_a_label() {
        let fleet = Fleet::refuted_by(LAPTOP);
        for (node, horizon) in [(DESK, Some(WEEK)), (RUNNER, None)] {
            let known = Refutations { horizons: fleet.all.clone(), ..fleet.on(node) };
            assert_eq!(known.statements_for(&Accept::Members).horizon, horizon);
        }
    }

    #[test]
    fn a_clock_that_is_behind_can_refute_what_was_cleared() {
        let mut fleet = Fleet::refuted_by(RUNNER);
        fleet.clear(FOUNDER);
        fleet.now -= 1000;
        fleet.refute(LAPTOP);
        assert_eq!(fleet.seen(FOUNDER, "members"), [false, true]);
    }

    #[test]
    fn a_member_cannot_refute_under_a_label_that_it_lacks() {
        let mut fleet = Fleet::refuted_by(LAPTOP);
        fleet.all[0] = fleet.all[0].with_details("ci".parse().ok(), key(DESK).node(), "make");
        for sender in [LAPTOP, DESK] {
            assert!(!fleet.all[0].is_authorized(&fleet.members, key(sender).node()));
        }
    }

    #[test]
    fn a_former_members_refutation_is_taken_from_those_who_could_have_signed_it() {
        for (signer, sender, is_taken) in [
            (LAPTOP, DESK, true),
            (RUNNER, DESK, false),
            (RUNNER, NEXT_RUNNER, true),
            (RUNNER, FOUNDER, true),
        ] {
            let mut fleet = Fleet::refuted_by(signer);
            fleet.expel(signer);
            assert_eq!(fleet.all[0].is_authorized(&fleet.members, key(sender).node()), is_taken);
        }
    }
}
