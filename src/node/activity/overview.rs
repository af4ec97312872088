//! What `evalmesh status` and the dashboard show: the health and counts of this node, and the
//! summaries of its peers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::history::{Miss, Tally, Usage};
use super::lookup::{Hex, Kind};
use super::roles::MachineRole;
use super::{OUTPUT_TAIL_BYTES, is_current, millis};
use crate::compact::{CollectMap, SortCompact};
use crate::id::{ContentId, NodeId};
use crate::ledger::{Compactor, disk_space};
use crate::membership::Role;
use crate::node::COMMIT;
use crate::node::Node;
use crate::node::redaction::Redaction;
use crate::node::status::{PeerState, PeerStatus, Status};
use crate::stream::protocol::Outcome;

/// All that a node knows of its own activity. Times without a unit are seconds since 1970.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Overview {
    pub(crate) summary: Summary,
    pub(crate) kinds: BTreeMap<Kind, Tally>,
    /// The oldest first.
    pub(crate) running: Vec<Run>,
    minutes: BTreeMap<u64, Tally>,
    hours: BTreeMap<u64, Tally>,
    costliest: Vec<Usage>,
    misses: VecDeque<Miss>,
}

/// What a node tells the members of its fleet.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Summary {
    pub(crate) version: String,
    pub(crate) commit: Option<String>,
    /// Its clock.
    pub(crate) now_ms: f64,
    /// When it began to count.
    pub(crate) since: u64,
    pub(crate) total: Tally,
    pub(crate) last_day: Tally,
    pub(crate) running: u64,
    pub(crate) disk: Disk,
    pub(crate) problems: Vec<Problem>,
}

/// Bytes. A node in memory has none of them, and `used` is missing until it is measured.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Disk {
    pub(crate) used: Option<u64>,
    pub(crate) budget: Option<u64>,
    pub(crate) free: Option<u64>,
}

/// Something that the node's owner should act on.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Problem {
    /// The check of `evalmesh doctor` that it belongs to.
    pub(crate) topic: String,
    /// Whether the node fails at its job. Otherwise this is a warning.
    pub(crate) is_fault: bool,
    pub(crate) what: String,
    pub(crate) remedy: String,
}

/// A command, tool or program that has not ended.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) name: String,
    /// For `evalmesh follow`. A command has none.
    pub(crate) id: Option<Hex<ContentId>>,
    pub(crate) is_command: bool,
    pub(crate) running_ms: f64,
    pub(crate) waits_for: Option<String>,
    output: String,
}

/// A node of the fleet.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) node: Hex<NodeId>,
    pub(crate) name: Option<String>,
    pub(crate) is_local: bool,
    pub(crate) state: PeerState,
    pub(crate) is_reader: bool,
    /// `None` if it is in no fleet, or the node that was asked is of an earlier release.
    pub(crate) in_fleet: Option<MachineRole>,
    pub(crate) round_trip_ms: Option<f64>,
    /// `None` for a reader, an older version, or a node that does not respond.
    pub(crate) summary: Option<Summary>,
    /// How far its clock is ahead of this node's.
    pub(crate) clock_offset_ms: Option<f64>,
}

impl Summary {
    pub(crate) fn is_healthy(&self) -> bool {
        !self.problems.iter().any(|problem| problem.is_fault)
    }
}

impl Problem {
    pub(crate) fn fault(topic: &str, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { topic: topic.to_owned(), is_fault: true, what: what.into(), remedy: remedy.into() }
    }

    pub(crate) fn warning(topic: &str, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { is_fault: false, ..Self::fault(topic, what, remedy) }
    }
}

impl Disk {
    pub(crate) fn problem(&self) -> Option<Problem> {
        let free = self.free.filter(|free| *free < LOW_DISK_BYTES)?;
        let what = format!("only {} of the disk are free", bytesize::ByteSize(free));
        let remedy = "free some space, or lower `disk_budget` in config.toml";
        Some(Problem::warning("disk", what, remedy))
    }
}

impl Node {
    pub(crate) async fn overview(&self) -> Overview {
        let (summary, running) = (self.summary().await, self.runs());
        let history = &self.inner.activity.state().history;
        Overview {
            summary,
            kinds: history.kinds.clone(),
            running,
            minutes: history.minutes.clone(),
            hours: history.hours.clone(),
            costliest: history.costliest(),
            misses: history.misses.clone(),
        }
    }

    pub(crate) async fn summary(&self) -> Summary {
        let (status, disk) = (self.status_without_ended().await, self.disk().await);
        let mut problems = problems(&status);
        problems.extend(disk.problem());
        problems.extend(isolation(&status));
        #[cfg(feature = "bucket")]
        if let Some(problem) = self.bucket_problem() {
            problems.push(Problem::warning("bucket", problem.what, problem.remedy));
        }
        if let Ok(count @ 1..) = self.inspect(|driver| driver.fabric.unstored_answers()).await {
            let what = format!("could not write {count} of the answers that it should keep");
            let remedy = "free some space on the disk; the keeper then catches up by itself";
            problems.push(Problem::fault("disk", what, remedy));
        }
        if self.inner.events.is_closed() {
            problems.push(Problem::fault("node", "the node has stopped", "see its log"));
        }
        let (running, now) = (self.runs().len() as u64, self.unix_micros());
        let state = self.inner.activity.state();
        problems.extend(state.problems.values().cloned());
        Summary {
            version: status.version,
            commit: COMMIT.get().cloned(),
            now_ms: millis(Duration::from_micros(now)),
            since: state.history.since,
            total: Tally::sum(state.history.kinds.values()),
            last_day: state.history.last_day(now),
            running,
            disk,
            problems,
        }
    }

    /// The response to a member's `Op::Summary`.
    pub(in crate::node) async fn summary_for_peer(&self) -> Outcome {
        let json = serde_json::to_vec(&self.summary().await);
        json.map_or(Outcome::Unknown, |json| Outcome::Bytes(json.into()))
    }

    /// Adds, replaces or removes what the node's process has found wrong with `part`.
    #[cfg(feature = "cli")]
    pub(crate) fn set_problem(&self, part: &'static str, problem: Option<Problem>) {
        let problems = &mut self.inner.activity.state().problems;
        drop(match problem {
            Some(problem) => problems.insert(part, problem),
            None => problems.remove(part),
        });
    }

    /// A runner that is switched off stays among the peers until its connection times out.
    pub(super) async fn status_without_ended(&self) -> Status {
        let mut status = self.status().await;
        if let Ok(members) = self.inspect(|driver| Arc::clone(driver.fabric.members())).await {
            status
                .peers
                .retain(|it| it.state == PeerState::Alive || members.is_lasting_member(it.node));
        }
        status
    }

    /// This node, its peers, and the members that are away but expected back.
    pub(crate) async fn fleet_overview(&self) -> Vec<Machine> {
        let status = self.status_without_ended().await;
        let names = self.names().await;
        let roles = self.roles().await;
        let roles = roles.into_iter().map(|it| (it.node.0, it)).collect_map();
        let machine = |node: NodeId, state, role| Machine {
            node: Hex(node),
            name: names.get(&node).cloned().or_else(|| roles.get(&node)?.name.clone()),
            in_fleet: roles.get(&node).cloned(),
            is_local: node == self.id(),
            state,
            is_reader: role == Some(Role::Reader),
            round_trip_ms: None,
            summary: None,
            clock_offset_ms: None,
        };
        let role = status.fleet.as_ref().and_then(|fleet| fleet.role);
        let summary = Some(self.summary().await);
        let mut machines = vec![Machine { summary, ..machine(self.id(), PeerState::Alive, role) }];
        let peers = || status.peers.iter().filter(|peer| peer.role.is_some());
        let responses = join_all(peers().map(|peer| self.ask_summary(peer.node))).await;
        for (PeerStatus { node, state, role, round_trip, .. }, response) in peers().zip(responses) {
            let ((summary, clock_offset_ms), known) =
                (response.unzip(), machine(*node, *state, *role));
            let round_trip_ms = round_trip.map(millis);
            machines.push(Machine { round_trip_ms, summary, clock_offset_ms, ..known });
        }
        for (node, role) in &roles {
            let is_listed = *node == self.id() || peers().any(|peer| peer.node == *node);
            if role.is_lasting && !is_listed {
                machines.push(machine(*node, PeerState::Away, Some(Role::Member)));
            }
        }
        machines
    }

    /// A member's summary, and how far its clock is ahead.
    pub(in crate::node) async fn ask_summary(&self, peer: NodeId) -> Option<(Summary, f64)> {
        let asked_at = self.unix_micros();
        let json = timeout(PEER_PATIENCE, self.ask_summary_json(peer)).await.ok()??;
        let now = Duration::from_micros(asked_at.midpoint(self.unix_micros()));
        let summary: Summary =
            serde_json::from_slice(json.get(..MAX_SUMMARY).unwrap_or(&json)).ok()?;
        let offset = summary.now_ms - millis(now);
        Some((summary, offset))
    }

    pub(super) async fn names(&self) -> BTreeMap<NodeId, String> {
        self.inspect(|driver| driver.fabric.names()).await.unwrap_or_default()
    }

    fn runs(&self) -> Vec<Run> {
        let (mut runs, now) = (Vec::new(), self.inner.clock.now().0);
        for (metadata, stats, output) in self.inner.streams.tails(OUTPUT_TAIL_BYTES) {
            let kind = metadata.kind.as_ref().map_or("", |kind| kind.as_str());
            if kind != TURN_KIND {
                runs.push(Run {
                    name: format!("{kind} {}", metadata.arguments).trim_end().to_owned(),
                    id: metadata.id.map(Hex),
                    is_command: false,
                    running_ms: millis(stats.running_for),
                    waits_for: None,
                    output: Redaction::default().redact(&String::from_utf8_lossy(&output)),
                });
            }
        }
        let state = self.inner.activity.state();
        for (at, command) in state.commands.values().filter(|(at, _)| is_current(*at, now)) {
            runs.push(Run {
                name: command.line.clone(),
                id: None,
                is_command: true,
                running_ms: command.running_ms + millis(now.saturating_sub(*at)),
                waits_for: command.waits_for.clone(),
                output: command.output.clone(),
            });
        }
        runs.sort_compact_by(|a, b| b.running_ms.total_cmp(&a.running_ms));
        runs
    }

    /// The first measurement lists all files. If that takes long, it goes on in the background.
    async fn disk(&self) -> Disk {
        let activity = &self.inner.activity;
        let Some(directory) = &activity.data_dir else { return Disk::default() };
        if !std::mem::replace(&mut activity.state().is_measuring_disk, true) {
            let (activity, ledger) = (Arc::clone(activity), self.cassette().ledger().clone());
            let measuring = self.inner.runtime.spawn_blocking(move || {
                let used = Compactor::new(ledger).disk_bytes().ok();
                let mut state = activity.state();
                (state.disk_used, state.is_measuring_disk) = (used.or(state.disk_used), false);
            });
            drop(timeout(DISK_PATIENCE, measuring).await);
        }
        let free = disk_space(directory).map(|(_, free)| free);
        let budget = self.inner.recorder.disk_budget.filter(|bytes| *bytes != u64::MAX);
        Disk { used: activity.state().disk_used, budget, free }
    }
}

fn problems(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(failure) = &status.ledger.failure {
        let remedy = "free some space on the disk, and check the owner of the data directory";
        problems.push(Problem::fault("disk", format!("not recording: {failure}"), remedy));
    }
    if status.ledger.damaged > 0 {
        let what = format!("{} entries of the ledger are damaged", status.ledger.damaged);
        let remedy = "they are never served; `evalmesh ledger verify` checks the rest";
        problems.push(Problem::warning("disk", what, remedy));
    }
    let remedy = "run `evalmesh join` with a new invitation";
    match &status.fleet {
        Some(fleet) if fleet.role.is_none() => {
            problems.push(Problem::fault("fleet", "this node was expelled", remedy));
        }
        Some(fleet) if status.peers.iter().all(|peer| peer.role.is_none()) => {
            let what = fleet.refused.as_ref().map(|why| format!("peers refuse this node: {why}"));
            problems.extend(what.map(|what| Problem::fault("fleet", what, remedy)));
        }
        _ => {}
    }
    problems
}

/// A node that reaches no member still does its own work, so this is only a warning.
fn isolation(status: &Status) -> Option<Problem> {
    let fleet = status.fleet.as_ref()?;
    // A node that is expelled or refused has a fault that says more.
    if fleet.role.is_none() || fleet.refused.is_some() {
        return None;
    }
    let has_others = fleet.members > u64::from(fleet.role == Some(Role::Member));
    let responds = |it: &PeerStatus| it.role == Some(Role::Member) && it.state != PeerState::Dead;
    if !has_others || status.peers.iter().any(responds) || status.uptime < TIME_TO_CONNECT {
        return None;
    }
    let what = "not connected with any member of the fleet";
    let remedy = "check their nodes and the network; if they have moved, add an address to \
                  `peers` in config.toml";
    Some(Problem::warning("fleet", what, remedy))
}

/// How long after its start a node is expected to have reached a member.
const TIME_TO_CONNECT: Duration = Duration::from_secs(2);
/// The kind of the claim that a running command holds. Its own reports say more.
pub(crate) const TURN_KIND: &str = "command-turn";
/// With less free space, a large answer may not be recorded.
const LOW_DISK_BYTES: u64 = 256 * 1024 * 1024;
const DISK_PATIENCE: Duration = Duration::from_millis(300);
const PEER_PATIENCE: Duration = Duration::from_secs(2);
/// A longer summary is ignored.
const MAX_SUMMARY: usize = 16 * 1024;
