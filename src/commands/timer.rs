//! Enforces `evalmesh run --timeout`.

use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};

use crate::observe;

/// A thread that sends `SIGTERM` to the command's processes when the timeout expires. Where it
/// finds none, it sends that to this process, and [`crate::observe`] forwards it on Linux.
pub(super) struct Timer {
    /// Dropping it cancels the timer. Nothing is ever sent.
    cancel: SyncSender<()>,
    thread: JoinHandle<bool>,
}

impl Timer {
    pub(super) fn start(timeout: Duration) -> Self {
        let (cancel, cancelled) = sync_channel(1);
        let thread = thread::spawn(move || {
            let expired = cancelled.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout);
            expired
                && (observe::terminate_command() || kill_process(getpid(), Signal::TERM).is_ok())
        });
        Self { cancel, thread }
    }

    /// Cancels the timer. Returns whether it had already fired.
    pub(super) fn stop(self) -> bool {
        drop(self.cancel);
        self.thread.join().unwrap_or(false)
    }
}
