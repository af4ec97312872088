//! Collects a node's [`Status`], and lists the holders of an answer (a cached result): the peers
//! that have recorded it.
//!
//! Most of the data belongs to the fabric, the state machine inside the node's event loop
//! ([`Driver`]), so it is read by a closure that is sent to the loop. The fabric learns about
//! holders from the logs of answers that peers publish. Storage figures come from the ledger (the
//! answers on disk) and the cassette (its index and cache). `status.rs` documents each field.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::Node;
use super::driver::{Driver, Event};
use super::status::{
    AnswerCounts, FleetStatus, HolderStatus, Holders, IndexStatus, LeaseCounts, LedgerStatus,
    PeerStatus, RefusedPeer, Status, TrafficCounts,
};
use crate::compact::SortCompact;
use crate::error::EvalError;
use crate::fabric::Counters;
use crate::id::ContentId;
use crate::limits::MAX_HOLDERS;

/// The part of the status that only the node's loop knows.
#[derive(Default)]
struct Snapshot {
    /// The group of nodes that this one belongs to. `None` if its network is not running.
    fleet: Option<FleetStatus>,
    addresses: Vec<std::net::SocketAddr>,
    peers: Vec<PeerStatus>,
    refused: Vec<RefusedPeer>,
    counters: Counters,
    /// Messages to peers that were not sent.
    dropped: u64,
    /// How many answers are being fetched or computed.
    in_flight: u64,
    /// Entries of the holder index, which says which peers have which answers.
    index_facts: u64,
    index: IndexStatus,
}

impl Snapshot {
    fn of(driver: &Driver) -> Self {
        let Driver { clock, fabric, effects, .. } = driver;
        let now = clock.now();
        let members = fabric.members();
        // Each node's role in the fleet, and who invited it.
        let admissions: BTreeMap<_, _> = members.admissions().collect();
        let peer_status = |(node, address): (&_, &_)| PeerStatus {
            node: *node,
            address: fabric.listens_at(*node).unwrap_or(*address),
            role: admissions.get(node).map(|admission| admission.role),
            invited_by: admissions.get(node).map(|admission| admission.invited_by),
            round_trip: fabric.round_trip(*node),
            log_known: fabric.holders().known_length(*node),
            lag: fabric.lag(*node),
            state: fabric.liveness(now, *node).into(),
            hit_ratio: fabric.hit_ratio(*node),
            answers_in: fabric.answer_latency(*node),
        };
        let index = fabric.holders().stats();
        let own_admission = admissions.get(&effects.node.id());
        let is_counted = |node: &&_| {
            let is_here = **node == effects.node.id() || !fabric.has_ended(now, **node);
            members.is_lasting_member(**node) || (is_here && members.is_member(**node))
        };
        let mut fleet = FleetStatus {
            founder: members.founder(),
            members: admissions.keys().filter(is_counted).count() as u64,
            role: own_admission.map(|admission| admission.role),
            refused: effects.network.not_admitted.map(|why| why.to_string()),
        };
        let has_no_peers = effects.node.inner.fleet.has_no_peers;
        if has_no_peers {
            // It expects nobody, and needs no grant to read.
            fleet.members = own_admission.is_some().into();
            if members.own_label(effects.node.id()).is_none() {
                fleet.role = Some(crate::membership::Role::Reader);
            }
        }
        Self {
            fleet: (has_no_peers || effects.peers.is_up() || effects.outbox.is_some())
                .then_some(fleet),
            addresses: effects.network.listening.clone(),
            peers: effects.network.peers.iter().map(peer_status).collect(),
            refused: effects.network.refused.values().cloned().collect(),
            counters: fabric.counters(),
            dropped: effects.network.dropped,
            in_flight: fabric.in_flight() as u64,
            index_facts: fabric.holders().len() as u64,
            index: IndexStatus {
                bytes: index.bytes,
                budget: index.budget,
                bytes_per_fact: index.bytes_per_fact(),
                dropped: index.dropped,
                corrected: index.corrected,
            },
        }
    }
}

impl Node {
    /// Has the loop call a function that reads its state, and returns what that function returns.
    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Driver) -> T + Send + 'static,
    ) -> Result<T, EvalError> {
        let event = |caller: tokio::sync::oneshot::Sender<T>| {
            // Whoever asked may have gone away.
            Event::Inspect(Box::new(move |driver| drop(caller.send(read(driver)))))
        };
        self.call(event).await
    }

    /// The other nodes that have an answer to the request with this id, according to their logs.
    /// The most responsive come first.
    pub async fn holders(&self, id: ContentId) -> Result<Holders, EvalError> {
        let mut holders = self
            .inspect(move |Driver { clock, fabric, effects, .. }| {
                let status = |node| HolderStatus {
                    node,
                    state: fabric.liveness(clock.now(), node).into(),
                    hit_ratio: fabric.hit_ratio(node),
                    answers_in: fabric.answer_latency(node),
                };
                let nodes = fabric.holders().holders(id.fingerprint());
                // The list may be incomplete if a peer's log is not fully read yet, or the index
                // has reached a limit.
                let is_behind = effects.network.peers.keys().any(|peer| fabric.lag(*peer) > 0);
                let has_dropped = fabric.holders().stats().dropped > 0;
                let is_partial = nodes.len() >= MAX_HOLDERS || is_behind || has_dropped;
                Holders { nodes: nodes.into_iter().map(status).collect(), is_partial }
            })
            .await?;
        let order = |it: &HolderStatus| (it.state, it.answers_in.unwrap_or(Duration::MAX));
        holders.nodes.sort_compact_by_key(order);
        Ok(holders)
    }

    /// The status of the node. If the node has stopped, the part about its peers is empty.
    pub async fn status(&self) -> Status {
        let loop_state = self.inspect(Snapshot::of).await.unwrap_or_default();
        let Snapshot { counters, index, index_facts, .. } = loop_state;
        let inner = &*self.inner;
        let (ledger, cassette) = (self.cassette().ledger(), self.cassette().stats());
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Status {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: inner.me,
            pid: std::process::id(),
            uptime: inner.clock.now().0,
            data_dir: inner.data_dir.clone(),
            fleet: loop_state.fleet,
            addresses: loop_state.addresses,
            evaluators: inner.evaluators.versions(),
            peers: loop_state.peers,
            refused: loop_state.refused,
            in_flight: loop_state.in_flight,
            index_facts,
            index,
            answers: AnswerCounts {
                ram: load(&inner.ram_hits),
                disk: load(&inner.disk_hits),
                fetched: counters.fetched,
                computed: counters.computed,
                joined: counters.joined,
            },
            leases: LeaseCounts {
                given: counters.leases_given,
                followed: counters.followed,
                lost: counters.leases_lost,
            },
            traffic: TrafficCounts {
                asks_sent: counters.asks_sent,
                hedged: counters.hedged,
                served: counters.served,
                batches: counters.batches,
                failed_verifications: counters.failed_verifications,
                wasted: counters.wasted,
                dropped: loop_state.dropped,
            },
            ledger: LedgerStatus {
                entries: ledger.length(),
                durable: ledger.durable(),
                epochs: ledger.lineage().len() as u64,
                answers: cassette.records,
                damaged: cassette.damaged,
                failure: cassette.failure,
            },
            #[cfg(feature = "wasm")]
            wasm: Some(self.wasm_status()),
            #[cfg(not(feature = "wasm"))]
            wasm: None,
            #[cfg(feature = "gpu")]
            gpu: self.gpu_summary(),
            #[cfg(not(feature = "gpu"))]
            gpu: "not in this build".to_owned(),
            #[cfg(feature = "gpu")]
            device_classes: self.device_classes(),
            #[cfg(not(feature = "gpu"))]
            device_classes: Vec::new(),
        }
    }

    #[cfg(feature = "wasm")]
    fn wasm_status(&self) -> super::status::WasmStatus {
        let gauges = self.inner.evaluators.wasm.gauges();
        super::status::WasmStatus {
            instances: gauges.instances,
            memories: gauges.memories,
            slots: self.inner.slots.list().len() as u64,
            code: self.inner.evaluators.wasm.artifacts().to_string(),
        }
    }
}
