//! Limits and timeouts of leases, which keep several nodes from computing the same answer.
//!
//! A hash assigns each question to one node, its owner. A node asks the owner for a lease before it
//! computes the answer. The first to ask gets the lease. The others become its followers: they wait
//! until it sends them the answer. Leases only save work: when a timeout or retry limit is reached,
//! a node computes the answer itself.

use std::time::Duration;

/// How long a lease lasts without renewal. After the evaluation, the owner also remembers for this
/// long who has the answer, which gives that node time to announce it.
pub const LEASE_TTL: Duration = Duration::from_secs(10);

/// Leases that an owner remembers at one time. Each takes about 100 bytes.
pub const MAX_LEASES: usize = 64 * 1024;

/// If the owner has not responded after this time, the next node in hash order is asked as the
/// owner.
pub const OWNER_TIMEOUT: Duration = Duration::from_secs(3);

/// Owners that are tried in turn for one question.
pub const MAX_OWNERS_ASKED: usize = 2;

/// Nodes that are followed in turn for one question, if each fails to deliver the answer.
pub const MAX_FOLLOWED: usize = 3;

/// The longest time that a follower waits before it also computes the answer.
pub const FOLLOW_TIMEOUT: Duration = Duration::from_mins(30);

/// Peers that may follow one node at the same time.
pub const MAX_FOLLOWERS: usize = 32 * 1024;

/// A new answer may be sent to followers only once it is synced to disk. The node polls for that at
/// this interval, about the duration of a sync.
pub const DURABILITY_POLL_INTERVAL: Duration = Duration::from_millis(3);

/// How long after recording an answer the node stops polling for its sync.
pub const DURABILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// A program that is known to take less than this many network round trips runs without a lease.
pub const ROUND_TRIPS_WORTH_A_LEASE: u32 = 4;

/// The round trip that [`ROUND_TRIPS_WORTH_A_LEASE`] assumes for a peer that has just connected.
pub const LAN_ROUND_TRIP: Duration = Duration::from_millis(1);

/// Programs whose running time a node remembers; see [`ROUND_TRIPS_WORTH_A_LEASE`].
pub const MAX_TIMED_PROGRAMS: usize = 4096;
