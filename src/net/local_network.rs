//! Peer discovery on the local IPv4 network: multicasts this node's listen addresses, and receives
//! those of other nodes. The network driver polls [`LocalDiscovery::next_announcement`].
//!
//! A node announces itself when it gets a listen address, and then at growing intervals. It also
//! announces itself when it discovers a new node, which may not know it yet. Invariant: it
//! announces itself at most four times a second, whatever it receives.
//!
//! Announcements are authenticated with the fleet secret, which all nodes of a cluster share. Other
//! messages are dropped silently, so outsiders cannot cause a flood of log messages.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, sleep_until};

use super::announcement::{ANNOUNCEMENT_LEN, AnnouncementCodec};
use super::secret::FleetSecret;
use crate::id::NodeId;

/// The address of multicast DNS. Announcements are mDNS responses, so networks that allow mDNS let
/// them through.
const MDNS_GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);
/// The wait after the first announcement. It doubles after each further one.
const INITIAL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// The shortest time between two announcements.
const MIN_INTERVAL: Duration = Duration::from_millis(250);

/// The multicast socket, and the timing of this node's announcements.
pub(super) struct LocalDiscovery {
    socket: UdpSocket,
    codec: AnnouncementCodec,
    me: NodeId,
    /// Where this node listens, on each interface.
    listening: BTreeSet<SocketAddrV4>,
    /// When it announced itself last.
    last_sent: Option<Instant>,
    /// When it announces itself next.
    next_send: Instant,
    /// The interval between the next announcement and the one after it.
    interval: Duration,
}

impl LocalDiscovery {
    /// Binds the multicast socket. Must be called inside a tokio runtime.
    pub(super) fn open(secret: &FleetSecret, me: NodeId) -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        // The port is shared with other nodes and with the system's mDNS daemon.
        socket.set_reuse_address(true)?;
        #[cfg(unix)]
        socket.set_reuse_port(true)?;
        socket.set_nonblocking(true)?;
        socket.set_multicast_loop_v4(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, MDNS_GROUP.port())).into())?;
        let this = Self {
            socket: UdpSocket::from_std(socket.into())?,
            codec: AnnouncementCodec::new(secret),
            me,
            listening: BTreeSet::new(),
            last_sent: None,
            next_send: Instant::now(),
            interval: INITIAL_INTERVAL,
        };
        this.join_group();
        Ok(this)
    }

    /// Adds a listen address to announce. IPv6, loopback and wildcard addresses are ignored.
    pub(super) fn on_listening(&mut self, addr: SocketAddr) {
        let SocketAddr::V4(addr) = addr else { return };
        if addr.ip().is_loopback() || addr.ip().is_unspecified() || !self.listening.insert(addr) {
            return;
        }
        self.join_group();
        (self.next_send, self.interval) = (Instant::now(), INITIAL_INTERVAL);
    }

    /// Stops announcing a listen address.
    pub(super) fn on_closed(&mut self, addr: SocketAddr) {
        if let SocketAddr::V4(addr) = addr
            && self.listening.remove(&addr)
        {
            // Membership is per interface, and another listen address may share this one. So the
            // group is joined again for the remaining addresses.
            let _ = SockRef::from(&self.socket).leave_multicast_v4(MDNS_GROUP.ip(), addr.ip());
            self.join_group();
        }
    }

    /// Joins the multicast group on the interface of each listen address, and on the default
    /// interface.
    fn join_group(&self) {
        let own = self.listening.iter().map(SocketAddrV4::ip);
        for interface in own.chain([&Ipv4Addr::UNSPECIFIED]) {
            // This fails for an interface that is joined already.
            let _ = SockRef::from(&self.socket).join_multicast_v4(MDNS_GROUP.ip(), interface);
        }
    }

    /// Brings the next announcement forward, for the benefit of a newly discovered node.
    pub(super) fn announce_soon(&mut self) {
        // A jitter of 0 to 63 ms, taken from the node id, so that not all nodes respond at once.
        let delay = Duration::from_millis(u64::from(self.me.as_bytes()[0]) / 4);
        self.next_send = self.next_send.min(Instant::now() + delay);
    }

    /// Waits for another node's announcement, and meanwhile sends this node's when they are due.
    /// Cancel-safe.
    pub(super) async fn next_announcement(&mut self) -> (NodeId, SocketAddr) {
        loop {
            let due = self
                .last_sent
                .map_or(self.next_send, |last_sent| self.next_send.max(last_sent + MIN_INTERVAL));
            // One byte more than an announcement has, so that a longer message is not accepted.
            let mut message = [0; ANNOUNCEMENT_LEN + 1];
            tokio::select! {
                () = sleep_until(due), if !self.listening.is_empty() => self.announce(),
                received = self.socket.recv_from(&mut message) => match received {
                    Ok((len, _)) => match self.codec.decode(&message[..len]) {
                        Some((node, addr)) if !self.is_own(node, addr) => {
                            return (node, addr.into());
                        }
                        _ => {}
                    },
                    // The network may be down. Pause, so that a lasting error does not spin.
                    Err(_) => sleep(INITIAL_INTERVAL).await,
                },
            }
        }
    }

    /// Whether an announcement is this node's own, looped back. The address must match too: the
    /// same id at another address may be a machine with a copy of this node's key, which the
    /// network driver wants to detect.
    fn is_own(&self, node: NodeId, addr: SocketAddrV4) -> bool {
        node == self.me && self.listening.contains(&addr)
    }

    /// Sends one announcement for each listen address, on the interface of that address.
    fn announce(&mut self) {
        let now = Instant::now();
        let socket = SockRef::from(&self.socket);
        for addr in &self.listening {
            let message = self.codec.encode(self.me, *addr);
            let sent = socket
                .set_multicast_if_v4(addr.ip())
                .and_then(|()| socket.send_to(&message, &SocketAddr::V4(MDNS_GROUP).into()));
            if let Err(error) = sent {
                tracing::debug!(%addr, %error, "an announcement was not sent");
            }
        }
        (self.last_sent, self.next_send) = (Some(now), now + self.interval);
        self.interval = (self.interval * 2).min(MAX_INTERVAL);
    }
}
