//! A node of a simulated fleet: the parts of a real node, without its threads and its network. The
//! simulator moves its loop and its recorder, and carries its frames.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::driver::Driver;
pub(crate) use super::evaluators::Evaluate;
use super::evaluators::Evaluators;
use super::fleet::file::{Fleet, FleetFile};
use super::limits::EVENT_QUEUE_CAPACITY;
pub(crate) use super::peer_streams::Outgoing;
use super::peer_streams::PeerEvent;
use super::{Node, NodeBuilder, StartError, control, spawn};
use crate::cassette::SteppedRecorder;
use crate::evaluator::Evaluator;
use crate::id::NodeId;
use crate::identity::{Identity, Signer, Verifier};
use crate::ledger::Storage;
use crate::membership::Grant;

/// What the simulator gives a node in place of a data directory.
pub(crate) struct Parts {
    pub(crate) name: String,
    pub(crate) identity: Identity,
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) verifier: Arc<dyn Verifier>,
    pub(crate) founder: NodeId,
    pub(crate) grants: Vec<Grant>,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) segment_bytes: u64,
}

pub(crate) struct SteppedNode {
    driver: Driver,
    pub(crate) recorder: SteppedRecorder,
    /// What serves each client, oldest first, which is the order in which they lose this node. A
    /// runtime drops its tasks in an order that differs from one play to the next.
    clients: Vec<Shared<BoxFuture<'static, ()>>>,
}

impl SteppedNode {
    /// Starts a node whose tasks run on the current runtime.
    pub(crate) fn start(
        mut settings: NodeBuilder,
        parts: Parts,
        adapt: impl Fn(Arc<dyn Evaluator>, Evaluate) -> Arc<dyn Evaluator>,
    ) -> Result<Self, StartError> {
        let Parts { name, identity, signer, verifier, founder, grants, storage, segment_bytes } =
            parts;
        (settings.name, settings.data_dir, settings.disk_budget) = (Some(name), None, None);
        #[cfg(feature = "net")]
        drop(settings.network.take());
        let fleet = FleetFile::in_memory(Fleet { grants, ..Fleet::new(founder, [0; 32]) });
        let (writer, on_durable, durable) =
            settings.open_ledger(storage, identity.node(), segment_bytes)?;
        let (recorder, handle) = SteppedRecorder::new(writer, on_durable);
        let evaluators = Evaluators::simulated(&settings, adapt)?;
        let (events, queue) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let node =
            settings.assemble(&identity, fleet, handle, evaluators, Handle::current(), events);
        let mut driver = settings.build_driver(node, signer, queue, durable)?;
        (driver.effects.outbox, driver.effects.verifier) = (Some(RefCell::default()), verifier);
        Ok(Self { driver, recorder, clients: Vec::new() })
    }

    pub(crate) fn node(&self) -> &Node {
        &self.driver.effects.node
    }

    /// Handles all that is ready, and returns when the next timer is due.
    pub(crate) fn step(&mut self) -> Instant {
        self.driver.step()
    }

    pub(crate) fn has_events(&self) -> bool {
        self.driver.has_events()
    }

    /// Whether the loop has nothing to do but to exchange signs of life with its peers.
    pub(crate) fn only_waits(&self) -> bool {
        self.driver.fabric.only_waits()
    }

    /// Has the loop disregard a time in which no node of the fleet was stepped.
    pub(crate) fn skip(&mut self, time: Duration) {
        self.driver.clock.skip(time);
        self.driver.fabric.note_skipped(time);
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.driver.fabric.in_flight()
    }

    pub(crate) fn take_outgoing(&self) -> Vec<Outgoing> {
        self.driver.effects.outbox.as_ref().map_or_default(RefCell::take)
    }

    pub(crate) fn on_connected(&mut self, peer: NodeId, address: SocketAddr) {
        self.on_disconnected(peer);
        self.driver.on_peer_event(PeerEvent::Up(peer, address));
    }

    pub(crate) fn on_disconnected(&mut self, peer: NodeId) {
        if self.driver.effects.network.peers.contains_key(&peer) {
            self.driver.on_peer_event(PeerEvent::Down(peer, "the connection ended".to_owned()));
        }
    }

    pub(crate) fn on_frame(&mut self, peer: NodeId, frame: Bytes) {
        self.driver.on_peer_event(PeerEvent::Frame(peer, frame));
    }

    /// Serves a client of the control socket.
    pub(crate) fn accept(&mut self, client: DuplexStream) {
        let serving = control::serve_in_memory(self.node().clone(), client).boxed().shared();
        spawn(&self.node().runtime(), serving.clone());
        self.clients.push(serving);
    }
}
