//! What a node has done for its users: hits, misses, time saved, and what runs now.
//!
//! A [`Lookup`] is one call as its user sees it, however many requests it makes of the node. The
//! node counts programs itself. Commands and tools are counted by the process that calls them.
//!
//! - `history` has the counts that last, and their file. It is the only place that counts.
//! - `savings` lists them by command, model and build tool.
//! - `overview` puts them together with the node's health, and asks peers for theirs.
//! - `keepers` says how far keepers have copied the node's answers.
//! - `roles` says what each machine is to the fleet.
//! - `metrics` has the counts since the start, in the `OpenMetrics` format.
//!
//! Invariant: counting never fails a call, and names and output never leave the machine.

mod former_files;
mod history;
mod keepers;
mod lookup;
mod metrics;
mod overview;
mod roles;
mod savings;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::history::History;
#[cfg(feature = "cli")]
pub(crate) use self::history::{ModelTally, Tally};
#[cfg(feature = "cli")]
pub(crate) use self::keepers::{HandOver, KeeperState, KeeperStatus, Spread};
#[cfg(feature = "build-cache")]
pub(crate) use self::lookup::Source;
pub(crate) use self::lookup::{Credit, Kind, Lookup, Outcome, Reason};
use self::metrics::Counters;
#[cfg(feature = "cli")]
pub(crate) use self::overview::{Disk, Machine, Overview, Problem, Summary, TURN_KIND};
#[cfg(feature = "cli")]
pub(crate) use self::roles::{BUCKET_KEY_ROLE, MachineRole};
#[cfg(all(unix, feature = "cli"))]
pub(crate) use self::savings::PARTS_OF;
#[cfg(feature = "cli")]
pub(crate) use self::savings::{BuildTool, Model, SavedCommand, Savings};
use super::Node;
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::id::ContentId;
use crate::reply::{Status, TrapCode};
use crate::request::{Engine, Request};

/// A call about a node's activity. It and its response travel as JSON, so that fields can be added.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ActivityCall {
    Count(Vec<Lookup>),
    Credit(Vec<Credit>),
    /// The command with this random number still runs, or has ended.
    Progress(u64, Option<Progress>),
    /// Gives an `Overview`.
    Overview,
    /// Gives a `Machine` for each node of the fleet.
    Machines,
    /// Gives the text of [`Node::metrics`].
    Metrics,
    /// Gives `Savings`.
    Savings,
    /// Gives a `MachineRole` for each machine that the node knows. No peer is asked.
    Roles,
    /// Gives a `HandOver`. Later calls pass the `length` of the first response.
    HandOver(Option<u64>),
}

impl ActivityCall {
    pub(crate) fn adds_counts(&self) -> bool {
        matches!(self, Self::Count(_) | Self::Credit(_))
    }
}

#[cfg(feature = "cli")]
impl Savings {
    /// What the last node of a data directory has written.
    pub(crate) fn read(data_dir: &Path) -> std::io::Result<Self> {
        let mut history = History::load(Some(data_dir), 0);
        former_files::import(&mut history, data_dir)?;
        Ok(Self::of(&history))
    }
}

/// A command that runs in another process. Its texts are redacted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) line: String,
    pub(crate) running_ms: f64,
    /// Whose run of the same command it waits for.
    pub(crate) waits_for: Option<String>,
    /// The end of its output.
    pub(crate) output: String,
}

/// The counts of one node.
pub(super) struct Activity {
    /// `None` for a node in memory.
    data_dir: Option<PathBuf>,
    state: Mutex<State>,
    /// Held while the file is written.
    saving: Mutex<()>,
    /// Notified when the history differs from its file.
    changed: Notify,
}

struct State {
    history: History,
    is_saved: bool,
    counters: Counters,
    /// By number, each with the node's time of its last report.
    commands: BTreeMap<u64, (Duration, Progress)>,
    /// What the node's process has found wrong, by topic.
    problems: BTreeMap<&'static str, overview::Problem>,
    disk_used: Option<u64>,
    is_measuring_disk: bool,
}

impl Activity {
    pub(super) fn open(data_dir: Option<&Path>) -> Arc<Self> {
        let mut history = History::load(data_dir, super::unix_micros());
        if let Some(directory) = data_dir
            && let Err(error) = import_former_files(&mut history, directory)
        {
            tracing::warn!(%error, "cannot import the counts of an earlier version");
        }
        let state = State {
            history,
            is_saved: true,
            counters: Counters::default(),
            commands: BTreeMap::new(),
            problems: BTreeMap::new(),
            disk_used: None,
            is_measuring_disk: false,
        };
        Arc::new(Self {
            data_dir: data_dir.map(Path::to_owned),
            state: Mutex::new(state),
            saving: Mutex::new(()),
            changed: Notify::new(),
        })
    }

    /// Saves the history a while after each change. Never completes.
    pub(super) async fn keep_saved(self: Arc<Self>) {
        loop {
            self.changed.notified().await;
            tokio::time::sleep(SAVE_DELAY).await;
            let this = Arc::clone(&self);
            drop(tokio::task::spawn_blocking(move || this.save()).await);
        }
    }

    /// Writes the history if it has changed. Blocks.
    pub(super) fn save(&self) {
        let Some(directory) = &self.data_dir else { return };
        let _alone = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state();
        if std::mem::replace(&mut state.is_saved, true) {
            return;
        }
        let history = state.history.clone();
        drop(state);
        if let Err(error) = history.save(directory) {
            // The ledger reports a failing disk.
            tracing::debug!(%error, "the counts of hits and misses are not saved");
        }
    }

    /// Removes the command lines of retracted answers, also from the file. Blocks.
    pub(super) fn forget(&self, ids: &[ContentId]) {
        let mut state = self.state();
        if state.history.forget(ids) {
            state.is_saved = false;
            drop(state);
            self.save();
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        if std::mem::replace(&mut state.is_saved, false) {
            self.changed.notify_one();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn import_former_files(history: &mut History, directory: &Path) -> std::io::Result<()> {
    if former_files::import(history, directory)? {
        history.save(directory)?;
        former_files::remove(directory);
    }
    Ok(())
}

impl Node {
    pub(crate) fn count(&self, lookup: Lookup) {
        let now = self.unix_micros();
        self.inner.activity.change(|state| {
            state.counters.add(&lookup);
            state.history.add(lookup, now);
        });
    }

    pub(crate) fn credit(&self, credit: Credit) {
        let now = self.unix_micros();
        self.inner.activity.change(|state| {
            state.counters.credit(&credit);
            state.history.credit(credit, now);
        });
    }

    /// Returns a function that counts the answer to this request. Its flag says that a node was
    /// given the work.
    pub(super) fn counter<'a>(
        &'a self,
        request: &Request,
    ) -> impl FnOnce(&Answer, bool) + Send + use<'a> {
        let program = match request.program.engine {
            Engine::Wasm => Some(Kind::Wasm),
            Engine::Gpu => Some(Kind::Gpu),
            Engine::Host => Some(Kind::Function),
            Engine::Tool => None,
        };
        let reason = match (request.accepts_recorded(), request.class.is_memoised()) {
            (true, _) => Reason::New,
            (false, true) => Reason::Forced,
            (false, false) => Reason::Uncacheable,
        };
        let begun = program.map(|kind| (kind, request.kind(), self.inner.clock.now().0));
        move |answer: &Answer, was_placed: bool| {
            // Such a program is run again with its input.
            let is_attempt = answer.reply.status == Status::Trap(TrapCode::NoInput);
            let Some((kind, name, started)) = begun.filter(|_| !is_attempt) else { return };
            let took = self.inner.clock.now().0.saturating_sub(started);
            let outcome = if was_placed || answer.origin == Origin::Computed {
                Outcome::Miss { reason, detail: String::new() }
            } else {
                let saved = answer.reply.facts.duration.saturating_sub(took);
                Outcome::Hit { source: answer.origin.into(), saved }
            };
            let id = answer.recorded.then_some(answer.id);
            self.count(Lookup { kind, name: name.as_str().into(), id, took, outcome });
        }
    }

    /// Carries out an [`ActivityCall`] on the node's own runtime, since it needs timers.
    pub(super) async fn activity_call(&self, call: &str) -> Result<String, EvalError> {
        let call = serde_json::from_str(call).map_err(malformed)?;
        // This handle must not keep the node alive: it could not stop on its own thread.
        let node = self.unguarded();
        let respond = async move {
            match call {
                ActivityCall::Count(lookups) => {
                    for lookup in lookups {
                        node.count(lookup);
                    }
                    serde_json::to_string(&())
                }
                ActivityCall::Credit(credits) => {
                    for credit in credits {
                        node.credit(credit);
                    }
                    serde_json::to_string(&())
                }
                ActivityCall::Savings => {
                    let savings = savings::Savings::of(&node.inner.activity.state().history);
                    serde_json::to_string(&savings)
                }
                ActivityCall::Progress(number, progress) => {
                    node.set_progress(number, progress);
                    serde_json::to_string(&())
                }
                // `null` if the node is overloaded or has stopped.
                ActivityCall::HandOver(length) => {
                    serde_json::to_string(&node.hand_over(length).await.ok())
                }
                ActivityCall::Roles => serde_json::to_string(&node.roles().await),
                ActivityCall::Overview => serde_json::to_string(&node.overview().await),
                ActivityCall::Machines => serde_json::to_string(&node.fleet_overview().await),
                ActivityCall::Metrics => serde_json::to_string(&node.encode_metrics().await),
            }
        };
        super::Pending::spawn(&self.inner.runtime, respond).await?.map_err(malformed)
    }

    /// The node's counters and gauges in the `OpenMetrics` text format, which Prometheus reads.
    /// `docs/reference/metrics.md` lists them.
    pub async fn metrics(&self) -> Result<String, EvalError> {
        let call = serde_json::to_string(&ActivityCall::Metrics).map_err(malformed)?;
        serde_json::from_str(&self.activity_call(&call).await?).map_err(malformed)
    }

    async fn encode_metrics(&self) -> String {
        let (status, summary) = (self.status_without_ended().await, self.summary().await);
        let names = self.names().await;
        let counters = self.inner.activity.state().counters.clone();
        let disagreements = self.disagreements().await.unwrap_or_default();
        metrics::encode(
            &counters,
            &status,
            &summary,
            names.get(&self.id()).cloned(),
            &disagreements,
        )
    }

    fn set_progress(&self, number: u64, progress: Option<Progress>) {
        let now = self.inner.clock.now().0;
        let commands = &mut self.inner.activity.state().commands;
        commands.retain(|other, (at, _)| *other != number && is_current(*at, now));
        if let Some(progress) = progress.filter(|_| commands.len() < MAX_COMMANDS) {
            commands.insert(number, (now, progress));
        }
    }
}

fn malformed(error: impl std::fmt::Display) -> EvalError {
    EvalError::Failed(format!("a message about the node's activity is malformed: {error}"))
}

/// Whether a command that last reported at this time counts as running. A killed one stays silent.
fn is_current(reported_at: Duration, now: Duration) -> bool {
    now.saturating_sub(reported_at) < PROGRESS_INTERVAL * 4
}

/// The unit of times in JSON.
pub(crate) fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// How often a running command reports.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How much of the end of an output is shown.
pub(crate) const OUTPUT_TAIL_BYTES: usize = 2048;
/// A crash loses the counts of at most this long.
const SAVE_DELAY: Duration = Duration::from_secs(10);
/// Further running commands are not listed.
const MAX_COMMANDS: usize = 256;
