//! The sections of a scenario file, such as `[network]` or `[faults]`. Field names are TOML keys.
//!
//! In a simulation, callers ask nodes questions: requests to evaluate a program. A node records
//! each result, called a reply or answer, and shares it with its peers. To *retract* an answer is
//! to declare it invalid. The *fleet* is all nodes, and a *frame* is one message between two of
//! them. To *expel* a node is to revoke its membership of the fleet.
//!
//! Where a duration is a [`Span`], each use draws a random value from that range.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::lie::Lie;
use crate::sim::span::{self, Span};

/// The questions. `large`, `observed`, `volatile` and `trapping` are per thousand questions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Questions {
    /// How many different questions there are. The `steady` pattern makes its own.
    pub count: usize,
    /// Questions whose replies are too large for one message, and are fetched in chunks.
    pub large: u32,
    /// The maximum size of such a reply in kilobytes; the minimum is half of it. 0 means 256 to
    /// 630.
    pub kilobytes: u32,
    /// Questions whose replies are observations: each evaluation gives a different reply.
    pub observed: u32,
    /// Questions whose answers are not recorded. Each caller gets an evaluation of its own.
    pub volatile: u32,
    /// Questions whose programs trap, always at the same point.
    pub trapping: u32,
}

impl Default for Questions {
    fn default() -> Self {
        Self { count: 20, large: 60, kilobytes: 0, observed: 0, volatile: 0, trapping: 0 }
    }
}

/// Which nodes ask, when, and with which options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Asks {
    /// The pattern.
    pub pattern: Pattern,
    /// The number of callers for `random`, or of waves for `herd`.
    pub asks: usize,
    /// For `herd`: the number of questions in a wave.
    pub together: usize,
    /// The number of nodes that ask, while others only listen; all nodes if absent.
    pub askers: Option<usize>,
    /// For `steady`: the pause between two questions of a node.
    #[serde(with = "span::duration")]
    pub every: Duration,
    /// For `steady`: questions that repeat an earlier one of any node, per thousand.
    pub repeats: u32,
    /// The chance per thousand that a caller has each of four options: it accepts only a recorded
    /// answer, demands a fresh evaluation, sets a timeout, or gives up early.
    pub special: u32,
    /// Callers that limit the steps (fuel) of the evaluation, per thousand.
    pub frugal: u32,
    /// How many answers are retracted.
    pub retractions: usize,
}

impl Default for Asks {
    fn default() -> Self {
        let every = Duration::from_secs(1);
        Self {
            pattern: Pattern::Turns,
            asks: 150,
            together: 1,
            askers: None,
            every,
            repeats: 300,
            special: 0,
            frugal: 0,
            retractions: 0,
        }
    }
}

/// In which pattern nodes ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pattern {
    /// Each node asks every question once, one node after the other.
    Turns,
    /// Any node asks any question at any time.
    Random,
    /// Each node asks at a fixed rate, mostly new questions.
    Steady,
    /// All nodes ask the same questions at the same time, in waves.
    Herd,
}

/// Files on every node that questions are about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workspaces {
    /// The number of files on each node.
    pub files: usize,
    /// The number of different texts that a file may have.
    pub texts: u64,
    /// Questions about one to three files of the asking node, per thousand.
    pub asks: u32,
}

impl Default for Workspaces {
    fn default() -> Self {
        Self { files: 6, texts: 3, asks: 0 }
    }
}

/// The network. Probabilities are per thousand frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Network {
    /// The latency of a frame.
    pub latency: Span,
    /// Frames with 2 to 32 times the latency.
    pub tail: u32,
    /// Frames that are lost, while faults may happen.
    pub loss: u32,
    /// Frames that arrive twice, while faults may happen.
    pub duplicate: u32,
    /// Frames that may overtake others, while faults may happen.
    pub reorder: u32,
    /// The bandwidth of a link in each direction, in kilobytes per second; 0 means unlimited.
    pub bandwidth: u64,
}

impl Default for Network {
    fn default() -> Self {
        let latency = Span { from: Duration::from_micros(100), to: Duration::from_millis(5) };
        Self { latency, tail: 0, loss: 0, duplicate: 0, reorder: 0, bandwidth: 0 }
    }
}

/// The disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Disk {
    /// How long a write takes.
    pub write: Span,
    /// If a write need not be durable at once: how long after it the disk is synced.
    pub sync: Span,
    /// The size at which a segment file of the ledger (a node's log of answers) is full, in
    /// kilobytes.
    pub segment: u64,
    /// How many kilobytes of replies are kept in memory; others are read from the disk.
    pub ram: usize,
    /// How many entries a ledger keeps at least. Older ones are dropped. If absent, all are kept.
    pub keep: Option<u64>,
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            write: Span { from: Duration::from_micros(50), to: Duration::from_millis(2) },
            sync: Span { from: Duration::from_millis(1), to: Duration::from_millis(50) },
            segment: 64 * 1024,
            ram: 64 * 1024,
            keep: None,
        }
    }
}

/// The evaluations. Probabilities are per thousand evaluations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Compute {
    /// How long an evaluation takes.
    pub takes: Span,
    /// How many evaluations a node runs at the same time. Others wait. No limit if absent.
    pub threads: Option<usize>,
    /// How long a node takes for each event: a message, a caller, the end of some work. Other
    /// events wait.
    #[serde(with = "span::duration")]
    pub event: Duration,
    /// Evaluations that hang until a watchdog ends them.
    pub hangs: u32,
    /// Evaluations that fail with an error.
    pub fails: u32,
}

impl Default for Compute {
    fn default() -> Self {
        let takes = Span { from: Duration::from_millis(1), to: Duration::from_millis(200) };
        Self { takes, threads: None, event: Duration::ZERO, hangs: 0, fails: 0 }
    }
}

/// GPUs, and programs for them. A node without a GPU asks a node with one to run such a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Devices {
    /// How many nodes have a GPU: the first ones.
    pub nodes: usize,
    /// Questions that need a GPU, per thousand.
    pub questions: u32,
}

/// The clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Clock {
    /// The maximum drift of a node's monotonic clock, in parts per million.
    pub drift: u32,
    /// The maximum error of a node's wall clock, in seconds.
    pub skew: u32,
}

/// How many faults of each kind there are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Faults {
    /// A node loses power: its memory and everything that was not synced are lost.
    pub crashes: usize,
    /// A node is paused for a while.
    pub pauses: usize,
    /// A connection is reset.
    pub resets: usize,
    /// Two nodes cannot reach each other.
    pub cuts: usize,
    /// Frames in one direction are lost while the connection stays up.
    pub one_way: usize,
    /// The fleet is split into two halves.
    pub partitions: usize,
    /// A random set of nodes is disconnected one by one and reconnected in another order.
    pub swizzles: usize,
    /// A connection is cut and restored repeatedly.
    pub flaps: usize,
    /// A disk is full.
    pub full: usize,
    /// A disk operation fails.
    pub errors: usize,
    /// A disk is a hundred times slower.
    pub slow: usize,
    /// A bit on a disk flips.
    pub rot: usize,
    /// A node is restored from an older snapshot of its disk.
    pub rollbacks: usize,
    /// A node's wall clock jumps.
    pub jumps: usize,
    /// Files of a node's workspace are edited.
    pub edits: usize,
}

/// Nodes that lie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Liars {
    /// The number of lying nodes; they are the last ones.
    pub count: usize,
    /// Messages that they falsify, per thousand.
    pub share: u32,
    /// The kinds of lies; all kinds if empty.
    pub lies: Vec<Lie>,
    /// When the first node expels them. Until then they also compute wrong answers. 0 means never.
    #[serde(with = "span::duration")]
    pub expelled: Duration,
}

impl Default for Liars {
    fn default() -> Self {
        Self { count: 0, share: 200, lies: Vec::new(), expelled: Duration::ZERO }
    }
}
