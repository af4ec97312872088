//! Places a caller's request: waits for a free job, and tries the next node if one fails.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::Ticket;
use crate::error::{EvalError, LimitHit, Refusal};
use crate::eval::{Answer, Origin};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::{MAX_WAITING, MAX_WORK_BYTES};
use crate::node::rpc::{PeerOp, no_stream};
use crate::node::streams::{
    ANNOUNCEMENT_TIME, Location, Opened, StreamCall, StreamResponse, random_name,
};
use crate::node::{Node, spawn};
use crate::placement::{
    Bounds, CallTerms, MAX_TOOL_DEPTH, Need, Place, Report, Setback, Task, find_node,
};
use crate::record::Resolved;
use crate::reply::Payload;
use crate::request::{Accept, AnswerFrom, Engine, Options, Request, Slot};
use crate::stream::protocol::{Caller, Op, Outcome, PeerRequest, ToolOp};

/// How an attempt on one node has failed. Without a setback, no other node is tried.
type Failed = (Option<Setback>, EvalError);

impl Node {
    /// Answers a request in the session of this name.
    pub(in crate::node) async fn place(
        &self,
        name: ContentId,
        place: Place,
        request: Request,
        has_input: bool,
        terms: CallTerms,
    ) -> Result<(Answer, Report), EvalError> {
        if has_input && request.inputs.contains_key(&Slot::Stdin) {
            return Err(Refusal::Arguments("the request has an input already".to_owned()).into());
        }
        let opened = self.open_session(name, Caller::Local, has_input)?;
        let placing = async {
            let mut resolved = self.resolve(request, 0).await?;
            if place == Place::Home && self.is_home_away().await {
                let id = self.id_of(&Arc::new(resolved.clone())).await?;
                if !has_input && let Some(hit) = self.cached_answer(&opened, id, &resolved).await? {
                    return Ok((hit, Report::default()));
                }
                self.wait_for_home().await;
            }
            let only = self.only_node(place, &resolved.request, has_input).await?;
            // The fabric would pass on a shader that the caller wants to run on this node.
            let is_named = matches!(place, Place::Node(_) | Place::Home) && only == Some(self.id());
            if is_named && resolved.request.program.engine == Engine::Gpu {
                resolved.request.options.compute_locally = true;
            }
            let resolved = Arc::new(resolved);
            let id = self.id_of(&resolved).await?;
            if place == Place::Here {
                return self.attempt_here(&opened, id, &resolved).await;
            }
            if !has_input && let Some(answer) = self.cached_answer(&opened, id, &resolved).await? {
                return Ok((answer, Report::default()));
            }
            self.try_nodes(&opened, self.ticket(id, terms), only, &resolved).await
        };
        tokio::select! {
            biased;
            placed = placing => placed,
            () = opened.session.cancelled.notified() => Err(EvalError::Cancelled),
        }
    }

    /// Answers a GPU request here, or else on a peer that has a device. The fabric does that by
    /// itself, also with peers of protocol 9, but only within one frame and without its limits.
    pub(in crate::node) async fn answer_gpu_request(
        &self,
        request: Request,
    ) -> Result<Answer, EvalError> {
        let bytes = request.payloads().map(Payload::len).fold(0, u64::saturating_add);
        let fits_fabric = bytes <= MAX_WORK_BYTES as u64 && !has_gpu_limits(&request);
        if fits_fabric || request.options.compute_locally {
            return self.answer_counted(request).await;
        }
        let mut here = request.clone();
        here.options.compute_locally = has_gpu_limits(&request);
        match self.answer_counted(here).await {
            Err(error) if lacks_means(&error) => {}
            answer => return answer,
        }
        let (session, place) = (random_name()?, Place::Anywhere);
        let run =
            StreamCall::Run { session, place, request: request.clone().into(), has_input: false };
        match self.stream_call(run).await {
            Ok(StreamResponse::Answer(answer, _)) => Ok(*answer),
            Err(error) if !lacks_means(&error) => Err(error),
            // An older peer may have a device.
            _ => self.answer_counted(request).await,
        }
    }

    /// The one node that may evaluate a request, if there is no choice.
    async fn only_node(
        &self,
        place: Place,
        request: &Request,
        has_input: bool,
    ) -> Result<Option<NodeId>, EvalError> {
        let refused = |why: String| Err(Refusal::WorkerUnavailable(why).into());
        // Only recorded answers come back from a peer.
        let may_leave = request.class.is_memoised() && !request.options.compute_locally;
        let node = match place {
            Place::Anywhere if may_leave && !has_input => return Ok(None),
            Place::Here | Place::Anywhere => self.id(),
            Place::Node(node) => node,
            Place::Home => self.home().await?,
        };
        if node != self.id() && !may_leave {
            return refused("this request cannot run on another node".to_owned());
        }
        if node != self.id() && !self.sources_for(request).allows(node) {
            return refused(format!("answers of {} are not accepted", node.short()));
        }
        Ok(Some(node))
    }

    /// The members whose evaluation of a request this node would use.
    fn sources_for(&self, request: &Request) -> Accept {
        self.cassette().sources(request.options.accept.as_ref().unwrap_or(&Accept::Members))
    }

    pub(in crate::node) async fn home(&self) -> Result<NodeId, EvalError> {
        let Some(home) = self.inner.placement.home.clone() else {
            return Err(
                Refusal::WorkerUnavailable("the setting `home` names no node".to_owned()).into()
            );
        };
        let names = self.inspect(|driver| driver.fabric.names()).await?;
        Ok(find_node(&names, &home)?)
    }

    async fn is_home_away(&self) -> bool {
        self.inner.placement.home.is_some() && self.home().await.is_err()
    }

    /// Bridges a short break. Only connected nodes have names, so it may be any that is expected.
    async fn wait_for_home(&self) {
        let is_any_expected = || self.inspect(|it| it.fabric.expects_names(it.clock.now()));
        let waiting = async {
            while self.is_home_away().await && is_any_expected().await == Ok(true) {
                sleep(RECHECK_INTERVAL).await;
            }
        };
        let _ = timeout(REJOIN_TIME, waiting).await;
    }

    /// The answer, if a node has it or this one is already getting it.
    async fn cached_answer(
        &self,
        opened: &Opened,
        id: ContentId,
        resolved: &Resolved,
    ) -> Result<Option<Answer>, EvalError> {
        let options = &resolved.request.options;
        if !resolved.request.accepts_recorded() {
            return Ok(None);
        }
        opened.move_to(Location::Here(id, None));
        let getting = async {
            if options.parent.is_none() {
                return self.get_accepted(id, options.accept.clone().unwrap_or_default()).await;
            }
            // With its parent, so that it waits in no circle.
            let mut lookup = resolved.clone();
            lookup.request.options.answer_from = AnswerFrom::HeldOnly;
            Box::pin(self.answer_resolved(id, Arc::new(lookup))).await
        };
        // This may join a run with a higher limit. The attempt that follows brings its own.
        let patience = options.cpu.map(|cpu| cpu.max(MIN_LOOKUP_TIME));
        let Ok(found) = within(options.timeout, within(patience, getting)).await? else {
            return Ok(None);
        };
        match found {
            Err(EvalError::NotHeld { .. }) if options.answer_from != AnswerFrom::HeldOnly => {
                Ok(None)
            }
            // That run waits for this caller. It may have other files, and so be no recursion.
            Err(EvalError::Limit(LimitHit::Depth { .. })) if options.parent.is_some() => Ok(None),
            found => found.map(Some),
        }
    }

    async fn try_nodes(
        &self,
        opened: &Opened,
        ticket: Ticket,
        only: Option<NodeId>,
        resolved: &Arc<Resolved>,
    ) -> Result<(Answer, Report), EvalError> {
        let (request, number) = (&resolved.request, ticket.number);
        let (need, accept) = (Need::of(request), self.sources_for(request));
        let task = Task::new(need.clone(), accept, only).nested(!ticket.terms.callers.is_empty());
        let (sender, mut assigned) = oneshot::channel();
        self.dispatch(|state| {
            state.dispatcher.add(number, task);
            state.waiting.insert(number, sender);
        });
        let (mut refusals, mut last_error) = (Vec::new(), None);
        loop {
            let Some(node) = self.wait_for_job(number, assigned, only).await else {
                return Err(last_error.unwrap_or_else(|| self.why_not(only, &need)));
            };
            let attempt = if node == self.id() {
                self.inner.placement.state().here.insert((ticket.id, number), false);
                let attempt = self.attempt_here(opened, ticket.id, resolved).await;
                attempt.map_err(|error| (lacks_means(&error).then_some(Setback::Declined), error))
            } else {
                self.attempt_on_peer(opened, &ticket, node, only.is_some(), request).await
            };
            let (setback, error) = match attempt {
                Ok((answer, report)) => return Ok((answer, Report { refusals, ..report })),
                Err((None, error)) => return Err(error),
                Err((Some(setback), error)) => (setback, error),
            };
            let sender;
            (sender, assigned) = oneshot::channel();
            let goes_on = self.dispatch(|state| {
                state.here.remove(&(ticket.id, number));
                state.waiting.insert(number, sender);
                state.dispatcher.retry(number, node, setback, self.inner.clock.now().0)
            });
            // The one node that may have it is tried again only if it was full.
            if !goes_on || (only.is_some() && setback != Setback::Busy) {
                return Err(error);
            }
            refusals.retain(|(known, _)| *known != node);
            refusals.truncate(MAX_REFUSALS - 1);
            refusals.push((node, error.to_string()));
            // That this node has no device must not hide what has happened on a peer.
            if last_error.is_none() || !lacks_means(&error) {
                last_error = Some(error);
            }
        }
    }

    /// The node that a task is given to. `None` if there is none that could take it.
    async fn wait_for_job(
        &self,
        number: u64,
        mut assigned: oneshot::Receiver<NodeId>,
        only: Option<NodeId>,
    ) -> Option<NodeId> {
        let may_leave = only != Some(self.id());
        let (placement, began) = (&self.inner.placement, self.inner.clock.now().0);
        let has_candidate = || placement.state().dispatcher.has_candidate(number);
        loop {
            if !has_candidate() {
                if may_leave {
                    let node = self.clone();
                    let updating = async move { node.update_offers(began).await };
                    // A member that does not respond must not hold up a task that another takes.
                    tokio::select! {
                        biased;
                        node = &mut assigned => return node.ok(),
                        _ = spawn(&self.inner.runtime, updating) => {}
                    }
                }
                if let Some(peer) = only
                    && may_leave
                    && !has_candidate()
                {
                    let offered = self.call_peer_patiently(peer, no_stream(), Op::Offer.into());
                    if let Outcome::Offer(offer) = offered.await {
                        self.dispatch(|state| state.dispatcher.set_offer(peer, offer));
                    }
                }
                if !has_candidate() {
                    return None;
                }
            }
            let since = self.inner.clock.now().0.saturating_sub(OFFER_LIFETIME);
            let is_old = |offers_of: Option<Duration>| offers_of.is_none_or(|it| it < since);
            if may_leave && placement.offers_of.try_lock().is_ok_and(|it| is_old(*it)) {
                let node = self.clone();
                spawn(&self.inner.runtime, async move { node.update_offers(since).await });
            }
            if let Ok(node) = timeout(RECHECK_INTERVAL, &mut assigned).await {
                return node.ok();
            }
            // The rest of a peer may be over. One look serves all waiting tasks.
            let last = placement.state().assigned_at;
            if self.inner.clock.now().0 >= last + RECHECK_INTERVAL / 2 {
                self.dispatch(|_| ());
            }
        }
    }

    /// Why the one node that may have a task has not been tried.
    fn why_not(&self, only: Option<NodeId>, need: &Need) -> EvalError {
        let state = self.inner.placement.state();
        match state.dispatcher.workers().find(|(node, ..)| Some(*node) == only) {
            Some((_, offer, _)) if let Some(refusal) = need.unmet_by(offer) => refusal.into(),
            // A peer that is lost stays listed only while it has tasks.
            Some((node, offer, 0)) if offer.jobs == 0 => {
                Refusal::WorkerUnavailable(format!("the node {} shares no jobs", node.short()))
                    .into()
            }
            _ => EvalError::peer_absent(&only.map_or_default(|node| node.short())),
        }
    }

    async fn attempt_here(
        &self,
        opened: &Opened,
        id: ContentId,
        resolved: &Resolved,
    ) -> Result<(Answer, Report), EvalError> {
        let mut resolved = resolved.clone();
        if resolved.request.program.engine == Engine::Tool {
            // The caller has the function. It runs that, and then ends this session.
            opened.session.outcome.send_replace(Outcome::Done);
            return std::future::pending().await;
        }
        let limits = Bounds::of(&resolved.request.options);
        // The fabric would place it on a peer without these.
        resolved.request.options.compute_locally |= has_gpu_limits(&resolved.request);
        self.load_program(&mut resolved.request).await;
        let answer = within(limits.timeout, self.run_here(opened, id, resolved)).await??;
        let node = (answer.origin == Origin::Computed).then_some(self.id());
        Ok((answer, Report { node, limits, refusals: Vec::new() }))
    }

    async fn attempt_on_peer(
        &self,
        opened: &Opened,
        ticket: &Ticket,
        peer: NodeId,
        is_only: bool,
        request: &Request,
    ) -> Result<(Answer, Report), Failed> {
        let kept = self.keep_output_on(peer, ticket.id, request);
        let evaluating = self.evaluate_on_peer(opened, ticket, peer, is_only, request.clone());
        let evaluated = within(request.options.timeout, evaluating).await;
        let evaluated = evaluated.map_err(|error| (None, error)).flatten();
        kept.end(evaluated.as_ref().err().map(|(_, error)| error));
        let (digest, limits) = evaluated?;
        self.dispatch(|state| state.dispatcher.release(ticket.number));
        // The id is made here, so the peer cannot answer another question.
        let id =
            opened.session.whole_id(self, ticket.id, request).await.map_err(|it| (None, it))?;
        let accept: Accept = request.options.accept.clone().unwrap_or_default();
        // The caller of a tool replaces its own expired answer, which hides the new one until then.
        let is_hidden = request.program.engine == Engine::Tool && request.class.is_reproducible();
        let digest = (!is_hidden).then_some(digest);
        match self.get_announced(id, &accept, digest, ANNOUNCEMENT_TIME).await {
            // For these classes the peer serves only its first answer.
            Ok(answer)
                if request.class.is_reproducible()
                    && !request.accepts_recorded()
                    && digest.is_some_and(|it| it != answer.reply.answer()) =>
            {
                let why = "the new output differs from the cached one; `forget` that to get it";
                Err((None, EvalError::Failed(why.to_owned())))
            }
            Ok(mut answer) => {
                // This node may have held an equal answer.
                if !request.accepts_recorded() && request.class.is_reproducible() {
                    answer.origin = Origin::Peer(peer);
                }
                Ok((answer, Report { node: Some(peer), limits, refusals: Vec::new() }))
            }
            Err(error) => Err((Some(Setback::Lost), error)),
        }
    }

    /// Opens a session again once its tool is offered. The tool's process may have outlived the
    /// peer's node, and go on with the run.
    async fn rejoin(&self, peer: NodeId, name: ContentId, open: Option<PeerOp>) -> bool {
        let Some(open) = open else { return false };
        let opening = async {
            while self.call_peer(peer, name, open.clone()).await != Outcome::Done {
                sleep(RECHECK_INTERVAL).await;
            }
        };
        timeout(REJOIN_TIME, opening).await.is_ok()
    }

    /// What the call of a tool takes along. `None` for other requests.
    fn terms_for_peer(&self, ticket: &Ticket, request: &Request) -> Option<CallTerms> {
        let mut accept = request.options.accept.clone().unwrap_or_default();
        if let Accept::Only(nodes) = &mut accept {
            nodes.insert(self.id());
        }
        let is_tool = request.program.engine == Engine::Tool;
        is_tool.then(|| CallTerms { accept, ..ticket.terms.clone() })
    }

    /// The operation that waits for a tool on a peer. Fails if that waits for its own caller.
    async fn next_wait(
        &self,
        name: ContentId,
        parent: Option<ContentId>,
    ) -> Result<PeerOp, EvalError> {
        let Some(parent) = parent else { return Ok(PeerOp::Tool(ToolOp::Wait(Vec::new()))) };
        let waiting =
            self.inspect(move |it| it.fabric.questions_waiting_for(it.clock.now(), vec![parent]));
        // A busy loop only delays the search.
        let mut waiting = waiting.await.unwrap_or_default();
        if !waiting.insert(name.fingerprint()) {
            return Err(LimitHit::Depth { bound: MAX_TOOL_DEPTH as u64 }.into());
        }
        Ok(PeerOp::Tool(ToolOp::Wait(waiting.into_iter().take(MAX_WAITING).collect())))
    }

    /// Ends when the peer has recorded the answer. `is_only` says that no other node may take over.
    async fn evaluate_on_peer(
        &self,
        opened: &Opened,
        ticket: &Ticket,
        peer: NodeId,
        is_only: bool,
        request: Request,
    ) -> Result<(Digest, Bounds), Failed> {
        let (terms, parent) = (self.terms_for_peer(ticket, &request), request.options.parent);
        let is_tool = terms.is_some();
        let is_shader = request.program.engine == Engine::Gpu;
        let request = self.lend_payloads(opened, peer, request).await.map_err(|it| (None, it))?;
        let request = PeerRequest::try_from(request).map_err(|error| (None, error.into()))?;
        let (name, has_input) = (opened.name, opened.session.has_input());
        let mut cancel = CancelOnDrop(Some((self, name, peer)));
        let call = |op| async move {
            // Input that was sent during a break is lost.
            if is_only && !has_input {
                self.call_peer_patiently(peer, name, op).await
            } else {
                self.call_peer(peer, name, op).await
            }
        };
        let open = match terms {
            Some(terms) => PeerOp::Tool(ToolOp::Open(request.into(), terms)),
            None => Op::Open(request.into(), has_input).into(),
        };
        let mut reopen = (is_only && is_tool).then(|| open.clone());
        let setback = match call(open).await {
            Outcome::Done => None,
            outcome @ Outcome::Busy => Some((Setback::Busy, outcome)),
            outcome @ Outcome::Lost => Some((Setback::Unreachable, outcome)),
            outcome => Some((Setback::Declined, outcome)),
        };
        if let Some((setback, outcome)) = setback {
            // A late cancellation would hit the next attempt on this peer.
            cancel.0.take_if(|_| setback == Setback::Busy);
            return Err((Some(setback), outcome.into_error()));
        }
        opened.move_to(Location::Peer(peer, name));
        loop {
            let wait =
                if is_tool { self.next_wait(name, parent).await } else { Ok(Op::Wait.into()) };
            match call(wait.map_err(|it| (None, it))?).await {
                Outcome::Pending => {}
                Outcome::Done if is_tool => {
                    self.dispatch(|it| it.dispatcher.release(ticket.number))
                }
                Outcome::Answered(digest, limits) => return Ok((digest, limits)),
                // A peer that does not know the session has restarted.
                Outcome::Unknown if self.rejoin(peer, name, reopen.take()).await => {}
                Outcome::Lost | Outcome::Unknown => {
                    return Err((Some(Setback::Lost), Outcome::Lost.into_error()));
                }
                failed => {
                    let error = failed.into_error();
                    // A newer peer may take the shader, while this node may have no device.
                    let is_declined = is_shader && error.is_refusal();
                    let setback = if is_declined { Setback::Declined } else { Setback::Failed };
                    return Err((Some(setback), error));
                }
            }
        }
    }
}

/// Gives up the session of this name on a peer.
struct CancelOnDrop<'a>(Option<(&'a Node, ContentId, NodeId)>);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let Some((node, name, peer)) = self.0 else { return };
        let asker = node.clone();
        let cancel = async move { asker.call_peer(peer, name, Op::Cancel).await };
        spawn(&node.inner.runtime, cancel);
    }
}

fn has_gpu_limits(request: &Request) -> bool {
    let Options { steps, memory, output, .. } = request.options;
    request.program.engine == Engine::Gpu && steps.or(memory).or(output).is_some()
}

fn lacks_means(error: &EvalError) -> bool {
    matches!(error, EvalError::Refused(Refusal::NoDevice { .. } | Refusal::NoEvaluator(_)))
}

/// Applies a caller's timeout. It counts for each attempt, and not while a task waits for a job.
async fn within<T>(limit: Option<Duration>, work: impl Future<Output = T>) -> Result<T, EvalError> {
    let limit = limit.unwrap_or(Duration::MAX);
    let ms = limit.as_millis().try_into().unwrap_or(u64::MAX);
    timeout(limit, work).await.map_err(|_| LimitHit::Deadline { ms }.into())
}

/// While tasks wait, offers are renewed this often. An idle fleet exchanges none.
pub(super) const OFFER_LIFETIME: Duration = Duration::from_secs(2);
const MIN_LOOKUP_TIME: Duration = Duration::from_secs(2);
const REJOIN_TIME: Duration = Duration::from_secs(5);
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// In one report.
const MAX_REFUSALS: usize = 16;
