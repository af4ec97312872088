//! Statistics for `evalmesh saved`: how much time replaying commands has saved on this machine.
//!
//! They are kept as JSON lines in the data directory. Each replay appends one line, so that
//! concurrent processes need no lock. A line that is appended during compaction may be lost.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::workspace::history::STATE_DIR;
use crate::private_files;

/// [`read`] compacts a larger file to one line per command.
const COMPACT_ABOVE_BYTES: u64 = 1024 * 1024;

/// The totals for one command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Saved {
    /// How many runs were replaced by a replay.
    pub(crate) answers: u64,
    pub(crate) time: Duration,
}

/// One line of the file: `answers` replays of `command` saved `ms` milliseconds in total.
#[derive(Serialize, Deserialize)]
struct Line {
    command: String,
    answers: u64,
    ms: u64,
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(STATE_DIR).join("saved")
}

/// Logs one replay that saved `time`.
pub(super) fn add(data_dir: &Path, command: String, time: Duration) -> io::Result<()> {
    let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let mut line = serde_json::to_string(&Line { command, answers: 1, ms })?;
    line.push('\n');
    let mut options: OpenOptions = private_files::options();
    options.append(true).create(true).open(path(data_dir))?.write_all(line.as_bytes())
}

/// Returns the totals by command line. Skips malformed lines.
pub(crate) fn read(data_dir: &Path) -> io::Result<BTreeMap<String, Saved>> {
    let path = path(data_dir);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        text => text?,
    };
    let mut saved: BTreeMap<String, Saved> = BTreeMap::new();
    for line in text.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok()) {
        let sum = saved.entry(line.command).or_default();
        sum.answers += line.answers;
        sum.time = sum.time.saturating_add(Duration::from_millis(line.ms));
    }
    if text.len() as u64 > COMPACT_ABOVE_BYTES {
        let line = |(command, saved): (&String, &Saved)| {
            let ms = u64::try_from(saved.time.as_millis()).unwrap_or(u64::MAX);
            serde_json::to_string(&Line { command: command.clone(), answers: saved.answers, ms })
        };
        let lines: Vec<String> = saved.iter().map(line).collect::<Result<_, _>>()?;
        private_files::replace(&path, (lines.join("\n") + "\n").as_bytes())?;
    }
    Ok(saved)
}
