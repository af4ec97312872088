//! Carries out the operations on a stream, for processes of this machine and for peers.
//!
//! Invariant: every operation ends within about [`POLL_TIME`]. That of a peer is never passed on.

use std::pin::pin;
use std::sync::Arc;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::POLL_TIME;
use super::evaluation::Running;
use super::session::{Location, Session};
use crate::id::{ContentId, NodeId};
use crate::node::Node;
use crate::request::Accept;
use crate::stream::Profile;
use crate::stream::protocol::{Caller, Op, Outcome};

/// Who has a stream.
enum Route {
    Here(Arc<Running>),
    /// A peer, under this name.
    Peer(NodeId, ContentId),
}

impl Node {
    pub(in crate::node) async fn serve(
        &self,
        caller: Caller,
        stream: ContentId,
        accept: &Accept,
        op: Op,
    ) -> Outcome {
        let streams = &self.inner.streams;
        if !op.is_allowed(caller, &self.inner.placement.capabilities) {
            return Outcome::Refused(op.capability());
        }
        match op {
            Op::Next(cursor) => {
                let is_too_far = cursor.profile == Profile::Realtime && caller != Caller::Local;
                if is_too_far || !streams.profiles.contains(&cursor.profile) {
                    return Outcome::Refused(cursor.profile.name());
                }
                if let Some(outcome) = self.read_unanswered(caller, stream, cursor).await {
                    return outcome;
                }
            }
            // Only peers make these, and `node::rpc` answers them.
            Op::Open(..) | Op::Offer | Op::Summary | Op::Read(..) => return Outcome::Unknown,
            _ => {}
        }
        let deadline = Instant::now() + POLL_TIME;
        loop {
            // The stream may not have begun yet, or may move to another node.
            let mut changed = pin!(streams.changed.notified());
            changed.as_mut().enable();
            let session = streams.session(stream, caller);
            let outcome = match op {
                Op::Wait | Op::Push(..) | Op::Close(_) | Op::Cancel => match session {
                    Some(session) => self.control(&session, stream, op.clone()).await,
                    None => None,
                },
                _ => match self.route(caller, stream, session.as_deref()).await {
                    Some(Route::Here(running)) => read(&running, caller, &op, deadline).await,
                    Some(Route::Peer(peer, name))
                        if self.cassette().sources(accept).allows(peer) =>
                    {
                        Some(self.call_peer(peer, name, op.clone()).await)
                    }
                    _ => None,
                },
            };
            if let Some(outcome) = outcome {
                return outcome;
            }
            // A peer that looks for the producer must not wait for each node that is none.
            if op == Op::Metadata && caller != Caller::Local {
                return Outcome::Unknown;
            }
            let is_open = streams.session(stream, caller).is_some();
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {
                    return if is_open { Outcome::Pending } else { Outcome::Unknown };
                }
                () = changed => {}
            }
        }
    }

    async fn route(
        &self,
        caller: Caller,
        stream: ContentId,
        session: Option<&Session>,
    ) -> Option<Route> {
        let (id, request) = match session.map(Session::location) {
            Some(Location::Unknown) => return None,
            Some(Location::Peer(peer, name)) => return Some(Route::Peer(peer, name)),
            Some(Location::Here(id, request)) => (id, request),
            None => (stream, None),
        };
        if let Some(running) = self.inner.streams.find(id, request.as_ref()) {
            let is_own_input = session.is_some() && running.live.input.is_some();
            let may_watch = caller == Caller::Local || is_own_input || running.is_shared();
            return may_watch.then_some(Route::Here(running));
        }
        if caller != Caller::Local {
            return None;
        }
        let producer = self.inspect(move |driver| {
            driver.fabric.followed_node(id).filter(|peer| driver.fabric.has_streams(*peer))
        });
        Some(Route::Peer(producer.await.ok()??, id))
    }
}

/// Carries out an operation on an evaluation. `None` if that has ended.
async fn read(running: &Running, caller: Caller, op: &Op, deadline: Instant) -> Option<Outcome> {
    match op {
        Op::Next(cursor) => {
            let was_shared = running.is_shared();
            let read = timeout_at(deadline, running.live.read(cursor)).await;
            // The tool may have done something meanwhile that keeps its result from being recorded.
            let is_withdrawn = caller != Caller::Local && was_shared && !running.is_shared();
            read.unwrap_or(Some(Outcome::Pending)).filter(|_| !is_withdrawn)
        }
        Op::Fault(fault, count) => {
            running.live.change(|spool| spool.fault = Some((*fault, *count)));
            Some(Outcome::Done)
        }
        Op::Stats => Some(Outcome::Stats(running.stats())),
        _ => Some(Outcome::Metadata(running.metadata(caller))),
    }
}
