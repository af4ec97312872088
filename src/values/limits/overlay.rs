//! Limits of the gossip overlay that large fleets use.
//!
//! Each node publishes a log of the answers that it has. New entries travel as signed batches
//! (announcements). Old ones travel as compressed segments, which a signed manifest lists. In a
//! small fleet the author sends them to every peer. In a large one each node talks to a few
//! neighbours, which relay and cache them.
//!
//! The overlay works like Plumtree. Eager links carry announcements. Lazy links carry only the
//! lengths of logs. If a lazy link reports entries that do not arrive in time, the node grafts it:
//! it requests the entries and makes the link eager.

/// With more peers than this, a node uses the overlay instead of sending to every peer.
pub const MESH_PEERS: usize = 256;

/// Neighbours that a node chooses in the overlay. On average as many others choose this node, so it
/// has about eight neighbours.
pub const LINKS_CHOSEN: usize = 4;

/// Log lengths in one message. Each is a row of node, epoch and length, and takes about 50 bytes.
pub const MAX_ROWS: usize = 1024;

/// The minimum wait before a graft, in round trips. The actual wait adapts to how late entries
/// usually arrive over eager links.
pub const MIN_GRAFT_ROUND_TRIPS: u32 = 3;

/// The maximum wait before a graft, in round trips. If eager links are always slower than this, the
/// lazy link is the shorter path to the author.
pub const MAX_GRAFT_ROUND_TRIPS: u32 = 8;

/// How many times each neighbour is asked for missing entries of a log; one neighbour is asked per
/// heartbeat. Then the node gives up until it hears of that log again.
pub const PULL_ROUNDS: usize = 4;

/// A manifest that lists up to this many segments (2 KB) is pushed to neighbours. They must request
/// a larger one.
pub const PUSHED_SEGMENTS: usize = 64;

/// Announcements of other nodes that are cached for neighbours: about 24 MB if all are full.
pub const RELAYED_BATCHES: usize = 1024;

/// Manifests of other nodes that are cached for neighbours.
pub const RELAYED_MANIFESTS: usize = 1024;

/// Segments of other nodes' logs that are cached for neighbours: about 26 MB.
pub const RELAYED_SEGMENTS: usize = 512;

/// Up to this many of a log's newest segments are fetched just to fill the cache, even if this node
/// already knows their entries.
pub const RELAYED_PER_LOG: usize = 16;
