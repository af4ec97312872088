//! The nodes of `evalmesh demo`: processes of this program on the loopback interface.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::cli::{Failure, exit};
use crate::node::control::Client;

/// How long a node may take to start or to connect. Long, since the machine may be busy.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which the node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A node process. It is killed when this is dropped.
pub(super) struct NodeProcess {
    pub(super) name: &'static str,
    /// Its data directory.
    pub(super) data: PathBuf,
    process: Child,
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

impl NodeProcess {
    /// Starts a node with the data directory `dir/NAME`. Its stderr goes to `dir/NAME.log`.
    pub(super) fn start(name: &'static str, dir: &Path) -> Result<Self, Failure> {
        let data = dir.join(name);
        let failed = |what: &str, error: &std::io::Error| {
            Failure::new(exit::FAILED, format!("{what}: {error}"), None)
        };
        let mut command =
            this_program().map_err(|error| failed("cannot find this program", &error))?;
        let log_path = dir.join(format!("{name}.log"));
        let log = std::fs::File::create(&log_path)
            .map_err(|error| failed("cannot write a log", &error))?;
        // `--patience` is how long a node waits for a peer before it computes an answer itself. It
        // is long here, so that the demo shows fetches even on a busy machine.
        command.arg("up").arg("--data").arg(&data).args([
            "--listen",
            "127.0.0.1:0",
            "--no-mdns",
            "--patience",
            "5s",
        ]);
        let process = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|error| failed("cannot start a node", &error))?;
        Ok(Self { name, data, process })
    }

    /// Kills the process, which is like a crash.
    pub(super) fn kill(&mut self) {
        // An error says that it has ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Waits until the node listens on its control socket, and connects to it.
    pub(super) async fn client(&mut self) -> Result<Client, Failure> {
        for _ in 0..STARTUP_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
            if let Ok(client) = Client::connect(&self.data).await {
                return Ok(client);
            }
            if let Ok(Some(status)) = self.process.try_wait() {
                let log = self.data.with_extension("log");
                let message =
                    format!("node {} ended with {status}; its log is {}", self.name, log.display());
                return Err(Failure::new(exit::FAILED, message, None));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Failure::new(exit::FAILED, format!("node {} did not start in time", self.name), None))
    }
}

/// A command that starts this program without the user's settings. With `EVALMESH_PEERS_FILE`, for
/// example, the demo's nodes would dial the user's fleet.
pub(super) fn this_program() -> std::io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"EVALMESH_") {
            command.env_remove(name);
        }
    }
    Ok(command)
}

/// Waits until the node has at least `peers` peers and knows at least `facts` facts. A fact is an
/// announcement that one peer has one answer (the result of running a program).
pub(super) async fn wait_until_synced(
    client: &Client,
    peers: usize,
    facts: u64,
) -> Result<(), Failure> {
    let mut status = client.status().await?;
    for _ in 0..STARTUP_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        status = client.status().await?;
        if status.peers.len() >= peers && status.index_facts >= facts {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = format!(
        "node {} has {} of {peers} peers and knows {} of {facts} answers; it took too long",
        status.node.short(),
        status.peers.len(),
        status.index_facts
    );
    tracing::debug!(?status, "not settled");
    Err(Failure::new(exit::FAILED, message, None))
}

/// Waits until a node's ledger has this many answers on disk.
pub(super) async fn wait_until_stored(client: &Client, answers: u64) -> Result<(), Failure> {
    for _ in 0..STARTUP_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        let ledger = client.status().await?.ledger;
        if ledger.answers >= answers && ledger.durable == ledger.entries {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(exit::FAILED, "a node takes too long to store its answers".to_owned(), None))
}
