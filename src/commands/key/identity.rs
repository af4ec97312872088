//! The attributes of a process, beside its variables, that change what programs do.

use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;

use rustix::fs::Mode;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};

use super::variables::Variables;
use crate::observe;

/// The limits that are in a key, each with the value from which on it counts as no limit. Editors
/// and agents raise that on open files, and that on processes follows from the size of the memory.
const LIMITS: [(Resource, &str, u64); 7] = [
    (Resource::Cpu, "the limit on CPU time", u64::MAX),
    (Resource::Fsize, "the limit on file sizes", u64::MAX),
    (Resource::Data, "the limit on data", u64::MAX),
    (Resource::As, "the limit on address space", u64::MAX),
    (Resource::Stack, "the limit on the stack", u64::MAX),
    (Resource::Nofile, "the limit on open files", 1024),
    (Resource::Nproc, "the limit on processes", 1024),
];

/// Under a lower limit on file sizes, evalmesh could not write its own files.
const MIN_FILE_BYTES: u64 = 1 << 30;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Identity {
    umask: u32,
    /// See [`observe::ignored_signals`].
    ignored_signals: u32,
    blocked_signals: u32,
    /// It changes what `uname` says, and the layout of memory, on which sanitizers depend.
    personality: u32,
    /// The soft values of [`LIMITS`].
    limits: [u64; LIMITS.len()],
    /// Their hard values, up to which a program can raise them.
    hard_limits: [u64; LIMITS.len()],
}

impl Identity {
    pub(crate) fn current() -> Self {
        let limit = |(resource, _, most)| getrlimit(resource).current.unwrap_or(most).min(most);
        let hard = |(resource, _, most)| getrlimit(resource).maximum.unwrap_or(most).min(most);
        Self {
            umask: umask(),
            ignored_signals: observe::ignored_signals(),
            blocked_signals: observe::blocked_signals(),
            personality: observe::personality(),
            limits: LIMITS.map(limit),
            hard_limits: LIMITS.map(hard),
        }
    }

    /// That of this process, with the umask and the limits that a script has given to another.
    pub(crate) fn of_child(pid: u32) -> Self {
        let table = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
        let limits = LIMITS.map(|(resource, _, most)| limit_in(&table, resource, most));
        Self {
            umask: told_umask(&pid.to_string()).unwrap_or(u32::MAX),
            limits: limits.map(|[soft, _]| soft),
            hard_limits: limits.map(|[_, hard]| hard),
            ..Self::current()
        }
    }

    pub(crate) fn add_to(self, variables: &mut Variables) {
        variables.add_setting("umask", &self.umask.to_le_bytes());
        // Such a command is never recorded, so this keeps all verdicts from it.
        if repeated_variable().is_some() {
            variables.add_setting("a repeated variable", &[]);
        }
        variables.add_setting("being root", &[rustix::process::geteuid().is_root().into()]);
        // `nohup` and `&` ignore other signals. Those count only for failures.
        for (signal, name) in [(libc::SIGPIPE, "SIGPIPE"), (libc::SIGCHLD, "SIGCHLD")] {
            if self.ignored_signals & 1 << signal != 0 {
                variables.add_setting(&format!("ignoring {name}"), &[]);
            }
        }
        if self.blocked_signals != 0 {
            variables.add_setting("blocked signals", &self.blocked_signals.to_le_bytes());
        }
        if self.personality != 0 {
            variables.add_setting("the options of setarch", &self.personality.to_le_bytes());
        }
        let values = self.limits.into_iter().zip(self.hard_limits);
        for ((_, name, most), (soft, hard)) in LIMITS.into_iter().zip(values) {
            if soft < most {
                variables.add_setting(name, &[soft.to_le_bytes(), hard.to_le_bytes()].concat());
            }
        }
    }
}

/// Whether this process is refused the content of a file. The usual modes take no system call.
pub(crate) fn is_unreadable(path: &Path, metadata: &Metadata) -> bool {
    const READ_BY_ALL: u32 = 0o444;
    const READ_BY_OWNER: u32 = 0o400;
    static USER: LazyLock<u32> = LazyLock::new(|| rustix::process::geteuid().as_raw());
    let needed = if metadata.uid() == *USER { READ_BY_OWNER } else { READ_BY_ALL };
    metadata.is_file()
        && metadata.mode() & needed != needed
        && rustix::fs::access(path, rustix::fs::Access::READ_OK).is_err()
}

/// The [`observe::repeated_variable`] of this process.
pub(crate) fn repeated_variable() -> Option<OsString> {
    observe::repeated_variable(&std::env::vars_os().collect::<Vec<_>>()).cloned()
}

/// The limit that would keep this process from observing, recording or restoring an answer.
pub(crate) fn tight_limit() -> Option<&'static str> {
    const MIN_OPEN_FILES: u64 = 48;
    const MIN_STACK_BYTES: u64 = 2 << 20;
    /// The largest answer is in memory several times while it is recorded, in over 2 GiB.
    const MIN_MEMORY_BYTES: u64 = 4 << 30;
    let stack_of_threads = std::env::var("RUST_MIN_STACK").ok().and_then(|it| it.parse().ok());
    let is_below = |resource, needed| getrlimit(resource).current.is_some_and(|it| it < needed);
    if is_below(Resource::Fsize, MIN_FILE_BYTES) {
        Some("ulimit -f")
    } else if is_below(Resource::Data, MIN_MEMORY_BYTES) {
        Some("ulimit -d")
    } else if is_below(Resource::As, MIN_MEMORY_BYTES) {
        Some("ulimit -v")
    } else if is_below(Resource::Stack, MIN_STACK_BYTES) {
        Some("ulimit -s")
    } else if stack_of_threads.is_some_and(|bytes: u64| bytes < MIN_STACK_BYTES) {
        Some("RUST_MIN_STACK")
    } else {
        is_below(Resource::Nofile, MIN_OPEN_FILES).then_some("ulimit -n")
    }
}

/// Whether a new file or program gets this mode.
pub(crate) fn is_new_mode(mode: u32) -> bool {
    let allowed = !umask();
    mode == 0o666 & allowed || mode == 0o777 & allowed
}

/// The mode of a file, if it differs from the one that a new file gets.
pub(crate) fn unusual_mode(path: &Path) -> Option<u32> {
    let mode = path.metadata().ok().filter(std::fs::Metadata::is_file)?.mode() & 0o7777;
    (mode != 0o666 & !umask()).then_some(mode)
}

/// The default ACL of a directory, which takes the place of the umask there.
#[cfg(target_os = "linux")]
pub(super) fn default_acl(dir: &Path) -> Option<Vec<u8>> {
    let read = |into: &mut [u8]| rustix::fs::getxattr(dir, "system.posix_acl_default", into).ok();
    // An empty buffer asks for the length. Usually there is no such attribute.
    let mut acl = vec![0; read(&mut [])?];
    let len = read(&mut acl)?;
    acl.truncate(len);
    Some(acl)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn default_acl(_: &Path) -> Option<Vec<u8>> {
    None
}

/// Reads the umask. Only Linux tells it without setting it, which would affect other threads.
fn umask() -> u32 {
    if let Some(bits) = told_umask("self") {
        return bits;
    }
    let current = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(current);
    u32::try_from(u64::from(current.bits())).unwrap_or_default()
}

fn told_umask(process: &str) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    u32::from_str_radix(status.lines().find_map(|line| line.strip_prefix("Umask:\t"))?, 8).ok()
}

/// The soft and the hard value in the text of `/proc/PID/limits`, which has a heading and then a
/// line for each resource, in the order of their numbers.
fn limit_in(table: &str, resource: Resource, most: u64) -> [u64; 2] {
    const NAME_WIDTH: usize = 26;
    let line = table.lines().nth(resource as usize + 1).and_then(|line| line.get(NAME_WIDTH..));
    let mut values = line.unwrap_or_default().split_whitespace();
    [(); 2].map(|()| values.next().and_then(|it| it.parse().ok()).unwrap_or(most).min(most))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_tells_others_what_it_tells_a_process() {
        let (own, told) = (Identity::current(), Identity::of_child(std::process::id()));
        assert_eq!((told.limits, told.hard_limits), (own.limits, own.hard_limits));
        assert_eq!(told.umask, own.umask);
    }
}
