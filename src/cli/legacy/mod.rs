//! The command line of release da30a29, hidden from `--help`; see `docs/reference/upgrading.md`.
//!
//! Its spellings are translated to today's requests. Its conventions stay: input comes only from
//! `--input`, one line on stderr describes the answer, a program that fails gives exit code 3, and
//! no node is left running. Options that were only renamed are aliases where they are declared.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::node_args::running_node;
use super::operate::up::PeerArgs;
use super::programs::answer::{print_data, print_summary};
use super::programs::files;
use super::programs::files::Mounts;
#[cfg(feature = "gpu")]
use super::programs::gpu;
use super::programs::limits::{Limits, warn_of_fuel};
use super::programs::shader::Shader;
use super::{DataDir, Failure, exit, runtime};
use crate::client::Host;
use crate::eval::{Answer, Eval};
use crate::id::ContentId;
use crate::net::PeerAddr;
use crate::node::config::Config;
use crate::node::control::ClientError;
use crate::node::{Network, Node, NodeBuilder};
use crate::placement::Place;
use crate::reply::{Payload, Status, TrapCode};
use crate::request::{AnswerFrom, Name, Program, Request};

#[cfg(feature = "wasm")]
pub(super) mod call;

/// How long a node in this process waits for the peers that were named.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(5);

// Options that are refused with their replacement.
#[derive(Debug, clap::Args)]
pub(super) struct SecretArgs {
    #[arg(long, hide = true, value_name = "FILE", value_parser = refuse_secret)]
    secret: Option<PathBuf>,
    #[arg(long, hide = true, requires = "secret")]
    new_secret: bool,
}

fn refuse_secret(_: &str) -> Result<PathBuf, &'static str> {
    Err("fleets have no shared secret any more; \
         run `evalmesh invite` on one machine, and `evalmesh join` on the other")
}

// The hidden options of `get`.
#[derive(Debug, clap::Args)]
pub(super) struct FormerGetArgs {
    #[arg(long = "peer", hide = true, value_name = "ADDR")]
    peers: Vec<PeerAddr>,
    #[arg(long, hide = true, value_name = "FILE")]
    peers_file: Option<PathBuf>,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct EvalArgs {
    /// A wasm program, a `.wgsl` shader or its `.toml` manifest.
    program: PathBuf,
    /// An argument of the program. May be repeated.
    #[arg(long = "arg", value_name = "ARG", allow_hyphen_values = true)]
    args: Vec<String>,
    /// Its standard input; `-` is this command's.
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    #[arg(long = "file", value_name = "[NAME=]PATH")]
    files: Vec<String>,
    #[arg(long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    #[arg(long, value_name = "NAME", default_value = "")]
    entry: String,
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[arg(long = "capability", value_name = "NAME")]
    capabilities: Vec<Name>,
    #[cfg(feature = "gpu")]
    #[command(flatten)]
    gpu: gpu::GpuArgs,
    #[command(flatten)]
    limits: Limits,
    /// `--steps` for a GPU program. Ignored for a wasm program.
    #[arg(long, value_name = "N")]
    fuel: Option<u64>,
    #[arg(long, value_name = "N")]
    files_made: Option<u64>,
    #[arg(long, conflicts_with = "cached_only")]
    fresh: bool,
    #[arg(long)]
    cached_only: bool,
    #[arg(long, value_name = "DIR")]
    output_dir: Option<PathBuf>,
    /// Show the program's stderr.
    #[arg(long)]
    log: bool,
    #[command(flatten)]
    data: DataDir,
    #[command(flatten)]
    peers: PeerArgs,
    #[command(flatten)]
    secret: SecretArgs,
}

/// `evalmesh eval`.
#[expect(clippy::disallowed_methods, reason = "prints how long it took")]
pub(super) fn eval(args: &EvalArgs) -> Result<u8, Failure> {
    let (request, shader) = program_request(args)?;
    let (request, conversion) = shader.bind(apply_args(request, args)?)?;
    let start = Instant::now();
    let answer = with_node(&args.data, &args.peers, &request.capabilities, async |node| {
        let request = shader.with_class(request.clone(), node, Place::Here).await?;
        let answer = node.eval(request.clone()).await?;
        if answer.reply.status != Status::Trap(TrapCode::NoInput) {
            return Ok(answer);
        }
        // Without `--input`, a program reads an empty input.
        Ok(node.eval(request.stdin(Vec::new())).await?)
    })?;
    let answer = conversion.apply(answer, args.output_dir.is_some())?;
    if let Some(log) = answer.reply.stderr.as_ref().and_then(Payload::bytes).filter(|_| args.log) {
        // There is nowhere to report a failure to write to stderr.
        let _ = std::io::Write::write_all(&mut std::io::stderr(), log);
    }
    Mounts::default().write(&answer, args.output_dir.as_deref())?;
    show(&answer, start.elapsed())
}

/// The request without its inputs.
fn program_request(args: &EvalArgs) -> Result<(Request, Shader), Failure> {
    #[cfg(feature = "gpu")]
    if gpu::is_gpu(&args.program) {
        let (mut request, run) =
            gpu::build_request(&args.program, &args.entry, &args.gpu, &args.files)?;
        request.options.steps = request.options.steps.or(args.fuel);
        return Ok((request, Shader { run: Some(run) }));
    }
    warn_of_fuel(args.fuel);
    Ok((
        Request::new(Program::wasm(read(&args.program)?).entry(args.entry.as_str())),
        Shader::default(),
    ))
}

fn apply_args(mut request: Request, args: &EvalArgs) -> Result<Request, Failure> {
    request.args.clone_from(&args.args);
    if let Some(input) = &args.input {
        request = request.stdin(read(input)?);
    }
    request = files::add_files(request, &args.files)?;
    for variable in &args.env {
        let Some((name, value)) = variable.split_once('=') else {
            let message = format!("`{variable}` is not NAME=VALUE");
            return Err(Failure::new(exit::USAGE, message, "write --env NAME=VALUE"));
        };
        request = request.env(name, value);
    }
    request.capabilities.extend(args.capabilities.iter().cloned());
    let Limits { cpu, memory, output } = args.limits;
    let options = &mut request.options;
    (options.timeout, options.files) = (args.timeout, args.files_made);
    (options.cpu, options.memory, options.output) = (cpu, memory, output);
    Ok(request.answer_from(match (args.fresh, args.cached_only) {
        (true, _) => AnswerFrom::ComputedOnly,
        (_, true) => AnswerFrom::HeldOnly,
        _ => AnswerFrom::Anywhere,
    }))
}

/// `evalmesh get` with `--peer` or `--peers-file`. `None` without them.
#[expect(clippy::disallowed_methods, reason = "prints how long it took")]
pub(super) fn get(
    args: &FormerGetArgs,
    id: ContentId,
    data: &DataDir,
) -> Option<Result<u8, Failure>> {
    if args.peers.is_empty() && args.peers_file.is_none() {
        return None;
    }
    let peers = PeerArgs { peers: args.peers.clone(), peers_file: args.peers_file.clone() };
    let start = Instant::now();
    let answer = with_node(data, &peers, &BTreeSet::new(), async |node| Ok(node.get(id).await?));
    Some(answer.and_then(|answer| show(&answer, start.elapsed())))
}

/// Reads a file, or stdin for `-`.
fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    if path == Path::new("-") { files::read_stdin() } else { files::read(path) }
}

fn show(answer: &Answer, took: Duration) -> Result<u8, Failure> {
    print_data(&answer.reply)?;
    print_summary(answer, took, None);
    Ok(if answer.reply.status.is_ok() { exit::OK } else { exit::PROGRAM_STATUS })
}

/// Does `work` on the running node, or else on one in this process, which dials `peers` and grants
/// `capabilities`.
fn with_node<T>(
    data: &DataDir,
    peers: &PeerArgs,
    capabilities: &BTreeSet<Name>,
    work: impl AsyncFnOnce(&Host) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let directory = data.resolve()?;
    runtime()?.block_on(async {
        let node = match running_node(&directory).await {
            Err(ClientError::NotRunning(_)) => {
                let builder = Node::builder().configured(Config::load(&directory)?);
                let builder = capabilities.iter().cloned().fold(builder, NodeBuilder::grant);
                Host::from(start_node(builder, &peers.all_peers()?).await?)
            }
            node => node?,
        };
        let result = work(&node).await;
        node.close().await;
        result
    })
}

/// Starts a node that only dials out, and waits until it has read from each peer's log or was
/// refused. A peer that is away is no failure.
async fn start_node(builder: NodeBuilder, peers: &[PeerAddr]) -> Result<Node, Failure> {
    if peers.is_empty() {
        return Ok(builder.start()?);
    }
    let network =
        Network { listen: Vec::new(), mdns: false, peers: peers.to_vec(), ..Network::default() };
    let node = builder.network(network).start()?;
    if node.status().await.fleet.is_none() {
        node.shutdown();
        let hint = "run `evalmesh invite` on the peer, and `evalmesh join` here";
        return Err(Failure::new(exit::NO_FLEET, "this node is in no fleet", hint));
    }
    let resolve = |peer: &PeerAddr| -> (String, Vec<SocketAddr>) {
        let name = peer.addr.to_string();
        let addresses = name.to_socket_addrs().into_iter().flatten().collect();
        (name, addresses)
    };
    let mut waiting: Vec<_> = peers.iter().map(resolve).collect();
    let wait = async {
        while !waiting.is_empty() {
            tokio::time::sleep(PEER_POLL_INTERVAL).await;
            let status = node.status().await;
            waiting.retain(|(name, addresses)| {
                let mut known = status.peers.iter().filter(|peer| peer.log_known > 0);
                !known.any(|peer| addresses.contains(&peer.address))
                    && !status.refused.iter().any(|refused| refused.address == *name)
            });
        }
    };
    // After the timeout, the node asks the peers that it has.
    let _ = tokio::time::timeout(PEER_TIMEOUT, wait).await;
    Ok(node)
}
