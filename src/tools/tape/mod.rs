//! Tapes: files in which tools record their calls, in place of a node.
//!
//! A tape has one [`Entry`] for each answer. `file` reads and writes tapes, and `nearest` explains
//! a miss. The lookup is in `lookup/taped.rs`.

mod attempt;
mod choice;
mod entry;
mod file;
mod former;
mod journal;
pub(super) mod nearest;
mod order;

pub(super) use self::attempt::{Added, Attempt, Outset, Replaced, Unconfirmed};
pub(super) use self::choice::Choice;
pub(super) use self::entry::{Entry, Heading};
pub(super) use self::file::Tape;
pub(super) use self::former::{FormerIdentity, Keys, remove};
