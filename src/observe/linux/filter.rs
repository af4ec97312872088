//! Compiles the table in [`super::calls`] into a seccomp filter: a classic BPF program that decides
//! for each system call whether to allow it, or to suspend the thread and notify the *observer*.
//!
//! The observer is the evalmesh process, which watches what a command reads and writes in order to
//! cache its result. The command inherits the filter. Each row of the table has the number of a
//! system call and the condition (`When`) under which it is intercepted.
//!
//! The last two arguments of `jump` are the numbers of instructions to skip if the comparison is
//! true and if it is false.

use std::mem::offset_of;
use std::os::fd::RawFd;

use libc::{
    BPF_ABS, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W, SECCOMP_RET_ALLOW,
    SECCOMP_RET_USER_NOTIF, seccomp_data, sock_filter,
};

use super::calls::{LAST_KNOWN_SYSCALL, When, descriptor_args, table};

/// The `AUDIT_ARCH_*` value of this target. Other architectures number their calls differently.
#[cfg(target_arch = "x86_64")]
pub(super) const NATIVE_ARCH: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
pub(super) const NATIVE_ARCH: u32 = 0xc000_00b7;

/// The numbers of `open`, `execve` and `openat` in this CPU's 32-bit ABI.
#[cfg(target_arch = "x86_64")]
const COMPAT_SYSCALLS: [u32; 3] = [5, 11, 295];
#[cfg(target_arch = "aarch64")]
const COMPAT_SYSCALLS: [u32; 3] = [5, 11, 322];

/// Byte offsets of the halves of a little-endian 64-bit argument. BPF loads 32 bits at a time.
const LOW_HALF: usize = 0;
const HIGH_HALF: usize = 4;

/// How many inherited descriptors fit into a filter, which has at most 4,096 instructions.
pub(super) const MAX_DESCRIPTORS: usize = 64;

/// A compiled filter.
#[derive(Clone)]
pub(super) struct Filter(Vec<sock_filter>);

impl Filter {
    /// Reads of descriptor 0 are intercepted only if `intercept_stdin` is set. Uses of the first
    /// [`MAX_DESCRIPTORS`] of `descriptors` are intercepted too.
    pub(super) fn new(intercept_stdin: bool, descriptors: &[RawFd]) -> Self {
        Self(program(intercept_stdin, &descriptors[..descriptors.len().min(MAX_DESCRIPTORS)]))
    }

    pub(super) fn instructions(&self) -> &[sock_filter] {
        &self.0
    }

    /// Runs the filter on a native call, as the kernel does.
    #[expect(clippy::cast_possible_truncation, reason = "BPF loads 32 bits at a time")]
    pub(super) fn intercepts(&self, number: libc::c_long, args: &[u64; 6]) -> bool {
        let word_at = |offset: usize| match offset.checked_sub(offset_of!(seccomp_data, args)) {
            Some(offset) => (args[offset / 8] >> (offset % 8 * 8)) as u32,
            None if offset == offset_of!(seccomp_data, arch) => NATIVE_ARCH,
            None => number.cast_unsigned() as u32,
        };
        let (mut next, mut word) = (0, 0);
        loop {
            let sock_filter { code, jt, jf, k } = self.0[next];
            let holds = match u32::from(code) {
                code if code == BPF_RET | BPF_K => return k == SECCOMP_RET_USER_NOTIF,
                code if code == BPF_JMP | BPF_JEQ => word == k,
                code if code == BPF_JMP | BPF_JGT => word > k,
                code if code == BPF_JMP | BPF_JSET => word & k != 0,
                _ => {
                    word = word_at(k as usize);
                    true
                }
            };
            next += 1 + usize::from(if holds { jt } else { jf });
        }
    }
}

/// Builds the instructions of a [`Filter`].
///
/// Each row of the table becomes a block that ends in a return, so all jumps fit into BPF's 8 bits.
fn program(intercept_stdin: bool, descriptors: &[RawFd]) -> Vec<sock_filter> {
    let mut program = vec![
        load(offset_of!(seccomp_data, arch)),
        // Native calls skip the six instructions for 32-bit programs.
        jump(BPF_JEQ, NATIVE_ARCH, 6, 0),
        // The observer cannot track a 32-bit program, so it only has to detect one. Three common
        // calls are enough for that.
        load(offset_of!(seccomp_data, nr)),
        jump(BPF_JEQ, COMPAT_SYSCALLS[0], 2, 0),
        jump(BPF_JEQ, COMPAT_SYSCALLS[1], 1, 0),
        jump(BPF_JEQ, COMPAT_SYSCALLS[2], 0, 1),
        NOTIFY,
        ALLOW,
        // Intercept calls that are newer than the table, and those of x32 programs, which have very
        // high numbers.
        load(offset_of!(seccomp_data, nr)),
        jump(BPF_JGT, LAST_KNOWN_SYSCALL, 0, 1),
        NOTIFY,
    ];
    for call in (0..=LAST_KNOWN_SYSCALL).filter(|_| !descriptors.is_empty()) {
        for index in descriptor_args(call.into()) {
            program.extend(compile_descriptor_use(call, *index, descriptors));
        }
    }
    for (call, when, _) in table() {
        if matches!(when, When::Stdin(_) | When::Polls(_)) && !intercept_stdin {
            continue;
        }
        let block = compile_condition(*when);
        let len = u8::try_from(block.len()).expect("a short block");
        program.push(jump(BPF_JEQ, u32::try_from(*call).expect("a small number"), 0, len));
        program.extend(block);
    }
    program.push(ALLOW);
    program
}

/// The block that returns [`NOTIFY`] if an argument of a call is one of `descriptors`. Otherwise it
/// falls through, with the number of the call loaded.
fn compile_descriptor_use(call: u32, index: usize, descriptors: &[RawFd]) -> Vec<sock_filter> {
    let count = u8::try_from(descriptors.len()).expect("a bounded list");
    let mut block = vec![jump(BPF_JEQ, call, 0, count + 3), load_argument(index, LOW_HALF)];
    for (remaining, fd) in (0..count).rev().zip(descriptors) {
        block.push(jump(BPF_JEQ, fd.cast_unsigned(), remaining, u8::from(remaining == 0)));
    }
    block.extend([NOTIFY, load(offset_of!(seccomp_data, nr))]);
    block
}

/// The block that returns [`NOTIFY`] if the call's arguments meet the condition, else [`ALLOW`]. In
/// each condition, `index` selects the argument to test.
fn compile_condition(when: When) -> Vec<sock_filter> {
    match when {
        When::Always => vec![NOTIFY],
        When::Stdin(index) => {
            // Notify if the argument is descriptor 0.
            vec![load_argument(index, LOW_HALF), jump(BPF_JEQ, 0, 0, 1), NOTIFY, ALLOW]
        }
        When::Polls(index) => {
            let add = libc::EPOLL_CTL_ADD.cast_unsigned();
            vec![load_argument(index, LOW_HALF), jump(BPF_JEQ, add, 0, 1), NOTIFY, ALLOW]
        }
        When::NonZero(index) => vec![
            load_argument(index, LOW_HALF),
            jump(BPF_JEQ, 0, 0, 2),
            load_argument(index, HIGH_HALF),
            jump(BPF_JEQ, 0, 1, 0),
            NOTIFY,
            ALLOW,
        ],
        When::AnyBit(index, bits) => {
            vec![
                load_argument(index, LOW_HALF),
                jump(BPF_JSET, bits.cast_unsigned(), 0, 1),
                NOTIFY,
                ALLOW,
            ]
        }
        When::OneOf(index, values) => {
            let mut block = vec![load_argument(index, LOW_HALF)];
            for (remaining, value) in (1..=values.len()).rev().zip(values) {
                let skip_to_notify = u8::try_from(remaining).expect("a short list");
                block.push(jump(BPF_JEQ, *value, skip_to_notify, 0));
            }
            block.extend([ALLOW, NOTIFY]);
            block
        }
    }
}

/// Suspends the thread and notifies the observer.
const NOTIFY: sock_filter = ret(SECCOMP_RET_USER_NOTIF);
/// Lets the call pass.
const ALLOW: sock_filter = ret(SECCOMP_RET_ALLOW);

const fn ret(action: u32) -> sock_filter {
    instruction(BPF_RET | BPF_K, action, 0, 0)
}

/// Loads 32 bits at an offset in `seccomp_data`.
fn load(offset: usize) -> sock_filter {
    instruction(BPF_LD | BPF_W | BPF_ABS, u32::try_from(offset).expect("a small offset"), 0, 0)
}

/// Loads the [`LOW_HALF`] or [`HIGH_HALF`] of an argument.
fn load_argument(index: usize, half: usize) -> sock_filter {
    load(offset_of!(seccomp_data, args) + 8 * index + half)
}

/// Compares the loaded word with `value`, and skips a number of instructions depending on the
/// result.
const fn jump(comparison: u32, value: u32, skip_if_true: u8, skip_if_false: u8) -> sock_filter {
    instruction(BPF_JMP | comparison | BPF_K, value, skip_if_true, skip_if_false)
}

#[expect(clippy::cast_possible_truncation, reason = "all codes are below 256")]
const fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

/// A filter that refuses these calls.
#[cfg(test)]
pub(super) fn refusing(calls: &[libc::c_long]) -> Vec<sock_filter> {
    let refuse = ret(libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned());
    let mut program = vec![load(offset_of!(seccomp_data, nr))];
    for call in calls {
        program.extend([jump(BPF_JEQ, u32::try_from(*call).expect("a number"), 0, 1), refuse]);
    }
    program.push(ALLOW);
    program
}

/// A filter like the sandboxes of coding agents: no network and no access to other processes.
#[cfg(test)]
pub(super) fn sandbox() -> Vec<sock_filter> {
    let refuse = ret(libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned());
    let socket = u32::try_from(libc::SYS_socket).expect("a number");
    let mut program = vec![
        load(offset_of!(seccomp_data, nr)),
        jump(BPF_JEQ, socket, 0, 4),
        load_argument(0, LOW_HALF),
        jump(BPF_JEQ, libc::AF_UNIX.cast_unsigned(), 0, 1),
        ALLOW,
        refuse,
    ];
    program.extend(refusing(&[
        libc::SYS_ptrace,
        libc::SYS_process_vm_readv,
        libc::SYS_process_vm_writev,
        libc::SYS_io_uring_setup,
        libc::SYS_io_uring_enter,
        libc::SYS_io_uring_register,
        libc::SYS_connect,
        libc::SYS_bind,
        libc::SYS_listen,
        libc::SYS_accept,
        libc::SYS_accept4,
        libc::SYS_sendto,
        libc::SYS_getsockopt,
        libc::SYS_setsockopt,
        libc::SYS_getsockname,
        libc::SYS_getpeername,
        libc::SYS_shutdown,
    ]));
    program
}
