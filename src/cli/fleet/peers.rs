//! `evalmesh peers` and `evalmesh holders`.
//!
//! A fleet is a group of nodes that share answers (results of programs). Nodes join it by
//! invitation, as members, whose answers the others accept, or as readers that only fetch. A peer
//! is a node that this one is connected to, and a holder is a node that has a given answer.
//!
//! Each command queries the node that is running in the data directory, and returns an exit status.
//!
//! The less obvious columns of the tables:
//!
//! - `state`: whether its heartbeats arrive; `away` if not connected.
//! - `answers in`, `response time`: the peer's smoothed response time.
//! - `served`: the share of recent requests for which it had the answer.
//! - `log entries read`: of the log in which the peer announces its answers.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::names::{Names, last_seen, version};
use crate::cli::node_args::running_node;
use crate::cli::output::new_table;
use crate::cli::{DataDir, Failure, Format, exit, fleet, note, print_text, runtime};
use crate::compact::CollectMap;
use crate::id::{ContentId, NodeId};
use crate::membership::Role;
use crate::node::activity::{ActivityCall, BUCKET_KEY_ROLE, MachineRole};
use crate::node::control::{ClientError, calls};
use crate::node::fleet::machines::{Machine, Standing};
use crate::node::status::{AbsentNode, HolderStatus, PeerState, PeerStatus};

type Roles = BTreeMap<NodeId, MachineRole>;

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct PeersArgs {
    #[command(subcommand)]
    command: Option<PeersCommand>,
    /// Also list the nodes of the fleet that are not connected.
    #[arg(long)]
    all: bool,
    /// Also show how quickly each peer responds, and how much of its log this node has read.
    #[arg(long, short)]
    verbose: bool,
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
    Expel(fleet::ExpelArgs),
    /// Make a member an administrator, which can expel any machine but an administrator. Only the
    /// founder can do this.
    Promote(fleet::NodeChoice),
    /// Make an administrator an ordinary member. Those that it has expelled stay out.
    Demote(fleet::NodeChoice),
}

#[derive(Debug, clap::Args)]
pub(crate) struct HoldersArgs {
    /// The id, as `run --verbose` prints it: 64 hexadecimal digits.
    id: ContentId,
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

pub(crate) fn peers(args: &PeersArgs) -> Result<u8, Failure> {
    match &args.command {
        Some(PeersCommand::Expel(args)) => return fleet::expel(args),
        Some(PeersCommand::Promote(args)) => return fleet::set_administrator(args, true),
        Some(PeersCommand::Demote(args)) => return fleet::set_administrator(args, false),
        None => {}
    }
    let directory = args.data.resolve()?;
    let (status, mut absent, names, roles) = runtime()?.block_on(async {
        let node = running_node(&directory).await?;
        let absent = if args.all { node.call(calls::absent()).await? } else { Vec::new() };
        let status = node.call(calls::status()).await?;
        // A node of an earlier release refuses the call.
        let roles: Vec<MachineRole> =
            node.call(calls::activity(&ActivityCall::Roles)).await.unwrap_or_default();
        Ok::<_, ClientError>((status, absent, Names::ask(&node).await?, roles))
    })?;
    let roles: Roles = roles.into_iter().map(|role| (role.node.0, role)).collect_map();
    let is_key = |it: &&MachineRole| args.all && it.role == BUCKET_KEY_ROLE;
    for key in roles.values().filter(is_key) {
        let node = key.node.0;
        absent.extend(key.invited_by.map(|by| AbsentNode {
            node,
            role: Role::Member,
            invited_by: by.0,
        }));
    }
    if args.format == Format::Json {
        let complete = |object, node| {
            let mut object = with_machine(object, node, &names);
            object["keeper"] = json!(roles.get(&node).map(|it| it.is_keeper));
            object["label"] = json!(roles.get(&node).and_then(|it| it.label.as_ref()));
            object
        };
        let peers = status.peers.iter().map(|it| complete(peer_json(it), it.node));
        let absent = absent.iter().map(|it| complete(absent_json(it), it.node));
        return print_text(&json_lines(peers.chain(absent))).map(|()| exit::OK);
    }
    let all = absent.len();
    absent.retain(|it| names.machine(it.node).is_none_or(|it| it.member_until.is_none()));
    print_text(&peers_text(&status.peers, &absent, &names, &roles))?;
    if args.verbose {
        print_text(&traffic_text(&status.peers, &names))?;
    }
    if absent.len() < all {
        note!(
            "short-lived members that are away: {}; `--format json` lists them",
            all - absent.len()
        );
    }
    Ok(exit::OK)
}

fn peers_text(peers: &[PeerStatus], absent: &[AbsentNode], names: &Names, roles: &Roles) -> String {
    let mut table = new_table([
        "id",
        "name",
        "address",
        "role",
        "label",
        "invited by",
        "version",
        "last seen",
        "state",
    ]);
    let mut add = |node: NodeId, address: Option<_>, role, invited_by: Option<NodeId>, state| {
        let machine = names.machine(node);
        let role = machine.map_or(role_name(role), Machine::role);
        let mut role = roles.get(&node).map_or(role, |it| &it.role).to_owned();
        if roles.get(&node).is_some_and(|it| it.is_keeper) {
            role.push_str(", keeper");
        }
        let address = address.or(machine.and_then(|it| it.address));
        table.add_row([
            node.short(),
            names.name(node).unwrap_or_default(),
            address.map_or_default(|it| it.to_string()),
            role,
            roles.get(&node).and_then(|it| it.label.clone()).unwrap_or_default(),
            invited_by.map_or_else(|| "?".to_owned(), |by| names.label(by)),
            machine.and_then(version).unwrap_or_default(),
            machine.map_or_default(last_seen),
            match state {
                PeerState::Suspect | PeerState::Dead => "not responding".to_owned(),
                state => state.to_string(),
            },
        ]);
    };
    for peer in peers {
        add(peer.node, Some(peer.address), peer.role, peer.invited_by, peer.state);
    }
    for absent in absent {
        add(absent.node, None, Some(absent.role), Some(absent.invited_by), PeerState::Away);
    }
    format!("{table}\n")
}

fn traffic_text(peers: &[PeerStatus], names: &Names) -> String {
    let mut table = new_table([
        "machine",
        "round trip",
        "response time",
        "requests served",
        "log entries read",
        "unread",
    ]);
    for peer in peers {
        table.add_row([
            names.label(peer.node),
            millis(peer.round_trip),
            millis(peer.answers_in),
            percent(peer.hit_ratio),
            peer.log_known.to_string(),
            peer.lag.to_string(),
        ]);
    }
    format!("\n{table}\n")
}

/// Lists the other nodes that hold an answer. Fails if none is known.
pub(crate) fn holders(args: &HoldersArgs) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    let (holders, names) = runtime()?.block_on(async {
        let node = running_node(&directory).await?;
        Ok::<_, ClientError>((node.call(calls::holders(args.id)).await?, Names::ask(&node).await?))
    })?;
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
        Format::Json => json_lines(
            holders.nodes.iter().map(|it| with_machine(holder_json(it), it.node, &names)),
        ),
        Format::Text => {
            let mut table =
                new_table(["holder", "state", "answers in", "served", "name", "last seen"]);
            for HolderStatus { node, state, hit_ratio, answers_in } in &holders.nodes {
                table.add_row([
                    node.to_string(),
                    state.to_string(),
                    millis(*answers_in),
                    percent(*hit_ratio),
                    names.name(*node).unwrap_or_default(),
                    names.machine(*node).map_or_default(last_seen),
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

/// Adds what is known of a node's machine to an object.
fn with_machine(mut object: Value, node: NodeId, names: &Names) -> Value {
    let machine = names.machine(node);
    let standing = machine.map(|it| it.standing);
    object["name"] = json!(machine.and_then(|it| it.name.as_ref()));
    object["version"] = json!(machine.and_then(version));
    object["last_seen_us"] = json!(machine.and_then(|it| it.last_seen));
    object["member_until_us"] = json!(machine.and_then(|it| it.member_until));
    object["administrator"] =
        json!(standing.map(|it| matches!(it, Standing::Founder | Standing::Administrator)));
    if object["address"].is_null() {
        object["address"] = json!(machine.and_then(|it| it.address));
    }
    object
}

fn peer_json(peer: &PeerStatus) -> Value {
    json!({
        "node": peer.node.to_string(),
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
