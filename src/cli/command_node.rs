//! Finds or starts the node to which a subcommand sends its requests.
//!
//! If a node runs on the data directory, the subcommand connects to its control socket. Otherwise
//! it starts one in the background, or with `--no-daemon` inside its own process.
//! Platforms that do not support background nodes behave as with `--no-daemon`.
//!
//! A *request* is a program with its inputs, and its *answer* is the result of running it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use tokio::runtime::Handle;

use super::{DataDir, Failure, background};
use crate::client::Connection;
use crate::client::stream_reader::Site;
use crate::error::EvalError;
use crate::eval::Answer;
#[cfg(feature = "gpu")]
use crate::evaluator::gpu::Devices;
use crate::id::{ContentId, NodeId};
use crate::node::config::Config;
use crate::node::control::{Call, CallError, Client, ClientError, Response};
use crate::node::{Node, NodeBuilder};
use crate::record::Record;
use crate::reply::BlobRef;
use crate::request::{Name, Request};

#[derive(Debug, clap::Args)]
pub(super) struct NodeArgs {
    #[command(flatten)]
    pub(super) data: DataDir,
    /// If no node is running, do not start one in the background: use the data directory directly,
    /// without peers.
    #[arg(long, env = "EVALMESH_NO_DAEMON", value_parser = clap::builder::FalseyValueParser::new())]
    no_daemon: bool,
}

impl NodeArgs {
    /// Whether a node is started in the background if none runs.
    pub(super) fn may_start_daemon(&self) -> bool {
        !self.no_daemon && background::IS_SUPPORTED
    }
}

/// The node that a subcommand uses.
pub(super) struct CommandNode {
    connection: Connection,
    /// The data directory of a background node. If that node exits during [`Self::eval`], for
    /// example because it is replaced, the request is retried on its successor. `None` with
    /// `--no-daemon`: then the subcommand fails.
    background: Option<PathBuf>,
}

impl From<Connection> for CommandNode {
    fn from(connection: Connection) -> Self {
        Self { connection, background: None }
    }
}

/// How many times an evaluation is retried because the node exited.
const MAX_RETRIES: u32 = 100;
/// The delay before each retry.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Whether `error` means that the node exited before it responded.
fn node_exited(error: &ClientError) -> bool {
    let closed = CallError::Eval(EvalError::Closed);
    matches!(error, ClientError::Broken { .. })
        || matches!(error, ClientError::Call(error) if *error == closed)
}

impl CommandNode {
    /// Finds the node, or starts one. `capabilities` are permissions for programs, such as making
    /// nested requests. They are granted only if the node is started in this process.
    pub(super) async fn find(
        args: &NodeArgs,
        capabilities: &BTreeSet<Name>,
    ) -> Result<Self, Failure> {
        let directory = args.data.resolve()?;
        if args.may_start_daemon() {
            let client = background::connect(&directory).await?;
            return Ok(Self { connection: client.into(), background: Some(directory) });
        }
        match Client::connect(&directory).await {
            Err(ClientError::NotRunning(_)) => {
                let builder = Node::builder().configured(Config::load(&directory)?);
                let granted = capabilities.iter().cloned();
                Ok(Connection::InProcess(granted.fold(builder, NodeBuilder::grant).start()?).into())
            }
            client => Ok(Connection::from(client?).into()),
        }
    }

    /// Returns the answer to a request, from a cache or by running its program.
    pub(super) async fn eval(&self, request: Request) -> Result<Answer, Failure> {
        let mut answer = self.connection.eval(request.clone(), Handle::current).await;
        let Some(directory) = &self.background else { return Ok(answer?) };
        for _ in 0..MAX_RETRIES {
            if !answer.as_ref().is_err_and(node_exited) {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            let successor = Connection::from(background::connect(directory).await?);
            answer = successor.eval(request.clone(), Handle::current).await;
        }
        Ok(answer?)
    }

    /// Returns the stored answer to the request with this id. Never runs a program.
    pub(super) async fn get(&self, id: ContentId) -> Result<Answer, Failure> {
        Ok(self.connection.get(id).await?)
    }

    /// Returns the record of an answer: who produced it, when, and from what.
    pub(super) async fn explain(&self, id: ContentId) -> Result<Record, Failure> {
        match self.call(Call::Explain(id)).await? {
            Response::Explained(record) => Ok(*record),
            other => Err(Failure::unexpected(&other)),
        }
    }

    /// Lists the node's GPUs.
    #[cfg(feature = "gpu")]
    pub(super) async fn devices(&self) -> Result<Devices, Failure> {
        match self.call(Call::Devices).await? {
            Response::Devices(devices) => Ok(*devices),
            other => Err(Failure::unexpected(&other)),
        }
    }

    /// Makes any call of the control socket's protocol.
    pub(super) async fn call(&self, call: Call) -> Result<Response, Failure> {
        Ok(self.connection.call(call).await?)
    }

    pub(super) fn is_in_process(&self) -> bool {
        self.connection.local().is_some()
    }

    pub(super) async fn id(&self) -> Result<NodeId, Failure> {
        match self.call(Call::Status).await? {
            Response::Status(status) => Ok(status.node),
            other => Err(Failure::unexpected(&other)),
        }
    }

    /// Stores bytes, so that requests can refer to them.
    pub(super) async fn write_payload(&self, bytes: &[u8]) -> Result<BlobRef, EvalError> {
        self.connection.write_payload(bytes).await
    }

    /// How streams reach the node.
    pub(super) fn site(&self) -> Site {
        let connection = self.connection.clone();
        Site::new(Handle::current(), move |call| {
            let connection = connection.clone();
            async move { Ok(connection.call(call).await?) }
        })
    }

    /// Shuts an in-process node down, which flushes it to disk. Other nodes keep running.
    pub(super) fn close(self) {
        if let Connection::InProcess(node) = self.connection {
            node.shutdown();
        }
    }
}
