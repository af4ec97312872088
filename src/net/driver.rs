//! The network thread: one loop that dials peers, handles what libp2p reports, and delivers events
//! to the layer above.
//!
//! - A stream carries frames of bytes between this node and a peer. Each peer has one.
//! - A bulk stream carries only large frames, on a second connection with the peer, so that small
//!   frames do not wait for them.
//! - The schedule says which addresses are dialed, and when.
//! - A carrier is a transport: TCP or QUIC.
//! - The behaviour, a part of the libp2p swarm, decides which connections stay, and tells the loop
//!   of every [`ConnectionChange`].
//!
//! Invariant: the loop never waits for a peer or for the consumer of events, so a slow one delays
//! nobody else.

mod failures;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use futures::StreamExt;
use libp2p::core::transport::ListenerId;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, DialError, ListenError, Swarm, SwarmEvent};
use libp2p::{Multiaddr, PeerId, TransportError};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::failures::{dial_failure, inbound_failure};
use super::addr::{HostAddr, TransportKind, multiaddr, node_id, peer_id, socket_addr};
use super::behaviour::{AlreadyConnected, Behaviour};
use super::bulk_dials::BulkDials;
use super::connections::ConnectionChange;
use super::dial_schedule::{Dial, DialSchedule, TargetId};
use super::error::{DialFailure, DownReason, NetError};
use super::event_queue::EventQueue;
use super::known_peers::KnownPeers;
use super::limits::{LISTEN_WAIT, MAX_STREAMS, Timings};
use super::local_network::LocalNetwork;
use super::routes::Routes;
use super::secret::FleetSecret;
use super::transport::{self, HandshakeError, handshake_error};
use super::warnings::Warnings;
use super::{NetConfig, NetEvent};
use crate::id::NodeId;
use crate::identity::Signer;

/// What other threads ask of the driver.
#[derive(Debug)]
pub(super) enum Command {
    /// Dial a node at an address that another peer told.
    Learn(NodeId, SocketAddr),
    /// Dial a second connection to a peer, because large frames are sent or expected.
    DialForBulk(NodeId),
}

/// What the loop has to do next. Only `Stop`, which ends it, may wait.
enum Action {
    /// Handle what libp2p reports.
    Swarm(Box<SwarmEvent<ConnectionChange>>),
    /// Note that a node announced itself on the local network.
    Announced(NodeId, SocketAddr),
    /// Dial one of the addresses that were found for the name of a host.
    Resolved(Dial, std::io::Result<Vec<SocketAddr>>),
    /// Dial the addresses that are due, and start to save the known peers if that is due.
    Timer,
    Command(Command),
    /// Shut down: somebody asked for it, or nobody listens to events.
    Stop,
}

/// Everything that the network thread owns.
pub(super) struct Driver {
    swarm: Swarm<Behaviour>,
    schedule: DialSchedule,
    /// Discovery on the local network, if it is wanted and possible.
    local_network: Option<LocalNetwork>,
    /// The file with the addresses of known nodes, if there is one.
    known_peers: Option<KnownPeers>,
    /// The open streams, through which other threads send.
    routes: Arc<Routes>,
    /// The channel to the layer above. Streams put received frames into it themselves.
    events: Sender<NetEvent>,
    /// All other events, which wait here for room in `events`.
    event_queue: EventQueue,
    /// Connections that the schedule dialed, until they fail or are closed.
    dialed: BTreeMap<ConnectionId, (Dial, SocketAddr)>,
    /// Dials that wait until the name of their host is looked up.
    lookups: JoinSet<(Dial, std::io::Result<Vec<SocketAddr>>)>,
    /// When to dial second connections. They are not in `dialed`.
    bulk_dials: BulkDials,
    timings: Timings,
    /// The preferred transport.
    transport: TransportKind,
    /// Limits how often the same failure of inbound connections is logged.
    warnings: Warnings,
}

impl Driver {
    /// Binds every listener, and returns their addresses too. Must be called inside the runtime
    /// that runs the driver.
    pub(super) async fn start(
        config: &NetConfig,
        timings: Timings,
        routes: Arc<Routes>,
        events: Sender<NetEvent>,
    ) -> Result<(Self, Vec<SocketAddr>), NetError> {
        let me = config.identity.node();
        let key = transport::keypair(&config.identity).map_err(NetError::Key)?;
        let transport = transport::build(&key, &config.secret, config.transport, &timings)
            .map_err(NetError::Key)?;
        let behaviour = Behaviour::new(me, events.clone(), timings);
        let runtime = Handle::current();
        // Nobody has to wait for these tasks: they end with the runtime of the network thread.
        let settings = libp2p::swarm::Config::with_executor(move |task| drop(runtime.spawn(task)))
            .with_idle_connection_timeout(timings.open_stream)
            .with_max_negotiating_inbound_streams(MAX_STREAMS);
        let mut driver = Self {
            swarm: Swarm::new(transport, behaviour, key.public().to_peer_id(), settings),
            schedule: DialSchedule::new(me, timings),
            local_network: config.mdns.then(|| open_local_network(&config.secret, me)).flatten(),
            known_peers: None,
            routes,
            events,
            event_queue: EventQueue::default(),
            dialed: BTreeMap::new(),
            lookups: JoinSet::new(),
            bulk_dials: BulkDials::new(timings),
            timings,
            transport: config.transport,
            warnings: Warnings::default(),
        };
        let bound = driver.listen(&config.listen).await?;
        let now = Instant::now();
        config.peers.iter().for_each(|peer| driver.schedule.configure(peer, now));
        if let Some(path) = &config.known_peers {
            let (file, known) = KnownPeers::load(path.clone(), now);
            driver.known_peers = Some(file);
            for (node, addr) in known {
                driver.schedule.remember(node, addr, now);
            }
        }
        Ok((driver, bound))
    }

    /// Runs until `stop` is sent or dropped, or nobody listens to events. Then closes every
    /// connection.
    pub(super) async fn run(
        mut self,
        mut stop: oneshot::Receiver<()>,
        mut commands: Receiver<Command>,
    ) {
        loop {
            match self.next_action(&mut stop, &mut commands).await {
                Action::Stop => break,
                Action::Timer => {
                    self.dial_due();
                    self.start_saving_known_peers();
                }
                Action::Command(Command::Learn(node, addr)) => {
                    self.schedule.told(node, addr, Instant::now());
                }
                Action::Command(Command::DialForBulk(node)) => self.dial_for_bulk(node),
                Action::Resolved(dial, addresses) => self.on_resolved(dial, addresses),
                Action::Announced(node, addr) => self.on_announced(node, addr),
                Action::Swarm(event) => self.on_swarm_event(*event),
            }
        }
        self.close().await;
    }

    /// Waits for the next action. Meanwhile it delivers queued events.
    async fn next_action(
        &mut self,
        stop: &mut oneshot::Receiver<()>,
        commands: &mut Receiver<Command>,
    ) -> Action {
        loop {
            let next_save = self.known_peers.as_ref().map(|file| file.due);
            let due = self.schedule.next_due().into_iter().chain(next_save).min();
            let timer = tokio::time::sleep_until(due.unwrap_or_else(Instant::now));
            tokio::select! {
                _ = &mut *stop => return Action::Stop,
                () = self.events.closed() => return Action::Stop,
                permit = self.events.reserve(), if !self.event_queue.is_empty() => match permit {
                    Ok(permit) => self.event_queue.deliver(permit),
                    Err(_) => return Action::Stop,
                },
                (node, addr) = next_announcement(&mut self.local_network) => {
                    return Action::Announced(node, addr);
                }
                event = self.swarm.select_next_some() => return Action::Swarm(Box::new(event)),
                Some(Ok((dial, addresses))) = self.lookups.join_next() => {
                    return Action::Resolved(dial, addresses);
                }
                Some(command) = commands.recv() => return Action::Command(command),
                () = timer, if due.is_some() => return Action::Timer,
            }
        }
    }

    /// Dials every address that is due, or first looks up the name of its host.
    fn dial_due(&mut self) {
        while let Some(dial) = self.schedule.next_dial(Instant::now()) {
            match dial.addr.clone() {
                HostAddr::Ip(addr) => self.dial(dial, addr),
                HostAddr::Name(name) => drop(self.lookups.spawn(async move {
                    let found = tokio::net::lookup_host(&*name).await;
                    (dial, found.map(Iterator::collect))
                })),
            }
        }
    }

    /// The name of a host was looked up. Dials one of its addresses.
    fn on_resolved(&mut self, dial: Dial, addresses: std::io::Result<Vec<SocketAddr>>) {
        let HostAddr::Name(name) = dial.addr.clone() else { return };
        let why = match addresses {
            Ok(found) if !found.is_empty() => {
                // Two attempts in a row take the same address, since `dial` alternates transports.
                let turn = dial.failures as usize / 2;
                let addr = found[turn % found.len()];
                self.event_queue.push(NetEvent::Resolved { name, addr });
                return self.dial(dial, addr);
            }
            Ok(_) => "none is known".to_owned(),
            Err(error) => error.to_string(),
        };
        self.dial_failed(dial.id, dial.addr, DialFailure::Unresolved(why));
    }

    fn dial(&mut self, dial: Dial, addr: SocketAddr) {
        // The peer closed the last connection early. If two nodes dial each other at the same time,
        // that happens to one of the two connections and is no failure. So it is reported only
        // here, when the peer must be dialed again.
        if dial.hung_up {
            let reason = DialFailure::HungUp;
            self.event_queue.push(NetEvent::DialFailed { addr: addr.into(), reason });
        }
        let peer = dial.node.and_then(peer_id);
        if dial.node.is_some() && peer.is_none() {
            let reason = DialFailure::Unreachable("no node can have this id".to_owned());
            return self.dial_failed(dial.id, addr.into(), reason);
        }
        // Peers may tell this node an address for its own id: it listened there before, or another
        // machine has the same key, which `dial_failure` notices. Any other node that listens there
        // now is accepted as a peer, so no id is expected.
        let expected = peer.filter(|peer| peer != self.swarm.local_peer_id());
        // Attempts alternate between the preferred transport and TCP, which every node speaks.
        let transport =
            if dial.failures.is_multiple_of(2) { self.transport } else { TransportKind::Tcp };
        let opts = dial_opts(expected, multiaddr(addr, transport));
        let conn = opts.connection_id();
        self.dialed.insert(conn, (dial, addr));
        if let Err(error) = self.swarm.dial(opts) {
            self.on_dial_error(conn, &error);
        }
    }

    /// Dials a second connection to a peer, for a bulk stream, if that is possible now.
    fn dial_for_bulk(&mut self, node: NodeId) {
        let Some(addr) = self.bulk_dials.address(node, Instant::now()) else { return };
        let Some(peer) = peer_id(node) else { return };
        let opts = dial_opts(Some(peer), addr);
        let conn = opts.connection_id();
        self.bulk_dials.dialing(node, conn);
        self.swarm.behaviour_mut().dialing_for_bulk(conn);
        if let Err(error) = self.swarm.dial(opts) {
            self.on_dial_error(conn, &error);
        }
    }

    /// A dial gave no connection. It may be one of the schedule, or one for bulk.
    fn on_dial_error(&mut self, conn: ConnectionId, error: &DialError) {
        self.bulk_dials.dial_ended(conn, Instant::now());
        let Some((dial, addr)) = self.dialed.remove(&conn) else { return };
        if let DialError::Denied { cause } = error
            && let Some(AlreadyConnected { node }) = cause.downcast_ref()
        {
            self.schedule.already_connected(dial.id, *node, Instant::now());
            return;
        }
        self.dial_failed(dial.id, addr.into(), dial_failure(error, dial.node));
    }

    /// Tells the schedule that a dial failed. The schedule decides whether there is an event.
    fn dial_failed(&mut self, id: TargetId, addr: HostAddr, reason: DialFailure) {
        tracing::debug!(%addr, %reason, "a dial failed");
        if self.schedule.failed(id, &reason, Instant::now()) {
            self.event_queue.push(NetEvent::DialFailed { addr, reason });
        }
    }

    /// Starts to write the addresses of known nodes to their file, if that is due.
    fn start_saving_known_peers(&mut self) {
        let now = Instant::now();
        if let Some(file) = self.known_peers.as_mut().filter(|file| file.due <= now) {
            file.start_saving(&self.schedule.remembered(), now);
        }
    }

    /// A node announced itself. If it is new to this node, it may not know this node either.
    fn on_announced(&mut self, node: NodeId, addr: SocketAddr) {
        let is_new = self.schedule.discovered(node, addr, Instant::now());
        if is_new && let Some(network) = &mut self.local_network {
            network.answer();
        }
    }

    fn on_swarm_event(&mut self, event: SwarmEvent<ConnectionChange>) {
        let now = Instant::now();
        match event {
            SwarmEvent::Behaviour(change) => self.on_connection_change(change, now),
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, .. } => {
                if let (Some((dial, _)), Some(node)) =
                    (self.dialed.get(&connection_id), node_id(peer_id))
                {
                    self.schedule.reached(dial.id, node);
                }
            }
            SwarmEvent::OutgoingConnectionError { connection_id, error, .. } => {
                self.on_dial_error(connection_id, &error);
            }
            SwarmEvent::IncomingConnectionError { send_back_addr, error, .. } => {
                self.log_inbound_failure(&send_back_addr, &error, now);
            }
            SwarmEvent::NewListenAddr { address, .. } => {
                let Some((addr, _)) = socket_addr(&address) else { return };
                if let Some(network) = &mut self.local_network {
                    network.on_listening(addr);
                }
                self.event_queue.push(NetEvent::Listening { addr });
            }
            SwarmEvent::ExpiredListenAddr { address, .. } => {
                let Some((addr, _)) = socket_addr(&address) else { return };
                if let Some(network) = &mut self.local_network {
                    network.on_closed(addr);
                }
                self.event_queue.push(NetEvent::NotListening { addr });
            }
            SwarmEvent::ListenerError { error, .. } => tracing::warn!(%error, "a listener failed"),
            SwarmEvent::ListenerClosed { reason: Err(error), .. } => {
                tracing::error!(%error, "a listener closed");
            }
            _ => {}
        }
    }

    /// Notes that a stream is open or has ended, or that a connection failed or is closed.
    fn on_connection_change(&mut self, change: ConnectionChange, now: Instant) {
        match change {
            ConnectionChange::Up { stream, addr, transport, outbound } => {
                let peer = stream.peer();
                tracing::debug!(%peer, %addr, outbound, "connected");
                self.schedule.up(peer, now);
                if outbound {
                    self.bulk_dials.peer_up(peer, multiaddr(addr, transport));
                }
                self.routes.up(&stream, outbound);
                self.event_queue.up(NetEvent::Up { peer, addr, transport, outbound }, stream);
            }
            ConnectionChange::Down { stream, reason } => {
                let peer = stream.peer();
                tracing::debug!(%peer, %reason, "disconnected");
                stream.close();
                self.schedule.down(peer, now);
                self.bulk_dials.peer_down(peer);
                self.routes.down(&stream);
                self.event_queue.down(&stream, reason);
            }
            ConnectionChange::BulkUp(bulk) => {
                tracing::debug!(peer = %bulk.peer(), "second connection open");
                self.bulk_dials.bulk_up(bulk.peer());
                self.routes.bulk_up(&bulk);
                self.event_queue.bulk_up(bulk);
            }
            ConnectionChange::BulkDown(bulk) => {
                tracing::debug!(peer = %bulk.peer(), "second connection closed");
                bulk.close();
                self.bulk_dials.bulk_down(bulk.peer());
                self.routes.bulk_down(&bulk);
                self.event_queue.bulk_down(&bulk);
            }
            ConnectionChange::Failed { conn, failure } => {
                // This does nothing unless the connection was dialed for bulk.
                self.bulk_dials.dial_ended(conn, now);
                if let Some((dial, addr)) = self.dialed.remove(&conn) {
                    self.dial_failed(dial.id, addr.into(), failure);
                }
            }
            ConnectionChange::Closed(conn) => {
                self.bulk_dials.dial_ended(conn, now);
                self.dialed.remove(&conn);
            }
        }
    }

    /// Logs why an inbound connection failed: as a warning, but not often for the same reason.
    fn log_inbound_failure(&mut self, from: &Multiaddr, error: &ListenError, now: Instant) {
        let Some(reason) = inbound_failure(error) else { return };
        if let Some(suppressed) = self.warnings.due(&reason, now) {
            tracing::warn!(%from, reason, suppressed, "an inbound connection failed");
        } else {
            tracing::debug!(%from, reason, "an inbound connection failed");
        }
    }

    /// Closes all connections. Those that peers do not close in time are dropped.
    async fn close(mut self) {
        if let Some(file) = self.known_peers.take() {
            file.save_last(&self.schedule.remembered()).await;
        }
        for (stream, bulk) in self.routes.clear() {
            if let Some(bulk) = bulk {
                bulk.close();
                self.event_queue.bulk_down(&bulk);
            }
            stream.close();
            self.event_queue.down(&stream, DownReason::Shutdown);
        }
        // Events for which the channel has no room are lost.
        while !self.event_queue.is_empty()
            && let Ok(permit) = self.events.try_reserve()
        {
            self.event_queue.deliver(permit);
        }
        let peers: Vec<_> = self.swarm.connected_peers().copied().collect();
        for peer in peers {
            // This fails only if the peer is disconnected already.
            let _ = self.swarm.disconnect_peer_id(peer);
        }
        let closed = async {
            while self.swarm.connected_peers().next().is_some() {
                self.swarm.select_next_some().await;
            }
        };
        if timeout(self.timings.close, closed).await.is_err() {
            tracing::debug!("some peers did not close their connections in time");
        }
    }

    /// Listens on these addresses. Returns them with their actual ports.
    async fn listen(&mut self, wanted: &[SocketAddr]) -> Result<Vec<SocketAddr>, NetError> {
        let mut bound = Vec::new();
        for addr in wanted {
            let port = self.listen_with(TransportKind::Tcp, *addr).await?;
            let addr = SocketAddr::new(addr.ip(), port);
            if self.transport != TransportKind::Tcp {
                self.listen_with(self.transport, addr).await?;
            }
            bound.push(addr);
        }
        Ok(bound)
    }

    /// Listens on an address with one transport. Returns the port.
    async fn listen_with(
        &mut self,
        transport: TransportKind,
        addr: SocketAddr,
    ) -> Result<u16, NetError> {
        let listener = bind(&mut self.swarm, addr, transport)?;
        timeout(LISTEN_WAIT, self.port_of(listener)).await.map_err(|_| NetError::Bind {
            addr,
            source: std::io::Error::new(
                std::io::ErrorKind::TimedOut,
                "the listener got no address",
            ),
        })
    }

    /// Waits until the swarm reports the port of a listener. Handles other events meanwhile.
    async fn port_of(&mut self, listener: ListenerId) -> u16 {
        loop {
            let event = self.swarm.select_next_some().await;
            let found = match &event {
                SwarmEvent::NewListenAddr { listener_id, address } if *listener_id == listener => {
                    socket_addr(address)
                }
                _ => None,
            };
            self.on_swarm_event(event);
            if let Some((addr, _)) = found {
                return addr.port();
            }
        }
    }
}

fn bind(
    swarm: &mut Swarm<Behaviour>,
    addr: SocketAddr,
    transport: TransportKind,
) -> Result<ListenerId, NetError> {
    // libp2p lets two nodes listen on the same TCP port, and each would get half of the
    // connections. The standard library does not, so it finds out whether the port is free.
    if addr.port() != 0 && transport == TransportKind::Tcp {
        drop(TcpListener::bind(addr).map_err(|source| bind_error(addr, source))?);
    }
    swarm.listen_on(multiaddr(addr, transport)).map_err(|error| match error {
        // The transport wraps all its errors in a `HandshakeError`, also those of listening.
        TransportError::Other(error) => match handshake_error(&error) {
            Some(HandshakeError::Connect(error)) => bind_error(addr, error.kind().into()),
            _ => bind_error(addr, error),
        },
        error @ TransportError::MultiaddrNotSupported(_) => {
            bind_error(addr, std::io::Error::other(error.to_string()))
        }
    })
}

fn bind_error(addr: SocketAddr, source: std::io::Error) -> NetError {
    match source.kind() {
        std::io::ErrorKind::AddrInUse => NetError::AddressInUse { addr },
        _ => NetError::Bind { addr, source },
    }
}

/// Starts discovery. A machine without multicast runs without it.
fn open_local_network(secret: &FleetSecret, me: NodeId) -> Option<LocalNetwork> {
    LocalNetwork::open(secret, me)
        .inspect_err(|error| tracing::warn!(%error, "no discovery on the local network"))
        .ok()
}

/// Waits for a node to announce itself on the local network. Without discovery it waits for ever.
async fn next_announcement(network: &mut Option<LocalNetwork>) -> (NodeId, SocketAddr) {
    match network {
        Some(network) => network.heard().await,
        None => std::future::pending().await,
    }
}

/// Options to dial one address. If `expected` is given, no other peer is accepted there.
fn dial_opts(expected: Option<PeerId>, addr: Multiaddr) -> DialOpts {
    // Each dial has a new local port. From the ports of their listeners, two nodes that dial each
    // other could open one TCP connection in which both are the client.
    match expected {
        // The peer may be connected already: a second connection is dialed like this, too.
        Some(peer) => DialOpts::peer_id(peer)
            .condition(PeerCondition::Always)
            .addresses(vec![addr])
            .allocate_new_port()
            .build(),
        None => DialOpts::unknown_peer_id().address(addr).allocate_new_port().build(),
    }
}
