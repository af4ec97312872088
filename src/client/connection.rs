//! [`Connection`]: a node of this process or of another one, behind one interface.
//!
//! Most operations are a [`Call`] of the control socket, which a node of this process handles
//! directly. Those with a method of their own are frequent, or more than one message.

use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;

#[cfg(all(unix, feature = "cli"))]
use super::directory::{self, Directory};
use crate::error::EvalError;
use crate::eval::{Answer, Eval};
use crate::evaluator::Done;
use crate::id::ContentId;
use crate::node::Node;
use crate::node::Pending;
use crate::node::control;
use crate::node::control::{Call, CallError, Client, ClientError, Response};
use crate::reply::BlobRef;
use crate::request::{Request, Terms};

/// Where a node runs. When it has ended, operations fail.
#[derive(Clone)]
pub(crate) enum Connection {
    InProcess(Node),
    OtherProcess(Arc<Client>),
    #[cfg(all(unix, feature = "cli"))]
    Directory(Arc<Directory>),
}

impl From<Client> for Connection {
    fn from(client: Client) -> Self {
        Self::OtherProcess(Arc::new(client))
    }
}

impl Connection {
    /// The node, if it runs in this process.
    pub(crate) fn local(&self) -> Option<&Node> {
        match self {
            Self::InProcess(node) => Some(node),
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(_) => None,
            Self::OtherProcess(_) => None,
        }
    }

    /// How many calls may be in flight before further ones queue.
    pub(crate) fn max_calls(&self) -> usize {
        match self {
            Self::InProcess(_) => usize::MAX,
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(_) => usize::MAX,
            Self::OtherProcess(client) => client.max_calls(),
        }
    }

    pub(crate) async fn call(&self, call: Call) -> Result<Response, ClientError> {
        match self {
            // Boxed, or the future of each caller would have room for all calls.
            Self::InProcess(node) => Ok(Box::pin(control::handle_call(node, call)).await?),
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(directory) => Ok(directory.call(call).map_err(CallError::Eval)?),
            Self::OtherProcess(client) => client.send(call).await,
        }
    }

    /// As [`Node::get`].
    pub(crate) async fn get(&self, id: ContentId) -> Result<Answer, ClientError> {
        match self {
            Self::InProcess(node) => Ok(node.get(id).await.map_err(CallError::Eval)?),
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(directory) => Ok(directory.get(id).map_err(CallError::Eval)?),
            Self::OtherProcess(client) => client.get(id).await,
        }
    }

    /// As [`Eval::eval`]. `runtime` serves callers that have none.
    pub(crate) async fn eval(
        &self,
        request: Request,
        runtime: impl FnOnce() -> Handle,
    ) -> Result<Answer, ClientError> {
        match self {
            Self::InProcess(node) => Ok(node.eval(request).await.map_err(CallError::Eval)?),
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(directory) => {
                let id = request.id().map_err(EvalError::from);
                Ok(id.and_then(|id| directory.get(id)).map_err(CallError::Eval)?)
            }
            Self::OtherProcess(client) if Handle::try_current().is_ok() => {
                Box::pin(ask(client, request)).await
            }
            Self::OtherProcess(client) => {
                let client = Arc::clone(client);
                let asking = Pending::spawn(&runtime(), async move { ask(&client, request).await });
                asking.await.map_err(CallError::Eval)?
            }
        }
    }

    /// As [`Node::eval_by`].
    pub(crate) async fn eval_by(
        &self,
        request: Request,
        terms: Terms,
        run: impl FnOnce(Bytes, Done) + Send + 'static,
        runtime: impl FnOnce() -> Handle,
    ) -> Result<Answer, EvalError> {
        match self {
            Self::InProcess(node) => node.eval_by(request, terms, run).await,
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(directory) => {
                let directory = Arc::clone(directory);
                let asking = async move { directory.eval_by(request, run).await };
                Pending::spawn(&runtime(), asking).await?
            }
            Self::OtherProcess(client) => {
                let client = Arc::clone(client);
                let asking = async move { Box::pin(client.eval_by(request, terms, run)).await };
                Pending::spawn(&runtime(), asking).await?
            }
        }
    }

    /// As [`Node::write_payload`].
    pub(crate) async fn write_payload(
        &self,
        payload: impl AsyncRead + Unpin + Send,
    ) -> Result<BlobRef, EvalError> {
        match self {
            Self::InProcess(node) => node.write_payload(payload).await,
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(_) => Err(directory::unsupported()),
            Self::OtherProcess(client) => Ok(client.write_payload(payload).await?),
        }
    }

    /// Copies a payload that the node holds into `to`.
    pub(crate) async fn copy_payload(
        &self,
        blob: BlobRef,
        mut to: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), EvalError> {
        let failed = |error| EvalError::Failed(format!("cannot write the payload: {error}"));
        match self {
            Self::InProcess(node) => {
                let mut pieces = node.read_payload(blob);
                while let Some(piece) = pieces.next().await? {
                    to.write_all(&piece).await.map_err(failed)?;
                }
            }
            #[cfg(all(unix, feature = "cli"))]
            Self::Directory(_) => return Err(directory::unsupported()),
            Self::OtherProcess(client) => {
                let mut pieces = client.read_payload(blob).await?;
                while let Some(piece) = pieces.next().await? {
                    to.write_all(&piece).await.map_err(failed)?;
                }
            }
        }
        to.flush().await.map_err(failed)
    }
}

/// Asks the node of another process.
async fn ask(client: &Client, request: Request) -> Result<Answer, ClientError> {
    #[cfg(feature = "wasm")]
    return crate::node::wasm_in_client::ask(client, request).await;
    #[cfg(not(feature = "wasm"))]
    client.ask(request).await
}
