//! `evalmesh wrap`: makes links to this program under the names of tools such as `cargo`. Their
//! folder stands first on the `PATH`, so editors, scripts and agents start this program instead.
//!
//! Then [`act`] does the same as `evalmesh run` if the command only checks something, as
//! `cargo test` does. Otherwise it runs the real tool in place of this process.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use clap::Parser;

use super::{DataDir, Failure, command, exit, print_text, run};
use crate::commands::{NESTED_RUN_VAR, WRAPPER_DIR_MARKER, find_program, is_check};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Tools, for example `cargo pytest npm make`.
    #[arg(value_name = "TOOL", required_unless_present = "list")]
    tools: Vec<String>,
    /// List the wrapped tools.
    #[arg(long, conflicts_with = "remove")]
    list: bool,
    /// Undo it for these tools.
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    data: DataDir,
}

pub(super) fn wrap(args: &Args) -> Result<u8, Failure> {
    let folder = args.data.resolve()?.join("bin");
    let failed = |error: io::Error| {
        let message = format!("cannot change {}: {error}", folder.display());
        Failure::new(
            exit::DATA_DIR,
            message,
            "check the folder's owner, or name another one with --data",
        )
    };
    if args.list {
        let names = list(&folder).map_err(failed)?;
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
            match fs::remove_file(folder.join(tool)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(failed)?,
            }
        }
        return Ok(exit::OK);
    }
    link(&folder, &args.tools).map_err(failed)?;
    let is_first = std::env::var_os("PATH").is_some_and(|path| {
        std::env::split_paths(&path).next().is_some_and(|first| first == folder)
    });
    if !is_first {
        eprintln!("Put this line into your shell's profile, after others that change the PATH:");
        print_text(&format!("export PATH=\"{}:$PATH\"\n", folder.display()))?;
    }
    Ok(exit::OK)
}

/// Makes the links. The file [`WRAPPER_DIR_MARKER`] says that there are no real tools in this folder.
fn link(folder: &Path, tools: &[String]) -> io::Result<()> {
    crate::private_files::create_dir_all(folder)?;
    fs::write(folder.join(WRAPPER_DIR_MARKER), "")?;
    let this_program = std::env::current_exe()?;
    for tool in tools {
        let path = folder.join(tool);
        if fs::symlink_metadata(&path).is_ok() {
            fs::remove_file(&path)?;
        }
        symlink(&this_program, &path)?;
    }
    Ok(())
}

/// The names of the wrapped tools.
fn list(folder: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| name != WRAPPER_DIR_MARKER).collect();
    names.sort();
    Ok(names)
}

/// Acts for the tool under whose name this program was started. `None` if it was started as itself.
pub(super) fn act() -> Option<Result<u8, Failure>> {
    let mut line: Vec<OsString> = std::env::args_os().collect();
    let name = PathBuf::from(line.first()?).file_name()?.to_owned();
    if name.to_str().is_none_or(|name| name.starts_with("evalmesh")) {
        return None;
    }
    line[0] = name;
    let real = find_program(Path::new(&line[0]))?;
    // If the real tool is this very program, somebody has only renamed it.
    if fs::canonicalize(&real).ok() == std::env::current_exe().and_then(fs::canonicalize).ok() {
        return None;
    }
    let text: Option<Vec<String>> =
        line.iter().map(|arg| arg.to_str().map(str::to_owned)).collect();
    // Within a command that is observed already, nothing is remembered separately.
    let is_remembered =
        text.is_some_and(|text| is_check(&text)) && std::env::var_os(NESTED_RUN_VAR).is_none();
    if !is_remembered {
        return Some(command::become_program(&real, &line));
    }
    // The parser skips the first word, which is the name of a program.
    let args = RunArgs::try_parse_from(std::iter::once(OsString::from("run")).chain(line));
    Some(match args {
        Ok(RunArgs { args }) => run::run(&args).map_err(Failure::in_place_of_a_program),
        Err(error) => Err(Failure::new(exit::NO_ANSWER, error.to_string(), None)),
    })
}

/// The arguments of `evalmesh run` by themselves.
#[derive(Parser)]
struct RunArgs {
    #[command(flatten)]
    args: run::Args,
}
