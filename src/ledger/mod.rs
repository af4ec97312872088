//! The ledger: an append-only log of records on disk, with one writer and any number of readers.
//!
//! A ledger is a directory. Its segment files contain [`Entry`]s in frames, numbered from 0. Large
//! payloads have files of their own. [`Ledger`] appends entries and [`LedgerReader`] reads them.
//! Every opening starts a new epoch with its own Merkle tree, from which a node proves its entries
//! to others.
//!
//! Invariants:
//! - What [`Ledger::commit`] returned survives a crash of the machine.
//! - Recovery reports every entry that it lost.
//! - All data that is returned was verified by a checksum or digest.
//! - After a failed sync of entries nothing is written until the ledger is opened again.
//!
//! All disk access goes through [`Storage`]. Time, randomness and keys are arguments. The format is
//! specified in `docs/ledger-format.md`.

mod active;
mod blobs;
mod block;
mod compact;
pub mod disk_budget;
mod encoded;
mod entry;
mod error;
mod frame;
mod index_writer;
mod inspect;
mod leaves;
pub mod limits;
mod log_start;
mod outboard;
mod payload;
mod payload_stream;
pub mod pins;
mod preallocate;
mod reader;
mod recovery;
mod repairs;
mod row;
mod run;
mod scan;
mod state;
mod storage;
mod stored;
mod tail;
#[cfg(test)]
mod tests;
mod tree;
mod write_buffer;
mod writer;

pub use block::Table;
pub use compact::{Compactor, Freed};
pub use encoded::EncodedEntry;
pub use entry::{Entry, EntryError, Parent};
pub use error::{Cause, Cut, Damage, LedgerError, OpenError, ReadError, Recovery};
pub use inspect::{Finding, Inspector, Visit};
pub use payload::Blob;
pub use payload_stream::{PayloadReader, PayloadWriter};
pub use reader::LedgerReader;
pub(crate) use reader::range as clamped_slice;
pub use row::{EntryEffect, Fact};
pub use state::LedgerTotals;
pub use storage::{
    DirLock, FaultyStorage, FileStorage, MemoryStorage, Op, Storage, StorageFile, disk_space,
};
pub use stored::StoredEntry;
pub use writer::{Ledger, OpenParams};
