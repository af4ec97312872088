//! `evalmesh invite` and `evalmesh join`. A fleet is a group of nodes that share their results.
//!
//! `invite` prints an invitation: one secret line of text. `join` reads it on the new
//! machine. A node joins as a member, whose results the others trust, or as a reader, which only
//! fetches.

mod line;
mod manage;
pub(super) mod peers;

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) use self::line::from_environment;
pub(super) use self::manage::{ExpelArgs, LeaveArgs, NodeChoice, expel, leave, set_administrator};
use crate::cli::names::Names;
use crate::cli::node_args::{NodeArgs, running_node};
use crate::cli::{Failure, background, exit, note, print_text, runtime};
use crate::client::Host;
use crate::ledger::OpenError;
use crate::membership::Role;
use crate::node::config::Config;
use crate::node::control::{ClientError, calls};
use crate::node::status::{PeerState, PeerStatus, Status};
use crate::node::{Invitation, Network, Node, StartError};
use crate::request::Label;

/// How long to wait for a starting node, and for its connections to the fleet after it joined.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct InviteArgs {
    #[command(subcommand)]
    command: Option<InviteCommand>,
    /// Invite a reader, which can fetch answers but whose own answers are never trusted. Use this
    /// for machines that run untrusted code.
    #[arg(long)]
    reader: bool,
    /// Invite short-lived members, such as CI runners. This long after one has joined, the fleet
    /// forgets it, and stops using its answers.
    #[arg(long, value_name = "TIME", conflicts_with = "reader", value_parser = parse_stay)]
    member_for: Option<Duration>,
    /// Give the members a label, such as `ci`. They then use only answers with that label, and
    /// others can accept them as `label:ci`. Only an administrator can do this.
    #[arg(long, value_name = "NAME", conflicts_with = "reader")]
    label: Option<Label>,
    /// Print a bucket key instead. With it, any number of CI jobs share answers through this node's
    /// `bucket` under the label, without joining. `evalmesh peers expel` ends it.
    #[arg(long, requires = "label")]
    #[arg(conflicts_with_all = ["reader", "member_for", "uses", "expires"])]
    bucket_key: bool,
    /// How many machines can use the invitation.
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    uses: u32,
    /// How long it can be used, for example `2h` or `7d`.
    #[arg(long, value_name = "TIME", default_value = "1d")]
    #[arg(value_parser = humantime::parse_duration)]
    expires: Duration,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Subcommand)]
enum InviteCommand {
    /// List the invitations of this machine that can still be used.
    List(manage::ListArgs),
    /// End an invitation of this machine. Those that have joined with it stay.
    Revoke(manage::RevokeArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct JoinArgs {
    /// A file with the invitation, or `-` for standard input.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    node: NodeArgs,
}

fn parse_stay(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time.as_secs() == 0 { Err("at least one second".to_owned()) } else { Ok(time) }
}

/// Connects to the node. Starts a daemon if none is running and that is allowed.
async fn connect(node: &NodeArgs) -> Result<Host, Failure> {
    if node.may_start_daemon() {
        node.connect().await
    } else {
        Ok(connect_with_retry(&node.data.resolve()?).await?)
    }
}

pub(super) fn invite(args: &InviteArgs) -> Result<u8, Failure> {
    match &args.command {
        Some(InviteCommand::List(args)) => return manage::list(args),
        Some(InviteCommand::Revoke(args)) => return manage::revoke(args),
        None => {}
    }
    if let Some(label) = args.label.filter(|_| args.bucket_key) {
        let make = async { super::bucket::make_key(&connect(&args.node).await?, label).await };
        return runtime()?.block_on(make);
    }
    let role = if args.reader { Role::Reader } else { Role::Member };
    let (uses, lifetime) = (args.uses, args.expires);
    let invitation = runtime()?.block_on(async {
        let node = connect(&args.node).await?;
        if let Some(label) = args.label {
            let call = calls::invite_labelled(label, uses, lifetime, args.member_for);
            return node.call(call).await?.ok_or_else(|| {
                let hint = "run it on one; `evalmesh peers --all` shows them";
                Failure::new(exit::NOT_ALLOWED, "only an administrator can give a label", hint)
            });
        }
        match args.member_for {
            Some(time) => {
                manage::call(&node, calls::invite_short_lived(uses, lifetime, time)).await
            }
            None => Ok(node.call(calls::invite(role, uses, lifetime)).await?),
        }
    })?;
    print_text(&format!("{invitation}\n"))?;
    let machines =
        if args.uses == 1 { "one machine".to_owned() } else { format!("{} machines", args.uses) };
    note!(
        "for {machines}, within {}: run `evalmesh join` there and paste the line; treat it like a \
         password",
        humantime::format_duration(args.expires)
    );
    Ok(exit::OK)
}

pub(super) fn join(args: &JoinArgs) -> Result<u8, Failure> {
    let directory = args.node.data.resolve()?;
    // A malformed line is refused before a node starts.
    let invitation = line::read(args.file.as_deref())?.to_string();
    let Joined { status, label, keeps_running } =
        runtime()?.block_on(join_fleet(invitation, &directory, &args.node))?;
    let mut peer_list = String::new();
    for peer in live_peers(&status) {
        // Writing to a string cannot fail.
        let _ = writeln!(peer_list, "{} {}", peer.node, peer.address);
    }
    print_text(&peer_list)?;
    let role = match status.fleet.as_ref().and_then(|fleet| fleet.role) {
        Some(Role::Reader) => "reader",
        _ => "member",
    };
    let peers = match peer_list.lines().count() {
        1 => "1 peer".to_owned(),
        count => format!("{count} peers"),
    };
    let next = if keeps_running { "" } else { "; start this node with `evalmesh up`" };
    let label = label.map_or_default(|label| format!(" with the label {label}"));
    note!("joined as a {role}{label}, and sees {peers}{next}");
    Ok(exit::OK)
}

/// A node after it has joined.
struct Joined {
    status: Status,
    label: Option<Label>,
    keeps_running: bool,
}

/// Makes the node with this data directory join the fleet. If no node runs, one is started: as a
/// daemon if `args` allow it, or else temporarily in this process.
async fn join_fleet(
    invitation: String,
    directory: &Path,
    args: &NodeArgs,
) -> Result<Joined, Failure> {
    let (host, temporary_node) = match running_node(directory).await {
        Err(_) if args.may_start_daemon() => (args.connect().await?, None),
        Err(ClientError::NotRunning(_)) => {
            // A temporary node that only dials out. The membership is saved in the data directory.
            // `control` opens the local socket to which `running_node` connects.
            let network = Network { listen: Vec::new(), mdns: false, ..Network::default() };
            let builder = Node::builder().configured(Config::load(directory)?);
            match builder.control().network(network).start() {
                Ok(node) => (running_node(directory).await?, Some(node)),
                // Another process is starting a node.
                Err(StartError::Open(OpenError::Locked { .. })) => {
                    (connect_with_retry(directory).await?, None)
                }
                Err(error) => return Err(error.into()),
            }
        }
        host => (host?, None),
    };
    host.call(calls::join(invitation)).await?;
    // Wait until the command can list all other members. A node that stays must also know what they
    // hold, or the next command would compute what it could fetch.
    let keeps_running = temporary_node.is_none();
    let is_ready = |peer: &&PeerStatus| {
        peer.role == Some(Role::Member) && (!keeps_running || peer.log_known > 0 && peer.lag == 0)
    };
    let mut status = host.status().await?;
    for _ in 0..CONNECT_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        if live_peers(&status).filter(is_ready).count() as u64 >= background::other_members(&status)
        {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        status = host.status().await?;
    }
    // This saves the names of the peers for the next command.
    Names::ask(&host).await?;
    let label = host.call_if_known(calls::labels()).await?.and_then(|labels| labels.of_node);
    if let Some(node) = temporary_node {
        node.shutdown();
    }
    Ok(Joined { status, label, keeps_running })
}

/// Joins for `evalmesh up`. A node that is in a fleet goes on without it, since the invitation may
/// have expired, or its inviter may be away.
pub(super) async fn join_at_start(node: &Node, invitation: &Invitation) -> Result<(), Failure> {
    match node.join(invitation).await {
        Err(error) if node.status().await.fleet.is_some() => {
            tracing::warn!(%error, "the invitation was not used; this node stays in its fleet");
            Ok(())
        }
        joined => Ok(joined?),
    }
}

/// The peers that respond.
fn live_peers(status: &Status) -> impl Iterator<Item = &PeerStatus> {
    status.peers.iter().filter(|peer| peer.state == PeerState::Alive)
}

/// Connects to the running node. Waits a moment if there is none, because it may be starting.
async fn connect_with_retry(directory: &Path) -> Result<Host, ClientError> {
    for _ in 0..CONNECT_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        match running_node(directory).await {
            Err(ClientError::NotRunning(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            host => return host,
        }
    }
    running_node(directory).await
}
