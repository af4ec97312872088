//! Proves to peers that a record (who computed a result, when and from what) is in this node's
//! ledger, its append-only log. The scheme is that of Certificate Transparency.
//!
//! Each *epoch*, the entries between two openings of the ledger, has its own Merkle tree. A *head*
//! is the root and length of that tree. [`Evidence`] is a record, its audit path and a signed head.
//! `seq` numbers the entries of the whole ledger; `epoch_index` is a position in the list of
//! epochs.
//!
//! Invariant: a head covers only *durable* entries, those synced to disk, so a crash never undoes
//! what was signed. `durable()` is their number. A tree also ends at the first entry that was lost
//! to damage. An entry is *provable* if it is durable and in its epoch's tree.

use crate::identity::Signer;
use crate::proof::{Evidence, Head, SignedHead};

use super::entry::Entry;
use super::error::ReadError;
use super::reader::LedgerReader;
use super::stored::StoredEntry;

impl LedgerReader {
    /// A signed head of the current epoch that covers all durable entries.
    pub fn head(&self, signer: &dyn Signer) -> Result<SignedHead, ReadError> {
        let (epoch_index, length, start) = {
            let state = self.shared.read();
            let epoch_index = state.epochs.len() - 1;
            let start = state.epochs[epoch_index].start;
            (epoch_index, state.provable_end(epoch_index, self.durable()) - start, start)
        };
        self.signed_head_covering(epoch_index, length, signer)?
            .ok_or(ReadError::Unprovable { seq: start })
    }

    /// A signed head that covers at least the first `min_length` entries of an epoch.
    /// Reuses the last one if possible, because signing is expensive. `None` if fewer entries are
    /// provable.
    fn signed_head_covering(
        &self,
        epoch_index: usize,
        min_length: u64,
        signer: &dyn Signer,
    ) -> Result<Option<SignedHead>, ReadError> {
        debug_assert_eq!(
            signer.node(),
            self.shared.node,
            "a ledger is signed by the node that owns it"
        );
        let start = self.shared.read().epochs.get(epoch_index).map(|epoch| epoch.start);
        let Some(start) = start else { return Ok(None) };
        // `heads` caches the newest signed head of each epoch, by the `seq` of its first entry.
        let lock_heads =
            || self.shared.heads.lock().expect("no code panics while it holds the heads");
        if let Some(head) = lock_heads().get(&start).filter(|head| head.length >= min_length) {
            return Ok(Some(head.clone()));
        }
        let Some(head) = self.durable_head(epoch_index, min_length)? else { return Ok(None) };
        let Head { epoch, length, root, .. } = head;
        let head = SignedHead::sign_root(signer, epoch, length, root);
        // Another thread may have signed a longer head meanwhile.
        let mut heads = lock_heads();
        let newest = heads.entry(start).or_insert_with(|| head.clone());
        if newest.length < head.length {
            *newest = head.clone();
        }
        Ok(Some(head))
    }

    /// The unsigned head over all provable entries of an epoch. `None` if these are fewer than
    /// `min_length`.
    pub(super) fn durable_head(
        &self,
        epoch_index: usize,
        min_length: u64,
    ) -> Result<Option<Head>, ReadError> {
        let (epoch, provable_len) = {
            let state = self.shared.read();
            let Some(epoch) = state.epochs.get(epoch_index) else { return Ok(None) };
            let end = state.provable_end(epoch_index, self.durable());
            (epoch.id, end.saturating_sub(epoch.start))
        };
        if provable_len < min_length {
            return Ok(None);
        }
        let head = |root| Head { node: self.shared.node, epoch, length: provable_len, root };
        Ok(self.shared.root(epoch_index, provable_len)?.map(head))
    }

    /// The evidence that lets peers verify the record in the entry `seq`. `None` if there is no
    /// record or it is not durable yet. A record fetched from a peer (`Adopted`) is stored with its
    /// producer's evidence, which is passed on.
    pub fn evidence(&self, seq: u64, signer: &dyn Signer) -> Result<Option<Evidence>, ReadError> {
        match self.read(seq)? {
            Some(stored) => self.evidence_of(&stored, signer),
            None => Ok(None),
        }
    }

    /// Like [`Self::evidence`], for an entry that was already read.
    pub fn evidence_of(
        &self,
        stored: &StoredEntry,
        signer: &dyn Signer,
    ) -> Result<Option<Evidence>, ReadError> {
        let seq = stored.seq;
        if seq >= self.durable() {
            return Ok(None);
        }
        match &stored.entry {
            Entry::Adopted(evidence) => return Ok(Some(evidence.clone())),
            // This node's own record.
            Entry::Observed(_) => {}
            _ => return Ok(None),
        }
        let unprovable = ReadError::Unprovable { seq };
        // `index` is the entry's position among the leaves of its epoch's tree.
        let (epoch_index, index) = {
            let state = self.shared.read();
            let epoch_index = state.epoch_of(seq).ok_or_else(|| unprovable.clone())?;
            (epoch_index, seq - state.epochs[epoch_index].start)
        };
        let head = self
            .signed_head_covering(epoch_index, index + 1, signer)?
            .ok_or_else(|| unprovable.clone())?;
        let path = self.shared.path(epoch_index, index, head.length)?.ok_or(unprovable)?;
        Ok(Some(Evidence { record: stored.entry.body(), index, path, head }))
    }
}
