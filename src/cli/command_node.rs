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

use super::{DataDir, Failure, background};
use crate::error::{EvalError, Refusal};
use crate::eval::{Answer, Eval};
#[cfg(feature = "gpu")]
use crate::evaluator::gpu::Devices;
use crate::id::ContentId;
use crate::node::config::Config;
use crate::node::control::{self, Call, CallError, Client, ClientError, Response};
use crate::node::{Node, NodeBuilder};
use crate::record::Record;
use crate::request::{Engine, Name, Request};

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
pub(super) enum CommandNode {
    /// With `--no-daemon`: a node that was already running. If it exits, the subcommand fails.
    Running(Client),
    /// The default: a node in another process, and its data directory. If it exits during
    /// [`Self::eval`], for example because it is replaced, the request is retried on its successor.
    Background(Client, PathBuf),
    /// With `--no-daemon` and no running node: a node in this process.
    InProcess(Node),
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

/// Asks the node of another process. That may be a program that embeds evalmesh without the
/// feature `wasm`: then this process runs the program, and that node records the answer.
async fn ask(client: &Client, request: Request) -> Result<Answer, ClientError> {
    let answer = client.ask(request.clone()).await;
    let no_wasm = CallError::Eval(Refusal::NoEvaluator(Engine::Wasm).into());
    if !matches!(&answer, Err(ClientError::Call(error)) if *error == no_wasm) {
        return answer;
    }
    // The other node has granted these, or it would have refused the request for that.
    let granted = request.capabilities.iter().cloned();
    let node = granted.fold(Node::builder(), NodeBuilder::grant).start();
    let node = node.map_err(|error| CallError::Eval(EvalError::Failed(error.to_string())))?;
    let answer = node.eval(request.clone()).await.map_err(CallError::Eval)?;
    let must_record = request.options.must_record;
    match client.record(request, answer.reply.clone()).await {
        Err(error) if must_record => Err(error),
        recorded => Ok(Answer { recorded: recorded.is_ok(), ..answer }),
    }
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
            return Ok(Self::Background(client, directory));
        }
        match Client::connect(&directory).await {
            Err(ClientError::NotRunning(_)) => {
                let builder = Node::builder().configured(Config::load(&directory)?);
                let granted = capabilities.iter().cloned();
                Ok(Self::InProcess(granted.fold(builder, NodeBuilder::grant).start()?))
            }
            client => Ok(Self::Running(client?)),
        }
    }

    /// Returns the answer to a request, from a cache or by running its program.
    pub(super) async fn eval(&self, request: Request) -> Result<Answer, Failure> {
        match self {
            Self::Running(client) => Ok(ask(client, request).await?),
            Self::Background(client, directory) => {
                let mut answer = ask(client, request.clone()).await;
                for _ in 0..MAX_RETRIES {
                    if !answer.as_ref().is_err_and(node_exited) {
                        break;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                    answer = ask(&background::connect(directory).await?, request.clone()).await;
                }
                Ok(answer?)
            }
            Self::InProcess(node) => Ok(node.eval(request).await?),
        }
    }

    /// Returns the stored answer to the request with this id. Never runs a program.
    pub(super) async fn get(&self, id: ContentId) -> Result<Answer, Failure> {
        match self {
            Self::Running(client) | Self::Background(client, _) => Ok(client.get(id).await?),
            Self::InProcess(node) => Ok(node.get(id).await?),
        }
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
        match self {
            Self::Running(client) | Self::Background(client, _) => Ok(client.devices().await?),
            Self::InProcess(node) => Ok(node.devices().await?),
        }
    }

    /// Makes any call of the control socket's protocol. An in-process node handles it directly.
    pub(super) async fn call(&self, call: Call) -> Result<Response, Failure> {
        match self {
            Self::Running(client) | Self::Background(client, _) => Ok(client.call(call).await?),
            Self::InProcess(node) => Ok(control::handle_call(node, call).await?),
        }
    }

    /// Shuts an in-process node down, which flushes it to disk. Other nodes keep running.
    pub(super) fn close(self) {
        if let Self::InProcess(node) = self {
            node.shutdown();
        }
    }
}
