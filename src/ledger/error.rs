//! Errors of the ledger, one type for each situation in which a caller acts differently, and the
//! report of a recovery.
//!
//! A ledger is a log of numbered entries in files, the segments. An entry names its payloads: the
//! outputs of a reply. An epoch is what was appended between two openings.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::reply::BlobRef;

use super::limits::MAX_DAMAGES;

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
    /// There is no permission.
    #[error("no permission for `{}`", .path.display())]
    Permission {
        /// What was to be opened.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// Another process has the ledger open.
    #[error("`{}` is in use by {}", .path.display(), .pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}")))]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The id of that process, if it is known.
        pid: Option<u32>,
    },
    /// The directory belongs to another node.
    #[error("`{}` belongs to node {}, not to {}", .path.display(), .found.short(), .expected.short())]
    OtherNode {
        /// The segment that names the other node.
        path: PathBuf,
        /// The owner.
        found: NodeId,
        /// The node that opened it.
        expected: NodeId,
    },
    /// A newer version of this program has written to the directory.
    #[error("`{}` has format {found}, this version reads up to {known}", .path.display())]
    Newer {
        /// A file in the newer format.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format that this version can read.
        known: u32,
    },
    /// The name of the epoch was used before. Every opening needs a new random one.
    #[error("epoch {} was used before", .0.short())]
    EpochReused(EpochId),
    /// The disk failed.
    #[error("`{}`: {source}", .path.display())]
    Io {
        /// What was being read or written.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
}

impl OpenError {
    /// Converts an error of the system.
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
            Self::NotADirectory { .. } => "name a directory, or a path where one can be made",
            Self::Permission { .. } => {
                "check the owner and mode of the directory, or choose another one"
            }
            Self::Locked { .. } => {
                "stop the other process, or give this node a directory of its own"
            }
            Self::OtherNode { .. } => {
                "use the key file that belongs to this directory, or another directory"
            }
            Self::Newer { .. } => {
                "use the newer version again; this one would not understand what it wrote"
            }
            Self::EpochReused(_) => "draw a new random epoch for every opening",
            Self::Io { .. } => "look at the disk (full? read-only? failing?)",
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
        /// The error of the system.
        source: Arc<io::Error>,
    },
    /// An earlier sync failed, so it is not known what is on disk. Open the ledger again.
    #[error("the ledger must be opened again, because the disk failed ({cause})")]
    Poisoned {
        /// The first failure.
        cause: String,
    },
    /// Something is too large. Nothing was written.
    #[error("{what} of {found}, the bound is {bound}")]
    TooLarge {
        /// What is too large.
        what: &'static str,
        /// How large it is.
        found: u64,
        /// How large it may be.
        bound: u64,
    },
    /// A payload does not match the record. Nothing was written.
    #[error("payload {position} is not the one that the record names")]
    Payload {
        /// Its position in the order of `Record::blobs`.
        position: usize,
    },
    /// The record has too many output files, or they are not sorted by path. Nothing was written.
    #[error(
        "the record's files are too many, or not in order of their paths, or two have one path"
    )]
    Files,
    /// The evidence of an adopted entry contains no valid record. Nothing was written.
    #[error("the evidence contains no valid record")]
    Evidence,
    /// The answer was retracted, so it is not adopted from a peer.
    #[error("the answer {} to {} was retracted here", .answer.short(), .request.short())]
    Retracted {
        /// The question.
        request: ContentId,
        /// The answer.
        answer: Digest,
    },
    /// The ledger could not be read. Nothing was written.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The caller gave the first entry of an epoch. Only opening a ledger appends such an entry.
    #[error("an epoch entry cannot be appended")]
    EpochEntry,
    /// The queue of the recorder, the thread that writes the ledger, is full.
    #[error("the recorder's queue is at its bound of {bound} {what}")]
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
            Self::Io { .. } => "look at the disk (full? read-only?)",
            Self::Poisoned { .. } => "look at the disk, then start the node again",
            Self::Read(error) => error.hint(),
            Self::Busy { .. } => "try again in a moment",
            Self::Closed => "start the node again",
            Self::Retracted { .. } => "compute it anew; its old answer is not taken back",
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
    /// The entry was already damaged when the ledger was opened; see [`Recovery`].
    #[error("entry {seq} is quarantined")]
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
        /// The entry that names it.
        seq: u64,
        /// The payload.
        blob: BlobRef,
    },
    /// The payload does not exist, for example because it was evicted.
    #[error("payload {} of entry {seq} is gone", .blob.digest.short())]
    PayloadGone {
        /// The entry that names it.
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
        /// The error of the system.
        source: Arc<io::Error>,
    },
}

impl ReadError {
    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Io { .. } => "look at the disk",
            Self::Unprovable { .. } => {
                "evaluate it again, so that it is recorded in the current epoch"
            }
            _ => "evaluate it again or fetch it from another holder",
        }
    }

    /// Whether the data are damaged or gone. Otherwise only the proof is missing, or reading may
    /// succeed later.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        !matches!(self, Self::Io { .. } | Self::Unprovable { .. })
    }
}

/// What recovery found and repaired when the ledger was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovery {
    /// The number of entries, including lost ones.
    pub entries: u64,
    /// The number of segments.
    pub segments: u64,
    /// Entries of an unknown kind or version.
    pub unknown: u64,
    /// The incomplete end of the newest segment, if there was one. It was cut off.
    pub cut: Option<Cut>,
    /// The damaged places, at most `limits::MAX_DAMAGES`.
    pub damages: Vec<Damage>,
    /// The number of all damaged places.
    pub damaged: u64,
    /// The number of lost entries.
    pub lost: u64,
}

impl Recovery {
    /// Whether there was nothing to repair or report.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.cut.is_none() && self.damaged == 0
    }

    /// Counts a damaged place, and describes it if there are not too many.
    pub(super) fn report(&mut self, damage: Damage) {
        self.damaged += 1;
        self.lost += damage.lost.end - damage.lost.start;
        if self.damages.len() < MAX_DAMAGES {
            self.damages.push(damage);
        }
    }
}

/// An incomplete end of the newest segment. It was never acknowledged as durable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// First sequence number of the segment.
    pub segment: u64,
    /// Where the last whole entry ended.
    pub offset: u64,
    /// Bytes cut off.
    pub bytes: u64,
}

/// A damaged place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// The first sequence number of the segment.
    pub segment: u64,
    /// Where it begins in the segment.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
    /// The lost entries.
    pub lost: Range<u64>,
    /// What is wrong.
    pub cause: Cause,
}

/// What is wrong with a damaged place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Cause {
    /// Bytes that are no valid frame.
    Frame,
    /// An inline payload that does not match its checksum. Its entry is valid.
    Payload,
    /// A segment header that does not match its checksum. The entries are read nevertheless.
    Header,
    /// A missing segment.
    MissingSegment,
    /// A segment with entries that an earlier one has, too. It was moved to `quarantine/`.
    DuplicateSegment,
    /// A file that is no segment of this ledger. It was moved to `quarantine/`.
    Misplaced,
    /// An epoch whose Merkle root is not the one that the next epoch names, because entries were
    /// changed. Its entries cannot be proven.
    RootDiffers(EpochId),
    /// The file in which an earlier opening noted its repairs. What it repaired is not known.
    Repairs,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Frame => f.write_str("no whole frame"),
            Self::Payload => f.write_str("a payload does not match its checksum"),
            Self::Header => f.write_str("the segment's header is damaged"),
            Self::MissingSegment => f.write_str("a segment is missing"),
            Self::DuplicateSegment => f.write_str("the segment covers entries of another one"),
            Self::Misplaced => f.write_str("a file that is no segment of this ledger"),
            Self::RootDiffers(epoch) => {
                write!(f, "the entries of epoch {epoch} are not those that the next epoch names")
            }
            Self::Repairs => f.write_str("the list of earlier repairs is damaged"),
        }
    }
}
