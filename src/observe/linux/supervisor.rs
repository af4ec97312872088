//! The supervisor: a small process between the observer (the evalmesh process, which handles
//! seccomp notifications) and the command whose system calls it observes.
//!
//! As a child subreaper it adopts the command's orphans. They thereby remain descendants of the
//! observer, which the Yama security module requires for reading their memory, and the supervisor
//! knows when the last one has exited. If the observer *leaves* (exits or stops observing) first,
//! the supervisor takes over: it resumes the intercepted system calls of background processes and
//! relays their output.
//!
//! The supervisor is forked from a multithreaded process and never calls `exec`, so it must not
//! allocate or lock. It also inherits the seccomp filter, so it must avoid intercepted calls.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::sys::last_call::LastCall;
use super::sys::{self, Reaped};
use crate::observe::streams::write_all;

/// Each message on the control pipe is one byte. `CLOSE_OUTPUT` closes the relay of stdout, and
/// `CLOSE_OUTPUT + 1` that of stderr. A lower byte is the number of a signal to forward to the
/// command.
pub(super) const CLOSE_OUTPUT: u8 = 128;

/// The descriptors that the supervisor keeps open.
pub(super) struct Supervisor {
    /// Messages from the observer: see [`CLOSE_OUTPUT`]. EOF means that the observer has left.
    pub(super) control_reader: OwnedFd,
    /// Carries the command's [`WaitStatus`] to the observer. Closed when the last process exits.
    pub(super) status_writer: OwnedFd,
    /// The descriptor on which seccomp notifications arrive. `None` if the command runs unobserved.
    pub(super) listener: Option<Arc<OwnedFd>>,
    pub(super) last_call: Arc<LastCall>,
    /// Standard output and error of the command. `None` if a stream is not relayed or was closed.
    pub(super) outputs: [Option<Relay>; 2],
}

/// An output stream of the command, which the supervisor copies once the observer has left.
pub(super) struct Relay {
    /// Our side of the pipe or terminal to which the command writes.
    pub(super) from: OwnedFd,
    /// The output's destination: the observer's own stdout or stderr.
    pub(super) to: OwnedFd,
    /// Whether `to` is a terminal, and `from` therefore a pseudoterminal master.
    pub(super) is_terminal: bool,
}

/// The status from `waitpid`, in little-endian bytes.
pub(super) type WaitStatus = [u8; size_of::<i32>()];

impl Supervisor {
    /// Forks. Returns only in the child, which goes on to `exec` the command. The calling process
    /// becomes the supervisor.
    pub(super) fn fork_command(&mut self) -> io::Result<()> {
        // Where this fails, the command runs unobserved; see `obstacles`.
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));
        let was_sigchld_ignored = sys::set_sigchld_ignored(false);
        let signalfd = sys::signalfd(&[libc::SIGCHLD, libc::SIGWINCH])?;
        // Signals to the whole process group, such as Ctrl-C, must not kill the supervisor.
        let old_mask = sys::block_signals();
        if let Some(command_pid) = sys::fork()? {
            self.supervise(command_pid, &signalfd);
        }
        sys::set_sigchld_ignored(was_sigchld_ignored);
        sys::set_signal_mask(&old_mask);
        Ok(())
    }

    /// The main loop. Exits when all processes of the command have exited.
    fn supervise(&mut self, command_pid: i32, signalfd: &OwnedFd) -> ! {
        self.close_unneeded_fds(signalfd);
        // `None` once the command is reaped, since its pid may then be reused.
        let mut command_pid = Some(command_pid);
        while self.reap(&mut command_pid) {
            let mut ready =
                [signalfd, &self.control_reader].map(|fd| PollFd::new(fd, PollFlags::IN));
            let _ = poll(&mut ready, None);
            let [has_signal, has_message] = ready.map(|fd| !fd.revents().is_empty());
            if has_signal {
                self.handle_signals(signalfd, command_pid);
            }
            if has_message && !self.handle_control_message(command_pid) {
                // The observer leaves before the command only if it is killed, which is meant for
                // the command.
                if let Some(command_pid) = command_pid {
                    sys::send_signal(command_pid, libc::SIGKILL);
                }
                self.take_over(signalfd);
            }
        }
        sys::exit()
    }

    /// Closes the descriptors inherited from the observer that are not needed here. A pipe reaches
    /// EOF only when all copies of its write end are closed.
    fn close_unneeded_fds(&self, signalfd: &OwnedFd) {
        let relays = self.outputs.iter().flatten();
        // Room for the signalfd, two pipes, the listener and both ends of two relays. Unused slots
        // repeat the signalfd.
        let mut kept = [signalfd.as_raw_fd(); 8];
        let fds = [self.control_reader.as_raw_fd(), self.status_writer.as_raw_fd()]
            .into_iter()
            .chain(self.listener.iter().map(AsRawFd::as_raw_fd))
            .chain(relays.flat_map(|output| [output.from.as_raw_fd(), output.to.as_raw_fd()]));
        for (kept, fd) in kept.iter_mut().zip(fds) {
            *kept = fd;
        }
        kept.sort_unstable();
        sys::close_all_but(&kept);
        for standard_fd in 0..=libc::STDERR_FILENO {
            // Release the standard streams, but keep descriptors 0 to 2 occupied.
            sys::dup_onto(standard_fd, signalfd.as_fd());
        }
    }

    /// Reaps exited children, and sends the command's status to the observer. Returns whether any
    /// child is still running.
    fn reap(&self, command_pid: &mut Option<i32>) -> bool {
        loop {
            match sys::reap() {
                Reaped::Exited { pid, status } if *command_pid == Some(pid) => {
                    *command_pid = None;
                    // The caller may kill its group as soon as it has the status.
                    leave_process_group();
                    let _ = rustix::io::write(&self.status_writer, &status.to_le_bytes());
                }
                Reaped::Exited { .. } => {}
                Reaped::Running => return true,
                Reaped::None => return false,
            }
        }
    }

    /// Drains the signalfd. On `SIGWINCH`, resizes the command's pseudoterminal and repeats the
    /// signal: when the command got the original one, it still saw the old size.
    fn handle_signals(&self, signalfd: &OwnedFd, command_pid: Option<i32>) {
        let mut siginfo = [0; sys::SIGNAL_SIZE];
        while rustix::io::read(signalfd, &mut siginfo).is_ok() {
            // A `signalfd_siginfo` begins with the signal number, in little-endian order.
            if i32::from(siginfo[0]) != libc::SIGWINCH {
                continue;
            }
            for output in self.outputs.iter().flatten().filter(|output| output.is_terminal) {
                sys::copy_window_size(output.to.as_fd(), output.from.as_fd());
            }
            if let Some(command_pid) = command_pid {
                sys::send_signal(command_pid, libc::SIGWINCH);
            }
        }
    }

    /// Handles one message from the control pipe. Returns `false` if the observer has left.
    fn handle_control_message(&mut self, command_pid: Option<i32>) -> bool {
        let mut byte = [0];
        let Ok(1) = rustix::io::read(&self.control_reader, &mut byte) else { return false };
        match byte[0].checked_sub(CLOSE_OUTPUT) {
            Some(output) => self.outputs[usize::from(output)] = None,
            None => forward_signal(byte[0].into(), command_pid),
        }
        true
    }

    /// Replaces the observer until the last process exits: resumes system calls and relays output.
    fn take_over(&mut self, signalfd: &OwnedFd) -> ! {
        leave_process_group();
        if let Some(listener) = &self.listener {
            self.last_call.resume(listener.as_fd());
        }
        loop {
            // The command's pid is not tracked any more: nobody is left to read its status.
            let has_processes = self.reap(&mut None);
            let [stdout, stderr] = &self.outputs;
            let mut ready = [
                Some(signalfd),
                self.listener.as_deref().filter(|_| has_processes),
                stdout.as_ref().map(|output| &output.from),
                stderr.as_ref().map(|output| &output.from),
            ]
            .map(|fd| match fd {
                Some(fd) => PollFd::new(fd, PollFlags::IN),
                None => PollFd::new(signalfd, PollFlags::empty()), // waits for nothing
            });
            // After the last process has exited, only drain the output that is already buffered.
            let timeout = if has_processes { None } else { Some(&NO_WAIT) };
            let _ = poll(&mut ready, timeout);
            let [has_signal, has_syscall, outputs @ ..] = ready.map(|fd| !fd.revents().is_empty());
            if has_signal {
                self.handle_signals(signalfd, None);
            }
            if has_syscall && let Some(listener) = &self.listener {
                resume_next_syscall(listener);
            }
            for (output, _) in self.outputs.iter_mut().zip(outputs).filter(|(_, ready)| *ready) {
                if !output.as_ref().is_some_and(relay_once) {
                    *output = None; // closes both ends
                }
            }
            if !has_processes && outputs == [false; 2] {
                sys::exit();
            }
        }
    }
}

const NO_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };

/// A daemon needs the supervisor for each of its calls, also after the caller has killed its group.
fn leave_process_group() {
    let _ = rustix::process::setsid();
}

/// Forwards a signal that the observer received. If it is also pending here, it went to the whole
/// process group, so the command already has it.
fn forward_signal(signal: i32, command_pid: Option<i32>) {
    let went_to_group = sys::take_pending(signal);
    let Some(command_pid) = command_pid else { return };
    // A program such as `timeout` makes itself the leader of a group. In the observer's place it
    // would have been that already, and would have stayed in the group that got the signal.
    if !went_to_group || sys::leads_group(command_pid) && sys::parent_leads_our_group() {
        sys::send_signal(command_pid, signal);
    }
}

/// Resumes the next suspended system call without inspecting it.
fn resume_next_syscall(listener: &OwnedFd) {
    if let Ok(notification) = sys::receive(listener.as_fd()) {
        // `None`: run the call instead of failing it with an errno.
        sys::respond(listener.as_fd(), notification.id, None);
    }
}

/// Relays one read. Returns `false` at EOF or if the write fails.
fn relay_once(output: &Relay) -> bool {
    let mut buffer = [0; 16 * 1024];
    let Ok(read @ 1..) = rustix::io::read(&output.from, &mut buffer) else { return false };
    write_all(output.to.as_fd(), &buffer[..read]).is_ok()
}
