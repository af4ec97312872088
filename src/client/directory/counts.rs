//! The hits of a directory and what they have saved, for `evalmesh saved` and `evalmesh status`.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Directory;
use crate::node::activity::{ActivityCall, Credit, Outcome, PARTS_OF};

const COUNTS_FILE: &str = "counts";
/// Beyond this, the command that has saved least loses its row.
const MAX_COMMANDS: usize = 200;
const MAX_NAME_BYTES: usize = 200;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Counts {
    pub(crate) total: Saving,
    pub(crate) misses: u64,
    /// By the redacted command line.
    pub(crate) commands: BTreeMap<String, Saving>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Saving {
    pub(crate) hits: u64,
    pub(crate) saved_ms: u64,
}

impl Directory {
    /// Damaged counts begin anew.
    pub(crate) fn counts(&self) -> Counts {
        self.root.load(COUNTS_FILE).unwrap_or_default().unwrap_or_default()
    }

    pub(super) fn count(&self, call: ActivityCall) -> io::Result<()> {
        let mut new = Counts::default();
        match call {
            ActivityCall::Count(lookups) => {
                for lookup in lookups {
                    match lookup.outcome {
                        Outcome::Hit { saved, .. } => {
                            new.total.add(Saving::new(1, saved));
                            new.add_row(&lookup.name, Saving::new(1, saved));
                        }
                        Outcome::Miss { .. } => new.misses += 1,
                    }
                }
            }
            ActivityCall::Credit(credits) => {
                for credit in credits {
                    if let Credit::Parts { name, saved } = credit {
                        new.total.add(Saving::new(0, saved));
                        new.add_row(&format!("{PARTS_OF}{name}"), Saving::new(1, saved));
                    }
                }
            }
            // Nobody could be shown what runs.
            _ => return Ok(()),
        }
        self.size_limit()?;
        let _alone = self.root.lock()?;
        let mut counts = self.counts();
        counts.add(&new);
        self.root.save(COUNTS_FILE, &counts).map(drop)
    }
}

impl Counts {
    /// `other` may have any numbers and names.
    pub(crate) fn add(&mut self, other: &Self) {
        self.total.add(other.total);
        self.misses = self.misses.saturating_add(other.misses);
        for (name, saving) in other.commands.iter().take(MAX_COMMANDS) {
            self.add_row(name, *saving);
        }
    }

    fn add_row(&mut self, name: &str, saving: Saving) {
        let name = &name[..name.floor_char_boundary(MAX_NAME_BYTES)];
        self.commands.entry(name.to_owned()).or_default().add(saving);
        if self.commands.len() > MAX_COMMANDS
            && let Some((least, _)) = self.commands.iter().min_by_key(|(_, row)| row.saved_ms)
        {
            self.commands.remove(&least.clone());
        }
    }
}

impl Saving {
    fn new(hits: u64, saved: Duration) -> Self {
        Self { hits, saved_ms: saved.as_millis().try_into().unwrap_or(u64::MAX) }
    }

    fn add(&mut self, other: Self) {
        self.hits = self.hits.saturating_add(other.hits);
        self.saved_ms = self.saved_ms.saturating_add(other.saved_ms);
    }
}
