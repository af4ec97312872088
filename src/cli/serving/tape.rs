//! `evalmesh tape`: runs a command whose model calls go through the proxy, or prints the variables
//! that lead to the proxy of the node.
//!
//! With a command, this process serves the proxy and the JSON API on a port of its own, for as long
//! as the command runs.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use super::door;
use crate::cli::node_args::NodeArgs;
use crate::cli::runtime::stop_signal;
use crate::cli::{Failure, Format, exit, note, print_text, runtime};
use crate::client::Host;
use crate::error::EvalError;
use crate::node::Node;
use crate::serve::door::Purpose;
use crate::serve::proxy::{Options, Setup, is_test, preload};
use crate::serve::routes::Routes;
use crate::tools::PLACEHOLDER_KEY;

const TAPE_VARIABLE: &str = "EVALMESH_TAPE";
const POLICY_VARIABLE: &str = "EVALMESH_TAPE_POLICY";
/// The variables of API keys in the official SDKs, and their names in Vercel's AI SDK.
const AI_SDK_KEYS: [(&str, &str); 2] =
    [("AZURE_OPENAI_API_KEY", "AZURE_API_KEY"), ("GEMINI_API_KEY", "GOOGLE_GENERATIVE_AI_API_KEY")];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Record into this file and replay from it, in place of the node [env: `EVALMESH_TAPE`].
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// One of normal, read-only, write-only, disabled, replay and once [default: normal] [env:
    /// `EVALMESH_TAPE_POLICY`].
    #[arg(long, value_name = "POLICY")]
    policy: Option<String>,
    /// The upstream for the `openai` SDK [default: `OPENAI_BASE_URL`, else the provider].
    #[arg(long, value_name = "URL")]
    openai: Option<String>,
    /// The upstream for the `anthropic` SDK [default: `ANTHROPIC_BASE_URL`, else the provider].
    #[arg(long, value_name = "URL")]
    anthropic: Option<String>,
    /// How long an upstream may be silent [default: 10m].
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// How to print the variables.
    #[arg(long, value_name = "FORMAT", default_value = "text", conflicts_with = "command")]
    format: Format,
    #[command(flatten)]
    node: NodeArgs,
    /// The command and its arguments.
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    command: Vec<OsString>,
}

impl Args {
    fn options(&self) -> Result<Options, Failure> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let tape = self.file.clone().or_else(|| variable(TAPE_VARIABLE).map(PathBuf::from));
        let absolute = |path: PathBuf| {
            std::path::absolute(&path).map_err(|it| Failure::unreadable(&path, &it))
        };
        let inherited = || Some(variable(POLICY_VARIABLE)?.to_string_lossy().into_owned());
        Ok(Options {
            tape: tape.map(absolute).transpose()?,
            policy: self.policy.clone().or_else(inherited),
            upstreams: [("openai", &self.openai), ("anthropic", &self.anthropic)]
                .map(|(name, url)| (name.to_owned(), url.clone()))
                .into(),
            timeout: self.timeout.map(|timeout| timeout.as_secs_f64()),
            env: None,
            dirs: self.dirs(),
            preload: false,
            runs_no_tests: self.runs_a_script(),
        })
    }

    /// Whether the command is an interpreter with a script that is no test.
    fn runs_a_script(&self) -> bool {
        let [program, script, ..] = &self.command[..] else { return false };
        let program = Path::new(program).file_name().unwrap_or_default().to_string_lossy();
        let is_interpreter = program.starts_with("python") || program == "node";
        is_interpreter && Path::new(script).is_file() && !is_test(Path::new(script))
    }

    /// Where the command may look for `.env` files: here, and beside the files and modules that it
    /// names.
    fn dirs(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        for (index, word) in self.command.iter().enumerate() {
            // As in `--env-file=config/.env`.
            let Some(word) = word.to_str().and_then(|it| it.rsplit('=').next()) else { continue };
            let is_installed_program = index == 0 && Path::new(word).is_absolute();
            if is_installed_program {
                continue;
            }
            // The second is for `npm --prefix DIR` and `make -C DIR`.
            files.extend([PathBuf::from(word), Path::new(word).join(".env")]);
            // As in `python -m app.main` and `uvicorn app.main:api`.
            let module = word.split(':').next().unwrap_or(word).replace('.', "/");
            if index > 0 && !module.is_empty() && !module.starts_with('/') {
                for root in [Path::new(""), Path::new("src")] {
                    files.push(root.join(format!("{module}.py")));
                    files.push(root.join(&module).join("__main__.py"));
                }
            }
        }
        let files = files.into_iter().filter(|it| it.is_file()).flat_map(std::path::absolute);
        let dirs = files.filter_map(|file| Some(file.parent()?.to_owned()));
        dirs.chain(std::env::current_dir()).collect()
    }
}

pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let runtime = runtime()?;
    let result = match args.command.split_first() {
        None => runtime.block_on(print_variables(args)),
        Some((program, arguments)) => runtime
            .block_on(run_command(args, Command::new(program).args(arguments)))
            .map_err(Failure::with_reserved_code),
    };
    runtime.shutdown_background();
    result
}

fn setup(options: &Options) -> Result<Setup, Failure> {
    let setup = Setup::new(options.clone())
        .map_err(|why| Failure::new(exit::USAGE, why, "see `evalmesh tape --help`"))?;
    for text in &setup.notes {
        note!("evalmesh: {text}");
    }
    Ok(setup)
}

/// The variables by which tools find the tape and the policy.
fn variables_for_tools(options: &Options) -> impl Iterator<Item = (&'static str, String)> {
    let tape = options.tape.as_ref().map(|tape| (TAPE_VARIABLE, tape.display().to_string()));
    tape.into_iter().chain(options.policy.clone().map(|policy| (POLICY_VARIABLE, policy)))
}

/// The variables that keep requests to the door away from an HTTP proxy, if one is set.
fn no_proxy() -> Vec<(&'static str, String)> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    if ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"]
        .iter()
        .all(|it| variable(it).is_none())
    {
        return Vec::new();
    }
    let hosts = match variable("no_proxy").or_else(|| variable("NO_PROXY")) {
        Some(hosts) if hosts.split(',').any(|host| ["*", "127.0.0.1"].contains(&host)) => hosts,
        Some(hosts) => format!("{hosts},127.0.0.1"),
        None => "127.0.0.1".to_owned(),
    };
    vec![("no_proxy", hosts.clone()), ("NO_PROXY", hosts)]
}

async fn print_variables(args: &Args) -> Result<u8, Failure> {
    let options = args.options()?;
    let mut setup = setup(&options)?.for_shell();
    if let Some(tape) = &options.tape {
        let host = host_for_tape(tape).await?;
        setup = setup.with_tape_of(&host).await?;
        host.close().await;
    }
    let address = door::open(&args.node).await?;
    door::keep_open(&args.node.data.resolve()?)?;
    let urls = setup.variables(&address.url(), &address.secret);
    let variables = urls.into_iter().chain(variables_for_tools(&options)).chain(no_proxy());
    print_text(&match args.format {
        Format::Json => format!("{}\n", variables.collect::<serde_json::Value>()),
        Format::Text => {
            let line = |(name, value): (&str, String)| {
                format!("export {name}='{}'\n", value.replace('\'', r"'\''"))
            };
            variables.map(line).collect()
        }
    })?;
    Ok(exit::OK)
}

/// A node in memory, after a check that the tape can be read.
async fn host_for_tape(tape: &Path) -> Result<Host, Failure> {
    let host = Host::from(Node::builder().start()?);
    let checked = host.tape(tape).check_tape().await;
    match checked {
        Ok(()) => Ok(host),
        Err(EvalError::Failed(why)) => Err(Failure::new(exit::INPUT, why, None)),
        Err(other) => Err(other.into()),
    }
}

async fn run_command(args: &Args, command: &mut Command) -> Result<u8, Failure> {
    crate::node::bucket_calls::withhold_key(command);
    let options = args.options()?;
    let failed = |error: io::Error| Failure::new(exit::FAILED, error.to_string(), None);
    let setup = setup(&options)?.counted().map_err(failed)?;
    let host = if let Some(tape) = &options.tape {
        // All processes of the command record, or all replay.
        host_for_tape(tape).await?.for_one_run()
    } else {
        let node = args.node.open_for_tools().await?;
        crate::cli::stale_node::check_accept(&node, &args.node.data.resolve()?).await?;
        node
    };
    let setup = setup.with_tape_of(&host).await?;
    let (address, listener) = door::temporary().await?;
    command
        .envs(setup.variables(&address.url(), &address.secret))
        .env("EVALMESH_API_URL", address.url())
        .env("EVALMESH_API_TOKEN", address.token(Purpose::Api))
        .envs(variables_for_tools(&options).chain(no_proxy()));
    let is_replay = !setup.session.applied_to(&host).may_run().await?;
    if is_replay {
        let missing = setup.missing_keys(&host).await?;
        let of_ai_sdk = AI_SDK_KEYS.into_iter().filter(|(official, name)| {
            missing.contains(official) && std::env::var_os(name).is_none()
        });
        command.envs(of_ai_sdk.map(|(_, name)| (name, PLACEHOLDER_KEY)));
        command.envs(missing.into_iter().map(|name| (name, PLACEHOLDER_KEY)));
    }
    match preload::node_options() {
        Ok(node_options) => {
            let routes = setup.routes(&address.url(), &address.secret);
            let routes = serde_json::json!({ "routes": routes, "replay": is_replay });
            command.env("NODE_OPTIONS", node_options);
            command.env(preload::ROUTES_VARIABLE, routes.to_string());
        }
        // Most commands do without it.
        Err(error) => note!(
            "evalmesh: cannot write the preload for Node ({error}), so SDKs that read no base URL \
             bypass the proxy; set TMPDIR to a directory of your own"
        ),
    }
    let mut routes = Routes::new(host.clone(), address.secret);
    routes.proxy.defaults = options;
    let tally = routes.proxy.tally.clone();
    let result = tokio::select! {
        // The command starts first, so that it does not inherit the door's limit of open files.
        biased;
        result = supervise(command) => result,
        () = routes.serve(listener, Arc::default()) => unreachable!("a door serves for ever"),
    };
    // Calls whose callers have left may still be recorded.
    tokio::select! {
        () = host.close() => {}
        _ = stop_signal() => {}
    }
    if result.is_ok() {
        note!("evalmesh: {}", tally.counts());
    }
    result
}

/// Runs the command, and returns its exit code.
async fn supervise(command: &mut Command) -> Result<u8, Failure> {
    let failed = |error: io::Error| Failure::new(exit::FAILED, error.to_string(), None);
    #[cfg(unix)]
    let signals = signals::Signals::catch().map_err(failed)?;
    let mut child: Child = command.spawn().map_err(|error| {
        let is_missing = error.kind() == io::ErrorKind::NotFound;
        let code = if is_missing { exit::NO_PROGRAM } else { exit::NOT_RUNNABLE };
        let message = format!("cannot run {}: {error}", command.get_program().display());
        Failure::new(code, message, "check its name and the PATH")
    })?;
    #[cfg(unix)]
    let forwarding = signals.forward_to(rustix::process::Pid::from_child(&child));
    #[cfg(not(unix))]
    let forwarding = async {
        // The console gives Ctrl-C to the command too.
        loop {
            drop(stop_signal().await);
        }
    };
    let status = tokio::select! {
        biased;
        status = tokio::task::spawn_blocking(move || child.wait()) => status,
        () = forwarding => unreachable!("signals are forwarded for ever"),
    };
    Ok(exit_code(status.map_err(io::Error::other).flatten().map_err(failed)?))
}

/// The status as shells report it.
fn exit_code(status: ExitStatus) -> u8 {
    #[cfg(unix)]
    if let Some(signal) = std::os::unix::process::ExitStatusExt::signal(&status) {
        return u8::try_from(128 + signal).unwrap_or(exit::FAILED);
    }
    status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(exit::FAILED)
}

#[cfg(unix)]
mod signals {
    use rustix::process::{Pid, Signal, kill_process};
    use tokio::signal::unix::{self, SignalKind};

    /// The signals that would end this process while the command still needs it.
    pub(crate) struct Signals {
        interrupt: unix::Signal,
        terminate: unix::Signal,
    }

    impl Signals {
        pub(crate) fn catch() -> std::io::Result<Self> {
            Ok(Self {
                interrupt: unix::signal(SignalKind::interrupt())?,
                terminate: unix::signal(SignalKind::terminate())?,
            })
        }

        /// Never completes.
        pub(crate) async fn forward_to(mut self, child: Pid) {
            loop {
                let signal = tokio::select! {
                    _ = self.interrupt.recv() => Signal::INT,
                    _ = self.terminate.recv() => Signal::TERM,
                };
                // A terminal sends Ctrl-C to the command too.
                if signal != Signal::INT || std::fs::File::open("/dev/tty").is_err() {
                    let _ = kill_process(child, signal);
                }
            }
        }
    }
}
