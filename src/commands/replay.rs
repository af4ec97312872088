//! What comes before a run: replays an answer, or waits until it is the command's turn.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use tracing::debug;

use super::agents::Context;
use super::agents::queue::{self, Admission};
use super::lookup::cache::{Cache, ListId};
use super::lookup::download::Downloads;
use super::lookup::explain::has_verdict;
use super::lookup::turn::{self, Asked, Turn};
use super::lookup::view;
use super::record::answer::{Manifest, ReplayError};
use super::workspace::history::{History, Warmth};
use super::{Outcome, Provenance, RunError, Tally, Unreplayable, now, shell_status};
use crate::client::Policy;
use crate::memo::Claim;
use crate::reply::Status;

/// A linter that takes less than this does not wait behind a suite.
const QUICK_CHECK: Duration = Duration::from_millis(250);
/// Limit on the turns that one invocation asks for.
const MAX_TURNS: usize = 8;
/// A turn can end before the news of its answer has arrived. The lookup is then repeated this
/// often.
const LOOKUPS_AFTER_WAITING: usize = 10;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

/// What a lookup gives.
pub(super) enum Found<'a> {
    /// An answer, which has been replayed.
    Hit(Box<Outcome>),
    /// This process has to run the command. Others may wait for its turn to end.
    Miss(Option<(Turn<'a>, Claim)>),
}

/// Why a command has not started yet.
#[derive(Clone, Copy)]
pub(crate) enum Wait<'a> {
    /// This process runs it on the same files.
    SameCommand(&'a str),
    /// These runs have all slots of the agents' queue.
    Slot(&'a str),
    /// No slot has become free in this time, so it starts now.
    GivenUp(Duration),
}

/// Replays an answer. Without one, an agent's check also waits for a slot.
pub(super) async fn look_up<'a>(
    cache: &mut Cache<'a>,
    history: &History,
    policy: Policy,
    on_wait: &dyn Fn(Wait<'_>),
) -> Result<(Found<'a>, Option<Admission>), RunError> {
    let question = cache.question;
    let on_join = |runner: &str| on_wait(Wait::SameCommand(runner));
    let found = replay_or_join(cache, history, policy, &on_join).await?;
    // The last run may have been an early failure, so that of a pass counts too.
    let is_quick = || {
        history.last_run(question).is_some_and(|it| it.not_kept.is_none() && it.took < QUICK_CHECK)
            && cache.took_before.is_some_and(|took| took < QUICK_CHECK)
    };
    let context = question.agents.as_ref().filter(|_| question.is_check && !is_quick());
    let (Found::Miss(turn), Some(context @ Context { agent: Some(agent), .. })) = (&found, context)
    else {
        return Ok((found, None));
    };
    let line = cache.host.redact(&question.line());
    let label = format!("{agent} in {}: {line}", question.cwd.display());
    let waiting = queue::admit(context, &label, on_wait);
    let admission = match turn {
        Some((turn, _)) => {
            tokio::select! { it = waiting => it, never = turn.keep_alive() => never }
        }
        None => waiting.await,
    };
    // Meanwhile the files may have changed, and an answer may have come.
    if admission.has_waited
        && let Some(outcome) = Box::pin(replay_if_allowed(cache, history, policy)).await?
    {
        return Ok((Found::Hit(Box::new(outcome)), None));
    }
    Ok((found, Some(admission)))
}

/// On a miss, `cache` has all states, with which the run is compared.
async fn replay_if_allowed(
    cache: &mut Cache<'_>,
    history: &History,
    policy: Policy,
) -> Result<Option<Outcome>, RunError> {
    if policy != Policy::WriteOnly {
        return replay(cache, None, history, now()).await;
    }
    cache.is_verifying = true;
    cache.begin().await?;
    cache.find_all_states().await?;
    Ok(None)
}

/// Replays an answer, after waiting for another run of the same check if that may help.
async fn replay_or_join<'a>(
    cache: &mut Cache<'a>,
    history: &History,
    policy: Policy,
    on_wait: &dyn Fn(&str),
) -> Result<Found<'a>, RunError> {
    let (question, started) = (cache.question, now());
    cache.downloads = Downloads::before_run(question, policy);
    if let Some(outcome) = replay_if_allowed(cache, history, policy).await? {
        return Ok(Found::Hit(Box::new(outcome)));
    } else if policy == Policy::Replay {
        return Err(RunError::Missing);
    }
    // With an answer to verify, it could be observed on these files.
    if let Some(reason) = history.why_unobservable(question.key())
        && !(cache.is_verifying && Box::pin(cache.has_earlier_run()).await?)
    {
        return Err(RunError::Unobservable(reason));
    }
    // Other commands than checks and jobs of `evalmesh map` may be servers that never exit.
    let will_exit = question.is_check || question.turns.project_files.is_some();
    let last = history.last_run(question);
    if policy != Policy::Normal
        || !will_exit
        || last.as_ref().is_some_and(|it| it.not_kept.is_some())
    {
        return Ok(Found::Miss(None));
    }
    let patience = turn::patience(last.map(|it| it.took).or(cache.took_before), question.timeout);
    let mut turn = Turn::first(cache.host, question);
    for _ in 0..MAX_TURNS {
        let patience = patience.saturating_sub(started.elapsed());
        match timeout(patience, turn.ask(on_wait)).await {
            Ok(Ok(Asked::Ours(claim))) => return Ok(Found::Miss(Some((turn, claim)))),
            Ok(Ok(Asked::Abandoned)) => {}
            Ok(Ok(Asked::Answered { list, has_waited })) => {
                for attempt in 0..if has_waited { LOOKUPS_AFTER_WAITING } else { 1 } {
                    if attempt > 0 {
                        sleep(LOOKUP_INTERVAL).await;
                    }
                    if let Some(outcome) = replay(cache, Some(list), history, started).await? {
                        return Ok(Found::Hit(Box::new(outcome)));
                    }
                }
            }
            Ok(Ok(Asked::PutOff)) => return Err(RunError::PutOff),
            Ok(Ok(Asked::Nobody)) => break,
            Ok(Err(error)) => {
                debug!(%error, "cannot wait for another run of the command");
                break;
            }
            Err(_) => {
                debug!("another run of the command takes too long");
                break;
            }
        }
    }
    Ok(Found::Miss(None))
}

/// Replays the newest answer that holds for the inputs as they are, and whose files can be
/// restored.
async fn replay(
    cache: &mut Cache<'_>,
    first: Option<ListId>,
    history: &History,
    started: Instant,
) -> Result<Option<Outcome>, RunError> {
    cache.begin_nearby(first).await?;
    while let Some((id, reply)) = cache.next_answer().await? {
        let (Some(mut manifest), Status::Exit(code)) = (Manifest::of(&reply), reply.status) else {
            continue;
        };
        if manifest.has_built_files() {
            let Some(record) = cache.host.record_with(id, reply.answer()).await? else {
                debug!(%id, "not replayed, since its producer is unknown");
                continue;
            };
            manifest.parts.push(cache.host.supplier_of(&record).await?.into_part());
        }
        let plan = match manifest.plan(cache.question, history) {
            Ok(plan) => plan,
            Err(reason) => {
                debug!(%id, %reason, "not replayed");
                cache.declined.get_or_insert(reason);
                continue;
            }
        };
        // Otherwise the agent would be reminded to run it however often it does.
        if view::is_required(cache.question)
            && !Box::pin(has_verdict(cache, history, plan.is_done())).await?
        {
            debug!(%id, "not replayed, since its verdict is lost");
            break;
        }
        let status = match manifest.replay(&reply, &plan, cache.question, history) {
            Ok(()) => ExitStatus::from_raw((code & 0xff) << 8),
            // Whoever reads the output has closed the pipe, which would have ended the command.
            Err(ReplayError::Print(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                ExitStatus::from_raw(libc::SIGPIPE)
            }
            Err(ReplayError::Stage(error)) => {
                cache.declined.get_or_insert(Unreplayable::Unwritable(error.to_string()));
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        debug!(%id, "replayed");
        let key = cache.question.key();
        let warmth = history.warmth(key);
        if matches!(warmth, Warmth::Cold) {
            history.add_hit(key);
        }
        let bare = manifest.cost.here(warmth);
        return Ok(Some(Outcome {
            status: shell_status(status),
            signal: status.signal(),
            took: started.elapsed(),
            provenance: Provenance::Replayed { id, bare },
            doubt: manifest.doubt.clone(),
            differing_files: BTreeSet::new(),
            unsaved_end: None,
            declined: None,
            output_error: None,
            parts: Tally::default(),
            tool_variables: manifest.tools.variables.clone(),
        }));
    }
    cache.find_all_states().await?;
    Ok(None)
}
