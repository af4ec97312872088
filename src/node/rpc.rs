//! Calls between nodes, outside the fabric: about streams, placement and a node's counts.
//!
//! This module numbers the calls, matches their responses, bounds those of each peer, and passes
//! each to the module that it is about. On the wire, every call is an [`Op`] on a named stream,
//! because streams had such calls first.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::limits::POLL_TIME;
use super::{Node, spawn, unix_micros};
use crate::id::{ContentId, NodeId};
use crate::message::Extension;
use crate::placement::{CallTerms, Offer};
use crate::request::Accept;
use crate::stream::protocol::{Caller, Op, Outcome, StreamMessage, ToolOp};
use crate::wire;

/// What one node asks of another.
#[derive(Clone)]
pub(super) enum PeerOp {
    Plain(Op),
    Tool(ToolOp),
}

impl From<Op> for PeerOp {
    fn from(op: Op) -> Self {
        Self::Plain(op)
    }
}

/// The calls that are under way, in both directions.
pub(super) struct PeerCalls(Mutex<State>);

struct State {
    last_number: u64,
    /// The calls that were sent, by peer and number.
    sent: BTreeMap<(NodeId, u64), oneshot::Sender<Outcome>>,
    /// Bounds the calls that are being carried out for each connected peer.
    serving: BTreeMap<NodeId, Arc<Semaphore>>,
}

impl PeerCalls {
    pub(super) fn new() -> Self {
        // A response from before a restart must match no call.
        let last_number = unix_micros();
        Self(Mutex::new(State { last_number, sent: BTreeMap::new(), serving: BTreeMap::new() }))
    }

    /// Ends the waits for a peer that is gone.
    pub(super) fn fail_calls_to(&self, peer: NodeId) {
        let mut state = self.state();
        state.sent.retain(|(to, _), _| *to != peer);
        state.serving.remove(&peer);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Node {
    /// What a member does for others. `None` if it does not say.
    pub(super) async fn ask_offer(&self, peer: NodeId) -> Option<Offer> {
        match self.call_peer(peer, no_stream(), Op::Offer).await {
            Outcome::Offer(offer) => Some(offer),
            _ => None,
        }
    }

    /// A member's health and counts, as JSON. `None` if it does not say.
    pub(super) async fn ask_summary_json(&self, peer: NodeId) -> Option<Bytes> {
        match self.call_peer(peer, no_stream(), Op::Summary).await {
            Outcome::Bytes(json) => Some(json),
            _ => None,
        }
    }

    /// Has a member carry out an operation on the stream or session of this name.
    pub(super) async fn call_peer(
        &self,
        peer: NodeId,
        name: ContentId,
        op: impl Into<PeerOp>,
    ) -> Outcome {
        struct Sent<'a>(&'a PeerCalls, (NodeId, u64));
        impl Drop for Sent<'_> {
            fn drop(&mut self) {
                self.0.state().sent.remove(&self.1);
            }
        }
        let calls = &self.inner.peer_calls;
        let (sender, outcome) = oneshot::channel();
        let number = {
            let mut state = calls.state();
            let number = state.last_number + 1;
            state.last_number = number;
            state.sent.insert((peer, number), sender);
            number
        };
        let _sent = Sent(calls, (peer, number));
        let message = match op.into() {
            PeerOp::Plain(op) => StreamMessage::Op(number, name, op),
            PeerOp::Tool(op) => StreamMessage::ToolOp(number, name, op),
        };
        if let Err(outcome) = self.send(peer, message).await {
            return outcome;
        }
        let outcome = timeout(POLL_TIME + RESPONSE_TIME, outcome).await;
        outcome.ok().and_then(Result::ok).unwrap_or(Outcome::Lost)
    }

    /// As [`Self::call_peer`], but bridges a short break of the link. The peer may get the
    /// operation more than once.
    pub(super) async fn call_peer_patiently(
        &self,
        peer: NodeId,
        name: ContentId,
        op: PeerOp,
    ) -> Outcome {
        let deadline = Instant::now() + POLL_TIME + BRIDGED_BREAK;
        loop {
            let outcome = self.call_peer(peer, name, op.clone()).await;
            if outcome != Outcome::Lost || Instant::now() >= deadline {
                return outcome;
            }
            sleep(RETRY_INTERVAL).await;
            let is_worth_it =
                self.inspect(move |it| it.fabric.is_worth_calling(it.clock.now(), peer));
            if is_worth_it.await != Ok(true) {
                return outcome;
            }
        }
    }

    /// Handles a peer's call or response. Never blocks.
    pub(super) fn on_peer_call(&self, from: Caller, message: StreamMessage) {
        let (Caller::Member(peer) | Caller::Reader(peer)) = from else { return };
        let mut state = self.inner.peer_calls.state();
        let (number, name, op) = match message {
            StreamMessage::Outcome(number, outcome) => {
                if let Some(sender) = state.sent.remove(&(peer, number)) {
                    drop(sender.send(outcome));
                }
                return;
            }
            StreamMessage::Op(number, name, op) => (number, name, PeerOp::Plain(op)),
            StreamMessage::ToolOp(number, name, op) => (number, name, PeerOp::Tool(op)),
        };
        let new = || Arc::new(Semaphore::new(MAX_SERVED));
        let serving = Arc::clone(state.serving.entry(peer).or_insert_with(new));
        drop(state);
        // Without a response the peer tries again.
        let Ok(permit) = serving.try_acquire_owned() else { return };
        let node = self.clone();
        spawn(&self.inner.runtime, async move {
            let outcome = node.serve_peer(from, peer, name, op).await;
            drop(node.send(peer, StreamMessage::Outcome(number, outcome)).await);
            drop(permit);
        });
    }

    async fn serve_peer(&self, from: Caller, peer: NodeId, name: ContentId, op: PeerOp) -> Outcome {
        let (op, terms) = match op {
            PeerOp::Plain(op) => (op, CallTerms::default()),
            PeerOp::Tool(ToolOp::Open(request, terms)) => (Op::Open(request, false), terms),
            PeerOp::Tool(ToolOp::Wait(waiting)) => {
                return self.wait_for_call(from, name, waiting).await;
            }
        };
        if !op.is_allowed(from, &self.inner.placement.capabilities) {
            return Outcome::Refused(op.capability());
        }
        match op {
            Op::Offer => Outcome::Offer(self.own_offer().await),
            Op::Summary => self.summary_for_peer().await,
            Op::Open(request, has_input) => {
                self.open_for_peer(peer, name, (*request).into(), has_input, terms).await
            }
            Op::Read(blob, offset) => match self.inner.streams.lent(name, from, blob) {
                Some(payload) => self.read_lent(payload, offset).await,
                None => Outcome::Unknown,
            },
            op => self.serve(from, name, &Accept::Members, op).await,
        }
    }

    #[expect(clippy::result_large_err, reason = "callers pass the outcome on as it is")]
    async fn send(&self, peer: NodeId, message: StreamMessage) -> Result<(), Outcome> {
        // A peer that has sent an operation understands its outcome, and may be a reader.
        let is_response = matches!(message, StreamMessage::Outcome(..));
        let encode = |message| wire::encode_extension(&Extension::Stream(message));
        let failed = |error: wire::WireError| Outcome::Failed(error.to_string());
        let for_older_peer = message.for_older_peer().map(encode).transpose().map_err(failed)?;
        let frame = encode(message).map_err(failed)?;
        let is_sent = self.inspect(move |driver| {
            let frame =
                for_older_peer.filter(|_| !driver.fabric.has_sharing(peer)).unwrap_or(frame);
            let is_bulk = frame.len() > MAX_SMALL_FRAME;
            (is_response || driver.fabric.has_streams(peer))
                && driver.effects.try_send(peer, frame, is_bulk).is_ok()
        });
        if is_sent.await == Ok(true) { Ok(()) } else { Err(Outcome::Lost) }
    }
}

/// What stands for the name of a stream in a call that is about none.
pub(super) fn no_stream() -> ContentId {
    ContentId::of(b"")
}

/// For each peer. Each is a task that ends within [`POLL_TIME`].
const MAX_SERVED: usize = 512;
/// How long a peer may take, beyond the time that an operation waits there.
const RESPONSE_TIME: Duration = Duration::from_secs(3);
/// As long as a paid call waits for a member. The peer keeps an idle session for longer.
const BRIDGED_BREAK: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A larger frame may use the connection for bulk data, so that it delays no heartbeat.
const MAX_SMALL_FRAME: usize = 32 * 1024;
