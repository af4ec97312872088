//! The cassette: a node's local store of replies. It adds lookup by request, a memory cache and
//! eviction to the [ledger](crate::ledger), the node's append-only log on disk.
//!
//! [`Cassette`] is the read handle. [`CassetteWriter`] records replies, and [`Recorder`] runs the
//! writer on a thread with group commit. [`Memo`] uses both to memoize any
//! [`Eval`](crate::eval::Eval).
//!
//! A *question* is a request, identified by its hash, and an *answer* is its result. The request's
//! [`Class`](crate::request::Class) says how its answers may be reused.
//!
//! Invariants:
//! - A record becomes visible to lookups only when it has reached its [`Durability`].
//! - Lookups skip answers that an untrusted node produced, that were retracted (declared invalid),
//!   or whose data is damaged or evicted.
//! - Of several answers to a question the first is returned, except for the class `Observed` (for
//!   example a fetched web page), where the latest is.
//! - Replies of the classes `Volatile` and `Effectful` are never returned, even if recorded.
//!
//! This module does not depend on the network, on evaluators or on an async runtime.

mod budget;
mod clock;
pub(crate) mod cutoffs;
mod evict;
mod fingerprints;
mod garbage;
mod health;
mod id_map;
mod index;
mod labels;
pub mod limits;
mod listing;
mod lookup;
mod memo;
mod needed;
mod options;
mod payload_lookup;
mod prepared;
mod provenance;
mod question_state;
mod reader;
mod recently_used;
mod recorder;
pub(crate) mod refutations;
#[cfg(feature = "cli")]
mod repair;
mod reply_cache;
mod retraction_set;
mod retraction_store;
mod selection;
mod sharing;
mod signed_retractions;
mod stats;
#[cfg(test)]
mod tests;
pub(crate) mod used_answers;
mod writer;

// `recorder` imports these from here, so that a test can substitute simulated ones.
use std::{sync, thread};

pub use lookup::{FoundReply, Lookup, Tier};
pub use memo::Memo;
pub use options::{CassetteOptions, Durability};
pub use prepared::payloads;
pub use reader::{Cassette, CassetteError};
#[cfg(all(feature = "node", feature = "sim"))]
pub(crate) use recorder::SteppedRecorder;
pub use recorder::{Done, OnDurable, Recorder, RecorderHandle};
#[cfg(feature = "cli")]
pub(crate) use repair::Dropped;
pub use selection::Selection;
pub use sharing::ProvenReply;
pub use stats::Stats;
pub use writer::{CassetteWriter, Recorded, Ticket};

// The names of release da30a29.
#[doc(hidden)]
pub use self::{FoundReply as Held, ProvenReply as Proven};
