//! Handles the calls of *stand-ins*: evalmesh processes within the command that ask for the cached
//! result of a program, and otherwise run it. Their own calls are not reported.

use std::ffi::c_int;
use std::ops::ControlFlow;
use std::os::fd::AsFd;

use super::Observer;
use crate::observe::system::calls::Syscall;
use crate::observe::system::sys::Notification;
use crate::observe::system::tree::Role;
use crate::observe::system::{mailbox, redirect};
use crate::observe::{EventSink, NoStandIn};

impl Observer {
    /// Breaks if a call of process `pid` is dealt with, with the errno with which it must fail.
    pub(super) fn serve_stand_in(
        &mut self,
        notification: &Notification,
        pid: u32,
        call: Option<Syscall>,
        sink: &mut dyn EventSink,
    ) -> ControlFlow<Option<c_int>> {
        let Some(member) = self.tree.member(pid) else { return ControlFlow::Continue(()) };
        let is_exec = matches!(call, Some(Syscall::Execute(_)));
        let listener = self.listener.fd.as_fd();
        let mut errno = None;
        let role = std::mem::take(&mut member.role);
        let mut is_redirected = false;
        if let Role::Wanted(program) = &role {
            let redirected = if self.has_sandbox {
                Err(NoStandIn::Sandbox)
            } else {
                redirect::to_stand_in(listener, notification, program)
            };
            match redirected {
                Ok(()) => is_redirected = true,
                Err(why) => sink.on_no_stand_in(why),
            }
        }
        member.role = match role {
            _ if is_redirected => {
                errno = Some(libc::ENOSYS);
                Role::Redirected
            }
            _ if mailbox::is_resignation(notification) => Role::default(),
            role if mailbox::is_bell(notification)
                && (matches!(role, Role::Redirected | Role::StandIn) || !self.has_sandbox)
                && redirect::shares_surroundings(pid) =>
            {
                mailbox::serve(notification, &self.inherited, sink);
                Role::StandIn
            }
            Role::Redirected => Role::StandIn,
            // With another `exec`, it becomes the program after all.
            Role::StandIn if !is_exec => Role::StandIn,
            _ => return ControlFlow::Continue(()),
        };
        // Its signal handlers restart calls, so it needs no tracer.
        self.watch_signals(notification, pid, None, sink);
        ControlFlow::Break(errno)
    }
}
