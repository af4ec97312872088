//! The requests ("questions") that the user has pinned. Their recorded replies are never evicted to
//! free disk space.
//!
//! Their ids are in the file `pins` of the node's data directory: one per line, hexadecimal,
//! sorted. The file is replaced atomically, so another process may change it while the node runs.
//! The node reads it again for every eviction.

use std::collections::BTreeSet;
use std::io;

use crate::id::ContentId;

use super::storage::{FileStorage, Storage, open_if_exists, read_all, replace};

/// The file's name.
pub const FILE: &str = "pins";
/// The lock file for [`change`]. A lock on [`FILE`] itself would be lost when it is replaced.
const LOCK: &str = "pins.lock";

/// Reads the pinned questions.
pub fn load(storage: &dyn Storage) -> io::Result<BTreeSet<ContentId>> {
    let Some(file) = open_if_exists(storage, FILE)? else { return Ok(BTreeSet::new()) };
    let text = String::from_utf8(read_all(&*file)?).map_err(io::Error::other)?;
    text.lines().map(|line| line.trim().parse().map_err(io::Error::other)).collect()
}

/// Reads, modifies and durably stores the pins, under a lock that excludes other processes. Takes a
/// [`FileStorage`] because only real files can be locked.
pub fn change(
    storage: &FileStorage,
    change: impl FnOnce(&mut BTreeSet<ContentId>),
) -> io::Result<()> {
    let _locked = storage.lock(LOCK)?;
    let mut pins = load(storage)?;
    change(&mut pins);
    store(storage, &pins)
}

/// Durably replaces the pinned questions, without taking the lock.
pub fn store(storage: &dyn Storage, pins: &BTreeSet<ContentId>) -> io::Result<()> {
    let mut text = String::new();
    for id in pins {
        text += &id.to_string();
        text += "\n";
    }
    replace(storage, FILE, text.as_bytes())
}
