//! Limits for making all nodes agree on an answer that can change.
//!
//! An observation is an answer that differs each time it is computed, such as a language model's.
//! Two nodes can have different observations for one question, for example after a network
//! partition. When a peer announces a different one, a node fetches it and uses the newer of the
//! two. A node can also retract an answer, and then tells its peers to stop using it.

/// Differing observations that may be waiting to be fetched.
pub const MAX_OBSERVATION_FETCHES: usize = 4096;

/// Attempts to fetch one differing observation from a peer.
pub const OBSERVATION_FETCH_ATTEMPTS: u32 = 8;

/// Recently announced facts ("this peer has this answer to this question") that a node keeps, to
/// compare them with observations that it makes later.
pub const MAX_RECENT_FACTS: usize = 16 * 1024;

/// Retractions in one message. A node also keeps this many of its latest retractions, to resend
/// them to peers that reconnect.
pub const MAX_RETRACTED: usize = 1024;
