//! The node that a command asks: the one that runs on the data directory. If there is none, a node
//! is started in the background, or with `--no-daemon` in the process of the command.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use super::{DataDir, Failure, background};
use crate::error::EvalError;
use crate::eval::{Answer, Eval};
#[cfg(feature = "gpu")]
use crate::evaluator::gpu::Devices;
use crate::id::ContentId;
use crate::node::control::{self, Call, CallError, Client, ClientError, Response};
use crate::node::{Node, NodeBuilder};
use crate::record::Record;
use crate::request::{Name, Request};

#[derive(Debug, clap::Args)]
pub(super) struct NodeArgs {
    #[command(flatten)]
    pub(super) data: DataDir,
    /// If no node runs, do not start one in the background: this process answers alone, from the
    /// data directory and by itself.
    #[arg(long, env = "EVALMESH_NO_DAEMON", value_parser = clap::builder::FalseyValueParser::new())]
    no_daemon: bool,
}

impl NodeArgs {
    /// Whether a node is started in the background if none runs.
    pub(super) fn starts_one(&self) -> bool {
        !self.no_daemon && background::IS_POSSIBLE
    }
}

/// See the module's documentation.
pub(super) enum CommandNode {
    /// The node that runs on the data directory. If it ends, the command fails.
    Running(Client),
    /// A node on this data directory. If it ends before it answers, for example because another one
    /// is started by hand, the next node is asked.
    Background(Client, PathBuf),
    /// A node in this process.
    Own(Node),
}

/// How many further nodes are asked if a background node ends before it answers.
const TRIES: u32 = 100;
/// How long to wait before the next node is asked.
const STEP: Duration = Duration::from_millis(50);

/// Whether a node has ended before it answered.
fn has_ended(error: &ClientError) -> bool {
    let closed = CallError::Eval(EvalError::Closed);
    matches!(error, ClientError::Broken { .. })
        || matches!(error, ClientError::Call(error) if *error == closed)
}

impl CommandNode {
    /// Finds the node, or starts one. A node in this process grants these capabilities to programs.
    pub(super) async fn find(
        args: &NodeArgs,
        capabilities: &BTreeSet<Name>,
    ) -> Result<Self, Failure> {
        let directory = args.data.resolve()?;
        if args.starts_one() {
            let client = background::connect(&directory).await?;
            return Ok(Self::Background(client, directory));
        }
        match Client::connect(&directory).await {
            Err(ClientError::NotRunning(_)) => {
                let builder = Node::builder().data_dir(directory);
                let granted = capabilities.iter().cloned();
                Ok(Self::Own(granted.fold(builder, NodeBuilder::grant).start()?))
            }
            client => Ok(Self::Running(client?)),
        }
    }

    pub(super) async fn eval(&self, request: Request) -> Result<Answer, Failure> {
        match self {
            Self::Running(client) => Ok(client.ask(request).await?),
            Self::Background(client, directory) => {
                let mut answer = client.ask(request.clone()).await;
                for _ in 0..TRIES {
                    if !answer.as_ref().is_err_and(has_ended) {
                        break;
                    }
                    tokio::time::sleep(STEP).await;
                    answer = background::connect(directory).await?.ask(request.clone()).await;
                }
                Ok(answer?)
            }
            Self::Own(node) => Ok(node.eval(request).await?),
        }
    }

    pub(super) async fn get(&self, id: ContentId) -> Result<Answer, Failure> {
        match self {
            Self::Running(client) | Self::Background(client, _) => Ok(client.get(id).await?),
            Self::Own(node) => Ok(node.get(id).await?),
        }
    }

    pub(super) async fn explain(&self, id: ContentId) -> Result<Record, Failure> {
        match self.call(Call::Explain(id)).await? {
            Response::Explained(record) => Ok(*record),
            other => Err(Failure::unexpected(&other)),
        }
    }

    #[cfg(feature = "gpu")]
    pub(super) async fn devices(&self) -> Result<Devices, Failure> {
        match self {
            Self::Running(client) | Self::Background(client, _) => Ok(client.devices().await?),
            Self::Own(node) => Ok(node.devices().await?),
        }
    }

    pub(super) async fn call(&self, call: Call) -> Result<Response, Failure> {
        match self {
            Self::Running(client) | Self::Background(client, _) => Ok(client.call(call).await?),
            Self::Own(node) => Ok(control::handle_call(node, call).await?),
        }
    }

    /// Ends the node if it is in this process. Then everything is on disk.
    pub(super) fn end(self) {
        if let Self::Own(node) = self {
            node.shutdown();
        }
    }
}
