//! `evalmesh peers`, `evalmesh peers expel` and `evalmesh holders`.
//!
//! A fleet is a group of nodes that share answers (results of programs). Nodes join it by
//! invitation, as members, whose answers the others accept, or as readers that only fetch. A peer
//! is a node that this one is connected to, and a holder is a node that has a given answer.
//!
//! Each command queries the node that is running in the data directory, and returns an exit status.
//!
//! The less obvious columns of the tables:
//!
//! - `state`: `alive`, `suspect` or `dead`, judging by its heartbeats; `away` if not connected.
//! - `answers in`: the peer's smoothed response time.
//! - `served`: the share of recent requests for which it had the answer.
//! - `log known`: how far this node has read the log in which the peer announces its answers.
//! - `lag`: how many entries of that log are still unread.

use std::time::Duration;

use comfy_table::{LineStyle, Table, presets};
use serde_json::{Value, json};

use crate::cli::{DataDir, Failure, Format, exit, note, print_text, runtime};
use crate::id::{ContentId, NodeId};
use crate::membership::Role;
use crate::node::control::{Client, ClientError};
use crate::node::status::{AbsentNode, HolderStatus, PeerStatus};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct PeersArgs {
    #[command(subcommand)]
    command: Option<PeersCommand>,
    /// Also list the nodes of the fleet that are not connected.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

#[derive(Debug, clap::Subcommand)]
enum PeersCommand {
    /// Remove a machine from the fleet, along with those whose membership depends on its
    /// invitations. Their answers are no longer trusted.
    Expel(ExpelArgs),
}

#[derive(Debug, clap::Args)]
struct ExpelArgs {
    /// The node's id, or a prefix of it.
    node: String,
    #[command(flatten)]
    data: DataDir,
}

#[derive(Debug, clap::Args)]
pub(super) struct HoldersArgs {
    /// The id, as `run --verbose` prints it: 64 hexadecimal digits.
    id: ContentId,
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

pub(super) fn peers(args: &PeersArgs) -> Result<u8, Failure> {
    if let Some(PeersCommand::Expel(args)) = &args.command {
        return expel(args);
    }
    let directory = args.data.resolve()?;
    let (status, absent, names) = runtime()?.block_on(async {
        let client = Client::connect(&directory).await?;
        let absent = if args.all { client.absent().await? } else { Vec::new() };
        Ok::<_, ClientError>((client.status().await?, absent, client.names().await?))
    })?;
    let text = match args.format {
        Format::Json => {
            let peers = status.peers.iter().map(|peer| peer_json(peer, names.get(&peer.node)));
            json_lines(peers.chain(absent.iter().map(absent_json)))
        }
        Format::Text => {
            let mut table = new_table([
                "peer",
                "address",
                "role",
                "invited by",
                "state",
                "round trip",
                "answers in",
                "served",
                "log known",
                "lag",
                "name",
            ]);
            for peer in &status.peers {
                let PeerStatus { node, address, state, .. } = peer;
                let inviter = peer.invited_by.map_or_else(|| "?".to_owned(), |by| by.short());
                let (trip, response_time) = (millis(peer.round_trip), millis(peer.answers_in));
                let (node, address, state) = (node.short(), address.to_string(), state.to_string());
                let (known, lag) = (peer.log_known.to_string(), peer.lag.to_string());
                table.add_row([
                    node,
                    address,
                    role_name(peer.role).to_owned(),
                    inviter,
                    state,
                    trip,
                    response_time,
                    percent(peer.hit_ratio),
                    known,
                    lag,
                    names.get(&peer.node).cloned().unwrap_or_default(),
                ]);
            }
            for absent in &absent {
                let (node, inviter) = (absent.node.short(), absent.invited_by.short());
                table.add_row([&node, "", role_name(Some(absent.role)), &inviter, "away"]);
            }
            format!("{table}\n")
        }
    };
    print_text(&text)?;
    Ok(exit::OK)
}

fn expel(args: &ExpelArgs) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    let expelled = runtime()?
        .block_on(async { Client::connect(&directory).await?.expel(args.node.clone()).await })?;
    let names = |nodes: &[NodeId]| nodes.iter().map(NodeId::short).collect::<Vec<_>>().join(", ");
    let node = expelled.node.short();
    // A node stays in the fleet as long as one member that invited it does.
    if !expelled.vouched_by.is_empty() {
        let inviters = names(&expelled.vouched_by);
        return Err(Failure::new(
            exit::NOT_ALLOWED,
            format!("{node} stays in the fleet, since it was also invited by {inviters}"),
            "run `evalmesh peers expel` there too, or on the node that founded the fleet",
        ));
    }
    note!("expelled {node}");
    if !expelled.with_it.is_empty() {
        note!("and those that depended on its invitations: {}", names(&expelled.with_it));
    }
    Ok(exit::OK)
}

/// Lists the other nodes that hold an answer. Fails if none is known.
pub(super) fn holders(args: &HoldersArgs) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    let holders =
        runtime()?.block_on(async { Client::connect(&directory).await?.holders(args.id).await })?;
    let caveat = "this node does not know of everything that others hold";
    if holders.nodes.is_empty() {
        let id = args.id.short();
        let suffix = if holders.is_partial { format!("; {caveat}") } else { String::new() };
        let message = format!("no other node is known to hold the answer to {id}{suffix}");
        return Err(Failure::new(
            exit::NOT_HELD,
            message,
            "`evalmesh get ID` prints it if this node holds it",
        ));
    }
    let text = match args.format {
        Format::Json => json_lines(holders.nodes.iter().map(holder_json)),
        Format::Text => {
            let mut table = new_table(["holder", "state", "answers in", "served"]);
            for HolderStatus { node, state, hit_ratio, answers_in } in &holders.nodes {
                table.add_row([
                    node.to_string(),
                    state.to_string(),
                    millis(*answers_in),
                    percent(*hit_ratio),
                ]);
            }
            format!("{table}\n")
        }
    };
    print_text(&text)?;
    if holders.is_partial {
        note!("there may be more: {caveat}");
    }
    Ok(exit::OK)
}

fn new_table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    let rule = LineStyle::none().fill('─').junction('─');
    table.load_style(presets::NOTHING.header_separator(rule)).set_header(header);
    table
}

/// `role` is `None` for a peer that is not in the fleet.
fn role_name(role: Option<Role>) -> &'static str {
    match role {
        Some(Role::Member) => "member",
        Some(Role::Reader) => "reader",
        None => "none",
    }
}

fn millis(time: Option<Duration>) -> String {
    time.map_or_else(|| "?".to_owned(), |time| format!("{:.2} ms", time.as_secs_f64() * 1e3))
}

fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// One line for each value.
fn json_lines(values: impl Iterator<Item = Value>) -> String {
    values.map(|value| value.to_string() + "\n").collect()
}

fn seconds(time: Option<Duration>) -> Value {
    time.map(|time| time.as_secs_f64()).into()
}

fn peer_json(peer: &PeerStatus, name: Option<&String>) -> Value {
    json!({
        "node": peer.node.to_string(),
        "name": name,
        "address": peer.address.to_string(),
        "role": role_name(peer.role),
        "invited_by": peer.invited_by.map(|by| by.to_string()),
        "state": peer.state.to_string(),
        "round_trip_s": seconds(peer.round_trip),
        "answers_in_s": seconds(peer.answers_in),
        "hit_ratio": peer.hit_ratio,
        "log_known": peer.log_known,
        "lag": peer.lag,
    })
}

fn absent_json(absent: &AbsentNode) -> Value {
    json!({
        "node": absent.node.to_string(),
        "role": role_name(Some(absent.role)),
        "invited_by": absent.invited_by.to_string(),
        "state": "away",
    })
}

fn holder_json(holder: &HolderStatus) -> Value {
    json!({
        "node": holder.node.to_string(),
        "state": holder.state.to_string(),
        "answers_in_s": seconds(holder.answers_in),
        "hit_ratio": holder.hit_ratio,
    })
}
