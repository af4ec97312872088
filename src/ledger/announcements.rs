//! The announcement log, from which peers learn which requests this node has answers to.
//!
//! It is not stored, but derived from the index of the ledger (the node's log on disk), with one
//! position per ledger entry. An announced entry becomes a [`LogItem::Fact`]: short hashes of its
//! question (the request) and its answer. All other entries are covered by [`LogItem::Skip`]s.
//! For example, `Fact, Skip(3), Fact` covers five entries. Peers fetch the log in [`Batch`]es.
//!
//! A batch carries the *head* (Merkle root and length) of one *epoch*, the entries between two
//! openings of the ledger. Only *provable* entries are announced: those that are synced to disk and
//! precede any damaged entry of their epoch.
//!
//! Entries are numbered by `seq`. The index has one *row* per entry, and is read one *run* (a group
//! of consecutive entries) at a time.

use std::ops::Range;
use std::sync::Arc;

use crate::message::{Batch, LogItem};

use super::error::ReadError;
use super::paths::index_path;
use super::reader::LedgerReader;
use super::row::Fact;
use super::run::Run;
use super::shared::{RunAnnouncements, Shared};

impl LedgerReader {
    /// An unsigned batch of at most `max` items, starting at the entry `from`. `None` if there is
    /// nothing to announce, or the index cannot be read.
    #[must_use]
    pub fn batch(&self, from: u64, max: usize) -> Option<Batch> {
        self.try_batch(from, max).unwrap_or_else(|error| {
            tracing::warn!(from, %error, "the announcement log cannot be read");
            None
        })
    }

    fn try_batch(&self, from: u64, max: usize) -> Result<Option<Batch>, ReadError> {
        let durable_len = self.durable();
        // The first epoch with provable entries at or after `from`.
        let found = {
            let state = self.shared.read();
            (state.epoch_of(from).unwrap_or(0)..state.epochs.len())
                .map(|epoch_index| {
                    (
                        epoch_index,
                        state.provable_end(epoch_index, durable_len),
                        state.epochs[epoch_index].start,
                    )
                })
                .find(|(_, provable_end, epoch_start)| *provable_end > from.max(*epoch_start))
        };
        let Some((epoch_index, provable_end, epoch_start)) = found else { return Ok(None) };
        let mut items = Vec::new();
        let mut next_seq = from;
        // Skips the unprovable rest of earlier epochs.
        while next_seq < epoch_start {
            let skip = LogItem::Skip(u32::try_from(epoch_start - next_seq).unwrap_or(u32::MAX));
            if !push_item(&mut items, skip, max) {
                break;
            }
            next_seq += skip.positions();
        }
        if next_seq >= epoch_start {
            self.shared.log_items(next_seq..provable_end, max, &mut items)?;
        }
        if items.is_empty() {
            return Ok(None);
        }
        // The head must cover the batch's entries in this epoch. If the batch ends before the epoch
        // begins, there are none, and any head of that epoch will do.
        let batch_end = from + items.iter().map(LogItem::positions).sum::<u64>();
        let head = self.durable_head(epoch_index, batch_end.saturating_sub(epoch_start))?;
        Ok(head.map(|head| Batch { first: from, items, head }))
    }
}

impl Shared {
    /// Adds the announcement log's items for these entries, until there are `max` items.
    fn log_items(
        &self,
        entries: Range<u64>,
        max: usize,
        items: &mut Vec<LogItem>,
    ) -> Result<(), ReadError> {
        let mut next_seq = entries.start;
        while next_seq < entries.end {
            let run = {
                let state = self.read();
                // Entries before `log_start` were deleted to free disk space.
                if let Some(deleted) =
                    state.log_start.checked_sub(next_seq).filter(|count| *count > 0)
                {
                    let count = deleted.min(entries.end - next_seq);
                    let skip = LogItem::Skip(u32::try_from(count).unwrap_or(u32::MAX));
                    if !push_item(items, skip, max) {
                        break;
                    }
                    next_seq += skip.positions();
                    continue;
                }
                let Some(run) = state.run_of(next_seq) else {
                    // The newest entries are in no run yet. Their rows are in memory.
                    let rows = (next_seq..entries.end).map_while(|seq| state.unindexed_row(seq));
                    let newest_items = rows.map(|row| log_item(row.announced, row.fact));
                    for item in newest_items {
                        if !push_item(items, item, max) {
                            break;
                        }
                    }
                    break;
                };
                run.clone()
            };
            // The lock is released, because this reads the disk.
            let run_items = self.items_of_run(&run)?;
            let end = entries.end.min(run.range().end);
            let position = |seq: u64| usize::try_from(seq - run.first).expect("inside the run");
            // A run of entries that were lost to damage has no items.
            let item = |seq| run_items.get(position(seq)).copied().unwrap_or(LogItem::Skip(1));
            if !(next_seq..end).all(|seq| push_item(items, item(seq), max)) {
                break;
            }
            next_seq = end;
        }
        Ok(())
    }

    /// One item for each entry of a run. Caches the last result.
    fn items_of_run(&self, run: &Run) -> Result<Arc<Vec<LogItem>>, ReadError> {
        let lock_cache =
            || self.announcement_cache.lock().expect("no code panics while it holds the list");
        if let Some(RunAnnouncements { seqs, items }) = &*lock_cache()
            && *seqs == run.range()
        {
            return Ok(items.clone());
        }
        let facts =
            run.facts().map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        let items: Arc<Vec<_>> = Arc::new(
            facts.into_iter().map(|entry| log_item(entry.announced, entry.fact)).collect(),
        );
        *lock_cache() = Some(RunAnnouncements { seqs: run.range(), items: items.clone() });
        Ok(items)
    }
}

fn log_item(announced: bool, fact: Fact) -> LogItem {
    if announced {
        LogItem::Fact { question: fact.question.to_le_bytes(), answer: fact.answer.to_le_bytes() }
    } else {
        LogItem::Skip(1)
    }
}

/// Adds an item to a list of at most `max` items. Merges consecutive skips. Returns `false` if the
/// list is full.
fn push_item(items: &mut Vec<LogItem>, item: LogItem, max: usize) -> bool {
    if let (Some(LogItem::Skip(count)), LogItem::Skip(more)) = (items.last_mut(), item)
        && let Some(sum) = count.checked_add(more)
    {
        *count = sum;
    } else if items.len() < max {
        items.push(item);
    } else {
        return false;
    }
    true
}
