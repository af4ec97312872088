//! *Parts*: programs within a command that are cached on their own, so that after an edit only what
//! the edit touched runs again. They are nested `evalmesh run`s, and the compilers, tests and build
//! scripts that profiles name.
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
mod message;
mod running;
mod shares;
mod stand_in;
mod store;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

pub(crate) use self::message::Terms;
use self::message::{Begin, End, Order};
use self::running::Running;
use self::shares::Shares;
pub(crate) use self::stand_in::stand_in;
pub(crate) use self::store::PartCache;
use self::store::{Store, Unrecorded};
use super::config::part::{PartKind, PartRule};
use super::key::question::Question;
use super::lookup::cache::{Before, Cache, Used};
use super::lookup::download::Downloads;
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
use crate::client::Policy;
use crate::id::Digest;
use crate::memo::refuted::UsedPart;
use crate::observe::{Access, EventSink, Untracked};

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
    /// Their answers.
    pub(super) used: Vec<UsedPart>,
    pub(super) has_flaky: bool,
}

impl Tally {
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
    shares: Shares,
    /// The checks that have begun. One that is repeated within a command is meant to run again.
    checks: HashSet<(Digest, Digest)>,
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
            shares: Shares::new(now()),
            checks: HashSet::new(),
            tally: Tally::default(),
        }
    }

    /// Waits until the answers of the exited command's parts are recorded.
    pub(super) fn finish(mut self) -> Tally {
        self.store.wait_for_all_but(0);
        self.note_missing_stand_ins();
        self.history.save_cheap_parts(&self.cheap);
        let Store { used, flaky, mut uncached, differing_files, lost, .. } = self.store;
        // Only the first few are shown.
        uncached.sort_by_key(|(_, why)| why.is_routine());
        Tally { uncached, differing_files, lost, used, has_flaky: flaky > 0, ..self.tally }
    }

    /// Looks up the part of the current process. `None` if it is no part after all.
    fn begin(&mut self, begin: Begin, unwatched: &[RawFd]) -> Option<Order> {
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
        if let Some(reason) = choice::objection(&rule, &begin, unwatched) {
            self.store.decline(begin.argv.join(" "), Unrecordable::NoPart(reason));
            return None;
        }
        let Begin { program, argv, env, cwd, streams, identity, descriptors, terms, .. } = begin;
        let descriptors = if rule.ignores_descriptors { Vec::new() } else { descriptors };
        let kind = rule.kind;
        let mut question =
            self.question.of_part(rule, (program, argv), env, cwd, streams, identity);
        question.variables.add_descriptors(&descriptors);
        let (question, host) = (Arc::new(question), self.store.cache.host.clone());
        let is_repeated =
            question.is_check && !self.checks.insert((question.key(), question.surroundings()));
        let must_run = terms.is_fresh
            || terms.has_own_lookup
            || is_repeated
            || self.is_within_refuted()
            || self.store.cache.is_fresh
            || self.whole.always_runs()
            || with_probability(self.store.cache.verified_percent);

        let (started, mut cache) = (now(), Cache::new(&host, &question));
        cache.downloads = Downloads::before_run(&question, Policy::Normal);
        self.store.call(cache.begin(None))?;
        while !must_run && self.store.call(cache.next_answer())?.is_some() {
            let used = cache.used.take()?;
            // A test runner that tries again after a failure expects a real run.
            let Some(manifest) = Manifest::of(&used.reply).filter(|_| used.reply.status.is_ok())
            else {
                continue;
            };
            match self.replay(&question, kind, &used, &manifest) {
                Ok(order) => {
                    debug!(part = %host.redact(&question.line()), id = %used.id, "replayed");
                    self.store.used.extend(cache.part.iter().chain(&manifest.parts).cloned());
                    self.tally.cached += 1;
                    let saved = manifest.cost.as_found.saturating_sub(started.elapsed());
                    *self.tally.saved.get_or_insert_default() += saved;
                    return Some(order);
                }
                Err(reason) => cache.declined = cache.declined.or(Some(reason)),
            }
        }
        debug!(part = %host.redact(&question.line()), must_run, "runs");
        self.tally.declined.extend(cache.declined.clone().map(|why| (question.line(), why)));
        self.store.call(cache.find_all_states())?;
        self.store.downloads.merge(std::mem::take(&mut cache.downloads));
        self.store.flaky += usize::from(cache.is_flaky());
        self.start(&question, cache.suspend());
        Some(Order::Run)
    }

    /// Whether the current process belongs to a part that was refuted. A replay might hide why.
    fn is_within_refuted(&self) -> bool {
        let outer = self.processes[self.current].parts.iter();
        outer.filter_map(|(part, _)| self.running.get(part)).any(|it| it.before.was_refuted)
    }

    /// Begins to follow the run of the current process's part.
    fn start(&mut self, question: &Arc<Question>, before: Before) {
        let (origins, mark) = (Arc::clone(&self.origins), self.writes.mark());
        let mut running = Running::new(Arc::clone(question), origins, before, mark);
        if !question.is_implicit() {
            self.store.wait_for_all_but(0);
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
        if let Some(key) = question.part.as_ref().and_then(|part| part.key_in_own_project) {
            self.on_access(&nested::marker(key), Access::Read);
        }
        self.tally.ran += 1;
    }

    /// Restores the files of an answer, as if the current process had made them.
    fn replay(
        &mut self,
        question: &Question,
        kind: PartKind,
        used: &Used,
        manifest: &Manifest,
    ) -> Result<Order, Unreplayable> {
        let unwritable = |error: std::io::Error| Unreplayable::Unwritable(error.to_string());
        let plan = manifest.plan_with(question, &self.origins)?;
        let last_run: Vec<_> = manifest.last_run_files(question).map(|(path, _)| path).collect();
        // This comes first, or the temporary files of the replay would be in listings.
        self.each_watcher(|watcher| {
            watcher.adopt(&used.inputs);
            watcher.adopt_conditions(kind, used.inputs.keys());
            watcher.adopt_tools(&manifest.tools, &last_run);
            watcher.adopt_untouched(&plan.untouched);
        });
        let staged = Manifest::stage(&used.reply, &plan, question).map_err(unwritable)?;
        let order = match staged.apply(&mut |path, change| self.on_change(path, change)) {
            Ok(()) => Order::Print(manifest.finish(&used.reply, question).chunks(&question.dirs)),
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
        self.store.wait_for_all_but(0);
        self.store.used[running.parts_before..].to_vec()
    }

    /// Records the part of the current process, if it can be replayed.
    fn end(&mut self, end: End) {
        let Some(mut running) = self.running.remove(&self.current) else { return };
        let share = self.shares.end(self.current, now());
        // The observer does not follow signals to a stand-in.
        if end.untracked.contains(&Untracked::Signal) {
            self.on_untracked(Untracked::Signal);
        }
        let question = Arc::clone(running.question());
        if end.code != Some(0) && self.tally.was_unwritable() {
            return self.store.decline(question.line(), Unrecordable::Unwritable);
        }
        // A failed check is noted, so that a later success is known to be luck. Other failures
        // only end passes.
        let is_unwanted = end.code != Some(0) && !question.is_check;
        if is_unwanted && question.is_compiler() && running.before.is_new() {
            return self.store.decline(question.line(), Unrecordable::NoPart(NoPart::Failed));
        }
        if let Some((rule, line)) = self.processes[self.current].rule
            && rule.kind != PartKind::Compiler
            && end.code == Some(0)
            && running.before.is_new()
            && running.took() < MIN_DURATION
        {
            self.cheap.add(line);
            return self.store.decline(question.line(), Unrecordable::NoPart(NoPart::TooQuick));
        }
        let End { code, has_crashed, .. } = end;
        let inner = self.parts_within(&running);
        let is_compared = code != Some(0) || !question.is_implicit();
        let read = if is_compared { running.with(|it| it.inputs_seen()) } else { None };
        let has_flaky_part = !question.is_implicit() && self.store.flaky > running.flaky_before;
        let unfit = Unrecordable::of_comparable(has_crashed, has_flaky_part);
        let (reason, inputs) = match running.finish(end, share, self.writes, inner) {
            Ok(answer) if is_unwanted => {
                (Unrecordable::NoPart(NoPart::Failed), Some(answer.inputs))
            }
            Ok(answer) => {
                let kind = question.part_kind().unwrap_or_default();
                let inputs = || answer.inputs.keys().chain(answer.for_replay.keys());
                self.each_watcher(|watcher| watcher.adopt_conditions(kind, inputs()));
                return self.store.record(question, running.before, Answer { unfit, ..answer });
            }
            Err(reason) => (reason, None),
        };
        match read {
            Some(read) if code == Some(0) => self.store.note_pass(&question, running.before, read),
            // A signal counts too, since a script may have ended a test that hung.
            Some(read) => {
                let failure =
                    Unrecorded { status: code.unwrap_or(1), reason: &reason, inputs, read };
                self.store.note_failure(&question, running.before, failure);
            }
            None => {}
        }
        self.store.decline(question.line(), reason);
    }
}
