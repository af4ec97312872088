//! Tells the node the hits, misses and bytes of each build tool, and measures how long a value took
//! to build.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::key::{Key, KeyKind};
use super::value::Value;
use crate::id::Digest;
use crate::node::Node;
use crate::node::activity::{Credit, Kind, Lookup, Outcome, Reason, Source};

/// The tools that are counted apart. The list is fixed, so that clients cannot add names.
const TOOLS: [&str; 7] = ["bazel", "ccache", "gradle", "moon", "nx", "sccache", "turbo"];
/// Maximum number of misses whose time is kept. At the limit, all are dropped.
const MAX_MISSES: usize = 16 * 1024;
/// A value that is stored later than this after a miss is taken to come from another build.
const MAX_BUILD_TIME: Duration = Duration::from_hours(1);

/// What the requests of one server share.
#[derive(Default)]
pub(super) struct Usage {
    /// Without one, nothing is counted.
    node: Option<Node>,
    /// When keys were missed, by the hash of their name.
    misses: Mutex<BTreeMap<Digest, Instant>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Usage {
    pub(super) fn new(node: Node) -> Arc<Self> {
        Arc::new(Self { node: Some(node), misses: Mutex::default() })
    }

    /// Counts for a client that gave this name, such as its `User-Agent`.
    pub(super) fn meter(self: &Arc<Self>, client: &str) -> Meter {
        let client = client.to_ascii_lowercase();
        let tool = TOOLS.into_iter().find(|tool| client.starts_with(tool)).unwrap_or("other");
        Meter { usage: Arc::clone(self), tool, started: Some(Instant::now()) }
    }
}

/// Counts the requests of one tool.
#[derive(Clone, Default)]
pub(super) struct Meter {
    usage: Arc<Usage>,
    tool: &'static str,
    /// When the request came.
    started: Option<Instant>,
}

impl Meter {
    /// Counts a lookup. `found` is `None` for a miss.
    pub(super) fn looked_up(&self, key: &Key, found: Option<&Value>) {
        // sccache probes the server with this key whenever it starts.
        if key.kind == KeyKind::Content || key.name.ends_with(".sccache_check") {
            return;
        }
        self.tell_node(found);
        if found.is_some() {
            return;
        }
        let mut misses = lock(&self.usage.misses);
        if misses.len() >= MAX_MISSES {
            misses.clear();
        }
        misses.insert(Digest::of(key.name.as_bytes()), Instant::now());
    }

    fn tell_node(&self, found: Option<&Value>) {
        let (Some(node), Some(started)) = (&self.usage.node, self.started) else { return };
        let outcome = match found {
            Some(value) => Outcome::Hit {
                source: value.origin.map_or(Source::Memory, Source::from),
                saved: value.duration,
            },
            None => Outcome::Miss { reason: Reason::New, detail: String::new() },
        };
        let (name, took) = (self.tool.into(), started.elapsed());
        node.count(Lookup { kind: Kind::BuildCache, name, id: None, took, outcome });
    }

    /// How long the value that is being stored took to build: what the client has `reported`, or
    /// if that is zero, the time since it missed the key.
    pub(super) fn build_time(&self, key: &Key, reported: Duration) -> Duration {
        let missed_at = lock(&self.usage.misses).remove(&Digest::of(key.name.as_bytes()));
        let measured = missed_at.map(|time| time.elapsed()).filter(|time| *time <= MAX_BUILD_TIME);
        measured.filter(|_| reported.is_zero()).unwrap_or(reported)
    }

    pub(super) fn read(&self, bytes: u64) {
        self.transferred(bytes, 0);
    }

    pub(super) fn written(&self, bytes: u64) {
        self.transferred(0, bytes);
    }

    fn transferred(&self, read_bytes: u64, written_bytes: u64) {
        if let Some(node) = &self.usage.node {
            node.credit(Credit::Transfer { tool: self.tool.into(), read_bytes, written_bytes });
        }
    }
}
