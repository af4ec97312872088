//! *Test files*: the parts of `node --test` and vitest, which start a process for each file.
//!
//! A *suite* is one run of such a runner. The runner gets a stand-in, which never replays it, but
//! can give it a plugin, and can start it again. `runners` says which programs are runners.
//!
//! - A file of `node --test` has a stand-in of its own, as any part. `frames` reads its output.
//! - A worker of vitest gets its modules from the runner, so a plugin stands in for it: `vitest`.
//!
//! Invariant: a file is looked up when the runner is about to start it, and is cached only if it
//! changes nothing but temporary files of its own. So a replay is a run that took no time. Where a
//! run that takes time could have ended otherwise, `conflicts` finds that, and all files run.

mod channel;
mod conflicts;
mod frames;
mod node;
mod runners;
mod vitest;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use self::conflicts::{Attempt, Conflict, Conflicts, Party};
pub(super) use self::node::replayed_output;
use self::runners::{Launch, Runner};
use self::vitest::Plugin;
use super::message::{Begin, End, Order};
use super::{Known, Parts};
use crate::commands::config::part::{PartKind, PartRule};
use crate::commands::key::input::Inputs;
use crate::commands::key::locations::portable_text;
use crate::commands::key::question::Question;
use crate::commands::key::variables;
use crate::commands::lookup::test_files::{FileNote, Notes};
use crate::commands::reasons::all_files_run::AllFilesRun;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::record::answer::Manifest;
use crate::id::Digest;
use crate::memo::entry::Key;
use crate::node::trust::PartAnswer;
use crate::observe::{Change, EventSink, NoStandIn, Process, Program, Untracked};

/// The ambient variables that shells and runners set by themselves.
const ALWAYS_CHANGED: [&str; 7] =
    ["_", "NODE_TEST_WORKER_ID", "OLDPWD", "PWD", "SHLVL", "VITEST_POOL_ID", "VITEST_WORKER_ID"];

/// What became of the test files of a command.
#[derive(Debug, Default)]
pub(crate) struct FileTally {
    pub(crate) ran: usize,
    pub(crate) cached: usize,
    /// The time that the cached ones would have taken.
    pub(crate) saved: Duration,
    /// Why all files of a runner ran, or all of one of its projects.
    pub(crate) all_ran: Vec<AllFilesRun>,
    /// An input of a replayed file that another runner has changed after the first had ended.
    pub(crate) late_conflict: Option<String>,
}

/// The suites of a command.
#[derive(Default)]
pub(super) struct TestFiles {
    /// Those that have not ended, by the numbers of their stand-ins.
    suites: BTreeMap<usize, Suite>,
    /// What the last run has left for this one. It is read when the first suite begins.
    earlier: Option<Notes>,
    /// By the names of the files.
    notes: BTreeMap<String, FileNote>,
    /// The path of a conflict in a suite of this run.
    conflict: Option<String>,
    /// Whether a runner was stopped, or a file disturbed, before a conflict could be shown.
    may_hide_conflict: bool,
    /// Those of the suites that have ended while another one goes on.
    ended: Vec<Conflicts>,
    /// The keys of the nested runs around the suites.
    nested_keys: BTreeSet<Digest>,
    tally: FileTally,
}

struct Suite {
    runner: Runner,
    /// The hash of what may decide whether a file passes, although its process does not get it.
    settings: Digest,
    stage: Stage,
    plugin: Option<Plugin>,
    conflicts: Conflicts,
    /// The files that have begun and not ended, by the numbers of their first processes.
    unfinished: BTreeSet<usize>,
    /// Whether a file has begun beside another one.
    is_parallel: bool,
    /// Whether the runner's own threads run files.
    has_threads: bool,
    /// Whether a file has begun, or a reason was given why none does.
    is_accounted_for: bool,
    /// Whether no further file is replayed.
    must_run: bool,
    /// Whether this is the second start of its runner.
    is_repeated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Its stand-in has not appeared yet.
    Expected,
    /// The stand-in is starting the runner.
    Starting,
    Running,
}

/// What a process is to a suite.
#[derive(Clone, Copy)]
pub(super) struct Member {
    suite: usize,
    role: Role,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The stand-in of the runner, or one of its forks.
    StandIn,
    Runner,
    /// A process of `node --test` that waits for its own stand-in. It was forked as this number.
    File(usize),
    /// The fork of the runner with this number, or one of its descendants.
    Child(usize),
}

impl TestFiles {
    /// Whether a runner is running, whose events are needed even if nothing can be cached.
    pub(super) fn is_active(&self) -> bool {
        self.suites.values().any(|suite| suite.stage != Stage::Expected)
    }

    /// Whether this process has a stand-in to come.
    pub(super) fn expects_stand_in(&self, known: &Known<'_>) -> bool {
        known.member.is_some_and(|member| match member.role {
            Role::StandIn => {
                self.suites.get(&member.suite).is_some_and(|it| it.stage == Stage::Expected)
            }
            Role::File(_) => true,
            Role::Runner | Role::Child(_) => false,
        })
    }

    fn note_all_run(&mut self, why: AllFilesRun) {
        if !self.tally.all_ran.contains(&why) {
            self.tally.all_ran.push(why);
        }
    }

    /// Notes that a file begins. It counts as one that ran, until it turns out to be a hit.
    fn note_file(&mut self, name: &str) {
        self.tally.ran += 1;
        self.notes.insert(name.to_owned(), FileNote { has_run: true, ..FileNote::default() });
    }

    /// Notes why a file runs, if that is not due to its inputs. The first reason counts.
    pub(super) fn explain_run(&mut self, name: &str, why: Option<String>) {
        if let Some(note) = self.notes.get_mut(name).filter(|note| note.why.is_none()) {
            note.why = why;
        }
    }

    pub(super) fn note_hit(&mut self, name: &str, answer: Option<PartAnswer>, saved: Duration) {
        self.tally.ran = self.tally.ran.saturating_sub(1);
        self.tally.cached += 1;
        self.tally.saved += saved;
        self.notes.insert(name.to_owned(), FileNote { answer, ..FileNote::default() });
    }
}

impl Member {
    /// The number by which the file of this process is known.
    fn file(self) -> Option<usize> {
        match self.role {
            Role::File(number) | Role::Child(number) => Some(number),
            Role::StandIn | Role::Runner => None,
        }
    }
}

impl Parts<'_, '_> {
    /// Gives the process that was just announced its role in a suite.
    pub(super) fn place_in_suite(&mut self, process: &Process) {
        let (number, dirs) = (self.current, &self.question.dirs);
        let known = &mut self.processes[number];
        match &process.program {
            // Nothing below these becomes a suite.
            _ if known.is_in_leaf || known.member.is_some() => {}
            Some(program) => {
                let args = program.args.iter().map(|it| portable_text(it.as_encoded_bytes(), dirs));
                known.line = Some(args.fold(Key::new("line"), Key::with).finish());
                return self.recognize_runner(program);
            }
            None => {
                let lines = [known.callers, known.line.take()].into_iter().flatten();
                known.callers = Some(lines.fold(Key::new("callers"), Key::and).finish());
            }
        }
        let Some(Member { suite: id, role }) = known.member else { return };
        let Some(suite) = self.files.suites.get_mut(&id) else { return };
        let role = match (role, &process.program) {
            // The runner runs without a stand-in.
            (Role::StandIn, _) if suite.stage == Stage::Expected => {
                self.files.suites.remove(&id);
                return self.note_lack_of_stand_in();
            }
            (Role::StandIn, Some(_)) => {
                suite.stage = Stage::Running;
                Role::Runner
            }
            (Role::StandIn, None) if suite.stage == Stage::Starting => Role::StandIn,
            (Role::Child(fork), Some(program))
                if suite.runner == Runner::Node
                    && process.parent == Some(fork)
                    && runners::is_file_of_node(program) =>
            {
                Role::File(fork)
            }
            (Role::StandIn | Role::Runner, _) => Role::Child(number),
            (Role::File(fork) | Role::Child(fork), _) => Role::Child(fork),
        };
        let former = known.member.replace(Member { suite: id, role }).map(|it| it.role);
        match (role, &process.program) {
            (Role::File(fork), Some(program)) => self.expect_file_of_node(id, fork, program),
            (Role::Child(fork), None) => self.follow_fork(fork, former, process.pid),
            _ => {}
        }
    }

    fn recognize_runner(&mut self, program: &Program) {
        let has_opted_in = self.question.project.test_files;
        let Some(Launch { runner, options }) = runners::recognize(program, has_opted_in) else {
            return;
        };
        let options = match options {
            Ok(options) => options,
            Err(why) => return self.files.note_all_run(why),
        };
        let is_parallel = runner == Runner::Node && runners::is_node_parallel(&options);
        let known = &mut self.processes[self.current];
        // A caller may set a time limit.
        let key = Key::new("suite").with(runner.program()).and(channel::plugin_digest());
        let key = known.callers.into_iter().fold(key, Key::and);
        let options = options.iter().map(|it| portable_text(it.as_bytes(), &self.question.dirs));
        let suite = Suite::new(runner, options.fold(key, Key::with).finish());
        known.member = Some(Member { suite: self.current, role: Role::StandIn });
        self.files.suites.insert(self.current, Suite { is_parallel, ..suite });
    }

    /// Whether the current process is the stand-in of a runner.
    pub(super) fn is_suite(&self) -> bool {
        self.files.suites.contains_key(&self.current)
    }

    /// Replies to the stand-in of a runner. `None` if the runner is to run plainly.
    pub(super) fn begin_suite(&mut self, begin: &Begin) -> Option<Order> {
        let mut suite = self.files.suites.remove(&self.current)?;
        if begin.is_leader {
            self.files.note_all_run(AllFilesRun::GroupLeader);
            return None;
        }
        if suite.runner == Runner::Vitest {
            match Plugin::new(&self.question.dirs.workspace, begin.identity) {
                Ok(plugin) => suite.plugin = Some(plugin),
                Err(error) => {
                    self.files.note_all_run(AllFilesRun::Plugin(error.to_string()));
                    return None;
                }
            }
        }
        let earlier =
            self.files.earlier.get_or_insert_with(|| Notes::read(self.history, self.question));
        let outer = self.processes[self.current].parts.iter();
        let outer = outer.filter_map(|(part, _)| self.running.get(part));
        self.files.nested_keys.extend(outer.map(|it| it.question().key()));
        if let Some(path) = earlier.conflict.clone() {
            suite.must_run = true;
            self.files.note_all_run(AllFilesRun::Conflict(path));
        }
        let options = suite.plugin.iter().flat_map(Plugin::options).collect();
        self.files.suites.insert(self.current, Suite { stage: Stage::Starting, ..suite });
        Some(Order::RunSuite(options))
    }

    /// Notes why the stand-in of the current process does not come, if it is that of a runner.
    pub(super) fn give_up_suite(&mut self, why: &NoStandIn) {
        if self.is_suite() {
            self.files.note_all_run(AllFilesRun::NoStandIn(why.clone()));
            self.files.suites.remove(&self.current);
        }
    }

    /// The same where the observer has not even tried one.
    fn note_lack_of_stand_in(&mut self) {
        // After the loss of the node, none was wanted.
        if self.store.lost.is_none() {
            self.files.note_all_run(AllFilesRun::NoStandIn(NoStandIn::NoLoader));
        }
    }

    /// Takes the end of a runner. Returns the order to start it again, if replays may have changed
    /// its result.
    pub(super) fn end_suite(&mut self, end: &End) -> Option<Order> {
        let suite = self.files.suites.remove(&self.current)?;
        let is_cut_short = end.code.is_none() || end.untracked.contains(&Untracked::Signal);
        if is_cut_short {
            self.files.may_hide_conflict = true;
            self.on_untracked(Untracked::Signal);
        } else if !suite.is_accounted_for && end.code == Some(0) {
            self.files.note_all_run(AllFilesRun::NoProcess);
        }
        let conflict = suite.conflicts.find();
        if self.files.is_active() {
            self.files.ended.push(suite.conflicts);
        } else {
            self.files.ended.clear();
        }
        let Conflict { name, is_missed } = conflict?;
        self.files.conflict = Some(name.clone());
        // Of files that run one after the other, each has been looked up in its turn.
        if !is_missed || !suite.is_parallel || suite.is_repeated || is_cut_short {
            return None;
        }
        self.distrust_run(&name);
        // A second run might pass only because of what the first has written.
        if end.code != Some(0) {
            return None;
        }
        let why = AllFilesRun::Conflict(name);
        let note =
            format!("all test files run again, because {why}").replace(char::is_control, " ");
        self.files.tally = FileTally { all_ran: vec![why], ..FileTally::default() };
        // The second run gives these reasons again.
        self.store.collect(|_| true);
        self.store.uncached.retain(|(name, _)| !self.files.notes.contains_key(name));
        let plugin = suite.plugin.map(Plugin::restarted);
        let again = Suite {
            plugin,
            must_run: true,
            is_repeated: true,
            ..Suite::new(suite.runner, suite.settings)
        };
        self.files.suites.insert(self.current, Suite { stage: Stage::Starting, ..again });
        Some(Order::RunAgain(note))
    }

    /// The question of a test file. `begin` describes its process.
    fn question_of_file(&self, suite: &Suite, begin: Begin, name: String) -> Question {
        let Begin { program, argv, env, cwd, streams, identity, .. } = begin;
        let rule = PartRule { kind: PartKind::TestFile, ..PartRule::default() };
        let mut question =
            self.question.of_part(rule, (program, argv), env, cwd, streams, identity);
        question.variables.add_setting("runner", suite.settings.as_bytes());
        // The command depends on the script that has set such a variable, but the file does not.
        for name in changed_ambient_variables(self.question, &question) {
            let value = variables::fingerprint(question.variable(&name), &question.dirs);
            question.variables.add_setting(&format!("given {name}"), value.as_bytes());
        }
        if let Some(file) = question.part.as_mut().and_then(|part| part.test_file.as_mut()) {
            (file.name, file.runner) = (name, suite.runner.program());
        }
        question
    }

    /// How a test file is called in messages.
    fn name_of_file(&self, path: &Path) -> String {
        String::from_utf8_lossy(&self.question.dirs.portable_name(path)).into_owned()
    }

    fn suite_of(&mut self, process: usize) -> Option<(&mut Suite, Member)> {
        let member = self.processes.get(process)?.member?;
        Some((self.files.suites.get_mut(&member.suite)?, member))
    }

    /// Keeps the command from being cached after a conflict of a replayed file.
    fn distrust_run(&mut self, name: &str) {
        let reason = Unrecordable::ChangedDuringRun(self.question.dirs.path(name.as_bytes()));
        self.each_watcher(|watcher| watcher.mark_unrecordable(reason.clone()));
    }

    /// Notes the replay of the current process's file.
    pub(super) fn add_replay_of_file(&mut self, inputs: &Inputs, manifest: &Manifest) {
        if let Some((suite, _)) = self.suite_of(self.current) {
            suite.conflicts.add_replay(inputs, &manifest.temporary_paths);
        }
    }

    /// Notes what the current process's file has read in a run that has ended. `objection` says why
    /// that is not cached.
    pub(super) fn add_inputs_of_file(&mut self, inputs: &Inputs, objection: Option<&Unrecordable>) {
        self.files.may_hide_conflict |=
            matches!(objection, Some(Unrecordable::ChangedDuringRun(_)));
        let Some((suite, member)) = self.suite_of(self.current) else { return };
        let Some(file) = member.file() else { return };
        // Files that always run may share a directory of the project without harm. But any file may
        // miss what a replayed one would have put into a temporary directory.
        let inputs = inputs.keys().filter(|input| objection.is_none() || input.is_outside());
        suite.conflicts.add_inputs(inputs, Party::Process(file));
    }

    /// Notes that the current process's file has been replayed or has run.
    pub(super) fn leave_suite(&mut self) {
        if let Some((suite, member)) = self.suite_of(self.current) {
            suite.unfinished.retain(|file| Some(*file) != member.file());
        }
    }

    /// Notes that the current process's file has left processes running. A later file that is
    /// replayed would miss what these do, even after its runner has ended.
    pub(super) fn note_leftovers(&mut self) {
        if let Some((suite, _)) = self.suite_of(self.current) {
            suite.must_run = true;
            self.files.note_all_run(AllFilesRun::Leftovers);
        }
    }

    /// Notes a change by the current process.
    pub(super) fn add_change_in_suite(&mut self, path: &Path, change: Change<'_>) {
        if !self.files.is_active() {
            return;
        }
        let member = self.processes.get(self.current).and_then(|known| known.member);
        let has_threads =
            |it: Member| self.files.suites.get(&it.suite).is_some_and(|it| it.has_threads);
        // What a runner writes itself is there before its files begin, or is its report.
        if member.is_some_and(|it| it.role == Role::Runner && !has_threads(it)) {
            return;
        }
        let attempt = Attempt::new(path, change, &self.question.dirs);
        for (id, suite) in &mut self.files.suites {
            match member.filter(|it| it.suite == *id) {
                None => suite.is_parallel |= suite.conflicts.add_foreign_change(&attempt),
                // A global setup may start a build.
                Some(_) if !suite.is_accounted_for => {}
                Some(member) => {
                    let by = member.file().unwrap_or(self.current);
                    // It has outlived its file, or belongs to none.
                    suite.is_parallel |= !suite.unfinished.contains(&by);
                    suite.conflicts.add_change(&attempt, Party::Process(by));
                }
            }
        }
        // A runner that has only replayed ends sooner than the one beside it.
        let mut ended = self.files.ended.iter_mut().filter(|_| member.is_some());
        let missed = ended.find_map(|it| it.add_foreign_change(&attempt).then(|| it.find())?);
        if let Some(Conflict { name, .. }) = missed {
            self.distrust_run(&name);
            self.files.conflict = Some(name.clone());
            self.files.tally.late_conflict = Some(name);
        }
    }

    /// Whether the current process is a runner, which may stop its workers.
    pub(super) fn is_runner(&self) -> bool {
        let member = self.processes.get(self.current).and_then(|known| known.member);
        member.is_some_and(|it| it.role == Role::Runner)
    }

    /// Saves what `--explain`, `--forget` and the next run need. All parts must be collected.
    pub(super) fn finish_test_files(&mut self) -> FileTally {
        for suite in std::mem::take(&mut self.files.suites).into_values() {
            if suite.stage == Stage::Expected {
                self.note_lack_of_stand_in();
            }
            self.files.may_hide_conflict = true;
        }
        let TestFiles {
            earlier, mut notes, conflict, may_hide_conflict, nested_keys, tally, ..
        } = std::mem::take(&mut self.files);
        let Some(earlier) = earlier else { return tally };
        for (name, answer) in &self.store.answers_of_files {
            notes.entry(name.clone()).and_modify(|note| note.answer = Some(*answer));
        }
        for (name, why) in &self.store.uncached {
            notes.entry(name.clone()).and_modify(|note| note.not_cached = Some(why.to_string()));
        }
        let conflict = conflict.or(earlier.conflict.clone().filter(|_| may_hide_conflict));
        let keys = nested_keys.into_iter().chain([self.question.key()]);
        earlier.followed_by(notes, conflict).write(self.history, keys);
        tally
    }
}

/// The ambient variables that a file gets otherwise than its command has got them.
fn changed_ambient_variables(command: &Question, file: &Question) -> Vec<String> {
    let names = command.env.iter().chain(&file.env).filter_map(|(name, _)| name.to_str());
    let is_changed = |name: &&str| {
        command.variable(name) != file.variable(name)
            && command.project.profiles().is_ambient(name)
            && !ALWAYS_CHANGED.contains(name)
    };
    names.filter(is_changed).map(str::to_owned).collect()
}

impl Suite {
    fn new(runner: Runner, settings: Digest) -> Self {
        Self {
            runner,
            settings,
            stage: Stage::Expected,
            plugin: None,
            conflicts: Conflicts::default(),
            unfinished: BTreeSet::new(),
            is_parallel: false,
            has_threads: false,
            is_accounted_for: false,
            must_run: false,
            is_repeated: false,
        }
    }
}
