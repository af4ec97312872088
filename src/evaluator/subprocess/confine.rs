//! Sandboxes a worker process on Linux before it reads an untrusted program.
//!
//! Workers are the child processes that compile wasm or drive a GPU. Both kinds call
//! [`close_inherited_files`] and [`apply_landlock`], and then install a seccomp filter. A compiler
//! gets an allowlist ([`allow_only_compute_syscalls`]). What a GPU driver needs is not known in
//! advance, so it gets a denylist ([`deny_dangerous_syscalls`]).
//!
//! The restrictions are irreversible. They apply to the calling thread and to the threads that it
//! starts later, so they must be set while the process has only one thread.
//!
//! Sandboxing is best effort, and errors are ignored: on a kernel without Landlock or seccomp the
//! worker runs without that protection. The parent logs a warning ([`report_missing`]).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Once;

use landlock::{
    ABI, Access, AccessFs, AccessNet, CompatLevel, Compatible, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetError, Scope, make_bitflags, path_beneath_rules,
};
use rustix::thread::{CapabilitySet, CapabilitySets};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

use crate::compact::CollectMap;

/// The Landlock version whose access rights are restricted. An older kernel restricts the subset
/// that it supports.
const LANDLOCK_ABI: ABI = ABI::V6;

/// The paths that a sandboxed worker may open. A directory includes everything below it.
#[derive(Debug, Default)]
pub(in crate::evaluator) struct AllowedPaths {
    /// Read-only paths.
    pub(in crate::evaluator) read: Vec<PathBuf>,
    /// Device files: read, write and `ioctl`.
    pub(in crate::evaluator) devices: Vec<PathBuf>,
    /// A directory in which the worker may also create, change and remove files.
    pub(in crate::evaluator) read_write: Option<PathBuf>,
}

/// Closes all inherited file descriptors except standard input, output and error.
pub(in crate::evaluator) fn close_inherited_files() {
    #[expect(unsafe_code, reason = "no library has a safe interface for this")]
    // SAFETY: Workers call this at startup, before anything has opened a file that it still
    // needs. The result is ignored: kernels before 5.9 do not have the call.
    unsafe {
        libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, 0)
    };
}

/// Denies access to all paths but the `allowed` ones, to TCP and to abstract Unix sockets. Also
/// denies signalling processes outside the sandbox and reading their memory.
pub(in crate::evaluator) fn apply_landlock(allowed: &AllowedPaths) {
    let read = make_bitflags!(AccessFs::{ReadFile | ReadDir});
    let device = read | make_bitflags!(AccessFs::{WriteFile | Truncate | IoctlDev});
    let read_write = read
        | make_bitflags!(AccessFs::{
            WriteFile | Truncate | MakeReg | MakeDir | RemoveFile | RemoveDir | Refer
        });
    let restrict = |ruleset: Ruleset| -> Result<(), RulesetError> {
        ruleset
            .handle_access(AccessFs::from_all(LANDLOCK_ABI))?
            .handle_access(AccessNet::from_all(LANDLOCK_ABI))?
            .scope(make_bitflags!(Scope::{AbstractUnixSocket | Signal}))?
            .create()?
            .add_rules(path_beneath_rules(&allowed.read, read))?
            .add_rules(path_beneath_rules(&allowed.devices, device))?
            .add_rules(path_beneath_rules(&allowed.read_write, read_write))?
            .restrict_self()?;
        Ok(())
    };
    drop(restrict(Ruleset::default()));
}

/// The system calls of a process that only computes. All others return `ENOSYS`.
const COMPUTE_SYSCALLS: &[libc::c_long] = &[
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_close,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_nanosleep,
    libc::SYS_prctl, // names of threads
    libc::SYS_read,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
    libc::SYS_write,
    libc::SYS_writev,
];

/// Denies all system calls except those for memory, threads, time and already open descriptors.
pub(in crate::evaluator) fn allow_only_compute_syscalls() {
    let mut rules = rules_for(COMPUTE_SYSCALLS);
    // `clone` may only start threads. `clone3` is missing, since a filter cannot check its flags;
    // the C library then uses `clone`.
    let thread = u64::from(libc::CLONE_THREAD.unsigned_abs());
    rules.insert(libc::SYS_clone, first_argument(SeccompCmpOp::MaskedEq(thread), thread));
    // Signals may only go to this process's own threads, as in `abort`.
    rules.insert(libc::SYS_tgkill, first_argument(SeccompCmpOp::Eq, own_pid()));
    // PID 0 is the caller. A compiler lowers its CPU limit once it knows the program's size.
    rules.insert(libc::SYS_prlimit64, first_argument(SeccompCmpOp::Eq, 0));
    let no_such_call = SeccompAction::Errno(libc::ENOSYS.unsigned_abs());
    install_filter(rules, no_such_call, SeccompAction::Allow);
}

/// The system calls with which a compromised GPU driver could reach other processes or the network,
/// change file permissions, or attack parts of the kernel that it does not need.
const DANGEROUS_SYSCALLS: &[libc::c_long] = &[
    libc::SYS_add_key,
    libc::SYS_bpf,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_fchmodat,
    452, // fchmodat2
    libc::SYS_fchownat,
    libc::SYS_io_uring_setup, // makes system calls that no filter sees
    libc::SYS_keyctl,
    libc::SYS_kill,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
    libc::SYS_perf_event_open,
    libc::SYS_pidfd_getfd,
    libc::SYS_pidfd_send_signal,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_ptrace,
    libc::SYS_request_key,
    libc::SYS_rt_sigqueueinfo,
    libc::SYS_rt_tgsigqueueinfo,
    libc::SYS_setns,
    libc::SYS_shmat,
    libc::SYS_socket,
    libc::SYS_tkill,
    libc::SYS_unshare,
];

/// Drops all Linux capabilities, and makes [`DANGEROUS_SYSCALLS`] and signals to the threads of
/// other processes fail with `EPERM`.
pub(in crate::evaluator) fn deny_dangerous_syscalls() {
    let none = CapabilitySet::empty();
    let none = CapabilitySets { effective: none, permitted: none, inheritable: none };
    let _ = rustix::thread::set_capabilities(None, none);
    let mut rules = rules_for(DANGEROUS_SYSCALLS);
    rules.insert(libc::SYS_tgkill, first_argument(SeccompCmpOp::Ne, own_pid()));
    let forbidden = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    install_filter(rules, SeccompAction::Allow, forbidden);
}

/// Seccomp rules by system call number. A call matches if any of its rules does, or if its list is
/// empty.
type Rules = BTreeMap<libc::c_long, Vec<SeccompRule>>;

/// Rules for these system calls, whatever their arguments are.
fn rules_for(calls: &[libc::c_long]) -> Rules {
    calls.iter().map(|call| (*call, Vec::new())).collect_map()
}

/// A rule that compares the first argument of a system call with `value`.
fn first_argument(comparison: SeccompCmpOp, value: u64) -> Vec<SeccompRule> {
    let condition = SeccompCondition::new(0, SeccompCmpArgLen::Dword, comparison, value);
    let rule = condition.and_then(|condition| SeccompRule::new(vec![condition]));
    vec![rule.expect("a condition on the first argument")]
}

/// The id of this process.
fn own_pid() -> u64 {
    std::process::id().into()
}

/// Installs a seccomp filter on the calling thread. System calls that match `rules` get
/// `match_action`, and all others `default_action`.
fn install_filter(rules: Rules, default_action: SeccompAction, match_action: SeccompAction) {
    let filter = std::env::consts::ARCH
        .try_into()
        .and_then(|arch| SeccompFilter::new(rules, default_action, match_action, arch))
        .and_then(BpfProgram::try_from);
    // Building the filter fails on architectures that `seccompiler` does not support.
    if let Ok(filter) = filter {
        drop(seccompiler::apply_filter(&filter));
    }
}

/// Warns in the log, once, if this kernel has no Landlock or no seccomp.
pub(super) fn report_missing() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let required = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
        if required.handle_access(AccessFs::ReadFile).is_err() {
            tracing::warn!("this kernel has no Landlock: GPU drivers can open files of this user");
        }
        if rustix::thread::secure_computing_mode().is_err() {
            tracing::warn!("this kernel has no seccomp: GPU drivers can use the network");
        }
    });
}
