//! Observes a command on behalf of a program that embeds evalmesh, and captures its output.

use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::process::read_proc;
use super::{Mode, run_in};
use crate::observe::{Command, Ended, EventSink, Untracked};

/// How often the event loop looks for a cancellation while the command is silent.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// See [`crate::observe::capture`].
pub(in crate::observe) fn capture(
    command: &Command,
    is_cancelled: &AtomicBool,
    sink: &mut dyn EventSink,
) -> io::Result<(Ended, [Vec<u8>; 2])> {
    let stdin = File::open("/dev/null")?;
    let cancellation = Cancellation { is_cancelled, supervisor: OnceLock::new() };
    thread::scope(|scope| {
        let collect = |mut pipe: PipeReader| {
            thread::Builder::new().spawn_scoped(scope, move || {
                let mut bytes = Vec::new();
                pipe.read_to_end(&mut bytes).map(|_| bytes)
            })
        };
        let ((out_reader, stdout), (err_reader, stderr)) = (io::pipe()?, io::pipe()?);
        let collectors = [collect(out_reader)?, collect(err_reader)?];
        let streams = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
        let ended = run_in(command, streams, Mode::Embedded(&cancellation), sink)?;
        // As with `Command::output`, the output ends when background processes have closed it too.
        drop((stdout, stderr));
        let [stdout, stderr] =
            collectors.map(|it| it.join().map_err(|_| io::Error::other("reading panicked"))?);
        Ok((ended, [stdout?, stderr?]))
    })
}

/// Kills a command whose caller has given up.
pub(super) struct Cancellation<'a> {
    is_cancelled: &'a AtomicBool,
    supervisor: OnceLock<u32>,
}

impl Cancellation<'_> {
    pub(super) fn set_supervisor(&self, pid: u32) {
        self.supervisor.get_or_init(|| pid);
    }

    /// If the command is cancelled, kills the children of the supervisor. That adopts their
    /// children, so repeated calls end all processes.
    pub(super) fn enforce(&self, sink: &mut dyn EventSink) {
        let supervisor = self.supervisor.get();
        let Some(pid) = supervisor.filter(|_| self.is_cancelled.load(Ordering::Relaxed)) else {
            return;
        };
        sink.on_untracked(Untracked::Signal);
        let children = read_proc(*pid, &format!("task/{pid}/children")).unwrap_or_default();
        for child in String::from_utf8_lossy(&children).split(' ') {
            if let Some(child) = child.parse().ok().and_then(Pid::from_raw) {
                let _ = kill_process(child, Signal::KILL);
            }
        }
    }
}
