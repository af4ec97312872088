//! Evaluates the requests of members, within this node's share of jobs and its own limits.
//!
//! Invariant: a peer's request is never placed on a third node.

use std::time::Duration;

use tokio::time::timeout;

use super::Ticket;
use crate::error::{EvalError, Refusal};
use crate::eval::{Answer, Eval};
use crate::id::{ContentId, NodeId};
use crate::node::redaction::Redaction;
use crate::node::streams::{Location, Opened};
use crate::node::{Node, spawn};
use crate::placement::{Bounds, CallTerms, DEVICE, Need, OPEN, Offer};
use crate::request::{Accept, Engine, Request};
use crate::stream::protocol::{Caller, Outcome};

impl Node {
    pub(in crate::node) async fn own_offer(&self) -> Offer {
        let placement = &self.inner.placement;
        let devices = self.inspect(|driver| driver.fabric.own_device_classes().to_vec()).await;
        Offer {
            jobs: placement.shared_jobs,
            free: self.free_jobs(self.inner.streams.own_evaluations()),
            engines: self.inner.evaluators.engines(),
            devices: devices.unwrap_or_default(),
            tools: self.offered_tools(),
            capabilities: placement.capabilities.clone(),
        }
    }

    /// How many more requests of peers this node takes. Its own work comes first.
    fn free_jobs(&self, own_evaluations: usize) -> u32 {
        let placement = &self.inner.placement;
        let state = placement.state();
        let for_peers = state.here.values().filter(|is_of_peer| **is_of_peer).count();
        let own = own_evaluations.max(state.here.len() - for_peers);
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let unused = placement.jobs.max(placement.shared_jobs).saturating_sub(count(own));
        unused.min(placement.shared_jobs).saturating_sub(count(for_peers))
    }

    /// Applies this node's settings to the GPU programs that the fabric itself has placed here.
    pub(in crate::node) fn check_takes_gpu_work(&self) -> Result<(), EvalError> {
        let placement = &self.inner.placement;
        let is_granted = |name| placement.capabilities.iter().any(|it| it.as_str() == name);
        if placement.shared_jobs > 0 && is_granted(OPEN) && is_granted(DEVICE) {
            return Ok(());
        }
        let why = "the peer does not share its devices".to_owned();
        Err(Refusal::NoDevice { wanted: "a peer's program".to_owned(), why }.into())
    }

    /// Starts a member's request in a session of this name.
    pub(in crate::node) async fn open_for_peer(
        &self,
        peer: NodeId,
        name: ContentId,
        mut request: Request,
        has_input: bool,
        terms: CallTerms,
    ) -> Outcome {
        // Only recorded answers reach peers.
        if !request.class.is_memoised() {
            return Outcome::Failed("only reusable answers are computed for a peer".to_owned());
        }
        if let Some(outcome) = self.inner.streams.reopen(name, Caller::Member(peer)) {
            return outcome;
        }
        let mut limits = Bounds::of(&request.options);
        if request.program.engine == Engine::Wasm {
            limits = limits.within(self.inner.placement.wasm_bounds);
        }
        limits.apply(&mut request.options);
        let admitted = self.admit_for_peer(peer, name, &request, has_input, terms).await;
        let (opened, ticket) = match admitted {
            Ok(admitted) => admitted,
            Err(error) => return failure(error),
        };
        spawn(&self.inner.runtime, async move {
            let (node, session) = (ticket.node.clone(), &opened.session);
            let running = async {
                let answer = Box::pin(node.run_for_peer(&opened, peer, &ticket, request)).await;
                drop(ticket);
                let answered = |answer: Answer| Outcome::Answered(answer.reply.answer(), limits);
                session.outcome.send_replace(answer.map_or_else(failure, answered));
                std::future::pending().await
            };
            let wanted =
                async { while timeout(IDLE_TIME, session.wanted.notified()).await.is_ok() {} };
            tokio::select! {
                biased;
                () = running => {}
                () = wanted => {}
                () = session.cancelled.notified() => {}
            }
        });
        Outcome::Done
    }

    async fn admit_for_peer(
        &self,
        peer: NodeId,
        name: ContentId,
        request: &Request,
        has_input: bool,
        terms: CallTerms,
    ) -> Result<(Opened, Ticket), EvalError> {
        let offer = self.own_offer().await;
        if let Some(refusal) = Need::of(request).unmet_by(&offer) {
            return Err(refusal.into());
        }
        self.admit(request)?;
        let ticket = self.ticket(request.id()?, terms);
        // The tools that run here without a job may be waiting for a nested call.
        let is_nested = !ticket.terms.callers.is_empty();
        let own_evaluations = if is_nested { 0 } else { self.inner.streams.own_evaluations() };
        // This runs on the node's one thread, so no other peer takes the job in between.
        if self.free_jobs(own_evaluations) == 0 {
            return Err(EvalError::Busy { what: "jobs".to_owned(), bound: offer.jobs.into() });
        }
        self.inner.placement.state().here.insert((ticket.id, ticket.number), true);
        let opened = self.open_session(name, Caller::Member(peer), has_input)?;
        self.inner.placement.state().sessions.insert(name, (ticket.id, ticket.number));
        Ok((opened, ticket))
    }

    async fn run_for_peer(
        &self,
        opened: &Opened,
        peer: NodeId,
        ticket: &Ticket,
        mut request: Request,
    ) -> Result<Answer, EvalError> {
        let id = ticket.id;
        self.fetch_payloads(peer, opened.name, &mut request).await?;
        if request.program.engine == Engine::Tool {
            opened.move_to(Location::Here(id, None));
            let mut terms = ticket.terms.clone();
            if self.inner.accept != Accept::Members {
                // The caller's must not take the place of this node's own.
                terms.accept = self.inner.accept.clone();
            }
            self.run_offered_tool(opened.name, &request, terms.clone()).await?;
            return match self.get_accepted(id, terms.accept).await {
                // The tool has its own `accept`, or its process is too old to know the caller's.
                Err(EvalError::NotHeld { .. }) => self.get(id).await,
                found => found,
            };
        }
        // A GPU request would otherwise be passed on if the device fails.
        request.options.compute_locally = request.program.engine == Engine::Gpu;
        request.options.must_record = true;
        self.run_here(opened, id, self.resolve(request, 0).await?).await
    }
}

/// What a peer is told of an error.
fn failure(error: EvalError) -> Outcome {
    match error {
        EvalError::Busy { what, .. } if what == "jobs" => Outcome::Busy,
        EvalError::Refused(Refusal::Capability(name)) if let Ok(name) = name.parse() => {
            Outcome::Refused(name)
        }
        error => Outcome::Failed(Redaction::default().redact(&error.to_string())),
    }
}

/// A peer's session ends if the peer has not waited for it for this long.
const IDLE_TIME: Duration = Duration::from_secs(10);
