//! The problems that an inspection of a ledger (a node's log on disk) can find, as `evalmesh ledger
//! verify` prints them.
//!
//! A ledger has numbered entries in *segment* files. Most entries are *records*, each of which
//! describes one run of a program. A record refers by digest to *payloads* (blobs), the outputs of
//! that run. Long payloads have their own files.

use crate::id::Digest;
use crate::proof::EvidenceError;
use crate::reply::BlobRef;

use super::report::Damage;

/// A problem in a ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Finding {
    /// A damaged part of a segment.
    Damage(Damage),
    /// Bytes at the end of the newest segment that are not a complete entry. They are being written
    /// right now, or are left from a crash and will be removed when the ledger is next opened.
    Tail {
        /// The first sequence number of the segment.
        segment: u64,
        /// Where the last complete entry ends.
        offset: u64,
        /// The number of bytes after it.
        bytes: u64,
    },
    /// The bytes of a payload do not match its digest.
    PayloadDamaged {
        /// The entry that refers to it.
        seq: u64,
        /// The payload.
        blob: BlobRef,
    },
    /// A payload is missing. Usually it was deleted to free disk space.
    PayloadMissing {
        /// The entry that refers to it.
        seq: u64,
        /// The payload.
        blob: BlobRef,
    },
    /// The proof or signature of a record that was fetched from a peer is invalid.
    NotProven {
        /// The entry.
        seq: u64,
        /// What is invalid.
        why: EvidenceError,
    },
    /// No entry refers to this payload file. It is harmless.
    Orphan(Digest),
    /// The outboard of a payload, the stored hash tree with which ranges of it are verified, is
    /// missing or damaged. It is rebuilt when it is needed.
    Outboard(Digest),
}

impl Finding {
    /// Whether data is corrupt or invalid. The other findings are harmless or occur in normal
    /// operation, like a payload that was deleted to free space.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        !matches!(
            self,
            Self::Tail { .. } | Self::PayloadMissing { .. } | Self::Orphan(_) | Self::Outboard(_)
        )
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Damage(Damage { segment, offset, bytes, lost, cause }) => {
                write!(f, "segment {segment}, byte {offset}: {cause} ({bytes} bytes)")?;
                match lost.end - lost.start {
                    0 => Ok(()),
                    1 => write!(f, "; entry {} is lost", lost.start),
                    count => {
                        write!(f, "; {count} entries are lost, {} to {}", lost.start, lost.end - 1)
                    }
                }
            }
            Self::Tail { segment, offset, bytes } => {
                write!(
                    f,
                    "segment {segment}, byte {offset}: {bytes} bytes at the end \
                     are not a complete entry"
                )
            }
            Self::PayloadDamaged { seq, blob } => {
                write!(f, "entry {seq}: payload {} ({} bytes) is damaged", blob.digest, blob.len)
            }
            Self::PayloadMissing { seq, blob } => {
                write!(f, "entry {seq}: payload {} ({} bytes) is missing", blob.digest, blob.len)
            }
            Self::NotProven { seq, why } => write!(f, "entry {seq}: {why}"),
            Self::Orphan(digest) => write!(f, "blob {digest}: no entry refers to it"),
            Self::Outboard(digest) => {
                write!(f, "blob {digest}: its outboard is missing or damaged")
            }
        }
    }
}
