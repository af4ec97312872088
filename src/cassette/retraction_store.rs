//! Keeps a node's signed retractions in memory and in their file, for all threads.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use super::retraction_set::RetractionSet;
use crate::id::ContentId;
use crate::ledger::{OpenError, Storage, retractions};
use crate::limits::MAX_RETRACTED;
use crate::message::Retraction;

/// The set, and its file.
pub(super) struct RetractionStore {
    storage: Arc<dyn Storage>,
    set: RwLock<RetractionSet>,
    /// Saves lookups the lock on most nodes.
    is_empty: AtomicBool,
    /// Those before this number are in the file. Locked while the file is written.
    written: Mutex<u64>,
}

impl RetractionStore {
    pub(super) fn load(storage: Arc<dyn Storage>) -> Result<Self, OpenError> {
        let mut set = RetractionSet::default();
        for retraction in retractions::load(&*storage)? {
            set.insert(retraction);
        }
        let (is_empty, written) = (AtomicBool::new(set.len() == 0), Mutex::new(set.summary.end));
        Ok(Self { storage, set: RwLock::new(set), is_empty, written })
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, RetractionSet> {
        self.set.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds retractions in memory, and leaves the new ones in the list.
    pub(super) fn insert(&self, retractions: &mut Vec<Retraction>) {
        let mut set = self.set.write().unwrap_or_else(PoisonError::into_inner);
        retractions.retain(|retraction| set.insert(*retraction));
        self.is_empty.store(set.len() == 0, Ordering::SeqCst);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_empty.load(Ordering::SeqCst)
    }

    /// Whether any retraction of an answer to this question satisfies `test`.
    pub(super) fn any(&self, id: ContentId, test: impl FnMut(&Retraction) -> bool) -> bool {
        !self.is_empty() && self.read().of_question(id).any(test)
    }

    /// Writes what the file lacks, which may include what an earlier call failed to write.
    pub(super) fn save(&self) -> io::Result<()> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let since = |number| {
            let set = self.read();
            (set.since(number).map(|(_, it)| it).collect::<Vec<_>>(), set.summary.end)
        };
        let (new, end) = since(*written);
        if new.is_empty() {
            return Ok(());
        }
        let rows = retractions::append(&*self.storage, &new)?;
        *written = end;
        // Most rows may have been replaced by later ones.
        if rows > (2 * self.read().len() + MAX_RETRACTED) as u64 {
            retractions::store(&*self.storage, &since(0).0)?;
        }
        Ok(())
    }
}
