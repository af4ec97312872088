//! Rebuilds and checks the Merkle trees while recovery ([`Replay`]) reads a ledger, a node's log on
//! disk, from start to end.
//!
//! Each opening of the ledger starts an *epoch*. Its entries are the leaves of a tree, whose signed
//! root proves them to peers. The first entry of an epoch records the length and root of the
//! previous one, its [`Parent`], so altered history is detected. A tree is *broken* from the first
//! entry that is lost to damage: later entries of that epoch stay readable, but cannot be proven.
//!
//! Entries have *sequence numbers* (`seqs`) that continue across epochs, and an epoch's `start` is
//! that of its first entry. They are stored in files called *segments*.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::id::EpochId;
use crate::ledger::entry::Parent;
use crate::ledger::leaves::{IndexReadError, read_leaves};
use crate::ledger::report::{Cause, Damage};
use crate::ledger::run::{LeafCheck, Run};
use crate::ledger::state::Epoch;
use crate::ledger::tree::{PAGE_LEAVES, PagedTree};
use crate::proof;

use super::Replay;

impl Replay<'_> {
    /// Starts an epoch. `parent` is what its first entry says about the epoch before it.
    pub(super) fn start_epoch(&mut self, id: EpochId, start: u64, parent: Option<&Parent>) {
        if let Some(parent) = parent {
            self.check_parent(parent);
        }
        self.state.epochs.push(Epoch { id, start, tree: PagedTree::default() });
    }

    /// Ends the Merkle tree of the last epoch, because entries after a lost one cannot be proven.
    pub(super) fn break_epoch(&mut self) {
        if let Some(epoch) = self.state.epochs.last_mut() {
            epoch.tree.mark_broken();
        }
    }

    /// Extends the last epoch's tree by the entries `seqs` of `run`, a range of consecutive entries
    /// in one segment that has an index.
    ///
    /// A tree keeps one hash for each full *page* of [`PAGE_LEAVES`] leaves, and the leaves after
    /// the last full page, its *tail*. `pages` yields the page hashes from the index, so only the
    /// tail is read.
    pub(super) fn add_leaves(
        &mut self,
        run: &Run,
        seqs: Range<u64>,
        pages: &mut dyn Iterator<Item = proof::Hash>,
    ) -> io::Result<()> {
        let Some(epoch) = self.state.epochs.last_mut().filter(|epoch| !epoch.tree.is_broken())
        else {
            return Ok(());
        };
        // The number of leaves that the tree should have before and after this call.
        let (old_len, new_len) = (seqs.start - epoch.start, seqs.end - epoch.start);
        let page_count =
            usize::try_from(new_len / PAGE_LEAVES - old_len / PAGE_LEAVES).expect("a run is small");
        let new_pages: Vec<_> = pages.take(page_count).collect();
        // How many leaves follow the last full page. Some may come from earlier runs.
        let tail_len = new_len % PAGE_LEAVES;
        let tail = if tail_len <= seqs.end - seqs.start {
            run.leaves(seqs.end - tail_len..seqs.end, LeafCheck::Checksum)?
        } else {
            let mut tail = epoch.tree.tail().to_vec();
            tail.extend(run.leaves(seqs, LeafCheck::Checksum)?);
            tail
        };
        // If any hash is missing, the tree cannot be continued.
        if new_pages.len() == page_count
            && tail.len() as u64 == tail_len
            && epoch.tree.len() == old_len
        {
            epoch.tree.extend(&new_pages, tail);
        } else {
            epoch.tree.mark_broken();
        }
        Ok(())
    }

    /// Compares the last epoch with what the first entry of the next one says about it. A mismatch
    /// is reported as damage of 0 bytes, since all entries stay readable.
    fn check_parent(&mut self, parent: &Parent) {
        let segment = self.current_segment();
        let last_epoch = self.state.epochs.last().map(|epoch| (epoch.id, epoch.start));
        if last_epoch == Some((parent.epoch, parent.start)) {
            let root = self.last_epoch_root(parent.length);
            let epoch = self.state.epochs.last_mut().expect("it matches the parent");
            if root.is_some_and(|root| root != parent.root) {
                // Entries were changed, so none of this epoch can be proven.
                epoch.tree = PagedTree::default();
                epoch.tree.mark_broken();
                let cause = Cause::RootDiffers(parent.epoch);
                self.report.add_damage(Damage::without_loss(segment, 0, cause));
            }
        } else if last_epoch.is_none_or(|(_, start)| start < parent.start)
            && parent.start < self.state.length()
        {
            // The parent epoch was not noticed, because its first entry is lost. It is added now,
            // with an empty, broken tree.
            let mut tree = PagedTree::default();
            tree.mark_broken();
            self.state.epochs.push(Epoch { id: parent.epoch, start: parent.start, tree });
        } else {
            // The last epoch that was read is not the one that `parent` names.
            let cause = Cause::RootDiffers(parent.epoch);
            self.report.add_damage(Damage::without_loss(segment, 0, cause));
        }
    }

    /// The Merkle root over the first `length` entries of the last epoch. `None` if it is not
    /// known.
    fn last_epoch_root(&self, length: u64) -> Option<proof::Hash> {
        let epoch = self.state.epochs.last()?;
        let start = epoch.start;
        let mut read_page = |page: u64| {
            let entries = start + page * PAGE_LEAVES..start + (page + 1) * PAGE_LEAVES;
            let leaves = read_leaves(&self.state.leaf_sources(entries), LeafCheck::Checksum)?;
            Ok::<_, IndexReadError>(Arc::new(leaves.into_iter().collect()))
        };
        epoch.tree.root(length, &mut read_page).ok().flatten()
    }
}
