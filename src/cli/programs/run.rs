//! `evalmesh run`: runs a program, or replays its cached answer (output, exit status and files).
//! Arguments, stdin, stdout and exit status pass through, so it can be put in front of any command
//! line.
//!
//! Wasm and GPU programs go to the node as a [`Request`]. Anything else, such as `cargo test`, is a
//! native command and is handed to the module `command`.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::answer::{PrintArgs, failure_json};
use super::files::{self, Mounts, read_stdin};
#[cfg(feature = "gpu")]
use super::gpu;
use super::limits::{LIMITS, Limits};
use super::live;
use super::shader::Shader;
use super::spinner::Spinner;
use crate::cli::command::{self, Verbosity};
use crate::cli::map_job::JobArgs;
use crate::cli::names::Whose;
use crate::cli::node_args::NodeArgs;
#[cfg(unix)]
use crate::cli::stale_node::check_accept;
use crate::cli::{Failure, exit, logging, note, print_bytes, runtime};
use crate::client::Host;
use crate::error::{EvalError, Refusal};
use crate::eval::Answer;
use crate::placement::Place;
use crate::reply::{Payload, Status, TrapCode};
use crate::request::{AnswerFrom, Engine, Name, Program, Request, Slot, Source};
#[cfg(unix)]
use crate::tools::Policy;

/// Generous, because the user can interrupt the program at any time.
const DEFAULT_WASM_TIMEOUT: Duration = Duration::from_hours(24);
/// The first bytes of every wasm binary.
const WASM_MAGIC: [u8; 4] = *b"\0asm";
/// The first bytes of a wasm component, as opposed to a core module.
#[cfg(not(feature = "wasm"))]
const COMPONENT_HEADER: &[u8] = b"\0asm\x0d\0\x01\0";
/// The heading of the options that native commands refuse.
const PROGRAMS: &str = "Options for wasm and GPU programs";

#[derive(Debug, clap::Args)]
#[command(
    mut_arg("output_dir", |arg| arg.help_heading(PROGRAMS)),
    mut_arg("json", |arg| arg.help_heading(PROGRAMS)),
    override_usage = "evalmesh run [OPTIONS] PROGRAM [ARGS]...",
    after_help = "Exit status: that of the program; 134 if it trapped, \
                  127 if there is no such program, 125 if evalmesh has no answer."
)]
pub(crate) struct Args {
    /// The program and its arguments: a native command, a `.wasm` file, a `.wgsl` shader or its
    /// `.toml` manifest. Options of evalmesh come before it.
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM [ARGS]")]
    pub(crate) command: Vec<OsString>,
    /// Run even if there is a cached answer.
    #[arg(long, conflicts_with = "cached_only")]
    fresh: bool,
    /// Never run; fail if there is no cached answer.
    #[arg(long)]
    cached_only: bool,
    /// Whose cached answers to trust: `own`, all `members` of this node's fleet, or `label:NAME`
    /// and machines' names or ids, separated by commas [default: as given to `up`, else `members`].
    #[arg(long, value_name = "WHOSE", conflicts_with = "fresh")]
    accept: Option<Whose>,
    /// How long the run may take, for example `500ms` or `2h` [default: unlimited for commands, a
    /// day for wasm programs, a minute for GPU programs].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    #[cfg(unix)]
    #[command(flatten)]
    command_options: crate::cli::command::Options,
    /// A directory that the program sees, under its own path or under NAME. Files that the program
    /// writes there are written back, but never through symlinks or into `.git`. May be repeated.
    #[arg(long = "dir", value_name = "[NAME=]PATH", help_heading = PROGRAMS)]
    pub(crate) dirs: Vec<String>,
    /// A directory that the program sees and cannot change. May be repeated.
    #[arg(long = "dir-ro", value_name = "[NAME=]PATH", help_heading = PROGRAMS)]
    pub(crate) read_only_dirs: Vec<String>,
    /// A file that the program sees, under its own path or under NAME. May be repeated.
    #[arg(long = "file", value_name = "[NAME=]PATH", help_heading = PROGRAMS)]
    pub(crate) files: Vec<String>,
    /// An environment variable of the program. Without VALUE, it has its current value. May be
    /// repeated.
    #[arg(long = "env", value_name = "NAME[=VALUE]", help_heading = PROGRAMS)]
    pub(super) env: Vec<String>,
    /// The name by which the program is called, for multi-call programs such as busybox.
    #[arg(long, value_name = "NAME", help_heading = PROGRAMS)]
    argv0: Option<String>,
    /// The exported function to call, if the program is not a WASI command.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    #[arg(help_heading = PROGRAMS)]
    entry: String,
    /// A capability of the program, for example `eval` to run other programs. May be repeated.
    #[arg(long = "capability", value_name = "NAME", help_heading = PROGRAMS)]
    capabilities: Vec<Name>,
    /// Where the program runs on a miss: `anywhere`, `here`, `home`, or the name or id of a member
    /// [default: here; for `map`, anywhere].
    #[arg(long, value_name = "WHERE", help_heading = PROGRAMS)]
    pub(crate) on: Option<String>,
    /// Fail before the program runs if its answer could not be stored on disk.
    #[arg(long, help_heading = PROGRAMS)]
    must_record: bool,
    #[command(flatten)]
    limits: Limits,
    /// Maximum number of files that the program may write [default: 4096].
    #[arg(long, value_name = "N", help_heading = LIMITS)]
    files_made: Option<u64>,
    #[cfg(feature = "gpu")]
    #[command(flatten)]
    gpu: gpu::GpuArgs,
    #[command(flatten)]
    pub(crate) printing: PrintArgs,
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}

impl Args {
    /// Fails if an option is given that only native commands have.
    pub(crate) fn refuse_command_options(&self) -> Result<(), Failure> {
        #[cfg(unix)]
        if let Some(option) = self.command_options.command_only_option() {
            let message = format!("{option} is for native commands, and this is a program");
            let hint = "see `evalmesh forget` and `evalmesh explain`";
            return Err(Failure::new(exit::USAGE, message, hint));
        }
        Ok(())
    }

    /// Fails if an option is given that only wasm and GPU programs have.
    pub(crate) fn refuse_program_options(&self, allows_json: bool) -> Result<(), Failure> {
        let Limits { cpu, memory, output } = self.limits;
        let given = [
            ("--dir", !self.dirs.is_empty()),
            ("--dir-ro", !self.read_only_dirs.is_empty()),
            ("--on", self.on.as_deref().is_some_and(|place| place != "here")),
            ("--file", !self.files.is_empty()),
            ("--env", !self.env.is_empty()),
            ("--argv0", self.argv0.is_some()),
            ("--entry", !self.entry.is_empty()),
            ("--capability", !self.capabilities.is_empty()),
            ("--cpu", cpu.is_some()),
            ("--memory", memory.is_some()),
            ("--output", output.is_some()),
            ("--files-made", self.files_made.is_some()),
            ("--must-record", self.must_record),
            ("--output-dir", self.printing.output_dir().is_some()),
            ("--json", self.printing.is_json() && !allows_json),
        ];
        let Some((option, _)) = given.into_iter().find(|(_, is_given)| *is_given) else {
            return Ok(());
        };
        let message = format!("{option} is for wasm and GPU programs, and this is a command");
        Err(Failure::new(exit::USAGE, message, "a native command is not sandboxed"))
    }
}

/// `evalmesh run`. Returns the exit status for this process.
pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    logging::init_for_run();
    if is_native_command(Path::new(&args.command[0])) {
        return run_native(args, None);
    }
    let result = run_program(args);
    if let Err(failure) = &result
        && args.printing.is_json()
    {
        print_bytes(format!("{}\n", failure_json(failure)).as_bytes())?;
    }
    result
}

fn run_program(args: &Args) -> Result<u8, Failure> {
    args.refuse_command_options()?;
    let mut mounts = files::parse_mounts(&args.dirs, &args.read_only_dirs)?;
    let (request, shader) = build_request(args, &args.command[1..], &args.files, &mut mounts)?;
    mounts.note_stdin();
    #[cfg(feature = "gpu")]
    let request = match &shader.run {
        Some(run) if run.takes_stdin() && !io::stdin().is_terminal() => {
            request.stdin(read_stdin()?)
        }
        _ => request,
    };
    let (mut request, conversion) = shader.bind(request)?;
    // Components of our world do not trap with `NoInput`, so their stdin is read up front.
    #[cfg(feature = "wasm")]
    let is_component = |code: &Bytes| crate::evaluator::wasm::exports_evaluate(code);
    #[cfg(not(feature = "wasm"))]
    let is_component = |code: &Bytes| code.starts_with(COMPONENT_HEADER);
    let code = request.payloads().next().and_then(Payload::bytes);
    if code.is_some_and(is_component) && !io::stdin().is_terminal() {
        request = request.stdin(read_stdin()?);
    }
    let is_wasm = request.program.engine == Engine::Wasm;
    let (answer, took) = runtime()?.block_on(async {
        let node = args.node.open(&request.capabilities).await?;
        if request.options.accept.is_none() {
            check_accept(&node, &args.node.data.resolve()?).await?;
        }
        let place = match &args.on {
            Some(name) => node.place_named(name).await?,
            None => Place::Here,
        };
        let request = shader.with_class(request, &node, place).await?;
        let result = if is_wasm {
            live::run(&node, request, place, !args.printing.is_json()).await
        } else {
            // The standard input of a shader has been read.
            let place = args.on.is_some().then_some(place);
            eval_with_lazy_stdin(async |_| Ok(run_shader(&node, &request, place).await?)).await
        };
        node.close().await;
        #[cfg(feature = "gpu")]
        let result = result.map_err(|failure| gpu::locate(Path::new(&args.command[0]), failure));
        result
    })?;
    let answer = conversion.apply(answer, args.printing.output_dir().is_some())?;
    args.printing.show(&answer, took, &mounts, !is_wasm, &args.node.data)?;
    if mounts.has_piped_input() {
        mounts.warn_of_later_changes();
    }
    Ok(exit::of_program(answer.reply.status))
}

/// `place` is that of `--on`.
async fn run_shader(
    node: &Host,
    request: &Request,
    place: Option<Place>,
) -> Result<Answer, EvalError> {
    let ask = |request: &Request, place| node.ask(request.clone()).place(place);
    let result = ask(request, place.unwrap_or(Place::Here)).await;
    if request.options.answer_from != AnswerFrom::ComputedOnly {
        return result;
    }
    let answer = match result {
        // A node passes on by itself only the requests that a cached answer would do for.
        Err(EvalError::Refused(Refusal::NoDevice { .. } | Refusal::NoEvaluator(_)))
            if place.is_none() =>
        {
            ask(request, Place::Anywhere).await?
        }
        result => result?,
    };
    compare_with_cached(node, request, &answer).await;
    Ok(answer)
}

/// The first answer of a shader stays cached. Another one shows a race, or a fault of a driver.
pub(super) async fn compare_with_cached(node: &Host, request: &Request, answer: &Answer) {
    let held = request.clone().answer_from(AnswerFrom::HeldOnly);
    let cached = node.ask(held).place(Place::Here).await;
    if cached.is_ok_and(|cached| cached.reply.answer() != answer.reply.answer()) {
        note!(
            "evalmesh: this output differs from the cached one; to drop that, run \
             `evalmesh forget {}`",
            answer.id
        );
    }
}

/// Whether this is a native command, and not a wasm or GPU program.
pub(crate) fn is_native_command(program: &Path) -> bool {
    let is_program_extension = |extension: &OsStr| {
        ["toml", "wasm", "wgsl"].iter().any(|known| extension.eq_ignore_ascii_case(known))
    };
    !program.extension().is_some_and(is_program_extension) && !has_wasm_magic(program)
}

fn has_wasm_magic(path: &Path) -> bool {
    let mut magic = [0; 4];
    let file = File::open(path);
    file.and_then(|mut file| file.read_exact(&mut magic)).is_ok() && magic == WASM_MAGIC
}

/// The system hands a file that it cannot execute to the shell, which would run the text in a wasm
/// program outside of the sandbox.
#[cfg(unix)]
fn refuse_wasm(command: &Path) -> Result<(), Failure> {
    let is_executable = |path: &std::path::PathBuf| {
        path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok()
    };
    let found = if command.components().count() > 1 {
        Some(command.to_owned()).filter(|it| it.is_file())
    } else {
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&search_path).map(|it| it.join(command)).find(is_executable)
    };
    let Some(path) = found.filter(|it| has_wasm_magic(it)) else { return Ok(()) };
    let message = format!("{} is a wasm program, and not a native command", path.display());
    Err(Failure::new(
        exit::USAGE,
        message,
        "give its path to `evalmesh run` or `map`, without placeholders",
    ))
}

/// Runs a native command, or replays its cached answer. It may be a `job` of `evalmesh map`.
#[cfg(unix)]
pub(crate) fn run_native(args: &Args, job: Option<&JobArgs>) -> Result<u8, Failure> {
    refuse_wasm(Path::new(&args.command[0]))?;
    args.refuse_program_options(job.is_some())?;
    let policy = match (args.fresh, args.cached_only) {
        (true, _) => Policy::WriteOnly,
        (_, true) => Policy::Replay,
        _ => Policy::Normal,
    };
    let verbosity = if args.printing.verbose {
        Verbosity::Asked
    } else if args.printing.is_verbose() {
        Verbosity::Terminal
    } else {
        Verbosity::Quiet
    };
    command::run(command::Invocation {
        argv: &args.command,
        policy,
        accept: Whose::resolve(args.accept.as_ref(), &args.node.data)?,
        timeout: args.timeout,
        options: &args.command_options,
        node: &args.node,
        verbosity,
        job,
    })
}

/// Runs a native command uncached: commands are cached only on Unix.
#[cfg(not(unix))]
pub(crate) fn run_native(args: &Args, _: Option<&JobArgs>) -> Result<u8, Failure> {
    if args.cached_only {
        let message = "commands are not cached on this system, so there is no answer";
        return Err(Failure::new(exit::NOT_HELD, message, None));
    }
    let argv = &args.command;
    let program = Path::new(&argv[0]);
    let status = std::process::Command::new(program)
        .args(&argv[1..])
        .env_remove(crate::node::bucket_calls::BUCKET_KEY_VAR)
        .status();
    let status = status.map_err(|error| Failure::no_program(program, &error))?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.unwrap_or(exit::FAILED))
}

/// Evaluates a program, and reads this process's stdin only if the program needs it.
///
/// `evaluate` makes one attempt with the given stdin. Stdin is part of the request, but reading it
/// up front could block forever. So the first attempt has none. A program that reads it traps with
/// `NoInput`, and is evaluated again with all of it. Returns the answer and the duration of the
/// last attempt.
#[expect(clippy::disallowed_methods, reason = "the time shown to the person at the terminal")]
pub(crate) async fn eval_with_lazy_stdin(
    evaluate: impl AsyncFn(Option<Bytes>) -> Result<Answer, Failure>,
) -> Result<(Answer, Duration), Failure> {
    let (start, spinner) = (Instant::now(), Spinner::default());
    let answer = spinner.during(evaluate(None)).await?;
    if answer.reply.status != Status::Trap(TrapCode::NoInput) {
        return Ok((answer, start.elapsed()));
    }
    let input = read_stdin()?;
    let start = Instant::now();
    Ok((spinner.during(evaluate(Some(input.into()))).await?, start.elapsed()))
}

/// Builds the request. `mounts` are the directories given with `--dir`.
pub(crate) fn build_request(
    args: &Args,
    program_args: &[OsString],
    files: &[String],
    mounts: &mut Mounts,
) -> Result<(Request, Shader), Failure> {
    let program = Path::new(&args.command[0]);
    #[cfg(feature = "gpu")]
    if gpu::is_gpu(program) {
        let (request, run) = gpu::build_request(program, &args.entry, &args.gpu, &args.files)?;
        let shader = Shader { run: Some(run) };
        return Ok((apply_args(request, args, program_args, files, mounts)?, shader));
    }
    program.metadata().map_err(|error| Failure::no_program(program, &error))?;
    let module = files::read(program)?;
    let request = Request::new(Program::wasm(module).entry(args.entry.as_str()))
        .timeout(DEFAULT_WASM_TIMEOUT);
    Ok((apply_args(request, args, program_args, files, mounts)?, Shader::default()))
}

/// Adds the inputs and options of the command line to a request.
fn apply_args(
    mut request: Request,
    args: &Args,
    program_args: &[OsString],
    files: &[String],
    mounts: &mut Mounts,
) -> Result<Request, Failure> {
    let text = |text: &OsString| {
        text.to_str().map(str::to_owned).ok_or_else(|| {
            Failure::new(exit::USAGE, format!("{} is not UTF-8", text.display()), None)
        })
    };
    request.args = program_args.iter().map(text).collect::<Result<_, _>>()?;
    for variable in &args.env {
        request = match variable.split_once('=') {
            Some((name, value)) => request.env(name, value),
            None => match std::env::var_os(variable).map(OsString::into_string) {
                Some(Ok(value)) => request.env(variable, value),
                Some(Err(_)) => {
                    let message = format!("the value of {variable} is not UTF-8");
                    return Err(Failure::new(exit::USAGE, message, None));
                }
                // A variable that is not set here is not set in the program.
                None => request,
            },
        };
    }
    if let Some(name) = &args.argv0 {
        let name = Source::Payload(Payload::Inline(name.clone().into()));
        // A slot says where the program finds an input. This one is `argv[0]`.
        request = request.input(Slot::Name, name);
    }
    request = mounts.add_inputs(request, files)?;
    request.capabilities.extend(args.capabilities.iter().cloned());
    let Limits { cpu, memory, output } = args.limits;
    let options = &mut request.options;
    options.timeout = args.timeout.or(options.timeout);
    options.files = args.files_made;
    options.must_record = args.must_record;
    options.accept = Whose::or_variable(Whose::resolve(args.accept.as_ref(), &args.node.data)?)?;
    (options.cpu, options.memory, options.output) = (cpu, memory, output);
    Ok(request.answer_from(match (args.fresh, args.cached_only) {
        (true, _) => AnswerFrom::ComputedOnly,
        (_, true) => AnswerFrom::HeldOnly,
        _ => AnswerFrom::Anywhere,
    }))
}
