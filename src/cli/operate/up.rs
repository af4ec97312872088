//! `evalmesh up`: configures a node and runs it until Ctrl-C or SIGTERM.
//!
//! A node stores answers (results of programs) in its data directory, and shares them with the
//! other nodes of its *fleet*, a group that is joined by invitation. Other subcommands run
//! `up --background` when they need a node. Only one node can use a data directory, so a foreground
//! node first stops a background one.
//!
//! Two file locks are involved. The *directory lock* (`DirLock`) is held for as long as a process
//! writes to the data directory. The *start lock* keeps two commands from starting a node at once.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use tracing::{error, info, warn};

use crate::cli::logging::{self, LogArgs};
use crate::cli::names::Whose;
use crate::cli::operate::supervision::{give_up, notify_ready, watch_executable};
use crate::cli::runtime::stop_signal;
use crate::cli::serving::{cache, door};
use crate::cli::{DataDir, Failure, background, exit, fleet, hand_over, note, parse_size, runtime};
use crate::error::EvalError;
use crate::evaluator::NESTING;
#[cfg(feature = "wasm")]
use crate::evaluator::wasm::{RemoteConfig, fetch_from};
#[cfg(feature = "wasm")]
use crate::id::NodeId;
use crate::ledger::{DirLock, OpenError};
use crate::net::PeerAddr;
use crate::node::config::{Config, Source, accept_text, parse_budget, parse_name, size_text};
use crate::node::control::{Client, ClientError};
use crate::node::{Node, NodeBuilder};
use crate::request::{Accept, Name};
use crate::serve::routes;

/// Where a node finds its fleet.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PeerArgs {
    /// A peer to connect with: `HOST:PORT` or `NODE@HOST:PORT`. May be repeated. A host name is
    /// looked up for each attempt.
    #[arg(long = "peer", value_name = "ADDR")]
    pub(crate) peers: Vec<PeerAddr>,
    /// A file with more peers, one per line. Lines that begin with `#` are comments. Invalid lines
    /// are skipped with a warning.
    #[arg(long, value_name = "FILE", env = "EVALMESH_PEERS_FILE")]
    pub(crate) peers_file: Option<PathBuf>,
}

impl PeerArgs {
    /// The peers of the command line and of the file.
    pub(crate) fn all_peers(&self) -> Result<Vec<PeerAddr>, Failure> {
        let mut peers = self.peers.clone();
        let Some(path) = &self.peers_file else { return Ok(peers) };
        let text =
            std::fs::read_to_string(path).map_err(|error| Failure::unreadable(path, &error))?;
        for (number, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            match line.parse::<PeerAddr>() {
                Ok(peer) => peers.push(peer),
                // One typing error does not keep a node from its other peers.
                Err(error) => note!(
                    "evalmesh: {}:{} is left out: {error}; {}",
                    path.display(),
                    number + 1,
                    error.hint()
                ),
            }
        }
        Ok(peers)
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "The options are saved in config.toml in the data directory, and hold for \
                        every later node there; `evalmesh config` shows them. --peers-file, \
                        --grant and the options for logs and artifacts are not saved.")]
pub(crate) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// Run as a daemon that exits when it is idle. Passed by the subcommands that start a node.
    #[arg(long, hide = true)]
    background: bool,
    #[command(flatten)]
    peers: PeerArgs,
    /// The name under which peers show this machine [default: the host name].
    #[arg(long, value_name = "NAME", value_parser = check_name)]
    name: Option<String>,
    /// Where to listen for peers, once the node is in a fleet. Port 0 takes a free one. May be
    /// repeated [default: 0.0.0.0:7117, or a free port if that one is taken].
    #[arg(long, value_name = "IP:PORT")]
    listen: Vec<SocketAddr>,
    /// Do not look for peers on the local network.
    #[arg(long)]
    no_mdns: bool,
    /// Whose recorded answers to accept: `own`, `members` of the fleet, or `label:NAME` and
    /// machines' names or ids, separated by commas. `run --accept` overrides this
    /// [default: members].
    #[arg(long, value_name = "WHOSE")]
    accept: Option<Whose>,
    /// Use QUIC with peers that support it.
    #[cfg(feature = "quic")]
    #[arg(long)]
    quic: bool,
    /// A capability for all programs that ask for it, for example `eval` to run other programs. May
    /// be repeated.
    #[arg(long = "grant", value_name = "NAME")]
    grants: Vec<Name>,
    /// Use compiled programs from this directory or https address (see `publish`). May be repeated.
    #[cfg(feature = "wasm")]
    #[arg(long, value_name = "PLACE", requires = "artifact_signers")]
    artifacts: Vec<String>,
    /// Trust compiled programs of this node: its id, as `publish` prints it, or its name if it is
    /// in the fleet. May be repeated.
    #[cfg(feature = "wasm")]
    #[arg(long = "artifact-signer", value_name = "NODE", requires = "artifacts")]
    artifact_signers: Vec<String>,
    /// Use only compiled programs with this `--source` [default: any].
    #[cfg(feature = "wasm")]
    #[arg(long, value_name = "TEXT", requires = "artifacts")]
    artifact_source: Option<String>,
    /// Do not use the GPUs of this machine.
    #[cfg(feature = "gpu")]
    #[arg(long)]
    no_gpu: bool,
    /// How long to wait for an answer of a peer before the program also runs here [default: one
    /// round trip and 2 ms].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    patience: Option<Duration>,
    /// Disk space for answers, for example `20GiB`, or `unlimited`. When it is used up, answers are
    /// dropped: first those that can be computed again, unused ones before used ones. Pinned ones
    /// stay (see `pin`) [default: as given last time, else a tenth of the disk, at most 20GiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_budget)]
    disk_budget: Option<u64>,
    /// Copy the answers of all members, within the disk budget, so that they outlive the machines
    /// that made them. `keep = false` in config.toml ends this.
    #[arg(long)]
    keep: bool,
    /// Memory for answers, for example `512MiB` [default: 64MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    memory: Option<u64>,
    #[command(flatten)]
    log: LogArgs,
}

fn check_name(name: &str) -> Result<String, String> {
    parse_name(name).map(|_| name.to_owned())
}

impl Args {
    /// The options that are keys of the configuration. One that was not given has no words.
    fn settings(&self, accept: Option<&Accept>) -> Vec<(&'static str, Vec<String>)> {
        fn words<T: ToString>(values: impl IntoIterator<Item = T>) -> Vec<String> {
            values.into_iter().map(|value| value.to_string()).collect()
        }
        vec![
            ("name", words(&self.name)),
            ("listen", words(&self.listen)),
            ("mdns", words(self.no_mdns.then_some(false))),
            ("peers", words(&self.peers.peers)),
            #[cfg(feature = "quic")]
            ("quic", words(self.quic.then_some(true))),
            ("accept", words(accept.map(accept_text))),
            ("patience", words(self.patience.map(humantime::format_duration))),
            ("disk_budget", words(self.disk_budget.map(size_text))),
            ("keep", words(self.keep.then_some(true))),
            ("memory", words(self.memory.map(size_text))),
            #[cfg(feature = "gpu")]
            ("gpu", words(self.no_gpu.then_some(false))),
        ]
    }
}

/// Combines the options with the configuration of the directory. Also returns whether the node is
/// given peers.
fn configure(args: &Args, directory: &Path) -> Result<(NodeBuilder, bool), Failure> {
    let mut config = Config::load(directory)?;
    let accept = Whose::resolve(args.accept.as_ref(), &args.data)?;
    for (key, words) in
        args.settings(accept.as_ref()).into_iter().filter(|(_, words)| !words.is_empty())
    {
        config.set_and_keep(key, &words, Source::Flag)?;
    }
    let mut network = config.network();
    if !args.listen.is_empty() {
        // An address that was given just now is used, or the node does not start.
        (network.listen, network.any_port) = (args.listen.clone(), false);
    }
    network.peers = PeerArgs { peers: network.peers, ..args.peers.clone() }.all_peers()?;
    let has_peers = !network.peers.is_empty();
    // `control` opens the local socket through which other subcommands reach the node.
    let mut builder = Node::builder().configured(config).control().network(network);
    builder = args.grants.iter().cloned().fold(builder, NodeBuilder::grant);
    #[cfg(feature = "wasm")]
    {
        let label = args.artifact_source.as_ref();
        let signers =
            args.artifact_signers.iter().map(|it| crate::cli::names::resolve(it, &args.data));
        let signers = signers.collect::<Result<Vec<_>, _>>()?;
        let sources = artifact_sources(&args.artifacts, &signers, label)?;
        builder = sources.into_iter().fold(builder, NodeBuilder::artifacts);
    }
    if args.background {
        // Nobody can pass `--grant` to a background node, so it always lets programs run other
        // programs.
        builder = builder.in_background().grant(NESTING.parse().map_err(EvalError::from)?);
    }
    Ok((builder, has_peers))
}

/// Runs the node until it stops, and returns the exit code.
pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    if args.background {
        background::detach();
    }
    let directory = args.data.resolve()?;
    logging::init(&args.log, args.background.then(|| directory.join(background::LOG_FILE)))?;
    let configured =
        configure(args, &directory).and_then(|it| Ok((it, fleet::from_environment()?)));
    let ((builder, has_peers), invitation) = match configured {
        Ok(configured) => configured,
        Err(failure) => return give_up(failure),
    };
    let runtime = runtime()?;
    let in_foreground = !args.background;
    // Until this node has started, no command may start another one.
    let start_lock = in_foreground.then(|| runtime.block_on(replace_background(&directory)));
    runtime.block_on(wait_for_dir_lock(&directory));
    // Later commands read this to decide whether to replace a background node.
    background::write_launch_info(&directory, args.background);
    // Taken first, so that no command takes this node for one inside another program.
    let door_lock = routes::try_lock(&directory);
    let node = match builder.start() {
        Err(error @ crate::node::StartError::Config(_)) => return give_up(error.into()),
        started => started?,
    };
    let executable = watch_executable(&node);
    drop(start_lock);
    notify_ready();
    #[cfg(feature = "gpu")]
    if !args.background {
        // Starts to find and test the GPUs, so that they are ready for the first request.
        node.prepare_devices();
    }
    if let Some(invitation) = invitation {
        runtime.block_on(fleet::join_at_start(&node, &invitation))?;
    }
    let status = runtime.block_on(node.status());
    let addresses: Vec<_> = status.addresses.iter().map(ToString::to_string).collect();
    let how_to_stop = if args.background { "`evalmesh stop` ends it" } else { "Ctrl-C ends it" };
    info!(
        node = %node.id().short(), data = %directory.display(), listening = addresses.join(" "),
        "started; {how_to_stop}"
    );
    if status.fleet.is_none() {
        info!("alone, so no port is open; `evalmesh invite` lets another machine join");
        if has_peers {
            warn!("no peer is dialed before this node is in their fleet; run `evalmesh join`");
        }
    }
    // A background node does not exit as idle while it serves the build cache (`evalmesh cache`).
    let cache_is_on = AtomicBool::new(false);
    let door_usage = Arc::<crate::serve::door::Requests>::default();
    let had_request = door_usage.watch();
    let is_used =
        || had_request() || door::is_kept_open(&directory) || cache_is_on.load(Ordering::Relaxed);
    let code = runtime.block_on(async {
        // A client that stops the node has handed its answers over, or starts another node.
        let mut hand_over_limit = Duration::ZERO;
        let mut serving =
            Box::pin(routes::serve_in(&node, &directory, door_lock, &door_usage).fuse());
        tokio::select! {
            signal = stop_signal() => {
                signal?;
                hand_over_limit = hand_over::LIMIT;
            }
            // The node was idle for too long, or a client asked it to stop.
            () = node.wait_until_unused(background::IDLE_TIMEOUT, is_used), if args.background => {}
            // Never returns. Keeps `cache_is_on` up to date.
            () = cache::serve_while_on(&node, &directory, &cache_is_on) => {}
            () = &mut serving => {}
            () = executable => {}
            // The node stopped on an internal error. Exit, so that a supervisor can restart it.
            () = node.closed() => {
                error!("the node has failed, and this process ends; please report what it logged");
                return Ok(exit::FAILED);
            }
        }
        stop(node.clone(), hand_over_limit, serving).await
    });
    drop(node);
    runtime.shutdown_background();
    let code = code.map_err(|error: io::Error| {
        Failure::new(exit::FAILED, format!("cannot wait for Ctrl-C: {error}"), None)
    })?;
    info!("stopped");
    Ok(code)
}

/// Hands the node's answers over to a keeper, and shuts it down. Returns the exit code.
///
/// Clients are served until the shutdown. Or peers would see their runs abandoned, and pay too.
async fn stop(
    node: Node,
    hand_over_limit: Duration,
    serving: impl Future<Output = ()>,
) -> io::Result<u8> {
    info!("stopping; Ctrl-C again stops at once");
    let stopping = async {
        let handing_over = async {
            hand_over::run(&node.clone().into(), hand_over_limit, &|line| info!("{line}")).await;
        };
        tokio::select! {
            () = handing_over => {}
            () = serving.then(|()| std::future::pending::<()>()) => {}
        }
        if let Some(bucket) = node.bucket() {
            bucket.note_handed_over();
        }
        // On this runtime there is no grace period. Clients would find no other node during one.
        tokio::task::spawn_blocking(move || node.shutdown()).await
    };
    // Stopping at once is safe: what was acknowledged is on disk.
    tokio::select! {
        _ = stopping => Ok(exit::OK),
        again = stop_signal() => again.map(|()| exit::INTERRUPTED),
    }
}

/// How long to wait for another process to release a lock in the data directory.
const LOCK_TIMEOUT: Duration = Duration::from_mins(1);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits while a subcommand such as `ledger compact` has locked the data directory. Returns at once
/// if a running node has the lock, so that starting this one fails without delay.
async fn wait_for_dir_lock(directory: &Path) {
    for attempt in 0..LOCK_TIMEOUT.as_millis() / LOCK_POLL_INTERVAL.as_millis() {
        let Err(OpenError::Locked { pid, .. }) = DirLock::acquire(directory) else { return };
        if !matches!(Client::connect(directory).await, Err(ClientError::NotRunning(_))) {
            return;
        }
        if attempt == 0 {
            info!(pid, "waiting for a command that uses the data directory");
        }
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
    }
}

/// Takes the start lock and stops the background node, if any. Returns the lock, or `None` if it
/// could not be taken.
async fn replace_background(directory: &Path) -> Option<File> {
    let mut start_lock = None;
    for _ in 0..LOCK_TIMEOUT.as_millis() / LOCK_POLL_INTERVAL.as_millis() {
        match background::try_start_lock(directory) {
            Ok(None) => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
            // An I/O error is ignored here: starting the node will report it.
            other => {
                start_lock = other.ok().flatten();
                break;
            }
        }
    }
    if matches!(background::stop_node(directory).await, Ok(true)) {
        info!("stopped the background node");
    }
    start_lock
}

/// The directories and https addresses from which compiled programs (*artifacts*) are read. If
/// `source_label` is given, only those published with that `--source` are used.
#[cfg(feature = "wasm")]
fn artifact_sources(
    locations: &[String],
    signers: &[NodeId],
    source_label: Option<&String>,
) -> Result<Vec<RemoteConfig>, Failure> {
    let remote = |location: &String| {
        let fetch = fetch_from(location, Path::new("")).map_err(|why| {
            Failure::new(exit::USAGE, why, "name a directory or an https:// address")
        })?;
        Ok(RemoteConfig { signers: signers.to_vec(), source: source_label.cloned(), fetch })
    };
    locations.iter().map(remote).collect()
}
