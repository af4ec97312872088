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
        let written = Mutex::new(set.summary.end);
        for retraction in retractions::load_spare(&*storage)? {
            set.insert(retraction);
        }
        let is_empty = AtomicBool::new(set.len() == 0);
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

    #[cfg(feature = "net")]
    pub(super) fn reserve(&self) -> io::Result<()> {
        let _writing = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        retractions::reserve(&*self.storage)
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
        let rows = retractions::append(&*self.storage, &new).inspect_err(|_| {
            if let Err(error) = retractions::store_spare(&*self.storage, &new) {
                tracing::debug!(%error, "retractions are only in memory");
            }
        })?;
        *written = end;
        // Most rows may have been replaced by later ones.
        if rows > (2 * self.read().len() + MAX_RETRACTED) as u64 {
            retractions::store(&*self.storage, &since(0).0)?;
        }
        Ok(())
    }
}

#[cfg(all(test, feature = "net"))]
mod tests {
    use super::*;
    use crate::id::Digest;
    use crate::identity::Identity;
    use crate::ledger::FileStorage;

    #[test]
    fn what_the_file_has_refused_outlasts_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let storage = Arc::new(FileStorage::open(dir.path()).unwrap());
        let store = RetractionStore::load(storage.clone()).unwrap();
        store.reserve().unwrap();
        let answer = (ContentId::of(b"a"), Digest::of(b"a"));
        let retraction = Retraction::sign(&Identity::from_seed([1; 32]), answer, 1, false);
        store.insert(&mut vec![retraction]);
        std::fs::create_dir(dir.path().join("retractions")).unwrap();
        store.save().unwrap_err();

        std::fs::remove_dir(dir.path().join("retractions")).unwrap();
        RetractionStore::load(storage.clone()).unwrap().save().unwrap();
        assert_eq!(retractions::load(&*storage).unwrap(), [retraction]);
    }
}
