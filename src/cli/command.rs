//! `evalmesh run` for commands of the system, such as `cargo test`, and `evalmesh ran`, `saved` and
//! `flaky`.
//!
//! The node remembers how a command ended, and with which inputs: files, arguments and variables.
//! With the same inputs it is answered from memory. [`crate::commands`] does the work.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::command_node::NodeArgs;
use super::{Failure, background, exit, print_text, printable, runtime};
use crate::cassette::Selection;
use crate::commands::{
    self, NESTED_RUN_VAR, Outcome, Provenance, Question, RunError, Verdict, find_program, saved,
};
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::node::control::Client;
use crate::node::unix_micros;
use crate::observe;
use crate::record::{Record, RootKind};
use crate::request::{Accept, Name};
use crate::tools::{FLAKY, Host, Miss, NoAnswer, Policy, state};

/// Older answers are not used by default. A command may depend on the date or on file times, which
/// are not observed.
const MAX_AGE: Duration = Duration::from_hours(7 * 24);
/// Inputs that a message names at most, if they differ.
const SHOWN: usize = 5;
/// Flaky commands that are listed at most.
const LISTED: usize = 100;

/// How a command is answered.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct Options {
    /// Do not use answers of commands that are older, for example `12h` [default: 7days].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    max_age: Option<Duration>,
    /// Run so many of the remembered commands again, to see whether they end in the same way.
    #[arg(long, value_name = "PERCENT", env = "EVALMESH_VERIFY", value_parser = percent)]
    verify: Option<f64>,
    /// Keep the answer on this machine. Other machines cannot get it.
    #[arg(long)]
    local: bool,
    /// Do not run the command: say what has changed since it ran.
    #[arg(long)]
    explain: bool,
    /// Do not run the command: take its answer back.
    #[arg(long, conflicts_with = "explain")]
    forget: bool,
}

impl Options {
    /// The first given option that is refused for wasm and GPU programs. The others are ignored.
    pub(super) fn given(&self) -> Option<&'static str> {
        let given =
            [("--local", self.local), ("--explain", self.explain), ("--forget", self.forget)];
        given.into_iter().find_map(|(name, is_given)| is_given.then_some(name))
    }
}

fn percent(text: &str) -> Result<f64, String> {
    let number = text.trim_end_matches('%').parse::<f64>().map_err(|error| error.to_string())?;
    if (0.0..=100.0).contains(&number) { Ok(number) } else { Err("0 to 100".to_owned()) }
}

/// The command line of `evalmesh run`.
pub(super) struct Asked<'a> {
    /// The command and its arguments.
    pub(super) line: &'a [OsString],
    pub(super) policy: Policy,
    pub(super) accept: Option<Accept>,
    pub(super) timeout: Option<Duration>,
    pub(super) options: &'a Options,
    pub(super) node: &'a NodeArgs,
    pub(super) is_verbose: bool,
}

/// Runs a command, or answers it from memory.
pub(super) fn run(asked: Asked<'_>) -> Result<u8, Failure> {
    let Asked { line, mut policy, accept, timeout, options, node, is_verbose } = asked;
    // What cannot be remembered runs as without evalmesh.
    let unobserved = || run_unobserved(line, timeout);
    let question = question_of(line)?;
    // A command that an observed command starts is observed with it.
    let is_inside = std::env::var_os(NESTED_RUN_VAR).is_some();
    let is_remembered = |question: &Question| {
        !is_inside && (observe::IS_POSSIBLE || question.declared_inputs().is_some())
    };
    let Some(mut question) = question.filter(is_remembered) else {
        return unobserved();
    };
    question.timeout = timeout;
    // To verify a remembered answer, the command runs again.
    if options.verify.is_some_and(is_chosen) && policy == Policy::Normal {
        policy = Policy::WriteOnly;
    }
    let data = node.data.resolve()?;
    runtime()?.block_on(async {
        let client = match connect(node, &data).await {
            Ok(client) => Arc::new(client),
            Err(error) if policy == Policy::Replay || options.explain || options.forget => {
                return Err(error);
            }
            Err(_) => return unobserved(),
        };
        let host = Host::from(Arc::clone(&client)).max_age(options.max_age.unwrap_or(MAX_AGE));
        let host = accept.into_iter().fold(host, |host, accept| host.accept(accept));
        let host = if options.local { host.scope(of_this_machine(&data)?) } else { host };
        if options.explain {
            return explain(commands::find_verdict(&host, &question).await);
        }
        if options.forget {
            let was_there = commands::forget(&host, &data, &question).await?;
            let text = if was_there { "taken back\n" } else { "there was no answer\n" };
            return print_text(text).map(|()| exit::OK);
        }
        let on_wait = if is_verbose { say_waiting } else { || () };
        match commands::run(&host, &data, question, policy, on_wait).await {
            Ok(outcome) => {
                if is_verbose {
                    let record = match outcome.id {
                        Some(id) => client.explain(id).await.ok(),
                        None => None,
                    };
                    eprintln!("evalmesh: {}", printable(&summary(&outcome, record.as_ref())));
                }
                Ok(outcome.status)
            }
            Err(RunError::Node(_) | RunError::Unobservable) if policy != Policy::Replay => {
                unobserved()
            }
            Err(RunError::Node(error)) => Err(no_answer(error)),
            Err(RunError::Start(error)) => Err(Failure::no_program(Path::new(&line[0]), &error)),
            Err(error) => Err(Failure::new(exit::FAILED, error.to_string(), None)),
        }
    })
}

/// Connects with the node. Starts one if there is none, unless `--no-daemon` was given.
async fn connect(node: &NodeArgs, data: &Path) -> Result<Client, Failure> {
    if node.starts_one() {
        background::connect(data).await
    } else {
        Ok(Client::connect(data).await?)
    }
}

/// A namespace that only this machine knows. It is a part of the question, and whoever wants an
/// answer must know its question. So no other machine can get it.
fn of_this_machine(data: &Path) -> Result<Name, Failure> {
    let context = "evalmesh 2026-12-23 answers of one machine";
    let key = crate::node::secret(data).map_err(|error| Failure::unreadable(data, &error))?;
    let secret = Digest::from_bytes(blake3::derive_key(context, &key));
    Ok(format!("local-{secret}").parse().map_err(EvalError::from)?)
}

fn say_waiting() {
    eprintln!("evalmesh: looks for its answer, or waits for another process that runs it now");
}

/// Returns `true` with this probability.
fn is_chosen(percent: f64) -> bool {
    let random = crate::node::random().map_or(0, u32::from_le_bytes);
    f64::from(random) < percent / 100.0 * f64::from(u32::MAX)
}

/// The question that a command line asks. `None` if the line is not UTF-8.
fn question_of(line: &[OsString]) -> Result<Option<Question>, Failure> {
    let folder = std::env::current_dir()
        .map_err(|error| Failure::unreadable(Path::new("the current folder"), &error))?;
    let text = line.iter().map(|arg| arg.to_str().map(str::to_owned)).collect::<Option<Vec<_>>>();
    let Some(text) = text else { return Ok(None) };
    let missing = || {
        let program = Path::new(&line[0]);
        if program.components().count() > 1 && program.exists() {
            let message = format!("{} is no program that you may run", program.display());
            return Failure::new(exit::NOT_RUNNABLE, message, "is it a file with `chmod +x`?");
        }
        let message = format!("there is no program {}", program.display());
        Failure::new(
            exit::NO_PROGRAM,
            message,
            "it is not on the PATH; name its file, as in `./program`",
        )
    };
    let question = Question::new(text, folder)
        .map_err(|error| Failure::unreadable(Path::new("evalmesh.toml"), &error))?;
    question.ok_or_else(missing).map(Some)
}

fn no_answer(error: NoAnswer) -> Failure {
    match error {
        NoAnswer::Node(error) => error.into(),
        NoAnswer::Missing(_) => Failure::new(
            exit::NOT_HELD,
            differences(&error).join(", "),
            "run it without --cached-only",
        ),
    }
}

/// Why a command is not answered from memory, for people.
fn differences(error: &NoAnswer) -> Vec<String> {
    match error {
        NoAnswer::Missing(Miss::NeverSeen(_)) => {
            vec!["it never ran with these arguments and variables".to_owned()]
        }
        NoAnswer::Missing(Miss::RootsDiffer(nearest)) => {
            let differs = |name: &String| format!("{} differs", state::display_path(name));
            let more = nearest.differs.len().saturating_sub(SHOWN);
            let more = (more > 0).then(|| format!("and {more} more"));
            nearest.differs.iter().take(SHOWN).map(differs).chain(more).collect()
        }
        error => vec![error.to_string()],
    }
}

/// Prints whether the inputs are the same as when the command last ran, or what differs.
fn explain(found: Result<(Verdict, ContentId), NoAnswer>) -> Result<u8, Failure> {
    let lines = match found {
        Ok((verdict, _)) => vec![format!("its inputs are the same as for {}", verdict.output)],
        Err(NoAnswer::Node(error)) => return Err(error.into()),
        Err(error) => differences(&error),
    };
    print_text(&(lines.join("\n") + "\n")).map(|()| exit::OK)
}

/// A time for people: whole seconds, or milliseconds.
fn rounded(time: Duration) -> String {
    let second = Duration::from_secs(1);
    let unit = if time < second { Duration::from_millis(1) } else { second };
    let whole = time.as_nanos() / unit.as_nanos() * unit.as_nanos();
    humantime::format_duration(Duration::from_nanos(u64::try_from(whole).unwrap_or(0))).to_string()
}

fn ago(record: &Record) -> String {
    let ago = unix_micros().saturating_sub(record.observed_at);
    format!("{} ago on {}", rounded(Duration::from_micros(ago)), record.producer.short())
}

/// One line about what happened.
fn summary(outcome: &Outcome, record: Option<&Record>) -> String {
    match &outcome.provenance {
        Provenance::Ran(Ok(())) => format!("ran, {}, kept", rounded(outcome.took)),
        Provenance::Ran(Err(why)) => format!("ran, {}, not kept: {why}", rounded(outcome.took)),
        Provenance::Replayed { original_duration } => {
            let ago = record.map_or_else(String::new, |record| format!(", {}", ago(record)));
            format!(
                "same inputs{ago}; saved {}",
                rounded(original_duration.saturating_sub(outcome.took))
            )
        }
    }
}

/// Runs the command in the place of this process. Returns only if that fails.
fn run_unobserved(line: &[OsString], timeout: Option<Duration>) -> Result<u8, Failure> {
    if let Some(timeout) = timeout {
        // The program `timeout` ends the command in time.
        let time = format!("{}s", timeout.as_secs_f64());
        let line: Vec<_> =
            ["timeout".into(), time.into()].into_iter().chain(line.to_vec()).collect();
        return run_unobserved(&line, None);
    }
    let program = find_program(Path::new(&line[0])).unwrap_or_else(|| PathBuf::from(&line[0]));
    become_program(&program, line)
}

/// Runs this file in the place of this process. Returns only if that fails. The first argument is
/// the name by which the program is called.
pub(super) fn become_program(program: &Path, line: &[OsString]) -> Result<u8, Failure> {
    use std::os::unix::process::CommandExt;

    let error = std::process::Command::new(program).arg0(&line[0]).args(&line[1..]).exec();
    Err(Failure::no_program(program, &error))
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit status: 0 if it was green, 1 if it was red or never ran on these files."
)]
pub(super) struct RanArgs {
    /// The command, as it was run.
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    line: Vec<OsString>,
    /// Whose records to believe: `own`, `members` of the fleet, or the ids of some nodes with
    /// commas between them. An agent can forge those of its own machine.
    #[arg(long, value_name = "WHOSE")]
    accept: Option<Accept>,
    /// Look for an answer that `run --local` kept on this machine.
    #[arg(long)]
    local: bool,
    /// How old the answer may be [default: 7days].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    max_age: Option<Duration>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// `evalmesh ran`: says from signed records whether a command was green on the files as they are
/// now. Green means that its exit status was 0.
pub(super) fn ran(args: &RanArgs) -> Result<u8, Failure> {
    let data = args.node.data.resolve()?;
    let Some(question) = question_of(&args.line)? else {
        return Err(Failure::new(exit::USAGE, "the command is not UTF-8", None));
    };
    let found = runtime()?.block_on(async {
        let client = Arc::new(connect(&args.node, &data).await?);
        let host = Host::from(Arc::clone(&client)).max_age(args.max_age.unwrap_or(MAX_AGE));
        let accept = args.accept.clone();
        let host = accept.into_iter().fold(host, |host, accept| host.accept(accept));
        let host = if args.local { host.scope(of_this_machine(&data)?) } else { host };
        Ok::<_, Failure>(match commands::find_verdict(&host, &question).await {
            Ok((verdict, id)) => Ok((verdict, client.explain(id).await?)),
            Err(NoAnswer::Node(error)) => return Err(error.into()),
            Err(missing) => Err(differences(&missing)),
        })
    })?;
    let is_green = found.as_ref().is_ok_and(|(verdict, _)| verdict.status == 0);
    if args.json {
        let object = match &found {
            Ok((verdict, record)) => json!({
                "green": is_green,
                "status": verdict.status,
                "output": verdict.output,
                "producer": record.producer.to_string(),
                "observed_at_us": record.observed_at,
                "same_variables": verdict.has_same_environment(&question),
            }),
            Err(differs) => json!({ "green": false, "differs": differs }),
        };
        print_text(&format!("{object}\n"))?;
    } else {
        print_text(&match &found {
            Ok((verdict, record)) => {
                let colour = if is_green { "green" } else { "red" };
                let with = if verdict.has_same_environment(&question) {
                    ""
                } else {
                    ", with other variables"
                };
                format!(
                    "{colour}, {}{with}; its output: evalmesh get {}\n",
                    ago(record),
                    verdict.output
                )
            }
            Err(differs) => format!("never on these files: {}\n", differs.join(", ")),
        })?;
    }
    Ok(if is_green { exit::OK } else { exit::FAILED })
}

#[derive(Debug, clap::Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    node: NodeArgs,
}

/// `evalmesh saved`: how much time remembered commands have saved on this machine.
pub(super) fn saved(args: &ListArgs) -> Result<u8, Failure> {
    let data: PathBuf = args.node.data.resolve()?;
    let saved = saved::read(&data).map_err(|error| Failure::unreadable(&data, &error))?;
    let mut rows: Vec<_> = saved.into_iter().collect();
    rows.sort_by_key(|(_, saved)| std::cmp::Reverse(saved.time));
    let total: Duration = rows.iter().map(|(_, saved)| saved.time).sum();
    let row = |(command, saved): &(String, saved::Saved)| {
        format!("{:>12}  {:>6} x  {command}\n", rounded(saved.time), saved.answers)
    };
    let rows: String = rows.iter().map(row).collect();
    print_text(&format!("{rows}{:>12}  in all\n", rounded(total))).map(|()| exit::OK)
}

/// `evalmesh flaky`: commands that ended differently with the same inputs.
pub(super) fn flaky(args: &ListArgs) -> Result<u8, Failure> {
    let data = args.node.data.resolve()?;
    let kind = FLAKY.parse().map_err(EvalError::from)?;
    let records = runtime()?.block_on(async {
        let client = connect(&args.node, &data).await?;
        Ok::<_, Failure>(client.select(Selection::Kind(kind), LISTED).await?)
    })?;
    let row = |record: &Record| {
        let mut roots = record.trace.iter().flat_map(|trace| &trace.roots);
        let asked = roots.find(|root| root.kind == RootKind::Question);
        let asked = asked.map_or(String::new(), |root| commands::display_command(&root.name));
        format!("{}  {asked}\n    evalmesh get {}\n", ago(record), record.request)
    };
    print_text(&records.iter().map(row).collect::<String>()).map(|()| exit::OK)
}
