//! The simulator's network: connections between pairs of nodes, with latency, loss, duplicates,
//! reordering, limited bandwidth, and faults that cut or reset them.
//!
//! This file only decides whether and when a *frame* (an encoded message) arrives; the caller
//! delivers it. A *link* is one direction between two nodes, and has its own random numbers. The
//! first frame in each direction of a connection, the *hello*, is never overtaken or duplicated,
//! and is lost only if the link is cut.
//!
//! Invariant: nothing that is sent while a link is cut arrives.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use foldhash::fast::FixedState;

use super::NodeIndex;
use super::rng::{Purpose, Rng};
use super::scenario;
use crate::fabric::Time;

/// The address at which a simulated node listens: its index within 10.0.0.0/8, and a fixed port.
pub(super) fn address(node: NodeIndex) -> SocketAddr {
    let [.., a, b, c] = (node as u64).to_be_bytes();
    SocketAddr::from(([10, a, b, c], 7))
}

/// How long a frame may wait until a link with limited bandwidth can send it. Frames that would
/// have to wait longer are dropped, as the real node does when its queue is full.
const MAX_QUEUE_DELAY: Duration = Duration::from_secs(2);

/// One direction between two nodes. It outlives their connections.
#[derive(Debug)]
struct Link {
    rng: Rng,
    /// The id of the open connection, which is never reused. It is the same in both directions.
    connection: Option<u64>,
    /// How many active faults cut this direction.
    cuts: u32,
    /// When everything that was sent so far has left the sender.
    busy_until: Time,
    /// When the hello of the connection arrives. `None` until it was sent.
    hello_arrival: Option<Time>,
    /// When the last frame arrives, of those sent so far.
    last_arrival: Time,
}

/// Totals for the simulation's report. `frames` and `bytes` include the `lost` frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Traffic {
    pub(super) frames: u64,
    pub(super) bytes: u64,
    pub(super) lost: u64,
}

/// When a frame arrives, on which connection, and when its duplicate arrives, if any.
pub(super) struct Arrival {
    pub(super) at: Time,
    pub(super) connection: u64,
    pub(super) duplicate_at: Option<Time>,
}

#[derive(Debug)]
pub(super) struct Network {
    pub(super) settings: scenario::Network,
    seed: u64,
    /// Whether frames may be lost, duplicated and reordered.
    faulty: bool,
    /// For each sender, its links to other nodes.
    links: Vec<HashMap<NodeIndex, Link, FixedState>>,
    /// How many connections were opened so far.
    connections_opened: u64,
    pub(super) traffic: Traffic,
}

impl Network {
    pub(super) fn new(settings: scenario::Network, seed: u64, nodes: usize) -> Self {
        let links = (0..nodes).map(|_| HashMap::default()).collect();
        Self {
            settings,
            seed,
            faulty: true,
            links,
            connections_opened: 0,
            traffic: Traffic::default(),
        }
    }

    /// Undoes all cuts and ends random loss, duplication and reordering. Latency and the bandwidth
    /// limit remain.
    pub(super) fn heal(&mut self) {
        self.faulty = false;
        self.links.iter_mut().flat_map(HashMap::values_mut).for_each(|link| link.cuts = 0);
    }

    fn link(&mut self, from: NodeIndex, to: NodeIndex) -> &mut Link {
        let seed = self.seed;
        self.links[from].entry(to).or_insert_with(|| {
            // An independent random sequence, determined by the seed and the two nodes.
            let rng = Rng::stream(seed, Purpose::Link, ((from as u64) << 32) | to as u64);
            Link {
                rng,
                connection: None,
                cuts: 0,
                busy_until: Time::default(),
                hello_arrival: None,
                last_arrival: Time::default(),
            }
        })
    }

    /// Cuts this direction. Cuts by overlapping faults add up.
    pub(super) fn cut(&mut self, from: NodeIndex, to: NodeIndex) {
        self.link(from, to).cuts += 1;
    }

    /// Undoes one [`Self::cut`].
    pub(super) fn uncut(&mut self, from: NodeIndex, to: NodeIndex) {
        let cuts = &mut self.link(from, to).cuts;
        *cuts = cuts.saturating_sub(1);
    }

    /// Whether frames can pass in both directions.
    fn is_reachable(&mut self, a: NodeIndex, b: NodeIndex) -> bool {
        self.link(a, b).cuts == 0 && self.link(b, a).cuts == 0
    }

    /// Opens a connection. Returns false if there is one already, or the link is cut.
    pub(super) fn open(&mut self, a: NodeIndex, b: NodeIndex) -> bool {
        if self.connection_id(a, b).is_some() || !self.is_reachable(a, b) {
            return false;
        }
        self.connections_opened += 1;
        let connection = Some(self.connections_opened);
        for (from, to) in [(a, b), (b, a)] {
            let link = self.link(from, to);
            (link.connection, link.hello_arrival, link.last_arrival) =
                (connection, None, Time::default());
        }
        true
    }

    /// Closes the connection and returns its id; `None` if there was none.
    pub(super) fn close(&mut self, a: NodeIndex, b: NodeIndex) -> Option<u64> {
        let ids = [(a, b), (b, a)].map(|(from, to)| {
            self.links[from].get_mut(&to).and_then(|link| link.connection.take())
        });
        ids[0]
    }

    /// The id of the open connection.
    pub(super) fn connection_id(&self, a: NodeIndex, b: NodeIndex) -> Option<u64> {
        self.links[a].get(&b).and_then(|link| link.connection)
    }

    /// Sends a frame of `len` bytes. Returns when it arrives. `None` if it is lost or the nodes are
    /// not connected.
    pub(super) fn send(
        &mut self,
        now: Time,
        from: NodeIndex,
        to: NodeIndex,
        len: usize,
    ) -> Option<Arrival> {
        let (settings, faulty) = (self.settings, self.faulty);
        let chance = |per_mille| if faulty { per_mille } else { 0 };
        let link = self.links[from].get_mut(&to)?;
        let connection = link.connection?;
        // All random numbers are drawn even for a dropped frame, so that dropping it does not
        // change the fate of later frames.
        let mut latency = link.rng.within(&settings.latency);
        if link.rng.happens(settings.tail) {
            // Tail latency: 2 to 32 times as long.
            latency *= 2 << link.rng.below(5);
        }
        let [lost, duplicated, overtakes] = [settings.loss, settings.duplicate, settings.reorder]
            .map(|per_mille| link.rng.happens(chance(per_mille)));
        let duplicate_delay = link.rng.within(&settings.latency);
        let departs = match settings.bandwidth {
            // Unlimited bandwidth.
            0 => now,
            kilobytes_per_second => {
                link.busy_until.max(now)
                    + Duration::from_micros(len as u64 * 1000 / kilobytes_per_second)
            }
        };
        let is_hello = link.hello_arrival.is_none();
        let queue_is_full = departs - now > MAX_QUEUE_DELAY && !is_hello;
        if !queue_is_full {
            link.busy_until = departs;
        }
        let dropped = link.cuts > 0 || queue_is_full || (lost && !is_hello);
        let arrives = departs + latency;
        // A frame waits for all earlier ones; a reordered frame waits only for the hello.
        let at = match link.hello_arrival {
            Some(hello) if overtakes => arrives.max(hello),
            _ => arrives.max(link.last_arrival),
        };
        let duplicate_at = (duplicated && !is_hello && !dropped).then(|| at + duplicate_delay);
        if !dropped {
            link.last_arrival = link.last_arrival.max(at);
            link.hello_arrival = link.hello_arrival.or(Some(at));
        }
        let traffic = &mut self.traffic;
        traffic.frames += 1;
        traffic.bytes += len as u64;
        traffic.lost += u64::from(dropped);
        (!dropped).then_some(Arrival { at, connection, duplicate_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::span::Span;

    fn network(settings: scenario::Network) -> Network {
        let mut network = Network::new(settings, 1, 3);
        assert!(network.open(0, 1) && !network.open(1, 0));
        network
    }

    /// Sends from node 0 to node 1 and returns the arrival time. Times are in milliseconds.
    fn at(network: &mut Network, now: u64, len: usize) -> Option<u128> {
        network
            .send(Time(Duration::from_millis(now)), 0, 1, len)
            .map(|arrival| arrival.at.0.as_millis())
    }

    #[test]
    fn frames_arrive_in_order_unless_reordering_is_on() {
        let latency = Span { from: Duration::ZERO, to: Duration::from_millis(50) };
        let disorder = |settings| {
            let mut network = network(settings);
            let times: Vec<_> = (0..200).filter_map(|now| at(&mut network, now, 10)).collect();
            assert_eq!(times.len(), 200);
            times.windows(2).filter(|pair| pair[0] > pair[1]).count()
        };
        let calm = scenario::Network { latency, tail: 100, ..scenario::Network::default() };
        assert_eq!(disorder(calm), 0);
        assert!(disorder(scenario::Network { reorder: 500, ..calm }) > 10);
    }

    #[test]
    fn loss_and_copies_never_touch_the_hello() {
        let settings =
            scenario::Network { loss: 1000, duplicate: 1000, ..scenario::Network::default() };
        let mut network = network(settings);
        let hello = network.send(Time::default(), 0, 1, 10).expect("the hello arrives");
        assert_eq!(hello.duplicate_at, None);
        assert_eq!(at(&mut network, 1, 10), None);
        network.heal();
        assert!(at(&mut network, 2, 10).is_some());
        assert_eq!((network.traffic.frames, network.traffic.lost), (3, 1));
    }

    #[test]
    fn a_narrow_link_delays_and_then_drops() {
        let latency = Span::always(Duration::from_millis(1));
        let mut network =
            network(scenario::Network { latency, bandwidth: 100, ..scenario::Network::default() });
        assert_eq!(at(&mut network, 0, 100_000), Some(1001), "100 kB at 100 kB/s");
        assert_eq!(at(&mut network, 0, 50_000), Some(1501));
        assert_eq!(at(&mut network, 0, 100_000), None, "its queue is full");
        assert_eq!(at(&mut network, 1500, 10), Some(1501));
    }

    #[test]
    fn a_one_way_cut_stops_one_way_and_cuts_add_up() {
        let mut network = network(scenario::Network::default());
        network.cut(0, 1);
        network.cut(0, 1);
        network.uncut(0, 1);
        assert_eq!(at(&mut network, 0, 10), None);
        assert!(network.send(Time::default(), 1, 0, 10).is_some());
        assert_eq!(network.close(0, 1), Some(1));
        assert!(!network.open(0, 1), "nobody connects over a cut");
        network.uncut(0, 1);
        assert!(network.open(0, 1));
        assert!(network.send(Time::default(), 0, 2, 10).is_none(), "not connected");
    }
}
