//! What keeps tests independent of the shell and the machine that start them.

use std::ffi::OsStr;
use std::fmt::Display;
use std::process::Command;

/// The only variables that a process of a test inherits: where programs, the Rust toolchain and
/// temporary files are. The last four are for Windows.
const INHERITED: [&str; 10] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "CARGO_HOME",
    "RUSTUP_HOME",
    "RUSTUP_TOOLCHAIN",
    "SYSTEMROOT",
    "TEMP",
    "TMP",
    "USERPROFILE",
];

/// A command without the shell's settings. Use it for every process that is or starts `evalmesh`.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    let inherited = INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    command.env_clear().envs(inherited);
    command
}

/// The [`command`] for the binary under test.
pub(crate) fn evalmesh() -> Command {
    command(env!("CARGO_BIN_EXE_evalmesh"))
}

/// Reports that this machine lacks what a test needs. Fails if `EVALMESH_NO_SKIP` is set, as it is
/// in CI.
#[track_caller]
pub(crate) fn skip(why: impl Display) {
    assert!(std::env::var_os("EVALMESH_NO_SKIP").is_none(), "this test must not be skipped: {why}");
    println!("skipped: {why}");
}
