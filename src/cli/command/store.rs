//! Decides where the answers of commands are: with the node, or in the cache of a sandbox.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::runtime::Handle;

use crate::cli::names::Whose;
use crate::cli::node_args::NodeArgs;
use crate::cli::stale_node::for_commands;
use crate::cli::{Failure, exit};
use crate::client::directory::Directory;
use crate::client::{Connection, Host};
use crate::commands::agents::Context;
use crate::error::EvalError;
use crate::id::Digest;
use crate::request::{Accept, Name};

pub(in crate::cli) struct Store<'a> {
    node: &'a NodeArgs,
    /// Holds what is known of workspaces: the data directory, or the sandbox's cache.
    pub(super) dir: PathBuf,
    pub(super) agents: Option<Context>,
}

impl<'a> Store<'a> {
    pub(super) fn find(node: &'a NodeArgs, workspace: &Path) -> Result<Self, Failure> {
        let dir = node.data.resolve()?;
        let mut store = Self { node, agents: Context::of_process(&dir, workspace), dir };
        if let Some(sandbox) = store.sandbox() {
            store.dir = sandbox.cache_path();
        }
        Ok(store)
    }

    /// In a sandbox, the node is neither asked nor started, even if that is possible.
    pub(super) async fn connect(&self) -> Result<Host, Failure> {
        let Some(sandbox) = self.sandbox() else { return self.node.connect().await };
        let size = sandbox.settings.cache_size;
        let opened = sandbox.own_files().and_then(|files| Directory::open(&files, size));
        opened.map(host_of).map_err(|error| {
            let message = format!("this sandbox cannot write to {}: {error}", self.dir.display());
            Failure::new(exit::DATA_DIR, message, "`evalmesh init --agents` grants it")
        })
    }

    /// Applies `--accept` and `--local`. All answers of a sandbox are its own, and stay there.
    pub(super) async fn narrow(
        &self,
        host: Host,
        accept: Option<Accept>,
        is_local: bool,
    ) -> Result<Host, Failure> {
        if self.sandbox().is_some() {
            return Ok(host);
        }
        let accept = Whose::or_variable(accept)?;
        let host = if let Some(accept) = accept { host.accept(accept) } else { host };
        let host = for_commands(host, &self.dir).await;
        Ok(if is_local { host.scope(local_scope(&self.dir)?) } else { host })
    }

    /// See [`NodeArgs::promise_to_restart`].
    pub(super) fn promise_to_restart(&self) -> Option<std::fs::File> {
        if self.sandbox().is_some() { None } else { self.node.promise_to_restart(&self.dir) }
    }

    pub(super) fn sandbox(&self) -> Option<&Context> {
        self.agents.as_ref().filter(|context| context.is_sandboxed)
    }
}

pub(super) fn host_of(directory: Directory) -> Host {
    Host::new(Handle::current(), None, None, Connection::Directory(Arc::new(directory)))
}

/// The namespace for `--local`, derived from the node's secret key. It is hashed into the id of
/// each question, so other machines cannot compute the id to ask for the answer.
fn local_scope(data_dir: &Path) -> Result<Name, Failure> {
    // Changing this text would orphan all local answers.
    let context = "evalmesh 2026-12-23 answers of one machine";
    let key =
        crate::node::secret(data_dir).map_err(|error| Failure::unreadable(data_dir, &error))?;
    let secret = Digest::from_bytes(blake3::derive_key(context, &key));
    Ok(format!("local-{secret}").parse().map_err(EvalError::from)?)
}
