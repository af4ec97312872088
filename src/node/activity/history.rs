//! The counts that survive a restart, in `activity.json` of the data directory.
//!
//! Invariant: every table is bounded, so the file stays small however long a node runs.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::lookup::{Credit, Hex, Kind, Lookup, Outcome, Reason, Source};
use super::millis;
use crate::compact::{CollectMap, SortCompact};
use crate::id::ContentId;
use crate::private_files;

/// Times are seconds since 1970.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct History {
    /// When the counting began.
    pub(super) since: u64,
    pub(super) kinds: BTreeMap<Kind, Tally>,
    /// By the start of the period. Periods without calls are missing.
    pub(super) minutes: BTreeMap<u64, Tally>,
    pub(super) hours: BTreeMap<u64, Tally>,
    pub(super) names: BTreeMap<Kind, BTreeMap<SmolStr, Usage>>,
    pub(super) models: BTreeMap<SmolStr, ModelUsage>,
    /// The newest first.
    pub(super) misses: VecDeque<Miss>,
    /// Whether the files of earlier releases are included; see `former_files`.
    pub(super) has_imported: bool,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tally {
    pub(crate) hits: u64,
    /// The part of `hits` that was fetched.
    pub(crate) from_peers: u64,
    pub(crate) misses: u64,
    pub(crate) saved_ms: f64,
    /// How long the misses took.
    pub(crate) spent_ms: f64,
}

/// The calls of one command line or tool.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Usage {
    kind: Kind,
    name: SmolStr,
    pub(super) tally: Tally,
    /// The share of `tally.saved_ms` that is due to cached parts.
    #[serde(default)]
    pub(super) parts: PartsTally,
    /// What a build tool has transferred.
    #[serde(default)]
    pub(super) read_bytes: u64,
    #[serde(default)]
    pub(super) written_bytes: u64,
    /// When it was last called, and its newest answer.
    at: u64,
    id: Option<Hex<ContentId>>,
}

/// The runs of a command in which parts were cached.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct PartsTally {
    pub(super) runs: u64,
    pub(super) saved_ms: f64,
}

/// The calls of one model.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ModelUsage {
    /// Those that the upstream answered.
    pub(crate) spent: ModelTally,
    /// Those that got a recorded answer, or that of another caller.
    pub(crate) avoided: ModelTally,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct ModelTally {
    pub(crate) calls: u64,
    pub(crate) input_tokens: u64,
    pub(crate) output_tokens: u64,
}

/// The last of `count` misses with the same name and cause.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Miss {
    kind: Kind,
    name: SmolStr,
    reason: Reason,
    detail: String,
    count: u64,
    at: u64,
    id: Option<Hex<ContentId>>,
}

impl ModelTally {
    pub(super) fn add(&mut self, other: Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.input_tokens = self.input_tokens.saturating_add(other.input_tokens);
        self.output_tokens = self.output_tokens.saturating_add(other.output_tokens);
    }
}

impl Usage {
    pub(super) fn new(kind: Kind, name: SmolStr, at: u64) -> Self {
        Self {
            kind,
            name,
            tally: Tally::default(),
            parts: PartsTally::default(),
            read_bytes: 0,
            written_bytes: 0,
            at,
            id: None,
        }
    }
}

impl Tally {
    fn add(&mut self, other: &Self) {
        self.hits = self.hits.saturating_add(other.hits);
        self.from_peers = self.from_peers.saturating_add(other.from_peers);
        self.misses = self.misses.saturating_add(other.misses);
        self.saved_ms += other.saved_ms;
        self.spent_ms += other.spent_ms;
    }

    pub(crate) fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        all.into_iter().for_each(|tally| sum.add(tally));
        sum
    }
}

impl History {
    /// A missing or damaged file gives an empty history.
    pub(super) fn load(data_dir: Option<&Path>, now_micros: u64) -> Self {
        let loaded = data_dir.and_then(|directory| {
            let parsed = serde_json::from_slice(&std::fs::read(directory.join(FILE)).ok()?);
            parsed.inspect_err(|error| tracing::warn!(%error, "{FILE} is damaged")).ok()
        });
        loaded.unwrap_or_else(|| Self { since: now_micros / 1_000_000, ..Self::default() })
    }

    pub(super) fn save(&self, data_dir: &Path) -> io::Result<()> {
        private_files::replace_durably(&data_dir.join(FILE), &serde_json::to_vec(self)?)
    }

    pub(super) fn add(&mut self, lookup: Lookup, now_micros: u64) {
        let Lookup { kind, name, id, took, outcome } = lookup;
        let (at, id) = (now_micros / 1_000_000, id.map(Hex));
        let name = short_name(name);
        let tally = match outcome {
            Outcome::Hit { source, saved } => {
                let from_peers = u64::from(source == Source::Peer);
                Tally { hits: 1, from_peers, saved_ms: millis(saved), ..Tally::default() }
            }
            Outcome::Miss { reason, detail } => {
                let (name, detail) = (name.clone(), shortened(&detail));
                self.add_miss(Miss { kind, name, reason, detail, count: 1, at, id });
                Tally { misses: 1, spent_ms: millis(took), ..Tally::default() }
            }
        };
        let usage = self.add_tally(kind, name, &tally, at);
        usage.id = id.or(usage.id);
    }

    pub(super) fn credit(&mut self, credit: Credit, now_micros: u64) {
        let at = now_micros / 1_000_000;
        match credit {
            Credit::Parts { name, saved } => {
                let tally = Tally { saved_ms: millis(saved), ..Tally::default() };
                let parts = &mut self.add_tally(Kind::Command, short_name(name), &tally, at).parts;
                parts.runs = parts.runs.saturating_add(1);
                parts.saved_ms += tally.saved_ms;
            }
            Credit::Model { name, is_avoided, input_tokens, output_tokens } => {
                let mut name = short_name(name);
                if self.models.len() >= MAX_NAMES && !self.models.contains_key(&name) {
                    name = OTHER_MODELS.into();
                }
                let usage = self.models.entry(name).or_default();
                let tally = if is_avoided { &mut usage.avoided } else { &mut usage.spent };
                tally.add(ModelTally { calls: 1, input_tokens, output_tokens });
            }
            Credit::Transfer { tool, read_bytes, written_bytes } => {
                let usage = self.usage(Kind::BuildCache, tool, at);
                usage.read_bytes = usage.read_bytes.saturating_add(read_bytes);
                usage.written_bytes = usage.written_bytes.saturating_add(written_bytes);
            }
        }
    }

    /// Adds to all tables, and returns the row of the name.
    fn add_tally(&mut self, kind: Kind, name: SmolStr, tally: &Tally, at: u64) -> &mut Usage {
        self.kinds.entry(kind).or_default().add(tally);
        for (periods, length, kept) in
            [(&mut self.minutes, 60, MINUTES_KEPT), (&mut self.hours, HOUR, HOURS_KEPT)]
        {
            periods.entry(at - at % length).or_default().add(tally);
            if periods.len() > kept {
                periods.pop_first();
            }
        }
        let usage = self.usage(kind, name, at);
        usage.tally.add(tally);
        usage
    }

    /// The row of a name that is used at this time.
    fn usage(&mut self, kind: Kind, name: SmolStr, at: u64) -> &mut Usage {
        let names = self.names.entry(kind).or_default();
        if names.len() >= MAX_NAMES && !names.contains_key(&name) {
            let worth = |usage: &&Usage| (usage.tally.hits > 0 || usage.parts.runs > 0, usage.at);
            let least = names.values().min_by_key(worth).map(|it| it.name.clone());
            names.remove(&least.unwrap_or_default());
        }
        let usage = names.entry(name.clone()).or_insert_with(|| Usage::new(kind, name, at));
        usage.at = at;
        usage
    }

    fn add_miss(&mut self, mut miss: Miss) {
        let is_same = |other: &Miss| {
            (other.kind, other.reason) == (miss.kind, miss.reason)
                && (&other.name, &other.detail) == (&miss.name, &miss.detail)
        };
        let same = self.misses.iter().position(is_same).and_then(|at| self.misses.remove(at));
        miss.count = same.map_or(1, |same| same.count.saturating_add(1));
        self.misses.push_front(miss);
        self.misses.truncate(MAX_LISTED);
    }

    /// Removes the command lines that lead to these answers. Returns whether there were any.
    pub(super) fn forget(&mut self, ids: &[ContentId]) -> bool {
        let Some(commands) = self.names.get_mut(&Kind::Command) else { return false };
        let misses = self.misses.iter().filter(|miss| miss.kind == Kind::Command);
        let named = misses.map(|miss| (miss.id, &miss.name));
        let named = named.chain(commands.values().map(|usage| (usage.id, &usage.name)));
        let named: BTreeMap<_, _> =
            named.filter_map(|(id, name)| Some((id?.0, name.clone()))).collect_map();
        let lines: Vec<_> = ids.iter().filter_map(|id| named.get(id)).collect();
        commands.retain(|name, _| !lines.contains(&name));
        self.misses.retain(|miss| miss.kind != Kind::Command || !lines.contains(&&miss.name));
        !lines.is_empty()
    }

    /// The present hour and the 23 before it.
    pub(super) fn last_day(&self, now_micros: u64) -> Tally {
        let now = now_micros / 1_000_000;
        let first = (now - now % HOUR).saturating_sub(23 * HOUR);
        Tally::sum(self.hours.range(first..=now).map(|(_, tally)| tally))
    }

    /// The names whose misses took longest.
    pub(super) fn costliest(&self) -> Vec<Usage> {
        let mut all: Vec<_> = self.names.values().flat_map(BTreeMap::values).collect();
        all.sort_compact_by(|a, b| {
            let (a, b) = (&a.tally, &b.tally);
            b.spent_ms.total_cmp(&a.spent_ms).then(b.saved_ms.total_cmp(&a.saved_ms))
        });
        all.into_iter().take(MAX_LISTED).cloned().collect()
    }
}

pub(super) fn short_name(name: SmolStr) -> SmolStr {
    if name.len() > MAX_TEXT_BYTES { shortened(&name).into() } else { name }
}

fn shortened(text: &str) -> String {
    let end = text.floor_char_boundary(MAX_TEXT_BYTES);
    format!("{}{}", &text[..end], if end < text.len() { "…" } else { "" })
}

const FILE: &str = "activity.json";
const HOUR: u64 = 3600;
const MINUTES_KEPT: usize = 61;
const HOURS_KEPT: usize = 31 * 24;
/// For each kind. The name that was called longest ago makes room, first among those without hits.
const MAX_NAMES: usize = 1024;
/// The name of all further models.
const OTHER_MODELS: &str = "other";
/// The rows of the tables of misses and of costly calls.
const MAX_LISTED: usize = 20;
const MAX_TEXT_BYTES: usize = 300;
