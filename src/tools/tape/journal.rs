//! Tells the next node in which order runs have been taped and forgotten.
//!
//! A client's run may outlast its node, and must still give way to those that began later. A tape
//! has no dates, so they are kept in the data directory. They matter only while such a run lasts.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};

use crate::id::ContentId;

const FILE: &str = "tape-order";
/// Takes the content of a full file.
const OLDER_FILE: &str = "tape-order.old";
/// Some thousands of events.
const MAX_BYTES: u64 = 1 << 20;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Event {
    Added { entry: ContentId, run: Range<u64> },
    Forgotten { call: ContentId, at: u64 },
}

/// The events of all tapes of a node, as lines of JSON.
pub(super) struct Journal {
    pub(super) data_dir: PathBuf,
}

impl Journal {
    /// Needs no sync, since no run outlasts its machine.
    pub(super) fn append(&self, tape: &Path, event: &Event) -> io::Result<()> {
        static WRITING: Mutex<()> = Mutex::new(());
        let _alone = WRITING.lock();
        let path = self.data_dir.join(FILE);
        let mut file = OpenOptions::new().create(true).append(true).open(&path)?;
        // The line before may have been cut short.
        file.write_all(format!("\n{}", serde_json::to_string(&(tape, event))?).as_bytes())?;
        if file.metadata()?.len() > MAX_BYTES {
            fs::rename(path, self.data_dir.join(OLDER_FILE))?;
        }
        Ok(())
    }

    /// Oldest first.
    pub(super) fn events(&self, tape: &Path) -> Vec<Event> {
        let read = |name| fs::read(self.data_dir.join(name)).unwrap_or_default();
        // In this order, a renaming between the two loses none of the newer events.
        let newer = read(FILE);
        let bytes = [read(OLDER_FILE), newer].concat();
        let parse = |line| serde_json::from_slice::<(PathBuf, Event)>(line).ok();
        let all = bytes.split(|byte| *byte == b'\n').filter_map(parse);
        all.filter(|(path, _)| path == tape).map(|(_, event)| event).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_outlast_a_torn_line_and_a_full_file() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal { data_dir: dir.path().to_owned() };
        let event = |at| Event::Forgotten { call: ContentId::from_bytes([1; 32]), at };
        fs::write(dir.path().join(FILE), "[".repeat(MAX_BYTES.try_into().unwrap())).unwrap();
        for (tape, at) in [("a", 1), ("b", 2), ("a", 3)] {
            journal.append(Path::new(tape), &event(at)).unwrap();
        }
        assert_eq!(journal.events(Path::new("a")), [event(1), event(3)]);
        assert!(fs::metadata(dir.path().join(FILE)).unwrap().len() < MAX_BYTES);
    }
}
