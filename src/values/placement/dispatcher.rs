//! Decides which node gets which of this node's tasks. It has no I/O and no clock.
//!
//! There is no scheduler for the fleet. Each node hands out its own tasks, the oldest first, as
//! jobs become free. A peer that is full says so, and is left alone for a moment. Nested calls go
//! before the others: a peer that is full of its own work still takes them, as it may wait for one.
//!
//! Invariant: a task is on at most one node, and is begun on at most [`MAX_FAILURES`] peers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Need, Offer};
use crate::id::NodeId;
use crate::request::Accept;

#[derive(Debug)]
pub(crate) struct Dispatcher {
    me: NodeId,
    /// This node, and the peers whose offers are known.
    workers: BTreeMap<NodeId, Worker>,
    /// By a number that grows with each task.
    tasks: BTreeMap<u64, Task>,
    waiting: BTreeSet<(Rank, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Nested,
    Direct,
}

#[derive(Debug, Default)]
struct Worker {
    offer: Offer,
    /// The tasks of this node that it has.
    running: u32,
    rests_until: Duration,
    /// Whether one of them has failed before. Two such tasks never share a peer, so that one which
    /// takes peers down does not use up the attempts of another.
    has_suspect: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Task {
    rank: Rank,
    need: Need,
    accept: Accept,
    /// The one node that may have it.
    only: Option<NodeId>,
    excluded: BTreeSet<NodeId>,
    failures: u32,
    /// The node whose job it takes.
    node: Option<NodeId>,
}

impl Task {
    pub(crate) fn new(need: Need, accept: Accept, only: Option<NodeId>) -> Self {
        let rank = Rank::Direct;
        Self { rank, need, accept, only, excluded: BTreeSet::new(), failures: 0, node: None }
    }

    /// Says whether a running tool waits for it.
    pub(crate) fn nested(self, is_nested: bool) -> Self {
        Self { rank: if is_nested { Rank::Nested } else { Rank::Direct }, ..self }
    }

    /// This node counts as able until it has tried.
    fn fits(&self, me: NodeId, node: NodeId, worker: &Worker) -> bool {
        let is_able = || self.accept.allows(node) && self.need.unmet_by(&worker.offer).is_none();
        self.only.is_none_or(|only| only == node)
            && !self.excluded.contains(&node)
            && (node == me || (worker.offer.jobs > 0 && is_able()))
    }
}

/// Why a node has not answered a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setback {
    /// It is full.
    Busy,
    /// It cannot or will not run this task.
    Declined,
    /// It did not respond, and has not begun.
    Unreachable,
    /// The task failed there, perhaps for a limit of that node.
    Failed,
    /// It went away during the task, which may have been the cause.
    Lost,
}

impl Dispatcher {
    /// `jobs` is how many tasks this node runs itself at once.
    pub(crate) fn new(me: NodeId, jobs: u32) -> Self {
        let here = Worker { offer: Offer { jobs, ..Offer::default() }, ..Worker::default() };
        Self { me, workers: [(me, here)].into(), tasks: BTreeMap::new(), waiting: BTreeSet::new() }
    }

    pub(crate) fn set_offer(&mut self, peer: NodeId, offer: Offer) {
        if peer != self.me {
            self.workers.entry(peer).or_default().offer = offer;
        }
    }

    /// Forgets the offers of all other peers.
    pub(crate) fn keep_offers(&mut self, peers: &BTreeSet<NodeId>) {
        self.workers.retain(|node, worker| {
            let is_kept = *node == self.me || peers.contains(node);
            worker.offer.jobs *= u32::from(is_kept);
            is_kept || worker.running > 0
        });
    }

    /// Each node with its offer and the number of tasks that it has.
    pub(crate) fn workers(&self) -> impl Iterator<Item = (NodeId, &Offer, u32)> {
        self.workers.iter().map(|(node, worker)| (*node, &worker.offer, worker.running))
    }

    pub(crate) fn add(&mut self, number: u64, task: Task) {
        self.waiting.insert((task.rank, number));
        self.tasks.insert(number, task);
    }

    /// Gives waiting tasks to nodes with free jobs: first this one, then the least busy.
    pub(crate) fn assign(&mut self, now: Duration) -> Vec<(u64, NodeId)> {
        let is_free = |it: &Worker| it.running < it.offer.jobs && it.rests_until <= now;
        let mut free: Vec<_> = self.workers.iter_mut().filter(|(_, it)| is_free(it)).collect();
        // The tasks of one list are alike, so if one fits nowhere, the next ones are skipped.
        let (mut assigned, mut unfit) = (Vec::new(), None);
        for (_, number) in &self.waiting {
            let Some(task) = self.tasks.get_mut(number).filter(|_| !free.is_empty()) else { break };
            if unfit.as_ref() == Some(&*task) {
                continue;
            }
            let is_suspect = task.failures > 0;
            let fitting = free.iter_mut().filter(|(node, worker)| {
                task.fits(self.me, **node, worker) && !(is_suspect && worker.has_suspect)
            });
            let best = fitting.min_by_key(|(node, it)| (**node != self.me, it.running));
            let Some((node, worker)) = best else {
                unfit = Some(task.clone());
                continue;
            };
            worker.running += 1;
            worker.has_suspect |= is_suspect && **node != self.me;
            task.node = Some(**node);
            assigned.push((*number, **node));
            free.retain(|(_, worker)| is_free(worker));
        }
        for (number, _) in &assigned {
            self.waiting.remove(&(self.tasks[number].rank, *number));
        }
        assigned
    }

    /// Whether any known node could take a task, now or later.
    pub(crate) fn has_candidate(&self, number: u64) -> bool {
        let Some(task) = self.tasks.get(&number) else { return false };
        self.workers.iter().any(|(node, worker)| task.fits(self.me, *node, worker))
    }

    /// Frees the job that a task takes, if it has one.
    pub(crate) fn release(&mut self, number: u64) {
        let Some(task) = self.tasks.get_mut(&number) else { return };
        if let Some(worker) = task.node.take().and_then(|node| self.workers.get_mut(&node)) {
            worker.running -= 1;
            worker.has_suspect &= task.failures == 0;
        }
    }

    /// Lets a task wait again, in its old place. Returns `false` if it is given up instead.
    pub(crate) fn retry(&mut self, number: u64, on: NodeId, why: Setback, now: Duration) -> bool {
        self.release(number);
        let Some(task) = self.tasks.get_mut(&number) else { return false };
        if let Some(worker) = self.workers.get_mut(&on) {
            match why {
                Setback::Busy => worker.rests_until = now + BUSY_REST,
                Setback::Unreachable | Setback::Lost => worker.rests_until = now + SILENT_REST,
                Setback::Declined | Setback::Failed => {}
            }
        }
        task.excluded.extend((why != Setback::Busy).then_some(on));
        task.failures += u32::from(matches!(why, Setback::Failed | Setback::Lost));
        if why == Setback::Failed && !task.excluded.contains(&self.me) {
            // Here the caller's own limits apply, and the error is the task's own.
            task.only.get_or_insert(self.me);
        }
        let goes_on = task.failures < MAX_FAILURES || task.only == Some(self.me);
        self.waiting.extend(goes_on.then_some((task.rank, number)));
        goes_on
    }

    pub(crate) fn remove(&mut self, number: u64) {
        self.release(number);
        if let Some(task) = self.tasks.remove(&number) {
            self.waiting.remove(&(task.rank, number));
        }
    }
}

/// A task under which this many peers were lost or have failed is given up.
const MAX_FAILURES: u32 = 3;
const BUSY_REST: Duration = Duration::from_millis(50);
/// Long enough for a dead peer to be noticed.
const SILENT_REST: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Engine, Program, Request};

    const NOW: Duration = Duration::ZERO;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// This node is 0. It and each of its peers have one job.
    fn dispatcher(peers: u8, tasks: u64) -> Dispatcher {
        let mut dispatcher = Dispatcher::new(node(0), 1);
        let capabilities = vec![super::super::OPEN.parse().unwrap()];
        let offer =
            Offer { jobs: 1, engines: vec![Engine::Wasm], capabilities, ..Offer::default() };
        (1..=peers).for_each(|peer| dispatcher.set_offer(node(peer), offer.clone()));
        let need = Need::of(&Request::new(Program::wasm("")));
        (0..tasks)
            .for_each(|it| dispatcher.add(it, Task::new(need.clone(), Accept::Members, None)));
        dispatcher
    }

    #[test]
    fn the_oldest_task_gets_the_next_free_job_and_a_full_peer_rests() {
        let mut dispatcher = dispatcher(1, 3);
        assert_eq!(dispatcher.assign(NOW), [(0, node(0)), (1, node(1))]);
        assert!(dispatcher.retry(1, node(1), Setback::Busy, NOW));
        assert_eq!(dispatcher.assign(NOW), []);
        assert_eq!(dispatcher.assign(BUSY_REST), [(1, node(1))]);
        dispatcher.remove(0);
        assert_eq!(dispatcher.assign(BUSY_REST), [(2, node(0))]);
    }

    #[test]
    fn a_nested_call_passes_those_that_a_peer_turns_away() {
        let mut dispatcher = dispatcher(1, 2);
        let nested = dispatcher.tasks[&0].clone().nested(true);
        dispatcher.assign(NOW);
        dispatcher.add(2, nested);
        assert!(dispatcher.retry(1, node(1), Setback::Busy, NOW));
        assert_eq!(dispatcher.assign(BUSY_REST), [(2, node(1))]);
        dispatcher.remove(2);
        assert_eq!(dispatcher.assign(BUSY_REST), [(1, node(1))]);
    }

    #[test]
    fn a_task_that_fails_on_a_peer_waits_for_this_node() {
        let mut dispatcher = dispatcher(2, 2);
        dispatcher.assign(NOW);
        assert!(dispatcher.retry(1, node(1), Setback::Failed, NOW));
        assert_eq!(dispatcher.assign(NOW), []);
        dispatcher.remove(0);
        assert_eq!(dispatcher.assign(NOW), [(1, node(0))]);
    }

    #[test]
    fn tasks_that_lost_a_peer_together_go_on_apart() {
        let mut dispatcher = dispatcher(2, 3);
        for peer in [1, 2] {
            dispatcher.workers.get_mut(&node(peer)).unwrap().offer.jobs = 2;
        }
        dispatcher.workers.get_mut(&node(2)).unwrap().rests_until = BUSY_REST;
        assert_eq!(dispatcher.assign(NOW)[1..], [(1, node(1)), (2, node(1))]);
        assert!([1, 2].iter().all(|task| dispatcher.retry(*task, node(1), Setback::Lost, NOW)));
        assert_eq!(dispatcher.assign(BUSY_REST), [(1, node(2))]);
        dispatcher.remove(1);
        assert_eq!(dispatcher.assign(BUSY_REST), [(2, node(2))]);
    }

    #[test]
    fn a_task_that_takes_peers_down_is_given_up() {
        let mut dispatcher = dispatcher(5, 2);
        dispatcher.assign(NOW);
        for peer in 1..=3 {
            assert_eq!(dispatcher.retry(1, node(peer), Setback::Lost, NOW), peer < 3);
            let next = (peer < 3).then_some((1, node(peer + 1)));
            assert_eq!(dispatcher.assign(NOW), Vec::from_iter(next));
        }
    }
}
