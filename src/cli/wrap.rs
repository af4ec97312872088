//! `evalmesh wrap`: installs shims, as ccache does for compilers. A shim is a symlink to this
//! executable with the name of a tool such as `cargo`, in a directory that comes first on the
//! `PATH`.
//!
//! When started through a shim, [`run_as_shim`] treats commands that only check something, such as
//! `cargo test`, like `evalmesh run` does: their results are cached. For all others it executes the
//! real tool.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use clap::Parser;

use super::{DataDir, Failure, command, exit, note, print_text, run};
use crate::commands::{NESTED_RUN_VAR, Project, WRAPPER_DIR_MARKER, find_program};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Tools, for example `cargo pytest npm make`.
    #[arg(value_name = "TOOL", required_unless_present = "list")]
    tools: Vec<String>,
    /// List the wrapped tools.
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
        return print_text(&lines.concat()).map(|()| exit::OK);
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
        return Ok(exit::OK);
    }
    create_shims(&dir, &args.tools).map_err(failed)?;
    let is_first_on_path = std::env::var_os("PATH")
        .is_some_and(|path| std::env::split_paths(&path).next().is_some_and(|first| first == dir));
    if !is_first_on_path {
        note!("Put this line into your shell's profile, after others that change the PATH:");
        print_text(&format!("export PATH=\"{}:$PATH\"\n", dir.display()))?;
    }
    Ok(exit::OK)
}

/// Creates the shims, and the marker file [`WRAPPER_DIR_MARKER`] that makes [`find_program`] skip
/// this directory when it searches the `PATH` for the real tool.
fn create_shims(dir: &Path, tools: &[String]) -> io::Result<()> {
    crate::private_files::create_dir_all(dir)?;
    fs::write(dir.join(WRAPPER_DIR_MARKER), "")?;
    let this_program = std::env::current_exe()?;
    for tool in tools {
        let path = dir.join(tool);
        if fs::symlink_metadata(&path).is_ok() {
            fs::remove_file(&path)?;
        }
        symlink(&this_program, &path)?;
    }
    Ok(())
}

/// The names of the wrapped tools.
fn list(dir: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| name != WRAPPER_DIR_MARKER).collect();
    names.sort();
    Ok(names)
}

/// Runs the tool through whose shim this process was started, and returns the exit code. `None` if
/// no shim was used, or the real tool is not on the `PATH`.
pub(super) fn run_as_shim() -> Option<Result<u8, Failure>> {
    let mut command_line: Vec<OsString> = std::env::args_os().collect();
    let name = PathBuf::from(command_line.first()?).file_name()?.to_owned();
    if name.to_str().is_none_or(|name| name.starts_with("evalmesh")) {
        return None;
    }
    command_line[0] = name;
    let tool = find_program(Path::new(&command_line[0]))?;
    // If the real tool is this very program, somebody has only renamed it.
    if fs::canonicalize(&tool).ok() == std::env::current_exe().and_then(fs::canonicalize).ok() {
        return None;
    }
    let words: Option<Vec<String>> =
        command_line.iter().map(|arg| arg.to_str().map(str::to_owned)).collect();
    let cwd = std::env::current_dir().unwrap_or_default();
    // A mistake in the settings is reported when a check runs.
    let project = Project::find(&cwd).map(|(_, project)| project).unwrap_or_default();
    // An outer `evalmesh run` sets this variable, and caches this command as part of its own.
    let use_cache = words.is_some_and(|words| project.is_check(&words))
        && std::env::var_os(NESTED_RUN_VAR).is_none();
    if !use_cache {
        return Some(command::exec(&tool, &command_line));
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
