//! Placement: offloads a GPU evaluation to a peer when this node has no suitable device.
//!
//! Each node sends its peers an *offer*, the classes (models) of its GPUs. When the evaluation of a
//! *flight*, an in-progress request of local callers, fails for lack of a device:
//!
//! 1. Its program and inputs (the [`Work`]) are loaded and sent to a peer with a matching offer.
//! 2. The peer evaluates them, records the answer as its own, and responds `Done`. If it fails, the
//!    next peer is tried.
//! 3. This node fetches and verifies the answer like any other that a peer has recorded.
//!
//! Messages can be lost, so the peer is polled with `Wanted`. If it responds `Unknown`, the work is
//! placed again. An [`AskId`] identifies one attempt in all these messages.
//!
//! This file has both the requester's and the peer's side, as event handlers of `Fabric`, the
//! node's sans-IO state machine. They request I/O by pushing to `step.out`.
//!
//! Invariants: an evaluation is placed on one peer at a time. The peer never forwards it to a
//! third node, and stops when the requester cancels or disconnects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Compute, Flight};
use crate::error::{EvalError, LimitHit, PEER_SILENT, Refusal};
use crate::fabric::{Fabric, FlightId, Output, PeerEvalId, Step, Time};
use crate::id::NodeId;
use crate::limits::{MAX_PLACED, MAX_WORK_BYTES, PLACEMENT_POLL_INTERVAL};
use crate::message::{AskId, Message, Placement, Work};
use crate::record::Resolved;
use crate::reply::Payload;
use crate::request::{Accept, Class, Engine, Name, Request};

/// The known offers, and the evaluations that this node runs for peers.
#[derive(Debug, Default)]
pub(in crate::fabric) struct Placements {
    /// The device classes of this node.
    own_offer: Vec<Name>,
    /// The device classes of each peer that has any.
    offers: BTreeMap<NodeId, BTreeSet<Name>>,
    /// Evaluations that run here for peers, with the requester and the id of its request.
    for_peers: BTreeMap<PeerEvalId, (NodeId, AskId)>,
}

impl Placements {
    /// Peers that offer a device for this class. A program that names no device class runs on any
    /// device.
    fn offering(&self, class: &Class) -> impl Iterator<Item = NodeId> {
        let fits = move |classes: &BTreeSet<Name>| match class {
            Class::Device(name) => classes.contains(name),
            _ => !classes.is_empty(),
        };
        self.offers.iter().filter(move |(_, classes)| fits(classes)).map(|(peer, _)| *peer)
    }
}

/// An evaluation that a peer does for this node.
#[derive(Debug)]
pub(super) struct Placed {
    peer: NodeId,
    ask: AskId,
    work: Work,
    /// The peers that the work was sent to so far.
    tried: BTreeSet<NodeId>,
    /// What callers get if no peer succeeds: the local error, or else a peer's memory limit,
    /// refusal or loss, which is more informative.
    error: EvalError,
    /// When the work was sent or the peer last polled.
    last_polled_at: Time,
}

/// Whether the request failed only for lack of a device, and can be sent to a peer: it needs no
/// capabilities (access to this host) and fits in one message.
fn is_placeable(request: &Request, error: &EvalError) -> bool {
    let no_device = matches!(
        error,
        EvalError::Refused(Refusal::NoDevice { .. } | Refusal::NoEvaluator(Engine::Gpu))
    );
    let bytes = request.payloads().map(Payload::len).fold(0, u64::saturating_add);
    no_device
        && request.program.engine == Engine::Gpu
        && request.capabilities.is_empty()
        && bytes <= MAX_WORK_BYTES as u64
}

/// Whether another peer may succeed after one has failed with this error.
fn is_retryable(error: &EvalError) -> bool {
    matches!(
        error,
        EvalError::Busy { .. }
            | EvalError::Closed
            | EvalError::Cancelled
            | EvalError::Failed(_)
            | EvalError::Ledger(_)
            | EvalError::Limit(LimitHit::Memory { .. })
            | EvalError::Refused(Refusal::NoDevice { .. } | Refusal::NoEvaluator(_))
    )
}

impl Fabric {
    /// The device classes that peers offer.
    #[must_use]
    pub fn offered_classes(&self) -> BTreeSet<Name> {
        self.placements.offers.values().flatten().cloned().collect()
    }

    /// The device classes of this node.
    #[cfg(feature = "node")]
    pub(crate) fn own_device_classes(&self) -> &[Name] {
        &self.placements.own_offer
    }

    /// Stores this node's new device classes, and offers them to its peers.
    pub(in crate::fabric) fn on_device_classes(&mut self, step: &mut Step<'_>, classes: Vec<Name>) {
        self.placements.own_offer = classes;
        for peer in self.live_peers() {
            let offer = Placement::Offer(self.placements.own_offer.clone());
            step.out.push(Output::Send(peer, Message::Placement(offer)));
        }
    }

    /// Tells a new peer what this node offers.
    pub(in crate::fabric) fn send_offer(&self, step: &mut Step<'_>, to: NodeId) {
        if !self.placements.own_offer.is_empty() && self.is_connected_member(to) {
            let offer = Placement::Offer(self.placements.own_offer.clone());
            step.out.push(Output::Send(to, Message::Placement(offer)));
        }
    }

    /// Starts to place an evaluation that failed locally with `error`, and returns whether it did.
    /// `resolved` is the request with all its inputs known.
    ///
    /// The flight must accept answers from any member of the fleet, and one of its waiters must be
    /// a local caller that allows placement. Waiters that do not allow it get the error.
    pub(super) fn start_placing(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        resolved: &Arc<Resolved>,
        error: &EvalError,
    ) -> bool {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return false };
        let request = &resolved.request;
        if flight.accept != Accept::Members
            || !is_placeable(request, error)
            || self.placements.offering(&request.class).next().is_none()
            || !flight.waiters.values().any(|it| it.request.is_some() && it.accepts_placed())
        {
            return false;
        }
        flight.compute = Compute::Loading(error.clone());
        for waiter in flight.waiters.values_mut().filter(|waiter| !waiter.accepts_placed()) {
            waiter.fail(error);
        }
        step.out.push(Output::LoadForPlacement(flight_id, Arc::clone(resolved)));
        self.advance_flight(step, flight_id);
        true
    }

    /// Places the work once it has been loaded. `work` is `None` if this node does not have the
    /// whole program and all inputs.
    pub(in crate::fabric) fn on_loaded_for_placement(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        work: Option<Work>,
    ) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let Compute::Loading(error) = &flight.compute else { return };
        let error = error.clone();
        match work {
            Some(work) => self.place(step, flight_id, work, BTreeSet::new(), error),
            // The last argument, the resource limits of a local run, is `None` for placed work.
            None => self.fail_compute(step, flight_id, &error, None),
        }
    }

    /// Sends work to the untried, suitable peer that runs the fewest evaluations for this node.
    /// Fails with `error` if there is none.
    fn place(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        work: Work,
        mut tried: BTreeSet<NodeId>,
        error: EvalError,
    ) {
        let mut load = BTreeMap::<NodeId, usize>::new();
        for placed in self.flights.values().filter_map(|flight| flight.placed()) {
            *load.entry(placed.peer).or_default() += 1;
        }
        let offering = self.placements.offering(&work.class);
        let untried = offering.filter(|peer| !tried.contains(peer) && self.may_compute(*peer));
        let Some(peer) = untried.min_by_key(|peer| (load.get(peer).copied(), *peer)) else {
            return self.fail_compute(step, flight_id, &error, None);
        };
        let ask = AskId(self.fresh_id());
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        tried.insert(peer);
        let message = Message::Placement(Placement::Work(ask, work.clone()));
        step.out.push(Output::Send(peer, message));
        let placed = Placed { peer, ask, work, tried, error, last_polled_at: step.now };
        flight.compute = Compute::Placed(Box::new(placed));
        self.flight_of_ask.insert(ask, flight_id);
    }

    /// Handles a message about placement.
    pub(in crate::fabric) fn on_placement(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: Placement,
    ) {
        match message {
            Placement::Offer(classes) => {
                self.placements.offers.insert(from, classes.into_iter().collect());
            }
            Placement::Work(ask, work) => self.on_work(step, from, ask, work),
            Placement::Done(ask, result) => self.on_placed_done(step, from, ask, result),
            Placement::Wanted(ask) => {
                if !self.placements.for_peers.values().any(|known| *known == (from, ask)) {
                    let unknown = Placement::Unknown(ask);
                    step.out.push(Output::Send(from, Message::Placement(unknown)));
                }
            }
            Placement::Unknown(ask) => {
                let Some(&flight_id) = self.flight_of_ask.get(&ask) else { return };
                let selects = |placed: &Placed| placed.ask == ask && placed.peer == from;
                if let Some(mut placed) = self.take_placed(flight_id, selects) {
                    // The peer never got the work, or has forgotten it, so it stays eligible.
                    placed.tried.remove(&from);
                    self.place(step, flight_id, placed.work, placed.tried, placed.error);
                }
            }
        }
    }

    /// Asks peers whether they still evaluate what was placed there. Called with every heartbeat.
    pub(in crate::fabric) fn poll_placed(&mut self, step: &mut Step<'_>) {
        for flight in self.flights.values_mut() {
            if let Compute::Placed(placed) = &mut flight.compute
                && step.now - placed.last_polled_at >= PLACEMENT_POLL_INTERVAL
            {
                placed.last_polled_at = step.now;
                let wanted = Placement::Wanted(placed.ask);
                step.out.push(Output::Send(placed.peer, Message::Placement(wanted)));
            }
        }
    }

    /// Handles a peer's report that a placed evaluation has succeeded or failed.
    fn on_placed_done(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        result: Result<(), EvalError>,
    ) {
        let Some(&flight_id) = self.flight_of_ask.get(&ask) else { return };
        let Some(placed) =
            self.take_placed(flight_id, |placed| placed.ask == ask && placed.peer == from)
        else {
            return;
        };
        match result {
            Ok(()) => {
                // Fetch the answer from the peer that has just recorded it.
                if let Some(flight) = self.flights.get_mut(&flight_id) {
                    flight.candidates.push_front(from);
                }
                self.ask_next_candidate(step, flight_id);
                // Despite the success, mark computing as failed so that it does not start again.
                // Callers see the error only if the fetch fails too.
                self.fail_compute(step, flight_id, &placed.error, None);
            }
            Err(EvalError::Busy { .. }) if !self.has_untried(&placed) => {
                // No other peer is left, so back off: leave the work placed on this one. The next
                // poll gets `Unknown`, which starts a new round over all peers.
                self.flight_of_ask.insert(ask, flight_id);
                if let Some(flight) = self.flights.get_mut(&flight_id) {
                    let placed =
                        Placed { tried: BTreeSet::new(), last_polled_at: step.now, ..placed };
                    flight.compute = Compute::Placed(Box::new(placed));
                }
            }
            // A newer peer, or one with a larger device, may take what this one refuses.
            Err(error @ EvalError::Refused(Refusal::Shader(_) | Refusal::Entry { .. })) => {
                self.place(step, flight_id, placed.work, placed.tried, error);
            }
            Err(error) if is_retryable(&error) => {
                let is_limit = matches!(error, EvalError::Limit(_));
                let error = if is_limit { error } else { placed.error };
                self.place(step, flight_id, placed.work, placed.tried, error);
            }
            Err(error) => self.fail_compute(step, flight_id, &error, None),
        }
    }

    /// Whether there is a peer with a fitting device that was not tried.
    fn has_untried(&self, placed: &Placed) -> bool {
        let mut offering = self.placements.offering(&placed.work.class);
        offering.any(|peer| !placed.tried.contains(&peer) && self.may_compute(peer))
    }

    /// Whether a peer can be asked, and this node would use its answer.
    fn may_compute(&self, peer: NodeId) -> bool {
        self.is_connected_member(peer) && self.is_source(&Accept::Members, peer)
    }

    /// Removes the placed evaluation from a flight, if `selects` is true for it.
    fn take_placed(
        &mut self,
        flight_id: FlightId,
        selects: impl Fn(&Placed) -> bool,
    ) -> Option<Placed> {
        let flight = self.flights.get_mut(&flight_id)?;
        flight.placed().filter(|placed| selects(placed))?;
        let Compute::Placed(placed) = std::mem::replace(&mut flight.compute, Compute::Idle) else {
            return None;
        };
        self.flight_of_ask.remove(&placed.ask);
        Some(*placed)
    }

    /// Cancels the placed evaluation of a flight, if there is one.
    pub(super) fn cancel_placed(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        if let Some(Placed { peer, ask, .. }) = self.take_placed(flight_id, |_| true) {
            step.out.push(Output::Send(peer, Message::Cancel { ask }));
        }
    }

    /// Handles a disconnection: cancels the evaluations that run here for the peer, and reassigns
    /// those that it ran for this node.
    pub(in crate::fabric) fn drop_placements_of(&mut self, step: &mut Step<'_>, peer: NodeId) {
        self.placements.offers.remove(&peer);
        self.cancel_for_peers(step, |asker, _| asker == peer);
        self.reassign_placed(step, peer);
    }

    /// Moves the evaluations that are placed on `peer` to other peers.
    pub(in crate::fabric) fn reassign_placed(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let at_peer = |flight: &Flight| flight.placed().is_some_and(|placed| placed.peer == peer);
        let lost = self.flights.iter().filter(|(_, flight)| at_peer(flight));
        let lost: Vec<_> = lost.map(|(flight_id, _)| *flight_id).collect();
        for flight_id in lost {
            if let Some(placed) = self.take_placed(flight_id, |_| true) {
                let error = EvalError::Failed(PEER_SILENT.to_owned());
                self.place(step, flight_id, placed.work, placed.tried, error);
            }
        }
    }

    /// Starts an evaluation that a peer places here, unless it is a duplicate or too many run.
    fn on_work(&mut self, step: &mut Step<'_>, from: NodeId, ask: AskId, work: Work) {
        if self.placements.for_peers.values().any(|known| *known == (from, ask)) {
            return;
        }
        if self.placements.for_peers.len() >= MAX_PLACED {
            let what = "evaluations for other nodes".to_owned();
            let busy = EvalError::Busy { what, bound: MAX_PLACED as u64 };
            let done = Placement::Done(ask, Err(busy));
            return step.out.push(Output::Send(from, Message::Placement(done)));
        }
        let id = PeerEvalId(self.fresh_id());
        self.placements.for_peers.insert(id, (from, ask));
        step.out.push(Output::ComputeForPeer(id, work));
    }

    /// Tells the requester that its evaluation has ended. After `Ok` it can fetch the answer.
    pub(in crate::fabric) fn on_computed_for_peer(
        &mut self,
        step: &mut Step<'_>,
        id: PeerEvalId,
        result: Result<(), EvalError>,
    ) {
        if let Some((peer, ask)) = self.placements.for_peers.remove(&id) {
            let done = Message::Placement(Placement::Done(ask, result));
            step.out.push(Output::Send(peer, done));
        }
    }

    /// Handles a peer's `Cancel`. It refers either to work that the peer placed here, or to its
    /// wait for one of this node's own evaluations (see `followers`).
    pub(in crate::fabric) fn on_cancel(&mut self, step: &mut Step<'_>, from: NodeId, ask: AskId) {
        self.cancel_for_peers(step, |asker, its_ask| (asker, its_ask) == (from, ask));
        self.remove_follower(step, from, ask);
    }

    /// Cancels the evaluations for peers for which `selects` is true.
    fn cancel_for_peers(&mut self, step: &mut Step<'_>, selects: impl Fn(NodeId, AskId) -> bool) {
        let cancelled =
            self.placements.for_peers.extract_if(.., |_, (peer, ask)| selects(*peer, *ask));
        step.out.extend(cancelled.map(|(id, _)| Output::CancelComputeForPeer(id)));
    }
}
