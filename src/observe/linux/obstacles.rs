//! Finds out whether this process can observe commands.

use std::fs;
use std::io;
use std::sync::LazyLock;
use std::thread;

use rustix::process::{child_subreaper, set_child_subreaper};

use super::filter::Filter;
use super::sys::{self, Listener};
use crate::observe::Obstacle;

/// The first version that can resume a suspended call (`SECCOMP_USER_NOTIF_FLAG_CONTINUE`).
const MIN_KERNEL: [u32; 2] = [5, 5];

/// See [`crate::observe::obstacle`].
pub(in crate::observe) fn obstacle() -> Option<Obstacle> {
    static OBSTACLE: LazyLock<Option<Obstacle>> = LazyLock::new(|| {
        // A filter cannot be removed, so try it on a throwaway thread.
        let thread = thread::Builder::new().spawn(|| install(&Filter::new(false, &[])).err());
        thread.ok().and_then(|it| it.join().ok()).unwrap_or(Some(Obstacle::Refused))
    });
    *OBSTACLE
}

/// Installs the filter on the current thread, if all else that observing needs is there.
pub(super) fn install(filter: &Filter) -> Result<Listener, Obstacle> {
    let release = rustix::system::uname();
    let release = release.release().to_string_lossy();
    let mut numbers = release.split(['.', '-']).map_while(|number| number.parse().ok());
    if [numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)] < MIN_KERNEL {
        return Err(Obstacle::OldKernel);
    }

    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    check_status(&status, std::process::id())?;

    // Setting the present value shows whether the call works, and changes nothing.
    if child_subreaper().and_then(set_child_subreaper).is_err() {
        return Err(Obstacle::NoSubreaper);
    }
    sys::install_filter(filter.instructions()).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => Obstacle::OtherListener,
        _ => Obstacle::Refused,
    })
}

/// Examines what `/proc` says about a thread of the process that knows itself as `pid`.
fn check_status(status: &str, pid: u32) -> Result<(), Obstacle> {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    // `NStgid` has one id for each namespace, from that of `/proc` to that of the process. With
    // more than one, the ids in notifications name other processes in `/proc`.
    if field("NStgid:").or_else(|| field("Tgid:")) != Some(&pid.to_string()) {
        return Err(Obstacle::ForeignProc);
    }
    // A sandbox based on ptrace, such as `proot`, would miss the calls that our filter intercepts.
    if field("TracerPid:") != Some("0") {
        return Err(Obstacle::Traced);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_must_be_that_of_our_own_namespace() {
        for (status, expected) in [
            ("Tgid:\t7\nTracerPid:\t0\nNStgid:\t7\n", Ok(())),
            ("Tgid:\t7\nTracerPid:\t0\n", Ok(())),
            ("Tgid:\t90\nTracerPid:\t0\nNStgid:\t90\t7\n", Err(Obstacle::ForeignProc)),
            ("Tgid:\t7\nTracerPid:\t0\nNStgid:\t7\t7\n", Err(Obstacle::ForeignProc)),
            ("", Err(Obstacle::ForeignProc)),
            ("Tgid:\t7\nTracerPid:\t5\nNStgid:\t7\n", Err(Obstacle::Traced)),
        ] {
            assert_eq!(check_status(status, 7), expected, "{status}");
        }
    }
}
