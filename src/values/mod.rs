//! The plain data types that all other modules share: requests, replies, signed records, ids and
//! the messages between nodes.
//!
//! The crate root re-exports these modules, so they are used as `crate::request` and so on.
//! Invariant: nothing here does I/O, reads a clock or draws randomness.

pub mod bao;
pub(crate) mod canonical;
pub(crate) mod compact;
pub mod error;
pub mod eval;
pub mod id;
pub mod identity;
pub mod limits;
pub mod membership;
pub mod message;
pub mod payload;
pub mod placement;
pub mod proof;
pub mod record;
pub mod reply;
pub mod request;
pub mod slot;
pub mod stream;
pub mod verified;
