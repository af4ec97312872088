//! PID files, with which a restarted node finds and kills the worker processes of its predecessor.
//!
//! A worker (a child process that compiles wasm or drives a GPU) normally exits when its parent
//! does, but a hung one stays behind. Therefore each running worker has a file named after its PID.
//! The file contains the start time of the process, because the system reuses PIDs.
//!
//! Invariant: a process is killed only if both its PID and its start time match.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::private_files;

/// The PID file of a running worker. Dropping the value removes the file.
#[derive(Debug)]
pub(in crate::evaluator) struct PidFile(PathBuf);

impl Drop for PidFile {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.0));
    }
}

/// Writes a PID file that only this user can access. Returns `None` if that fails or the system has
/// no `/proc`. The worker is still usable then, but cannot be found after a crash.
pub(super) fn create(dir: &Path, pid: u32) -> Option<PidFile> {
    let path = dir.join(pid.to_string());
    let time = start_time(pid)?;
    let mut options = private_files::options();
    let mut file = options.write(true).create(true).truncate(true).open(&path).ok()?;
    file.write_all(time.as_bytes()).ok()?;
    Some(PidFile(path))
}

/// Kills the running workers that have a PID file in `dir`, and removes all PID files. Returns how
/// many workers were killed.
pub(super) fn kill_orphans(dir: &Path) -> io::Result<usize> {
    private_files::create_dir_all(dir)?;
    let mut killed = 0;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let pid = path
            .file_name()
            .and_then(|name| name.to_str())
            .and_then(|name| name.parse::<u32>().ok());
        let Some(pid) = pid else { continue };
        let recorded_start_time = fs::read_to_string(&path).unwrap_or_default();
        if start_time(pid).is_some_and(|time| time == recorded_start_time) && kill(pid) {
            tracing::info!(pid, "killed a worker that an earlier process left behind");
            killed += 1;
        }
        fs::remove_file(&path)?;
    }
    Ok(killed)
}

/// When a process started, in clock ticks since the start of the machine.
fn start_time(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is a name in parentheses and may contain spaces. The start time is field 22,
    // which is the twentieth after the name.
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(19).map(str::to_owned)
}

/// Sends `SIGKILL`. Returns whether it was sent.
#[cfg(unix)]
fn kill(pid: u32) -> bool {
    use rustix::process::{Pid, Signal, kill_process};

    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| kill_process(pid, Signal::KILL).is_ok())
}

#[cfg(not(unix))]
fn kill(_: u32) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_processes_with_the_noted_start_time_are_killed() {
        let dir = tempfile::tempdir().unwrap();
        let mut left_over = Command::new("sleep").arg("60").spawn().unwrap();
        let mut stranger = Command::new("sleep").arg("60").spawn().unwrap();
        std::mem::forget(create(dir.path(), left_over.id()).unwrap());
        fs::write(dir.path().join(stranger.id().to_string()), "another time").unwrap();
        fs::write(dir.path().join("notes.txt"), "not ours").unwrap();
        assert_eq!(kill_orphans(dir.path()).unwrap(), 1);
        assert!(!left_over.wait().unwrap().success(), "it was killed");
        assert_eq!(stranger.try_wait().unwrap(), None, "it still runs");
        stranger.kill().unwrap();
        stranger.wait().unwrap();
        let left: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["notes.txt"]);
        let mut gone = Command::new("true").spawn().unwrap();
        let pid_file = create(dir.path(), gone.id());
        gone.wait().unwrap();
        drop(pid_file);
        assert_eq!(kill_orphans(dir.path()).unwrap(), 0);
    }
}
