//! Limits and timeouts for downloading large replies from peers.
//!
//! The payloads of a reply are its standard output, standard error and files. Small ones are sent
//! inline. Large ones are fetched by a transfer, which requests chunks from several holders (peers
//! that have the reply) in parallel. Each chunk comes with a Merkle proof against the payload's
//! BLAKE3 digest.

use std::time::Duration;

/// A reply's payloads are sent inline if they total at most this many bytes.
pub const INLINE_REPLY: usize = 256 * 1024;

/// The maximum size of a chunk in bytes.
pub const CHUNK: u32 = 256 * 1024;

/// Outstanding chunk requests per holder. Enough for the bandwidth-delay product of a LAN.
pub const CHUNKS_IN_FLIGHT: usize = 8;

/// Hashes that prove one chunk: at most two on each level of the largest possible tree with leaves
/// of 16 KiB.
pub const MAX_SIBLINGS: usize = 100;

/// If a holder has sent no valid data for this long, its chunks are requested from other holders.
/// If all holders stall, the requests are retried.
pub const SOURCE_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Near the end of a transfer, how often to check whether an idle holder can take over chunks from
/// a slower one.
pub const STEAL_INTERVAL: Duration = Duration::from_millis(20);

/// A transfer is slow if fewer than [`SLOW_TRANSFER_BYTES`] arrive in this time. Then all holders
/// are asked, and the node may also compute the reply itself. Long enough for one retry of lost
/// chunks.
pub const SLOW_TRANSFER_WINDOW: Duration = Duration::from_secs(4);

/// See [`SLOW_TRANSFER_WINDOW`]. Every LAN is faster, also with dozens of transfers side by side.
pub const SLOW_TRANSFER_BYTES: u64 = 1024 * 1024;

/// A transfer that has received nothing valid for this long fails.
pub const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The same while its holders still send what abandoned transfers have asked for.
pub(crate) const QUEUED_TRANSFER_TIMEOUT: Duration = Duration::from_mins(2);
