//! `evalmesh status`: prints the [`Status`] of the running node, as text or JSON.
//!
//! A node stores answers (results of programs) in its ledger, a log on disk, and shares them with
//! the other nodes of its fleet.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use crate::cli::node_args::running_node;
use crate::cli::overview::{activity_rows, brief, health_rows, one_line};
use crate::cli::{DataDir, Failure, Format, background, bucket, exit, print_text, runtime};
use crate::id::NodeId;
use crate::membership::Role;
use crate::node::Copies;
use crate::node::activity::{ActivityCall, Overview, millis};
use crate::node::bucket_calls::{BucketCall, BucketStatus};
use crate::node::control::calls;
use crate::node::status::{
    AnswerCounts, FleetStatus, IndexStatus, LeaseCounts, LedgerStatus, PeerState, Status,
    TrafficCounts,
};
use crate::stream::{Metadata, Stats};

/// `evalmesh peers` lists them all.
const MAX_NAMED_PEERS: usize = 8;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    /// Also show the internals: ledger, traffic, leases, evaluators and each peer.
    #[arg(long, short)]
    verbose: bool,
}

pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    let sandboxes = Sandboxes::read(&directory);
    let row = sandboxes.as_ref().map_or_default(Sandboxes::row);
    let text = runtime()?.block_on(async {
        let mut notice = tokio::task::JoinSet::new();
        notice.spawn(async {
            tokio::time::sleep(super::doctor::PATIENCE).await;
            crate::cli::note!("evalmesh: still waiting for the node (hint: run `evalmesh doctor`)");
        });
        let node = running_node(&directory).await;
        // Agents in sandboxes start no node.
        if node.is_err() && args.format == Format::Text {
            print_text(&row)?;
        }
        let node = node?;
        let bucket = bucket::status(&node, BucketCall::Status).await;
        let status = node.call(calls::status()).await?;
        let commit = match node.call_if_known(calls::commit()).await? {
            Some(commit) => commit.map_or(Commit::Unknown, Commit::Known),
            None => Commit::NodeTooOld,
        };
        let names = node.call_if_known(calls::names()).await?.unwrap_or_default();
        let overview: Option<Overview> =
            node.call_if_known(calls::activity(&ActivityCall::Overview)).await?;
        let copies = node.call_if_known(calls::copies()).await?.flatten();
        if args.format == Format::Json {
            let running = node.call_if_known(calls::in_flight()).await?.unwrap_or_default();
            let mut value = json(
                &status,
                &commit,
                &names,
                &running,
                copies,
                overview.as_ref(),
                bucket.as_ref(),
            )?;
            value["sandboxes"] = json!(sandboxes);
            return Ok::<_, Failure>(format!("{value:#}\n"));
        }
        let mut text = head(&status, &names, copies, overview.as_ref(), bucket.as_ref());
        text.push_str(&row);
        if args.verbose {
            text = format!("{text}\n{}", details(&status, &commit, &names));
        }
        Ok(text)
    })?;
    print_text(&text)?;
    Ok(exit::OK)
}

/// The commands of coding agents that have run without the node.
#[derive(serde::Serialize)]
struct Sandboxes {
    hits: u64,
    misses: u64,
    saved_ms: u64,
}

impl Sandboxes {
    #[cfg(unix)]
    fn read(data_dir: &Path) -> Option<Self> {
        let counts = crate::commands::agents::AgentsDir::beside(data_dir).counts()?;
        Some(Self {
            hits: counts.total.hits,
            misses: counts.misses,
            saved_ms: counts.total.saved_ms,
        })
    }

    #[cfg(not(unix))]
    fn read(_: &Path) -> Option<Self> {
        None
    }

    fn row(&self) -> String {
        let calls = self.hits.saturating_add(self.misses);
        let saved = brief(millis(Duration::from_millis(self.saved_ms)));
        format!("sandboxes  {} of {calls} commands were hits; {saved} saved\n", self.hits)
    }
}

/// What a person asks first. An older node has no `overview`.
fn head(
    status: &Status,
    names: &BTreeMap<NodeId, String>,
    copies: Option<Copies>,
    overview: Option<&Overview>,
    bucket: Option<&BucketStatus>,
) -> String {
    let name = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.short());
    let too_old = "unknown; stop the node and start it again with this version".to_owned();
    let mut rows = overview.map_or_else(|| vec![("health", too_old)], health_rows);
    let (version, up) = (&status.version, brief(millis(status.uptime)));
    rows.push(("machine", format!("{}, version {version}, up for {up}", name(&status.node))));
    let peers = status.peers.iter().filter(|peer| peer.role.is_some());
    let members = peers.clone().filter(|peer| peer.role == Some(Role::Member)).count() as u64;
    let mut listed: Vec<_> = peers
        .map(|peer| match peer.state {
            PeerState::Alive => name(&peer.node),
            state => format!("{} ({state})", name(&peer.node)),
        })
        .collect();
    listed.sort();
    let more = listed.split_off(listed.len().min(MAX_NAMED_PEERS)).len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    let listed = if listed.is_empty() { "nobody".to_owned() } else { listed.join(", ") };
    let away = background::other_members(status).saturating_sub(members);
    let away = if away > 0 { format!("; {away} away") } else { String::new() };
    rows.push(match status.fleet {
        Some(_) => ("fleet", format!("connected with {listed}{more}{away}")),
        None => ("fleet", fleet_summary(None)),
    });
    rows.extend(copies.map(|copies| ("copies", copies.to_string())));
    rows.extend(bucket.map(|it| ("bucket", bucket::describe(it))));
    rows.extend(overview.map_or_default(activity_rows));
    let line = |(name, value): &(&str, String)| format!("{name:<11}{}\n", one_line(value));
    rows.iter().map(line).collect::<Vec<_>>().concat()
}

/// The commit from which the node was built.
enum Commit {
    Known(String),
    /// The node was built without git, or is part of another program.
    Unknown,
    NodeTooOld,
}

fn running_json((metadata, stats): &(Metadata, Stats)) -> serde_json::Value {
    json!({
        "id": metadata.id.map(|id| id.to_string()),
        "kind": metadata.kind,
        "arguments": metadata.arguments,
        "running_ms": stats.running_for.as_secs_f64() * 1e3,
        "bytes": stats.bytes,
    })
}

fn json(
    status: &Status,
    commit: &Commit,
    names: &BTreeMap<NodeId, String>,
    running: &[(Metadata, Stats)],
    copies: Option<Copies>,
    overview: Option<&Overview>,
    bucket: Option<&BucketStatus>,
) -> Result<serde_json::Value, Failure> {
    let mut value = serde_json::to_value(status).map_err(|error| {
        Failure::new(exit::FAILED, format!("cannot print the status: {error}"), None)
    })?;
    value["commit"] = match commit {
        Commit::Known(commit) => commit.as_str().into(),
        Commit::Unknown | Commit::NodeTooOld => serde_json::Value::Null,
    };
    value["copies"] = serde_json::json!(copies);
    value["bucket"] = json!(bucket);
    value["running"] = running.iter().map(running_json).collect();
    // People and scripts know an id as hexadecimal digits, not as a list of bytes.
    value["node"] = status.node.to_string().into();
    value["name"] = names.get(&status.node).cloned().into();
    for (peer, object) in
        status.peers.iter().zip(value["peers"].as_array_mut().into_iter().flatten())
    {
        object["node"] = peer.node.to_string().into();
        object["name"] = names.get(&peer.node).cloned().into();
        object["invited_by"] = peer.invited_by.map(|by| by.to_string()).into();
    }
    if let Some(fleet) = &status.fleet {
        value["fleet"]["founder"] = fleet.founder.to_string().into();
    }
    if let Some(Overview { summary, kinds, running, .. }) = overview {
        let commands = running.iter().filter(|run| run.is_command).map(|run| {
            json!({ "command": run.name, "running_ms": run.running_ms, "waits_for": run.waits_for })
        });
        value["commands"] = commands.collect();
        value["healthy"] = summary.is_healthy().into();
        value["problems"] = json!(summary.problems);
        value["disk"] = json!(summary.disk);
        let (total, last_day, since) = (summary.total, summary.last_day, summary.since);
        value["calls"] =
            json!({ "since": since, "total": total, "last_day": last_day, "kinds": kinds });
    }
    Ok(value)
}

/// The node's fleet and role. Members accept each other's answers; a reader may only fetch them.
fn fleet_summary(fleet: Option<&FleetStatus>) -> String {
    let Some(FleetStatus { founder, members, role, refused }) = fleet else {
        return "none, so no port is open".to_owned();
    };
    let role = match role {
        Some(Role::Member) => "a member",
        Some(Role::Reader) => "a reader",
        None => "expelled",
    };
    let refused = refused.as_ref().map_or_else(String::new, |why| format!("; peers say: {why}"));
    format!("founded by {}, {members} members, this node is {role}{refused}", founder.short())
}

/// One line for each figure: its name and its value.
fn details(status: &Status, commit: &Commit, names: &BTreeMap<NodeId, String>) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: String| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name:<11}{value}");
    };
    line("node", format!("{} (pid {}, {})", status.node, status.pid, status.version));
    if let Some(name) = names.get(&status.node) {
        line("name", name.clone());
    }
    let commit = match commit {
        Commit::Known(commit) => commit,
        Commit::Unknown => "unknown",
        Commit::NodeTooOld => "needs a newer node; stop it and start it again with this version",
    };
    line("commit", commit.to_owned());
    if let Some(directory) = &status.data_dir {
        line("data", directory.display().to_string());
    }
    line("members", fleet_summary(status.fleet.as_ref()));
    line(
        "listening",
        status.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
    );
    line("evaluators", status.evaluators.join(", "));
    line("gpu", status.gpu.clone());
    // GPUs of one class compute identical results.
    for class in &status.device_classes {
        line("", class.clone());
    }
    let ledger = &status.ledger;
    line("ledger", ledger_summary(ledger));
    if let Some(failure) = &ledger.failure {
        line("not recording", failure.clone());
    }
    line("answered", answers(&status.answers));
    line("leases", leases(&status.leases));
    line("traffic", traffic(&status.traffic));
    line("index", holder_index(&status.index, status.index_facts));
    // Slots are wasm programs registered under a name. `code` says where compiled code was found.
    if let Some(wasm) = &status.wasm {
        line(
            "wasm pool",
            format!(
                "{:.2} of the instances, {:.2} of the memories in use; {} slots",
                wasm.instances, wasm.memories, wasm.slots
            ),
        );
        for origin in wasm.code.lines() {
            line("wasm code", origin.to_owned());
        }
    }
    // Requests that are not answered yet.
    line("in flight", status.in_flight.to_string());
    // Each peer announces its answers in a numbered list, its log. This node has read that up to
    // the position `log_known`.
    for peer in &status.peers {
        let round_trip = peer
            .round_trip
            .map_or_else(|| "?".to_owned(), |trip| format!("{:.2} ms", trip.as_secs_f64() * 1e3));
        let name = names.get(&peer.node).map_or_default(|name| format!(" ({name})"));
        line(
            "peer",
            format!(
                "{}{name} at {}, {round_trip}, log known to {}",
                peer.node.short(),
                peer.address,
                peer.log_known
            ),
        );
    }
    // Addresses to which no connection could be made.
    for refused in &status.refused {
        line("refused", format!("{}: {}", refused.address, refused.reason));
    }
    text
}

/// An epoch begins each time the ledger is opened for writing. Durable entries are synced to disk.
fn ledger_summary(ledger: &LedgerStatus) -> String {
    format!(
        "{} answers, {} entries ({} durable) in {} epochs, {} damaged",
        ledger.answers, ledger.entries, ledger.durable, ledger.epochs, ledger.damaged
    )
}

/// Where answers came from. `joined` counts callers that shared an identical request in flight.
fn answers(answers: &AnswerCounts) -> String {
    format!(
        "{} ram, {} disk, {} fetched, {} computed, {} joined",
        answers.ram, answers.disk, answers.fetched, answers.computed, answers.joined
    )
}

/// The index consists of facts, each saying that one peer has one answer. Facts are left out for
/// lack of memory, and corrected when the peer turns out not to have the answer.
fn holder_index(index: &IndexStatus, facts: u64) -> String {
    format!(
        "{facts} facts in {} bytes of at most {} ({:.1} bytes a fact), {} left out, {} corrected",
        index.bytes, index.budget, index.bytes_per_fact, index.dropped, index.corrected
    )
}

/// A lease lets one node compute an answer while the others that want it wait. It is lost if that
/// node or its evaluation fails.
fn leases(leases: &LeaseCounts) -> String {
    format!("{} given, {} waited for, {} lost", leases.given, leases.followed, leases.lost)
}

/// Asks are requests to peers, and batches carry announcements of answers. A hedged ask goes to a
/// further peer because the first is slow. `dropped` counts messages that found a peer's queue
/// full, and `wasted` received bytes that were wrong, late or duplicates.
fn traffic(traffic: &TrafficCounts) -> String {
    format!(
        "{} asks sent ({} hedged), {} served, {} batches, {} failed verification, \
         {} dropped, {} bytes wasted",
        traffic.asks_sent,
        traffic.hedged,
        traffic.served,
        traffic.batches,
        traffic.failed_verifications,
        traffic.dropped,
        traffic.wasted
    )
}
