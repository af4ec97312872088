//! Chooses how the binary is linked, and tells `src/main.rs` where to read the commit: `COMMIT_LOG`
//! names a file in the format of git's reflog, which is empty if the commit is unknown.
//!
//! Cargo recompiles the library whenever this script runs. So in a clone the script names git's own
//! reflog and does not watch it, and a new commit recompiles only the binary.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

/// Where `cargo package` notes the commit.
const VCS_INFO: &str = ".cargo_vcs_info.json";
/// The first version of glibc that can load packed relocations.
const GLIBC_WITH_RELR: [u32; 2] = [2, 36];
/// An option of LLD, the default linker of some toolchains. GNU ld refuses it.
const FOLD_EQUAL_CODE: &str = "-Wl,--icf=all";

fn main() -> io::Result<()> {
    watch("build.rs");
    if env::var_os("CARGO_FEATURE_CLI").is_none() {
        return Ok(());
    }
    // Each start of the binary reads all its relocations: 1.9 MB, or 30 kB if they are packed.
    if linked_glibc().is_some_and(|version| version >= GLIBC_WITH_RELR) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    // Generic code has many equal copies, 0.6 MB in all. A backtrace may then name another one.
    if variable("PROFILE") == "release" && default_linker_accepts(FOLD_EQUAL_CODE) {
        println!("cargo::rustc-link-arg-bins={FOLD_EQUAL_CODE}");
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
        fs::write(&log, commit.map_or_default(|commit| format!("- {commit}\n")))?;
        log
    };
    println!("cargo::rustc-env=COMMIT_LOG={}", log.display());
    Ok(())
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Whether the default linker links the binary for this machine, and against its glibc. Another
/// linker may bring an older one, as Zig does for the packages.
fn has_default_linker() -> bool {
    let target = variable("TARGET");
    let has_linker_settings = !variable("RUSTC_LINKER").is_empty()
        || variable("CARGO_ENCODED_RUSTFLAGS").contains("link");
    target == variable("HOST") && target.ends_with("-linux-gnu") && !has_linker_settings
}

/// Links an empty program with an option. `false` if the binary has another linker.
fn default_linker_accepts(option: &str) -> bool {
    let source = Path::new(&variable("OUT_DIR")).join("empty.rs");
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.arg(&source).arg(format!("-Clink-arg={option}")).arg("-o").arg(source.with_extension(""));
    has_default_linker()
        && fs::write(&source, "fn main() {}").is_ok()
        && rustc.output().is_ok_and(|output| output.status.success())
}

/// The version of this machine's glibc, if the binary is linked against it.
fn linked_glibc() -> Option<[u32; 2]> {
    if !has_default_linker() {
        return None;
    }
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut numbers = text.trim().strip_prefix("glibc ")?.split('.').flat_map(str::parse);
    Some([numbers.next()?, numbers.next()?])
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
