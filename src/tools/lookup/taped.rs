//! Answers a call from a tape, or runs the tool and adds its answer, as the policy allows.

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use serde::Serialize;
use tokio::sync::OwnedMutexGuard;

use super::Asked;
use super::entries::{Found, Match, Search};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::ContentId;
use crate::request::Class;
use crate::tools::encoding::Encoded;
use crate::tools::nested::{Outer, has_unchecked_calls};
use crate::tools::question::{Answered, CallStack, Question};
use crate::tools::run::Run;
use crate::tools::tape::{Entry, Heading, Keys, Tape, nearest, remove};
use crate::tools::variants::outer;
use crate::tools::{Miss, Nearest, NoAnswer, Tool};

const COPIES_DISAGREE: &str = "which of several tools with one name it asks (give them different \
    names, and record a new tape)";

impl Host {
    /// Prepares the tape, if any, for a call of another program. Fails if it is unreadable.
    #[cfg(feature = "cli")]
    pub(crate) async fn check_tape(&self) -> Result<(), EvalError> {
        let Some(tape) = self.tape_path().map(Tape::at) else { return Ok(()) };
        #[cfg(unix)]
        if let Some(data_dir) = self.argument_copies().data_dir() {
            tape.keep_journal_in(data_dir);
        }
        self.blocking(move || tape.entries()).await?.map(drop)
    }

    /// Whether the policy lets a tool run on a miss.
    #[cfg(feature = "cli")]
    pub(crate) async fn may_run(&self) -> Result<bool, EvalError> {
        Ok(match self.tape_path().map(Tape::at) {
            Some(tape) => self.plan_if(self.was_tape_empty(&tape).await?).runs,
            None => self.plan().await.runs,
        })
    }

    /// Whether the policy records a call that it lets run.
    #[cfg(feature = "cli")]
    pub(crate) fn records(&self) -> bool {
        self.plan_if(true).records
    }

    /// What `read` finds in the redacted arguments of a tool's calls on the tape, if there is one.
    #[cfg(feature = "cli")]
    pub(crate) async fn taped_arguments<T>(
        &self,
        tool: &str,
        read: impl Fn(&serde_json::Value) -> Option<T>,
    ) -> Result<Vec<T>, EvalError> {
        let Some(tape) = self.tape_path().map(Tape::at) else { return Ok(Vec::new()) };
        let entries = self.blocking(move || tape.entries()).await??;
        let headings = entries.iter().map(|entry| &entry.heading).filter(|it| it.tool == tool);
        Ok(headings.filter_map(|heading| read(&heading.arguments)).collect())
    }

    /// The results of a tool's calls on the tape that are a `T`, if there is a tape.
    #[cfg(feature = "cli")]
    pub(crate) async fn taped_results<T: serde::de::DeserializeOwned>(
        &self,
        tool: &str,
    ) -> Result<Vec<T>, EvalError> {
        let Some(tape) = self.tape_path().map(Tape::at) else { return Ok(Vec::new()) };
        let entries = self.blocking(move || tape.entries()).await??;
        let entries = entries.iter().filter(|entry| entry.heading.tool == tool);
        let results = entries.filter_map(|entry| entry.reply.stdout.as_ref()?.bytes());
        Ok(results.filter_map(|bytes| crate::tools::encoding::decode(bytes).ok()).collect())
    }

    /// Whether the tape had no entries when the caller's process first read it.
    async fn was_tape_empty(&self, tape: &Arc<Tape>) -> Result<bool, EvalError> {
        let (tape, run) = (Arc::clone(tape), self.tapes_of_run());
        self.blocking(move || match run {
            Some(run) => Ok(run.was_empty(tape.path(), tape.entries()?.is_empty())),
            None => tape.was_empty(),
        })
        .await?
    }
}

impl Asked {
    fn keys(&self) -> Keys {
        match &self.former {
            Some(former) => Keys::Both { present: self.first.id, former: former.id },
            None => Keys::Present(self.first.id),
        }
    }

    /// Its present or former first question, whichever has this id.
    pub(super) fn with_key(&self, key: ContentId) -> Option<&Question> {
        [&self.first].into_iter().chain(self.former.as_deref()).find(|first| first.id == key)
    }
}

impl<A, T, E> Tool<A, T, E> {
    /// The same tool, but it records into a file and replays from it; see [`Host::tape`].
    #[must_use]
    pub fn tape(&self, path: impl Into<PathBuf>) -> Self {
        Self { host: self.host.tape(path), ..self.clone() }.changed()
    }
}

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Looks up or computes the reply, as the policy allows.
    pub(super) async fn taped_answer(
        &self,
        tape: Arc<Tape>,
        arguments: Encoded,
    ) -> Result<Answered, NoAnswer> {
        let plan = self.host.plan_if(self.host.was_tape_empty(&tape).await?);
        let asked = self.asked(arguments, false).await?;
        let asked = Asked { may_run: plan.runs, ..asked };
        let (reads, records) = (
            self.class.is_memoised() && plan.reads_cache,
            self.class.is_memoised() && plan.records,
        );
        let find = async || {
            if reads || records {
                self.find_on(&tape, &asked, !plan.runs).await
            } else {
                Ok(Found::default())
            }
        };
        let mut attempt = tape.begin(asked.first.id, !reads);
        let (mut found, mut turn) = (find().await?, None);
        // A function that runs already has missed. Its end decides which entry stays.
        let may_hit = reads && self.ticket.is_none();
        if reads && records && (!may_hit || self.hit_among(&found, &asked)?.is_none()) {
            turn = self.turn_on(&tape, asked.first.id).await;
            attempt = tape.begin(asked.first.id, false);
            // The caller whose turn it was may have recorded the answer.
            found = find().await?;
        }
        if may_hit && let Some(hit) = self.hit_among(&found, &asked)? {
            let question = self.question_of_hit(tape, hit, &asked, records).await?;
            return Ok((hit.entry.reply.clone(), Origin::Disk, Some(question)));
        }
        if !plan.runs {
            return Err(self.miss_on(tape, &asked, found).await?.into());
        }
        let run = Run::new(self, asked.first.clone(), &asked.arguments, None);
        if !records {
            let (reply, question) = run.alone(false).await?;
            return Ok((reply, Origin::Computed, question));
        }
        attempt.former = asked.former.as_ref().map(|former| former.id);
        attempt.earlier = found.replaced(&self.as_outer()?, attempt.is_refresh);
        // The caller of a stream will have the items of the new run.
        attempt.may_give_way = reads && self.class == Class::Observed && self.watcher.is_none();
        if attempt.may_give_way {
            for other in &found.matches {
                let unconfirmed = other.unconfirmed(&asked, &self.as_outer()?)?;
                attempt.unconfirmed.insert(other.entry.id, unconfirmed);
            }
        }
        if let Some(outset) = self.ticket.as_ref().and_then(|it| it.outset.clone()) {
            attempt.resume(outset);
            let tape = Arc::clone(&tape);
            self.host.blocking(move || tape.read_journal()).await?;
        }
        Ok(run.on_tape(tape, self.heading(&asked)?, attempt, turn).await?)
    }

    async fn turn_on(&self, tape: &Tape, call: ContentId) -> Option<OwnedMutexGuard<()>> {
        let turn = tape.turn(call, self.callers.first_questions());
        if self.ticket.is_some() {
            // Whoever has taken it meanwhile may be waiting for this run.
            return turn.now_or_never().flatten();
        }
        if let Some(head_start) = self.host.time_to_resume().filter(|_| self.is_paid()) {
            self.host.sleep(head_start).await;
        }
        turn.await
    }

    /// Why a replay has no answer.
    async fn miss_on(
        &self,
        tape: Arc<Tape>,
        asked: &Asked,
        found: Found,
    ) -> Result<Miss, EvalError> {
        if let Some(Match { entry, .. }) = found.matches.first() {
            let arguments = nearest::excerpt(&entry.heading.arguments);
            let differs = vec![COPIES_DISAGREE.to_owned()];
            return Ok(Miss::RootsDiffer(Nearest { id: entry.id, arguments, differs }));
        }
        if let Some(nearest) = found.nearest {
            return Ok(Miss::RootsDiffer(nearest));
        }
        let (heading, host) = (self.heading(asked)?, self.host.clone());
        let nearest =
            move || Ok::<_, EvalError>(nearest::find(&tape.entries()?, &heading.redacted(&host)));
        Ok(Miss::NeverSeen(self.host.blocking(nearest).await??))
    }

    /// The question on which a caller comes to depend. A recording first copies a client's entry of
    /// 0.1 to the present key: the two keys change with different edits, so the old id would not
    /// lead to later answers of this call.
    async fn question_of_hit(
        &self,
        tape: Arc<Tape>,
        hit: &Match,
        asked: &Asked,
        records: bool,
    ) -> Result<Question, EvalError> {
        let found = hit.question(asked, &self.as_outer()?)?;
        let Some(former) = &self.former else { return Ok(found) };
        let is_recording = records || former.has_recording_caller;
        if hit.entry.former.is_some() || former.is_doubtful || !is_recording {
            return Ok(found);
        }
        let present = asked.first.extended(hit.entry.inputs.clone())?;
        let present =
            Question { chosen: found.chosen.clone(), ..present.with_tools(hit.tools.clone()) };
        let old = Arc::clone(&hit.entry);
        let adopt = move || tape.adopt(&old, &present).map(|()| present);
        Ok(self.host.blocking(adopt).await?.unwrap_or_else(|why| {
            // The answer is right all the same, as on a read-only disk.
            tracing::info!(why, "an entry of 0.1 keeps its key");
            found
        }))
    }

    /// The entry that answers the call. One whose nested calls cannot be checked answers only a
    /// call that may not run.
    fn hit_among<'a>(
        &self,
        found: &'a Found,
        asked: &Asked,
    ) -> Result<Option<&'a Match>, EvalError> {
        let outer = self.as_outer()?;
        let (of_others, own): (Vec<_>, Vec<_>) =
            found.matches.iter().partition(|it| it.is_of_other_copy(&outer));
        if let Some(first) = own.first() {
            // A second observation would differ, and the recording could then not be replayed.
            let is_own_observation =
                self.class == Class::Observed && first.entry.is_of_process(outer.process);
            let is_checked = !has_unchecked_calls(first.entry.inputs.keys())
                && (is_own_observation || !first.entry.is_doubtful());
            return Ok((is_checked || !asked.may_run).then_some(first));
        }
        // If copies with a choice have disagreed, it cannot be told which of them this one is.
        let first = of_others.first().copied();
        Ok(first.filter(|it| !asked.may_run && !found.has_dissent(&it.entry, &outer)))
    }

    fn as_outer(&self) -> Result<Outer<'_>, EvalError> {
        outer(&self.host, &self.workspace, &self.catalog, self.checked_identity()?)
    }

    /// Removes the call's entries for the present inputs. Returns whether there were any.
    pub(in crate::tools) async fn forget_on(
        &self,
        tape: Arc<Tape>,
        asked: &Asked,
    ) -> Result<bool, EvalError> {
        let (running, call) = (Arc::clone(&tape), asked.first.id);
        self.host.blocking(move || running.forget_runs(call)).await?;
        // As in a replay, which finds entries also without their credentials.
        let ids = self.find_on(&tape, asked, true).await?.ids();
        if ids.is_empty() {
            return Ok(false);
        }
        let former = asked.former.as_ref().map(|former| former.id);
        let forget = move || tape.change(|all| remove(all, former, |it| ids.contains(&it.id)));
        self.host.blocking(forget).await??;
        Ok(true)
    }

    /// The first question of a call on a tape of 0.1, if that is known.
    pub(super) async fn former_question(
        &self,
        first: &Question,
        arguments: &Encoded,
    ) -> Result<Option<Question>, EvalError> {
        if !self.checked_identity()?.is_foreign() {
            return Ok(Some(first.clone()));
        }
        let Some(former) = &self.former else { return Ok(None) };
        let request = former.identity.request(&self.host, false).await?;
        // Nothing runs for this question, so it closes no circle.
        let alone = Self { callers: CallStack::default(), ..self.clone() };
        Question::first(&alone, request, arguments.bytes.clone()).map(Some)
    }

    fn heading(&self, asked: &Asked) -> Result<Heading, EvalError> {
        Ok(Heading::new(self.checked_identity()?, &asked.arguments))
    }

    async fn find_on(
        &self,
        tape: &Arc<Tape>,
        asked: &Asked,
        is_replay: bool,
    ) -> Result<Found, EvalError> {
        let tape = Arc::clone(tape);
        let entries = self.host.blocking(move || tape.entries()).await??;
        // Any other has been edited.
        let is_intact = |entry: &Entry| {
            let Some(first) = asked.with_key(entry.key) else { return true };
            first.extended(entry.inputs.clone()).is_ok_and(|it| it.id == entry.id)
        };
        let intact = entries.iter().filter(|entry| is_intact(entry)).collect();
        let mut found = Search::new(intact, is_replay).find(self, asked.keys()).await?;
        let has_better =
            asked.may_run || found.matches.iter().any(|it| it.entry.key == asked.first.id);
        if has_better && self.former.as_ref().is_some_and(|former| former.is_doubtful) {
            // The old entry will do only if there is no way to get a better one.
            let doubtful = found.matches.extract_if(.., |it| it.entry.key != asked.first.id);
            found.outdated.extend(doubtful);
        }
        Ok(found)
    }
}
