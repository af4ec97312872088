//! Finds or starts the node to which a subcommand sends its requests.
//!
//! If a node runs on the data directory, the subcommand connects to its control socket. Otherwise
//! it starts one in the background, or with `--no-daemon` inside its own process.
//! Platforms that do not support background nodes behave as with `--no-daemon`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::FutureExt;
use tokio::runtime::Handle;

use super::background::{self, MAX_RESTARTS};
use super::{DataDir, Failure};
use crate::client::{Connection, Host, Reconnect};
use crate::node::config::Config;
use crate::node::control::{Client, ClientError};
use crate::node::{Node, NodeBuilder};
use crate::request::Name;

#[derive(Debug, clap::Args)]
pub(super) struct NodeArgs {
    #[command(flatten)]
    pub(super) data: DataDir,
    /// If no node is running, do not start one in the background: use the data directory directly,
    /// without peers. Native commands then run uncached.
    #[arg(long, env = "EVALMESH_NO_DAEMON", value_parser = clap::builder::FalseyValueParser::new())]
    no_daemon: bool,
}

impl NodeArgs {
    /// Whether a node is started in the background if none runs.
    pub(super) fn may_start_daemon(&self) -> bool {
        !self.no_daemon && background::IS_SUPPORTED
    }

    /// Connects to the node, which is started in the background if that is allowed. If it ends, as
    /// with `evalmesh stop` or an upgrade, the work goes on with a node that is found in the same
    /// way.
    pub(super) async fn connect(&self) -> Result<Host, Failure> {
        let directory = self.directory_for_use()?;
        let client = connect(&directory, self.may_start_daemon()).await?;
        Ok(self.with_failover(&directory, client))
    }

    /// As [`Self::connect`], but with `--no-daemon` a missing node is started in this process. Only
    /// such a node is granted the `capabilities`: permissions for programs, such as making nested
    /// requests. The caller must close the result.
    pub(super) async fn open(&self, capabilities: &BTreeSet<Name>) -> Result<Host, Failure> {
        if self.may_start_daemon() {
            return self.connect().await;
        }
        let directory = self.directory_for_use()?;
        match Client::connect(&directory).await {
            Err(ClientError::NotRunning(_)) => {
                let builder = Node::builder().configured(Config::load(&directory)?);
                let granted = capabilities.iter().cloned();
                Ok(granted.fold(builder, NodeBuilder::grant).start()?.into())
            }
            client => {
                let client = client?;
                client.check_bucket(&directory).await?;
                Ok(self.with_failover(&directory, client))
            }
        }
    }

    /// As [`Node::open`], which tools need, but a node in the background is preferred to one in
    /// this process. The caller must close the result.
    pub(super) async fn open_for_tools(&self) -> Result<Host, Failure> {
        let directory = self.directory_for_use()?;
        if !self.may_start_daemon() {
            return Ok(Node::open(directory).await?);
        }
        let client = background::connect(&directory).await?;
        let reconnect = self.reconnect(&directory);
        Ok(Host::opened(directory, reconnect, client.into())?)
    }

    /// See [`background::promise_to_restart`]. `None` if this process starts no node.
    #[cfg(unix)]
    pub(super) fn promise_to_restart(&self, directory: &Path) -> Option<std::fs::File> {
        self.may_start_daemon().then(|| background::promise_to_restart(directory)).flatten()
    }

    /// Its answers are no declared input of a command around this process.
    fn directory_for_use(&self) -> Result<PathBuf, Failure> {
        #[cfg(unix)]
        crate::commands::nested::mark_use_of_node();
        self.data.resolve()
    }

    fn with_failover(&self, directory: &Path, client: Client) -> Host {
        Host::new(Handle::current(), None, Some(self.reconnect(directory)), client.into())
    }

    fn reconnect(&self, directory: &Path) -> Reconnect {
        let (directory, may_start) = (directory.to_owned(), self.may_start_daemon());
        let ended_nodes = AtomicU32::new(0);
        Box::new(move || {
            let directory = directory.clone();
            // Each node that this process starts inherits the limit, and may die of it.
            let has_given_up = ended_nodes.fetch_add(1, Ordering::Relaxed) >= MAX_RESTARTS;
            let limit = background::tight_limit().filter(|_| may_start && has_given_up);
            async move {
                let client = connect(&directory, may_start && limit.is_none()).await;
                client.map(Connection::from).map_err(|failure| match limit {
                    Some(limit) => format!("`{limit}` leaves a node too little room"),
                    None => failure.to_string(),
                })
            }
            .boxed()
        })
    }
}

/// The node that runs on this directory. None is started, now or later.
pub(super) async fn running_node(directory: &Path) -> Result<Host, ClientError> {
    Ok(Arc::new(Client::connect(directory).await?).into())
}

async fn connect(directory: &Path, may_start: bool) -> Result<Client, Failure> {
    if may_start {
        background::connect(directory).await
    } else {
        let client = Client::connect(directory).await?;
        client.check_bucket(directory).await?;
        Ok(client)
    }
}
