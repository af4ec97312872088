//! Computes Merkle roots and audit paths for the ledger (a node's log on disk), loading leaves from
//! disk as needed. An *audit path* is the list of hashes that proves a leaf to be under a root.
//!
//! Each *epoch* (the entries between two openings of the ledger) has a tree with one leaf per
//! entry. Of a full *page* of 256 leaves only the hash is in memory; see
//! [`PagedTree`](super::tree::PagedTree). The leaves are in the index files, grouped by *runs* of
//! consecutive entries. The leaf of a *lost* (damaged or missing) entry may be unknown.
//!
//! Sequence numbers (`seq`) count the entries of the whole ledger, while leaves and pages are
//! counted within their epoch. `Shared` is what the ledger's writer and readers share, and `State`
//! is the part of it behind the read-write lock.
//!
//! Invariant: the ledger's state is not locked during disk reads, so that they never block the
//! writer. A computation that needs a page therefore aborts, loads it without the lock, and
//! retries.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, MutexGuard};

use crate::proof::{Hash, Tree};

use super::error::ReadError;
use super::limits::MAX_CACHED_PAGES;
use super::paths::index_path;
use super::run::{LeafCheck, Run};
use super::shared::Shared;
use super::state::{Epoch, State};
use super::tree::PAGE_LEAVES;

/// Where consecutive leaves are.
pub(super) enum LeafSource {
    InMemory(Vec<Hash>),
    /// In the index of this run. The range has the sequence numbers of the entries.
    Indexed(Arc<Run>, Range<u64>),
}

/// An index file could not be read.
pub(super) struct IndexReadError {
    /// The first sequence number of the indexed log file (segment). It names the index file.
    segment: u64,
    pub(super) source: io::Error,
}

/// The page with this number, counted within its epoch, must be read from disk first.
struct PageNotLoaded(u64);

/// Returns the leaves of the page with the given number, if they are in memory.
type GetPage<'a> = dyn FnMut(u64) -> Result<Arc<Tree>, PageNotLoaded> + 'a;

/// Computes a root or a path from the tree of an epoch.
type TreeQuery<'a, T> =
    dyn FnMut(&Epoch, &mut GetPage<'_>) -> Result<Option<T>, PageNotLoaded> + 'a;

impl State {
    /// Where the leaves of these entries are, up to the first lost one.
    pub(super) fn leaf_sources(&self, entries: Range<u64>) -> Vec<LeafSource> {
        let to_usize = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
        let (mut sources, mut seq) = (Vec::new(), entries.start);
        while seq < entries.end {
            let remaining = to_usize(entries.end - seq);
            if seq < self.log_start {
                // The entry was deleted to free space. Its leaf was retained if it shares a page
                // with the first remaining entry.
                let skip = self.retained_leaves.len().checked_sub(to_usize(self.log_start - seq));
                let Some(skip) = skip else { break };
                let kept = self.retained_leaves[skip..].iter().take(remaining);
                let leaves: Vec<_> = kept.copied().collect();
                seq += leaves.len() as u64;
                sources.push(LeafSource::InMemory(leaves));
            } else if let Some(run) = self.run_of(seq) {
                let end = entries.end.min(run.range().end);
                sources.push(LeafSource::Indexed(run.clone(), seq..end));
                seq = end;
            } else {
                // The newest entries have no index yet.
                let rows = self.unindexed.rows.iter().skip(to_usize(seq - self.unindexed.first));
                let known = rows.take(remaining).take_while(|row| !row.is_lost());
                sources.push(LeafSource::InMemory(known.map(|row| row.leaf).collect()));
                break;
            }
        }
        sources
    }
}

/// Reads leaves up to the first lost one.
pub(super) fn read_leaves(
    sources: &[LeafSource],
    check: LeafCheck,
) -> Result<Vec<Hash>, IndexReadError> {
    let mut all = Vec::new();
    for source in sources {
        match source {
            LeafSource::InMemory(leaves) => all.extend(leaves),
            LeafSource::Indexed(run, entries) => {
                let found = run
                    .leaves(entries.clone(), check)
                    .map_err(|source| IndexReadError { segment: run.segment.first, source })?;
                let is_complete = found.len() as u64 == entries.end - entries.start;
                all.extend(found);
                if !is_complete {
                    break;
                }
            }
        }
    }
    Ok(all)
}

impl Shared {
    /// The root over the first `length` leaves of the epoch at this position of [`State::epochs`].
    /// `None` if some of them are lost.
    pub(super) fn root(&self, epoch_index: usize, length: u64) -> Result<Option<Hash>, ReadError> {
        self.query_tree(epoch_index, &mut |epoch, fetch| epoch.tree.root(length, fetch))
    }

    /// The audit path of leaf `index` in the tree of the first `length` leaves; see [`Self::root`].
    pub(super) fn path(
        &self,
        epoch_index: usize,
        index: u64,
        length: u64,
    ) -> Result<Option<Vec<Hash>>, ReadError> {
        self.query_tree(epoch_index, &mut |epoch, fetch| epoch.tree.path(index, length, fetch))
    }

    /// Computes something from the tree of an epoch. If it needs a page that is not in memory, the
    /// page is read, and the computation starts again.
    fn query_tree<T>(
        &self,
        epoch_index: usize,
        query: &mut TreeQuery<'_, T>,
    ) -> Result<Option<T>, ReadError> {
        // The pages loaded for this query. The shared cache could drop them between two attempts.
        let mut pages: BTreeMap<u64, Arc<Tree>> = BTreeMap::new();
        loop {
            let (page, first_seq, sources, expected_hash) = {
                let state = self.read();
                let Some(epoch) = state.epochs.get(epoch_index) else { return Ok(None) };
                let first_entry = |page| epoch.start + page * PAGE_LEAVES;
                let mut fetch = |page| {
                    let known = pages.get(&page).cloned();
                    known
                        .or_else(|| self.page_cache().get(&first_entry(page)).cloned())
                        .ok_or(PageNotLoaded(page))
                };
                match query(epoch, &mut fetch) {
                    Ok(result) => return Ok(result),
                    Err(PageNotLoaded(page)) => {
                        let first_seq = first_entry(page);
                        let sources = state.leaf_sources(first_seq..first_seq + PAGE_LEAVES);
                        (page, first_seq, sources, epoch.tree.page_hash(page))
                    }
                }
            };
            pages.insert(page, self.load_page(first_seq, &sources, expected_hash)?);
        }
    }

    /// Reads a full page, which begins at the entry `first_seq`. `expected_hash` is the page's hash
    /// in the epoch's tree. An intact page is cached, because reading and hashing it is most of the
    /// cost of a proof.
    fn load_page(
        &self,
        first_seq: u64,
        sources: &[LeafSource],
        expected_hash: Option<Hash>,
    ) -> Result<Arc<Tree>, ReadError> {
        let read = |check| {
            let leaves = read_leaves(sources, check)
                .map_err(|error| self.read_error(&index_path(error.segment), error.source))?;
            Ok::<Tree, ReadError>(leaves.into_iter().collect())
        };
        let mut leaves = read(LeafCheck::Unverified)?;
        if leaves.subtree(0, PAGE_LEAVES) != expected_hash {
            // The index file is damaged. A checked read notices that and rehashes the entries.
            leaves = read(LeafCheck::Checksum)?;
            if leaves.subtree(0, PAGE_LEAVES) != expected_hash {
                // The entries are damaged too. `PagedTree` will reject this page, and the query
                // returns `None`.
                return Ok(Arc::new(leaves));
            }
        }
        let leaves = Arc::new(leaves);
        let mut pages = self.page_cache();
        if pages.len() >= MAX_CACHED_PAGES {
            pages.clear();
        }
        pages.insert(first_seq, Arc::clone(&leaves));
        Ok(leaves)
    }

    /// Recently loaded pages, by the sequence number of their first entry.
    fn page_cache(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Tree>>> {
        self.pages.lock().expect("no code panics while it holds the pages")
    }
}
