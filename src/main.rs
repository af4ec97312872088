//! The `evalmesh` command; see `evalmesh --help`.

use std::process::ExitCode;

/// Records are allocated on one thread and freed on another, which is slow with the system's
/// allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The C runtime calls this before Rust's runtime, which already allocates.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only this section runs early enough")]
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = start_heap_with_small_pages;

/// The first digits of the commit. `build.rs` names the file; only these digits are in the binary.
const COMMIT: Option<[u8; 12]> = last_commit(include_bytes!(env!("COMMIT_LOG")));

fn main() -> ExitCode {
    evalmesh::cli::main_with_commit(COMMIT.as_ref().and_then(|digits| str::from_utf8(digits).ok()))
}

/// mimalloc asks for huge pages, which pays in a large heap. But the kernel clears 2 MB for the
/// first byte that is used in each, and most commands end before they have filled one.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "mimalloc has no safe interface for its options")]
extern "C" fn start_heap_with_small_pages() {
    use libmimalloc_sys::{
        mi_option_allow_thp, mi_option_get, mi_option_set, mi_reserve_os_memory,
    };
    use rustix::process::{Resource, getrlimit};

    /// The smallest size that mimalloc accepts. Most commands need no more.
    const BYTES: usize = 32 << 20;

    // The reservation would count against such a limit, and might leave no room for stacks.
    if [Resource::Data, Resource::As].into_iter().any(|it| getrlimit(it).current.is_some()) {
        return;
    }
    // SAFETY: no memory is passed, and there is no other thread yet. If the reservation fails,
    // mimalloc reserves memory as usual.
    unsafe {
        // mimalloc's own constructor has run. Had it found the option off, it would have turned
        // huge pages off for the process, and so for all commands that this one starts.
        let allowed = mi_option_get(mi_option_allow_thp);
        mi_option_set(mi_option_allow_thp, 0);
        mi_reserve_os_memory(BYTES, true, false);
        mi_option_set(mi_option_allow_thp, allowed);
    }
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
