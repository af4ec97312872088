//! The counts as `evalmesh saved` and `evalmesh cache --stats` show them. The field names are those
//! of their JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::history::{History, ModelUsage};
use super::lookup::Kind;
use crate::compact::{CollectMap, SortCompact};

/// Precedes a command line in the row for its cached parts.
pub(crate) const PARTS_OF: &str = "parts of ";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Savings {
    /// What all commands have saved, also those that no longer have a row.
    pub(crate) saved_ms: u64,
    /// The largest saving first.
    pub(crate) commands: Vec<SavedCommand>,
    pub(crate) models: Vec<Model>,
    pub(crate) build_tools: BTreeMap<String, BuildTool>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedCommand {
    pub(crate) command: String,
    pub(crate) hits: u64,
    pub(crate) saved_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Model {
    pub(crate) model: String,
    #[serde(flatten)]
    pub(crate) usage: ModelUsage,
}

/// What one tool has got from the build cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BuildTool {
    /// Lookups of a result that found it. Downloads of content by its hash do not count.
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
    /// How long the hits took when they were built.
    pub(crate) saved_ms: u64,
}

impl Savings {
    pub(super) fn of(history: &History) -> Self {
        let rows = |kind| history.names.get(&kind).into_iter().flatten();
        let mut commands = Vec::new();
        for (name, usage) in rows(Kind::Command) {
            commands.push(SavedCommand {
                command: name.to_string(),
                hits: usage.tally.hits,
                saved_ms: whole(usage.tally.saved_ms - usage.parts.saved_ms),
            });
            commands.push(SavedCommand {
                command: format!("{PARTS_OF}{name}"),
                hits: usage.parts.runs,
                saved_ms: whole(usage.parts.saved_ms),
            });
        }
        commands.retain(|row| row.hits > 0);
        commands.sort_compact_by_key(|row| std::cmp::Reverse(row.saved_ms));

        let build_tools = rows(Kind::BuildCache).map(|(name, usage)| {
            let tool = BuildTool {
                hits: usage.tally.hits,
                misses: usage.tally.misses,
                read_bytes: usage.read_bytes,
                written_bytes: usage.written_bytes,
                saved_ms: whole(usage.tally.saved_ms),
            };
            (name.to_string(), tool)
        });
        let models = history.models.iter();
        Self {
            saved_ms: history.kinds.get(&Kind::Command).map_or(0, |all| whole(all.saved_ms)),
            commands,
            models: models
                .map(|(name, it)| Model { model: name.to_string(), usage: *it })
                .collect(),
            build_tools: build_tools.collect_map(),
        }
    }
}

/// Whole milliseconds. A sum of floats may be slightly below its true value, so the time is first
/// rounded to nanoseconds.
fn whole(ms: f64) -> u64 {
    let time = Duration::try_from_secs_f64(ms / 1e3).unwrap_or_default();
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
