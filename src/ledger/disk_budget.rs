//! The disk budget that was last given for a ledger. It is stored in the file `disk-budget`, so
//! that every process that opens the ledger keeps to it.

use std::io;

use super::storage::{Storage, open_if_exists, read_all, replace};

const FILE: &str = "disk-budget";

/// Reads the budget in bytes. `None` if none was given.
pub fn load(storage: &dyn Storage) -> io::Result<Option<u64>> {
    let Some(file) = open_if_exists(storage, FILE)? else { return Ok(None) };
    let text = String::from_utf8(read_all(&*file)?).map_err(io::Error::other)?;
    text.trim().parse().map(Some).map_err(io::Error::other)
}

/// Replaces the budget.
pub fn store(storage: &dyn Storage, bytes: u64) -> io::Result<()> {
    replace(storage, FILE, format!("{bytes}\n").as_bytes())
}
