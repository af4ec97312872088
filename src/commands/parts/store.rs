//! Looks parts up and records them, on behalf of the thread that observes the command.
//!
//! A lookup blocks that thread, and so all processes that name a path. Nothing in the command can
//! thus change an input between the lookup and the replay. Recording happens in the background.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::client::Host;
use crate::commands::key::input::Inputs;
use crate::commands::key::question::Question;
use crate::commands::lookup::cache::{Before, Cache};
use crate::commands::lookup::download::Downloads;
use crate::commands::lookup::failures;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::record::answer::Answer;
use crate::error::EvalError;
use crate::memo::refuted::UsedPart;

/// After a call that takes longer, the rest of the command has no parts.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// Limit on the answers that wait in memory to be recorded.
const MAX_PENDING: usize = 8;

/// The node of a command's parts, and how they use it.
#[derive(Clone)]
pub(crate) struct PartCache {
    pub(crate) host: Host,
    pub(crate) data_dir: PathBuf,
    /// Whether all parts run.
    pub(crate) is_fresh: bool,
    /// The share of them that run although they are cached.
    pub(crate) verified_percent: f64,
}

/// The failure of a part that has no answer.
pub(super) struct Unrecorded<'a> {
    pub(super) status: i32,
    pub(super) reason: &'a Unrecordable,
    /// All its inputs, if they are known.
    pub(super) inputs: Option<Inputs>,
    /// The files that it was seen to read.
    pub(super) read: Inputs,
}

type Commit = JoinHandle<Committed>;

struct Committed {
    not_kept: Option<Unrecordable>,
    part: Option<UsedPart>,
    differing_files: BTreeSet<PathBuf>,
}

pub(super) struct Store {
    pub(super) cache: PartCache,
    pub(super) downloads: Downloads,
    runtime: Handle,
    /// How the node has failed. From then on there are no parts.
    pub(super) lost: Option<Unrecordable>,
    pending: VecDeque<(Arc<Question>, Commit)>,
    /// The parts that were replayed or committed.
    pub(super) used: Vec<UsedPart>,
    /// How often a part was found to be flaky.
    pub(super) flaky: usize,
    /// The command lines of the parts that were not recorded, with the reasons.
    pub(super) uncached: Vec<(String, Unrecordable)>,
    /// The files that parts have written with other contents than before.
    pub(super) differing_files: BTreeSet<PathBuf>,
}

impl Store {
    /// Must be called on a blocking thread of the host's runtime.
    pub(super) fn new(cache: PartCache) -> Self {
        let (used, uncached) = Default::default();
        Self {
            cache,
            downloads: Downloads::default(),
            runtime: Handle::current(),
            lost: None,
            pending: VecDeque::new(),
            used,
            flaky: 0,
            uncached,
            differing_files: BTreeSet::new(),
        }
    }

    /// Waits for a call of the node. `None` if it fails.
    pub(super) fn call<T>(
        &mut self,
        call: impl Future<Output = Result<T, EvalError>>,
    ) -> Option<T> {
        let result = self.runtime.block_on(async { timeout(NODE_TIMEOUT, call).await });
        match result {
            Ok(Ok(value)) => return Some(value),
            Ok(Err(error)) => self.lose(error.into()),
            Err(_) => self.lose(Unrecordable::silent_node()),
        }
        None
    }

    /// Notes why the part with this command line is not recorded.
    pub(super) fn decline(&mut self, line: String, why: Unrecordable) {
        let redact = |text: &str| self.cache.host.redact(text);
        tracing::debug!(part = %redact(&line), why = %redact(&why.to_string()), "not cached");
        self.uncached.push((line, why));
    }

    fn lose(&mut self, why: Unrecordable) {
        tracing::debug!(%why, "the rest of the command has no parts");
        self.lost.get_or_insert(why);
    }

    /// Begins to record an answer.
    pub(super) fn record(&mut self, question: Arc<Question>, before: Before, answer: Answer) {
        self.wait_for_all_but(MAX_PENDING - 1);
        if self.lost.is_some() {
            return;
        }
        let (host, runtime, own) =
            (self.cache.host.clone(), self.runtime.clone(), question.clone());
        let downloads = self.downloads.clone();
        let is_verifying = self.cache.is_fresh || self.cache.verified_percent > 0.0;
        let commit = async move || {
            let mut cache = Cache::new(&host, &own);
            cache.resume(before);
            cache.is_verifying = is_verifying;
            cache.downloads = downloads;
            let kept = timeout(NODE_TIMEOUT, Box::pin(cache.commit(answer))).await;
            let not_kept = kept.map_or_else(|_| Some(Unrecordable::silent_node()), Result::err);
            Committed { not_kept, part: cache.part, differing_files: cache.differing_files }
        };
        self.pending
            .push_back((question, self.runtime.spawn_blocking(move || runtime.block_on(commit()))));
    }

    /// Notes a part that has passed without an answer, for comparing with its later failures.
    pub(super) fn note_pass(&mut self, question: &Question, before: Before, mut read: Inputs) {
        failures::remove_secrets(&mut read, question);
        let host = self.cache.host.clone();
        let list = self.call(Box::pin(async {
            let (list, stored) = failures::store_list(&host, &read).await;
            stored.map(|()| list)
        }));
        self.used.push(before.into_unrecorded_pass(list));
    }

    /// Refutes the answers of a part that has failed, and has no answer of its own.
    pub(super) fn note_failure(
        &mut self,
        question: &Question,
        before: Before,
        failure: Unrecorded<'_>,
    ) {
        let Unrecorded { status, reason, inputs, read } = failure;
        let host = self.cache.host.clone();
        let mut cache = Cache::new(&host, question);
        cache.resume(before);
        cache.downloads = self.downloads.clone();
        let is_flaky = self.call(Box::pin(async {
            match &inputs {
                Some(inputs) => cache.announce_failure(inputs.clone()).await,
                // A script may have ended a test that hung.
                None if reason.is_due_to_caller() && *reason != Unrecordable::Signal => {}
                None => cache.announce_unrecorded_failure(read, reason).await,
            }
            cache.note_unrecorded(status, reason, inputs.as_ref()).await
        }));
        self.flaky += usize::from(is_flaky == Some(true));
        if !question.is_compiler() && self.lost.is_none() {
            let part = self.call(cache.as_failed_part());
            self.used.extend(part);
        }
    }

    /// Waits until no more than `count` answers are still being recorded.
    pub(super) fn wait_for_all_but(&mut self, count: usize) {
        let excess = self.pending.len().saturating_sub(count);
        for (question, commit) in self.pending.drain(..excess).collect::<Vec<_>>() {
            match self.runtime.block_on(commit) {
                Ok(Committed { not_kept, part, differing_files }) => {
                    self.used.extend(part);
                    self.differing_files.extend(differing_files);
                    let Some(reason) = not_kept else { continue };
                    if matches!(reason, Unrecordable::Node(_)) {
                        self.lose(reason.clone());
                    }
                    self.flaky += usize::from(reason == Unrecordable::Flaky);
                    self.decline(question.line(), reason);
                }
                Err(error) => self.lose(Unrecordable::Node(error.to_string())),
            }
        }
    }
}
