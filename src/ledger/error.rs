//! The errors of opening, writing and reading a ledger, a node's append-only log on disk.
//!
//! A ledger has numbered entries in *segment* files. Most entries are *records*: each describes the
//! reply to a request, and refers by digest to *payloads* (blobs), the reply's outputs. An *answer*
//! is the digest of a reply's result.
//!
//! Each time the ledger is opened, a new *epoch* begins. Its entries form a Merkle tree, with which
//! the node *proves* to peers that an entry is in its ledger.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::reply::BlobRef;

/// Why a ledger could not be opened. A directory that is locked, belongs to another node or has a
/// newer format is not changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The path is not a directory.
    #[error("`{}` is not a directory", .path.display())]
    NotADirectory {
        /// What was to be opened.
        path: PathBuf,
    },
    /// The OS denied access.
    #[error("no permission for `{}`", .path.display())]
    Permission {
        /// What was to be opened.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Another process has the ledger open.
    #[error(
        "`{}` is in use by {}",
        .path.display(),
        .pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
    )]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The id of that process, if it is known.
        pid: Option<u32>,
    },
    /// The directory belongs to another node.
    #[error(
        "`{}` belongs to node {}, not to {}",
        .path.display(),
        .found.short(), .expected.short()
    )]
    OtherNode {
        /// The segment that names the other node.
        path: PathBuf,
        /// The owner.
        found: NodeId,
        /// The node that tried to open it.
        expected: NodeId,
    },
    /// A newer version of this program has written to the directory.
    #[error("`{}` has format {found}, this version reads up to {known}", .path.display())]
    Newer {
        /// A file in the newer format.
        path: PathBuf,
        /// Its format version.
        found: u32,
        /// The newest format that this version can read.
        known: u32,
    },
    /// The id of the epoch was used before. Every opening needs a new random one.
    #[error("epoch {} was used before", .0.short())]
    EpochReused(EpochId),
    /// The disk failed.
    #[error("`{}`: {source}", .path.display())]
    Io {
        /// What was being read or written.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
}

impl OpenError {
    /// Classifies an OS error.
    pub(super) fn io(path: PathBuf, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::PermissionDenied => Self::Permission { path, source },
            io::ErrorKind::NotADirectory => Self::NotADirectory { path },
            _ => Self::Io { path, source },
        }
    }

    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::NotADirectory { .. } => "specify a directory, or a path where one can be created",
            Self::Permission { .. } => {
                "check the owner and mode of the directory, or choose another one"
            }
            Self::Locked { .. } => {
                "stop the other process, or give this node a directory of its own"
            }
            Self::OtherNode { .. } => {
                "use the key file or bucket key of this directory, or another directory"
            }
            Self::Newer { .. } => "use the newer version again; this version cannot read its files",
            Self::EpochReused(_) => "generate a new random epoch id each time the ledger is opened",
            Self::Io { .. } => "check the disk (full? read-only? failing?)",
        }
    }
}

/// Why something could not be written.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LedgerError {
    /// The disk failed. Entries that are not durable yet may be lost.
    #[error("`{}`: {source}", .path.display())]
    Io {
        /// What was being written.
        path: PathBuf,
        /// The OS error.
        source: Arc<io::Error>,
    },
    /// An earlier sync failed, so it is not known what is on disk. Open the ledger again.
    #[error("the ledger must be opened again, because the disk failed ({cause})")]
    Poisoned {
        /// The first failure.
        cause: String,
    },
    /// A size or count exceeds its limit. Nothing was written.
    #[error("{what} is {found}, the limit is {bound}")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// How large it is.
        found: u64,
        /// How large it may be.
        bound: u64,
    },
    /// A payload is not the one that the record refers to. Nothing was written.
    #[error("payload {position} does not match the record")]
    Payload {
        /// Its position in the order of `Record::blobs`.
        position: usize,
    },
    /// The record has too many output files, or they are not sorted by path. Nothing was written.
    #[error("the record has too many files, or their paths are not sorted and unique")]
    Files,
    /// A peer's evidence (a record with its proof) contains no valid record. Nothing was written.
    #[error("the evidence contains no valid record")]
    Evidence,
    /// A peer's answer is not stored, because this node has retracted it (declared it invalid).
    #[error("the answer {} to {} was retracted here", .answer.short(), .request.short())]
    Retracted {
        /// The request.
        request: ContentId,
        /// The digest of the reply's result.
        answer: Digest,
    },
    /// The ledger could not be read. Nothing was written.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The caller tried to append the first entry of an epoch. Only opening a ledger appends such
    /// an entry.
    #[error("an epoch entry cannot be appended")]
    EpochEntry,
    /// The queue of the recorder, the thread that writes the ledger, is full.
    #[error("the recorder's queue is full ({bound} {what})")]
    Busy {
        /// What is full: operations or bytes.
        what: &'static str,
        /// The capacity.
        bound: u64,
    },
    /// The recorder is closed.
    #[error("the recorder is closed")]
    Closed,
}

impl LedgerError {
    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::Io { .. } => "check the disk (full? read-only?)",
            Self::Poisoned { .. } => "check the disk, then start the node again",
            Self::Read(error) => error.hint(),
            Self::Busy { .. } => "try again in a moment",
            Self::Closed => "start the node again",
            Self::Retracted { .. } => {
                "compute it again; a retracted answer is not accepted from peers"
            }
            Self::TooLarge { .. }
            | Self::Payload { .. }
            | Self::Files
            | Self::Evidence
            | Self::EpochEntry => {
                return None;
            }
        })
    }
}

/// Why an entry or payload could not be read.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The entry does not match its checksum.
    #[error("entry {seq} is damaged")]
    Damaged {
        /// Its sequence number.
        seq: u64,
    },
    /// The entry was found damaged or missing earlier; see [`Recovery`](super::Recovery).
    #[error("entry {seq} is lost")]
    Lost {
        /// Its sequence number.
        seq: u64,
    },
    /// The entry was deleted with its segment to free disk space.
    #[error("entry {seq} was deleted to free disk space")]
    Deleted {
        /// Its sequence number.
        seq: u64,
    },
    /// The payload does not match its digest.
    #[error("payload {} of entry {seq} is damaged", .blob.digest.short())]
    PayloadDamaged {
        /// The entry that refers to it.
        seq: u64,
        /// The payload.
        blob: BlobRef,
    },
    /// The payload does not exist, for example because it was evicted.
    #[error("payload {} of entry {seq} is gone", .blob.digest.short())]
    PayloadGone {
        /// The entry that refers to it.
        seq: u64,
        /// The payload.
        blob: BlobRef,
    },
    /// An earlier entry of the epoch is lost, so this one cannot be proven.
    #[error("entry {seq} cannot be proven: an earlier entry of its epoch is lost")]
    Unprovable {
        /// Its sequence number.
        seq: u64,
    },
    /// The disk failed.
    #[error("`{}`: {source}", .path.display())]
    Io {
        /// What was being read.
        path: PathBuf,
        /// The OS error.
        source: Arc<io::Error>,
    },
}

impl ReadError {
    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Io { .. } => "check the disk",
            Self::Unprovable { .. } => {
                "evaluate it again, so that it is recorded in the current epoch"
            }
            _ => "evaluate it again or fetch it from another node",
        }
    }

    /// Whether the data are damaged or gone. Otherwise only the proof is missing, or reading may
    /// succeed later.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        !matches!(self, Self::Io { .. } | Self::Unprovable { .. })
    }
}
