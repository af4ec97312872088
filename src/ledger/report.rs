//! The report of recovery: what was found damaged when a ledger (a node's log on disk) was opened.
//!
//! A ledger stores its numbered entries as checksummed *frames* in *segment* files. A segment is
//! identified by the sequence number of its first entry. An entry is *lost* if its frame is damaged
//! or missing. Files that do not belong in the ledger are set aside in `quarantine/`.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::id::EpochId;

use super::limits::MAX_DAMAGES;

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
    /// The damaged regions, at most `limits::MAX_DAMAGES`.
    pub damages: Vec<Damage>,
    /// The number of all damaged regions.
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

    /// Counts a damaged region, and lists it in `damages` unless that is full.
    pub(super) fn add_damage(&mut self, damage: Damage) {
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

/// A damaged region.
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

impl Damage {
    /// Damage to the bytes `range` of a segment, which destroyed the entries `lost`.
    pub(super) fn in_range(
        segment: u64,
        range: Range<u64>,
        lost: Range<u64>,
        cause: Cause,
    ) -> Self {
        Self { segment, offset: range.start, bytes: range.end - range.start, lost, cause }
    }

    /// Damage that concerns the first `bytes` of a segment and destroyed no entries.
    pub(super) fn without_loss(segment: u64, bytes: u64, cause: Cause) -> Self {
        Self::in_range(segment, 0..bytes, 0..0, cause)
    }

    /// Damage to a file that has no segment number. It is reported for segment 0.
    pub(super) fn outside_segments(bytes: u64, cause: Cause) -> Self {
        Self::without_loss(0, bytes, cause)
    }
}

/// What is wrong with a damaged region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Cause {
    /// Bytes that are not a valid frame.
    Frame,
    /// A payload (an output of a reply) in a frame does not match its checksum. The entry is valid.
    Payload,
    /// A segment header that does not match its checksum. The entries are read nevertheless.
    Header,
    /// A missing segment.
    MissingSegment,
    /// A segment with entries that an earlier one has, too. It was moved to `quarantine/`.
    DuplicateSegment,
    /// A file that is not a segment of this ledger. It was moved to `quarantine/`.
    Misplaced,
    /// The entries of an epoch (the time between two openings) were altered: their Merkle root is
    /// not the one that the next epoch recorded. They can no longer be proven to peers.
    RootDiffers(EpochId),
    /// The journal of an interrupted recovery is damaged, so its repairs cannot be reported.
    Repairs,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Frame => f.write_str("invalid frame"),
            Self::Payload => f.write_str("a payload does not match its checksum"),
            Self::Header => f.write_str("the segment's header is damaged"),
            Self::MissingSegment => f.write_str("a segment is missing"),
            Self::DuplicateSegment => f.write_str("the segment overlaps another one"),
            Self::Misplaced => f.write_str("a file that is not a segment of this ledger"),
            Self::RootDiffers(epoch) => {
                write!(f, "the entries of epoch {epoch} do not match their recorded Merkle root")
            }
            Self::Repairs => f.write_str("the list of earlier repairs is damaged"),
        }
    }
}
