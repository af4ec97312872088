//! Answers a call from a tape.
//!
//! An entry has the id of its first question and the fingerprints of all that the tool read. So a
//! lookup needs no chain: it compares the entries of its first question with the files as they are.

use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;

use super::Asked;
use crate::client::{Host, Redaction};
use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::Digest;
use crate::memo::dependency::Dependency;
use crate::memo::fingerprint::of_variable;
use crate::record::RootKind;
use crate::reply::Reply;
use crate::tools::encoding::Encoded;
use crate::tools::miss::label;
use crate::tools::nested::has_unchecked_calls;
use crate::tools::question::{Answered, Question};
use crate::tools::run::Run;
use crate::tools::tape::{Entry, Heading, Tape, nearest};
use crate::tools::{Miss, Nearest, NoAnswer, Tool};

/// The value of an API key that is missing for a replay. The SDKs refuse to start without one.
pub(crate) const PLACEHOLDER_KEY: &str = "evalmesh-replay";

/// What a tape has for a call.
enum Found {
    Hit(Box<(Reply, Question)>),
    /// The nearest entry with the same arguments, if there is any.
    Miss(Option<Nearest>),
}

impl Host {
    /// Fails if there is a tape that cannot be read.
    #[cfg(feature = "cli")]
    pub(crate) async fn check_tape(&self) -> Result<(), EvalError> {
        let Some(tape) = self.tape_path().map(Tape::at) else { return Ok(()) };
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

    /// Whether the tape had no entries when this process first read it.
    async fn was_tape_empty(&self, tape: &Arc<Tape>) -> Result<bool, EvalError> {
        let tape = Arc::clone(tape);
        self.blocking(move || tape.was_empty()).await?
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
        let turn = if reads && records {
            tape.turn(asked.first.id, self.callers.first_questions()).await
        } else {
            None
        };
        let found = if reads || records {
            self.find_on(&tape, &asked, !plan.runs).await?
        } else {
            Found::Miss(None)
        };
        let replaced = match found {
            Found::Hit(hit)
                if reads && !(plan.runs && has_unchecked_calls(hit.1.fingerprints.keys())) =>
            {
                return Ok((hit.0, Origin::Disk, Some(hit.1)));
            }
            Found::Hit(hit) => Some(hit.1.id),
            Found::Miss(_) if plan.runs => None,
            Found::Miss(Some(nearest)) => return Err(Miss::RootsDiffer(nearest).into()),
            Found::Miss(None) => {
                let (heading, host) = (self.heading(&asked)?, self.host.clone());
                let nearest = move || {
                    Ok::<_, EvalError>(nearest::find(&tape.entries()?, &heading.redacted(&host)))
                };
                return Err(Miss::NeverSeen(self.host.blocking(nearest).await??).into());
            }
        };
        let run = Run::new(self, asked.first.clone(), &asked.arguments, None);
        let (reply, question) = if records {
            run.on_tape(tape, self.heading(&asked)?, replaced, turn).await?
        } else {
            run.alone(false).await?
        };
        Ok((reply, Origin::Computed, question))
    }

    /// Removes the entry for these arguments and the current files. Returns whether there was one.
    pub(in crate::tools) async fn forget_on(
        &self,
        tape: Arc<Tape>,
        asked: &Asked,
    ) -> Result<bool, EvalError> {
        let mut removed_any = false;
        while let Found::Hit(hit) = self.find_on(&tape, asked, false).await? {
            let (tape, id) = (Arc::clone(&tape), hit.1.id);
            let remove = move |entries: &mut Vec<Arc<Entry>>| entries.retain(|it| it.id != id);
            self.host.blocking(move || tape.change(remove)).await??;
            removed_any = true;
        }
        Ok(removed_any)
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
        let mut nearest: Option<Nearest> = None;
        let mut candidates: Vec<_> = entries.iter().filter(|it| it.key == asked.first.id).collect();
        // Those whose nested calls can be checked come first.
        candidates.sort_by_key(|entry| has_unchecked_calls(entry.inputs.keys()));
        // Entries that differ only in credentials that are missing now.
        let mut without_keys = Vec::new();
        for entry in candidates {
            let is_answer = |dependency: &Dependency| dependency.kind == RootKind::Reply;
            let others = entry.inputs.keys().filter(|it| !is_answer(it)).cloned().collect();
            let (now, tools) = self.current_state(others).await?;
            let changed = entry.inputs.iter().filter(|(input, then)| {
                if !is_answer(input) {
                    return now.get(input) != Some(then);
                }
                let id = input.name.parse().ok();
                !entries.iter().any(|it| Some(it.id) == id && it.reply.answer() == **then)
            });
            let changed: Vec<_> = changed.map(|(input, _)| input).collect();
            if changed.iter().all(|input| is_replay && is_missing_key(input, now.get(input))) {
                let question = asked.first.extended(entry.inputs.clone())?.with_tools(tools);
                if question.id != entry.id {
                    // The entry was edited.
                    continue;
                }
                let hit = Box::new((entry.reply.clone(), question));
                if changed.is_empty() {
                    return Ok(Found::Hit(hit));
                }
                without_keys.push(hit);
            }
            if nearest.as_ref().is_none_or(|nearest| changed.len() < nearest.differs.len()) {
                let differs = changed.iter().map(|it| label(it.kind, &it.name)).collect();
                let arguments = nearest::excerpt(&entry.heading.arguments);
                nearest = Some(Nearest { id: entry.id, arguments, differs });
            }
        }
        // If several keys have led to different answers, it cannot be told which one is meant.
        Ok(match without_keys.pop() {
            Some(hit) if without_keys.iter().all(|it| it.0.answer() == hit.0.answer()) => {
                Found::Hit(hit)
            }
            _ => Found::Miss(nearest),
        })
    }
}

/// Whether an input is a variable with a credential, and has no real value now, as in CI.
fn is_missing_key(input: &Dependency, now: Option<&Digest>) -> bool {
    let missing = [None, Some(""), Some(PLACEHOLDER_KEY)].map(of_variable);
    input.kind == RootKind::External
        && !input.name.starts_with('=')
        && Redaction::is_credential(&input.name)
        && now.is_some_and(|now| missing.contains(now))
}
