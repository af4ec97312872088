//! Sends operations on streams to peers, and answers theirs.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::{POLL_TIME, Streams};
use crate::id::{ContentId, NodeId};
use crate::message::Extension;
use crate::node::{Node, spawn};
use crate::request::Accept;
use crate::stream::protocol::{Caller, Op, Outcome, StreamMessage};
use crate::wire;

impl Node {
    /// Has a member carry out an operation.
    pub(in crate::node) async fn send_operation(
        &self,
        peer: NodeId,
        stream: ContentId,
        op: Op,
    ) -> Outcome {
        struct Sent<'a>(&'a Streams, (NodeId, u64));
        impl Drop for Sent<'_> {
            fn drop(&mut self) {
                self.0.state().sent.remove(&self.1);
            }
        }
        let (streams, (sender, outcome)) = (&self.inner.streams, oneshot::channel());
        let number = streams.fresh_number();
        streams.state().sent.insert((peer, number), sender);
        let _sent = Sent(streams, (peer, number));
        if let Err(outcome) = self.send(peer, StreamMessage::Op(number, stream, op)).await {
            return outcome;
        }
        let outcome = timeout(POLL_TIME + RESPONSE_TIME, outcome).await;
        outcome.ok().and_then(Result::ok).unwrap_or(Outcome::Lost)
    }

    async fn send(&self, peer: NodeId, message: StreamMessage) -> Result<(), Outcome> {
        // A peer that has sent an operation understands its outcome, and may be a reader.
        let is_response = matches!(message, StreamMessage::Outcome(..));
        let frame = wire::encode_extension(&Extension::Stream(message));
        let frame = frame.map_err(|error| Outcome::Failed(error.to_string()))?;
        let is_sent = self.inspect(move |driver| {
            let is_bulk = frame.len() > MAX_SMALL_FRAME;
            (is_response || driver.fabric.has_streams(peer))
                && driver.effects.try_send(peer, frame, is_bulk).is_ok()
        });
        if is_sent.await == Ok(true) { Ok(()) } else { Err(Outcome::Lost) }
    }

    /// Handles a peer's message. Never blocks.
    pub(in crate::node) fn on_stream_message(&self, from: Caller, message: StreamMessage) {
        let (Caller::Member(peer) | Caller::Reader(peer)) = from else { return };
        match message {
            StreamMessage::Outcome(number, outcome) => {
                if let Some(sender) = self.inner.streams.state().sent.remove(&(peer, number)) {
                    drop(sender.send(outcome));
                }
            }
            StreamMessage::Op(number, stream, op) => {
                // Without a response the peer tries again.
                let new = || Arc::new(Semaphore::new(MAX_SERVED));
                let serving =
                    Arc::clone(self.inner.streams.state().serving.entry(peer).or_insert_with(new));
                let Ok(permit) = serving.try_acquire_owned() else { return };
                let node = self.clone();
                spawn(&self.inner.runtime, async move {
                    let outcome = node.serve(from, stream, &Accept::Members, op).await;
                    drop(node.send(peer, StreamMessage::Outcome(number, outcome)).await);
                    drop(permit);
                });
            }
        }
    }
}

impl Streams {
    /// Ends the waits for a peer that is gone.
    pub(in crate::node) fn fail_operations_on(&self, peer: NodeId) {
        let mut state = self.state();
        state.sent.retain(|(to, _), _| *to != peer);
        state.serving.remove(&peer);
    }
}

/// For each peer. Each is a task that ends within [`POLL_TIME`].
const MAX_SERVED: usize = 512;
/// How long a peer may take, beyond the time that an operation waits there.
const RESPONSE_TIME: Duration = Duration::from_secs(3);
/// A larger frame may use the connection for bulk data, so that it delays no heartbeat.
const MAX_SMALL_FRAME: usize = 32 * 1024;
