//! Resolves the path arguments of system calls for `observer`, which traces a command to learn what
//! its cached result depends on.
//!
//! [`join`] makes a path absolute. [`classify`] then separates ordinary paths, which are reported
//! as the command's inputs and outputs, from the special files in `/dev`, `/proc` and `/sys`. Links
//! such as `/dev/stdin` or `/proc/self/cwd` are followed as the observed process would see them.

use std::ffi::{OsStr, OsString, c_int};
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use super::inherited::InheritedFiles;
use super::process::read_proc_link;
use super::tree::ProcessTree;
use crate::observe::{EventSink, Untracked};

/// An absolute path without `.`, `..` and double slashes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Normalized {
    pub(super) path: PathBuf,
    /// The paths that a `..` cancels, such as `a` in `a/../b`. They are not part of `path`, but the
    /// system call depends on them.
    pub(super) cancelled: Vec<PathBuf>,
    /// Whether a `..` follows a component that is not a directory. The system call will fail, and
    /// `path` ends at that component.
    pub(super) is_dead_end: bool,
    /// The directory to which the last `..` has led.
    pub(super) turn: Option<PathBuf>,
}

/// Joins `path` to the directory `base`, which must be free of symlinks. Consults the file system
/// for `..`, because after a symlink it leads to the parent of the link's target.
pub(super) fn join(base: PathBuf, path: &[u8]) -> Normalized {
    let is_absolute = path.first() == Some(&b'/');
    let is_special = |component: &[u8]| matches!(component, b"" | b"." | b"..");
    // Nearly all paths are of this kind.
    if is_absolute && !path[1..].split(|byte| *byte == b'/').any(is_special) {
        let path = OsStr::from_bytes(path).into();
        return Normalized { path, cancelled: Vec::new(), is_dead_end: false, turn: None };
    }
    let mut joined = if is_absolute { PathBuf::from("/") } else { base };
    joined.reserve(path.len() + 1);
    let (mut cancelled, mut turn) = (Vec::new(), None);
    // How many trailing components of `joined` may be symlinks.
    let mut unresolved = 0_usize;
    for component in path.split(|byte| *byte == b'/') {
        match component {
            b"" | b"." => {}
            b".." if unresolved == 0 => _ = joined.pop(),
            b".." => match fs::symlink_metadata(&joined) {
                Ok(metadata) if metadata.is_dir() => {
                    cancelled.push(joined.clone());
                    joined.pop();
                    unresolved -= 1;
                }
                Ok(metadata) if metadata.is_symlink() && joined.is_dir() => {
                    let target = fs::canonicalize(&joined).unwrap_or_default();
                    cancelled.push(std::mem::replace(&mut joined, target));
                    joined.pop();
                    unresolved = 0;
                }
                _ => return Normalized { path: joined, cancelled, is_dead_end: true, turn },
            },
            name => {
                joined.push(OsStr::from_bytes(name));
                unresolved += 1;
            }
        }
        if component == b".." {
            turn = Some(joined.clone());
        }
    }
    Normalized { path: joined, cancelled, is_dead_end: false, turn }
}

/// What a path refers to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// An ordinary path, which need not exist. Links in `/dev` and `/proc` have been followed.
    File(PathBuf),
    /// A device. Its existence can be tracked, but not its content.
    Device(PathBuf),
    /// `/proc` itself, which lists all processes.
    ProcRoot,
    /// `/proc/cpuinfo`.
    ProcessorInfo,
    /// A path below `/proc/sys`, relative to that.
    KernelSetting(String),
    /// A path below `/sys`. What it holds is not tracked, but a write has an effect.
    SystemFile,
    /// Something that is assumed not to affect the result, such as `/dev/null` or `/proc/meminfo`.
    Harmless,
    /// Something whose use keeps the command's result from being cached.
    Untracked(Untracked),
}

impl Target {
    /// For a target that is about to be changed, executed or connected to: returns its path if it
    /// is ordinary, and reports it to `sink` if it cannot be tracked.
    pub(super) fn path_or_report(self, sink: &mut dyn EventSink) -> Option<PathBuf> {
        match self {
            Self::File(path) => return Some(path),
            Self::Device(_) | Self::KernelSetting(_) | Self::SystemFile => {
                sink.on_untracked(Untracked::Device);
            }
            Self::Untracked(what) => sink.on_untracked(what),
            Self::Harmless | Self::ProcRoot | Self::ProcessorInfo => {}
        }
        None
    }
}

/// One step of [`classify`].
enum Step {
    /// The path is a link that leads here.
    Follow(PathBuf),
    Done(Target),
}

/// How many links below `/dev` and `/proc` are followed, such as `/dev/stdin`.
const MAX_LINKS: usize = 8;

/// Determines what an absolute path refers to for the process `pid`. `tree` has the processes of
/// the command, and `inherited` the open files that it was started with.
pub(super) fn classify(
    mut path: PathBuf,
    pid: u32,
    tree: &ProcessTree,
    inherited: &InheritedFiles,
) -> Target {
    for _ in 0..MAX_LINKS {
        let (top, rest) = split_first(path.as_os_str().as_bytes());
        let next = match top {
            b"dev" if inherited.is_terminal(path.as_os_str().as_bytes()) => {
                Step::Done(Target::Untracked(Untracked::Terminal))
            }
            b"dev" => match split_first(rest) {
                (b"stdin", b"") => classify_fd(pid, b"0", inherited),
                (b"stdout", b"") => classify_fd(pid, b"1", inherited),
                (b"stderr", b"") => classify_fd(pid, b"2", inherited),
                (b"fd", fd) => classify_fd(pid, fd, inherited),
                // Without a controlling terminal, opening `/dev/tty` fails.
                (b"tty", _) if !inherited.has_controlling_terminal() => return Target::Harmless,
                // `/dev` itself and `/dev/shm` are ordinary directories.
                (b"" | b"shm", _) => return Target::File(path),
                (name, _) => return classify_device(name).unwrap_or(Target::Device(path)),
            },
            b"proc" => classify_proc(rest, pid, tree, inherited),
            b"sys" => return Target::SystemFile,
            _ => return Target::File(path),
        };
        match next {
            Step::Follow(next) => path = next,
            Step::Done(target) => return target,
        }
    }
    // Too many links, so the target is unknown.
    Target::Untracked(Untracked::Unreadable)
}

/// Splits off the first component of a path.
fn split_first(path: &[u8]) -> (&[u8], &[u8]) {
    let path = path.strip_prefix(b"/").unwrap_or(path);
    let end = path.iter().position(|byte| *byte == b'/');
    end.map_or((path, b""), |end| (&path[..end], &path[end + 1..]))
}

/// Classifies the well-known entries of `/dev`. Returns `None` for all others.
fn classify_device(name: &[u8]) -> Option<Target> {
    match name {
        // `ptmx` and `pts` are for terminals that the command makes itself.
        b"null" | b"zero" | b"full" | b"random" | b"urandom" | b"ptmx" | b"pts" => {
            Some(Target::Harmless)
        }
        b"tty" | b"console" => Some(Target::Untracked(Untracked::Terminal)),
        b"mqueue" => Some(Target::Untracked(Untracked::SharedMemory)),
        _ => None,
    }
}

/// Classifies a path relative to `/proc`.
fn classify_proc(path: &[u8], pid: u32, tree: &ProcessTree, inherited: &InheritedFiles) -> Step {
    let (name, mut rest) = split_first(path);
    let name_as_pid = || std::str::from_utf8(name).ok()?.parse().ok();
    let owner = match name {
        b"" => return Step::Done(Target::ProcRoot),
        b"cpuinfo" => return Step::Done(Target::ProcessorInfo),
        // `kernel/random` has random numbers, which are not tracked anywhere.
        b"sys" if !rest.starts_with(b"kernel/random") => {
            return Step::Done(Target::KernelSetting(String::from_utf8_lossy(rest).into_owned()));
        }
        b"self" | b"thread-self" => pid,
        _ => match name_as_pid() {
            Some(other) if other == pid || tree.contains(other) => other,
            Some(_) => return Step::Done(Target::Untracked(Untracked::Processes)),
            None => return Step::Done(classify_system_information(path)),
        },
    };
    // Treat `PID/task/TID/x` like `PID/x`.
    if let (b"task", thread) = split_first(rest) {
        rest = split_first(thread).1;
    }
    match split_first(rest) {
        (b"fd", fd) => classify_fd(owner, fd, inherited),
        (entry @ (b"cwd" | b"root" | b"exe"), rest) => {
            let entry = std::str::from_utf8(entry).expect("one of three names");
            match read_proc_link(owner, entry) {
                Ok(target) => Step::Follow(append(target, rest)),
                Err(_) => Step::Done(Target::Untracked(Untracked::Unreadable)),
            }
        }
        _ => Step::Done(classify_system_information(rest)),
    }
}

/// Classifies any other path relative to `/proc` or `/proc/PID`.
fn classify_system_information(path: &[u8]) -> Target {
    match path {
        // These list the sockets of all processes.
        b"net/tcp" | b"net/tcp6" | b"net/udp" | b"net/udp6" | b"net/unix" => {
            Target::Untracked(Untracked::Network)
        }
        _ => Target::Harmless,
    }
}

/// Classifies a path relative to `/proc/PID/fd`.
fn classify_fd(pid: u32, path: &[u8], inherited: &InheritedFiles) -> Step {
    let (fd, rest) = split_first(path);
    let number = std::str::from_utf8(fd).ok().and_then(|fd| fd.parse::<c_int>().ok());
    let target = number.and_then(|fd| read_proc_link(pid, &format!("fd/{fd}")).ok());
    match target {
        // The command's standard input, which may still deliver data.
        Some(target) if inherited.is_stdin(&target) => {
            Step::Done(Target::Untracked(Untracked::StandardInput))
        }
        Some(target) if number.and_then(|fd| inherited.descriptor(fd)) == Some(&target) => {
            Step::Done(Target::Untracked(Untracked::Descriptor))
        }
        Some(target) if has_path(&target) => Step::Follow(append(target, rest)),
        // A pipe or socket of the command, or nothing.
        _ => Step::Done(Target::Harmless),
    }
}

/// Whether the target of a link in `/proc` is a path, rather than a pipe, socket or deleted file.
pub(super) fn has_path(target: &[u8]) -> bool {
    let path = Path::new(OsStr::from_bytes(target));
    target.starts_with(b"/") && (!target.ends_with(b" (deleted)") || path.exists())
}

/// Like `Path::join`, but adds no trailing slash if `path` is empty.
fn append(base: Vec<u8>, path: &[u8]) -> PathBuf {
    let base = PathBuf::from(OsString::from_vec(base));
    if path.is_empty() { base } else { base.join(OsStr::from_bytes(path)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_path_gives_the_same_bytes() {
        let joined = |path: &str| join("/base".into(), path.as_bytes()).path.into_os_string();
        for path in ["/base/a", "//base/a", "/base/./a", "/base/a/", "/../base/a", "a", "./a"] {
            assert_eq!(joined(path), "/base/a", "{path}");
        }
        assert_eq!(joined("/"), "/");
    }
}
