//! The cassette: the local store of replies, on top of the ledger.
//!
//! [`Cassette`] looks up replies in memory and on disk. [`CassetteWriter`] records them, and
//! [`Recorder`] runs it on a thread with group commit. [`Memo`] puts a cassette in front of
//! anything that answers questions.
//!
//! Invariants:
//! - A lookup returns only what is as durable as its [`Durability`] demands.
//! - An answer counts if its producer is trusted and it is neither retracted nor lost. Of several
//!   answers to a question, the latest is returned for the class `Observed`, else the first.
//! - Damaged bytes are never returned. They count as a miss.
//! - `Volatile` and `Effectful` replies are recorded, but never returned.
//!
//! This module knows nothing of peers, evaluators and async runtimes.

mod budget;
mod clock;
mod evict;
mod fingerprints;
mod garbage;
mod health;
mod index;
pub mod limits;
mod made_from;
mod memo;
mod payload_lookup;
mod recently_used;
mod recorder;
mod selection;
#[cfg(test)]
mod tests;
mod view;
mod writer;

use std::{sync, thread};

pub use memo::Memo;
pub use recorder::{Done, OnDurable, Recorder, RecorderHandle};
pub use selection::Selection;
pub use view::{Cassette, CassetteError, FoundReply, Lookup, ProvenReply, Stats, Tier};
pub use writer::{CassetteOptions, CassetteWriter, Durability, Recorded, Ticket, payloads};
