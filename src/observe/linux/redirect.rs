//! Makes a process that has just started a program execute a *stand-in* instead: this executable,
//! with the program's path and command line as its arguments.
//!
//! Seccomp cannot change the arguments of `execve`, and some sandboxes forbid `ptrace`. So the
//! `execve` succeeds, and the process is caught at its next intercepted call, in the dynamic
//! loader. Nothing of the program has run by then, and its memory is its own. A few instructions
//! are written there that call `execve` again. Build tools thus need no setting, and see none.
//!
//! Invariant: whatever fails, the process runs the program that it asked for.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::process::{Stat, auxiliary_value, read_proc, read_proc_link, status_field};
use super::sys::{self, Notification};
use crate::observe::{NoStandIn, Program, STAND_IN_NAME};

/// No dynamic loader is larger.
const MAX_LOADER_BYTES: u64 = 512 * 1024;
/// The smallest page size.
const PAGE_BYTES: u64 = 4096;
const WORD_BYTES: u64 = 8;
/// The shared libraries of this executable.
const OWN_LIBRARIES: [&str; 6] =
    ["libc.so.6", "libm.so.6", "libgcc_s.so.1", "libdl.so.2", "libpthread.so.0", "librt.so.1"];

/// Redirects a process that is suspended in its first call after starting `program`. If this
/// fails, the process is unchanged.
pub(super) fn to_stand_in(
    listener: BorrowedFd<'_>,
    call: &Notification,
    program: &Program,
) -> Result<(), NoStandIn> {
    let stand_in = stand_in_for(call.pid, &program.env)?;
    let loader = auxiliary_value(call.pid, libc::AT_BASE);
    let offset = loader.and_then(|loader| call.return_address.checked_sub(loader));
    if offset.is_none_or(|offset| offset >= MAX_LOADER_BYTES) {
        return Err(NoStandIn::NoLoader);
    }
    write_exec(listener, call, program, &stand_in).map_err(|it| NoStandIn::Failed(it.to_string()))
}

/// See [`crate::observe::check_stand_ins`].
pub(in crate::observe) fn check_stand_ins() -> Result<(), NoStandIn> {
    stand_in_for(std::process::id(), &std::env::vars_os().collect::<Vec<_>>()).map(drop)
}

/// The executable that can stand in for a process with these variables.
fn stand_in_for(pid: u32, env: &[(OsString, OsString)]) -> Result<PathBuf, NoStandIn> {
    if !cfg!(target_arch = "x86_64") {
        return Err(NoStandIn::Platform);
    }
    let stand_in = std::env::current_exe().map_err(|it| NoStandIn::Failed(it.to_string()))?;
    if !has_name(&stand_in, b"evalmesh") {
        return Err(NoStandIn::Renamed);
    }
    if !stand_in.exists() {
        return Err(NoStandIn::Failed("evalmesh was replaced while it ran".to_owned()));
    }
    if let Some((name, _)) = env.iter().find(|(name, value)| disturbs_loader(name, value)) {
        return Err(NoStandIn::LoaderVariable(name.to_string_lossy().into_owned()));
    }
    if let Some(name) = crate::observe::repeated_variable(env) {
        return Err(NoStandIn::RepeatedVariable(name.to_string_lossy().into_owned()));
    }
    if !shares_surroundings(pid) {
        return Err(NoStandIn::OtherSurroundings);
    }
    if status_field(pid, "TracerPid").is_none_or(|tracer| tracer != "0") {
        return Err(NoStandIn::Traced);
    }
    if !has_room_for_stand_in(pid) {
        return Err(NoStandIn::TightLimits);
    }
    Ok(stand_in)
}

/// Writes the code and the arguments with which the process executes `stand_in`.
fn write_exec(
    listener: BorrowedFd<'_>,
    call: &Notification,
    program: &Program,
    stand_in: &Path,
) -> io::Result<()> {
    let pid = call.pid;
    let has_ended = || io::Error::other("the process has ended");
    // For a script, the arguments are already those of its interpreter.
    let is_script = program.path.canonicalize()? != program.executable;
    let original = if is_script { &program.executable } else { &program.path };

    // The stack begins with `argc`, and the addresses of the arguments and of the variables.
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
    let stack = Stat::of(pid).ok_or_else(has_ended)?.stack;
    let count = program.args.len() as u64;
    let mut word = [0; 8];
    memory.read_exact_at(&mut word, stack)?;
    if u64::from_ne_bytes(word) != count {
        return Err(io::Error::other("its arguments are not at the start of its stack"));
    }
    let (args, env) = (stack + WORD_BYTES, stack + (count + 2) * WORD_BYTES);

    // Two more arguments go before them, and their texts further down.
    let texts = [stand_in.as_os_str(), OsStr::new(STAND_IN_NAME), original.as_os_str()];
    let texts = texts.map(|text| [text.as_bytes(), &[0]].concat());
    let longer_args = args - 2 * WORD_BYTES;
    let at = |index| longer_args - texts[index..].iter().map(|it| it.len() as u64).sum::<u64>();
    let data = [texts.concat(), [at(1), at(2)].map(u64::to_ne_bytes).concat()].concat();
    let code = [execve(at(0), longer_args, env), execve(at(2), args, env), exit()].concat();

    // The code goes into the other half of the page, which is sure to be executable.
    let (from, half) = (call.return_address, PAGE_BYTES / 2);
    let to = ((from / half * half) ^ half) + half / 2;
    let distance =
        i32::try_from(to.cast_signed() - (from + 5).cast_signed()).map_err(io::Error::other)?;
    // If the call is still suspended, `pid` has been its process all along, and `memory` is that of
    // no other process even if the id is reused from now on; see seccomp_unotify(2).
    if !sys::is_waiting(listener, call.id) {
        return Err(has_ended());
    }
    // Only the first write can be refused, unless the process has died.
    memory.write_all_at(&code, to)?;
    memory.write_all_at(&[&[0xe9][..], &distance.to_le_bytes()].concat(), from)?; // jmp
    memory.write_all_at(&data, at(0))
}

/// Whether paths, permissions, the network and the host name are the same for a process as here.
pub(super) fn shares_surroundings(pid: u32) -> bool {
    let is_shared = |entry: &str| {
        read_proc_link(pid, entry).ok() == read_proc_link(std::process::id(), entry).ok()
    };
    let owner = fs::metadata(format!("/proc/{pid}")).map(|it| (it.uid(), it.gid()));
    let own = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    ["root", "ns/mnt", "ns/net", "ns/user", "ns/uts"].into_iter().all(is_shared)
        && owner.is_ok_and(|owner| owner == own)
}

/// Whether the resource limits of a process let a stand-in work. They were meant for its program.
pub(in crate::observe) fn has_room_for_stand_in(pid: u32) -> bool {
    read_proc(pid, "limits").is_ok_and(|table| is_roomy(&String::from_utf8_lossy(&table)))
}

/// Examines the soft limits in the text of `/proc/PID/limits`.
fn is_roomy(table: &str) -> bool {
    const NEEDED: [(&str, u64); 6] = [
        ("Max cpu time", u64::MAX),
        ("Max file size", 1 << 30),
        ("Max data size", 16 << 30),
        ("Max address space", 16 << 30),
        ("Max stack size", 2 << 20),
        ("Max open files", 64),
    ];
    NEEDED.into_iter().all(|(name, needed)| {
        let row = table.lines().find_map(|line| line.strip_prefix(name));
        match row.and_then(|row| row.split_whitespace().next()) {
            Some("unlimited") => true,
            soft => soft.and_then(|it| it.parse::<u64>().ok()).is_some_and(|it| it >= needed),
        }
    })
}

/// Whether a variable would change which code the stand-in loads, or what its allocator prints.
fn disturbs_loader(name: &OsStr, value: &OsStr) -> bool {
    match name.as_bytes() {
        b"LD_LIBRARY_PATH" => std::env::split_paths(value)
            .any(|dir| OWN_LIBRARIES.iter().any(|library| dir.join(library).exists())),
        b"LD_RUN_PATH" => false,
        name if name.starts_with(b"LD_") => !value.is_empty(),
        // mimalloc ignores the case of names, and takes an empty value for 1.
        name => name.to_ascii_uppercase().starts_with(b"MIMALLOC_"),
    }
}

fn has_name(path: &Path, name: &[u8]) -> bool {
    path.file_name().is_some_and(|it| it.as_bytes().starts_with(name))
}

/// x86-64 code for `execve`, which goes on if that fails.
fn execve(path: u64, args: u64, env: u64) -> Vec<u8> {
    system_call(59, [path, args, env])
}

/// x86-64 code that exits as a shell does when it cannot start a program.
fn exit() -> Vec<u8> {
    system_call(231, [127, 0, 0])
}

fn system_call(number: u64, [first, second, third]: [u64; 3]) -> Vec<u8> {
    // `mov` to rax, rdi, rsi and rdx, then `syscall`.
    let moves = [(0xb8, number), (0xbf, first), (0xbe, second), (0xba, third)];
    let moves = moves.map(|(code, value)| [&[0x48, code][..], &value.to_le_bytes()].concat());
    [moves.concat(), vec![0x0f, 0x05]].concat()
}
