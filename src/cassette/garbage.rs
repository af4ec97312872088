//! What can be deleted: the payloads of retracted answers, and payload files that no entry names.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::id::Digest;
use crate::ledger::{Compactor, Entry, LedgerError};

use super::index::AnswerState;
use super::view::Cassette;

/// What can be deleted.
#[derive(Default)]
pub(super) struct Garbage {
    /// Payload files.
    pub(super) files: BTreeSet<Digest>,
    /// Segments with the entries whose inline payloads can be deleted.
    pub(super) segments: Vec<(Range<u64>, BTreeSet<u64>)>,
}

impl Garbage {
    /// Reads the whole ledger to find what can be deleted. `progress` is told how many segments
    /// were read of how many. It returns whether to go on; if not, nothing is found.
    pub(super) fn find(
        cassette: &Cassette,
        compactor: &Compactor,
        progress: &mut dyn FnMut(usize, usize) -> bool,
    ) -> Result<Self, LedgerError> {
        let segments = compactor.segments();
        let (mut garbage, mut retracted, mut is_complete) =
            (Self::default(), BTreeSet::new(), true);
        garbage.files = compactor.payload_files()?;
        for (done, segment) in segments.iter().enumerate() {
            if !progress(done, segments.len()) {
                return Ok(Self::default());
            }
            let mut entries = BTreeSet::new();
            for seq in segment.clone() {
                let stored = match cassette.ledger().read(seq) {
                    Ok(Some(stored)) if !matches!(stored.entry, Entry::Unknown { .. }) => stored,
                    Err(error) if !error.is_loss() => return Err(error.into()),
                    _ => {
                        is_complete = false;
                        continue;
                    }
                };
                let Some(record) = stored.entry.record() else { continue };
                let state = cassette.inner.index.state(&record.request, &record.answer())?;
                let inline: BTreeSet<_> = stored.inline().collect();
                for blob in record.blobs() {
                    match (state, inline.contains(&blob)) {
                        (AnswerState::Retracted, true) => drop(entries.insert(seq)),
                        (AnswerState::Retracted, false) => drop(retracted.insert(blob.digest)),
                        (_, true) => {}
                        (_, false) => drop(garbage.files.remove(&blob.digest)),
                    }
                }
            }
            if !entries.is_empty() {
                garbage.segments.push((segment.clone(), entries));
            }
        }
        progress(segments.len(), segments.len());
        if !is_complete {
            // An entry that cannot be read may name any of the other files.
            garbage.files.retain(|digest| retracted.contains(digest));
        }
        Ok(garbage)
    }
}
