//! Retracts recorded answers, so that they are no longer served, and lists recorded answers.
//!
//! A *question* is a request to run a program, and an *answer* is its result. A *record* is the
//! stored description of an answer; `record.request` is the id of its question.
//!
//! `evalmesh forget` selects answers by their question, by a file that they read, or by an answer
//! that they were derived from. The cassette, the node's store of answers, does the search.
//!
//! Tools (cached functions that read files) need care. The record under the id of a tool call only
//! lists which files the tool reads. Each actual result has its own id, which also covers the
//! contents of these files. So one call can have many results, and forgetting its id retracts all
//! that this node holds. Others are reached by a *cutoff*; see `cassette::cutoffs`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::Node;
use super::driver::Event;
use super::records::ledger_error;
use crate::cassette::cutoffs::Group;
use crate::cassette::{Cassette, CassetteError, Selection};
use crate::error::EvalError;
use crate::fabric::{ExtendedInput, Input};
use crate::id::{ContentId, Digest, NodeId};
use crate::message::{Retraction, StoredRetractions};
use crate::record::{Record, RouteStep, Trace};
use crate::request::{Class, Name};

/// Retractions that are written together.
const RETRACTION_BATCH: usize = 4096;

/// Which answers to retract.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Forget {
    /// The answer to this question.
    Answer(ContentId),
    /// All answers that were derived from the answer to this question, directly or indirectly.
    Dependants(ContentId),
    /// The answer to this question, and all that were derived from it.
    AnswerAndDependants(ContentId),
    /// All answers for which a tool looked at this path. See [`Forget::path`].
    Read(String),
}

/// Some results of a tool's call, under whichever keys they are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallResults {
    /// The first question of the call.
    pub(crate) call: ContentId,
    /// Each is a [`Trace::inputs_digest`].
    pub(crate) inputs: BTreeSet<Digest>,
    /// Whether a refresh has replaced them, without being recorded.
    pub(crate) are_replaced: bool,
    /// Where a lookup leads for these inputs. The results off this route are included.
    pub(crate) route: Vec<RouteStep>,
    /// Limits them to the runs that had begun by this time, in microseconds since 1970.
    pub(crate) until: Option<u64>,
}

impl CallResults {
    /// Among [`Self::inputs`], this stands for any.
    pub(crate) const ALL_INPUTS: Digest = Group::ALL_INPUTS;

    pub(crate) fn forgotten(call: ContentId, inputs: BTreeSet<Digest>) -> Self {
        Self { call, inputs, are_replaced: false, route: Vec::new(), until: None }
    }

    pub(crate) fn replaced(call: ContentId, inputs: BTreeSet<Digest>) -> Self {
        Self { are_replaced: true, ..Self::forgotten(call, inputs) }
    }
}

/// An answer: the id of its question, and its own digest.
type AnswerKey = (ContentId, Digest);

fn answer_key(record: &Record) -> AnswerKey {
    (record.request, record.answer())
}

impl Forget {
    /// The selected answers that are not retracted yet.
    fn find(&self, cassette: &Cassette) -> Result<BTreeSet<AnswerKey>, CassetteError> {
        let mut found = match self {
            Self::Answer(id) => answers_to(cassette, *id)?,
            Self::Dependants(id) => dependants_of(cassette, *id)?,
            Self::AnswerAndDependants(id) => {
                let mut found = dependants_of(cassette, *id)?;
                found.extend(answers_to(cassette, *id)?);
                found
            }
            Self::Read(path) => {
                let records = cassette.select(&Selection::Read(path.clone()), usize::MAX)?;
                records.iter().map(answer_key).collect()
            }
        };
        found.retain(|(id, answer)| {
            !cassette.is_retracted(*id, *answer) && !cassette.is_answer_withdrawn(*id, *answer)
        });
        Ok(found)
    }
}

/// All results of the tool call `id`. Empty if `id` is not a tool call.
fn tool_results(cassette: &Cassette, id: ContentId) -> Result<Vec<Record>, CassetteError> {
    cassette.select(&Selection::Of(id), usize::MAX)
}

/// The answers to a question. For a tool call these are its results, not its list of files.
fn answers_to(cassette: &Cassette, id: ContentId) -> Result<BTreeSet<AnswerKey>, CassetteError> {
    let results = tool_results(cassette, id)?;
    if results.is_empty() {
        return Ok(cassette.answers(id)?.into_iter().map(|answer| (id, answer)).collect());
    }
    Ok(results.iter().map(answer_key).collect())
}

/// The answers to other questions that were derived, directly or indirectly, from those to `id`.
fn dependants_of(cassette: &Cassette, id: ContentId) -> Result<BTreeSet<AnswerKey>, CassetteError> {
    let mut sources = BTreeSet::from([id]);
    sources.extend(tool_results(cassette, id)?.iter().map(|record| record.request));
    let mut stack: Vec<_> = sources.iter().copied().collect();
    let (mut visited, mut found) = (sources.clone(), BTreeSet::new());
    while let Some(id) = stack.pop() {
        // The records that used an answer to `id` as an input.
        for record in cassette.select(&Selection::From(id), usize::MAX)? {
            // An answer may depend on an earlier answer to its own question.
            if !sources.contains(&record.request) {
                found.insert(answer_key(&record));
            }
            if visited.insert(record.request) {
                stack.push(record.request);
            }
        }
    }
    Ok(found)
}

/// The result of a refresh, and what it replaces under other keys.
struct Replacement {
    new: Record,
    /// The results of the same call that this node held before, unless they are for other inputs.
    old: Vec<Record>,
}

impl Replacement {
    /// For the answer to `id` that `me` has recorded last, which has an earlier date than others if
    /// it was overtaken. `None` if that is no result of a tool.
    fn find(cassette: &Cassette, me: NodeId, id: ContentId) -> Result<Option<Self>, CassetteError> {
        let Some(new) = cassette.last_record(id, |it| it.producer == me)? else {
            return Ok(None);
        };
        let Some(trace) = &new.trace else { return Ok(None) };
        let Some(call) = trace.call() else { return Ok(None) };
        if call == id {
            // It has no other keys. But an earlier run may be under way on a member that is away.
            return Ok(Some(Self { new, old: Vec::new() }));
        }
        let is_replaced = |old: &Record| {
            old.request != id
                && old.trace.as_ref().is_some_and(|it| !it.contradicts(trace))
                && !cassette.is_retracted(old.request, old.answer())
                && !cassette.is_withdrawn(old)
        };
        let all = tool_results(cassette, call)?.into_iter();
        let old = if cassette.is_withdrawn(&new) {
            // The others may include the refresh that has overtaken it.
            all.filter(|it| it.observed_at < new.began_at()).filter(is_replaced).collect()
        } else {
            all.skip_while(|it| *it != new).filter(is_replaced).collect()
        };
        Ok(Some(Self { new, old }))
    }

    /// What to cut off. A tool that is not deterministic may have read other inputs before.
    fn groups(&self) -> impl Iterator<Item = (Group<'_>, u64)> {
        // Only what an old one has read. Its key may be that of another worktree's later result.
        let old = self.old.iter().filter_map(|it| Group::replaced_by(it.trace.as_ref()?).next());
        let new = self.new.trace.iter().flat_map(Group::replaced_by);
        old.chain(new).map(|group| (group, self.until())).chain(self.off_route())
    }

    fn off_route(&self) -> impl Iterator<Item = (Group<'_>, u64)> {
        Group::off_route_of(&self.new).map(|group| (group, self.until()))
    }

    fn same_question(&self) -> Option<(Group<'_>, u64)> {
        let step = RouteStep::taken_by_none(self.new.request);
        Some((Group::OffRoute(self.new.trace.as_ref()?.call()?, step), self.until()))
    }

    /// A cutoff also covers the runs that are under way at its time. An observation that has begun
    /// after the refresh may have seen a newer state, so it must stay.
    fn until(&self) -> u64 {
        let before_end = self.new.observed_at.saturating_sub(1);
        if self.new.class == Class::Observed {
            self.new.began_at().min(before_end)
        } else {
            before_end
        }
    }

    /// Those that a cutoff misses: they were made meanwhile, or their producer's clock was ahead.
    fn after_cutoff(&self) -> impl Iterator<Item = AnswerKey> {
        self.old.iter().filter(|it| it.observed_at > self.until()).map(answer_key)
    }
}

impl Node {
    /// Retracts answers that this node holds: they are not served until they are computed again.
    /// Returns their questions.
    ///
    /// That holds in the whole fleet, also for nodes that are absent now, if this node produced the
    /// answer or is an administrator. Otherwise it holds on this node only.
    /// On the same terms, [`Forget::Read`] also reaches answers that this node does not hold.
    pub async fn forget(&self, what: Forget) -> Result<Vec<ContentId>, EvalError> {
        let ids = self.retract_selected(what.clone(), self.is_in_fleet()).await?;
        if let Forget::Read(path) = what {
            // Also without a fleet, for the runs that are under way.
            let now = self.unix_micros();
            self.issue_retractions(move |node| {
                let groups = [(Group::Path(&path), now)];
                Ok(node.cassette().sign_cutoffs(&node.inner.identity, groups))
            })
            .await?;
        }
        Ok(ids)
    }

    /// Retracts results of a tool's call, wherever they are, on the terms of [`Self::forget`].
    /// Returns the questions of those that this node holds.
    pub(crate) async fn forget_results(
        &self,
        CallResults { call, inputs, are_replaced, route, until }: CallResults,
    ) -> Result<Vec<ContentId>, EvalError> {
        self.inner.unwritten.until_written().await;
        let (cassette, wanted) = (self.cassette().clone(), inputs.clone());
        let find = move || {
            let mut held = tool_results(&cassette, call).map_err(ledger_error)?;
            held.retain(|record| {
                record.trace.iter().flat_map(Trace::digests).any(|it| wanted.contains(&it))
                    && until.is_none()
            });
            let is_valid = |it: &&Record| {
                !cassette.is_retracted(it.request, it.answer()) && !cassette.is_withdrawn(it)
            };
            Ok((held.iter().filter(is_valid).map(answer_key).collect(), held))
        };
        let (valid, mut held) = self.run_blocking(find).await?;
        // These are named, for older nodes and because their dates may be in the future.
        let ids = self.retract_all(valid, self.is_in_fleet()).await?;
        // The cutoffs are needed without a fleet too, for the runs that are under way.
        // What its own observations have replaced must not come back, whoever has made it.
        held.retain(|it| are_replaced || (it.producer == self.id() && it.class == Class::Observed));
        let mut groups = Vec::new();
        for record in &held {
            // Its key may be that of another worktree.
            let digests = record.trace.iter().flat_map(Trace::digests);
            let current = digests.filter(|it| inputs.contains(it));
            groups.extend(current.map(|it| (Group::Replaced(call, it), record.observed_at)));
        }
        let now = until.unwrap_or_else(|| self.unix_micros());
        // The lists that lead to a result may expire before it does, and come back later.
        if self.fleet_uses_bucket() {
            groups.push((Group::Forgotten(call, Group::ALL_INPUTS), now));
        }
        // These add up, so they are not made for each call of a tool that always refreshes.
        if !are_replaced && !inputs.contains(&Group::ALL_INPUTS) {
            groups.push((Group::UnderWay(call, now), now));
        }
        groups.extend(route.into_iter().map(|step| (Group::OffRoute(call, step), now)));
        for digest in inputs {
            groups.push((Group::Forgotten(call, digest), now));
            if are_replaced {
                groups.push((Group::Replaced(call, digest), now));
            }
        }
        self.issue_retractions(|node| {
            Ok(node.cassette().sign_cutoffs(&node.inner.identity, groups))
        })
        .await?;
        Ok(ids)
    }

    /// Withdraws the observations of a question before this node's latest one, and those that
    /// another list of inputs could put in its place.
    pub(crate) async fn withdraw_expired(&self, id: ContentId) -> Result<(), EvalError> {
        // Also without a fleet, or they would be used again once the latest is retracted.
        self.issue_retractions(move |node| {
            let (cassette, signer) = (node.cassette(), &node.inner.identity);
            let new = cassette.latest_record(id, |it| it.producer == node.id())?;
            let replacement = new.map(|new| Replacement { new, old: Vec::new() });
            // The question of a local one must not be named, so a cutoff stands for it.
            let local = replacement.iter().filter(|it| it.new.stays_local());
            let groups = replacement.iter().flat_map(Replacement::off_route);
            let groups = groups.chain(local.filter_map(Replacement::same_question));
            let mut retractions = cassette.sign_cutoffs(signer, groups);
            retractions.extend(cassette.sign_replacement(signer, id)?);
            Ok(retractions)
        })
        .await
    }

    /// Withdraws all observations of these questions so far, for those who accept this node. They
    /// belong together, so the dates of the ones that it holds stand for those of the others.
    pub(super) async fn replace(&self, ids: Vec<ContentId>) -> Result<(), EvalError> {
        self.inner.unwritten.until_written().await;
        let (cassette, wanted) = (self.cassette().clone(), ids.clone());
        let find = move || {
            let mut held = Vec::new();
            for id in wanted {
                held.extend(cassette.standing_records_of(id).map_err(ledger_error)?);
            }
            Ok(held)
        };
        let held = self.run_blocking(find).await?;
        if !self.is_in_fleet() || held.iter().any(Record::stays_local) {
            return self.retract_answers(held.iter().map(answer_key).collect(), false).await;
        }
        let until = held.iter().map(|it| it.observed_at).fold(self.unix_micros(), u64::max);
        self.issue_retractions(move |node| {
            let signer = &node.inner.identity;
            let sign = |id| Retraction::sign(signer, (id, Retraction::NO_ANSWER), until, false);
            Ok(ids.into_iter().map(sign).collect())
        })
        .await
    }

    /// Withdraws the observations of a question so far, none of which any node holds. What rests
    /// on an evicted answer, such as a command's verdict, may outlast it.
    pub(super) async fn withdraw_unheld(&self, id: ContentId) -> Result<(), EvalError> {
        let now = self.unix_micros();
        self.issue_retractions(move |node| {
            let trust = node.cassette().trust();
            let of_anybody = trust.is_some_and(|it| it.members.is_administrator(it.me));
            let answer = (id, Retraction::NO_ANSWER);
            Ok(vec![Retraction::sign(&node.inner.identity, answer, now, of_anybody)])
        })
        .await
    }

    /// Like [`Self::forget`], for a value that is routinely replaced by a newer one. Only connected
    /// peers are told, so that the fleet need not store the retraction for ever.
    #[cfg(feature = "build-cache")]
    pub(crate) async fn supersede(&self, id: ContentId) -> Result<Vec<ContentId>, EvalError> {
        self.retract_selected(Forget::Answer(id), false).await
    }

    /// Withdraws what this node's latest answer to a question has replaced: earlier observations
    /// of that question, and earlier results of the same call under any other key.
    pub(crate) async fn withdraw_replaced(&self, id: ContentId) -> Result<(), EvalError> {
        let (cassette, me) = (self.cassette().clone(), self.id());
        let find = move || Replacement::find(&cassette, me, id).map_err(ledger_error);
        let replacement = self.run_blocking(find).await?;
        let named: BTreeSet<_> = if self.is_in_fleet() {
            replacement.iter().flat_map(Replacement::after_cutoff).collect()
        } else {
            replacement.iter().flat_map(|it| &it.old).map(answer_key).collect()
        };
        self.issue_retractions(move |node| {
            let (cassette, signer) = (node.cassette(), &node.inner.identity);
            let groups = replacement.iter().flat_map(Replacement::groups);
            let mut retractions = cassette.sign_cutoffs(signer, groups);
            retractions.extend(cassette.sign_replacement(signer, id)?);
            Ok(retractions)
        })
        .await?;
        if !named.is_empty() {
            self.retract_all(named, self.is_in_fleet()).await?;
        }
        Ok(())
    }

    /// Stores and spreads the retractions that `sign` makes.
    async fn issue_retractions(
        &self,
        sign: impl FnOnce(&Self) -> Result<Vec<Retraction>, CassetteError> + Send + 'static,
    ) -> Result<(), EvalError> {
        let node = self.clone();
        let sign = move || Ok(node.store_own_retractions(sign(&node).map_err(ledger_error)?));
        let (stored, saved) = self.run_blocking(sign).await?;
        self.spread(stored).await?;
        saved.map_err(ledger_error)
    }

    fn store_own_retractions(
        &self,
        mut new: Vec<Retraction>,
    ) -> (StoredRetractions, io::Result<()>) {
        if let Some(until) = new.iter().map(|it| it.until).max() {
            new.extend(self.cassette().sign_own_label(&self.inner.identity, until));
        }
        self.cassette().store_retractions(new)
    }

    pub(super) async fn spread(&self, retractions: StoredRetractions) -> Result<(), EvalError> {
        let event = Event::Extended(ExtendedInput::OwnRetractions(retractions));
        self.inner.events.send(event).await.map_err(|_| EvalError::Closed)?;
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            bucket.publish().await;
        }
        Ok(())
    }

    async fn retract_selected(
        &self,
        what: Forget,
        may_sign: bool,
    ) -> Result<Vec<ContentId>, EvalError> {
        self.inner.unwritten.until_written().await;
        let (cassette, copies) = (self.cassette().clone(), self.argument_copies());
        let find = move || {
            // The result of a tool with side effects is never found, but has a copy too.
            if let Forget::Answer(id) | Forget::AnswerAndDependants(id) = what {
                copies.remove(id);
            }
            what.find(&cassette).map_err(ledger_error)
        };
        self.retract_all(self.run_blocking(find).await?, may_sign).await
    }

    async fn retract_all(
        &self,
        found: BTreeSet<AnswerKey>,
        may_sign: bool,
    ) -> Result<Vec<ContentId>, EvalError> {
        let found = Vec::from_iter(found);
        let ids: Vec<_> = found.iter().map(|(id, _)| *id).collect();
        let node = self.clone();
        let erase = move || {
            let copies = node.argument_copies();
            for id in &ids {
                copies.remove(*id);
            }
            node.inner.activity.forget(&ids);
            Ok(ids)
        };
        let ids = self.run_blocking(erase).await?;
        self.retract_answers(found, may_sign).await?;
        Ok(ids)
    }

    /// The part of [`Self::retract_all`] that leaves command lines and their statistics alone.
    async fn retract_answers(
        &self,
        found: Vec<AnswerKey>,
        may_sign: bool,
    ) -> Result<(), EvalError> {
        // If this clock is ahead, members date their next answer just after the signed retraction.
        // That must also be after the one in the ledger.
        let now = self.unix_micros();
        let (signed, saved) = if may_sign {
            self.withdraw(found.clone(), now).await?
        } else {
            (BTreeSet::new(), Ok(()))
        };
        // Peers would apply the retraction of another producer's answer to an equal one that this
        // node computes next.
        let (cassette, me) = (self.cassette().clone(), self.id());
        let mut unsigned: Vec<_> =
            found.iter().copied().filter(|it| !signed.contains(it)).collect();
        let only_own = move || {
            unsigned.retain(|(id, answer)| cassette.has_answer_from(*id, *answer, me));
            Ok(unsigned)
        };
        let unsigned = self.run_blocking(only_own).await?;
        for batch in found.chunks(RETRACTION_BATCH) {
            try_join_all(batch.iter().map(|(id, answer)| self.retract_at(*id, *answer, now)))
                .await?;
        }
        if !unsigned.is_empty() {
            // The fabric, the node's protocol state machine, tells the peers.
            self.tell_fabric(Input::Retracted(unsigned)).await?;
        }
        saved.map_err(ledger_error)
    }

    /// Signs, stores and spreads the retractions of those answers for which this node may. Returns
    /// them, and whether they are on disk.
    async fn withdraw(
        &self,
        answers: Vec<AnswerKey>,
        now: u64,
    ) -> Result<(BTreeSet<AnswerKey>, io::Result<()>), EvalError> {
        let node = self.clone();
        let sign = move || {
            let (cassette, mut signed) = (node.cassette(), Vec::new());
            for answer in answers {
                let retraction = cassette.sign_retraction(&node.inner.identity, answer, now);
                signed.extend(retraction.map_err(ledger_error)?);
            }
            let answers: BTreeSet<_> = signed.iter().map(|it| (it.id, it.answer)).collect();
            Ok((answers, node.store_own_retractions(signed)))
        };
        let (signed, (stored, saved)) = self.run_blocking(sign).await?;
        self.spread(stored).await?;
        Ok((signed, saved))
    }

    /// Of these questions, those with an answer that is retracted here but not on other nodes.
    pub(crate) async fn retracted_here_only(
        &self,
        ids: Vec<ContentId>,
    ) -> Result<Vec<ContentId>, EvalError> {
        let cassette = self.cassette().clone();
        self.run_blocking(move || {
            let mut found = Vec::new();
            for id in ids {
                if cassette.is_retracted_here_only(id).map_err(ledger_error)? {
                    found.push(id);
                }
            }
            Ok(found)
        })
        .await
    }

    /// The newest records of a selection, at most `max`, without those whose answers were
    /// retracted.
    pub(crate) async fn select(
        &self,
        selection: Selection,
        max: usize,
    ) -> Result<Vec<Record>, EvalError> {
        let cassette = self.cassette().clone();
        self.run_blocking(move || {
            let mut records = cassette.select(&selection, max).map_err(ledger_error)?;
            records.retain(|record| {
                !cassette.is_retracted(record.request, record.answer())
                    && !cassette.is_withdrawn(record)
            });
            Ok(records)
        })
        .await
    }

    /// Counts the recorded answers by kind, which is for example the name of a tool. Only answers
    /// with a trace (a list of what was read) count. Reads all their records.
    pub async fn kinds(&self) -> Result<BTreeMap<Name, u64>, EvalError> {
        let cassette = self.cassette().clone();
        self.run_blocking(move || cassette.kinds().map_err(ledger_error)).await
    }
}
