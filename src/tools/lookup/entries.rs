//! Finds the entries of a tape that fit a call.
//!
//! An entry has the id of its first question and the fingerprints of all that the tool read. So a
//! lookup needs no chain: it compares the entries of its first question with the files as they are.
//! Several may fit, as after a merge, and then the first one answers.
//!
//! Invariant: an entry fits only if each of its nested calls would be answered as it was then.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;

use super::Asked;
use crate::client::Redaction;
use crate::compact::{CollectMap, SortCompact};
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::dependency::Dependency;
use crate::memo::fingerprint::of_variable;
use crate::record::RootKind;
use crate::tools::call::command;
use crate::tools::miss::label;
use crate::tools::nested::{Chosen, DefinitionsByName, Outer, has_unchecked_calls, is_answer};
use crate::tools::question::Question;
use crate::tools::tape::{Choice, Entry, Keys, Replaced, Unconfirmed, nearest};
use crate::tools::{Nearest, Tool};

/// The value of an API key that is missing for a replay. The SDKs refuse to start without one.
pub(crate) const PLACEHOLDER_KEY: &str = "evalmesh-replay";

/// Ends a search that goes from one directory to the next for ever. An entry names all calls below
/// it in the order of their hashes, so a chain of `n` tools is searched about `log n` levels deep.
const MAX_DEPTH: usize = 48;

/// An entry that fits, and the definitions of the tools that it has asked.
pub(super) struct Match {
    pub(super) entry: Arc<Entry>,
    pub(super) tools: DefinitionsByName,
}

impl Match {
    /// Whether another copy of the tool has recorded it, and may have captured other inner tools.
    pub(super) fn is_of_other_copy(&self, outer: &Outer<'_>) -> bool {
        self.has_choice(outer) && !self.entry.recorded_by.contains(&outer.copy)
    }

    fn has_choice(&self, outer: &Outer<'_>) -> bool {
        self.tools.values().any(|definitions| definitions.is_ambiguous(outer))
    }

    /// Its full question.
    pub(super) fn question(&self, asked: &Asked, outer: &Outer<'_>) -> Result<Question, EvalError> {
        let first = asked.with_key(self.entry.key).unwrap_or(&asked.first);
        let question = first.extended(self.entry.inputs.clone())?.with_tools(self.tools.clone());
        Ok(Question { chosen: self.chosen(outer).unwrap_or_default(), ..question })
    }

    pub(super) fn unconfirmed(
        &self,
        asked: &Asked,
        outer: &Outer<'_>,
    ) -> Result<Unconfirmed, EvalError> {
        let question = self.question(asked, outer)?;
        let mut chosen = question.chosen.clone();
        chosen.retain(|(name, _)| self.tools.get(name).is_some_and(|it| it.is_ambiguous(outer)));
        Ok(Unconfirmed { question, ambiguous: Choice::new(&chosen, outer) })
    }

    /// The tools that it has asked, if they all still exist.
    pub(super) fn chosen(&self, outer: &Outer<'_>) -> Option<Chosen> {
        self.entry.choice.among(&self.tools, outer)
    }
}

/// What a tape has for a call.
#[derive(Default)]
pub(super) struct Found {
    pub(super) matches: Vec<Match>,
    /// Those that differ only in their nested answers, and so may fit again later.
    pub(super) outdated: Vec<Match>,
    /// The outdated ones that have used an answer that the tape no longer has.
    unfounded: BTreeSet<ContentId>,
    /// In a replay, those that fit but for missing credentials, and are not used.
    undecided: Vec<Match>,
    /// Those that were recorded with other definitions of inner tools.
    pub(super) redefined: Vec<Match>,
    /// Of the other entries with the same arguments, the one with the fewest changed inputs.
    pub(super) nearest: Option<Nearest>,
}

impl Found {
    /// That of the first match. None if it is not known which of several keys the call has.
    fn answer(&self, keys: Keys) -> Option<Digest> {
        let first = &self.matches.first()?.entry;
        let answer = first.reply.answer();
        let mut of_other_keys =
            self.matches.iter().filter(|it| it.entry.former.is_some() && it.entry.key != first.key);
        let is_known = !matches!(keys, Keys::Former(_));
        (is_known || of_other_keys.all(|it| it.entry.reply.answer() == answer)).then_some(answer)
    }

    /// Lets the entries that lack only credentials answer, unless it would matter which ones are
    /// meant. So many of them are `ahead` of all matches, and would answer with their credentials.
    fn decide_without_keys(&mut self, ahead: usize) {
        let differ = |one: &Entry, other: &Entry| one.reply.answer() != other.reply.answer();
        if let Some(Match { entry: exact, .. }) = self.matches.first() {
            // One that has found the variable missing was recorded for this very case.
            let hides = |it: &Match| it.entry.may_fit_with(exact) && differ(&it.entry, exact);
            if self.undecided[..ahead].iter().any(hides) {
                self.undecided.append(&mut self.matches);
            }
        } else if let Some(Match { entry: first, .. }) = self.undecided.first() {
            let agrees = |it: &Match| first.may_fit_with(&it.entry) || !differ(first, &it.entry);
            if self.undecided.iter().all(agrees) {
                self.matches.append(&mut self.undecided);
            }
        }
    }

    pub(super) fn ids(&self) -> Vec<ContentId> {
        let all = self.matches.iter().chain(&self.outdated).chain(&self.redefined);
        all.chain(&self.undecided).map(|it| it.entry.id).collect()
    }

    /// The entries whose place a new run may take.
    pub(super) fn replaced(
        &self,
        outer: &Outer<'_>,
        is_refresh: bool,
    ) -> BTreeMap<ContentId, Replaced> {
        let by_copy = |it: &Match| {
            let is_own = !it.is_of_other_copy(outer);
            (it.entry.id, if is_own { Replaced::Always } else { Replaced::IfSameTools })
        };
        // An outdated one could keep a replay from using the new one: if there is a choice, or if
        // the run brings its nested answers back.
        let outdated = self.outdated.iter().filter(|it| {
            is_refresh || it.has_choice(outer) || self.unfounded.contains(&it.entry.id)
        });
        let earlier = self.matches.iter().chain(outdated);
        let mut replaced = earlier.map(by_copy).collect_map();
        if is_refresh {
            let possible = self.redefined.iter().filter(|it| it.chosen(outer).is_some());
            replaced.extend(possible.map(|it| (it.entry.id, Replaced::IfAnswerDiffers)));
        }
        replaced
    }

    /// Whether the caller may be a copy of the tool for which this entry has the wrong answer.
    pub(super) fn has_dissent(&self, entry: &Entry, outer: &Outer<'_>) -> bool {
        let differs = |it: &&Match| it.entry.reply.answer() != entry.reply.answer();
        let has_other_tools = |it: &&Match| it.entry.choice.differs_from(&entry.choice);
        let redefined = self.redefined.iter().filter(|it| differs(it) && has_other_tools(it));
        // What an outdated one would answer now is unknown.
        let outdated = self
            .outdated
            .iter()
            .filter(|it| has_other_tools(it) || (differs(it) && it.entry.choice.has_namesakes()));
        // If a nested answer has changed, one tool may well have taken both courses.
        let is_of_copy = |it: &Match| it.entry.has_seen_same(entry) && it.chosen(outer).is_some();
        self.matches.iter().any(|it| differs(&it)) || redefined.chain(outdated).any(is_of_copy)
    }
}

/// One lookup on a tape.
pub(super) struct Search<'a> {
    entries: Vec<&'a Arc<Entry>>,
    is_replay: bool,
    /// The answers of nested calls, by directory and keys. A call has none while it is being
    /// looked up, which ends a circle.
    answers: BTreeMap<(PathBuf, Keys), Option<Digest>>,
    /// How many of them are being looked up.
    depth: usize,
}

impl<'a> Search<'a> {
    pub(super) fn new(entries: Vec<&'a Arc<Entry>>, is_replay: bool) -> Self {
        Self { entries, is_replay, answers: BTreeMap::new(), depth: 0 }
    }

    /// Compares the entries of a call with the files and tools that `tool` sees.
    pub(super) async fn find<A: Serialize, T, E>(
        &mut self,
        tool: &Tool<A, T, E>,
        keys: Keys,
    ) -> Result<Found, EvalError> {
        let mut candidates = keys.select(&self.entries);
        // Those whose nested calls can be checked come first.
        candidates
            .sort_compact_by_key(|it| (has_unchecked_calls(it.inputs.keys()), it.is_doubtful()));
        let (mut found, mut ahead) = (Found::default(), 0);
        for entry in candidates {
            let (answers, others): (Vec<_>, Vec<_>) =
                entry.inputs.iter().partition(|(it, _)| is_answer(it));
            let (now, tools) =
                tool.current_state(others.iter().map(|(it, _)| (*it).clone()).collect()).await?;
            let changed = others.into_iter().filter(|(input, then)| now.get(input) != Some(then));
            let mut changed: Vec<_> = changed.map(|(input, _)| input).collect();
            let lacks_only_keys =
                |changed: &[&Dependency]| changed.iter().all(|it| is_missing_key(it, now.get(it)));
            if lacks_only_keys(&changed) {
                for (input, then) in answers {
                    let is_same = self.answer(tool, keys, entry, input).await? == Some(*then);
                    changed.extend((!is_same).then_some(input));
                }
            }
            let matched = Match { entry: Arc::clone(entry), tools };
            if changed.is_empty() {
                found.matches.push(matched);
                continue;
            }
            let is_excused = |it: &Dependency| self.is_replay && is_missing_key(it, now.get(it));
            if changed.iter().all(|it| is_excused(it)) {
                ahead += usize::from(found.matches.is_empty());
                found.undecided.push(matched);
            } else if changed.iter().all(|it| is_answer(it) || is_excused(it)) {
                if changed.iter().any(|it| is_answer(it) && !self.has_answer(tool, entry, it)) {
                    found.unfounded.insert(entry.id);
                }
                found.outdated.push(matched);
            } else if changed.iter().all(|it| it.tool().is_some() || is_excused(it)) {
                found.redefined.push(matched);
            }
            if found.nearest.as_ref().is_none_or(|nearest| changed.len() < nearest.differs.len()) {
                let differs = changed.iter().map(|it| label(it.kind, &it.name)).collect();
                let arguments = nearest::excerpt(&entry.heading.arguments);
                found.nearest = Some(Nearest { id: entry.id, arguments, differs });
            }
        }
        found.decide_without_keys(ahead);
        Ok(found)
    }

    /// Whether the nested answer of `outer` that `input` names is still on the tape.
    fn has_answer<A, T, E>(&self, tool: &Tool<A, T, E>, outer: &Entry, input: &Dependency) -> bool {
        let located = tool.workspace.locate(input);
        let id = located.as_ref().map_or(input, |(_, it)| it).name.parse::<ContentId>().ok();
        let mut inner = self.entries.iter().filter(|it| Some(it.id) == id);
        inner.any(|it| outer.inputs.get(input) == Some(&it.reply.answer()))
    }

    /// What the nested call or command of `outer` that `input` names would be answered with now.
    fn answer<'b, A: Serialize, T, E>(
        &'b mut self,
        tool: &'b Tool<A, T, E>,
        outer_keys: Keys,
        outer: &'b Entry,
        input: &'b Dependency,
    ) -> BoxFuture<'b, Result<Option<Digest>, EvalError>> {
        async move {
            let located = tool.workspace.locate(input);
            let (workspace, input) = located.map_or_else(
                || (Arc::clone(&tool.workspace), input.clone()),
                |(at, it)| (at.into(), it),
            );
            let Ok(id) = input.name.parse::<ContentId>() else { return Ok(None) };
            let Some(&inner) = self.entries.iter().find(|it| it.id == id) else {
                // The answers of commands are on the node.
                let has_command =
                    outer.inputs.keys().any(|it| command::is_inputs(it.kind, &it.name));
                return if has_command { tool.current_answer(id).await } else { Ok(None) };
            };
            let keys = outer_keys.of_nested(inner);
            if matches!(keys.select(&self.entries)[..], [only] if only.id == id) {
                // The outer entry has all inputs of this one, so they are compared anyway.
                return Ok(Some(inner.reply.answer()));
            }
            let call = (workspace.root().to_owned(), keys);
            if let Some(known) = self.answers.get(&call) {
                return Ok(*known);
            }
            if self.depth == MAX_DEPTH {
                return Ok(None);
            }
            self.answers.insert(call.clone(), None);
            self.depth += 1;
            let found = self.find(&Tool { workspace, ..tool.clone() }, keys).await?;
            let answer = found.answer(keys);
            self.answers.insert(call, answer);
            self.depth -= 1;
            Ok(answer)
        }
        .boxed()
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
