//! `evalmesh wrap`: installs shims, as ccache does for compilers. A shim is a symlink to this
//! executable with the name of a tool such as `cargo`, in a directory that comes first on the
//! `PATH`.
//!
//! When started through a shim, [`run_as_shim`] treats checks such as `cargo test` as `evalmesh
//! run` does. It observes builds and caches only their parts, and executes the real tool for all
//! else.
//!
//! Activating a virtual environment puts its folder before the shims. So shells also get a function
//! for each tool, which leads to the shim whatever the `PATH` is.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use clap::Parser;

use super::node_args::NodeArgs;
use super::programs::run;
use super::{DataDir, Failure, command, exit, note, print_text, printable};
use crate::commands::agents::AGENT_VAR;
use crate::commands::{NESTED_RUN_VAR, Project, WRAPPER_DIR_MARKER, find_program, is_program};

/// The file with the shell functions, beside the shims.
const FUNCTIONS_FILE: &str = ".functions.sh";
/// The variables in which it names the folder of the shims, and the tools that have functions.
const DIR_VAR: &str = "EVALMESH_SHIMS";
const FUNCTIONS_VAR: &str = "EVALMESH_WRAPPED";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Tools, for example `cargo pytest npm make`.
    #[arg(value_name = "TOOL", required_unless_present = "list")]
    tools: Vec<String>,
    /// List the wrapped tools, and say on standard error which are in effect in this shell.
    #[arg(long, conflicts_with = "remove")]
    list: bool,
    /// Remove the shims of these tools.
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    data: DataDir,
}

/// Creates, lists or removes shims in `bin` under the data directory. Returns the exit code.
pub(super) fn wrap(args: &Args) -> Result<u8, Failure> {
    let dir = args.data.resolve()?.join("bin");
    let failed = |error: io::Error| {
        let message = format!("cannot change {}: {error}", dir.display());
        Failure::new(
            exit::DATA_DIR,
            message,
            "check the directory's owner, or name another one with --data",
        )
    };
    if args.list {
        let names = list(&dir).map_err(failed)?;
        let lines: Vec<&str> = names.iter().flat_map(|name| [name, "\n"]).collect();
        print_text(&lines.concat())?;
        for name in &names {
            note!("{}", printable(&describe(&dir, name)));
        }
        return Ok(exit::OK);
    }
    for tool in &args.tools {
        if tool.contains('/') || tool.starts_with('.') || tool == "evalmesh" {
            let message = format!("`{tool}` is not the name of a tool");
            return Err(Failure::new(exit::USAGE, message, "name it as you call it"));
        }
    }
    if args.remove {
        for tool in &args.tools {
            match fs::remove_file(dir.join(tool)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(failed)?,
            }
        }
        if dir.exists() {
            write_functions(&dir).map_err(failed)?;
        }
        return Ok(exit::OK);
    }
    create_shims(&dir, &args.tools).and_then(|()| write_functions(&dir)).map_err(failed)?;
    let is_first_on_path = search_path().first() == Some(&dir);
    let quoted = dir.display().to_string().replace('\\', "\\\\").replace('"', "\\\"");
    let quoted = quoted.replace('$', "\\$").replace('`', "\\`");
    let mut lines = Vec::new();
    lines.extend((!is_first_on_path).then(|| format!("export PATH=\"{quoted}:$PATH\"\n")));
    if is_called_from_posix_shell()
        && !args.tools.iter().all(|it| !can_be_function(it) || has_function(it))
    {
        let file = format!("\"{quoted}/{FUNCTIONS_FILE}\"");
        lines.push(format!("if [ -r {file} ]; then . {file}; fi\n"));
    }
    if !lines.is_empty() {
        note!("Put this into your shell's profile, after lines that change the PATH:");
        print_text(&lines.concat())?;
    }
    Ok(exit::OK)
}

fn search_path() -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect()
}

/// Says whether a tool's shim is in effect for the caller.
fn describe(dir: &Path, tool: &str) -> String {
    match effect(dir, tool) {
        Ok(effect) => format!("{tool}: {effect}"),
        Err(why) => format!("{tool}: not in effect, because {why}; see `evalmesh wrap {tool}`"),
    }
}

/// The wrapped tools of a data directory, each with the reason if its shim is bypassed.
pub(super) fn check(data_dir: &Path) -> Vec<(String, Option<String>)> {
    let dir = data_dir.join("bin");
    let with_problem = |tool: String| {
        let problem = effect(&dir, &tool).err();
        (tool, problem)
    };
    list(&dir).unwrap_or_default().into_iter().map(with_problem).collect()
}

/// The error says why the caller would get the tool without its shim.
fn effect(dir: &Path, tool: &str) -> Result<&'static str, String> {
    let first = search_path().into_iter().map(|dir| dir.join(tool)).find(|path| is_program(path));
    match first {
        _ if find_program(Path::new(tool)).is_none() => Ok("the tool is not installed"),
        _ if !dir.join(tool).exists() => {
            Err("its shim leads to an evalmesh that is gone".to_owned())
        }
        Some(path)
            if path.parent().and_then(|it| it.canonicalize().ok()) == dir.canonicalize().ok() =>
        {
            Ok("in effect")
        }
        _ if has_function(tool) => Ok("in effect in this shell, but not in scripts"),
        _ => Err(format!("{} comes first", first.unwrap_or_default().display())),
    }
}

/// Writes the file that defines a shell function for each shim. The user's own alias or function
/// stays, since it may add arguments.
fn write_functions(dir: &Path) -> io::Result<()> {
    let mut tools = list(dir)?;
    tools.retain(|tool| can_be_function(tool));
    let quoted = dir.display().to_string().replace('\'', r"'\''");
    let define = |tool: &String| {
        let shim = format!("\"${DIR_VAR}/{tool}\"");
        let body = format!(r#"if [ -x {shim} ]; then {shim} "$@"; else command {tool} "$@"; fi"#);
        // For a function, `command -v` prints the bare name.
        let is_function = format!(r#"[ "$(command -v {tool})" = {tool} ]"#);
        format!("alias {tool} >/dev/null 2>&1 || {is_function} || eval '{tool}() {{ {body}; }}'\n")
    };
    let head = format!("export {DIR_VAR}='{quoted}' {FUNCTIONS_VAR}='{}'\n", tools.join(" "));
    let text: String = [head].into_iter().chain(tools.iter().map(define)).collect();
    crate::private_files::replace(&dir.join(FUNCTIONS_FILE), text.as_bytes())
}

fn can_be_function(tool: &str) -> bool {
    tool.starts_with(|c: char| c.is_ascii_alphabetic())
        && tool.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Whether the caller's shell has read the function for a tool.
fn has_function(tool: &str) -> bool {
    std::env::var(FUNCTIONS_VAR).is_ok_and(|tools| tools.split(' ').any(|it| it == tool))
}

/// Whether the caller understands the functions. fish, for one, does not.
fn is_called_from_posix_shell() -> bool {
    let parent = std::os::unix::process::parent_id();
    let shell = fs::read_link(format!("/proc/{parent}/exe")).ok();
    let shell = shell.or_else(|| std::env::var_os("SHELL").map(PathBuf::from));
    shell.is_some_and(|shell| {
        ["bash", "dash", "ksh", "sh", "zsh"].iter().any(|it| shell.ends_with(it))
    })
}

/// Creates the shims, and the marker file [`WRAPPER_DIR_MARKER`] that makes [`find_program`] skip
/// this directory when it searches the `PATH` for the real tool.
pub(super) fn create_shims(dir: &Path, tools: &[String]) -> io::Result<()> {
    crate::private_files::create_dir_all(dir)?;
    fs::write(dir.join(WRAPPER_DIR_MARKER), "")?;
    let this_program = std::env::current_exe()?;
    for tool in tools {
        let path = dir.join(tool);
        // It may be in use.
        if fs::read_link(&path).is_ok_and(|target| target == this_program) {
            continue;
        }
        if fs::symlink_metadata(&path).is_ok() {
            fs::remove_file(&path)?;
        }
        symlink(&this_program, &path)?;
    }
    Ok(())
}

/// The names of the wrapped tools.
pub(super) fn list(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| !name.starts_with('.')).collect();
    names.sort();
    Ok(names)
}

/// Runs the tool through whose shim this process was started, and returns the exit code. `None` if
/// no shim was used.
pub(super) fn run_as_shim() -> Option<Result<u8, Failure>> {
    let mut command_line: Vec<OsString> = std::env::args_os().collect();
    let name = PathBuf::from(command_line.first()?).file_name()?.to_owned();
    if name.to_str().is_none_or(|name| name.starts_with("evalmesh")) {
        return None;
    }
    let called = PathBuf::from(std::mem::replace(&mut command_line[0], name.clone()));
    let Some(tool) = find_program(Path::new(&name)) else {
        let mut dirs = called.parent().map(Path::to_owned).into_iter().chain(search_path());
        let is_shim =
            dirs.any(|it| it.join(WRAPPER_DIR_MARKER).exists() && it.join(&name).exists());
        let message = format!("there is no program {}", name.display());
        let hint = "evalmesh wraps this name, but the tool is not on the PATH";
        return is_shim.then(|| Err(Failure::new(exit::NO_PROGRAM, message, hint)));
    };
    // If the real tool is this very program, somebody has only renamed it.
    if fs::canonicalize(&tool).ok() == std::env::current_exe().and_then(fs::canonicalize).ok() {
        return None;
    }
    let words: Option<Vec<String>> =
        command_line.iter().map(|arg| arg.to_str().map(str::to_owned)).collect();
    let cwd = std::env::current_dir().unwrap_or_default();
    // A mistake in the settings is reported when a check runs.
    let (project, mistake) = match Project::find(&cwd) {
        Ok((_, project)) => (project, None),
        Err(error) => (Project::default(), Some(io::Error::from(error))),
    };
    // An outer `evalmesh run` sets this variable, and caches this command as part of its own.
    let words = words.filter(|_| std::env::var_os(NESTED_RUN_VAR).is_none()).unwrap_or_default();
    let is_check = project.is_check(&words);
    if !is_check && !project.is_build(&words) {
        return Some(command::exec(&tool, &command_line, &[]));
    }
    if !is_check {
        let args = BuildArgs::try_parse_from(["wrap"]).ok();
        let observed =
            args.and_then(|it| command::observe_build(&command_line, &it.options, &it.node));
        let ended = observed.unwrap_or_else(|| command::exec(&tool, &command_line, &[]));
        return Some(ended.map_err(Failure::with_reserved_code));
    }
    // An agent has not asked for evalmesh, and must not be stopped by it.
    if let Some(mistake) = mistake.filter(|_| std::env::var_os(AGENT_VAR).is_some()) {
        note!("evalmesh: not cached: {}", printable(&mistake.to_string()));
        return Some(command::exec(&tool, &command_line, &[]));
    }
    // The parser skips the first word, which is the name of a program.
    let args = RunArgs::try_parse_from(std::iter::once(OsString::from("run")).chain(command_line));
    // Failures of evalmesh itself exit with 125 (`NO_ANSWER`) to 127, as with `env`, to set them
    // apart from the tool's own exit codes.
    Some(match args {
        Ok(RunArgs { args }) => run::run(&args).map_err(Failure::with_reserved_code),
        Err(error) => Err(Failure::new(exit::NO_ANSWER, error.to_string(), None)),
    })
}

/// The arguments of `evalmesh run` by themselves.
#[derive(Parser)]
struct RunArgs {
    #[command(flatten)]
    args: run::Args,
}

/// The options of a build, as the environment sets them.
#[derive(Parser)]
struct BuildArgs {
    #[command(flatten)]
    options: command::Options,
    #[command(flatten)]
    node: NodeArgs,
}
