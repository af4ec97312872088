//! The node's event loop: one task that owns the [`Fabric`] and handles one event at a time.
//!
//! The fabric is the sans-IO state machine that decides how each question (request) is answered.
//! The loop gives it an [`Input`] when a caller asks, a network event arrives, a timer fires, or
//! more of the ledger (the log of answers on disk) has been synced. The fabric returns [`Outputs`],
//! which [`NodeEffects`] performs.
//!
//! Invariant: the loop never blocks. Blocking work runs on other threads, and its result comes back
//! as an event.

mod blocking_threads;
mod effects;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep_until;

pub(super) use self::effects::NodeEffects;
use crate::error::EvalError;
use crate::eval::Origin;
use crate::fabric::{
    CallerId, CallerQuestion, Delivery, ExtendedInput, Fabric, Input, Outputs, Time,
};
use crate::node::clock::Clock;
use crate::node::limits::SHUTDOWN_GRACE_PERIOD;
#[cfg(feature = "net")]
use crate::node::peer_streams::PeerStreams;
use crate::node::peer_streams::{PeerEvent, PeerEvents};
use crate::request::{AnswerFrom, Terms};

/// What a caller gets: the answer and where it came from, or an error.
pub(super) type Outcome = Result<Delivery, EvalError>;

/// What is sent to the loop.
pub(super) enum Event {
    /// A caller asks; the outcome is sent back through the channel.
    Ask(CallerQuestion, Terms, oneshot::Sender<Outcome>),
    /// A caller has stopped waiting.
    Abandon(CallerId),
    /// An input for the fabric. Most are results of background tasks.
    Fabric(Input),
    /// Such an input that [`Input`] lacks.
    Extended(ExtendedInput),
    /// Read the loop's state.
    Inspect(Box<dyn FnOnce(&Driver) + Send>),
    /// Pause the loop and run this closure.
    #[cfg(feature = "net")]
    Interrupt(Interruption),
    /// End the loop, immediately or gracefully; see [`Driver::should_continue`].
    Stop { immediately: bool },
}

/// A closure that changes the loop's state and may block, such as replacing the network on whose
/// runtime the loop runs. It runs outside of the loop, and events queue up meanwhile.
pub(super) type Interruption = Box<dyn FnOnce(&mut Driver) + Send>;

/// The loop's state.
pub(super) struct Driver {
    pub(super) clock: Clock,
    pub(super) fabric: Fabric,
    pub(super) effects: NodeEffects,
    events: mpsc::Receiver<Event>,
    /// Changes when ledger entries were synced to disk or deleted.
    durable: watch::Receiver<u64>,
    peer_events: PeerEvents,
    /// Empty between two inputs. Kept so that its memory is reused.
    outputs: Outputs,
    /// When the loop ends at the latest. `None` until the node is told to stop.
    shutdown_deadline: Option<Time>,
}

impl Driver {
    pub(super) fn new(
        fabric: Fabric,
        effects: NodeEffects,
        events: mpsc::Receiver<Event>,
        durable: watch::Receiver<u64>,
    ) -> Self {
        let (clock, peer_events) = (effects.node.inner.clock, PeerEvents::default());
        let (outputs, shutdown_deadline) = (Outputs::default(), None);
        Self { clock, fabric, effects, events, durable, peer_events, outputs, shutdown_deadline }
    }

    /// Runs the loop until the node stops (`None`), or until an interruption. Run the interruption
    /// on the returned driver, and then call this again. When the driver is dropped, all unanswered
    /// questions fail with [`EvalError::Closed`].
    pub(super) async fn run(mut self) -> Option<(Self, Interruption)> {
        while self.should_continue() {
            let fabric_due = self.effects.wake_at;
            let wake_at = self
                .shutdown_deadline
                .map_or(fabric_due, |shutdown_deadline| shutdown_deadline.min(fabric_due));
            tokio::select! {
                event = self.events.recv() => match event {
                    None | Some(Event::Stop { immediately: true }) => return None,
                    Some(Event::Stop { immediately: false }) => {
                        self.shutdown_deadline = Some(self.clock.now() + SHUTDOWN_GRACE_PERIOD);
                    }
                    #[cfg(feature = "net")]
                    Some(Event::Interrupt(work)) => return Some((self, work)),
                    Some(event) => self.on_event(event),
                },
                event = self.peer_events.next() => self.on_peer_event(event),
                Ok(()) = self.durable.changed() => self.on_durable(),
                () = sleep_until(self.clock.instant(wake_at).into()) => self.apply(Input::Wake),
            }
        }
        None
    }

    /// In place of [`Self::run`], for the simulator: handles all that is ready. Returns when the
    /// next timer is due.
    #[cfg(feature = "sim")]
    pub(super) fn step(&mut self) -> std::time::Instant {
        if self.durable.has_changed().unwrap_or(false) {
            self.durable.mark_unchanged();
            self.on_durable();
        }
        while let Ok(event) = self.events.try_recv() {
            match event {
                // Nobody can stop such a node or replace its network.
                Event::Stop { .. } => {}
                #[cfg(feature = "net")]
                Event::Interrupt(_) => {}
                event => self.on_event(event),
            }
        }
        if self.effects.wake_at <= self.clock.now() {
            self.apply(Input::Wake);
        }
        self.clock.instant(self.effects.wake_at)
    }

    #[cfg(feature = "sim")]
    pub(super) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(super) fn on_peer_event(&mut self, event: PeerEvent) {
        if let Some(input) = self.effects.network.on_peer_event(event) {
            self.apply(input);
        }
    }

    fn on_durable(&mut self) {
        let entries = self.effects.node.cassette().ledger().durable_entries();
        self.apply(Input::Durable(entries));
    }

    /// During a graceful shutdown the loop continues, up to the deadline, while an answer is being
    /// recorded or a non-reproducible one is being computed. Such an answer, for example a language
    /// model's, may have cost money.
    fn should_continue(&self) -> bool {
        let Some(shutdown_deadline) = self.shutdown_deadline else { return true };
        self.clock.now() < shutdown_deadline && self.fabric.has_flight_to_finish()
    }

    /// Replaces the network. Ends the old one, which blocks, so the loop must not run meanwhile.
    #[cfg(feature = "net")]
    pub(super) fn set_network(&mut self, peers: PeerStreams, peer_events: PeerEvents) {
        self.peer_events = peer_events;
        let addresses = std::mem::take(&mut self.effects.network.listening);
        for peer in self.effects.set_network(peers) {
            self.apply(Input::PeerDown(peer));
        }
        // The new network reports its own addresses.
        for address in addresses {
            self.apply(Input::NotListening(address));
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Ask(question, terms, outcome_tx) => self.on_ask(question, terms, outcome_tx),
            Event::Abandon(caller) => {
                self.effects.callers.remove(&caller);
                self.apply(Input::Abandon(caller));
            }
            Event::Fabric(input) => self.apply(input),
            Event::Extended(input) => self.apply(input),
            Event::Inspect(read) => read(self),
            #[cfg(feature = "net")]
            Event::Interrupt(_) => unreachable!("it ends the loop"),
            Event::Stop { .. } => unreachable!("the loop handles it"),
        }
    }

    fn on_ask(
        &mut self,
        question: CallerQuestion,
        terms: Terms,
        outcome_tx: oneshot::Sender<Outcome>,
    ) {
        if outcome_tx.is_closed() || self.shutdown_deadline.is_some() {
            // If the caller still waits, it gets `EvalError::Closed`: its channel is dropped.
            return;
        }
        if let Some(delivery) = self.recorded_meanwhile(&question, terms) {
            // A caller that has gone away needs no answer.
            drop(outcome_tx.send(Ok(delivery)));
            return;
        }
        self.effects.callers.insert(question.caller, outcome_tx);
        self.apply(ExtendedInput::Eval(question, terms));
    }

    /// The answer to a question, if it was recorded after the caller had looked for it. Without
    /// this look-up it would be computed twice. Looks only in the memory cache of the cassette (the
    /// answer store), so that it does not block.
    fn recorded_meanwhile(&self, question: &CallerQuestion, terms: Terms) -> Option<Delivery> {
        // The request's class says whether answers may be reused; not if it has side effects, for
        // example. There is no request if the caller knows only the id, and so wants a recorded
        // answer.
        let is_memoised = question.request.as_ref().is_none_or(|it| it.request.class.is_memoised());
        if !is_memoised || question.answer_from == AnswerFrom::ComputedOnly {
            return None;
        }
        let cached = self.effects.node.cassette().lookup_cached(question.id)?;
        // The caller may trust only the answers of certain nodes, or only recent ones.
        let record = cached.record();
        if !record.is_accepted(self.effects.node.id(), &question.accept)
            || record.observed_at < terms.not_before
        {
            return None;
        }
        let made_at = record.made_at();
        let reply = cached.into_reply().for_caller(terms, made_at);
        Some(Delivery { reply, origin: Origin::Ram, recorded: true })
    }

    /// Gives the fabric an input and carries out what it decides. If a task for that could not
    /// start, its error is the next input.
    pub(super) fn apply(&mut self, input: impl Into<ExtendedInput>) {
        let mut next = Some(input.into());
        while let Some(input) = next {
            if let ExtendedInput::Public(input) = &input {
                self.effects.forget_ended_work(input);
                #[cfg(feature = "net")]
                if let Input::PeerDown(peer) = input
                    && let Some(sighting) = self.fabric.sighting(self.clock.now(), *peer)
                {
                    self.effects.node.inner.machines.note(sighting);
                }
            }
            self.fabric.handle_extended(self.clock.now(), input, &mut self.outputs);
            self.outputs.perform(&mut self.effects);
            next = self.effects.threads.not_started.pop_front().map(Into::into);
        }
    }
}
