//! Decodes the system calls that seccomp intercepts, and reports them to an [`EventSink`].
//!
//! For each notification the observer looks the call up in [`calls::table`], reads its path
//! arguments from the suspended process's memory, makes them absolute, reports an access or a
//! change, and resumes the call. Whatever cannot be described that way is reported as
//! [`Untracked`], which keeps the command's result from being cached.
//!
//! The parent module spawns the command, and calls `handle_next_syscall` whenever the seccomp
//! listener is readable. The numbers in a `Syscall` or `PathArg` are indices into the call's
//! arguments, not their values: hence `args[flags]`.

mod descriptors;
mod effects;
mod handlers;
mod network;
mod raw_path;
mod stand_ins;

use std::ffi::{OsString, c_int};
use std::io;
use std::ops::ControlFlow;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use self::effects::{OpenEffect, open_effect, permission_access};
use self::raw_path::RawPath;
use super::calls::{self, LAST_KNOWN_SYSCALL, PathArg, Syscall, has_flag, int_arg};
use super::filter::{Filter, NATIVE_ARCH};
use super::inherited::InheritedFiles;
use super::paths::{Normalized, Target, classify, has_path, join};
use super::process::{MemoryReader, read_proc_link};
use super::programs;
use super::signals::SignalWatch;
use super::sockets::Sockets;
use super::sys::last_call::LastCall;
use super::sys::{self, Listener, Notification};
use super::tracer::ERESTARTNOINTR;
use super::tree::ProcessTree;
use crate::observe::{Access, Change, Command, EventSink, Untracked};

/// The decoding state for one running command.
pub(super) struct Observer {
    listener: Listener,
    last_call: Arc<LastCall>,
    /// The table of intercepted calls, indexed by system call number.
    calls: Vec<Option<Syscall>>,
    /// The command's executable.
    program: PathBuf,
    /// The command's first process. `None` until it calls `exec`.
    root_pid: Option<u32>,
    /// Calls intercepted since the first `exec`, including the current one.
    syscalls_since_exec: u64,
    /// Whether we intercepted the `chdir` that our own spawning code makes before `exec`. It serves
    /// as a self-test: without it, accesses to paths are evidently not reaching us.
    saw_initial_chdir: bool,
    /// Files and terminals that the command gets from whoever runs it.
    inherited: InheritedFiles,
    /// The processes of the command.
    tree: ProcessTree,
    memory: MemoryReader,
    /// The command's own sockets, to tell its internal connections from network use.
    sockets: Sockets,
    signals: SignalWatch,
    /// Whether a process has entered a sandbox, which a replay of its parts would ignore.
    has_sandbox: bool,
}

impl Observer {
    pub(super) fn new(
        command: &Command,
        listener: Listener,
        last_call: Arc<LastCall>,
        filter: Filter,
        inherited: InheritedFiles,
        is_embedded: bool,
    ) -> Self {
        let mut calls = vec![None; LAST_KNOWN_SYSCALL as usize + 1];
        for (number, _, call) in calls::table() {
            calls[usize::try_from(*number).expect("a small number")] = Some(*call);
        }
        sys::enable_sync_wakeup(listener.fd.as_fd());
        Self {
            listener,
            last_call,
            calls,
            program: join(command.cwd.clone(), command.program.as_os_str().as_bytes()).path,
            root_pid: None,
            syscalls_since_exec: 0,
            saw_initial_chdir: false,
            inherited,
            tree: ProcessTree::default(),
            memory: MemoryReader::default(),
            sockets: Sockets::default(),
            signals: SignalWatch::new(filter, is_embedded),
            has_sandbox: false,
        }
    }

    pub(super) fn listener(&self) -> BorrowedFd<'_> {
        self.listener.fd.as_fd()
    }

    /// Receives one intercepted call, reports it, and resumes it.
    pub(super) fn handle_next_syscall(&mut self, sink: &mut dyn EventSink) {
        let call = match sys::receive(self.listener()) {
            Ok(call) => call,
            // A signal has cancelled the call in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.signals.on_gap(),
            Err(_) => return,
        };
        self.last_call.set(call.id);
        let errno = self.dispatch(&call, sink);
        sys::respond(self.listener(), call.id, errno);
    }

    /// Reports what can only be judged after the command has exited. Returns whether interception
    /// worked.
    pub(super) fn finish(&self, sink: &mut dyn EventSink) -> bool {
        // With a server on a port that was closed, or with other clients, the result could differ.
        if self.sockets.has_refused_connections() || self.sockets.serves_others() {
            sink.on_untracked(Untracked::Network);
        }
        self.signals.finish(&self.tree, sink);
        self.saw_initial_chdir && self.root_pid.is_some()
    }

    /// Reports a call. Returns the errno with which it must fail, or `None` to let it proceed.
    fn dispatch(&mut self, notification: &Notification, sink: &mut dyn EventSink) -> Option<c_int> {
        let number = usize::try_from(notification.number).ok();
        let call = number.and_then(|number| self.calls.get(number)).copied().flatten();
        if self.root_pid.is_none() {
            // Until the first `exec`, calls come from our own spawning code.
            match call {
                Some(Syscall::Execute(_)) => self.on_first_exec(notification, sink),
                Some(Syscall::ChangeDirectory(_)) => self.saw_initial_chdir = true,
                _ => {}
            }
            return None;
        }
        self.syscalls_since_exec += 1;
        // The thread is not visible in our PID namespace.
        if notification.pid == 0 {
            sink.on_untracked(Untracked::Namespaces);
            return None;
        }
        let pid = self.tree.enter(notification.pid, sink);
        let is_native = notification.arch == NATIVE_ARCH;
        let call = call.filter(|_| is_native);
        self.has_sandbox |= matches!(call, Some(Syscall::Sandbox));
        if let ControlFlow::Break(errno) = self.serve_stand_in(notification, pid, call, sink) {
            return errno;
        }
        if let Some(errno) = self.watch_signals(notification, pid, call, sink) {
            return Some(errno);
        }
        match call {
            _ if !is_native => sink.on_untracked(Untracked::ForeignArch),
            Some(Syscall::IoUring) => {
                sink.on_untracked(Untracked::IoUring);
                return Some(libc::ENOSYS);
            }
            Some(Syscall::Execute(arg)) => match self.file_path(notification, arg, sink) {
                // A traced process may not gain the privileges.
                Some(path) => {
                    let thread = notification.pid;
                    if self.report_exec(notification, &path, sink)
                        && self.signals.release(thread, thread)
                    {
                        return Some(ERESTARTNOINTR);
                    }
                }
                None => self.tree.begin_exec(notification.pid, None, false, sink),
            },
            Some(call) if self.opens_output_for_keys(notification, call) => {
                self.open_terminal_for(notification, sink);
            }
            _ if !sink.is_tracking() => {}
            Some(call) => {
                self.check_descriptors(notification, sink);
                self.report_syscall(notification, call, sink);
            }
            None if calls::descriptor_args(notification.number.into()).is_empty() => {
                sink.on_untracked(Untracked::Unreadable);
            }
            None => self.check_descriptors(notification, sink),
        }
        None
    }

    /// Handles the `exec` that starts the command. Its path argument is not read: the process is
    /// still a fork of ours, which may be non-dumpable and thus unreadable.
    fn on_first_exec(&mut self, notification: &Notification, sink: &mut dyn EventSink) {
        self.root_pid = Some(notification.pid);
        self.tree.enter(notification.pid, sink);
        self.report_exec(notification, &self.program.clone(), sink);
    }

    fn report_syscall(
        &mut self,
        notification: &Notification,
        call: Syscall,
        sink: &mut dyn EventSink,
    ) {
        let args = &notification.args;
        match call {
            Syscall::Access(how, arg) => self.report_access_arg(notification, arg, how, sink),
            Syscall::StatAt { flags, path: arg } => {
                let no_follow = has_flag(args[flags], libc::AT_SYMLINK_NOFOLLOW);
                let how = if no_follow { Access::LinkStat } else { Access::Stat };
                self.report_access_arg(notification, arg, how, sink);
            }
            Syscall::AskPermission { mode, flags, path: arg } => {
                let how = permission_access(args[mode], flags.map_or(0, |it| args[it]));
                self.report_access_arg(notification, arg, how, sink);
            }
            Syscall::AttributesAt { flags, path: arg } => {
                let no_follow = has_flag(args[flags], libc::AT_SYMLINK_NOFOLLOW);
                let how = if no_follow { Access::LinkAttributes } else { Access::Attributes };
                self.report_access_arg(notification, arg, how, sink);
            }
            Syscall::Open { flags, path: arg } => {
                self.report_open(notification, arg, args[flags], sink)
            }
            Syscall::Openat2 { how, path: arg } => {
                self.report_openat2(notification, arg, args[how], sink)
            }
            Syscall::ChangeDirectory(arg) => self.report_directory(notification, arg, sink),
            Syscall::AccessFd(how, fd) => {
                self.report_access(notification, RawPath::from_fd(args[fd]), how, sink);
            }
            Syscall::Change(how, arg) => {
                if let Some(path) = self.file_path(notification, arg, sink) {
                    sink.on_change(&path, how);
                }
            }
            Syscall::ChangeOrOfLink { how, flags, path: arg } => {
                let no_follow =
                    flags.is_none_or(|it| has_flag(args[it], libc::AT_SYMLINK_NOFOLLOW));
                if let Some(path) = self.file_path(notification, arg, sink) {
                    let is_of_link = no_follow && path.is_symlink();
                    sink.on_change(&path, if is_of_link { Change::SetOfLink } else { how });
                }
            }
            Syscall::UnlinkAt { flags, path: arg } => {
                let is_dir = has_flag(args[flags], libc::AT_REMOVEDIR);
                let how = if is_dir { Change::RemoveDir } else { Change::Remove };
                self.report_syscall(notification, Syscall::Change(how, arg), sink);
            }
            Syscall::SetFdAttributes { fd } => {
                let file = self.resolve(notification, RawPath::from_fd(args[fd]), sink);
                if let Some(path) = file.path_or_report(sink) {
                    sink.on_change(&path, Change::SetAttributes);
                }
            }
            Syscall::Lock if !calls::is_lock(notification.number.into(), args[1]) => {}
            Syscall::Lock => {
                let file = self.resolve(notification, RawPath::from_fd(args[0]), sink);
                if let Target::File(path) = file {
                    sink.on_lock(&path);
                }
            }
            Syscall::Rename { from, to, flags } => {
                let flags = flags.map_or(0, |flags| args[flags]);
                self.report_rename(notification, [from, to], flags, sink);
            }
            Syscall::HardLink { from, to } => {
                let from = self.file_path(notification, from, sink);
                let Some(to) = self.file_path(notification, to, sink) else { return };
                // A source opened with `O_TMPFILE` has no path, so the link creates a new file.
                let how = from.as_deref().map_or(Change::CreateNew, |from| Change::Link { from });
                sink.on_change(&to, how);
            }
            Syscall::Socket(call) => self.report_socket_call(notification, call, sink),
            Syscall::Untracked(what) => sink.on_untracked(what),
            _ => self.report_pathless(notification, call, sink),
        }
    }

    /// Reports calls without a path that may involve other processes, the terminal or standard
    /// input.
    fn report_pathless(
        &mut self,
        notification: &Notification,
        call: Syscall,
        sink: &mut dyn EventSink,
    ) {
        let args = &notification.args;
        match call {
            Syscall::Trace if args[0] != u64::from(calls::TRACE_ME) => {
                self.report_pathless(notification, Syscall::Process { pid: 1 }, sink);
            }
            Syscall::Process { pid } | Syscall::Signal { pid: Some(pid), .. } => {
                // Zero is the process group of the caller, and a negative number another group.
                let pid = int_arg(args[pid]).unsigned_abs();
                if pid != 0 && !self.tree.contains(pid) {
                    sink.on_untracked(Untracked::Processes);
                }
                sink.on_contact(self.tree.number_of(pid));
            }
            // The flags are the first field of `struct clone_args`.
            Syscall::Clone3 => match self.memory.read_u64(notification.pid, args[0]) {
                Ok(flags) if !flags.is_some_and(calls::makes_namespace) => {}
                Ok(_) => sink.on_untracked(Untracked::Namespaces),
                Err(_) => self.report_unreadable(notification, sink),
            },
            _ => self.report_stream_call(notification, call, sink),
        }
    }

    /// Reads a path argument and reports a read-only access to it.
    fn report_access_arg(
        &mut self,
        notification: &Notification,
        arg: PathArg,
        how: Access,
        sink: &mut dyn EventSink,
    ) {
        let Some(raw) = self.read_path(notification, arg, sink) else { return };
        match how {
            // Equivalent to `fstat`. The file was reported when it was opened.
            Access::Stat | Access::LinkStat | Access::Writability if raw.bytes.is_empty() => {}
            // A trailing `/` or `/.` makes even `lstat` follow a symlink.
            Access::LinkStat | Access::ReadLink if raw.names_directory() => {
                self.report_access(notification, raw, Access::Stat, sink);
            }
            Access::LinkAttributes if raw.names_directory() => {
                self.report_access(notification, raw, Access::Attributes, sink);
            }
            _ => self.report_access(notification, raw, how, sink),
        }
    }

    fn report_directory(&mut self, call: &Notification, arg: PathArg, sink: &mut dyn EventSink) {
        let Some(raw) = self.read_path(call, arg, sink) else { return };
        if raw.bytes.starts_with(b"/") {
            sink.on_absolute_directory(Path::new(&OsString::from_vec(raw.bytes.clone())));
        }
        if !raw.bytes.is_empty() {
            self.report_access(call, raw, Access::Stat, sink);
        }
    }

    fn report_access(
        &mut self,
        notification: &Notification,
        raw: RawPath,
        how: Access,
        sink: &mut dyn EventSink,
    ) {
        let is_opened = matches!(how, Access::Read | Access::Execute | Access::List);
        match self.resolve(notification, raw, sink) {
            Target::File(path) => sink.on_access(&path, how),
            Target::Device(path) if !is_opened => sink.on_access(&path, how),
            Target::Device(_) => sink.on_untracked(Untracked::Device),
            // A mere `stat` of the terminal reads nothing from it.
            Target::Untracked(Untracked::Terminal) if !is_opened => {}
            Target::Untracked(Untracked::StandardInput) if how == Access::ReadLink => {
                sink.on_untracked(Untracked::TerminalSetup);
            }
            // `/proc` itself reveals other processes only when it is listed.
            Target::ProcRoot if how != Access::List => {}
            Target::ProcRoot => sink.on_untracked(Untracked::Processes),
            Target::Untracked(what) => sink.on_untracked(what),
            Target::ProcessorInfo if is_opened => sink.on_processor_info(),
            Target::KernelSetting(name) if how == Access::Read => sink.on_kernel_setting(&name),
            Target::Harmless
            | Target::ProcessorInfo
            | Target::KernelSetting(_)
            | Target::SystemFile => {}
        }
    }

    /// `how` is the address of a `struct open_how`, whose fields are the flags, the mode, and the
    /// rules for resolving the path.
    fn report_openat2(
        &mut self,
        notification: &Notification,
        arg: PathArg,
        how: u64,
        sink: &mut dyn EventSink,
    ) {
        let mut field = |offset| self.memory.read_u64(notification.pid, how.wrapping_add(offset));
        match (field(0), field(16)) {
            (Ok(Some(flags)), Ok(Some(0))) => self.report_open(notification, arg, flags, sink),
            // The pointer is invalid, so the call will fail.
            (Ok(None), Ok(_)) | (Ok(_), Ok(None)) => {}
            // With such rules the path names another file, or it matters how it leads there.
            _ => self.report_unreadable(notification, sink),
        }
    }

    fn report_open(
        &mut self,
        notification: &Notification,
        arg: PathArg,
        flags: u64,
        sink: &mut dyn EventSink,
    ) {
        let how = match open_effect(flags) {
            OpenEffect::Modifies(how) => how,
            OpenEffect::ReadOnly(how) => {
                return self.report_access_arg(notification, arg, how, sink);
            }
        };
        let Some(raw) = self.read_path(notification, arg, sink) else { return };
        if has_flag(flags, libc::O_NOCTTY | libc::O_RDWR) && self.inherited.is_stdin(&raw.bytes) {
            return sink.on_untracked(Untracked::TerminalSetup);
        }
        match self.resolve(notification, raw, sink) {
            // At startup, bash opens `/dev/tty` with `O_NONBLOCK` just to see whether it exists.
            Target::Untracked(Untracked::Terminal) if has_flag(flags, libc::O_NONBLOCK) => {}
            target => {
                if let Some(path) = target.path_or_report(sink) {
                    // Without `O_CREAT`, even a truncating open depends on the file being there.
                    if !has_flag(flags, libc::O_CREAT) {
                        sink.on_access(&path, Access::Stat);
                        if !path.exists() {
                            return sink.on_access(&path, Access::Read);
                        }
                    }
                    sink.on_change(&path, how);
                }
            }
        }
    }

    fn report_rename(
        &mut self,
        notification: &Notification,
        paths: [PathArg; 2],
        flags: u64,
        sink: &mut dyn EventSink,
    ) {
        let [Some(from), Some(to)] = paths.map(|arg| self.file_path(notification, arg, sink))
        else {
            return;
        };
        // A swap changes both paths and depends on both old contents, like two writes.
        if flags & u64::from(libc::RENAME_EXCHANGE) != 0 {
            // A write cannot describe a swap of directories or symlinks.
            if [&from, &to].iter().any(|path| path.is_dir() || path.is_symlink()) {
                sink.on_untracked(Untracked::Unreadable);
            }
            sink.on_change(&from, Change::Write);
            sink.on_change(&to, Change::Write);
            return;
        }
        if flags & u64::from(libc::RENAME_NOREPLACE) != 0 {
            sink.on_access(&to, Access::LinkStat);
            if to.symlink_metadata().is_ok() {
                // The call will fail. Its errno depends on whether the source exists.
                return sink.on_access(&from, Access::LinkStat);
            }
        }
        sink.on_change(&from, Change::Rename { to: &to });
    }

    /// Reports an executable, and the interpreters that the kernel opens for it without a system
    /// call. Returns whether it gains privileges.
    fn report_exec(
        &mut self,
        notification: &Notification,
        path: &Path,
        sink: &mut dyn EventSink,
    ) -> bool {
        sink.on_access(path, Access::Execute);
        // Most attempts of a search on the `PATH` end here.
        if !path.exists() {
            return false;
        }
        let cwd = || {
            OsString::from_vec(read_proc_link(notification.pid, "cwd").unwrap_or_default()).into()
        };
        let program = programs::inspect(path, cwd);
        self.tree.begin_exec(notification.pid, Some(path.to_owned()), program.has_loader(), sink);
        for interpreter in &program.interpreters {
            sink.on_access(interpreter, Access::Execute);
        }
        if program.is_foreign {
            sink.on_untracked(Untracked::ForeignArch);
        }
        if program.gains_privileges && self.listener.blocks_setuid {
            sink.on_untracked(Untracked::Setuid);
        }
        program.gains_privileges
    }

    /// Reads and resolves a path argument. Returns `None` if it is unreadable or leads to something
    /// special, such as a device. What cannot be tracked is reported.
    fn file_path(
        &mut self,
        notification: &Notification,
        arg: PathArg,
        sink: &mut dyn EventSink,
    ) -> Option<PathBuf> {
        let raw = self.read_path(notification, arg, sink)?;
        self.resolve(notification, raw, sink).path_or_report(sink)
    }

    /// Reads a path argument from the process's memory. Returns `None` if the pointer is invalid,
    /// so that the call will fail, or if the memory is unreadable, which is reported.
    fn read_path(
        &mut self,
        notification: &Notification,
        arg: PathArg,
        sink: &mut dyn EventSink,
    ) -> Option<RawPath> {
        let address = notification.args[arg.path];
        let dirfd = arg.dirfd.map_or(libc::AT_FDCWD, |dirfd| int_arg(notification.args[dirfd]));
        let bytes = match self.memory.read_c_string(notification.pid, address) {
            Ok(Some(bytes)) => bytes,
            // Some calls take a null pointer for an empty path.
            Ok(None) if address == 0 && arg.dirfd.is_some() => Vec::new(),
            Ok(None) => return None,
            // The first `exec` failed on a script without `#!`, and libc retries with `/bin/sh`.
            // The process is still our unreadable fork: see `on_first_exec`.
            Err(_) if self.root_pid == Some(notification.pid) && self.syscalls_since_exec == 1 => {
                b"/bin/sh".into()
            }
            Err(_) => {
                self.report_unreadable(notification, sink);
                return None;
            }
        };
        Some(RawPath { dirfd, bytes })
    }

    /// Makes a path absolute and classifies it. Also reports the components that a `..` cancels
    /// (`a` in `a/../b`), since the sink cannot see them in the result.
    fn resolve(
        &mut self,
        notification: &Notification,
        raw: RawPath,
        sink: &mut dyn EventSink,
    ) -> Target {
        let RawPath { dirfd, bytes } = raw.without_own_directory();
        let mut base = Vec::new();
        if !bytes.starts_with(b"/") {
            let entry = match dirfd {
                libc::AT_FDCWD => "cwd".to_owned(),
                dirfd => format!("fd/{dirfd}"),
            };
            base = match read_proc_link(notification.pid, &entry) {
                Ok(base) if has_path(&base) => base,
                // A pipe, a socket or a deleted directory.
                Ok(_) => return Target::Harmless,
                // `/proc/PID` is readable, so the descriptor is invalid and the call will fail.
                Err(_) if read_proc_link(notification.pid, "cwd").is_ok() => {
                    return Target::Harmless;
                }
                Err(_) => {
                    self.report_unreadable(notification, sink);
                    return Target::Harmless;
                }
            };
        }
        let base = PathBuf::from(OsString::from_vec(base));
        let start = (!bytes.starts_with(b"/")).then(|| base.clone());
        let Normalized { path, cancelled, is_dead_end, turn } = join(base, &bytes);
        for component in &cancelled {
            sink.on_access(component, Access::Stat);
        }
        if let Some(turn) = turn.or(start) {
            sink.on_detour(&turn, &path);
        }
        // A `..` follows `path`, which is not a directory, so the call will fail.
        if is_dead_end {
            sink.on_access(&path, Access::Stat);
            return Target::Harmless;
        }
        classify(path, notification.pid, &self.tree, &self.inherited)
    }

    /// Reports that a call's arguments could not be read, unless its process was killed meanwhile.
    fn report_unreadable(&self, notification: &Notification, sink: &mut dyn EventSink) {
        if sys::is_waiting(self.listener(), notification.id) {
            sink.on_untracked(Untracked::Unreadable);
        }
    }
}
