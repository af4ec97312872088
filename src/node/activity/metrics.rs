//! The metrics of a node, in the `OpenMetrics` text format.
//!
//! Counters begin at 0 with each start, as Prometheus expects. Apart from the node's own name and
//! the members that disagree, labels have a fixed set of values.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use super::lookup::{Credit, Kind, Lookup, Outcome, Reason, Source};
use super::overview::Summary;
use crate::cassette::refutations::Disagreement;
use crate::node::status::{PeerState, Status};

/// Clones share their values.
#[derive(Clone)]
pub(super) struct Counters {
    hits: Family<HitLabels, Counter>,
    misses: Family<MissLabels, Counter>,
    saved: Family<KindLabel, Counter<f64, AtomicU64>>,
    hit_times: Family<KindLabel, Histogram>,
    miss_times: Family<KindLabel, Histogram>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabel {
    kind: Kind,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HitLabels {
    kind: Kind,
    source: Source,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MissLabels {
    kind: Kind,
    reason: Reason,
}

impl Default for Counters {
    fn default() -> Self {
        /// From 10 microseconds to 45 minutes.
        fn times() -> Histogram {
            Histogram::new(exponential_buckets(1e-5, 4.0, 15))
        }
        Self {
            hits: Family::default(),
            misses: Family::default(),
            saved: Family::default(),
            hit_times: Family::new_with_constructor(times),
            miss_times: Family::new_with_constructor(times),
        }
    }
}

impl Counters {
    pub(super) fn add(&self, lookup: &Lookup) {
        let (kind, took) = (lookup.kind, lookup.took.as_secs_f64());
        match lookup.outcome {
            Outcome::Hit { source, saved } => {
                self.hits.get_or_create(&HitLabels { kind, source }).inc();
                self.saved.get_or_create(&KindLabel { kind }).inc_by(saved.as_secs_f64());
                self.hit_times.get_or_create(&KindLabel { kind }).observe(took);
            }
            Outcome::Miss { reason, .. } => {
                self.misses.get_or_create(&MissLabels { kind, reason }).inc();
                self.miss_times.get_or_create(&KindLabel { kind }).observe(took);
            }
        }
    }

    pub(super) fn credit(&self, credit: &Credit) {
        if let Credit::Parts { saved, .. } = credit {
            let label = KindLabel { kind: Kind::Command };
            self.saved.get_or_create(&label).inc_by(saved.as_secs_f64());
        }
    }

    fn register(&self, registry: &mut Registry) {
        // `rate()` would miss the first increase of a series that did not exist before.
        for &kind in Kind::ALL {
            drop(self.saved.get_or_create(&KindLabel { kind }));
            for &source in Source::ALL {
                drop(self.hits.get_or_create(&HitLabels { kind, source }));
            }
            for &reason in Reason::ALL {
                drop(self.misses.get_or_create(&MissLabels { kind, reason }));
            }
        }
        let Self { hits, misses, saved, hit_times, miss_times } = self.clone();
        registry.register("hits", "Calls that got a cached answer", hits);
        registry.register("misses", "Calls that had to run", misses);
        registry.register("saved_seconds", "Time that hits have saved", saved);
        registry.register("hit_duration_seconds", "How long hits took", hit_times);
        registry.register("miss_duration_seconds", "How long misses took", miss_times);
    }
}

pub(super) fn encode(
    counters: &Counters,
    status: &Status,
    summary: &Summary,
    name: Option<String>,
    disagreements: &[Disagreement],
) -> String {
    let mut registry = Registry::with_prefix("evalmesh");
    let about = [
        ("id", status.node.to_string()),
        ("name", name.unwrap_or_default()),
        ("version", status.version.clone()),
    ];
    registry.register("node", "The node", Info::new(about));
    counters.register(&mut registry);
    register_gauges(&mut registry, status, summary);
    register_traffic(&mut registry, status);
    register_disagreements(&mut registry, disagreements);
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = text::encode(&mut text, &registry);
    text
}

fn register_gauges(registry: &mut Registry, status: &Status, summary: &Summary) {
    let (ledger, disk) = (&status.ledger, &summary.disk);
    let members = status.fleet.as_ref().map_or(1, |fleet| fleet.members);
    for (name, help, value) in [
        ("healthy", "1 unless the node has a fault", Some(u64::from(summary.is_healthy()))),
        ("uptime_seconds", "Time since the start", Some(status.uptime.as_secs())),
        ("running", "Commands, tools and programs that run or wait", Some(summary.running)),
        ("answers", "Recorded answers", Some(ledger.answers)),
        ("damaged_entries", "Entries of the ledger that were found damaged", Some(ledger.damaged)),
        ("disk_used_bytes", "Disk space that answers take", disk.used),
        ("disk_budget_bytes", "Disk space that answers may take", disk.budget),
        ("disk_free_bytes", "Free space on the disk of the data directory", disk.free),
        ("holder_index_bytes", "Memory for who holds which answer", Some(status.index.bytes)),
        ("fleet_members", "Members of the fleet, connected or not", Some(members)),
    ] {
        if let Some(value) = value {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            registry.register(name, help, ConstGauge::new(value));
        }
    }
    let peers = Family::<[(&str, String); 1], Gauge>::default();
    for state in [PeerState::Alive, PeerState::Suspect, PeerState::Dead] {
        let count = status.peers.iter().filter(|peer| peer.state == state).count();
        peers.get_or_create(&[("state", state.to_string())]).set(count.try_into().unwrap_or(0));
    }
    registry.register("peers", "Connected peers", peers);
    if let Some(wasm) = &status.wasm {
        for (name, help, share) in [
            ("wasm_pool_instances_ratio", "Share of the wasm instances in use", wasm.instances),
            ("wasm_pool_memories_ratio", "Share of the wasm memories in use", wasm.memories),
        ] {
            registry.register(name, help, ConstGauge::new(share));
        }
    }
}

fn register_disagreements(registry: &mut Registry, disagreements: &[Disagreement]) {
    let by_member = Family::<[(&str, String); 1], Gauge>::default();
    for (member, count) in Disagreement::count_by_node(disagreements) {
        by_member.get_or_create(&[("member", member.to_string())]).set(count.into());
    }
    let help = "Commands that ended differently on this member and another one";
    registry.register("disagreements", help, by_member);
}

fn register_traffic(registry: &mut Registry, status: &Status) {
    let traffic = &status.traffic;
    for (name, help, value) in [
        ("peer_requests_sent", "Requests for answers that were sent", traffic.asks_sent),
        ("peer_requests_served", "Requests of peers that were answered", traffic.served),
        ("peer_wasted_bytes", "Received bytes that were wrong, late or duplicates", traffic.wasted),
        ("peer_dropped_messages", "Messages that found a peer's queue full", traffic.dropped),
        ("failed_verifications", "Invalid messages of peers", traffic.failed_verifications),
    ] {
        registry.register(name, help, ConstCounter::new(value));
    }
}
