//! Sessions: streams that have a random name, because their request's id is not enough to find
//! them. The input is still open, or the evaluation is not shared, or it is placed.
//!
//! Only the opener of a session can use it. A local one lasts as long as its call. That of a peer
//! lasts while the peer keeps waiting for it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::{POLL_TIME, Streams};
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::evaluator::live::LiveInput;
use crate::evaluator::{Cancel, CancelOnDrop, Evaluated};
use crate::id::{ContentId, Digest, NodeId};
use crate::node::Node;
use crate::record::Resolved;
use crate::reply::{BlobRef, Payload};
use crate::request::{Accept, AnswerFrom, Engine, Request};
use crate::stream::protocol::{Caller, Op, Outcome};

pub(in crate::node) struct Session {
    opener: Caller,
    location: Mutex<Location>,
    /// What was pushed, also if it is passed on to a peer: the id of the request depends on it.
    input: Option<Arc<LiveInput>>,
    input_closed: Notify,
    /// The peer that has the request, and the payloads that it may read.
    lent: Mutex<Option<(NodeId, BTreeMap<BlobRef, Payload>)>>,
    /// What [`Op::Wait`] gets. For a local call of a tool, `Done` says that it may run.
    pub(in crate::node) outcome: watch::Sender<Outcome>,
    /// For a peer: each [`Op::Wait`], and its [`Op::Cancel`].
    pub(in crate::node) wanted: Notify,
    pub(in crate::node) cancelled: Notify,
}

/// Where the chunks of a session are.
#[derive(Clone)]
pub(in crate::node) enum Location {
    Unknown,
    /// In the stream of this name. With a request, only in the evaluation of that very one.
    Here(ContentId, Option<Arc<Resolved>>),
    Peer(NodeId, ContentId),
}

impl Session {
    pub(super) fn location(&self) -> Location {
        self.lock_location().clone()
    }

    fn lock_location(&self) -> MutexGuard<'_, Location> {
        self.location.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::node) fn has_input(&self) -> bool {
        self.input.is_some()
    }

    pub(in crate::node) fn lend(&self, peer: NodeId, payloads: BTreeMap<BlobRef, Payload>) {
        *self.lent.lock().unwrap_or_else(PoisonError::into_inner) = Some((peer, payloads));
    }

    /// The id of a request with the whole input. `id` is that without.
    pub(in crate::node) async fn whole_id(
        &self,
        node: &Node,
        id: ContentId,
        request: &Request,
    ) -> Result<ContentId, EvalError> {
        if !self.has_input() {
            return Ok(id);
        }
        let request = self.add_input(request.clone()).await;
        node.id_of(&Arc::new(Resolved { request, upstream: Vec::new() })).await
    }

    /// Waits until the input is closed, and adds it to the request.
    async fn add_input(&self, request: Request) -> Request {
        let Some(input) = &self.input else { return request };
        loop {
            match input.closed() {
                Some(stdin) => return request.stdin(stdin),
                None => self.input_closed.notified().await,
            }
        }
    }
}

/// Keeps a session in the node's table until it is dropped.
pub(in crate::node) struct Opened {
    node: Node,
    pub(in crate::node) name: ContentId,
    pub(in crate::node) session: Arc<Session>,
}

impl Opened {
    pub(in crate::node) fn move_to(&self, location: Location) {
        *self.session.lock_location() = location;
        self.node.inner.streams.wake_readers();
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.node.inner.streams.state().sessions.remove(&self.name);
    }
}

impl Streams {
    pub(in crate::node) fn session(&self, name: ContentId, caller: Caller) -> Option<Arc<Session>> {
        self.state().sessions.get(&name).filter(|session| session.opener == caller).cloned()
    }

    /// What to tell a caller that opens a session which it has already. Its node has restarted, and
    /// repeats the call. `None` if there is no such session.
    pub(in crate::node) fn reopen(&self, name: ContentId, caller: Caller) -> Option<Outcome> {
        let session = self.session(name, caller)?;
        let is_usable =
            matches!(*session.outcome.borrow(), Outcome::Pending | Outcome::Answered(..));
        if is_usable && !session.has_input() {
            session.wanted.notify_one();
            return Some(Outcome::Done);
        }
        // It may have failed because the caller was away. The caller's next attempt starts anew.
        session.cancelled.notify_one();
        Some(Outcome::Busy)
    }

    /// A payload of the session of this name, if it was lent to this caller.
    pub(in crate::node) fn lent(
        &self,
        name: ContentId,
        caller: Caller,
        blob: BlobRef,
    ) -> Option<Payload> {
        let session = self.session(name, Caller::Local)?;
        let lent = session.lent.lock().unwrap_or_else(PoisonError::into_inner);
        lent.as_ref().filter(|(peer, _)| Caller::Member(*peer) == caller)?.1.get(&blob).cloned()
    }

    /// Whether a stream is that of a request which a peer has placed here.
    pub(super) fn is_for_peer(&self, stream: ContentId) -> bool {
        let is_of_peer = |session: &Arc<Session>| {
            session.opener != Caller::Local
                && matches!(*session.lock_location(), Location::Here(id, _) if id == stream)
        };
        self.state().sessions.values().any(is_of_peer)
    }
}

impl Node {
    pub(in crate::node) fn open_session(
        &self,
        name: ContentId,
        opener: Caller,
        has_input: bool,
    ) -> Result<Opened, EvalError> {
        let streams = &self.inner.streams;
        let session = Arc::new(Session {
            opener,
            location: Mutex::new(Location::Unknown),
            input: has_input.then(|| LiveInput::new(streams.limits.bytes)),
            input_closed: Notify::new(),
            lent: Mutex::default(),
            outcome: watch::Sender::new(Outcome::Pending),
            wanted: Notify::new(),
            cancelled: Notify::new(),
        });
        let mut state = streams.state();
        let bound = if opener == Caller::Local { MAX_LOCAL_SESSIONS } else { MAX_PEER_SESSIONS };
        if state.sessions.values().filter(|it| it.opener == opener).count() >= bound {
            return Err(EvalError::Busy { what: "open streams".to_owned(), bound: bound as u64 });
        }
        if state.sessions.contains_key(&name) {
            return Err(EvalError::Failed("a stream of this name is open".to_owned()));
        }
        state.sessions.insert(name, Arc::clone(&session));
        drop(state);
        streams.wake_readers();
        Ok(Opened { node: self.clone(), name, session })
    }

    /// Carries out an operation of a session's opener. `None` if it is too early for that.
    pub(super) async fn control(
        &self,
        session: &Session,
        name: ContentId,
        op: Op,
    ) -> Option<Outcome> {
        let location = session.location();
        match (&op, &session.input) {
            (Op::Wait, _) => {
                session.wanted.notify_one();
                let mut outcome = session.outcome.subscribe();
                drop(timeout(POLL_TIME, outcome.wait_for(|it| *it != Outcome::Pending)).await);
                return Some(outcome.borrow().clone());
            }
            (Op::Cancel, _) => session.cancelled.notify_one(),
            (_, None) => return Some(Outcome::Failed("the stream has no open input".to_owned())),
            _ if matches!(location, Location::Unknown) => return None,
            (_, Some(input)) => {
                let changed = match &op {
                    Op::Push(offset, bytes) => input.push(*offset, bytes),
                    Op::Close(len) => input.close(*len).map(|()| session.input_closed.notify_one()),
                    _ => Ok(()),
                };
                if let Err(error) = changed {
                    return Some(Outcome::Failed(error.to_string()));
                }
            }
        }
        let Location::Peer(peer, _) = location else { return Some(Outcome::Done) };
        let outcome = self.call_peer(peer, name, op).await;
        if outcome != Outcome::Done {
            // The peer's input is no longer the one that was pushed.
            session.cancelled.notify_one();
        }
        Some(outcome)
    }

    /// Answers the request of a session on this node. `id` is its id without an open input.
    pub(in crate::node) async fn run_here(
        &self,
        opened: &Opened,
        id: ContentId,
        Resolved { request, upstream }: Resolved,
    ) -> Result<Answer, EvalError> {
        let may_compute = request.options.answer_from != AnswerFrom::HeldOnly;
        if opened.session.has_input() {
            // A peer chooses the name of its session, which must not be the id of any request.
            let stream = ContentId::of(opened.name.as_bytes());
            opened.move_to(Location::Here(stream, None));
            if request.program.engine == Engine::Wasm && may_compute {
                return self.run_with_input(opened, stream, Resolved { request, upstream }).await;
            }
        }
        let id = opened.session.whole_id(self, id, &request).await?;
        let request = opened.session.add_input(request).await;
        let resolved = Arc::new(Resolved { request, upstream });
        // Otherwise each caller has an evaluation of its own.
        let is_shared = resolved.request.class.is_memoised();
        opened.move_to(Location::Here(id, (!is_shared).then(|| Arc::clone(&resolved))));
        self.answer_resolved(id, resolved).await
    }

    /// Runs a program before its request has an id, and records the answer when it has one.
    async fn run_with_input(
        &self,
        opened: &Opened,
        stream: ContentId,
        resolved: Resolved,
    ) -> Result<Answer, EvalError> {
        let (resolved, input) = (Arc::new(resolved), opened.session.input.clone());
        let evaluation = self.begin_evaluation(stream, Arc::clone(&resolved), input);
        // The program may end before its input does. Its last chunks must stay readable.
        let _readable = evaluation.clone();
        let running = Arc::clone(&evaluation.0.running);
        let (node, cancel, (done, result)) = (self.clone(), Cancel::default(), oneshot::channel());
        let _cancel = CancelOnDrop(cancel.clone());
        let done = move |result| drop(done.send(result));
        crate::node::spawn_blocking(&self.inner.runtime, move || {
            node.start_job(evaluation, cancel, done)
        });
        let mut evaluated: Evaluated = result.await.map_err(|_| EvalError::Closed)??;
        let request = opened.session.add_input(resolved.request.clone()).await;
        let whole = Arc::new(Resolved { request, upstream: Vec::new() });
        let (id, reply) = (self.id_of(&whole).await?, evaluated.reply.clone());
        self.record_timeline(id, &running, &reply);
        evaluated.upstream.extend(&resolved.upstream);
        let recorded = match self.record_evaluated(whole.request.clone(), evaluated).await {
            Err(error) if whole.request.options.must_record => return Err(error),
            recorded => recorded.is_ok(),
        };
        Ok(Answer { id, reply, origin: Origin::Computed, recorded })
    }

    /// Fetches an answer that a peer is about to announce. Prefers the one with this digest.
    pub(in crate::node) async fn get_announced(
        &self,
        id: ContentId,
        accept: &Accept,
        digest: Option<Digest>,
        patience: Duration,
    ) -> Result<Answer, EvalError> {
        let (deadline, mut pause) = (Instant::now() + patience, Duration::from_millis(1));
        loop {
            let found = self.get_accepted(id, accept.clone()).await;
            let is_early = match &found {
                Ok(answer) => digest.is_some_and(|digest| digest != answer.reply.answer()),
                Err(error) => matches!(error, EvalError::NotHeld { .. }),
            };
            if !is_early || Instant::now() >= deadline {
                return found;
            }
            sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(50));
        }
    }

    /// Waits for an answer while this node or a peer evaluates its request.
    pub(super) async fn follow_anywhere(
        &self,
        name: ContentId,
        id: ContentId,
        accept: Accept,
    ) -> Result<Answer, EvalError> {
        let opened = self.open_session(name, Caller::Local, false)?;
        let mut patience = Duration::ZERO;
        // What became of the last peer that was seen to evaluate it.
        let mut ending = None;
        loop {
            // This joins a flight of this node, if there is one.
            opened.move_to(Location::Here(id, None));
            let miss = match self.get_announced(id, &accept, None, patience).await {
                Err(miss @ EvalError::NotHeld { .. }) => miss,
                found => return found,
            };
            if self.inner.streams.find(id, None).is_some() {
                // Its caller accepts other nodes, or shares its evaluation with nobody.
                patience = SEARCH_INTERVAL;
                continue;
            }
            let Some(peer) = self.find_producer(id, &accept).await else {
                return Err(ending.unwrap_or(miss));
            };
            opened.move_to(Location::Peer(peer, id));
            ending = Some(self.until_ended_on(peer, id).await);
            patience = ANNOUNCEMENT_TIME;
        }
    }

    /// Waits while a peer evaluates a request. Returns the error for the case that no answer comes.
    async fn until_ended_on(&self, peer: NodeId, id: ContentId) -> EvalError {
        // Its name is known only while it is connected.
        let names = self.inspect(|driver| driver.fabric.names()).await.unwrap_or_default();
        let name = names.get(&peer).map(|it| format!(" ({})", it.replace(char::is_control, " ")));
        let producer = format!("{}{}", peer.short(), name.unwrap_or_default());
        let what = loop {
            match self.call_peer(peer, id, Op::Metadata).await {
                Outcome::Metadata(_) => sleep(SEARCH_INTERVAL).await,
                Outcome::Unknown => break "has ended it without an answer",
                _ => break "has died or cannot be reached",
            }
        };
        EvalError::Failed(format!("the machine that ran it, {producer}, {what}"))
    }

    /// Asks all accepted members whether they evaluate a request.
    async fn find_producer(&self, id: ContentId, accept: &Accept) -> Option<NodeId> {
        let members = self.inspect(|driver| driver.fabric.live_peers().collect::<Vec<_>>()).await;
        let ask = async |peer| (peer, self.call_peer(peer, id, Op::Metadata).await);
        let sources = self.cassette().sources(accept);
        let members = members.ok()?.into_iter().filter(|peer| sources.allows(*peer));
        let mut responses: FuturesUnordered<_> = members.map(ask).collect();
        while let Some((peer, outcome)) = responses.next().await {
            if let Outcome::Metadata(_) = outcome {
                return Some(peer);
            }
        }
        None
    }
}

/// Each is a caller's request.
const MAX_LOCAL_SESSIONS: usize = 4096;
/// For each peer, also those that have ended. Jobs bound those that run.
const MAX_PEER_SESSIONS: usize = 1024;
/// How long an answer may take from the end of its evaluation until this node has heard of it.
pub(in crate::node) const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(5);
/// How often a follower checks whether the evaluation still runs.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
