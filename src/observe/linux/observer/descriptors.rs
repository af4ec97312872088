//! Decodes the calls that may use a file which was open before the command started.

use std::fs::File;
use std::os::fd::AsFd;

use super::Observer;
use crate::observe::system::calls::{
    Syscall, TERMINAL_SIZE, descriptor_args, int_arg, is_network_request,
};
use crate::observe::system::process::read_proc_link;
use crate::observe::system::sys::{self, Notification};
use crate::observe::{EventSink, Untracked};

impl Observer {
    /// Whether a call opens the terminal that captures the output, in order to read keys from it,
    /// as `less` does. None would arrive there.
    pub(super) fn opens_output_for_keys(
        &mut self,
        notification: &Notification,
        call: Syscall,
    ) -> bool {
        let Syscall::Open { flags, path } = call else { return false };
        let (thread, args) = (notification.pid, &notification.args);
        int_arg(args[flags]) == libc::O_RDONLY
            && self.inherited.terminal().is_some()
            && matches!(self.memory.read_c_string(thread, args[path.path]),
                Ok(Some(path)) if path.starts_with(b"/dev/pts/") && self.inherited.is_output(&path))
    }

    /// Answers such a call with a descriptor of the user's terminal.
    pub(super) fn open_terminal_for(&self, notification: &Notification, sink: &mut dyn EventSink) {
        sink.on_untracked(Untracked::Terminal);
        if let Some(Ok(terminal)) = self.inherited.terminal().map(File::open) {
            sys::respond_with(self.listener(), notification.id, terminal.as_fd());
        }
    }

    /// Reports any call that uses an inherited descriptor above 2.
    pub(super) fn check_descriptors(&self, notification: &Notification, sink: &mut dyn EventSink) {
        let (number, args) = (notification.number.into(), &notification.args);
        // Programs ask for and set these flags on all descriptors, without knowing what they are.
        let is_probe = number == libc::SYS_fcntl
            && matches!(int_arg(args[1]), libc::F_GETFD | libc::F_SETFD | libc::F_GETFL);
        // The number may have been reused for another file.
        let is_inherited = |fd| {
            self.inherited.descriptor(fd).is_some_and(|name| {
                read_proc_link(notification.pid, &format!("fd/{fd}")).is_ok_and(|now| now == name)
            })
        };
        if !is_probe && descriptor_args(number).iter().any(|arg| is_inherited(int_arg(args[*arg])))
        {
            sink.on_untracked(Untracked::Descriptor);
        }
    }

    /// Reports a call that uses standard input, the terminal, or a descriptor that is not open.
    pub(super) fn report_stream_call(
        &self,
        notification: &Notification,
        call: Syscall,
        sink: &mut dyn EventSink,
    ) {
        let fd = |arg: usize| int_arg(notification.args[arg]);
        let name = |arg| read_proc_link(notification.pid, &format!("fd/{}", fd(arg)));
        let is_stdin = |arg| fd(arg) == 0 && name(arg).is_ok_and(|it| self.inherited.is_stdin(&it));
        let what = match call {
            Syscall::ControlTerminal { terminal, request }
                if fd(request).cast_unsigned() == TERMINAL_SIZE =>
            {
                let is_output = name(terminal).is_ok_and(|it| self.inherited.is_output(&it));
                return sink.on_terminal_size(is_output || fd(terminal) != 0);
            }
            Syscall::ControlTerminal { request, .. }
                if is_network_request(fd(request).cast_unsigned()) =>
            {
                Untracked::Network
            }
            // An interactive program, such as an editor.
            Syscall::ControlTerminal { terminal, .. }
                if name(terminal).is_ok_and(|name| self.inherited.is_output(&name)) =>
            {
                Untracked::TerminalSetup
            }
            Syscall::ReadStdin { fd } if is_stdin(fd) => Untracked::StandardInput,
            Syscall::Poll { fd } if name(fd).is_ok_and(|it| self.inherited.is_terminal(&it)) => {
                Untracked::StandardInput
            }
            Syscall::SeekStdin if self.inherited.has_stdin_offset() && is_stdin(0) => {
                Untracked::StandardInput
            }
            // As in `>&3`. The next run may get this descriptor, and then end differently.
            Syscall::Duplicate if name(0).is_err() => Untracked::Descriptor,
            _ => return,
        };
        sink.on_untracked(what);
    }
}
