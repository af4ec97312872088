//! *Parts*: programs within a command that are cached on their own, so that after an edit only what
//! the edit touched runs again. They are nested `evalmesh run`s, and the compilers, tests and build
//! scripts that profiles name, and `test_files`.
//!
//! A part's process is a [stand-in](stand_in()), which asks the observer what to do. On a miss it
//! runs the program, whose events go to a watcher of the part's own, and to those of the command
//! and of enclosing parts. On a hit these are told of the recorded inputs and outputs instead.
//!
//! Invariant: the command's inputs, outputs and origins are the same whether a part hits or runs.
//! A part is never keyed more loosely than the command would be. Only a part that succeeded, and
//! had no contact with the processes around it, is replayed.

mod choice;
mod events;
mod lookup;
mod message;
mod running;
mod shares;
mod stand_in;
mod store;
mod test_files;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use self::lookup::{Candidate, Found, Hit, Lookup, Pending, Settled};
pub(crate) use self::message::Terms;
use self::message::{Begin, End, Order};
use self::running::Running;
use self::shares::Shares;
pub(crate) use self::stand_in::{stand_in, stand_in_with_timeout};
pub(crate) use self::store::PartCache;
use self::store::{Ending, Failure, Store};
pub(crate) use self::test_files::FileTally;
use self::test_files::{Member, TestFiles};
use super::config::part::{PartKind, PartRule};
use super::key::input;
use super::key::question::Question;
use super::lookup::cache::{Before, Used};
use super::lookup::nested;
use super::reasons::no_part::NoPart;
use super::reasons::unrecordable::Unrecordable;
use super::reasons::unreplayable::Unreplayable;
use super::record::answer::{Answer, Manifest};
use super::watcher::Watcher;
use super::watcher::interference::Writes;
use super::workspace::history::{CheapParts, History};
use super::workspace::origins::Origins;
use super::{now, with_probability};
use crate::client::Host;
use crate::compact::SortCompact;
use crate::id::Digest;
use crate::memo::refuted::UsedPart;
use crate::observe::{Access, EventSink, Hold, Untracked};

/// A test or script that ends sooner costs less than its lookup and its record.
const MIN_DURATION: Duration = Duration::from_millis(20);

/// A stand-in forks a supervisor, which forks the program.
const FORKS_OF_STAND_IN: i32 = 2;

/// What became of the parts of a command.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) ran: usize,
    pub(crate) cached: usize,
    /// The time that the cached ones would have taken. `None` if there are none.
    pub(crate) saved: Option<Duration>,
    /// The command lines of those that ran and were not recorded, with the reasons.
    pub(crate) uncached: Vec<(String, Unrecordable)>,
    /// The same for those that ran although they had an answer.
    pub(crate) declined: Vec<(String, Unreplayable)>,
    /// The files that they have written with other contents than before.
    pub(crate) differing_files: BTreeSet<PathBuf>,
    /// Why there were no parts from some moment on.
    pub(crate) lost: Option<Unrecordable>,
    /// Why the node has not saved the failure of one of them.
    pub(crate) unsaved_failure: Option<String>,
    /// The counts above leave the test files out.
    pub(crate) files: FileTally,
    /// Their answers.
    pub(super) used: Vec<UsedPart>,
    pub(super) has_flaky: bool,
}

impl Tally {
    /// What all cached parts have saved. `None` if there are none.
    pub(super) fn saved_in_all(&self) -> Option<Duration> {
        let of_files = (self.files.cached > 0).then_some(self.files.saved);
        self.saved.into_iter().chain(of_files).reduce(|one, other| one + other)
    }

    /// Whether the files of a part could not be restored. Failures then refute nothing.
    pub(super) fn was_unwritable(&self) -> bool {
        self.declined.iter().any(|(_, why)| matches!(why, Unreplayable::Unwritable(_)))
    }
}

/// Receives the events of a command that may have parts.
pub(super) struct Parts<'a, 'w> {
    question: &'a Question,
    /// The watcher of the whole command.
    whole: &'w mut Watcher<'a>,
    origins: Arc<Origins>,
    history: &'a History,
    writes: &'a Writes,
    store: Store,
    cheap: CheapParts,
    /// By the observer's numbers.
    processes: Vec<Known<'a>>,
    current: usize,
    /// The command lines of the parts whose stand-ins have not appeared yet, by process.
    expected: BTreeMap<usize, String>,
    /// By the number of the stand-in.
    running: BTreeMap<usize, Running>,
    /// Likewise.
    lookups: BTreeMap<usize, Pending>,
    /// How many changes of files the command has made.
    changes: u64,
    shares: Shares,
    /// The checks that have begun. One that is repeated within a command is meant to run again.
    checks: HashSet<(Digest, Digest)>,
    files: TestFiles,
    tally: Tally,
}

/// A process of the command.
#[derive(Clone, Default)]
struct Known<'a> {
    /// The parts that it belongs to, each with the number that it has there.
    parts: Vec<(usize, usize)>,
    /// The rule by which its program is a part, and a hash of its command line.
    rule: Option<(&'a PartRule, Digest)>,
    /// Whether it is a stand-in or a fork of one, whose next program needs no other.
    is_stand_in: bool,
    /// Whether it is a compiler or test, or runs under one.
    is_in_leaf: bool,
    /// Whether it runs under a nested run with a scope or a lookup of its own.
    has_other_terms: bool,
    /// How many forks lie between it and the command of the innermost run, if that is known.
    forks: Option<i32>,
    /// Whether it has started a program other than `env` since it was forked.
    has_program: bool,
    /// The hashes of its command line, and of those of the processes above it.
    line: Option<Digest>,
    callers: Option<Digest>,
    member: Option<Member>,
}

impl Known<'_> {
    /// Keeps the programs that it starts from being parts, nested runs included.
    fn bar_parts(&mut self) {
        self.is_in_leaf = true;
        self.has_other_terms = true;
    }
}

impl<'a, 'w> Parts<'a, 'w> {
    pub(super) fn new(
        question: &'a Question,
        whole: &'w mut Watcher<'a>,
        origins: Arc<Origins>,
        history: &'a History,
        writes: &'a Writes,
        cache: PartCache,
    ) -> Self {
        Self {
            question,
            whole,
            origins,
            history,
            writes,
            store: Store::new(cache),
            cheap: history.cheap_parts(),
            processes: Vec::new(),
            current: 0,
            expected: BTreeMap::new(),
            running: BTreeMap::new(),
            lookups: BTreeMap::new(),
            changes: 0,
            shares: Shares::new(now()),
            checks: HashSet::new(),
            files: TestFiles::default(),
            tally: Tally::default(),
        }
    }

    /// Waits until the answers of the exited command's parts are recorded.
    pub(super) fn finish(mut self) -> Tally {
        // A part was killed while it waited, so the command may have ended because of that wait.
        if !std::mem::take(&mut self.lookups).is_empty() {
            self.whole.on_untracked(Untracked::Signal);
        }
        self.store.collect(|_| true);
        self.note_missing_stand_ins();
        self.tally.files = self.finish_test_files();
        self.history.save_cheap_parts(&self.cheap);
        let Store { used, flaky, mut uncached, differing_files, lost, unsaved_failure, .. } =
            self.store;
        // Only the first few are shown.
        uncached.sort_compact_by_key(|(_, why)| why.is_routine());
        let has_flaky = flaky > 0;
        Tally { uncached, differing_files, lost, unsaved_failure, used, has_flaky, ..self.tally }
    }

    /// Begins to look up the part of the current process. `None` if it is no part after all.
    fn begin(&mut self, begin: Begin, unwatched: &[RawFd], hold: Hold) -> Option<Order> {
        self.expected.remove(&self.current);
        let known = self.processes.get_mut(self.current)?;
        known.is_stand_in = true;
        if known.has_other_terms {
            self.store.decline(begin.argv.join(" "), Unrecordable::NoPart(NoPart::OtherTerms));
            return None;
        }
        if begin.terms.has_own_lookup {
            known.bar_parts();
        }
        let rule = known.rule.map(|(rule, _)| rule.clone());
        let rule = rule.unwrap_or_else(|| self.rule_of_nested(&begin));
        if let Some(setting) = self.own_trust(&begin) {
            let reason = Unrecordable::AlwaysRuns(setting.to_owned());
            self.processes[self.current].bar_parts();
            self.each_watcher(|watcher| watcher.mark_unrecordable(reason.clone()));
            self.store.decline(begin.argv.join(" "), reason);
            return None;
        }
        if self.store.lost.is_some() {
            return None;
        }
        if self.is_suite() {
            return self.begin_suite(&begin);
        }
        if self.is_file_of_node() {
            return self.begin_file_of_node(begin, unwatched, hold);
        }
        if let Some(reason) = choice::objection(&rule, &begin, unwatched) {
            self.store.decline(begin.argv.join(" "), Unrecordable::NoPart(reason));
            return None;
        }
        let Begin { program, argv, env, cwd, streams, identity, descriptors, terms, .. } = begin;
        let descriptors = if rule.ignores_descriptors { Vec::new() } else { descriptors };
        let mut question =
            self.question.of_part(rule, (program, argv), env, cwd, streams, identity);
        question.variables.add_descriptors(&descriptors);
        question.is_fresh |= terms.is_fresh;
        let lookup = self.lookup_of(Arc::new(question), terms.is_fresh || terms.has_own_lookup);
        Some(self.look_up(lookup, hold))
    }

    /// The first lookup of a part of the current process.
    fn lookup_of(&mut self, question: Arc<Question>, must_run: bool) -> Lookup {
        let is_repeated =
            question.is_check && !self.checks.insert((question.key(), question.surroundings()));
        // `touch build.rs` is how people renew a time stamp in their program.
        let may_stamp = question.part_kind() == Some(PartKind::Script)
            && question.cwd.starts_with(&question.dirs.workspace)
            && !self.question.is_check;
        let must_run = must_run
            || is_repeated
            || may_stamp
            || self.outer_lookups().any(|it| it.was_refuted)
            || self.store.cache.is_fresh
            || self.whole.always_runs()
            || with_probability(self.store.cache.verified_percent);
        Lookup { question, must_run, started: now(), rejected: Vec::new() }
    }

    fn look_up(&mut self, lookup: Lookup, hold: Hold) -> Order {
        let host = self.host_for(&lookup);
        let pending = lookup.spawn(host, self.changes, Box::new(hold));
        self.lookups.insert(self.current, pending);
        Order::Wait
    }

    /// Acts on the result of the current process's lookup.
    fn resume(&mut self, hold: Hold) -> Option<Order> {
        let pending = self.lookups.remove(&self.current)?;
        Some(match self.settle(pending)? {
            Settled::Hit(candidate) => {
                self.accept(*candidate).unwrap_or_else(|again| self.look_up(again, hold))
            }
            Settled::Miss(question, before) => {
                self.start(&question, *before);
                Order::Run
            }
        })
    }

    /// Takes the result of a lookup. `None` if the node has failed.
    fn settle(&mut self, pending: Pending) -> Option<Settled> {
        let Pending { lookup, changes_before, found } = pending;
        let miss = match found.blocking_recv().unwrap_or_else(|_| Err(Unrecordable::silent_node()))
        {
            Ok(Found::Hit(hit)) => {
                return Some(Settled::Hit(Box::new(Candidate {
                    lookup,
                    changes_before,
                    hit: *hit,
                })));
            }
            Ok(Found::Miss(miss)) => *miss,
            Err(why) => {
                self.store.lose(why);
                return None;
            }
        };
        let Lookup { question, must_run, .. } = lookup;
        debug!(part = %self.store.cache.host.redact(&question.label()), must_run, "runs");
        if let Some(file) = question.test_file() {
            let forced =
                must_run.then(|| "a real run was asked for, or it was repeated".to_owned());
            let why = miss.declined.as_ref().map(ToString::to_string).or(forced);
            self.files.explain_run(&file.name, why);
        }
        self.tally.declined.extend(miss.declined.map(|why| (question.label(), why)));
        self.store.downloads.merge(miss.downloads);
        self.store.flaky += usize::from(miss.is_flaky);
        Some(Settled::Miss(question, Box::new(miss.before)))
    }

    /// Replays a hit. If that is not possible, returns the lookup that goes on without it.
    fn accept(&mut self, candidate: Candidate) -> Result<Order, Lookup> {
        let Candidate { mut lookup, changes_before, hit: Hit { used, manifest, part } } = candidate;
        let question = Arc::clone(&lookup.question);
        let mut is_outdated = false;
        if self.changes != changes_before {
            self.each_watcher(|watcher| is_outdated |= watcher.has_outdated(&used.inputs));
        }
        lookup.must_run |= is_outdated;
        let replayed = if is_outdated {
            Err(Unreplayable::ChangedMeanwhile)
        } else {
            self.replay(&question, &used, &manifest)
        };
        let order = match replayed {
            Ok(order) => order,
            Err(reason) => {
                lookup.rejected.push((used.id, reason));
                return Err(lookup);
            }
        };
        debug!(part = %self.store.cache.host.redact(&question.label()), id = %used.id, "replayed");
        let saved = manifest.cost.as_found.saturating_sub(lookup.started.elapsed());
        if let Some(file) = question.test_file() {
            self.files.note_hit(&file.name, part.as_ref().and_then(|it| it.answer), saved);
            self.add_replay_of_file(&used.inputs, &manifest);
            self.leave_suite();
        } else {
            self.tally.cached += 1;
            *self.tally.saved.get_or_insert_default() += saved;
        }
        self.store.used.extend(part.into_iter().chain(manifest.parts));
        Ok(order)
    }

    /// What was found for the parts that the current process belongs to.
    fn outer_lookups(&self) -> impl Iterator<Item = &Before> {
        let outer = self.processes[self.current].parts.iter();
        outer.filter_map(|(part, _)| Some(&self.running.get(part)?.before))
    }

    /// The host for the lookup of a part of the current process.
    fn host_for(&self, lookup: &Lookup) -> Host {
        let PartCache { host, withdrawn_at, .. } = &self.store.cache;
        let last = self.outer_lookups().map(|it| it.withdrawn_at).fold(*withdrawn_at, Option::max);
        // Projects share the key of a command line, and must not all be built anew for one of them.
        host.expired_until(last.filter(|_| !lookup.question.is_compiler()))
    }

    /// Begins to follow the run of the current process's part.
    fn start(&mut self, question: &Arc<Question>, before: Before) {
        let (origins, mark) = (Arc::clone(&self.origins), self.writes.mark());
        let mut running = Running::new(Arc::clone(question), origins, before, mark);
        if !question.is_implicit() {
            running.parts_before = self.store.used.len();
            running.flaky_before = self.store.flaky;
        }
        self.running.insert(self.current, running);
        let known = &mut self.processes[self.current];
        let outer = known.parts.iter().map(|(part, _)| *part).collect();
        self.shares.begin(self.current, outer, now());
        known.parts.push((self.current, 0));
        if !question.is_implicit() {
            known.forks = Some(-FORKS_OF_STAND_IN);
        }
        if question.test_file().is_some() {
            // Its answer would not name their answers.
            return known.bar_parts();
        }
        if let Some(key) = question.part.as_ref().and_then(|part| part.key_in_own_project) {
            self.on_access(&nested::marker(key), Access::Read);
        }
        self.tally.ran += 1;
    }

    /// Restores the files of an answer, as if the current process had made them.
    fn replay(
        &mut self,
        question: &Question,
        used: &Used,
        manifest: &Manifest,
    ) -> Result<Order, Unreplayable> {
        let kind = question.part_kind().unwrap_or_default();
        let unwritable = |error: std::io::Error| Unreplayable::Unwritable(error.to_string());
        let plan = manifest.plan_with(question, &self.origins)?;
        let mut last_run = Vec::new();
        for (path, fingerprint) in manifest.last_run_files(question) {
            // The rest of the command may read such a log, which a replay cannot restore.
            if !input::is_absent(fingerprint) && input::of_state(&path) != fingerprint {
                return Err(Unreplayable::Changed(path));
            }
            last_run.push(path);
        }
        // This comes first, or the temporary files of the replay would be in listings.
        self.each_watcher(|watcher| {
            watcher.adopt(&used.inputs);
            watcher.adopt_conditions(kind, used.inputs.keys());
            watcher.adopt_tools(&manifest.tools, &last_run);
            watcher.adopt_untouched(&plan.untouched);
        });
        let staged = Manifest::stage(&used.reply, &plan, question).map_err(unwritable)?;
        let order = match staged.apply(&mut |path, change| self.on_change(path, change)) {
            Ok(()) => {
                let output = manifest.finish(&used.reply, question).chunks(&question.dirs);
                Order::Print(test_files::replayed_output(question, output))
            }
            Err(error) if kind == PartKind::Compiler => return Err(unwritable(error)),
            Err(error) => {
                self.whole.on_untracked(Untracked::OutputFailed);
                Order::Fail(error.to_string())
            }
        };
        Ok(order)
    }

    /// The parts within a nested run, and those that ended beside it.
    fn parts_within(&mut self, running: &Running) -> Vec<UsedPart> {
        if running.question().is_implicit() {
            return Vec::new();
        }
        // This waits only if one of them was killed while it was being recorded.
        self.store.collect(|outer| outer.contains(&self.current));
        self.store.used[running.parts_before..].to_vec()
    }

    /// Records the part of the current process, if it can be replayed.
    fn end(&mut self, mut end: End, hold: Option<Hold>) {
        self.make_portable(&mut end);
        let Some(mut running) = self.running.remove(&self.current) else { return };
        let share = self.shares.end(self.current, now());
        // The observer does not follow signals to a stand-in.
        if end.untracked.contains(&Untracked::Signal) {
            self.on_untracked(Untracked::Signal);
        }
        let question = Arc::clone(running.question());
        if self.tally.was_unwritable() {
            return self.store.decline(question.label(), Unrecordable::Unwritable);
        }
        let is_test_file = question.test_file().is_some();
        if is_test_file {
            self.leave_suite();
            if end.left_running {
                self.note_leftovers();
            }
        }
        // A failed check or nested run is noted, so that a later success is known to be luck.
        // Other failures only end passes. A test file may have failed for what its runner could
        // not serve.
        let is_noted = (question.is_check || !question.is_implicit()) && !is_test_file;
        let is_unwanted = end.code != Some(0) && (!is_noted || self.store.lost.is_some());
        if is_unwanted && question.is_compiler() && running.before.is_new() {
            return self.store.decline(question.label(), Unrecordable::NoPart(NoPart::Failed));
        }
        if let Some((rule, line)) = self.processes[self.current].rule
            && rule.kind != PartKind::Compiler
            && end.code == Some(0)
            && running.before.is_new()
            && running.took() < MIN_DURATION
        {
            self.cheap.add(line);
            return self.store.decline(question.label(), Unrecordable::NoPart(NoPart::TooQuick));
        }
        let End { code, has_crashed, .. } = end;
        let inner = self.parts_within(&running);
        let replaces = question.is_fresh && !question.is_compiler();
        let is_compared = code != Some(0) || !question.is_implicit() || replaces;
        let read =
            if is_compared || is_test_file { running.with(|it| it.inputs_seen()) } else { None };
        let has_flaky_part = !question.is_implicit() && self.store.flaky > running.flaky_before;
        let unfit = Unrecordable::of_comparable(has_crashed, has_flaky_part);
        let outer = self.processes[self.current].parts.iter().map(|(part, _)| *part);
        let outer = outer.filter(|part| *part != self.current).collect();
        let (reason, inputs) = match running.finish(end, share, self.writes, inner) {
            Ok(answer) if is_unwanted => {
                (Unrecordable::NoPart(NoPart::Failed), Some(answer.inputs))
            }
            Ok(answer) => {
                let kind = question.part_kind().unwrap_or_default();
                let inputs = || answer.inputs.keys().chain(answer.for_replay.keys());
                self.each_watcher(|watcher| watcher.adopt_conditions(kind, inputs()));
                if is_test_file {
                    self.add_inputs_of_file(&answer.inputs, None);
                }
                let ending = Ending::Answered(Box::new(Answer { unfit, ..answer }));
                return self.store.record(question, running.before, ending, outer, hold);
            }
            Err(reason) => (reason, None),
        };
        self.store.decline(question.label(), reason.clone());
        if let Some(read) = read.as_ref().filter(|_| is_test_file) {
            self.add_inputs_of_file(read, Some(&reason));
        }
        let ending = match read.filter(|_| is_compared) {
            Some(read) if code == Some(0) => Ending::Passed(read),
            // A signal counts too, since a script may have ended a test that hung.
            Some(read) => {
                Ending::Failed(Failure { status: code.unwrap_or(1), reason, inputs, read })
            }
            None => return,
        };
        self.store.record(question, running.before, ending, outer, hold);
    }
}
