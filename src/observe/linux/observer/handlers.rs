//! Decodes the calls that concern signals and tracing for the
//! [`SignalWatch`](crate::observe::system::signals::SignalWatch). They matter even if the command's
//! result cannot be cached, because they decide whether it runs as it would unobserved.

use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::Observer;
use crate::observe::system::calls::{SEIZE, SET_OPTIONS, Syscall, TRACE_ME, int_arg};
use crate::observe::system::sys::{self, Notification};
use crate::observe::system::tracer::ERESTARTNOINTR;
use crate::observe::{EventSink, Untracked};

impl Observer {
    /// Handles any call of process `pid`. Returns the errno with which it must fail, if any.
    pub(super) fn watch_signals(
        &mut self,
        notification: &Notification,
        pid: u32,
        call: Option<Syscall>,
        sink: &mut dyn EventSink,
    ) -> Option<c_int> {
        let (thread, args) = (notification.pid, &notification.args);
        let supervisor = self.tree.supervisor;
        let member = self.tree.member(pid)?;
        self.signals.on_call(notification, member.handlers, member.has_threads, sink);
        self.signals.update_suspects(notification.id, pid, member.handlers);
        if matches!(call, Some(Syscall::Trace)) && asks_for_seccomp_stops(args) {
            sink.on_untracked(Untracked::SeccompTracer);
        }
        let released = match call? {
            Syscall::SetHandler => {
                let mut action = [0; 16];
                let read = self.memory.read(thread, args[1], &mut action);
                if read.as_ref().map_or(args[1] != 0, |has_action| *has_action) {
                    let (fields, _) = action.as_chunks();
                    let fields = [fields[0], fields[1]].map(u64::from_ne_bytes);
                    // After `PR_SET_DUMPABLE`, any action may be a handler that interrupts.
                    let fields = if read.is_ok() { fields } else { [u64::MAX, 0] };
                    let (handlers, signal) = (&mut member.handlers, int_arg(args[0]));
                    self.signals.on_action(pid, supervisor, handlers, signal, fields);
                    if signal == libc::SIGCHLD
                        && handlers.interrupting.contains(signal)
                        && !self.signals.has_traced(pid)
                        && self.restart_in_shell(notification, fields[1]).is_ok()
                    {
                        let handlers = &mut self.tree.member(pid)?.handlers;
                        handlers.interrupting.set(signal, false);
                        handlers.restarting.set(signal, true);
                    }
                    let handlers = self.tree.member(pid)?.handlers;
                    self.signals.update_suspects(notification.id, pid, handlers);
                }
                return None;
            }
            Syscall::Signal { signal, .. } => {
                self.signals.on_send(notification, int_arg(args[signal]));
                return None;
            }
            Syscall::Trace if args[0] == u64::from(SET_OPTIONS) => return None,
            // A thread can have only one tracer.
            Syscall::Trace if args[0] == u64::from(TRACE_ME) => thread,
            Syscall::Trace => int_arg(args[1]).cast_unsigned(),
            // Test frameworks look there for a debugger, and break into it at a failed assertion.
            Syscall::Open { path, .. } if self.signals.has_traced(pid) => {
                let path = self.memory.read_c_string(thread, args[path.path]).ok()??;
                if !(path.starts_with(b"/proc/") && path.ends_with(b"/status")) {
                    self.signals.end_hiding(pid, thread);
                    return None;
                }
                return self.signals.hide(pid, thread, member.handlers).then_some(ERESTARTNOINTR);
            }
            _ => return None,
        };
        self.signals.release(released, thread).then_some(ERESTARTNOINTR)
    }

    /// Adds `SA_RESTART` to the action that dash is about to set. It handles the end of each child,
    /// so without a tracer `[ -f x ]` could fail in any script. It waits with `sigsuspend`, which
    /// the flag does not affect. The action is the C library's own copy.
    fn restart_in_shell(&self, call: &Notification, flags: u64) -> io::Result<()> {
        if !std::fs::read_link(format!("/proc/{}/exe", call.pid))?.ends_with("dash") {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let memory = File::options().write(true).open(format!("/proc/{}/mem", call.pid))?;
        // The id may belong to another process by now.
        if !sys::is_waiting(self.listener(), call.id) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let flags = flags | u64::from(libc::SA_RESTART.cast_unsigned());
        memory.write_all_at(&flags.to_ne_bytes(), call.args[1] + size_of::<u64>() as u64)
    }
}

/// Whether the arguments of `ptrace` ask for the stops that a filter causes.
fn asks_for_seccomp_stops(args: &[u64; 6]) -> bool {
    [SET_OPTIONS, SEIZE].map(u64::from).contains(&args[0])
        && int_arg(args[3]) & libc::PTRACE_O_TRACESECCOMP != 0
}
