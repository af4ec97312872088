//! The times of files and directories, from ABI 3 on.
//!
//! Programs take a file for unchanged if its time and size are, as Python does for a `.pyc`. They
//! may compare whole seconds only, and may keep a time in a file for a later run. So:
//!
//! - An input file's time derives from its digest, and an input directory's from the names in it.
//! - Each change is one second later than the previous one, and later than all inputs.
//! - The time of the first change derives from all input files. A run that is given a time which an
//!   earlier run has stored has other inputs, and so does not use that time for other contents.
//!
//! Nothing is hashed until the program asks for a time.

use std::collections::BTreeMap;
use std::ops::Range;

use super::super::super::host_call::Errno;
use super::super::clock::START_TIME;
use super::{Entry, FileSystem, parent};
use crate::id::Digest;
use crate::request::WasmAbi;

/// The years 1981 to 2014, in seconds. Zip files cannot store times before 1980 in local time.
const INPUT_SECONDS: Range<u64> = 347_155_200..1_420_070_400;
/// The years 2026 to 2033. By the program's clock, a file that it has just written must not be old.
/// That leaves room for 127 million changes before times need more than 31 bits.
const FIRST_CHANGE_SECONDS: Range<u64> = START_TIME / SECOND..2_019_686_400;
const SECOND: u64 = 1_000_000_000;

/// The times of an entry, in nanoseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct FileTimes {
    pub(in super::super) accessed: u64,
    pub(in super::super) modified: u64,
    pub(in super::super) changed: u64,
}

impl FileTimes {
    /// The times of standard streams, and of everything in ABI 2.
    pub(in super::super) const FIXED: Self =
        Self { accessed: START_TIME, modified: START_TIME, changed: START_TIME };
}

/// What a program sets a time to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum NewTime {
    Unchanged,
    Now,
    At(u64),
}

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// By inode. Inputs are added at their first use.
    stamps: BTreeMap<u64, Stamp>,
    change_count: u64,
    /// The time from which changes count, once it was needed.
    start: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Stamp {
    /// The number of the last change. `None` for an unchanged input.
    change: Option<u64>,
    /// The time as an input, once it was needed.
    input: Option<u64>,
    /// The times that the program has set.
    accessed: Option<u64>,
    modified: Option<u64>,
}

impl Timeline {
    fn stamp(&mut self, entry: Entry) -> &mut Stamp {
        self.stamps.entry(entry.inode()).or_default()
    }

    pub(super) fn record_change(&mut self, entry: Entry) {
        self.change_count += 1;
        let change = Some(self.change_count);
        let stamp = self.stamp(entry);
        *stamp = Stamp { change, modified: None, ..*stamp };
    }

    pub(super) fn has_changes(&self) -> bool {
        self.change_count > 0
    }

    pub(super) fn forget(&mut self, entry: Entry) {
        self.stamps.remove(&entry.inode());
    }
}

impl FileSystem {
    pub(in super::super) fn times(&mut self, entry: Entry) -> FileTimes {
        if self.abi == WasmAbi::V2 || self.is_removed_directory(entry) {
            return FileTimes::FIXED;
        }
        let stamp = *self.timeline.stamp(entry);
        let changed = match (stamp.change, stamp.input) {
            (Some(number), _) => self.time_of_change(number),
            (None, Some(time)) => time,
            (None, None) => {
                let time = time_within(INPUT_SECONDS, self.input_digest(entry));
                self.timeline.stamp(entry).input = Some(time);
                time
            }
        };
        FileTimes {
            accessed: stamp.accessed.unwrap_or(changed),
            modified: stamp.modified.unwrap_or(changed),
            changed,
        }
    }

    pub(in super::super) fn set_times(
        &mut self,
        entry: Entry,
        accessed: NewTime,
        modified: NewTime,
    ) -> Result<(), Errno> {
        self.check_writable(entry)?;
        if self.is_removed_directory(entry) {
            return Ok(());
        }
        self.timeline.change_count += 1;
        let [accessed, modified] = [accessed, modified].map(|time| match time {
            NewTime::Unchanged => None,
            NewTime::Now => Some(self.time_of_change(self.timeline.change_count)),
            NewTime::At(time) => Some(time),
        });
        let stamp = self.timeline.stamp(entry);
        stamp.accessed = accessed.or(stamp.accessed);
        stamp.modified = modified.or(stamp.modified);
        Ok(())
    }

    /// Such a directory gets no stamp, since nothing would free that.
    fn is_removed_directory(&self, entry: Entry) -> bool {
        matches!(entry, Entry::Directory(_)) && self.is_removed(entry)
    }

    /// Records that `path` was added to its directory, or removed from it.
    pub(super) fn record_change_of_parent(&mut self, path: &str) {
        if let Some(directory) = parent(path).and_then(|parent| self.get(parent)) {
            self.timeline.record_change(directory);
        }
    }

    fn time_of_change(&mut self, number: u64) -> u64 {
        let derive = || time_within(FIRST_CHANGE_SECONDS, self.inputs.digest_of_all());
        self.timeline.start.get_or_insert_with(derive).saturating_add(number.saturating_mul(SECOND))
    }

    /// The digest of an input that is unchanged, but may have been moved.
    fn input_digest(&self, entry: Entry) -> Digest {
        match entry {
            Entry::File(id) => self.inputs.digest(id),
            Entry::Directory(inode) => {
                let listing = self.list(&self.directory_paths[&inode]);
                let names: Vec<_> = listing.into_iter().map(|(name, _)| name).collect();
                Digest::of(names.join("/").as_bytes())
            }
        }
    }
}

/// A whole second of the range, in nanoseconds.
fn time_within(seconds: Range<u64>, digest: Digest) -> u64 {
    let number = u64::from_le_bytes(std::array::from_fn(|index| digest.as_bytes()[index]));
    (seconds.start + number % (seconds.end - seconds.start)) * SECOND
}
