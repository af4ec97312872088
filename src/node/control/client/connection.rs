//! Multiplexes concurrent calls over one connection to a node's control socket, through which
//! local processes such as the CLI talk to a running node.
//!
//! Every frame carries the number of its call. One task writes queued frames, and routes incoming
//! ones to a channel for each call. The node sends at most [`DATA_WINDOW`] `Data` messages of a
//! call before the client acknowledges one, so a slow caller never blocks the others.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::StreamExt;
use tokio::io::ReadHalf;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_util::codec::FramedRead;

use super::error::{ClientError, broken};
use crate::node::control::endpoint::Stream;
use crate::node::control::protocol::{self, CallError, DATA_WINDOW, ToClient, ToNode};
use crate::node::control::write_frames;
use crate::request::AnswerFrom;

/// What all calls of a client share.
pub(super) struct Connection {
    /// The node's data directory, which identifies the node in errors.
    pub(super) data_dir: PathBuf,
    /// Frames to the node. There is room for two frames of each call: one that it sends, and its
    /// cancellation.
    outgoing: mpsc::Sender<Bytes>,
    /// Where messages about each call go, by call number.
    calls: Mutex<BTreeMap<u32, mpsc::Sender<ToClient>>>,
    next_number: AtomicU32,
    /// Limits the calls in flight.
    permits: Arc<Semaphore>,
    /// Limits those among them that may become claims. A claim lasts while its tool runs, so some
    /// room must be left for the calls that the tool makes.
    claim_permits: Arc<Semaphore>,
}

impl Connection {
    /// Spawns the task that reads and writes `stream`. Dropping the `JoinSet` aborts it.
    pub(super) fn spawn(
        data_dir: PathBuf,
        stream: Box<dyn Stream>,
        max_calls: usize,
    ) -> (Arc<Self>, JoinSet<()>) {
        let (read, write) = tokio::io::split(stream);
        let (outgoing, queue) = mpsc::channel(2 * max_calls);
        let connection = Arc::new(Connection {
            data_dir,
            outgoing,
            calls: Mutex::default(),
            next_number: AtomicU32::new(0),
            permits: Arc::new(Semaphore::new(max_calls)),
            claim_permits: Arc::new(Semaphore::new(max_calls - max_calls / 8)),
        });
        let shared = Arc::clone(&connection);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let ended = tokio::select! {
                biased;
                ended = write_frames(write, queue) => ended,
                ended = shared.read(read) => ended,
            };
            tracing::debug!(?ended, "the connection to the node ended");
            // The queue is closed by now, so no call can begin after this.
            shared.calls().clear();
        });
        (connection, task)
    }

    /// Begins a call. Waits while too many are in flight.
    pub(super) async fn start(
        self: &Arc<Self>,
        first_message: &ToNode,
    ) -> Result<RunningCall, ClientError> {
        let connection = Arc::clone(self);
        let mut claim_permit = None;
        if may_become_claim(first_message) {
            let permit = Arc::clone(&connection.claim_permits).acquire_owned().await;
            claim_permit = Some(permit.map_err(|_| connection.closed())?);
        }
        let permit = Arc::clone(&connection.permits).acquire_owned().await;
        let permit = permit.map_err(|_| connection.closed())?;
        let cancel = connection.outgoing.clone().reserve_owned().await;
        let cancel = Some(cancel.map_err(|_| connection.closed())?);
        let number = connection.next_number.fetch_add(1, Ordering::Relaxed);
        // Room for a full window of `Data`, and for the `End` of the call.
        let (sender, messages) = mpsc::channel(DATA_WINDOW + 1);
        connection.calls().insert(number, sender);
        let running = RunningCall {
            connection,
            number,
            messages,
            cancel,
            _permit: permit,
            _claim_permit: claim_permit,
        };
        running.send(first_message).await?;
        Ok(running)
    }

    fn calls(&self) -> MutexGuard<'_, BTreeMap<u32, mpsc::Sender<ToClient>>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn closed(&self) -> ClientError {
        broken(&self.data_dir, io::Error::new(io::ErrorKind::ConnectionReset, "the node closed it"))
    }

    /// Passes messages on to their calls until the node closes the connection.
    async fn read(&self, stream: ReadHalf<Box<dyn Stream>>) -> io::Result<()> {
        let mut frames = FramedRead::new(stream, protocol::codec());
        while let Some(frame) = frames.next().await {
            let (number, message) = protocol::decode(&frame?)?;
            let call = self.calls().get(&number).cloned();
            // A cancelled call is not there any more. Any other has room for all that the node may
            // send.
            if let Some(call) = call {
                let _ = call.try_send(message);
            }
        }
        Ok(())
    }
}

/// The holder of a claim makes lookups, which must not wait for a claim to end.
fn may_become_claim(message: &ToNode) -> bool {
    match message {
        ToNode::EvalBy(_) => true,
        ToNode::EvalOnTerms(request, _) => request.options.answer_from != AnswerFrom::HeldOnly,
        _ => false,
    }
}

/// A call in flight. Dropping it cancels the call.
pub(super) struct RunningCall {
    connection: Arc<Connection>,
    number: u32,
    messages: mpsc::Receiver<ToClient>,
    /// A reserved queue slot for the frame that cancels the call. `None` after the end of the call.
    cancel: Option<mpsc::OwnedPermit<Bytes>>,
    /// Counts it among the calls in flight.
    _permit: OwnedSemaphorePermit,
    _claim_permit: Option<OwnedSemaphorePermit>,
}

impl RunningCall {
    /// The next message from the node about this call. Acknowledges `Data`.
    pub(super) async fn next(&mut self) -> Result<ToClient, ClientError> {
        let message = self.messages.recv().await.ok_or_else(|| self.connection.closed())?;
        match message {
            ToClient::Data(_) => self.send(&ToNode::Ack).await?,
            // Left to the caller: the node confirms `Data` that we sent, or has no answer for a
            // tool of this process and asks us to run it.
            ToClient::Ack | ToClient::Evaluate => {}
            ToClient::End(_) => self.cancel = None,
        }
        Ok(message)
    }

    pub(super) async fn send(&self, message: &ToNode) -> Result<(), ClientError> {
        let frame = protocol::encode(self.number, message).map_err(CallError::Eval)?;
        self.connection.outgoing.send(frame).await.map_err(|_| self.connection.closed())
    }
}

impl Drop for RunningCall {
    fn drop(&mut self) {
        self.connection.calls().remove(&self.number);
        if let (Some(cancel), Ok(frame)) =
            (self.cancel.take(), protocol::encode(self.number, &ToNode::Cancel))
        {
            cancel.send(frame);
        }
    }
}
