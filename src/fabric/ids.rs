//! The ids by which the fabric (the node's sans-IO state machine) and the code that drives it match
//! results to the operations that they belong to. They are local to one run of one node.

/// Identifies one call that waits for an answer. The driver assigns these, counting up from zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallerId(pub u64);

/// Identifies a flight: the effort to get one answer, shared by all concurrent callers that want
/// it. Assigned by the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlightId(pub u64);

/// Identifies an evaluation that this node runs for a peer that lacks a suitable GPU. Assigned by
/// the fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerEvalId(pub u64);
