//! Records the ends of parts in the background, and collects what has come of that.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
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
use crate::node::trust::PartAnswer;
use crate::observe::Hold;

/// After a call that takes longer, the rest of the command has no parts.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// With more answers waiting in memory, a part exits only when its own is recorded.
const MAX_PENDING: usize = 8;

/// The node of a command's parts, and how they use it.
#[derive(Clone)]
pub(crate) struct PartCache {
    pub(crate) host: Host,
    pub(crate) data_dir: PathBuf,
    /// Whether all parts run.
    pub(crate) is_fresh: bool,
    /// See `Cache::last_withdrawal`.
    pub(crate) withdrawn_at: Option<u64>,
    /// The share of them that run although they are cached.
    pub(crate) verified_percent: f64,
}

/// How a part has ended.
pub(super) enum Ending {
    Answered(Box<Answer>),
    /// It has no answer. What it was seen to read is kept for comparing with later failures.
    Passed(Inputs),
    Failed(Failure),
}

/// The failure of a part that has no answer.
pub(super) struct Failure {
    pub(super) status: i32,
    pub(super) reason: Unrecordable,
    /// All its inputs, if they are known.
    pub(super) inputs: Option<Inputs>,
    /// The files that it was seen to read.
    pub(super) read: Inputs,
}

struct Commit {
    question: Arc<Question>,
    /// The numbers of the parts around it.
    outer: Vec<usize>,
    result: oneshot::Receiver<Result<Committed, Unrecordable>>,
}

#[derive(Default)]
struct Committed {
    not_kept: Option<Unrecordable>,
    unsaved_failure: Option<String>,
    is_flaky: bool,
    part: Option<UsedPart>,
    differing_files: BTreeSet<PathBuf>,
}

pub(super) struct Store {
    pub(super) cache: PartCache,
    pub(super) downloads: Downloads,
    runtime: Handle,
    /// How the node has failed. From then on there are no parts.
    pub(super) lost: Option<Unrecordable>,
    /// Why the node has not saved a failure. Parts go on, so that later failures are signed too.
    pub(super) unsaved_failure: Option<String>,
    pending: Vec<Commit>,
    /// The parts that were replayed or committed.
    pub(super) used: Vec<UsedPart>,
    /// The answers that test files have recorded, by their names.
    pub(super) answers_of_files: Vec<(String, PartAnswer)>,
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
            unsaved_failure: None,
            pending: Vec::new(),
            used,
            answers_of_files: Vec::new(),
            flaky: 0,
            uncached,
            differing_files: BTreeSet::new(),
        }
    }

    /// Notes why the part with this command line is not recorded.
    pub(super) fn decline(&mut self, line: String, why: Unrecordable) {
        let redact = |text: &str| self.cache.host.redact(text);
        tracing::debug!(part = %redact(&line), why = %redact(&why.to_string()), "not cached");
        self.uncached.push((line, why));
    }

    pub(super) fn lose(&mut self, why: Unrecordable) {
        tracing::debug!(%why, "the rest of the command has no parts");
        self.lost.get_or_insert(why);
    }

    /// Begins to record the end of a part within the `outer` ones.
    pub(super) fn record(
        &mut self,
        question: Arc<Question>,
        before: Before,
        ending: Ending,
        outer: Vec<usize>,
        stand_in: Option<Hold>,
    ) {
        // A failure is signed even on a full disk.
        if self.lost.is_some() && matches!(ending, Ending::Answered(_)) {
            return;
        }
        // What follows a failure must know of it, and a nested run must know its own parts.
        let may_exit = matches!(&ending, Ending::Answered(answer) if answer.reply.status.is_ok())
            && question.is_implicit()
            && outer.is_empty()
            && self.pending.len() < MAX_PENDING;
        let stand_in = stand_in.filter(|_| !may_exit);

        let (sender, result) = oneshot::channel();
        self.pending.push(Commit { question: Arc::clone(&question), outer, result });
        let host = self.cache.host.clone();
        let downloads = self.downloads.clone();
        let is_verifying = self.cache.is_fresh || self.cache.verified_percent > 0.0;
        let task = async move || {
            let mut cache = Cache::new(&host, &question);
            cache.resume(before);
            cache.is_verifying = is_verifying;
            cache.downloads = downloads;
            let _ = sender.send(in_time(Box::pin(commit(cache, ending))).await);
            drop(stand_in);
        };
        self.runtime.spawn_blocking(move || Handle::current().block_on(task()));
    }

    /// Takes the results that have come. Also waits for those whose outer parts are `awaited`.
    pub(super) fn collect(&mut self, awaited: impl Fn(&[usize]) -> bool) {
        let is_due = |it: &mut Commit| !it.result.is_empty() || awaited(&it.outer);
        let due: Vec<_> = self.pending.extract_if(.., is_due).collect();
        for Commit { question, result, .. } in due {
            let result =
                result.blocking_recv().unwrap_or_else(|_| Err(Unrecordable::silent_node()));
            let Committed { not_kept, unsaved_failure, is_flaky, part, differing_files } = result
                .unwrap_or_else(|why| Committed { not_kept: Some(why), ..Committed::default() });
            self.unsaved_failure = self.unsaved_failure.take().or(unsaved_failure);
            let answer = question.test_file().and(part.as_ref()).and_then(|it| it.answer);
            self.answers_of_files.extend(answer.map(|it| (question.label(), it)));
            self.used.extend(part);
            self.differing_files.extend(differing_files);
            self.flaky += usize::from(is_flaky);
            let Some(reason) = not_kept else { continue };
            if matches!(reason, Unrecordable::Node(_)) {
                self.lose(reason.clone());
            }
            self.decline(question.label(), reason);
        }
    }
}

async fn commit(mut cache: Cache<'_>, ending: Ending) -> Result<Committed, EvalError> {
    let mut done = Committed::default();
    match ending {
        Ending::Answered(answer) => {
            done.not_kept = Box::pin(cache.commit(*answer)).await.err();
            done.is_flaky = done.not_kept == Some(Unrecordable::Flaky);
            done.unsaved_failure = cache.unsaved_failure.take();
            done.part = cache.part;
            done.differing_files = cache.differing_files;
        }
        Ending::Passed(mut read) => {
            cache.announce_pass(None).await?;
            cache.note_outputs(&read);
            Box::pin(cache.replace_earlier(None)).await?;
            failures::remove_secrets(&mut read, cache.question);
            let (list, stored) = failures::store_list(cache.host, &read).await;
            done.part = Some(cache.into_unrecorded_pass(stored.is_ok().then_some(list)));
            done.not_kept = stored.err().map(Into::into);
        }
        Ending::Failed(Failure { status, reason, inputs, read }) => {
            match &inputs {
                Some(inputs) => cache.announce_failure(inputs.clone(), false).await,
                // A script may have ended a test that hung.
                None if reason.is_due_to_caller() && reason != Unrecordable::Signal => {}
                None => cache.announce_unrecorded_failure(read, &reason).await,
            }
            done.unsaved_failure = cache.unsaved_failure.take();
            done.is_flaky = cache.note_unrecorded(status, &reason, inputs.as_ref()).await?;
            if !cache.question.is_compiler() {
                done.part = Some(cache.as_failed_part().await?);
            }
        }
    }
    Ok(done)
}

/// Limits how long a call of the node may take.
pub(super) async fn in_time<T>(
    call: impl Future<Output = Result<T, EvalError>>,
) -> Result<T, Unrecordable> {
    Ok(timeout(NODE_TIMEOUT, call).await.map_err(|_| Unrecordable::silent_node())??)
}
