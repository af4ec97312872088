//! The event loop of the simulator: takes events in order and applies them to the nodes.
//!
//! First comes the safety phase, in which faults may happen. The event `Calm` ends all faults. Then
//! comes the liveness phase, in which all nodes must recover.
//!
//! A machine has a disk and an identity, which are still there when its node stops. The time from a
//! node's start to its next stop is a life. `place` is always the index of a machine and its node.
//!
//! Invariant: this module only records what happens; checks judge it later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::disk::{Disk, Torn};
use super::faults::{Act, Episode, Stop};
use super::history::{Asked, End, Source};
use super::machine::Machine;
use super::mutate::Mutation;
use super::node::{Node, Shared};
use super::queue::{Event, Life};
use super::rng::Rng;
use super::timeline::{Sample, Told, millis};
use super::workload::{Asking, Question, Workload};
use super::{MAX_EVENTS, NodeIndex};
use crate::cassette::Lookup;
use crate::fabric::{CallerId, Input, Time};
use crate::id::Digest;
use crate::ledger::OpenError;
use crate::membership::Role;
use crate::record::Resolved;

/// How long after a disconnect or a start two nodes connect.
const REDIAL: Duration = Duration::from_millis(300);
/// If connections are limited: how long a node with enough of them waits before it dials another
/// node that it knows, so that the halves of a fleet that was split find each other.
const MIX: Duration = Duration::from_secs(20);
/// If connections are limited: the time between two nodes that join.
const JOIN: Duration = Duration::from_millis(100);
/// How long to wait before a failed start or an expulsion is tried again.
const RETRY: Duration = Duration::from_millis(500);
/// The interval between samples.
const SAMPLE: Duration = Duration::from_millis(500);
/// A busy node with so many events before it answers later than others wait for an owner.
const FAR_BEHIND: usize = 100;

/// Called before each event with its time, its node and a description.
pub(super) type Watcher<'a> = &'a mut dyn FnMut(Time, Option<NodeIndex>, &dyn std::fmt::Display);

/// Everything that is simulated.
pub(super) struct World {
    /// What all nodes use: the event queue, the network, the recorded history and more.
    pub(super) shared: Shared,
    pub(super) machines: Vec<Machine>,
    /// The questions that callers ask, and when.
    pub(super) plan: Workload,
    /// The planned faults. Each consists of steps.
    pub(super) episodes: Vec<Episode>,
    /// Random numbers for connections: which node is dialled, and when a closed one is noticed.
    pub(super) faults: Rng,
    /// Figures sampled over time.
    pub(super) samples: Vec<Sample>,
    /// Whether the run was stopped because it had too many events.
    pub(super) endless: bool,
    /// For pairs of nodes, how many entries of the second one's ledger the first one did not know
    /// of, summed over the samples.
    pub(super) missed: BTreeMap<(NodeIndex, NodeIndex), u64>,
}

impl World {
    /// Runs until `end`.
    pub(super) fn run(&mut self, end: Time, mut watch: Option<Watcher<'_>>) {
        while let Some(event) = self.shared.queue.pop(end) {
            if let Some(watch) = &mut watch {
                watch(self.shared.queue.now(), event.place(), &Told(&event));
            }
            self.apply_or_hold(event);
            if self.shared.queue.taken() > MAX_EVENTS {
                self.endless = true;
                break;
            }
        }
        self.shared.history.end = end;
    }

    /// Schedules everything that is planned before the run. Faults end at `calm`. A retraction has
    /// a time, a node and the index of a question.
    pub(super) fn schedule(
        &mut self,
        calm: Duration,
        retractions: &[(Duration, NodeIndex, usize)],
    ) {
        let queue = &mut self.shared.queue;
        (0..self.machines.len()).for_each(|place| queue.at(Time::default(), Event::Restart(place)));
        self.plan
            .asks
            .iter()
            .enumerate()
            .for_each(|(n, ask)| queue.at(Time(ask.at), Event::Ask(n)));
        for (at, place, question) in retractions {
            queue.at(Time(*at), Event::Retract(*place, *question));
        }
        for (n, episode) in self.episodes.iter().enumerate() {
            episode
                .steps
                .iter()
                .enumerate()
                .for_each(|(step, (at, _))| queue.at(Time(*at), Event::Step(n, step)));
        }
        if self.shared.connections.is_some() {
            let joins = |place: NodeIndex| Time(JOIN * u32::try_from(place).unwrap_or(u32::MAX));
            (0..self.machines.len()).for_each(|place| queue.at(joins(place), Event::Dial(place)));
        }
        queue.at(Time(calm), Event::Calm);
        queue.at(Time(SAMPLE), Event::Sample);
    }

    /// Applies an event now, or after the pause of its node.
    fn apply_or_hold(&mut self, event: Event) {
        // Some events, such as `Resume`, have no place, so they are never held back.
        let place = match &event {
            Event::Ask(number) => Some(self.plan.asks[*number].node),
            other => other.place(),
        };
        if let Some(place) = place {
            let environment = &mut self.shared.environments[place];
            if environment.paused > self.shared.queue.now() || !environment.held.is_empty() {
                // The node handles the events of its pause later, in order. A fault that pauses a
                // node schedules `Resume` itself. The time that an event takes does not.
                if environment.held.is_empty() && !self.shared.event_takes.is_zero() {
                    self.shared.queue.at(environment.paused, Event::Resume(place));
                }
                if environment.held.len() == FAR_BEHIND && !self.shared.event_takes.is_zero() {
                    // Others take the node for silent, as in a pause.
                    self.shared.history.faults.push(self.shared.queue.now());
                }
                return environment.held.push_back(event);
            }
            environment.paused = self.shared.queue.now() + self.shared.event_takes;
        }
        self.apply(event);
    }

    /// Applies an event.
    fn apply(&mut self, event: Event) {
        match event {
            Event::Ask(number) => self.on_ask(number),
            Event::Abandon(life, job) => {
                self.with(life, |node, shared| node.on_abandon(shared, job))
            }
            Event::Frame { from, to, connection, bytes } => {
                // Frames of a connection that was closed since are lost.
                let sender = self.machines[from].name;
                if self.shared.network.generation(from, to) == Some(connection)
                    && let Some(node) = &mut self.machines[to].node
                {
                    node.on_frame(&mut self.shared, sender, &bytes);
                }
            }
            Event::Up(a, b) => self.on_up(a, b),
            Event::Dial(place) => self.on_dial(place),
            Event::Down { place, peer, connection } => {
                // If there is a newer connection, the node was told of the end of this one when
                // the newer one was opened.
                if self.shared.network.generation(place, peer).is_none_or(|now| now == connection) {
                    self.down(place, peer);
                }
            }
            Event::Break(a, b) => {
                self.disconnect(a, b);
                self.redial(a, b);
            }
            Event::Done(life, _, input) => {
                self.with(life, |node, shared| node.apply(shared, *input))
            }
            Event::Computed(life, flight, number) => {
                self.with(life, |node, shared| node.on_computed(shared, flight, number));
            }
            Event::Work(life, work, request) => {
                self.with(life, |node, shared| node.on_work(shared, work, *request));
            }
            Event::Answered(life, work, id, looks) => {
                self.with(life, |node, shared| node.on_answered(shared, work, id, looks));
            }
            Event::Written(life) => self.with(life, Node::on_written),
            Event::Synced(life) => self.on_synced(life),
            Event::Wake(life, at) => self.with(life, |node, shared| node.on_wake(shared, at)),
            Event::Retract(place, question) => self.on_retract(place, question),
            Event::Resume(place) => self.on_resume(place),
            Event::Step(episode, step) => self.on_step(episode, step),
            Event::Restart(place) => self.on_restart(place),
            Event::Expel => self.on_expel(),
            Event::Calm => self.on_calm(),
            Event::Sample => {
                let sample = self.sample();
                self.samples.push(sample);
                self.shared.queue.after(SAMPLE, Event::Sample);
            }
        }
    }

    /// Calls `act` with a node, unless this life of it has ended.
    fn with(&mut self, life: Life, act: impl FnOnce(&mut Node, &mut Shared)) {
        if let Some(node) =
            self.machines[life.place].node.as_mut().filter(|node| node.state.life == life)
        {
            act(node, &mut self.shared);
        }
    }

    /// Syncs a node's disk. An error without a disk fault is recorded as a bug.
    fn on_synced(&mut self, life: Life) {
        let mut failed = None;
        self.with(life, |node, shared| failed = node.on_synced(shared).err());
        if let Some(error) = failed
            && !self.shared.history.disk_may_have_failed(life.place, self.shared.queue.now())
        {
            self.shared.history.broken.push(format!("a sound disk failed: {error}"));
        }
    }

    /// Asks a question as `Node::eval` does: the cassette first, then the fabric.
    fn on_ask(&mut self, number: usize) {
        let asking = self.plan.asks[number].clone();
        let (Question { id, resolved }, expected) = self.question(&asking);
        let Some(node) = &mut self.machines[asking.node].node else { return };
        let mut wanted = Resolved::clone(&resolved);
        let options = &mut wanted.request.options;
        (options.answer_from, options.timeout, options.steps) =
            (asking.answer_from, asking.timeout, asking.steps);
        let job = CallerId(self.shared.history.asks.len() as u64);
        let asked = Asked::new(self.shared.queue.now(), asking.node, id, &wanted.request);
        // A probe is asked after the faults, to check that the nodes answer again.
        self.shared.history.asks.push(Asked { expected, probe: asking.probe, ..asked });
        if let Some(leaves) = asking.leaves {
            self.shared.queue.after(leaves, Event::Abandon(node.state.life, job));
        }
        node.ask(&mut self.shared, job, id, &Arc::new(wanted));
    }

    /// The question, and the only right answer if the question is about files.
    fn question(&mut self, asking: &Asking) -> (Question, Option<Digest>) {
        if asking.reads.is_empty() {
            return (self.plan.questions[asking.question].clone(), None);
        }
        // A planted bug: the node uses the old text of files that were edited.
        let stale = self.shared.mutation == Some(Mutation::TrustOldFiles);
        let (request, expected) =
            self.shared.environments[asking.node].workspace.question(&asking.reads, stale);
        let id = request.id().expect("a few short files are well-formed");
        (
            Question { id, resolved: Arc::new(Resolved { request, upstream: Vec::new() }) },
            Some(expected),
        )
    }

    /// Retracts a node's answer to a question, if it holds one.
    fn on_retract(&mut self, place: NodeIndex, question: usize) {
        let id = self.plan.questions[question].id;
        let Some(node) = &mut self.machines[place].node else { return };
        let Ok(Lookup::Hit(held)) = node.state.cassette.lookup(id) else { return };
        let answer = held.record().answer();
        if node.state.retract(&mut self.shared, id, answer) {
            node.on_durable(&mut self.shared);
            node.apply(&mut self.shared, Input::Retracted(vec![(id, answer)]));
        }
    }

    /// Connects two nodes if both run and can reach each other. Waits until neither is paused.
    fn on_up(&mut self, a: NodeIndex, b: NodeIndex) {
        // Two busy nodes may never be idle at the same time.
        if self.shared.network.generation(a, b).is_some() {
            return;
        }
        let awake = [a, b]
            .map(|place| self.shared.environments[place].paused)
            .into_iter()
            .max()
            .unwrap_or_default();
        if awake > self.shared.queue.now() {
            return self.shared.queue.at(awake, Event::Up(a, b));
        }
        self.machines[a].known.insert(b);
        let has_room = |place: &NodeIndex| {
            let most = self.shared.connections.unwrap_or(usize::MAX);
            let node = self.machines[*place].node.as_ref();
            node.is_some_and(|node| node.state.connected.len() < most)
        };
        let can_connect = a != b && [a, b].iter().all(has_room);
        if !can_connect || !self.shared.network.open(a, b) {
            return;
        }
        for (place, peer) in [(a, b), (b, a)] {
            self.down(place, peer);
            self.machines[place].known.insert(peer);
            let name = self.machines[peer].name;
            if let Some(node) = &mut self.machines[place].node {
                node.state.connected.insert(peer);
                node.apply(&mut self.shared, Input::PeerUp(name, super::network::address(peer)));
            }
        }
    }

    /// Connects two nodes soon, unless they choose their connections themselves.
    fn redial(&mut self, a: NodeIndex, b: NodeIndex) {
        let stays_apart = self.shared.mutation == Some(Mutation::StayApart);
        if self.shared.connections.is_none() && !stays_apart {
            self.shared.queue.after(REDIAL, Event::Up(a, b));
        }
    }

    /// A node dials another one that it knows. It does so often while it has too few connections,
    /// as the real `DialSchedule` does.
    fn on_dial(&mut self, place: NodeIndex) {
        let Machine { node, known, .. } = &self.machines[place];
        let wants = node.as_ref().is_none_or(|node| node.fabric.wants_peers());
        let connected = node.as_ref().map(|node| &node.state.connected);
        let is_away = |peer: &&NodeIndex| {
            **peer != place && connected.is_some_and(|connected| !connected.contains(peer))
        };
        let away: Vec<_> = known.iter().filter(is_away).copied().collect();
        if let Some(peer) = self.faults.pick(&away).copied() {
            self.on_up(place, peer);
        }
        self.shared.queue.after(if wants { REDIAL } else { MIX }, Event::Dial(place));
    }

    /// Tells a node that its connection to a peer is closed, unless it knows already.
    fn down(&mut self, place: NodeIndex, peer: NodeIndex) {
        let name = self.machines[peer].name;
        if let Some(node) = &mut self.machines[place].node
            && node.state.connected.remove(&peer)
        {
            node.apply(&mut self.shared, Input::PeerDown(name));
        }
    }

    /// Closes a connection. Both nodes notice a little later.
    fn disconnect(&mut self, a: NodeIndex, b: NodeIndex) {
        let Some(connection) = self.shared.network.close(a, b) else { return };
        for (place, peer) in [(a, b), (b, a)] {
            let wait = Duration::from_micros(100 + self.faults.below(5_000));
            self.shared.queue.after(wait, Event::Down { place, peer, connection });
        }
    }

    /// Applies a step of a fault.
    fn on_step(&mut self, episode: usize, step: usize) {
        if self.shared.history.calm.is_some() {
            // All faults have ended.
            return;
        }
        let now = self.shared.queue.now();
        self.shared.history.faults.push(now);
        match self.episodes[episode].steps[step].1.clone() {
            Act::Stop(place, how) => self.on_stop(place, &how),
            Act::Start(place) => self.on_restart(place),
            Act::Pause(place, duration) => {
                let environment = &mut self.shared.environments[place];
                environment.paused = environment.paused.max(now + duration);
                self.shared.queue.after(duration, Event::Resume(place));
                self.shared.history.nodes[place].pauses.push((now, duration));
            }
            Act::Break(a, b) => {
                self.disconnect(a, b);
                self.redial(a, b);
            }
            Act::Cut(from, to) => self.shared.network.cut(from, to, true),
            Act::Mend(from, to) => {
                self.shared.network.cut(from, to, false);
                if self.machines[from].peers.contains(&to) {
                    self.redial(from, to);
                }
            }
            Act::Fail(place, op, after) => {
                self.shared.history.nodes[place].disk_failed.push(now);
                self.machines[place].disk.fail(op, after);
            }
            Act::Fill(place, after, torn) => {
                self.shared.history.nodes[place].disk_failed.push(now);
                self.machines[place].disk.fill(after, torn);
            }
            Act::HealDisk(place) => self.machines[place].disk.heal(),
            Act::Slow(place, slow) => {
                self.shared.environments[place].slow = if slow { 100 } else { 1 }
            }
            Act::Rot(place, which) => {
                if self.machines[place].disk.rot(which) {
                    self.shared.history.nodes[place].rotten = true;
                }
            }
            Act::Image(place) => self.machines[place].keep_image(),
            Act::Jump(place, micros) => self.shared.environments[place].clock.wrong += micros,
            Act::Edit(place, which) => self.shared.environments[place].workspace.edit(which),
        }
    }

    /// A pause ends: the node handles the events that came meanwhile, until another fault pauses it
    /// or an event keeps it busy.
    fn on_resume(&mut self, place: NodeIndex) {
        let (now, takes) = (self.shared.queue.now(), self.shared.event_takes);
        while self.shared.environments[place].paused <= now
            && let Some(event) = self.shared.environments[place].held.pop_front()
        {
            self.apply(event);
            if !takes.is_zero() {
                self.shared.environments[place].paused = now + takes;
                self.shared.queue.after(takes, Event::Resume(place));
            }
        }
    }

    /// Stops a node. In a power failure its disk may lose data that were not synced, or be replaced
    /// by an older copy.
    fn on_stop(&mut self, place: NodeIndex, how: &Stop) {
        let now = self.shared.queue.now();
        let machine = &mut self.machines[place];
        if let Some(mut node) = machine.node.take() {
            if *how == Stop::Clean {
                // A clean stop syncs the disk. A failure here also makes the next start fail, where
                // it is handled.
                let _ = node.on_synced(&mut self.shared);
            }
            for job in &node.state.waiting {
                self.shared.history.ended(*job, now, End::Crashed);
            }
            for (_, evaluation) in node.state.running.keys() {
                self.shared.history.evaluations[*evaluation].to = Some(now);
            }
        }
        match how {
            Stop::Clean => {}
            Stop::Power(torn) => {
                machine.disk.crash(*torn);
                machine.torn |= matches!(torn, Torn::Blocks(_));
            }
            Stop::Replaced => {
                machine.disk.crash(Torn::Nothing);
                if machine.disk.restore_image() {
                    machine.restored = true;
                    self.shared.history.nodes[place].restored = true;
                }
            }
        }
        // All of its connections end: those of the scenario, and those that the node made itself.
        for peer in 0..self.machines.len() {
            self.disconnect(place, peer);
        }
    }

    /// Starts a node, unless it runs. Records what its ledger still contains.
    fn on_restart(&mut self, place: NodeIndex) {
        let now = self.shared.queue.now();
        let machine = &mut self.machines[place];
        if machine.node.is_some() {
            return;
        }
        machine.lives += 1;
        let life = Life { place, number: machine.lives };
        let epoch = machine.next_epoch(self.shared.mutation == Some(Mutation::ReuseEpoch));
        match Node::start(machine.identity.clone(), life, &machine.disk, epoch, &mut self.shared) {
            Ok((node, recovery)) => {
                let opened = machine.read_back(&node, &recovery, place, now, &self.shared.history);
                let peers = machine.peers.clone();
                machine.node = Some(node);
                self.shared.history.openings.push(opened);
                self.shared.history.nodes[place].starts.push(now);
                for peer in peers {
                    self.redial(place, peer);
                }
            }
            Err(error) => self.on_failed_start(place, &error),
        }
    }

    /// After a disk fault, the start is tried again later. Without one, the error is recorded as a
    /// bug.
    fn on_failed_start(&mut self, place: NodeIndex, error: &OpenError) {
        let now = self.shared.queue.now();
        if !self.shared.history.disk_may_have_failed(place, now) {
            return self
                .shared
                .history
                .broken
                .push(format!("node {place} did not come up: {error}"));
        }
        self.shared.queue.after(RETRY, Event::Restart(place));
    }

    /// The first node expels the liars. The liars vouch for each other, and expel all other nodes.
    fn on_expel(&mut self) {
        let now = self.shared.queue.now();
        if self.machines[0].node.is_none() || self.shared.environments[0].paused > now {
            return self.shared.queue.after(RETRY, Event::Expel);
        }
        self.shared.history.expelled = true;
        let all: Vec<_> =
            self.shared.history.nodes.iter().map(|node| (node.name, node.honest)).collect();
        for (Machine { identity, name, node, .. }, (_, honest)) in
            self.machines.iter_mut().zip(&all)
        {
            let Some(node) = node.as_mut().filter(|_| !honest || *name == all[0].0) else {
                continue;
            };
            for (other, is_honest) in all.iter().filter(|(other, _)| other != name) {
                // A grant without a role expels.
                let role = (!honest && !is_honest).then_some(Role::Member);
                if !honest || !is_honest {
                    let grant = node.fabric.members().sign(identity, *other, role);
                    node.apply(&mut self.shared, Input::GrantIssued(grant));
                }
            }
        }
    }

    /// Ends all faults: repairs disks and links and starts every node. Pauses that have begun run
    /// their time.
    fn on_calm(&mut self) {
        self.shared.history.calm = Some(self.shared.queue.now());
        self.shared.network.heal();
        for place in 0..self.machines.len() {
            self.shared.environments[place].slow = 1;
            let disk: &mut Disk = &mut self.machines[place].disk;
            disk.heal();
            if disk.failing {
                // A write may have failed. After that a ledger refuses all writes until it is
                // opened again.
                self.on_stop(place, &Stop::Clean);
            }
            self.on_restart(place);
            for peer in self.machines[place].peers.clone() {
                self.redial(place, peer);
            }
        }
    }

    /// Figures at this time: how many ledger entries of their neighbours nodes do not know of yet,
    /// and how many questions were answered. Neighbours that lie do not count.
    fn sample(&mut self) -> Sample {
        let (mut behind, mut pairs_behind) = (0, 0);
        let up = self
            .machines
            .iter()
            .enumerate()
            .filter_map(|(place, machine)| Some((place, machine, machine.node.as_ref()?)));
        for (place, machine, node) in up.clone() {
            for peer in machine.peers.iter().filter(|peer| self.shared.history.nodes[**peer].honest)
            {
                let Some(other) = &self.machines[*peer].node else { continue };
                let durable = other.state.cassette.ledger().durable();
                let missing =
                    durable.saturating_sub(node.fabric.holders().known_length(other.state.me));
                behind += missing;
                if missing > 0 {
                    pairs_behind += 1;
                    *self.missed.entry((place, *peer)).or_default() += missing;
                }
            }
        }
        let mut sample = Sample {
            at: millis(self.shared.queue.now()),
            behind,
            pairs_behind,
            up: up.count() as u64,
            answered: 0,
            hits: 0,
        };
        for (_, end) in self.shared.history.asks.iter().filter_map(|ask| ask.ends.first()) {
            if let End::Answered { source, .. } = end {
                sample.answered += 1;
                sample.hits += u64::from(*source != Source::Computed);
            }
        }
        sample
    }
}
