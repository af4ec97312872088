//! The `evalmesh` command; see `evalmesh --help`.

use std::process::ExitCode;

/// Records are allocated on one thread and freed on another, which is slow with the system's
/// allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    evalmesh::cli::main()
}
