//! Limits and timeouts of requests, replies and the protocol between nodes.
//!
//! Each child module covers one mechanism and explains it; all constants are re-exported here.
//! Whatever exceeds a limit is rejected, dropped or postponed. The transport, the evaluators and
//! the storage have their own `limits.rs`.

pub mod asks;
pub mod convergence;
pub mod discovery;
pub mod holders;
pub mod leases;
pub mod logs;
pub mod overlay;
pub mod peers;
pub mod placement;
pub mod sizes;
pub mod transfers;

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

pub use self::asks::*;
pub use self::convergence::*;
pub use self::discovery::*;
pub use self::holders::*;
pub use self::leases::*;
pub use self::logs::*;
pub use self::overlay::*;
pub use self::peers::*;
pub use self::placement::*;
pub use self::sizes::*;
pub use self::transfers::*;

/// The waiting questions that one message reports, in the search for circles.
pub(crate) const MAX_WAITING: usize = 256;

/// Deserializes a list of at most `MAX` items; for `#[serde(deserialize_with)]`. If the length
/// prefix is larger, fails before allocating. Use it for items that are much larger in memory than
/// on the wire, where a small message could otherwise exhaust memory.
pub(crate) fn at_most<'de, const MAX: usize, T, D>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    struct Items<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Items<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {MAX} items")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let len = list.size_hint().unwrap_or(0);
            if len > MAX {
                return Err(A::Error::invalid_length(len, &self));
            }
            let mut items = Vec::with_capacity(len);
            while let Some(item) = list.next_element()? {
                if items.len() == MAX {
                    return Err(A::Error::invalid_length(MAX + 1, &self));
                }
                items.push(item);
            }
            Ok(items)
        }
    }

    deserializer.deserialize_seq(Items::<T, MAX>(PhantomData))
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::{
    DEAD_AFTER_BEATS as DEAD_BEATS, HELLO_TIMEOUT as HELLO_PATIENCE, INITIAL_RTT as FIRST_RTT,
    INITIAL_RTT_PROBES as FIRST_PONGS, INSERTS_PER_SWEPT_PAGE as SWEEP_EVERY,
    MAX_ADDRESS_SEARCHES as MAX_SOUGHT, MAX_ANNOUNCE_COUNTERS as MAX_TICKETS,
    MAX_DEVICE_CLASSES as MAX_OFFERED, MAX_FORMER_PEERS as MAX_REMEMBERED,
    MAX_GRAFT_ROUND_TRIPS as GRAFT_ROUND_TRIPS_AT_MOST, MAX_HEARTBEAT_PERIOD as MAX_PACE,
    MAX_HOLDERS_ASKED as MAX_ASKED, MAX_LISTED_PEERS as MAX_TOLD_PEERS,
    MAX_LOG_FETCHES as MAX_FETCHES, MAX_SCORES as MAX_STANDINGS,
    MAX_SEARCH_BACKOFF as SEEK_AGAIN_AT_MOST, MAX_VERIFICATIONS_PER_PEER as MAX_CHECKS_PER_PEER,
    MAX_WORK_BYTES as PLACED_BYTES, MESH_PEERS as MESH_LANES,
    MIN_GRAFT_ROUND_TRIPS as GRAFT_ROUND_TRIPS, MIN_SEARCH_BACKOFF as SEEK_AGAIN,
    RTT_PROBE_INTERVAL as MEASURE_EVERY, SEARCH_FANOUT as ASKED_WHERE,
    SOURCE_STALL_TIMEOUT as SOURCE_STALL, STEAL_INTERVAL as STEAL_EVERY,
    SUSPECT_AFTER_BEATS as SUSPECT_AFTER, TRANSFER_STALL_TIMEOUT as TRANSFER_STALL,
};
