//! The entries of one command in the memo table: looking them up, and recording them.
//!
//! A *state* is the hash of a key, a list of inputs, and their fingerprints in this workspace.
//! Under a state stand the answer, the verdict for `evalmesh ran`, and markers of failures.
//!
//! There are two keys. The shared one is the same in every checkout. Answers that are in doubt, or
//! that need what the command left in caches, stand under a key that only this folder has.

mod before;
mod bucket;
mod conflicts;
mod flaky_parts;
mod forget;
mod markers;
mod outputs;
mod passes;
mod piped;
mod replace;
mod trace;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

pub(crate) use self::before::Before;
use self::bucket::BucketIndex;
pub(crate) use self::forget::forget_parts;
use self::markers::FAILED_ONCE;
use self::outputs::Outputs;
use super::download::Downloads;
use super::failures::{self, Fingerprints};
use super::verdict::{self, Verdict};
use super::view::View;
use crate::client::Host;
use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::key::question::Question;
use crate::commands::key::streams::Streams;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::{Answer, Manifest, input_of_failures};
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::{ContentId, Digest};
use crate::memo::entry::{self, Entry, Key};
use crate::memo::lists::Lists;
use crate::memo::refuted::{Refuted, Start, UsedPart};
use crate::memo::state::BaseDirs;
use crate::node::ArgumentCopies;
use crate::node::trust::PartAnswer;
use crate::record::{Evaluated, Record};
use crate::reply::{Reply, Status};

/// The kind of the records of answers.
const ANSWER_KIND: &str = "command";
/// The kind of the entry that leads from a key to its newest answer, to explain misses.
const NEWEST_KIND: &str = "command-newest";
/// Limit on the lists of one key whose inputs a lookup fingerprints.
const MAX_LISTS_TRIED: usize = 16;
/// How many files describe a list.
const WITNESS_COUNT: usize = 4;

/// Which of the two keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Scope {
    Shared,
    Folder,
}

/// A list of inputs under one of the keys.
pub(crate) type ListId = (Scope, Digest);

/// The state of one list of inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) scope: Scope,
    digest: Digest,
    is_of_failure: bool,
}

impl State {
    fn new<'a>(
        scope: Scope,
        key: Digest,
        inputs: impl Iterator<Item = (&'a Input, Digest)> + Clone,
    ) -> Self {
        let only_failures = input_of_failures();
        let is_of_failure = inputs.clone().any(|(input, _)| *input == only_failures);
        Self { scope, digest: state_of(key, inputs), is_of_failure }
    }
}

/// The recorded answer that an embedded command or a part has replayed or committed.
pub(crate) struct Used {
    pub(crate) id: ContentId,
    pub(crate) reply: Reply,
    pub(crate) list: ListId,
    pub(crate) inputs: Inputs,
}

/// One command's view of the memo table.
pub(crate) struct Cache<'a> {
    pub(crate) host: &'a Host,
    pub(crate) question: &'a Question,
    /// Set if the question is asked on behalf of an agent's shell.
    pub(super) view: Option<&'a View>,
    /// The shared key, and that of this folder.
    keys: [Digest; 2],
    /// The lists that the present lookup has not tried yet.
    untried: VecDeque<ListId>,
    /// Whether those of failures are still to be added. Their holder may be away, and a pass must
    /// not wait for it.
    lacks_lists_of_failures: bool,
    /// What a run after it knows.
    start: Start,
    /// The states that it has found so far. They are those from before the command's run.
    pub(crate) states: Vec<State>,
    /// The fingerprints that it has taken. Lists overlap for the most part.
    pub(crate) fingerprints: Fingerprints,
    outputs: Outputs,
    looked_up_at: SystemTime,
    /// How long the command took when the newest of its lists was recorded.
    pub(crate) took_before: Option<Duration>,
    /// The list of the latest state.
    latest: Option<(ListId, Vec<Input>)>,
    /// The answer that was found or committed last, if the command is embedded or a part.
    pub(crate) used: Option<Used>,
    /// The id and origin of the answer that was found or committed last.
    pub(crate) answer: Option<(ContentId, Origin)>,
    /// The same answer, if the command is a part.
    pub(crate) part: Option<UsedPart>,
    /// Why the newest answer that the lookup found was not replayed.
    pub(crate) declined: Option<Unreplayable>,
    /// The refutations that apply to the present lookup.
    refuted: Refuted,
    /// Whether the command runs without a lookup, so that it may have an answer to compare with.
    pub(crate) is_verifying: bool,
    /// The files that the committed run has written with other contents than an earlier one.
    pub(crate) differing_files: BTreeSet<PathBuf>,
    /// Why the node has not taken the statement that the run has failed.
    pub(crate) unsaved_failure: std::sync::OnceLock<String>,
    /// Where the command line is kept for the records of answers.
    pub(crate) copies: ArgumentCopies,
    pub(crate) downloads: Downloads,
    bucket: BucketIndex,
    /// The states that the commit has added, with their lists.
    added: Vec<(State, Digest)>,
}

impl<'a> Cache<'a> {
    pub(crate) fn new(host: &'a Host, question: &'a Question) -> Self {
        let key = question.key();
        Self {
            host,
            question,
            view: None,
            keys: [key, folder_key(key, &question.dirs)],
            untried: VecDeque::new(),
            lacks_lists_of_failures: false,
            start: Start::default(),
            states: Vec::new(),
            fingerprints: HashMap::default(),
            outputs: Outputs::default(),
            looked_up_at: SystemTime::UNIX_EPOCH,
            took_before: None,
            part: None,
            latest: None,
            used: None,
            answer: None,
            declined: None,
            refuted: Refuted::default(),
            is_verifying: false,
            differing_files: BTreeSet::new(),
            unsaved_failure: std::sync::OnceLock::new(),
            copies: host.argument_copies(),
            downloads: Downloads::default(),
            bucket: BucketIndex::NoBucket,
            added: Vec::new(),
        }
    }

    /// Begins a lookup that sees the entries of this node, its peers and its bucket.
    pub(crate) async fn begin(&mut self) -> Result<(), EvalError> {
        self.catch_up().await?;
        self.load_bucket_index().await?;
        self.start_over(None).await
    }

    /// Begins a lookup that turns to the bucket only when [`Self::next_answer`] finds no more.
    /// `first` is tried before the lists that the keys lead to.
    pub(crate) async fn begin_nearby(&mut self, first: Option<ListId>) -> Result<(), EvalError> {
        self.catch_up().await?;
        self.start_over(first).await
    }

    async fn start_over(&mut self, first: Option<ListId>) -> Result<(), EvalError> {
        (self.untried, self.states, self.fingerprints) = Default::default();
        self.looked_up_at = crate::commands::wall_clock();
        self.untried.extend(first);
        self.queue_lists(false).await?;
        self.load_refutations().await
    }

    /// Adds the lists of passes or of failures to those that are to be tried.
    async fn queue_lists(&mut self, of_failures: bool) -> Result<(), EvalError> {
        self.lacks_lists_of_failures = !of_failures && !self.question.is_compiler();
        let in_folder = self.question.part.is_none().then_some(Scope::Folder);
        let labels = self.lists(Scope::Shared).labels().await?;
        for scope in [Scope::Shared].into_iter().chain(in_folder) {
            // Asking all peers for an index that few commands have would wait for a silent one.
            let is_likely = scope == Scope::Shared && !of_failures;
            for mut summaries in
                self.lists(scope).summaries(&labels, of_failures, is_likely).await?
            {
                let dirs = &self.question.dirs;
                let exists = |name: &Vec<u8>| dirs.path(name).symlink_metadata().is_ok();
                summaries.retain(|summary| summary.witnesses.iter().all(exists));
                self.took_before = self.took_before.or(summaries.first().map(|it| it.took));
                for summary in summaries.iter().take(MAX_LISTS_TRIED) {
                    self.outputs.note_summary((scope, summary.list), &summary.made);
                    if !self.untried.contains(&(scope, summary.list)) {
                        self.untried.push_back((scope, summary.list));
                    }
                }
            }
        }
        Ok(())
    }

    /// The state of the next list, newest first.
    pub(crate) async fn next_state(&mut self) -> Result<Option<State>, EvalError> {
        loop {
            if self.untried.is_empty() && self.lacks_lists_of_failures {
                Box::pin(self.queue_lists(true)).await?;
            }
            let Some(list) = self.untried.pop_front() else { return Ok(None) };
            if let Some((state, inputs)) = self.state_of_list(list).await? {
                // The first list may be that of a failure, and so come twice.
                if self.states.contains(&state) {
                    continue;
                }
                self.states.push(state);
                self.latest = Some((list, inputs));
                return Ok(Some(state));
            }
        }
    }

    /// `None` if the list is lost.
    async fn state_of_list(
        &mut self,
        (scope, list): ListId,
    ) -> Result<Option<(State, Vec<Input>)>, EvalError> {
        let Some(inputs) = self.lists(scope).get::<Input>(list).await? else { return Ok(None) };
        self.outputs.note_list((scope, list), &inputs);
        let (key, dirs) = (self.key(scope), &self.question.dirs);
        let new: Vec<_> = inputs.iter().filter(|it| !self.fingerprints.contains_key(it)).collect();
        for (input, fingerprint) in new.iter().zip(input::fingerprints(&new, dirs)) {
            let own = match self.view {
                Some(view) => view.fingerprint(input, self.question),
                None => input.fingerprint_in_part(self.question),
            };
            let own = own.or_else(|| self.outputs.fingerprint(input));
            self.fingerprints.insert((*input).clone(), own.unwrap_or(fingerprint));
        }
        let fingerprinted = inputs.iter().map(|input| (input, self.fingerprints[input]));
        let state = State::new(scope, key, fingerprinted);
        tracing::trace!(?scope, %list, inputs = inputs.len(), "fingerprinted a list");
        Ok(Some((state, inputs)))
    }

    /// The next recorded answer that holds for the inputs as they are.
    pub(crate) async fn next_answer(&mut self) -> Result<Option<(ContentId, Reply)>, EvalError> {
        loop {
            let found = self.next_known_answer().await?;
            // Failures are told to all, but a pass that contradicts one must be looked for.
            let has_passed = found.as_ref().is_some_and(|(_, reply)| reply.status.is_ok());
            if has_passed || !self.load_bucket_index().await? {
                return Ok(found);
            }
            (self.answer, self.used, self.part) = Default::default();
            Box::pin(self.start_over(None)).await?;
        }
    }

    async fn next_known_answer(&mut self) -> Result<Option<(ContentId, Reply)>, EvalError> {
        if self.is_flaky() {
            return Ok(None);
        }
        while let Some(state) = self.next_state().await? {
            let found = self.answer_in(state).await?;
            if let Some((entry, crate::eval::Answer { reply, origin, .. })) = found {
                let (start, parts) = Manifest::start_and_parts_of(&reply);
                if !self.holds(entry.id, reply.status.is_ok(), &start, &parts).await? {
                    continue;
                }
                if self.question.part.is_some() {
                    let record = self.host.record_with(entry.id, reply.answer()).await?;
                    let Some(record) = record else { continue };
                    self.part = Some(self.as_replayed_part(state, &reply, &record, start).await?);
                }
                self.answer = Some((entry.id, origin));
                let is_from_bucket =
                    self.bucket == BucketIndex::Loaded && matches!(origin, Origin::Peer(_));
                if let Some(((_, list), _)) = self.latest.as_ref().filter(|_| !is_from_bucket) {
                    self.offer_to_bucket(state, *list, false).await;
                }
                if let Some((list, inputs)) = self.latest.take()
                    && (self.question.embedding.is_some() || self.question.part.is_some())
                {
                    let known = |input: Input| (input.clone(), self.fingerprints[&input]);
                    let inputs = inputs.into_iter().map(known).collect_large_map();
                    self.used = Some(Used { id: entry.id, reply: reply.clone(), list, inputs });
                }
                return Ok(Some((entry.id, reply)));
            }
        }
        Ok(None)
    }

    /// Finds the states of all lists that were not tried yet.
    pub(crate) async fn find_all_states(&mut self) -> Result<(), EvalError> {
        while self.next_state().await?.is_some() {}
        // After the run, only their dates could tell which of these came before it.
        self.start.learn(&failures::of_nested(self.host, self.fingerprints.keys()).await?);
        Ok(())
    }

    /// Whether the command has failed with the inputs as they are.
    pub(crate) async fn has_failed_once(&mut self) -> Result<bool, EvalError> {
        self.find_all_states().await?;
        for state in self.states.iter().filter(|state| state.is_of_failure) {
            if self.entry(FAILED_ONCE, *state)?.get().await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records the answer of a run, unless `conflicts` objects.
    pub(crate) async fn commit(&mut self, answer: Answer) -> Result<ListId, Unrecordable> {
        let is_signed = answer.reply.status.is_ok() && !self.question.is_compiler();
        let inputs = is_signed.then(|| answer.inputs.clone());
        let committed = self.record(answer).await;
        if is_signed {
            if committed.is_err() && self.answer.is_none() {
                Box::pin(self.replace_earlier(None)).await?;
            }
            Box::pin(self.announce_pass(inputs.as_ref().filter(|_| committed.is_ok()))).await?;
        }
        // A first failure is not cached, but leaves a marker.
        for (state, list) in std::mem::take(&mut self.added) {
            self.offer_to_bucket(state, list, true).await;
        }
        committed
    }

    async fn record(&mut self, answer: Answer) -> Result<ListId, Unrecordable> {
        let Answer { mut reply, inputs, for_replay, doubt, unfit, .. } = answer;
        self.complete_start(&inputs, !reply.status.is_ok(), doubt.is_some()).await?;
        Manifest::set_start(&mut reply, self.start.clone());
        if !self.question.is_compiler()
            && !self.host.accepts_all(&Manifest::parts_of(&reply)).await?
        {
            return Err(Unrecordable::ForeignFiles);
        }
        if self.has_read_an_edit(&inputs, reply.status.is_ok()) {
            self.states.clear();
        }
        let needs_folder = doubt.is_some() || for_replay.keys().any(|it| it.kind == Kind::Stamp);
        let scope_of = |is_local: bool| if is_local { Scope::Folder } else { Scope::Shared };
        let mut all_inputs = inputs.clone();
        all_inputs.extend(for_replay);
        let took = reply.facts.duration;
        let has_failed = !reply.status.is_ok();
        // The exit status holds in every checkout, even if the files are valid only in this one.
        let is_part = self.question.part.is_some();
        let is_same = doubt.is_some() || is_part && !has_failed || all_inputs.len() == inputs.len();
        let add_lists = async {
            let of_verdict = if is_same {
                None
            } else {
                Some(self.add(Scope::Shared, &inputs, took, has_failed).await?)
            };
            Ok::<_, Unrecordable>((
                of_verdict,
                self.add(scope_of(needs_folder), &all_inputs, took, has_failed).await?,
            ))
        };
        let (of_verdict, (state, list)) = match (add_lists.await, reply.status) {
            (Ok(added), _) => added,
            // A refutation needs no space on the disk.
            (Err(reason), Status::Exit(code)) if doubt.is_none() => {
                self.note_unrecorded(code, &reason, Some(&inputs)).await?;
                return Err(reason);
            }
            (Err(reason), _) => return Err(reason),
        };
        self.added = of_verdict.into_iter().chain([(state, list)]).collect();
        let own: Vec<_> = self.added.iter().map(|(state, _)| *state).collect();
        if unfit == Some(Unrecordable::FlakyPart) {
            let parts = Manifest::parts_of(&reply).into_iter().filter_map(|it| it.subject);
            // On a full disk, the run must still refute what it contradicts.
            let _ = Box::pin(self.note_flaky_parts(own.first().copied(), parts.collect())).await;
        }
        let admitted = self.admit(&own, doubt.is_some(), &reply, &inputs).await;
        if is_part {
            self.part = Some(self.as_part(state, &reply)?);
        }
        match (admitted, unfit) {
            (Ok(()) | Err(Unrecordable::FirstFailure), Some(reason)) => return Err(reason),
            (admitted, _) => admitted?,
        }
        let traced = self.traced(reply.clone(), &all_inputs);
        let (entry, recorded) = self.put_answer(state, traced).await?;
        let list = (state.scope, list);
        if self.question.is_compiler() {
            return Ok(list);
        }
        let verdict = Verdict::new(self.question, &reply, entry.id, recorded, doubt);
        let mut verdict = entry::encode(&verdict);
        // A record has a label only if the node had it when the run began.
        verdict.facts.duration = took;
        let (verdict_state, verdict_inputs) =
            of_verdict.map_or((state, &all_inputs), |it| (it.0, &inputs));
        let [exact, latest] = self.verdicts(verdict_state)?;
        if is_part {
            exact.put(verdict).await?;
            return Ok(list);
        }
        let newest = self.host.entry(NEWEST_KIND, self.key(Scope::Shared))?;
        tokio::try_join!(
            newest.put(entry::encode(&(self.entry_key(state), crate::node::unix_micros()))),
            exact.put_as_latest(self.traced(verdict.clone(), verdict_inputs)),
            latest.put(verdict),
            Box::pin(self.offer_to_terminals(state, &inputs))
        )?;
        self.copy_line(&[&entry, &exact]);
        if self.question.embedding.is_some() {
            self.used = Some(Used { id: entry.id, reply, list, inputs: all_inputs });
        }
        Ok(list)
    }

    /// Records an answer that was admitted.
    async fn put_answer(
        &mut self,
        state: State,
        answer: Evaluated,
    ) -> Result<(Entry<'a>, Option<PartAnswer>), EvalError> {
        let has_passed = answer.reply.status.is_ok();
        Box::pin(self.replace_earlier(Some(state))).await?;
        let entry = self.entry(ANSWER_KIND, state)?;
        entry.put(answer).await?;
        self.answer = Some((entry.id, Origin::Computed));
        let recorded = self.host.record_of(entry.id).await?.as_ref().and_then(PartAnswer::of);
        if let Some(part) = self.part.as_mut().filter(|_| has_passed) {
            part.answer = recorded;
        }
        Ok((entry, recorded))
    }

    /// Fetches the record of the newest answer, if that is on another node.
    pub(crate) async fn fetch_newest(&self) -> Result<Option<Record>, EvalError> {
        let Some(entry) = self.newest().await? else { return Ok(None) };
        // This also waits for the record of an answer that has come from a peer.
        entry.get_fresh().await?;
        self.host.record_of(entry.id).await
    }

    /// The entry of the answer that was recorded last, on any node.
    pub(crate) async fn newest(&self) -> Result<Option<Entry<'a>>, EvalError> {
        let newest = self.host.entry(NEWEST_KIND, self.key(Scope::Shared))?.get().await?;
        let newest = newest.as_ref().and_then(entry::decode::<(Digest, u64)>);
        newest.map(|(key, _)| self.host.entry(ANSWER_KIND, key)).transpose()
    }

    /// The verdict of the last run with the same variables, and that of the last run with any.
    pub(crate) fn verdicts(&self, state: State) -> Result<[Entry<'a>; 2], EvalError> {
        let key = || Key::new("verdict").and(self.refuted.renew(state.digest));
        let exact = key().and(self.question.variables.digest());
        Ok([
            self.host.entry(verdict::KIND, exact.finish())?,
            self.host.entry(verdict::KIND, key().finish())?,
        ])
    }

    pub(crate) fn key(&self, scope: Scope) -> Digest {
        self.keys[usize::from(scope == Scope::Folder)]
    }

    /// Makes a key lead to these inputs. Returns their state, and the hash of their list.
    async fn add(
        &self,
        scope: Scope,
        inputs: &Inputs,
        took: Duration,
        has_failed: bool,
    ) -> Result<(State, Digest), EvalError> {
        let list: Vec<_> = inputs.keys().collect();
        let is_own_file = |input: &&&Input| {
            input.kind == Kind::State
                && !matches!(input.name.first(), None | Some(b'/' | b'~' | b'.'))
        };
        let files: Vec<_> = list.iter().filter(is_own_file).map(|it| it.name.to_vec()).collect();
        let step = files.len().div_ceil(WITNESS_COUNT).max(1);
        let witnesses = files.into_iter().rev().step_by(step).collect();
        let made = self.positions_of_outputs(&list);
        let list = self.lists(scope).add(&list, witnesses, made, took, has_failed).await?;
        let fingerprinted = inputs.iter().map(|(input, it)| (input, *it));
        Ok((State::new(scope, self.key(scope), fingerprinted), list))
    }

    fn entry(&self, kind: &str, state: State) -> Result<Entry<'a>, EvalError> {
        self.host.entry(kind, self.entry_key(state))
    }

    fn entry_key(&self, state: State) -> Digest {
        self.entry_key_with(state, self.question.streams)
    }

    fn entry_key_with(&self, state: State, streams: Streams) -> Digest {
        let state = self.refuted.renew(state.digest);
        Key::new("answer").and(state).and(self.question.surroundings_with(streams)).finish()
    }

    fn lists(&self, scope: Scope) -> Lists {
        Lists::new(self.host, self.key(scope))
    }

    /// Keeps a redacted copy of the command line on this machine, until these entries are
    /// retracted.
    fn copy_line(&self, entries: &[&Entry<'_>]) {
        let line = self.host.redact(&self.question.line());
        for entry in entries {
            self.copies.add(&entry.request.kind(), entry.id, &line);
        }
    }
}

/// The key for answers that hold only in this workspace of this machine.
pub(crate) fn folder_key(shared: Digest, dirs: &BaseDirs) -> Digest {
    let machine = input::machine_property(input::HOST_NAME, dirs);
    let key = Key::new("folder").and(shared).with(machine);
    key.with(dirs.workspace.as_os_str().as_encoded_bytes()).finish()
}

/// Hashes a key with the kind, name and fingerprint of each input.
pub(crate) fn state_of<'a>(
    key: Digest,
    inputs: impl Iterator<Item = (&'a Input, Digest)>,
) -> Digest {
    let mut state = Key::new("state").and(key);
    for (input, fingerprint) in inputs {
        state.add([input.kind as u8]);
        state.add(&input.name);
        state.add(fingerprint.as_bytes());
    }
    state.finish()
}

impl From<EvalError> for Unrecordable {
    fn from(error: EvalError) -> Self {
        Self::Node(error.to_string())
    }
}
