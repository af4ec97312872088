//! Passes the calls of peers to the process that offers a tool.
//!
//! That process keeps asking for the next call. It calls the tool in the ordinary way, and reports
//! when that is done. Its offer ends when it stops asking.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::error::EvalError;
use crate::fabric::ExtendedInput;
use crate::id::ContentId;
use crate::node::driver::Event;
use crate::node::{Node, Pending};
use crate::placement::{CallTerms, TakenCall, tool_key};
use crate::request::{Accept, Request, Slot, Source};
use crate::stream::protocol::{Caller, Op, Outcome};

/// One process's offer of a tool.
pub(super) struct OfferedTool {
    /// See [`tool_key`].
    key: ContentId,
    /// The calls that have not been taken.
    calls: mpsc::Sender<TakenCall>,
    next_call: tokio::sync::Mutex<mpsc::Receiver<TakenCall>>,
    state: Mutex<State>,
}

struct State {
    asked_at: Instant,
    last_number: u64,
    /// Gets the error of each call, if it has one.
    running: BTreeMap<u64, oneshot::Sender<Option<String>>>,
}

impl OfferedTool {
    fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn is_alive(&self) -> bool {
        self.with(|state| state.asked_at.elapsed() < LIFETIME)
    }
}

impl Node {
    pub(super) fn offered_tools(&self) -> Vec<ContentId> {
        let mut state = self.inner.placement.state();
        state.tools.retain(|_, tool| tool.is_alive());
        state.tools.values().map(|tool| tool.key).collect()
    }

    /// Renews the offer of this name, and waits a moment for a call. A new offer does not wait.
    pub(in crate::node) async fn take_call(
        &self,
        offer: ContentId,
        key: ContentId,
    ) -> Result<Option<TakenCall>, EvalError> {
        // For the reasons of `stream_call`.
        let node = self.unguarded();
        Pending::spawn(&self.inner.runtime, async move { node.next_call(offer, key).await }).await
    }

    async fn next_call(&self, offer: ContentId, key: ContentId) -> Option<TakenCall> {
        let known = self.inner.placement.state().tools.get(&offer).cloned();
        let Some(tool) = known else {
            let (calls, next_call) = mpsc::channel(MAX_QUEUED_CALLS);
            let state =
                State { asked_at: Instant::now(), last_number: 0, running: BTreeMap::new() };
            let tool = OfferedTool { key, calls, next_call: next_call.into(), state: state.into() };
            self.inner.placement.state().tools.insert(offer, Arc::new(tool));
            return None;
        };
        tool.with(|state| state.asked_at = Instant::now());
        timeout(WAIT, async { tool.next_call.lock().await.recv().await }).await.ok()?
    }

    pub(in crate::node) fn finish_call(
        &self,
        offer: ContentId,
        number: u64,
        error: Option<String>,
    ) {
        let tool = self.inner.placement.state().tools.get(&offer).cloned();
        if let Some(caller) = tool.and_then(|tool| tool.with(|it| it.running.remove(&number))) {
            drop(caller.send(error));
        }
    }

    pub(in crate::node) fn release_job(&self, session: ContentId) {
        let mut state = self.inner.placement.state();
        if let Some(task) = state.sessions.get(&session).copied() {
            state.here.remove(&task);
        }
    }

    /// Carries out a peer's `ToolOp::Wait`.
    pub(in crate::node) async fn wait_for_call(
        &self,
        from: Caller,
        session: ContentId,
        waiting: Vec<u64>,
    ) -> Outcome {
        if !waiting.is_empty() && self.inner.streams.session(session, from).is_some() {
            // The peer repeats it, so it may be lost.
            let input = ExtendedInput::Waiting(session, waiting);
            drop(self.inner.events.try_send(Event::Extended(input)));
        }
        let outcome = self.serve(from, session, &Accept::Members, Op::Wait).await;
        let state = self.inner.placement.state();
        let has_job = state.sessions.get(&session).is_some_and(|it| state.here.contains_key(it));
        let has_room = state.sessions.len() <= MAX_SESSIONS_TO_FREE_JOB;
        if outcome == Outcome::Pending && !has_job && has_room { Outcome::Done } else { outcome }
    }

    pub(super) async fn run_offered_tool(
        &self,
        session: ContentId,
        request: &Request,
        terms: CallTerms,
    ) -> Result<(), EvalError> {
        let withdrawn = || EvalError::Failed("the tool is no longer offered".to_owned());
        let key = tool_key(request);
        let tools: Vec<_> = self.inner.placement.state().tools.values().cloned().collect();
        let offers = tools.into_iter().filter(|tool| tool.key == key && tool.is_alive());
        let tool = offers.max_by_key(|tool| tool.with(|it| it.asked_at)).ok_or_else(withdrawn)?;
        let Some(Source::Payload(arguments)) = request.inputs.get(&Slot::Stdin) else {
            return Err(EvalError::Failed("the call has no arguments".to_owned()));
        };
        let (sender, mut finished) = oneshot::channel();
        let number = tool.with(|state| {
            state.running.retain(|_, caller| !caller.is_closed());
            state.last_number += 1;
            state.running.insert(state.last_number, sender);
            state.last_number
        });
        let arguments = arguments.bytes().cloned().unwrap_or_default();
        let call = TakenCall { number, arguments, terms, session: Some(session) };
        tool.calls.try_send(call).map_err(|_| withdrawn())?;
        while tool.is_alive() {
            if let Ok(error) = timeout(WAIT, &mut finished).await {
                return error
                    .map_err(|_| withdrawn())?
                    .map_or(Ok(()), |it| Err(EvalError::Failed(it)));
            }
        }
        Err(withdrawn())
    }
}

const WAIT: Duration = Duration::from_secs(1);
/// An offer ends if its process has not asked for a call for this long.
const LIFETIME: Duration = Duration::from_secs(5);
/// More than a node has jobs.
const MAX_QUEUED_CALLS: usize = 4096;
/// Beyond this, callers are not told to send more. Each session keeps a `Wait` under way, and `rpc`
/// serves only so many of those.
const MAX_SESSIONS_TO_FREE_JOB: usize = 128;
