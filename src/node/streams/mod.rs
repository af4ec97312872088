//! Live streams: lets callers on this and other nodes watch an evaluation while it runs.
//!
//! Streams only watch. An answer is still found, computed and verified by the fabric, so nothing
//! here can change one, and a reader that fails here still gets it.
//!
//! - `evaluation` gives each evaluation of this node a spool, and records its timeline.
//! - `serve` carries out the operations of readers, here or on the peer that has the stream.
//! - `session` runs the requests whose stream is not simply named by their id.
//! - `unanswered` keeps the output of a program that has reached a limit.
//!
//! Operations travel between nodes through `node::rpc`. `client::stream_reader` is the other side,
//! in the caller's process. It turns all that into events.

mod evaluation;
mod serve;
mod session;
mod unanswered;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::evaluation::Running;
pub(crate) use self::evaluation::timeline_id;
use self::session::Session;
pub(super) use self::session::{ANNOUNCEMENT_TIME, Location, Opened};
use self::unanswered::Unanswered;
#[cfg(feature = "cli")]
pub(crate) use self::unanswered::unanswered_name;
use super::limits::POLL_TIME;
use super::{Node, Pending, unix_micros};
use crate::error::{EvalError, Refusal};
use crate::eval::Answer;
use crate::id::{ContentId, NodeId};
use crate::placement::{CallTerms, Offer, Place, Report};
use crate::request::{Accept, Request};
use crate::stream::protocol::{Caller, Op, Outcome};
use crate::stream::{Limits, Metadata, Profile, Stats};

/// A call of a process of this machine. A stream is named by the id of its request, or by the
/// random name of a session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum StreamCall {
    /// An operation on a stream, wherever it is, if its producer is accepted.
    Op(ContentId, Option<Accept>, Op),
    /// Answers a request, here or on a peer. The session lasts as long as this call.
    Run { session: ContentId, place: Place, request: Box<Request>, has_input: bool },
    /// Waits for the answer to a request that any node is evaluating, and evaluates nothing.
    Follow { session: ContentId, id: ContentId, accept: Option<Accept> },
    /// Passes on the items of a tool that runs in the calling process.
    Emit(Items),
    /// Fails unless the node offers a profile.
    Offers(Profile),
    /// The evaluations on this node.
    List,
    /// This node and its members, with what they offer.
    Workers { asks_peers: bool },
    /// Offers the tool with this key, and waits a moment for a peer's call of it.
    Take { offer: ContentId, key: ContentId },
    /// Reports the end of a call that was taken.
    Finish { offer: ContentId, number: u64, error: Option<String> },
}

/// Consecutive items of one run of a tool.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Items {
    /// The request whose claim the caller holds.
    pub(crate) id: ContentId,
    /// A random name of the run. A stream takes the items of only one.
    pub(crate) writer: u64,
    /// The number of items before these.
    pub(crate) first: u64,
    pub(crate) encoded: Vec<Bytes>,
    /// Whether the result will be recorded as far as is known, so that peers may watch.
    pub(crate) is_shared: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum StreamResponse {
    Outcome(Outcome),
    Answer(Box<Answer>, Box<Report>),
    /// How many items of this writer the node has.
    Emitted(u64),
    List(Vec<(Metadata, Stats)>),
    /// Each with the number of this node's tasks that it has.
    Workers(Vec<(NodeId, Offer, u32)>),
    /// The number and arguments of a call.
    Call(Option<(u64, Bytes)>),
}

/// The streams of a node.
pub(super) struct Streams {
    me: NodeId,
    limits: Limits,
    profiles: Vec<Profile>,
    state: Mutex<State>,
    unanswered: Unanswered,
    /// Wakes the operations whose stream has not been found yet.
    changed: Notify,
    next_number: AtomicU64,
}

#[derive(Default)]
struct State {
    /// By the name of the stream and the number of the run.
    running: BTreeMap<(ContentId, u64), Arc<Running>>,
    sessions: BTreeMap<ContentId, Arc<Session>>,
}

impl Streams {
    pub(super) fn new(me: NodeId, limits: Limits, profiles: Option<Vec<Profile>>) -> Self {
        Self {
            me,
            limits,
            profiles: profiles.unwrap_or_else(|| Profile::ALL.to_vec()),
            state: Mutex::default(),
            unanswered: Unanswered::default(),
            changed: Notify::new(),
            // So that numbers are not used again after a restart.
            next_number: AtomicU64::new(unix_micros()),
        }
    }

    pub(super) fn wake_readers(&self) {
        self.changed.notify_waiters();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fresh_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }
}

impl Node {
    /// Carries a call out on the node's own runtime, since the caller's may have no timers.
    pub(super) async fn stream_call(&self, call: StreamCall) -> Result<StreamResponse, EvalError> {
        self.stream_call_on_terms(call, CallTerms::default()).await
    }

    /// As [`Self::stream_call`]. The terms are for a `Run` of a tool.
    pub(super) async fn stream_call_on_terms(
        &self,
        call: StreamCall,
        terms: CallTerms,
    ) -> Result<StreamResponse, EvalError> {
        // This handle must not keep the node alive: it could not stop on its own thread.
        let node = self.unguarded();
        Pending::spawn(&self.inner.runtime, async move { node.carry_out(call, terms).await })
            .await?
    }

    async fn carry_out(
        &self,
        call: StreamCall,
        terms: CallTerms,
    ) -> Result<StreamResponse, EvalError> {
        let answered =
            |(answer, report)| StreamResponse::Answer(Box::new(answer), Box::new(report));
        let or_default = |accept: Option<Accept>| accept.unwrap_or(self.inner.accept.clone());
        let streams = &self.inner.streams;
        Ok(match call {
            StreamCall::Op(stream, accept, op) => {
                let outcome = self.serve(Caller::Local, stream, &or_default(accept), op).await;
                StreamResponse::Outcome(outcome)
            }
            StreamCall::Run { session, place, request, has_input } => {
                let count = self.counter(&request);
                let placing = self.place(session, place, *request, has_input, terms);
                let placed = Box::pin(placing).await?;
                count(&placed.0, matches!(placed.1.node, Some(node) if node != self.id()));
                answered(placed)
            }
            StreamCall::Follow { session, id, accept } => {
                let answer = self.follow_anywhere(session, id, or_default(accept)).await?;
                answered((answer, Report::default()))
            }
            StreamCall::Emit(items) => StreamResponse::Emitted(streams.add_items(items)?),
            StreamCall::Offers(profile) if streams.profiles.contains(&profile) => {
                StreamResponse::Outcome(Outcome::Done)
            }
            StreamCall::Offers(profile) => {
                return Err(Refusal::Capability(profile.name().to_string()).into());
            }
            StreamCall::List => StreamResponse::List(streams.list()),
            StreamCall::Workers { asks_peers } => {
                StreamResponse::Workers(self.workers(asks_peers).await)
            }
            StreamCall::Take { offer, key } => {
                let call = self.take_call(offer, key).await?;
                StreamResponse::Call(call.map(|it| (it.number, it.arguments)))
            }
            StreamCall::Finish { offer, number, error } => {
                self.finish_call(offer, number, error);
                StreamResponse::Outcome(Outcome::Done)
            }
        })
    }
}

/// A name for a session or an offer.
pub(crate) fn random_name() -> Result<ContentId, EvalError> {
    let bytes = super::random().map_err(|error| EvalError::Failed(error.to_string()))?;
    Ok(ContentId::from_bytes(bytes))
}
