//! The command line of `evalmesh`: parses the arguments and dispatches to one module per
//! subcommand.
//!
//! Every subcommand returns its exit code, or a [`Failure`]. Data goes to stdout and messages to
//! stderr. The doc comments on clap types are the text of `--help`.

#![warn(clippy::print_stderr, reason = "`eprintln!` panics if stderr is closed; use `note!`")]

#[cfg(unix)]
mod agents;
mod answers;
mod background;
mod bucket;
#[cfg(unix)]
mod command;
pub mod demo;
mod escape;
pub mod exit;
mod failure;
mod fleet;
mod hand_over;
mod help;
mod json_option;
mod legacy;
mod logging;
mod manual;
mod map_job;
mod names;
mod node_args;
mod operate;
mod output;
mod overview;
mod paths;
mod programs;
mod runtime;
mod serving;
#[cfg(feature = "sim")]
mod sim;
mod stale_node;
mod version;
#[cfg(unix)]
mod wrap;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args as _, CommandFactory, FromArgMatches, Parser, Subcommand};

use self::answers::explain;
use self::answers::forget;
use self::answers::ledger;
use self::answers::pins;
use self::escape::printable;
pub use self::failure::Failure;
use self::fleet::peers;
use self::operate::config;
use self::operate::doctor;
#[cfg(unix)]
use self::operate::service;
use self::operate::status;
use self::operate::up;
use self::output::{note, print_bytes, print_text};
use self::programs::answer;
#[cfg(feature = "gpu")]
use self::programs::gpu;
#[cfg(feature = "wasm")]
use self::programs::inspect;
use self::programs::live;
use self::programs::map;
#[cfg(feature = "wasm")]
use self::programs::publish;
use self::programs::run;
#[cfg(feature = "wasm")]
use self::programs::slots;
use self::runtime::runtime;
use self::serving::api;
use self::serving::cache;
use self::serving::dashboard;
use self::serving::tape;
pub use self::version::main_with_commit;
use crate::node::config::parse_size;

/// A peer-to-peer, content-addressed cache that also computes: for commands, agents' tools, wasm
/// and GPU programs.
///
/// `evalmesh run cargo test` runs the tests once. While their inputs stay the same, the answer is
/// replayed from the cache: in this checkout, in others, and on every machine of your fleet.
#[derive(Debug, Parser)]
#[command(name = "evalmesh", version = version::text(), after_long_help = exit::HELP)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a command or a program, or replay its cached answer.
    Run(Box<run::Args>),
    /// Run a program once for each input, on all idle machines of the fleet.
    Map(Box<map::MapArgs>),
    /// Check whether a command has passed on the current files.
    ///
    /// Looks at signed records of earlier runs, and runs nothing.
    #[cfg(unix)]
    Ran(command::ran::Args),
    /// Write an `evalmesh.toml` for a team, or set up coding agents.
    ///
    /// The file lists the environment variables that commands get. Other variables are withheld,
    /// so they cannot cause a miss.
    #[cfg(unix)]
    Init(agents::Args),
    /// Tell a coding agent which checks it has yet to run.
    #[cfg(unix)]
    #[command(hide = true)]
    AgentHook(command::hook::Args),
    /// Cache the tests of tools such as `cargo` without `evalmesh run`.
    ///
    /// Installs a shim for each tool, and prints the lines to add to your shell's profile.
    #[cfg(unix)]
    Wrap(wrap::Args),
    /// Show the time, model calls and tokens that the cache has saved.
    #[cfg(unix)]
    Saved(command::reports::SavedArgs),
    /// List commands that ended differently with the same inputs.
    #[cfg(unix)]
    Flaky(command::reports::Args),
    /// Print the answer with this id.
    Get {
        #[command(flatten)]
        args: answer::GetArgs,
        #[command(flatten)]
        former: legacy::FormerGetArgs,
    },
    /// Print the output of a program or tool while it runs, on any node.
    Follow(live::FollowArgs),
    /// Show who computed an answer, when, and from which inputs.
    Explain(explain::Args),
    /// Retract an answer, or all answers derived from it or from a file.
    Forget(forget::Args),
    /// Run a node in the foreground, until Ctrl-C.
    ///
    /// Other subcommands start a node in the background if none is running.
    Up {
        #[command(flatten)]
        args: up::Args,
        #[command(flatten)]
        former: legacy::SecretArgs,
    },
    /// Stop the background node.
    ///
    /// It also exits by itself after 15 idle minutes, unless it is in a fleet, or serves a build
    /// cache or the model proxy. A command that is still waiting for an answer starts another node.
    Stop(background::StopArgs),
    /// Show the settings of the node, and where each comes from.
    Config(config::Args),
    /// Print an invitation to this machine's fleet, or list or revoke them.
    Invite(fleet::InviteArgs),
    /// Join a fleet with an invitation.
    ///
    /// Reads it from `--file`, else from the variable `EVALMESH_INVITATION`, else from the file
    /// that `EVALMESH_INVITATION_FILE` names, else from standard input.
    Join(fleet::JoinArgs),
    /// Leave the fleet.
    ///
    /// The node keeps its own answers, and closes its port. The fleet keeps its copies of them, and
    /// the machines that this one invited stay.
    Leave(fleet::LeaveArgs),
    /// Serve as the remote cache of a build tool.
    ///
    /// Works with Bazel, ccache, Gradle, moon, Nx, sccache and Turborepo. The node listens on this
    /// machine only, and serves what any node of its fleet has. The cache stays on until `--off`.
    Cache(cache::Args),
    /// Print the address and token of the node's JSON API.
    ///
    /// The clients for Python and TypeScript run this by themselves. The node listens on this
    /// machine only.
    Api(api::Args),
    /// Record a program's calls of language models, and replay them.
    ///
    /// Runs the command with the base URLs of the SDKs, such as `OPENAI_BASE_URL`, set to a local
    /// proxy. Without a command, prints these variables for the proxy of the node.
    Tape(tape::Args),
    /// Show the health, hit rate and work of the running node.
    Status(status::Args),
    /// Look for problems on this machine and in its fleet.
    Doctor(doctor::Args),
    /// Open a page with the fleet's machines, hits and running work.
    Dashboard(dashboard::Args),
    /// Print the node's metrics, or how Prometheus can scrape them.
    Metrics(dashboard::MetricsArgs),
    /// Run the node as a service of systemd or launchd, from boot on.
    #[cfg(unix)]
    #[command(subcommand)]
    Service(service::Command),
    /// Print the script that completes evalmesh's arguments in a shell.
    Completions(manual::CompletionsArgs),
    /// Write the man pages into a directory.
    #[command(hide = true)]
    ManPages(manual::PagesArgs),
    /// List the peers of the running node, or expel or promote one.
    Peers(peers::PeersArgs),
    /// List the GPUs, with the results of their self-tests.
    #[cfg(feature = "gpu")]
    Devices(gpu::devices::Args),
    /// List the other nodes that hold an answer.
    Holders(peers::HoldersArgs),
    /// Check whether a wasm program can run, and show what it needs.
    #[cfg(feature = "wasm")]
    Inspect(inspect::Args),
    /// Compile a wasm program for other nodes, and sign it.
    #[cfg(feature = "wasm")]
    Publish(publish::Args),
    /// Manage slots: wasm programs registered under a name.
    #[cfg(feature = "wasm")]
    #[command(subcommand)]
    Slot(slots::Command),
    /// Run the program of a slot.
    #[cfg(feature = "wasm")]
    Call(slots::CallArgs),
    /// Inspect, verify, repair or compact the node's log on disk.
    #[command(subcommand)]
    Ledger(ledger::Command),
    /// Protect answers from eviction.
    Pin(pins::ChangeArgs),
    /// Undo `pin`.
    Unpin(pins::ChangeArgs),
    /// List the pinned answers.
    Pins(pins::ListArgs),
    /// Start three nodes on this machine and show how they share answers.
    Demo(demo::Args),
    /// Simulate fleets with crashes, partitions and disk faults.
    #[cfg(feature = "sim")]
    #[command(subcommand)]
    Sim(sim::Command),
    /// The former spelling of `run`.
    #[command(hide = true)]
    Eval(Box<legacy::EvalArgs>),
}

/// An output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// Text for people.
    Text,
    /// JSON for programs.
    Json,
}

/// The option `--data`. It selects the node, since each node has its own data directory.
#[derive(Debug, Clone, clap::Args)]
struct DataDir {
    /// The node's data directory [default: `evalmesh` in the user's data directory].
    #[arg(long = "data", value_name = "DIR", env = "EVALMESH_DATA")]
    data: Option<PathBuf>,
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    #[cfg(unix)]
    if let Some(result) = command::stand_in::run_if_redirected() {
        return exit_code(result);
    }
    // Nodes start this executable as their compiler and GPU workers. In a worker, this never
    // returns.
    #[cfg(any(feature = "gpu", feature = "wasm"))]
    crate::evaluator::worker::enter_worker_role();
    #[cfg(target_os = "linux")]
    make_undumpable();
    // This executable may have been started through a shim: a stand-in for a tool such as `cargo`,
    // which `evalmesh wrap` installs.
    #[cfg(unix)]
    if let Some(result) = wrap::run_as_shim() {
        return exit_code(result);
    }
    if let Some(command) = parse_run(std::env::args_os().skip(1)) {
        return exit_code(dispatch(command));
    }
    let parsed = parser().try_get_matches().and_then(|mut it| Cli::from_arg_matches_mut(&mut it));
    #[cfg(feature = "wasm")]
    if let Some(args) = legacy::call::Args::recognize(match &parsed {
        Ok(Cli { command: Command::Call(args) }) => Some(args),
        _ => None,
    }) {
        return exit_code(legacy::call::run(args));
    }
    let cli = match parsed {
        Ok(cli) => cli,
        // `run` and `call` exit with the status of the program that they run. Wrong usage must not
        // look like such a status.
        Err(error)
            if error.use_stderr()
                && std::env::args_os()
                    .nth(1)
                    .is_some_and(|verb| verb == "run" || verb == "call") =>
        {
            let _ = error.print();
            return ExitCode::from(exit::NO_ANSWER);
        }
        // Only now build the grouped help, which a successful parse does not need.
        Err(error) => {
            suggest_run(help::grouped(parser()).try_get_matches().err().unwrap_or(error)).exit()
        }
    };
    exit_code(dispatch(cli.command))
}

/// The definition of the command line.
fn parser() -> clap::Command {
    json_option::with_both_spellings(Cli::command())
}

/// Parses `run` and its arguments. Defining all other subcommands too would be a large share of a
/// hit. `None` leaves the words to [`parser`], which alone prints help and errors.
fn parse_run(words: impl Iterator<Item = OsString>) -> Option<Command> {
    let mut words = words.peekable();
    if words.peek()? != "run" {
        return None;
    }
    let run = json_option::with_both_spellings(run::Args::augment_args(clap::Command::new("run")));
    let args = run.try_get_matches_from(words).and_then(|it| run::Args::from_arg_matches(&it));
    Some(Command::Run(Box::new(args.ok()?)))
}

/// Adds a tip to the error for `evalmesh cargo test`, which lacks `run`.
fn suggest_run(mut error: clap::Error) -> clap::Error {
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if error.kind() == ErrorKind::InvalidSubcommand
        && let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand)
        && first == **word
        && is_program(word)
    {
        let tip = format!("to run a program, use 'evalmesh run {}'", printable(word));
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn is_program(word: &str) -> bool {
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs = std::env::split_paths(&dirs).chain([PathBuf::new()]);
    dirs.any(|dir| dir.join(word).is_file())
}

/// Runs a subcommand. For `run` and `call`, `with_reserved_code` maps evalmesh's own failures to
/// the exit codes 125 to 127, as `env` does, to set them apart from the status of the user's
/// program.
fn dispatch(command: Command) -> Result<u8, Failure> {
    match command {
        Command::Run(args) => run::run(&args).map_err(Failure::with_reserved_code),
        #[cfg(unix)]
        Command::Ran(args) => command::ran::run(&args),
        #[cfg(unix)]
        Command::Init(args) => agents::init(&args),
        #[cfg(unix)]
        Command::AgentHook(args) => command::hook::run(&args),
        #[cfg(unix)]
        Command::Wrap(args) => wrap::wrap(&args),
        #[cfg(unix)]
        Command::Saved(args) => command::reports::saved(&args),
        #[cfg(unix)]
        Command::Flaky(args) => command::reports::flaky(&args),
        Command::Get { args, former } => {
            legacy::get(&former, args.id, &args.node.data).unwrap_or_else(|| answer::get(&args))
        }
        Command::Explain(args) => explain::run(&args),
        Command::Forget(args) => forget::run(&args),
        Command::Up { args, .. } => up::run(&args),
        Command::Stop(args) => background::stop(&args),
        Command::Config(args) => config::run(&args),
        Command::Invite(args) => fleet::invite(&args),
        Command::Join(args) => fleet::join(&args),
        Command::Tape(args) => tape::run(&args),
        Command::Leave(args) => fleet::leave(&args),
        Command::Cache(args) => cache::run(&args),
        Command::Api(args) => api::run(&args),
        Command::Map(args) => map::run(&args).map_err(Failure::with_reserved_code),
        Command::Follow(args) => live::follow(&args).map_err(Failure::with_reserved_code),
        Command::Status(args) => status::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        #[cfg(unix)]
        Command::Service(command) => service::run(&command),
        Command::Completions(args) => manual::completions(&args, parser()),
        Command::ManPages(args) => manual::pages(&args, parser()),
        Command::Dashboard(args) => dashboard::run(&args),
        Command::Metrics(args) => dashboard::metrics(&args),
        Command::Peers(args) => peers::peers(&args),
        Command::Holders(args) => peers::holders(&args),
        #[cfg(feature = "gpu")]
        Command::Devices(args) => gpu::devices::run(&args),
        #[cfg(feature = "wasm")]
        Command::Inspect(args) => inspect::run(&args),
        #[cfg(feature = "wasm")]
        Command::Publish(args) => publish::run(&args),
        #[cfg(feature = "wasm")]
        Command::Slot(command) => slots::run(command),
        #[cfg(feature = "wasm")]
        Command::Call(args) => slots::call(&args).map_err(Failure::with_reserved_code),
        Command::Ledger(command) => ledger::run(&command),
        Command::Pin(args) => pins::pin(&args),
        Command::Unpin(args) => pins::unpin(&args),
        Command::Pins(args) => pins::list(&args),
        Command::Demo(args) => demo::run(&args),
        #[cfg(feature = "sim")]
        Command::Sim(command) => sim::run(&command),
        Command::Eval(args) => legacy::eval(&args),
    }
}

/// Converts a subcommand's result to an exit code, and prints the failure, if any.
fn exit_code(result: Result<u8, Failure>) -> ExitCode {
    match result {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            note!("{failure}");
            ExitCode::from(failure.code)
        }
    }
}

/// Forbids ptrace and core dumps, so that other processes of this user cannot read the node's
/// private key from memory.
#[cfg(target_os = "linux")]
fn make_undumpable() {
    // The observer of an outer `evalmesh run` has to read the calls of a nested one.
    if std::env::var_os(crate::commands::NESTED_RUN_VAR).is_some()
        && std::env::args_os().nth(1).is_some_and(|verb| verb == "run")
    {
        return;
    }
    // Wasmtime resets wasm memories faster with `/proc/self/pagemap`, which an undumpable process
    // cannot open.
    #[cfg(feature = "wasm")]
    crate::evaluator::wasm::open_page_map();
    // This fails only for an invalid argument.
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_is_parsed_alone_as_among_all_subcommands() {
        let alone = |line: &str| parse_run(line.split_whitespace().map(OsString::from));
        for line in [
            "run make",
            "run -v --fresh --timeout 5s cargo test --help",
            "run --format json a.wasm -- x",
            "run -- help --version",
        ] {
            let matches = parser().no_binary_name(true).try_get_matches_from(line.split(' '));
            let among_all = Cli::from_arg_matches(&matches.unwrap()).unwrap().command;
            assert_eq!(format!("{:?}", alone(line).unwrap()), format!("{among_all:?}"));
        }
        for line in ["", "ran make", "run", "run --help", "run --timeout never make"] {
            assert!(alone(line).is_none(), "{line}");
        }
    }
}
