//! Limits for learning the addresses of other nodes.
//!
//! Each node tells its peers where it listens, and on request lists the addresses of its other
//! peers. If a node needs an answer from a node that is not connected, it starts an address search:
//! it dials that node's last known addresses and asks a few peers for new ones, with exponential
//! backoff.

use std::time::Duration;

/// Addresses at which one node may say that it listens: a few network interfaces, with IPv4 and
/// IPv6.
pub const MAX_LISTEN_ADDRS: usize = 16;

/// Peers in one list of addresses. Enough for the largest fleet in which every node sends to every
/// other.
pub const MAX_LISTED_PEERS: usize = 256;

/// Disconnected peers whose addresses are remembered. The one that disconnected first is evicted
/// first.
pub const MAX_FORMER_PEERS: usize = 1024;

/// Concurrent address searches.
pub const MAX_ADDRESS_SEARCHES: usize = 256;

/// Peers that are asked in one attempt of a search. The next attempt asks other peers.
pub const SEARCH_FANOUT: usize = 3;

/// The delay before the first retry of a search. It doubles with every attempt.
pub const MIN_SEARCH_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum delay between two attempts of a search.
pub const MAX_SEARCH_BACKOFF: Duration = Duration::from_secs(64);
