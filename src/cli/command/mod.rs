//! `evalmesh run` for native commands such as `cargo test`, as opposed to wasm and GPU programs.
//!
//! The command line, directory and environment make a [`Question`]. The command runs as a child of
//! this process and is observed: its file accesses are traced. The node caches its answer (output,
//! exit status and written files), and replays it as long as the files that it read are unchanged.
//! [`crate::commands`] implements that; this file handles the options.
//!
//! The node is the local evalmesh daemon. If it is unavailable or the command cannot be observed,
//! the command runs uncached.

pub(super) mod hook;
pub(super) mod init;
pub(super) mod ran;
pub(super) mod reports;
pub(super) mod stand_in;
mod store;
mod text;
mod unobserved;
mod withheld;

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use self::store::Store;
use self::text::{one_line, summary};
pub(super) use self::unobserved::exec;
use self::unobserved::{Unobserved, run_unobserved};
use self::withheld::note_withheld;
use super::answers::forget::{is_member_away, note_reach};
use super::map_job::{JobArgs, Skipped};
use super::names::{Names, warn_of_unknown_labels};
use super::node_args::NodeArgs;
use super::{Failure, exit, logging, note, print_text, runtime};
use crate::commands;
use crate::commands::explain;
use crate::commands::{
    Doubt, Forgotten, NESTED_RUN_VAR, Outcome, PartCache, Provenance, Question, RunError,
    SettingsError, TurnOptions, Unrecordable, Wait, with_probability,
};
use crate::id::Digest;
use crate::observe;
use crate::record::Record;
use crate::request::Accept;
use crate::tools::{Host, Policy};

const NOT_ON_PATH: &str = "it is not on the PATH; name its file, as in `./program`";
/// Older answers are not used by default. A command may depend on the date or on file times, which
/// are not observed.
const DEFAULT_MAX_AGE: Duration = Duration::from_hours(7 * 24);

/// A file in the data directory. It exists once the user was told that the node cannot be reached.
const UNREACHABLE_MARKER: &str = "unreachable";
/// The same for being told that commands cannot be observed.
const OBSTACLE_MARKER: &str = "unobservable";

/// The heading of [`Options`] in the help.
const HEADING: &str = "Options for native commands";

/// The options of `evalmesh run` that apply only to native commands.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct Options {
    /// Ignore cached answers that are older than this, for example `12h` [default: 7days].
    #[arg(help_heading = HEADING, long, value_name = "TIME")]
    #[arg(value_parser = humantime::parse_duration)]
    max_age: Option<Duration>,
    /// Run this percentage of cached commands again, to check that they end in the same way. Files
    /// that differ are named too.
    #[arg(help_heading = HEADING, long, value_name = "PERCENT", env = "EVALMESH_VERIFY")]
    #[arg(value_parser = parse_percent)]
    verify: Option<f64>,
    /// Cache the answer on this machine only.
    #[arg(help_heading = HEADING, long)]
    local: bool,
    /// Do not cache the compilers, tests and nested runs within the command on their own.
    #[arg(help_heading = HEADING, long, env = "EVALMESH_NO_PARTS")]
    #[arg(value_parser = clap::builder::FalseyValueParser::new())]
    no_parts: bool,
    /// Do not run the command: say whether it would hit, and if not, why.
    #[arg(help_heading = HEADING, long)]
    explain: bool,
    /// Do not run the command: retract its cached answer. If it is flaky, let it be cached again.
    #[arg(help_heading = HEADING, long, conflicts_with = "explain")]
    forget: bool,
}

impl Options {
    /// The first given option that is an error with a wasm or GPU program. `--max-age`,
    /// `--no-parts` and `--verify` are ignored there.
    pub(super) fn command_only_option(&self) -> Option<&'static str> {
        let given =
            [("--local", self.local), ("--explain", self.explain), ("--forget", self.forget)];
        given.into_iter().find_map(|(name, is_given)| is_given.then_some(name))
    }

    /// The `Host` that looks up and records answers through a node.
    async fn host(
        &self,
        node: &Host,
        accept: Option<Accept>,
        store: &Store<'_>,
    ) -> Result<Host, Failure> {
        store
            .narrow(node.max_age(self.max_age.unwrap_or(DEFAULT_MAX_AGE)), accept, self.local)
            .await
    }

    fn part_cache(&self, host: &Host, data_dir: &Path, policy: Policy) -> Option<PartCache> {
        (!self.no_parts).then(|| PartCache {
            host: host.clone(),
            data_dir: data_dir.to_owned(),
            is_fresh: policy == Policy::WriteOnly,
            withdrawn_at: None,
            verified_percent: self.verify.unwrap_or_default(),
        })
    }
}

fn parse_percent(text: &str) -> Result<f64, String> {
    let number = text.trim_end_matches('%').parse::<f64>().map_err(|error| error.to_string())?;
    if (0.0..=100.0).contains(&number) { Ok(number) } else { Err("0 to 100".to_owned()) }
}

/// How much is said about a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verbosity {
    /// Only what the user has to act on.
    Quiet,
    /// Standard error is a terminal.
    Terminal,
    /// `--verbose` is given.
    Asked,
}

/// The command line of `evalmesh run`.
pub(super) struct Invocation<'a> {
    /// The command and its arguments.
    pub(super) argv: &'a [OsString],
    /// `WriteOnly` for `--fresh`, `Replay` for `--cached-only`, and otherwise `Normal`.
    pub(super) policy: Policy,
    /// The nodes whose answers are trusted. `None` uses the node's setting.
    pub(super) accept: Option<Accept>,
    pub(super) timeout: Option<Duration>,
    pub(super) options: &'a Options,
    /// Where the node's data directory is, and whether a node may be started.
    pub(super) node: &'a NodeArgs,
    pub(super) verbosity: Verbosity,
    /// Set for a job of `evalmesh map`.
    pub(super) job: Option<&'a JobArgs>,
}

impl Invocation<'_> {
    /// Whether it cannot be a part, which has the scope and the limits of the outer command.
    fn has_own_terms(&self) -> bool {
        self.timeout.is_some() || self.options.local
    }
}

/// Runs a command or replays its cached answer. Returns the command's exit status.
pub(super) fn run(invocation: Invocation<'_>) -> Result<u8, Failure> {
    let Invocation { argv, mut policy, timeout, options, node, verbosity, job, .. } = invocation;
    // `--verify` skips the lookup at random, so that the command runs again. If its outcome differs
    // from the cached one, `evalmesh flaky` lists it.
    if options.verify.is_some_and(with_probability) && policy == Policy::Normal {
        policy = Policy::WriteOnly;
    }
    let is_nested = std::env::var_os(NESTED_RUN_VAR).is_some();
    let must_not_run = policy == Policy::Replay || options.explain || options.forget;
    if is_nested
        && !must_not_run
        && let Some(ended) = stand_in::run_nested(&invocation, policy)
    {
        return ended;
    }
    // A directory that has been removed is in no project.
    let question = if must_not_run || current_dir().is_ok() { parse_question(argv)? } else { None };
    if is_nested {
        commands::nested::mark_plain(question.as_ref());
    }
    let withheld = question.as_ref().map_or_default(Question::withheld_variables);
    // Which tools it starts is not known then.
    let for_tools = question.as_ref().map(|it| it.unlisted_among(&it.all_tool_variables()));
    // Within another run, a terminal does not ask for messages: they would be that run's output.
    let is_verbose = verbosity >= if is_nested { Verbosity::Asked } else { Verbosity::Terminal };
    let uncached = |why: Unobserved, is_news: bool| {
        tracing::debug!(%why, "running unobserved");
        // Whoever gives `--fresh` expects the earlier answer to be replaced.
        if is_verbose || is_news || (invocation.policy == Policy::WriteOnly && !is_nested) {
            note!("evalmesh: not cached: {}", one_line(&why.to_string()));
        }
        note_withheld(&for_tools.clone().unwrap_or_default());
        let timed = |timeout| stand_in::run_with_timeout(argv, &withheld, timeout);
        let may_stand_in = is_nested && commands::repeated_variable().is_none();
        let ended = timeout.filter(|_| may_stand_in).and_then(timed);
        ended.unwrap_or_else(|| run_unobserved(argv, timeout, &withheld))
    };
    // A run under such a limit replaces no answer, so none may be used there either.
    let limit = Unobserved::inherited().filter(|_| !options.forget);
    let question = cacheable(question, is_nested, invocation.has_own_terms());
    let mut question = match question.and_then(|question| limit.map_or(Ok(question), Err)) {
        Ok(question) => question,
        Err(why) if must_not_run => {
            let message = format!("this command cannot be cached here, so it has no answer: {why}");
            return Err(Failure::new(exit::NOT_HELD, message, None));
        }
        Err(why) => return uncached(why, false),
    };
    question.timeout = timeout;
    question.is_fresh = invocation.policy == Policy::WriteOnly;
    question.compares_files = options.verify.is_some();
    if let Some(&JobArgs { project_files, may_put_off, .. }) = job {
        question.turns = TurnOptions { project_files, may_put_off };
    }
    let tell_map = |skipped| job.is_some_and(|job| job.report(skipped).is_ok());
    let store = Store::find(node, &question.dirs.workspace)?;
    // The jobs of `map` have a limit of their own.
    question.agents = store.agents.clone().filter(|_| job.is_none());
    let question = Arc::new(question);
    let data_dir = store.dir.clone();
    let runtime = match runtime() {
        Err(error) if !must_not_run => return uncached(error.into(), true),
        runtime => runtime?,
    };
    runtime.block_on(async {
        let host = match store.connect().await {
            Ok(host) => host,
            Err(error) if must_not_run => return Err(error),
            Err(error) => return uncached(error.into(), is_news(&data_dir, UNREACHABLE_MARKER)),
        };
        let _ = fs::remove_file(data_dir.join(UNREACHABLE_MARKER));
        let host = options.host(&host, invocation.accept, &store).await?;
        if job.is_none() && (is_verbose || options.explain || host.accepted().is_some()) {
            warn_of_unknown_labels(&host).await;
        }
        if options.explain {
            return print_explanation(&host, &data_dir, &question).await;
        }
        if options.forget {
            return forget(&host, &data_dir, &question).await;
        }
        let on_wait = |wait: Wait<'_>| note_wait(wait, &question, is_verbose);
        let _promise = store.promise_to_restart();
        let parts = options.part_cache(&host, &data_dir, policy);
        let running = Box::pin(commands::run(&host, &data_dir, &question, policy, parts, &on_wait));
        match logging::apart_from_output(running).await {
            Ok(outcome) => {
                if let Provenance::Replayed { .. } = outcome.provenance {
                    tell_map(Skipped::Cached);
                }
                if options.verify.is_some() {
                    note_differences(&outcome, verbosity);
                }
                conclude(&host, &data_dir, &question, &outcome, verbosity).await
            }
            // Not a success, should the report get lost.
            Err(RunError::PutOff) if tell_map(Skipped::PutOff) => Ok(exit::NO_ANSWER),
            Err(error @ RunError::PutOff) => uncached(error.into(), false),
            // Always said, since a failure of this run leaves an earlier pass in force.
            Err(error @ RunError::Node(_)) if !must_not_run => uncached(error.into(), true),
            Err(error @ (RunError::Unobservable(_) | RunError::NoThread(_))) if !must_not_run => {
                uncached(error.into(), false)
            }
            Err(RunError::Missing) => {
                let reasons = explain::explain(&host, &data_dir, &question).await?.join(", ");
                Err(Failure::new(exit::NOT_HELD, reasons, "run it without --cached-only"))
            }
            Err(error) => Err(failure(error, Path::new(&argv[0]))),
        }
    })
}

/// The hash by which machines that map the same commands know that they have the same project.
/// `None` if there is nobody to split the work with. Errors are left to the jobs.
pub(super) async fn project_files(node: &NodeArgs) -> Option<Digest> {
    // All files would become inputs of the outer command.
    if std::env::var_os(NESTED_RUN_VAR).is_some() {
        return None;
    }
    let store = Store::find(node, &current_dir().ok()?).ok()?;
    let host = store.connect().await.ok()?;
    host.status().await.ok()?.fleet?;
    // The files are the same for all commands, and that of the jobs may be a placeholder.
    let question = parse_question(&["/bin/sh".into()]).ok()??;
    let files = commands::project_files(&store.dir, &question);
    // Nodes with a label split the work among themselves, and wait for no other member.
    let labels = host.call_if_known(crate::node::control::calls::usable_labels()).await.ok()?;
    let label = labels.and_then(|it| it.first().copied().flatten());
    Some(label.map_or(files, |it| Digest::of(&[&files.as_bytes()[..], it.as_bytes()].concat())))
}

fn failure(error: RunError, program: &Path) -> Failure {
    match error {
        RunError::Node(error) => error.into(),
        RunError::Start(error) => Failure::no_program(program, &error),
        error => Failure::new(exit::FAILED, error.to_string(), None),
    }
}

/// The question of a command line, if it can have an answer here.
fn cacheable(
    question: Option<Question>,
    is_nested: bool,
    has_own_terms: bool,
) -> Result<Question, Unobserved> {
    match question {
        None => Err(current_dir().map_or_else(Unobserved::from, |_| Unobserved::NotText)),
        Some(_) if is_nested && has_own_terms => Err(Unobserved::OwnTerms),
        Some(_) if is_nested && !observe::has_room_for_stand_in() => Err(Unobserved::TightLimits),
        Some(_) if is_nested => Err(Unobserved::NoPart),
        Some(question) if !question.is_cacheable() => Err(Unobserved::Platform),
        Some(question) => Ok(question),
    }
}

async fn print_explanation(
    host: &Host,
    data_dir: &Path,
    question: &Question,
) -> Result<u8, Failure> {
    let mut lines = explain::explain(host, data_dir, question).await?;
    lines.extend(explain::test_files(host, data_dir, question).await?);
    let lines = lines.iter().map(|line| format!("{}\n", one_line(line)));
    print_text(&lines.collect::<Vec<_>>().concat()).map(|()| exit::OK)
}

async fn forget(host: &Host, data_dir: &Path, question: &Question) -> Result<u8, Failure> {
    super::bucket::end_pause(host).await;
    let may_be_elsewhere = host.scope_of_questions().is_none() && is_member_away(host).await;
    let ids = match commands::forget(host, data_dir, question).await? {
        Forgotten::Answers(ids) => ids,
        Forgotten::Refutation { is_cleared } => return super::answers::refuted::report(is_cleared),
    };
    print_text(if ids.is_empty() { "there was no answer\n" } else { "retracted\n" })?;
    if ids.is_empty() && may_be_elsewhere {
        note!("evalmesh: a member that is away may have one; run this again when it is back");
    }
    note_reach(host, ids).await;
    Ok(exit::OK)
}

/// Fetches what the [`report`] of an outcome needs, and makes it.
async fn conclude(
    host: &Host,
    data_dir: &Path,
    question: &Question,
    outcome: &Outcome,
    verbosity: Verbosity,
) -> Result<u8, Failure> {
    let is_verbose = verbosity > Verbosity::Quiet;
    let replayed = async {
        let Provenance::Replayed { id, .. } = outcome.provenance else { return None };
        host.brief_record_of(id).await.ok().flatten()
    };
    let mut record = None;
    if is_verbose {
        ((), record) = tokio::join!(biased; super::bucket::warn_of_problem(host), replayed);
    }
    let names = record.as_ref().map(|_| Names::saved(data_dir));
    let is_unobserved =
        matches!(outcome.provenance, Provenance::Ran(Err(Unrecordable::Obstacle(_))));
    let is_told = is_verbose || is_unobserved && is_news(data_dir, OBSTACLE_MARKER);
    let verbosity = if is_told { verbosity.max(Verbosity::Terminal) } else { verbosity };
    withheld::note_after(outcome, question, data_dir);
    report(outcome, question, record.as_ref().zip(names.as_ref()), verbosity)
}

/// Says which earlier answers may still be replayed, since the node has missed the end of the run.
fn warn_of_lost_node(outcome: &Outcome) {
    let of_parts = match &outcome.parts.lost {
        Some(Unrecordable::Node(why)) => Some(why),
        _ => outcome.parts.unsaved_failure.as_ref(),
    };
    // A script may go on after a step has failed, and end with 0.
    if let Some(why) = of_parts {
        note!("evalmesh: warning: failures within this run may not be recorded: {}", one_line(why));
    }
    match &outcome.unsaved_end {
        Some(why) if outcome.status == 0 => {
            note!("evalmesh: warning: --fresh may not have replaced the answer: {}", one_line(why));
        }
        Some(why) => note!(
            "evalmesh: warning: this failure may not be recorded: {}. If the command has passed \
             on the same files, repeat it with `evalmesh run --fresh`",
            one_line(why)
        ),
        None => {}
    }
}

/// Says what happened, and returns the exit status. What the user has to act on is said even
/// without `--verbose`.
fn report(
    outcome: &Outcome,
    question: &Question,
    record: Option<(&Record, &Names)>,
    verbosity: Verbosity,
) -> Result<u8, Failure> {
    let is_verbose = verbosity > Verbosity::Quiet;
    if let Some(doubt @ Doubt::OtherCheckout(_)) = &outcome.doubt {
        note!("evalmesh: warning: {}", one_line(&doubt.to_string()));
    }
    warn_of_lost_node(outcome);
    let is_urgent = matches!(&outcome.provenance, Provenance::Ran(Err(why))
        if why.is_due_to_observation() || matches!(why, Unrecordable::UnmatchedInput(_)));
    if let Some(reason) = outcome.declined.as_ref().filter(|_| is_verbose) {
        note!("evalmesh: not replayed: {}", one_line(&reason.to_string()));
    }
    for line in
        text::parts(&outcome.parts, verbosity == Verbosity::Asked).iter().filter(|_| is_verbose)
    {
        note!("evalmesh: {}", one_line(line));
    }
    let files = &outcome.parts.files;
    if let Some(path) = &files.late_conflict {
        let what = format!("another runner has changed {path}, which a cached test file reads");
        note!("evalmesh: warning: {}; run this again", one_line(&what));
    }
    let mut lines = text::test_files(files, verbosity == Verbosity::Asked);
    if !is_verbose {
        // The runner's report does not tell replayed files from others.
        let has_counts = question.project.test_files && files.ran + files.cached > 0;
        lines = Vec::from_iter(lines.pop().filter(|_| has_counts));
    }
    for line in lines {
        note!("evalmesh: {}", one_line(&line));
    }
    if is_verbose || is_urgent {
        note!("evalmesh: {}", one_line(&summary(outcome, record)));
    }
    if let Some(signal) = outcome.signal {
        observe::end_with_signal(signal);
    }
    match outcome.output_error {
        // The command wrote to a pipe of ours, and could not see the error.
        Some(error) if outcome.status == 0 && error != io::ErrorKind::BrokenPipe => {
            Err(Failure::new(exit::FAILED, format!("cannot write its output: {error}"), None))
        }
        _ => Ok(outcome.status),
    }
}

/// Says what `--verify` has found, even without `--verbose`.
fn note_differences(outcome: &Outcome, verbosity: Verbosity) {
    let files: Vec<_> = outcome.differing_files.union(&outcome.parts.differing_files).collect();
    if !files.is_empty() {
        note!("evalmesh: {}", one_line(&text::differing_files(&files)));
    }
    // Otherwise the report says it.
    if verbosity == Verbosity::Quiet
        && matches!(outcome.provenance, Provenance::Ran(Err(Unrecordable::Flaky)))
    {
        note!("evalmesh: not cached: {}", Unrecordable::Flaky);
    }
}

/// An agent is always told, or it would take the wait for a hang of its tests.
fn note_wait(wait: Wait<'_>, question: &Question, is_verbose: bool) {
    let text = match wait {
        Wait::SameCommand(runner) => format!("waiting for the same command in {runner}"),
        Wait::Slot(holders) => format!("waiting for a free slot, behind {holders}"),
        Wait::GivenUp(time) => {
            format!("no slot was free for {}; running anyway", text::format_duration(time))
        }
    };
    if is_verbose || question.agent().is_some() {
        note!("evalmesh: {}", one_line(&text));
    }
}

/// Runs a build for a shim: observed, but only its parts are looked up and recorded. Returns `None`
/// if it has not run, because it cannot be observed.
pub(super) fn observe_build(
    argv: &[OsString],
    options: &Options,
    node: &NodeArgs,
) -> Option<Result<u8, Failure>> {
    logging::init_for_run();
    match try_to_observe_build(argv, options, node) {
        Ok((outcome, question)) => Some(report(&outcome, &question, None, Verbosity::Quiet)),
        Err(why) => {
            tracing::debug!(%why, "running unobserved");
            None
        }
    }
}

fn try_to_observe_build(
    argv: &[OsString],
    options: &Options,
    node: &NodeArgs,
) -> Result<(Outcome, Arc<Question>), Unobserved> {
    let question = parse_question(argv)?.ok_or(Unobserved::NotText)?;
    if let Some(obstacle) = observe::obstacle() {
        return Err(Unobserved::Obstacle(obstacle));
    }
    if let Some(why) = Unobserved::inherited() {
        return Err(why);
    }
    let store = Store::find(node, &question.dirs.workspace)?;
    let data_dir = store.dir.clone();
    let question = Arc::new(Question { agents: store.agents.clone(), ..question });
    let mut unreachable = None;
    let mut outcome = runtime()?.block_on(async {
        let mut parts = None;
        if !options.no_parts {
            match async { options.host(&store.connect().await?, None, &store).await }.await {
                Ok(host) => {
                    let _ = fs::remove_file(data_dir.join(UNREACHABLE_MARKER));
                    parts = options.part_cache(&host, &data_dir, Policy::Normal);
                }
                Err(error) => {
                    tracing::debug!(%error, "the build has no parts");
                    unreachable = Some(Unobserved::from(error).to_string());
                }
            }
        }
        let _promise = parts.as_ref().and_then(|_| store.promise_to_restart());
        let running = Box::pin(commands::observe_build(&data_dir, &question, parts));
        logging::apart_from_output(running).await
    })?;
    // Said once, as by `run`: a sandbox may keep every build from the node.
    if unreachable.is_some() && outcome.status != 0 && is_news(&data_dir, UNREACHABLE_MARKER) {
        outcome.unsaved_end = unreachable;
    }
    withheld::note_after(&outcome, &question, &data_dir);
    Ok((outcome, question))
}

/// Whether the user has not been told yet what this marker stands for. Creates the marker.
fn is_news(data_dir: &Path, marker: &str) -> bool {
    let marker = fs::File::create_new(data_dir.join(marker));
    !marker.is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists)
}

/// The question that a command line asks. `None` if the line is not UTF-8.
fn parse_question(argv: &[OsString]) -> Result<Option<Question>, Failure> {
    let text = argv.iter().map(|arg| arg.to_str().map(str::to_owned)).collect::<Option<Vec<_>>>();
    let Some(text) = text else { return Ok(None) };
    let missing = || {
        let program = Path::new(&argv[0]);
        if program.components().count() > 1 && program.exists() {
            let message = format!("{} is not executable", program.display());
            return Failure::new(exit::NOT_RUNNABLE, message, "is it a file with `chmod +x`?");
        }
        let message = format!("there is no program {}", program.display());
        Failure::new(exit::NO_PROGRAM, message, NOT_ON_PATH)
    };
    Question::new(text, current_dir()?).map_err(settings_failure)?.ok_or_else(missing).map(Some)
}

pub(super) fn current_dir() -> Result<PathBuf, Failure> {
    std::env::current_dir()
        .map_err(|error| Failure::unreadable(Path::new("the current directory"), &error))
}

pub(super) fn settings_failure(error: SettingsError) -> Failure {
    match error {
        SettingsError::Unreadable(path, error) => Failure::unreadable(&path, &error),
        SettingsError::Invalid { path, line, cause } => {
            let message = format!("{}, line {line}: {cause}", path.display());
            Failure::new(exit::INPUT, message, "docs/reference/evalmesh-toml.md has the settings")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, dispatch};

    #[test]
    fn options_that_forbid_running_also_apply_to_uncacheable_commands() {
        for option in ["--cached-only", "--explain", "--forget"] {
            let words = ["evalmesh", "run", option, "no-such-program"].map(OsString::from);
            let not_utf8 = OsString::from_vec(vec![0xff]);
            let cli = Cli::parse_from(words.into_iter().chain([not_utf8]));
            // `dispatch` turns `NOT_HELD` (no node has the answer) into `NO_ANSWER`.
            // An attempt to run it would end with `NO_PROGRAM`.
            assert_eq!(dispatch(cli.command).unwrap_err().code, exit::NO_ANSWER, "{option}");
        }
    }
}
