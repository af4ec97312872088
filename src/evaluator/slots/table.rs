//! The copy-on-write table behind `Slots`.
//!
//! A *slot* is a name for a wasm program that can be replaced at run time. Each replacement is a
//! new [`Version`] with the next number. A slot's *kind*, the signature with which its program is
//! called, never changes. A `Registration` asks to put a program into a slot: it has the slot's
//! name and kind, the program, and the resource limits of its calls.
//!
//! Readers clone an `Arc` of the current map. A writer copies the map, changes the copy, and then
//! replaces the `Arc`. The lock types come from `super::sync`, so that `tests/interleavings` can
//! compile this file with the locks of a model checker.

use std::collections::{BTreeMap, BTreeSet};

use super::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use super::{MAX_SLOTS, Reconciled, Registration, SlotError, SlotKind, Version};
use crate::id::Digest;
use crate::request::Name;

/// The current versions by the names of their slots.
type Snapshot = BTreeMap<Name, Arc<Version>>;

/// The current version of every slot.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// Locked only to clone or replace the `Arc`.
    snapshot: RwLock<Arc<Snapshot>>,
    /// Locked during a whole change, so that there is one writer at a time.
    writer: Mutex<()>,
}

impl Table {
    /// Makes a program the current version of its slot. The caller has compiled the program, and
    /// `digest` is its hash.
    pub(super) fn register(
        &self,
        registration: &Registration,
        digest: Digest,
    ) -> Result<Arc<Version>, SlotError> {
        let _writer = self.lock_writer();
        let mut snapshot = Snapshot::clone(&self.snapshot());
        let version = insert_version(&mut snapshot, registration, digest)?;
        self.publish(snapshot);
        Ok(version)
    }

    /// Inserts a version that was saved before a restart, keeping its number.
    pub(super) fn restore(&self, version: Version) -> Result<Arc<Version>, SlotError> {
        let _writer = self.lock_writer();
        let mut snapshot = Snapshot::clone(&self.snapshot());
        if snapshot.len() >= MAX_SLOTS && !snapshot.contains_key(&version.name) {
            return Err(SlotError::Full { bound: MAX_SLOTS });
        }
        let version = Arc::new(version);
        snapshot.insert(version.name.clone(), Arc::clone(&version));
        self.publish(snapshot);
        Ok(version)
    }

    /// Removes a slot. Returns whether it existed.
    pub(super) fn evict(&self, name: &Name) -> bool {
        let _writer = self.lock_writer();
        let mut snapshot = Snapshot::clone(&self.snapshot());
        let existed = snapshot.remove(name).is_some();
        if existed {
            self.publish(snapshot);
        }
        existed
    }

    /// Makes the table contain exactly these programs. On an error nothing changes. `digests[i]` is
    /// the hash of the program of `registrations[i]`. Returns what happened to each slot.
    pub(super) fn reconcile(
        &self,
        registrations: &[Registration],
        digests: Vec<Digest>,
    ) -> Result<Reconciled, SlotError> {
        let _writer = self.lock_writer();
        let before = self.snapshot();
        let mut snapshot = Snapshot::clone(&before);
        let mut changes = Reconciled::default();
        let mut names = BTreeSet::new();
        for (registration, digest) in registrations.iter().zip(digests) {
            if !names.insert(registration.name.clone()) {
                return Err(SlotError::Twice { slot: registration.name.clone() });
            }
            let version = insert_version(&mut snapshot, registration, digest)?;
            let list = match before.get(&registration.name) {
                None => &mut changes.added,
                Some(old) if old.number == version.number => &mut changes.unchanged,
                Some(_) => &mut changes.replaced,
            };
            list.push(registration.name.clone());
        }
        // Publish in two steps, so that new slots appear before obsolete ones disappear.
        self.publish(snapshot.clone());
        changes.evicted = snapshot.keys().filter(|name| !names.contains(*name)).cloned().collect();
        snapshot.retain(|name, _| names.contains(name));
        self.publish(snapshot);
        Ok(changes)
    }

    /// All current versions, sorted by name.
    pub(super) fn list(&self) -> Vec<Arc<Version>> {
        self.snapshot().values().cloned().collect()
    }

    /// The current version of a slot.
    pub(super) fn find(&self, name: &Name) -> Option<Arc<Version>> {
        self.snapshot().get(name).cloned()
    }

    /// The current version of a slot, which must be of this kind.
    pub(super) fn get(&self, name: &Name, wanted: SlotKind) -> Result<Arc<Version>, SlotError> {
        match self.snapshot().get(name) {
            Some(version) if version.kind == wanted => Ok(Arc::clone(version)),
            Some(version) => {
                Err(SlotError::OtherKind { slot: name.clone(), kind: version.kind, wanted })
            }
            None => Err(SlotError::Missing { slot: name.clone(), wanted }),
        }
    }

    /// Returns an error if the slot exists with another kind. Called before a program is compiled.
    pub(super) fn check_kind(&self, registration: &Registration) -> Result<(), SlotError> {
        match self.snapshot().get(&registration.name) {
            Some(version) if version.kind != registration.kind => {
                Err(kind_change_error(version, registration))
            }
            _ => Ok(()),
        }
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshot.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn publish(&self, snapshot: Snapshot) {
        *self.snapshot.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(snapshot);
    }

    fn lock_writer(&self) -> MutexGuard<'_, ()> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Makes a program the current version in a writer's copy of the map. If its digest and limits are
/// unchanged, the existing version stays.
fn insert_version(
    snapshot: &mut Snapshot,
    registration: &Registration,
    digest: Digest,
) -> Result<Arc<Version>, SlotError> {
    let number = match snapshot.get(&registration.name) {
        Some(version) if version.kind != registration.kind => {
            return Err(kind_change_error(version, registration));
        }
        Some(version) if version.matches(registration, digest) => return Ok(Arc::clone(version)),
        Some(version) => version.number + 1,
        None if snapshot.len() >= MAX_SLOTS => return Err(SlotError::Full { bound: MAX_SLOTS }),
        None => 1,
    };
    let version = Arc::new(Version::new(registration, digest, number));
    snapshot.insert(version.name.clone(), Arc::clone(&version));
    Ok(version)
}

fn kind_change_error(version: &Version, registration: &Registration) -> SlotError {
    SlotError::KindChange {
        slot: version.name.clone(),
        kind: version.kind,
        wanted: registration.kind,
    }
}
