//! Limits and timeouts for getting a recorded answer from a peer.
//!
//! If a node has no answer to a caller's question, it starts a flight: the state that all
//! concurrent callers of that question share. The flight sends a look-up request, an "ask", to a
//! holder, which is a peer that has recorded the answer. If the response is late, the node also
//! computes the answer itself (the local fallback), and the first result wins.

use std::time::Duration;

/// Concurrent flights on one node. Callers of further questions get the error `Busy`.
pub const MAX_FLIGHTS: usize = 16 * 1024;

/// Callers that may wait on one node, including those that wait for the same question.
pub const MAX_WAITERS: usize = 64 * 1024;

/// Asks from one peer that are served concurrently. Further ones get the response `Busy`.
pub const MAX_ASKS_PER_PEER: usize = 1024;

/// Holders that are asked for one question: the best one, and a second as a hedge if the first is
/// slow. This keeps a look-up from waiting for many timeouts in a row.
pub const MAX_HOLDERS_ASKED: usize = 2;

/// Peers that are asked if no holder is known, but the caller accepts only a recorded answer.
pub const MAX_ASKED_CACHED_ONLY: usize = 8;

/// The local fallback starts if a holder has not responded after one round trip plus this time. The
/// goal is that a look-up delays computing by at most a round trip plus 2 ms; the other 0.5 ms are
/// for timer latency and for starting threads.
pub const ASK_GRACE: Duration = Duration::from_micros(1500);

/// With more outstanding asks than this, responses queue behind each other, so the local fallback
/// is delayed in proportion to their number.
pub const ASK_BACKLOG_THRESHOLD: usize = 8;

/// An ask fails if the holder has not responded after this time.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer that keeps responding to other asks is busy rather than dead. Its timeout is extended up
/// to this time.
pub const BUSY_PEER_TIMEOUT: Duration = Duration::from_secs(30);
