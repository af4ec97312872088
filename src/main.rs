//! The `evalmesh` command; see `evalmesh --help`.

use std::process::ExitCode;

/// Records are allocated on one thread and freed on another, which is slow with the system's
/// allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The first digits of the commit. `build.rs` names the file; only these digits are in the binary.
const COMMIT: Option<[u8; 12]> = last_commit(include_bytes!(env!("COMMIT_LOG")));

fn main() -> ExitCode {
    evalmesh::cli::main_with_commit(COMMIT.as_ref().and_then(|digits| str::from_utf8(digits).ok()))
}

/// The start of the second word in the last line of a reflog, whose lines begin with `OLD NEW`.
const fn last_commit(log: &[u8]) -> Option<[u8; 12]> {
    let mut at = log.len().saturating_sub(1);
    while at > 0 && log[at - 1] != b'\n' {
        at -= 1;
    }
    while at < log.len() && log[at] != b' ' {
        at += 1;
    }
    match log.split_at_checked(at + 1) {
        Some((_, rest)) => rest.first_chunk().copied(),
        None => None,
    }
}
