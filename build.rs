//! Tells `src/main.rs` where to read the commit: `COMMIT_LOG` names a file in the format of git's
//! reflog, which is empty if the commit is unknown.
//!
//! Cargo recompiles the library whenever this script runs. So in a clone the script names git's own
//! reflog and does not watch it, and a new commit recompiles only the binary.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// Where `cargo package` notes the commit.
const VCS_INFO: &str = ".cargo_vcs_info.json";

fn main() -> io::Result<()> {
    watch("build.rs");
    if env::var_os("CARGO_FEATURE_CLI").is_none() {
        return Ok(());
    }
    let commit = packaged_commit().or_else(checked_out_commit);
    let log = if let Some(reflog) = commit.as_deref().and_then(reflog_that_ends_with) {
        // Relative to `src/main.rs`, so that a clone can be moved together with its build.
        Path::new("..").join(reflog)
    } else {
        if let Some(branch) = git(&["symbolic-ref", "HEAD"]).and_then(|name| git_file(&name)) {
            watch(&branch);
        }
        let log = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default()).join("commit");
        fs::write(&log, commit.map(|commit| format!("- {commit}\n")).unwrap_or_default())?;
        log
    };
    println!("cargo::rustc-env=COMMIT_LOG={}", log.display());
    Ok(())
}

fn packaged_commit() -> Option<String> {
    let info = fs::read_to_string(VCS_INFO).ok()?;
    watch(VCS_INFO);
    Some(info.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

fn checked_out_commit() -> Option<String> {
    // This file changes with the branch and goes with the repository. A commit leaves it alone.
    watch(&git_file("HEAD")?);
    git(&["rev-parse", "--verify", "HEAD"])
}

/// The path of the reflog, if git keeps one and it is up to date.
fn reflog_that_ends_with(commit: &str) -> Option<String> {
    let path = git_file("logs/HEAD")?;
    let log = fs::read(&path).ok()?;
    (String::from_utf8_lossy(&log).lines().last()?.split(' ').nth(1)? == commit).then_some(path)
}

/// The path of a file of the repository, if the file exists.
fn git_file(name: &str) -> Option<String> {
    git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists())
}

/// Asks the package's own repository, never one in a directory above it.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=.git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}

fn watch(path: &str) {
    println!("cargo::rerun-if-changed={path}");
}
