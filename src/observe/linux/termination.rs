//! Ends all processes of a command, as `timeout(1)` does. That signals its process group, which
//! here may also have the processes around evalmesh.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

use super::sys;

/// See [`crate::observe::terminate_command`].
pub(in crate::observe) fn terminate_command() -> bool {
    // Our own child in this session is the supervisor.
    let supervisors = children(std::process::id().cast_signed());
    let mut found: Vec<_> = supervisors.into_iter().flat_map(children).collect();
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children(*parent));
        next += 1;
    }
    for pid in found.iter().copied().filter_map(Pid::from_raw) {
        let _ = kill_process(pid, Signal::TERM);
        // It may be stopped.
        let _ = kill_process(pid, Signal::CONT);
    }
    !found.is_empty()
}

/// The children of all threads of a process, except those that have left our session.
fn children(pid: i32) -> Vec<i32> {
    let mut found = Vec::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        found.extend(list.split(' ').filter_map(|child| child.parse::<i32>().ok()));
    }
    found.retain(|child| sys::is_in_our_session(*child));
    found
}
