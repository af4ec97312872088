//! This executable as a stand-in for a part of an observed command; see `commands::parts`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use super::store::Store;
use super::withheld::note_after_end;
use super::{Invocation, exec};
use crate::cli::{Failure, exit};
use crate::client::Policy;
use crate::commands::{self, Terms};
use crate::observe;

/// Stands in for the program that this process was redirected from. `None` if it was not.
pub(in crate::cli) fn run_if_redirected() -> Option<Result<u8, Failure>> {
    let mut words = std::env::args_os();
    let program = words.next().filter(|name| name == observe::STAND_IN_NAME).and(words.next())?;
    let (program, argv) = (Path::new(&program), words.collect::<Vec<_>>());
    argv.first()?;
    Some(run(program, &argv, &[], Terms::default()).unwrap_or_else(|| exec(program, &argv, &[])))
}

/// Like [`run`], for the command line of a nested `evalmesh run`.
pub(super) fn run_nested(
    invocation: &Invocation<'_>,
    policy: Policy,
) -> Option<Result<u8, Failure>> {
    let Invocation { argv, accept, options, node, .. } = invocation;
    if options.local {
        commands::nested::mark_local();
    }
    if invocation.has_own_terms() || commands::repeated_variable().is_some() {
        return None;
    }
    let withheld = commands::embedded::withheld_variables(Path::new(".")).ok()?;
    let program = commands::find_program(Path::new(argv.first()?))?;
    // Or the file behind the output would become an input of the outer command.
    observe::become_stand_in();
    let terms = Terms {
        is_fresh: policy == Policy::WriteOnly,
        has_own_lookup: accept.is_some() || options.max_age.is_some(),
        may_read_own_output: may_read_own_output(argv),
        data_dir: node.data.data.clone(),
    };
    let ended = run(&program, argv, &withheld, terms)?;
    // The outer run cannot warn of a variable that its command has set.
    if !withheld.is_empty()
        && let Ok(Some(question)) = super::parse_question(argv)
        && let Ok(store) = Store::find(node, &question.dirs.workspace)
    {
        let has_failed = !matches!(ended, Ok(exit::OK));
        note_after_end(has_failed, &question.all_tool_variables(), &question, &store.dir);
    }
    Some(ended)
}

/// Like [`run`], for a nested `evalmesh run --timeout`.
pub(super) fn run_with_timeout(
    argv: &[OsString],
    withheld: &[OsString],
    timeout: Duration,
) -> Option<Result<u8, Failure>> {
    let program = commands::find_program(Path::new(argv.first()?))?;
    Some(end_like(&program, commands::stand_in_with_timeout(&program, argv, withheld, timeout)?))
}

/// Whether output goes to a file that an argument names, or to one below such a directory. `grep`
/// and `cat` skip their own output, but could not recognize it behind the pipe that a part gets.
fn may_read_own_output(argv: &[OsString]) -> bool {
    let outputs = ["/dev/stdout", "/dev/stderr"].into_iter().flat_map(std::fs::canonicalize);
    outputs.filter(|output| output.is_file()).any(|output| {
        argv.iter().skip(1).flat_map(std::fs::canonicalize).any(|named| output.starts_with(named))
    })
}

/// Replays or runs a part, and returns its exit status. `None` if it is no part, and has not run.
fn run(
    program: &Path,
    argv: &[OsString],
    withheld: &[OsString],
    terms: Terms,
) -> Option<Result<u8, Failure>> {
    Some(end_like(program, commands::stand_in(program.to_owned(), argv, withheld, terms)?))
}

/// Ends this process with the program's signal, or returns its status.
fn end_like(program: &Path, ended: io::Result<ExitStatus>) -> Result<u8, Failure> {
    match ended {
        Ok(status) => {
            status.signal().inspect(|signal| observe::end_with_signal(*signal));
            Ok(commands::shell_status(status))
        }
        Err(error) => {
            Err(Failure::new(exit::FAILED, format!("{}: {error}", program.display()), None))
        }
    }
}
