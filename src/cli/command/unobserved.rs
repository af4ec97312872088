//! Runs a command without observing it, and so without a lookup or a record, and says why.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::NOT_ON_PATH;
use crate::cli::{Failure, exit};
use crate::commands::{
    NESTED_RUN_VAR, RunError, agents, find_program, repeated_variable, tight_limit, without_shims,
};
use crate::observe::{self, Obstacle};

/// "It" is the command.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unobserved {
    #[error("an argument is not UTF-8")]
    NotText,
    #[error("commands cannot be observed on this system, and evalmesh.toml lists no inputs for it")]
    Platform,
    #[error("it is within another run, and cannot be a part of that; `-v` there may say why")]
    NoPart,
    #[error("it is within another run, and its resource limits are too tight for a part")]
    TightLimits,
    #[error("it is within another run, and has --timeout or --local")]
    OwnTerms,
    #[error("`{0}` leaves evalmesh too little room")]
    Limit(&'static str),
    #[error("its environment has two values of {}", .0.display())]
    RepeatedVariable(OsString),
    #[error("it cannot be observed here: {0}")]
    Obstacle(Obstacle),
    /// There is no runtime or no node, or the directory or the settings cannot be read.
    #[error("{}", first_line(.0))]
    Failure(Failure),
    #[error(transparent)]
    Run(#[from] RunError),
}

impl Unobserved {
    /// What this process has inherited that keeps all commands from being observed.
    pub(super) fn inherited() -> Option<Self> {
        tight_limit().map(Self::Limit).or_else(|| repeated_variable().map(Self::RepeatedVariable))
    }
}

impl From<Failure> for Unobserved {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

fn first_line(failure: &Failure) -> String {
    let text = failure.to_string();
    text.lines().next().unwrap_or_default().trim_start_matches("evalmesh: ").to_owned()
}

/// Replaces this process with the command, uncached. Returns only on failure.
pub(super) fn run_unobserved(
    argv: &[OsString],
    timeout: Option<Duration>,
    withheld: &[OsString],
) -> Result<u8, Failure> {
    if let Some(timeout) = timeout {
        // After `exec` nothing of evalmesh is left to enforce the timeout, so `timeout(1)` does.
        let time = format!("{}s", timeout.as_secs_f64());
        let argv: Vec<_> =
            ["timeout".into(), time.into()].into_iter().chain(argv.to_vec()).collect();
        return run_unobserved(&argv, None, withheld);
    }
    let name = Path::new(&argv[0]);
    let program = match find_program(name) {
        Some(program) => program,
        // The system says what is wrong with it.
        None if argv[0].as_encoded_bytes().contains(&b'/') => PathBuf::from(name),
        None => {
            let message = format!("there is no program {}", name.display());
            return Err(Failure::new(exit::NO_PROGRAM, message, NOT_ON_PATH));
        }
    };
    exec(&program, argv, withheld)
}

/// Replaces this process with `program`. Returns only on failure.
pub(in crate::cli) fn exec(
    program: &Path,
    argv: &[OsString],
    withheld: &[OsString],
) -> Result<u8, Failure> {
    use std::os::unix::process::CommandExt;

    let (cwd, path) = (std::env::current_dir().unwrap_or_default(), std::env::var_os("PATH"));
    let spelled = observe::spelled_program(program, &argv[0], path.as_deref(), &cwd);
    let mut command = std::process::Command::new(spelled);
    observe::restore_startup_state(&mut command);
    crate::node::bucket_calls::withhold_key(&mut command);
    // An agent has shims for interpreters, which look for themselves on the `PATH`, and for tools
    // whose version managers would lead back to the shim.
    if std::env::var_os(NESTED_RUN_VAR).is_none() && path.as_deref().is_some_and(agents::has_shims)
    {
        command.env("PATH", without_shims());
        for (name, _) in std::env::vars_os().filter(|(name, it)| agents::is_for_shell(name, it)) {
            command.env_remove(name);
        }
    }
    for name in withheld {
        command.env_remove(name);
    }
    let error = command.arg0(&argv[0]).args(&argv[1..]).exec();
    Err(Failure::no_program(program, &error))
}
