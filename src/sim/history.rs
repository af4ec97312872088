//! Everything that happened in a simulated run, as plain data. The checks in `check` read it
//! afterwards and see nothing else. Tests with real processes fill in the parts that are visible
//! from outside.
//!
//! A caller asks a node a *question*: a program with its inputs. The node evaluates it or fetches
//! the *answer* from a peer, and appends a *record* of the answer to its *ledger*, the log on its
//! disk. It then announces the new entry to its peers as a *fact*: "I hold an answer to this
//! question". Facts name questions by *fingerprint*, the first eight bytes of the id.
//!
//! A question's id (`ContentId`) is its hash. An answer appears here as a `Digest`: the hash of the
//! exit status and outputs in a `Reply`. A *payload* is one such output. The *fleet* is all nodes
//! together, and a *dishonest* node is one that breaks the protocol on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::NodeIndex;
use crate::error::EvalError;
use crate::fabric::{CallerId, Time};
use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::reply::{Payload, Reply};
use crate::request::{AnswerFrom, Class, Request};

/// The history of one run.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The nodes, by index.
    pub nodes: Vec<NodeHistory>,
    /// Questions asked by callers. The one at index `n` has the id `CallerId(n)`.
    pub asks: Vec<Asked>,
    /// Evaluations that were started.
    pub evaluations: Vec<Evaluated>,
    /// Records that were appended to ledgers.
    pub appended: Vec<Appended>,
    /// Records that were acknowledged as durable.
    pub acknowledged: Vec<Acknowledged>,
    /// What was found each time a ledger was opened again.
    pub openings: Vec<Opened>,
    /// Batches of log entries that were announced.
    pub announced: Vec<Announced>,
    /// Answers that were retracted.
    pub retracted: Vec<Retracted>,
    /// Whether the dishonest nodes were expelled.
    pub expelled: bool,
    /// The times at which faults began or ended, or a node was overloaded.
    pub fault_times: Vec<Time>,
    /// Whether the fleet is expected to evaluate each question on one node only. This requires that
    /// all nodes are connected and honest, and that evaluations are slow enough to coordinate.
    pub expects_single_evaluation: bool,
    /// Connections that were closed because of what the peer had sent.
    pub accusations: Vec<Accusation>,
    /// Chunks of large replies that were sent.
    pub chunks: Vec<Chunk>,
    /// The highest values seen.
    pub peaks: Peaks,
    /// When all faults ended. `None` if the run ended earlier.
    pub healed_at: Option<Time>,
    /// When the run ended.
    pub end: Time,
    /// The state of each node at the end, by index.
    pub final_states: Vec<FinalState>,
    /// Outcomes that were delivered although no caller waited.
    pub stray_deliveries: Vec<CallerId>,
    /// Operations that failed although no fault was injected. Each is a bug.
    pub unexpected_failures: Vec<String>,
}

/// What happened to one node.
#[derive(Debug, Clone)]
pub struct NodeHistory {
    /// Its id.
    pub id: NodeId,
    /// Whether it follows the protocol.
    pub honest: bool,
    /// Whether bits on its disk were flipped.
    pub bit_rot: bool,
    /// Whether its disk was replaced by an older snapshot.
    pub restored: bool,
    /// Whether it dropped old entries from its ledger.
    pub dropped_segments: bool,
    /// When it was paused, and for how long.
    pub pauses: Vec<(Time, Duration)>,
    /// When disk faults were injected.
    pub disk_fault_times: Vec<Time>,
    /// When it started.
    pub starts: Vec<Time>,
    /// When it learned that all dishonest nodes were expelled from the fleet.
    pub learned_expulsion_at: Option<Time>,
    /// Where its secret key leaked, for example "on its disk".
    pub leaks: Vec<String>,
}

impl NodeHistory {
    /// An honest node to which nothing has happened.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            honest: true,
            bit_rot: false,
            restored: false,
            dropped_segments: false,
            pauses: Vec::new(),
            disk_fault_times: Vec::new(),
            starts: Vec::new(),
            learned_expulsion_at: None,
            leaks: Vec::new(),
        }
    }
}

/// A question asked by a caller.
#[derive(Debug, Clone)]
pub struct Asked {
    /// When it was asked.
    pub at: Time,
    /// The node that was asked.
    pub node: NodeIndex,
    /// The question.
    pub id: ContentId,
    /// Whether its answers are reproducible, and whether they may be reused.
    pub class: Class,
    /// Where the answer may come from.
    pub answer_from: AnswerFrom,
    /// How long the caller waits.
    pub timeout: Option<Duration>,
    /// The caller's limit on the steps (fuel) of the evaluation.
    pub steps: Option<u64>,
    /// The only right answer, if it is known independently: for questions about files, it follows
    /// from the files at that time.
    pub expected: Option<Digest>,
    /// Whether it was asked after the faults to check that the fleet answers again.
    pub probe: bool,
    /// When and how it ended. A list, so that checks can detect a missing or a second outcome.
    pub outcomes: Vec<(Time, Outcome)>,
}

impl Asked {
    /// A request that was just asked.
    #[must_use]
    pub fn new(at: Time, node: NodeIndex, id: ContentId, request: &Request) -> Self {
        let options = &request.options;
        Self {
            at,
            node,
            id,
            class: request.class.clone(),
            answer_from: options.answer_from,
            timeout: options.timeout,
            steps: options.steps,
            expected: None,
            probe: false,
            outcomes: Vec::new(),
        }
    }
}

/// How a question ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It was answered.
    Answered {
        /// The digest of status and outputs, computed from the delivered bytes.
        answer: Digest,
        /// Where it came from.
        source: Source,
    },
    /// It failed.
    Error(EvalError),
    /// The caller stopped waiting.
    Abandoned,
    /// The node crashed.
    Crashed,
}

/// Where an answer came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The node's own recorded answers, in memory or on disk.
    Memory,
    /// An evaluation on the node that was asked.
    Computed,
    /// A peer.
    Peer(NodeId),
}

/// An evaluation.
#[derive(Debug, Clone)]
pub struct Evaluated {
    /// The node that evaluated.
    pub node: NodeIndex,
    /// The question.
    pub id: ContentId,
    /// Whether its answers are reproducible, and whether they may be reused.
    pub class: Class,
    /// When it started.
    pub from: Time,
    /// When it ended or was cancelled. `None` while it runs.
    pub to: Option<Time>,
    /// Its outcome. `None` while it runs, and if it was cancelled.
    pub result: Option<Result<Digest, EvalError>>,
}

/// A record appended to a node's ledger.
#[derive(Debug, Clone, Copy)]
pub struct Appended {
    /// The node whose ledger it is.
    pub node: NodeIndex,
    /// When it was appended.
    pub at: Time,
    /// Its position in the ledger.
    pub seq: u64,
    /// The question.
    pub id: ContentId,
    /// The answer.
    pub answer: Digest,
    /// The node that computed the answer, according to the record.
    pub producer: NodeId,
    /// Whether this node evaluated the question itself. Otherwise it copied the record from a peer.
    pub own: bool,
    /// Whether it was dropped because it could not be written. Another entry has its position.
    pub lost: bool,
}

/// A record acknowledged as durable.
#[derive(Debug, Clone, Copy)]
pub struct Acknowledged {
    /// The node that acknowledged it.
    pub node: NodeIndex,
    /// When it did.
    pub at: Time,
    /// The record's position in the ledger.
    pub seq: u64,
    /// The question.
    pub id: ContentId,
}

/// A ledger that was opened again, or read at the end of the run.
#[derive(Debug, Clone)]
pub struct Opened {
    /// The node whose ledger it is.
    pub node: NodeIndex,
    /// When it was opened.
    pub at: Time,
    /// Whether the disk was replaced by an older snapshot.
    pub restored: bool,
    /// Whether the preceding crash kept only a random subset of the unsynced disk blocks.
    pub torn: bool,
    /// Whether bits were flipped.
    pub bit_rot: bool,
    /// Whether the ledger reported damage or a truncated tail.
    pub damage_reported: bool,
    /// Records that were appended earlier and are not there, or are different.
    pub missing: Vec<Missing>,
}

/// A record that is not there as it was appended.
#[derive(Debug, Clone, Copy)]
pub struct Missing {
    /// Its position.
    pub seq: u64,
    /// The question.
    pub id: ContentId,
    /// Whether it was acknowledged as durable.
    pub durable: bool,
    /// What is at its position.
    pub found: Found,
}

/// What is at the position of a missing record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// The ledger ends before it.
    Nothing,
    /// An entry that the ledger reports as damaged.
    Quarantined,
    /// Another entry.
    Other,
}

/// A batch of consecutive log entries that a node announced to its peers.
#[derive(Debug, Clone)]
pub struct Announced {
    /// The node.
    pub node: NodeIndex,
    /// When it was announced.
    pub at: Time,
    /// The epoch of the log. A new one begins each time the ledger is opened.
    pub epoch: EpochId,
    /// For each fact, its position in the log and the fingerprint of its question.
    pub facts: Vec<(u64, u64)>,
}

/// An answer that was retracted and must not be served again.
#[derive(Debug, Clone, Copy)]
pub struct Retracted {
    /// The node that retracted it.
    pub node: NodeIndex,
    /// When the retraction became durable.
    pub at: Time,
    /// The question.
    pub id: ContentId,
    /// The answer.
    pub answer: Digest,
    /// Whether the retraction was acknowledged. If the disk failed, it may or may not be on disk.
    pub acknowledged: bool,
}

/// A chunk of a large reply that was sent.
#[derive(Debug, Clone)]
pub struct Chunk {
    /// The receiver.
    pub to: NodeIndex,
    /// The sender.
    pub from: NodeIndex,
    /// The digest of the payload.
    pub blob: Digest,
}

/// A connection that was closed because of what the peer had sent.
#[derive(Debug, Clone)]
pub struct Accusation {
    /// The node that closed it.
    pub node: NodeIndex,
    /// When it did.
    pub at: Time,
    /// The peer.
    pub peer: NodeIndex,
    /// The reason.
    pub why: String,
}

/// The highest values seen.
#[derive(Debug, Clone, Copy, Default)]
pub struct Peaks {
    /// Questions that one node was working on at the same time.
    pub flights: usize,
    /// Bytes in one frame (an encoded message).
    pub frame: usize,
    /// Items in one announced batch of log entries.
    pub batch: usize,
}

/// The state of a node at the end of the run.
#[derive(Debug, Clone, Default)]
pub struct FinalState {
    /// Whether it is running.
    pub up: bool,
    /// The nodes to which it is connected.
    pub peers: BTreeSet<NodeIndex>,
    /// How many questions it is still working on.
    pub in_flight: usize,
    /// The questions that its log announces, in order, as fingerprints of their ids.
    pub log: Vec<u64>,
    /// How many entries of its ledger are synced to disk.
    pub durable: u64,
    /// Its answers to non-reproducible questions, where each evaluation gives a different one.
    pub observations: BTreeMap<ContentId, Digest>,
    /// Questions that it announces, but whose answers it cannot prove to a peer.
    pub unserved: Vec<ContentId>,
    /// For each peer whose log this node must know, the questions that it knows to be in that log,
    /// as sorted keys of its holder index (its table of which node holds which answer).
    pub known: BTreeMap<NodeIndex, Vec<u64>>,
    /// For each peer in `known`, how many facts were left out of the holder index on purpose: the
    /// peer turned out not to hold the answer, enough other nodes hold it, or the index was full.
    pub removed_facts: BTreeMap<NodeIndex, u64>,
}

impl History {
    /// Records how a question ended.
    pub(super) fn record_outcome(&mut self, caller: CallerId, at: Time, outcome: Outcome) {
        let index = usize::try_from(caller.0).unwrap_or(usize::MAX);
        match self.asks.get_mut(index) {
            Some(ask) => ask.outcomes.push((at, outcome)),
            None => self.stray_deliveries.push(caller),
        }
    }

    /// Whether a disk fault was injected at this node up to the time `by`.
    #[must_use]
    pub fn disk_may_have_failed(&self, node: NodeIndex, by: Time) -> bool {
        self.nodes.get(node).is_some_and(|node| node.disk_fault_times.iter().any(|at| *at <= by))
    }

    /// Whether this node follows the protocol.
    #[must_use]
    pub fn is_honest(&self, node: NodeIndex) -> bool {
        self.nodes.get(node).is_some_and(|node| node.honest)
    }
}

/// The digest of what was delivered: status and bytes. If the bytes of a payload are not included,
/// the result is a digest of zeros, which equals no answer.
#[must_use]
pub fn delivered_digest(reply: &Reply) -> Digest {
    let inline = reply.payloads().all(|payload| matches!(payload, Payload::Inline(_)));
    if inline { reply.answer() } else { Digest::from_bytes([0; 32]) }
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::{
    Accusation as Accused, FinalState as Final, NodeHistory as Story, Outcome as End,
    delivered_digest as delivered,
};
