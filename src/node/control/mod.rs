//! The control socket: how other processes of the same user talk to a running node.
//!
//! The socket lies in the data directory, and only its owner can open it (module `endpoint`).
//! `protocol` defines the wire format. Other processes use a [`Client`], whose methods mirror those
//! of [`Node`].
//!
//! `calls` makes a `Call`, and [`Client`] sends it; `server` receives it and passes it to
//! `handle_call`. A caller in the node's own process uses `handle_call` directly.

pub(crate) mod calls;
mod client;
mod endpoint;
mod protocol;
mod server;
#[cfg(test)]
mod tests;

use std::io;

use bytes::Bytes;
use futures::SinkExt;
use tokio::io::AsyncWrite;
use tokio::sync::{mpsc, watch};
use tokio_util::codec::FramedWrite;

pub use self::client::{Client, ClientError, ClientPayloadStream};
pub use self::protocol::CallError;
pub(crate) use self::protocol::{Call, Response};
pub(crate) use self::server::ControlServer;
#[cfg(feature = "sim")]
pub(super) use self::server::serve_in_memory;
use super::streams::StreamCall;
use super::{COMMIT, Node};
use crate::eval::Eval;

/// Tracks the connections to a node's control socket.
pub(super) struct Clients {
    pub(super) state: watch::Sender<ClientState>,
    /// Whether the node runs as a daemon, which its clients may stop.
    in_background: bool,
}

/// What a background node watches to decide when to exit.
#[derive(Debug, Clone, Default)]
pub(super) struct ClientState {
    /// The process id of each connection, where the system tells it.
    pub(super) connected: Vec<Option<u32>>,
    /// Whether one of them asks the node to end.
    pub(super) stop_requested: bool,
}

impl Clients {
    pub(super) fn new(in_background: bool) -> Self {
        Self { state: watch::Sender::default(), in_background }
    }

    /// Lists a client until the result is dropped.
    fn track_connection(&self, pid: Option<u32>) -> impl Drop {
        struct ConnectionGuard<'a>(&'a watch::Sender<ClientState>, Option<u32>);
        impl Drop for ConnectionGuard<'_> {
            fn drop(&mut self) {
                self.0.send_modify(|state| {
                    if let Some(index) = state.connected.iter().position(|pid| *pid == self.1) {
                        state.connected.remove(index);
                    }
                });
            }
        }
        self.state.send_modify(|state| state.connected.push(pid));
        ConnectionGuard(&self.state, pid)
    }
}

/// Writes frames as they come, until the queue closes.
async fn write_frames(
    stream: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<Bytes>,
) -> io::Result<()> {
    let mut frames = FramedWrite::new(stream, protocol::codec());
    while let Some(frame) = queue.recv().await {
        frames.send(frame).await?;
    }
    Ok(())
}

/// Dispatches a call to the method of [`Node`] that implements it. [`Call`] documents each one.
///
/// An *answer* is the result of a request to run a program, and `id` is the hash of that request. A
/// *slot* is a wasm program that is registered under a name.
pub(crate) async fn handle_call(node: &Node, call: Call) -> Result<Response, CallError> {
    Ok(match call {
        Call::Status => Response::Status(Box::new(node.status().await)),
        Call::Eval(request) => Response::Answer(Box::new(node.eval(*request).await?)),
        Call::Get(id) => Response::Answer(Box::new(node.get(id).await?)),
        Call::GetOnTerms(id, accept, terms) => {
            Response::Answer(Box::new(node.get_on_terms(id, accept, terms).await?))
        }
        Call::WithdrawReplaced(id) => node.withdraw_replaced(id).await.map(|()| Response::Done)?,
        #[cfg(feature = "bucket")]
        Call::Bucket(call) => Response::Bucket(node.bucket_call(call).await.map_err(unwrapped)?),
        #[cfg(not(feature = "bucket"))]
        Call::Bucket(_) => Response::Bucket(super::bucket_calls::BucketResponse::NoBucket),
        Call::Trust(call) => Response::Trust(node.trust_call(call).await.map_err(unwrapped)?),
        Call::Delay(id, accept) => Response::Delay(node.delay(id, accept).await?),
        Call::Holders(id) => Response::Holders(node.holders(id).await?),
        #[cfg(feature = "gpu")]
        Call::Devices => Response::Devices(Box::new(node.devices().await?)),
        #[cfg(feature = "gpu")]
        Call::DeviceClass(place, accept) => {
            Response::DeviceClass(node.device_class(place, accept).await?)
        }
        #[cfg(not(feature = "gpu"))]
        Call::Devices | Call::DeviceClass(..) => {
            return Err(CallError::NotInThisBuild("gpu".to_owned()));
        }
        #[cfg(feature = "wasm")]
        Call::SetSlot(registration) => {
            let version = change_slots(node, move |it| it.register_slot(&registration)).await?;
            Response::Slot(Box::new((&*version).into()))
        }
        #[cfg(feature = "wasm")]
        Call::RemoveSlot(name) => {
            Response::SlotRemoved(change_slots(node, move |it| it.evict_slot(&name)).await?)
        }
        #[cfg(feature = "wasm")]
        Call::ReconcileSlots(wanted) => {
            Response::Reconciled(change_slots(node, move |it| it.reconcile_slots(&wanted)).await?)
        }
        #[cfg(feature = "wasm")]
        Call::Slots => Response::Slots(node.slots()),
        #[cfg(feature = "wasm")]
        Call::Invoke { slot, kind, args, input } => {
            Response::Answer(Box::new(node.call_slot(&slot, kind, args, input).await?))
        }
        #[cfg(not(feature = "wasm"))]
        Call::SetSlot(_)
        | Call::RemoveSlot(_)
        | Call::ReconcileSlots(_)
        | Call::Slots
        | Call::Invoke { .. } => {
            return Err(CallError::NotInThisBuild("wasm".to_owned()));
        }
        Call::Record(recorded) => {
            let (request, evaluated) = *recorded;
            Response::Recorded(node.record_evaluated(request, evaluated).await?)
        }
        Call::Explain(id) => Response::Explained(Box::new(node.explain(id).await?)),
        Call::Forget(what) => Response::Forgotten(node.forget(what).await?),
        Call::ForgetResults(which) => Response::Forgotten(node.forget_results(which).await?),
        Call::WithdrawExpired(id) => node.withdraw_expired(id).await.map(|()| Response::Done)?,
        Call::Select(selection, limit) => Response::Records(node.select(selection, limit).await?),
        Call::RetractedHereOnly(ids) => Response::Forgotten(node.retracted_here_only(ids).await?),
        Call::Home => Response::Home(node.home().await?),
        Call::Copies => Response::Copies(node.copies().await?),
        Call::Kinds => Response::Kinds(node.kinds().await?),
        Call::Commit => Response::Commit(COMMIT.get().cloned()),
        Call::Clients => Response::Clients(node.inner.clients.state.borrow().connected.clone()),
        Call::Names => Response::Names(node.inspect(|driver| driver.fabric.names()).await?),
        Call::Stream(call) => Response::Stream(node.stream_call(call).await?),
        Call::PlaceTool { session, place, request, terms } => {
            let run = StreamCall::Run { session, place, request, has_input: false };
            Response::Stream(node.stream_call_on_terms(run, terms).await?)
        }
        Call::TakeTool { offer, key } => Response::Taken(node.take_call(offer, key).await?),
        Call::ReleaseJob(session) => {
            node.release_job(session);
            Response::Done
        }
        Call::Activity(call) => Response::Activity(node.activity_call(&call).await?),
        Call::Retract(id, answer) => node.retract(id, answer).await.map(|()| Response::Done)?,
        #[cfg(feature = "net")]
        Call::Invite(role, uses, lifetime) => {
            Response::Invitation(node.invite(role, uses, lifetime).await?.to_string())
        }
        #[cfg(feature = "net")]
        Call::Join(invitation) => node.join(&invitation.parse()?).await.map(|()| Response::Done)?,
        #[cfg(feature = "net")]
        Call::Expel(id_prefix) => Response::Expelled(node.expel(&id_prefix).await?),
        #[cfg(feature = "net")]
        Call::Absent => Response::Absent(node.absent().await?),
        #[cfg(feature = "net")]
        Call::Fleet(call) => Response::Fleet(node.fleet_call(call).await?),
        #[cfg(not(feature = "net"))]
        Call::Invite(..) | Call::Join(_) | Call::Expel(_) | Call::Absent | Call::Fleet(_) => {
            return Err(CallError::NotInThisBuild("net".to_owned()));
        }
    })
}

/// Uses a blocking thread, because a change waits for any registration that is being compiled.
#[cfg(feature = "wasm")]
async fn change_slots<T: Send + 'static, E: Into<CallError> + Send + 'static>(
    node: &Node,
    change: impl FnOnce(Node) -> Result<T, E> + Send + 'static,
) -> Result<T, CallError> {
    let this = node.clone();
    node.run_blocking(move || Ok(change(this))).await?.map_err(Into::into)
}

/// Takes an error of the node out of its wrapper. Clients fail over only on those.
fn unwrapped(error: super::FleetError) -> CallError {
    match error {
        super::FleetError::Node(error) => error.into(),
        error => error.into(),
    }
}
