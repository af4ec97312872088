//! Keeps a directory within its size, and removes what has expired.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::files::Files;
use super::{CLAIMS, Directory};
use crate::compact::SortCompact;

const USAGE_FILE: &str = "usage";
const DAY: Duration = Duration::from_hours(24);
const ENTRY_DAYS: u32 = 30;
/// A statement must outlive the entries that it ends, and the answers that were made from them.
const STATEMENT_DAYS: u32 = 2 * ENTRY_DAYS;
/// What the smallest file takes on most file systems.
const BLOCK_BYTES: u64 = 4096;

#[derive(Default, Serialize, Deserialize)]
struct Usage {
    /// An upper bound: it also counts the entries that were replaced, or never written.
    bytes: u64,
    /// In microseconds since 1970.
    swept_at: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// Seconds and nanoseconds.
    used_at: (i64, i64),
    bytes: u64,
    name: String,
}

impl Directory {
    /// Makes room for an entry of this length.
    pub(super) fn reserve(&self, len: u64, limit: u64, now: u64) -> io::Result<()> {
        let bytes = len.next_multiple_of(BLOCK_BYTES);
        if bytes > limit / 2 {
            return Err(io::Error::other("the answer would take more than half of its size"));
        }
        let _alone = self.entries.lock()?;
        // A sweep makes up for a damaged file.
        let mut usage: Usage = self.root.load(USAGE_FILE).unwrap_or_default().unwrap_or_default();
        let is_due = Duration::from_micros(now.abs_diff(usage.swept_at)) > DAY;
        if is_due || usage.bytes.saturating_add(bytes) > limit {
            // The spare quarter puts the next sweep off.
            usage = Usage { bytes: self.sweep(limit / 4 * 3 - bytes, now)?, swept_at: now };
        }
        usage.bytes += bytes;
        self.root.save(USAGE_FILE, &usage).map(drop)
    }

    /// Removes the least recently used entries. Returns the size of the rest.
    fn sweep(&self, target: u64, now: u64) -> io::Result<u64> {
        let mut entries = remove_older(&self.entries, ENTRY_DAYS, now)?;
        remove_older(&self.statements, STATEMENT_DAYS, now)?;
        // A killed process leaves the file of its claim.
        remove_older(&self.root.create_subdirectory(CLAIMS)?, 1, now)?;
        entries.sort_compact();
        let mut used: u64 = entries.iter().map(|entry| entry.bytes).sum();
        for entry in entries {
            if used <= target {
                break;
            }
            self.entries.remove(&entry.name)?;
            used -= entry.bytes;
        }
        Ok(used)
    }
}

/// Returns the files that stay.
fn remove_older(files: &Files, days: u32, now: u64) -> io::Result<Vec<Candidate>> {
    let earliest = Duration::from_micros(now).saturating_sub(DAY * days).as_secs().cast_signed();
    let mut kept = Vec::new();
    for name in files.names()? {
        // Another process may have renamed or removed it.
        let Ok(file) = files.file(&name).and_then(|file| file.metadata()) else { continue };
        if file.mtime() < earliest {
            files.remove(&name)?;
        } else {
            let bytes = file.len().next_multiple_of(BLOCK_BYTES);
            kept.push(Candidate { used_at: (file.atime(), file.atime_nsec()), bytes, name });
        }
    }
    Ok(kept)
}
