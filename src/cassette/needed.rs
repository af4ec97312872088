//! The answers without which the result of a tool cannot be used: those of its nested calls.
//!
//! They may be cheap to compute again, but only the outer tool can do that, and it may cost money.
//! So eviction takes them after the other reproducible answers.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use super::reader::Cassette;
use crate::id::Digest;
use crate::ledger::LedgerError;
use crate::ledger::limits::MAX_INLINE_PAYLOAD;
use crate::record::Record;

/// Fingerprints of the questions and payload files that the ledger's outer answers name.
#[derive(Default)]
pub(super) struct Needed {
    questions: BTreeSet<u64>,
    /// Other records may share them.
    files: BTreeSet<u64>,
    /// The entries that have been read.
    read: Range<u64>,
}

impl Needed {
    /// Reads the entries that were written since the last call. `first` is the ledger's oldest.
    pub(super) fn catch_up(
        &mut self,
        cassette: &Cassette,
        first: u64,
        stopped: &AtomicBool,
    ) -> Result<(), LedgerError> {
        if first > self.read.start.midpoint(self.read.end) {
            // Most of those entries are deleted. Starting anew bounds the sets.
            *self = Self { read: first..first, ..Self::default() };
        }
        for seq in self.read.end..cassette.ledger().durable() {
            if stopped.load(Ordering::Relaxed) {
                break;
            }
            if let Some(record) = read(cassette, seq)? {
                self.add(cassette, &record)?;
            }
            self.read.end = seq + 1;
        }
        Ok(())
    }

    pub(super) fn has_answer(&self, record: &Record) -> bool {
        self.questions.contains(&record.request.fingerprint())
    }

    pub(super) fn has_file(&self, digest: &Digest) -> bool {
        self.files.contains(&digest.fingerprint())
    }

    fn add(&mut self, cassette: &Cassette, record: &Record) -> Result<(), LedgerError> {
        // A node that fetches the outer answer gets the inner ones after it.
        if self.has_answer(record) {
            self.add_files(record);
        }
        if !record.lists_nested_answers() {
            return Ok(());
        }
        for inner in &record.upstream {
            if !self.questions.insert(inner.request.fingerprint()) {
                continue;
            }
            for seq in cassette.inner.index.valid_entries(&inner.request)? {
                if let Some(record) = read(cassette, seq)? {
                    self.add_files(&record);
                }
            }
        }
        Ok(())
    }

    fn add_files(&mut self, record: &Record) {
        let files = record.blobs().filter(|blob| blob.len > MAX_INLINE_PAYLOAD as u64);
        self.files.extend(files.map(|blob| blob.digest.fingerprint()));
    }
}

/// The record in an entry, unless that is damaged, deleted or of another kind.
fn read(cassette: &Cassette, seq: u64) -> Result<Option<Record>, LedgerError> {
    match cassette.ledger().read(seq) {
        Err(error) if error.is_loss() => Ok(None),
        stored => Ok(stored?.and_then(|it| Some(it.entry.record()?.into_owned()))),
    }
}
