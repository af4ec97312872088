//! The events of a simulation. `queue` orders them by virtual time, and `world` applies them.
//!
//! Many of them end up as an input of a node's fabric, the state machine that makes its
//! decisions. A *question* is a request to evaluate a program, an *answer* is its result, and a
//! *caller* is a simulated client that asks a node.

use bytes::Bytes;

use super::NodeIndex;
use crate::fabric::{CallerId, ExtendedInput, FlightId, PeerEvalId, Time};
use crate::id::{ContentId, NodeId};
use crate::request::Request;
use crate::stream::Channel;

/// One run of a node, from a start to the next stop. Events for an earlier incarnation are ignored,
/// as the timers and threads of a crashed process would be gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Incarnation {
    /// The index of the node.
    pub(super) node: NodeIndex,
    /// Counts the starts of the node.
    pub(super) number: u64,
}

/// A timer of a node's streams.
#[derive(Debug)]
pub(super) enum StreamEvent {
    /// The evaluation with this index writes.
    Write(usize, Channel, Bytes),
    /// A caller wants more chunks.
    Pull(CallerId),
    /// A peer has not responded to the operation with this number.
    Unanswered(NodeId, u64),
    /// A peer's operation with this number has waited long enough.
    Expired(NodeId, u64),
}

/// Something that happens at one point in virtual time.
#[derive(Debug)]
pub(super) enum Event {
    /// A caller asks a question: the one with this index in `Workload::asks`.
    Ask(usize),
    /// A caller stops waiting.
    Abandon(Incarnation, CallerId),
    /// A frame (an encoded message) arrives on the connection with this id.
    Frame { from: NodeIndex, to: NodeIndex, connection: u64, bytes: Bytes },
    /// Two nodes connect.
    Connect(NodeIndex, NodeIndex),
    /// A node dials a random known peer. Only in scenarios that limit the number of connections.
    Dial(NodeIndex),
    /// A node notices that its connection with this id is closed.
    Disconnected { node: NodeIndex, peer: NodeIndex, connection: u64 },
    /// A connection breaks.
    Reset(NodeIndex, NodeIndex),
    /// A background task finishes, with this result for the fabric.
    TaskFinished(Incarnation, Task, Box<ExtendedInput>),
    /// The evaluation for a flight (a question in progress) ends. The number is its index in
    /// `History::evaluations`.
    Computed(Incarnation, FlightId, usize),
    /// A peer asks the node to evaluate a request, because the peer has no GPU.
    PeerRequest(Incarnation, PeerEvalId, Box<Request>),
    /// The node checks whether its answer to a `PeerRequest` is durable (synced to disk) yet, since
    /// only then may it be served. The `ContentId` identifies the question, and the number says how
    /// many more times the node may check.
    PollDurable(Incarnation, PeerEvalId, ContentId, u32),
    /// The node writes its buffered records of answers to disk.
    WriteDisk(Incarnation),
    /// The node syncs its disk.
    SyncDisk(Incarnation),
    /// The timer that the fabric set for this time on its local clock fires.
    Wake(Incarnation, Time),
    /// A timer of the node's streams fires.
    Stream(Incarnation, StreamEvent),
    /// A node retracts its answer to the question with this index, so that it is no longer served.
    Retract(NodeIndex, usize),
    /// The pause of a node ends.
    Resume(NodeIndex),
    /// A step of a planned fault is injected: the index of the fault, and of the step within it.
    FaultStep(usize, usize),
    /// A node starts.
    Start(NodeIndex),
    /// The first node expels the dishonest nodes from the fleet.
    Expel,
    /// A member invites, promotes or expels.
    Administer,
    /// All faults end.
    Heal,
    /// Statistics are sampled for the report.
    Sample,
}

/// The kinds of work that a real node does on background threads, each named after the input
/// that reports its result. They only label events, in traces and in the digest of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    AnswerChecked = 1,
    AnnouncementChecked,
    FoundAnswer,
    FoundChunk,
    AnnouncementBuilt,
    ManifestChecked,
    SegmentChecked,
    FoundSegment,
    ManifestBuilt,
    LoadedForPlacement,
    ComputedForPeer,
    GrantsChecked,
    InvitationRedeemed,
    RetractionsChecked,
    AnswersListed,
    KeptChecked,
    LabelsChecked,
}

impl Event {
    /// The node that handles the event. `None` if the simulator itself does, and for `Ask`, whose
    /// node is stored in the workload.
    pub(super) fn node(&self) -> Option<NodeIndex> {
        match self {
            Self::Abandon(incarnation, _)
            | Self::TaskFinished(incarnation, ..)
            | Self::Computed(incarnation, ..)
            | Self::PeerRequest(incarnation, ..)
            | Self::PollDurable(incarnation, ..)
            | Self::WriteDisk(incarnation)
            | Self::SyncDisk(incarnation)
            | Self::Stream(incarnation, _)
            | Self::Wake(incarnation, _) => Some(incarnation.node),
            Self::Frame { to, .. } => Some(*to),
            Self::Disconnected { node, .. } | Self::Retract(node, _) => Some(*node),
            _ => None,
        }
    }

    /// What the event adds to the digest by which runs are compared: an arbitrary but fixed tag for
    /// the variant, and three values that identify the event.
    pub(super) fn digest_fields(&self) -> (u8, [u64; 3]) {
        let fields_of = |incarnation: &Incarnation, detail: u64| {
            [incarnation.node as u64, incarnation.number, detail]
        };
        match self {
            Self::Ask(index) => (1, [*index as u64, 0, 0]),
            Self::Abandon(incarnation, caller) => (2, fields_of(incarnation, caller.0)),
            Self::Frame { from, to, connection, .. } => {
                (3, [*from as u64, *to as u64, *connection])
            }
            Self::Connect(a, b) => (4, [*a as u64, *b as u64, 0]),
            Self::Disconnected { node, peer, connection } => {
                (5, [*node as u64, *peer as u64, *connection])
            }
            Self::Reset(a, b) => (6, [*a as u64, *b as u64, 0]),
            Self::TaskFinished(incarnation, task, _) => (7, fields_of(incarnation, *task as u64)),
            Self::Computed(incarnation, flight, _) => (8, fields_of(incarnation, flight.0)),
            Self::PeerRequest(incarnation, peer_eval, _) => {
                (19, fields_of(incarnation, peer_eval.0))
            }
            Self::PollDurable(incarnation, peer_eval, ..) => {
                (20, fields_of(incarnation, peer_eval.0))
            }
            Self::WriteDisk(incarnation) => (9, fields_of(incarnation, 0)),
            Self::SyncDisk(incarnation) => (10, fields_of(incarnation, 0)),
            Self::Wake(incarnation, at) => (11, fields_of(incarnation, nanos(*at))),
            Self::Retract(node, question) => (12, [*node as u64, *question as u64, 0]),
            Self::Resume(node) => (13, [*node as u64, 0, 0]),
            Self::FaultStep(fault, step) => (14, [*fault as u64, *step as u64, 0]),
            Self::Expel => (15, [0; 3]),
            Self::Start(node) => (16, [*node as u64, 0, 0]),
            Self::Administer => (40, [0; 3]),
            Self::Heal => (17, [0; 3]),
            Self::Sample => (18, [0; 3]),
            Self::Dial(node) => (21, [*node as u64, 0, 0]),
            Self::Stream(incarnation, _) => (22, fields_of(incarnation, 0)),
        }
    }
}

/// The time in nanoseconds, saturating at `u64::MAX`.
pub(super) fn nanos(at: Time) -> u64 {
    u64::try_from(at.0.as_nanos()).unwrap_or(u64::MAX)
}
