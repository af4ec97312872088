//! Statistics for `evalmesh saved`: the model calls of this machine that were made and avoided.
//!
//! They are JSON lines in the data directory. Each call appends one, so that concurrent processes
//! need no lock. A line that is appended during compaction may be lost.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::completion::Tokens;
use crate::client::Host;
use crate::private_files;

const FILE: &str = "model-calls";
/// [`read`] compacts a larger file to one line per model.
const COMPACT_ABOVE_BYTES: usize = 1024 * 1024;

/// The totals of one model.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) model: String,
    /// Calls that the upstream answered.
    pub(crate) spent: Tally,
    /// Calls that got a recorded answer, or that of another caller.
    pub(crate) avoided: Tally,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) calls: u64,
    pub(crate) input_tokens: u64,
    pub(crate) output_tokens: u64,
}

impl Tally {
    pub(super) fn one(tokens: Tokens) -> Self {
        Self { calls: 1, input_tokens: tokens.input, output_tokens: tokens.output }
    }

    fn add(&mut self, other: Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.input_tokens = self.input_tokens.saturating_add(other.input_tokens);
        self.output_tokens = self.output_tokens.saturating_add(other.output_tokens);
    }
}

/// Appends a line in the background. Closing the host waits for that.
pub(super) fn add(host: &Host, data_dir: &Path, usage: Usage) {
    let (path, guard) = (data_dir.join(FILE), host.delay_shutdown());
    let append = move || -> io::Result<()> {
        let line = serde_json::to_string(&usage)? + "\n";
        private_files::options().append(true).create(true).open(path)?.write_all(line.as_bytes())
    };
    drop(host.runtime().spawn_blocking(move || {
        if let Err(error) = append() {
            tracing::debug!(%error, "cannot count a model call");
        }
        drop(guard);
    }));
}

/// Returns the totals, sorted by model. Skips malformed lines.
pub(crate) fn read(data_dir: &Path) -> io::Result<Vec<Usage>> {
    let path = data_dir.join(FILE);
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes?,
    };
    let mut totals: BTreeMap<String, Usage> = BTreeMap::new();
    let lines = bytes.split(|byte| *byte == b'\n');
    for Usage { model, spent, avoided } in lines.filter_map(|it| serde_json::from_slice(it).ok()) {
        let total = totals.entry(model.clone()).or_insert(Usage { model, ..Usage::default() });
        total.spent.add(spent);
        total.avoided.add(avoided);
    }
    if bytes.len() > COMPACT_ABOVE_BYTES {
        let lines: Vec<_> = totals.values().map(serde_json::to_string).collect::<Result<_, _>>()?;
        private_files::replace(&path, (lines.join("\n") + "\n").as_bytes())?;
    }
    Ok(totals.into_values().collect())
}
