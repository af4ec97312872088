//! Persists the disk budget: the size above which a node evicts old replies from its ledger, the
//! log on disk.
//!
//! The value that was last configured is stored as decimal text in the ledger's directory, so that
//! it also applies to processes that later open the ledger without configuring one.

use std::io;

use super::storage::{Storage, open_if_exists, read_all, replace};

const FILE: &str = "disk-budget";

/// Reads the budget in bytes. `None` if none was given.
pub fn load(storage: &dyn Storage) -> io::Result<Option<u64>> {
    let Some(file) = open_if_exists(storage, FILE)? else { return Ok(None) };
    let text = String::from_utf8(read_all(&*file)?).map_err(io::Error::other)?;
    text.trim().parse().map(Some).map_err(io::Error::other)
}

/// Replaces the budget, atomically and durably.
pub fn store(storage: &dyn Storage, bytes: u64) -> io::Result<()> {
    replace(storage, FILE, format!("{bytes}\n").as_bytes())
}
