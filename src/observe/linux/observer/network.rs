//! Decodes the socket calls of a command whose system calls are intercepted with seccomp, to find
//! out whether its result can be cached. A `Notification` is one call, suspended before it runs.
//!
//! Traffic among the command's own processes, such as a test and its server, is ignored. Any other
//! peer can influence the result, and is reported as [`Untracked`] so that the result is not
//! cached.

use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use super::{Observer, RawPath};
use crate::observe::system::calls::{Socket, int_arg};
use crate::observe::system::sockets::{Address, MAX_ADDRESS_LEN, is_abstract_name_taken};
use crate::observe::system::sys::Notification;
use crate::observe::{Access, Change, EventSink, Untracked};

/// The kernel's limit on messages in one `sendmmsg` (`UIO_MAXIOV`).
const MAX_MESSAGES: u64 = 1024;
/// The stride of the array that `sendmmsg` takes.
const MMSGHDR_SIZE: u64 = size_of::<libc::mmsghdr>() as u64;

impl Observer {
    /// Reports an intercepted socket call. `notification.args` are in the order of its man page.
    pub(super) fn report_socket_call(
        &mut self,
        notification: &Notification,
        call: Socket,
        sink: &mut dyn EventSink,
    ) {
        let args = &notification.args;
        match call {
            Socket::Create => {
                // By domain and protocol. Unix and IP sockets are checked when they get a peer. The
                // crypto API and routing netlink talk only to the kernel.
                let is_trackable = matches!(
                    (int_arg(args[0]), int_arg(args[2])),
                    (libc::AF_UNIX | libc::AF_INET | libc::AF_INET6 | libc::AF_ALG, _)
                        | (libc::AF_NETLINK, libc::NETLINK_ROUTE)
                );
                if !is_trackable {
                    sink.on_untracked(Untracked::Network);
                }
            }
            Socket::Bind => self.report_bind(notification, sink),
            Socket::Accept => {
                self.sockets.mark_as_server();
                self.report_owner(notification.pid, sink);
            }
            Socket::Connect => self.check_peer(notification, args[1], args[2], None, sink),
            Socket::SendTo => self.check_peer(notification, args[4], args[5], Some(args[1]), sink),
            Socket::SendMessage => self.check_message(notification, args[1], sink),
            Socket::SendMessages => {
                for index in 0..args[2].min(MAX_MESSAGES) {
                    self.check_message(notification, args[1] + index * MMSGHDR_SIZE, sink);
                }
            }
        }
    }

    /// Checks the destination, if any, of the `struct msghdr` at `header_ptr`.
    fn check_message(
        &mut self,
        notification: &Notification,
        header_ptr: u64,
        sink: &mut dyn EventSink,
    ) {
        // The first three fields: `msg_name`, `msg_namelen` with its padding, and `msg_iov`.
        let mut fields = [[0; 8]; 3];
        match self.memory.read(notification.pid, header_ptr, fields.as_flattened_mut()) {
            Ok(true) => {
                let [address_ptr, len, vector_ptr] = fields.map(u64::from_ne_bytes);
                if address_ptr != 0 {
                    let data_ptr = self.memory.read_u64(notification.pid, vector_ptr);
                    self.check_peer(notification, address_ptr, len, data_ptr.ok().flatten(), sink);
                }
            }
            // The pointer is not mapped, so the kernel will not send this message.
            Ok(false) => {}
            Err(_) => self.report_unreadable(notification, sink),
        }
    }

    /// Reports the destination in the `sockaddr` at `address_ptr` to `sink`, unless it is one of
    /// the command's own sockets. `data_ptr` points to what is sent.
    fn check_peer(
        &mut self,
        notification: &Notification,
        address_ptr: u64,
        len: u64,
        data_ptr: Option<u64>,
        sink: &mut dyn EventSink,
    ) {
        let (pid, fd) = (notification.pid, int_arg(notification.args[0]));
        match self.read_address(notification, address_ptr, len, sink) {
            None | Some(Address::None) => {}
            Some(Address::Netlink) => {
                let header = data_ptr.and_then(|it| self.memory.read_u64(pid, it).ok().flatten());
                if header.is_some_and(changes_network) {
                    sink.on_untracked(Untracked::Device);
                }
            }
            Some(Address::Internet(ip, port)) => {
                // Register the sending socket too: its peer may respond to it.
                self.sockets.add(pid, fd);
                match self.sockets.internal_peers(pid, fd, ip, port).as_deref() {
                    None => {
                        sink.on_contact(None);
                        sink.on_untracked(Untracked::Network);
                    }
                    // `getaddrinfo` connects to port 0 to rank addresses.
                    Some([]) if port == 0 => self.report_owner(pid, sink),
                    Some([]) => sink.on_contact(None),
                    Some(owners) => owners.iter().for_each(|it| self.report_owner(*it, sink)),
                }
            }
            Some(Address::Path(path)) => {
                let target = self.resolve(notification, RawPath::from_cwd(path), sink);
                let Some(path) = target.path_or_report(sink) else { return };
                match fs::canonicalize(&path) {
                    Ok(path) if self.sockets.is_internal_name(path.as_os_str().as_bytes()) => {
                        sink.on_contact(None);
                    }
                    // glibc asks nscd about users and hosts. It is taken to mirror `/etc`.
                    Ok(path) if path == Path::new("/run/nscd/socket") => {}
                    Ok(_) => sink.on_untracked(Untracked::Socket),
                    // The call will fail. The result depends on the socket being absent.
                    Err(_) => sink.on_access(&path, Access::Stat),
                }
            }
            Some(Address::Abstract(name)) if self.sockets.is_internal_name(&name) => {
                sink.on_contact(None);
            }
            Some(Address::Abstract(_)) => sink.on_untracked(Untracked::Socket),
            Some(Address::Other) => sink.on_untracked(Untracked::Network),
        }
    }

    /// Registers a socket and its address as the command's own.
    fn report_bind(&mut self, notification: &Notification, sink: &mut dyn EventSink) {
        self.sockets.add(notification.pid, int_arg(notification.args[0]));
        let address =
            self.read_address(notification, notification.args[1], notification.args[2], sink);
        match address {
            None | Some(Address::None | Address::Netlink) => {}
            Some(Address::Internet(_, 0)) => self.report_owner(notification.pid, sink),
            Some(_) => sink.on_contact(None),
        }
        match address {
            Some(Address::Path(path)) => {
                let target = self.resolve(notification, RawPath::from_cwd(path), sink);
                let Some(path) = target.path_or_report(sink) else { return };
                sink.on_change(&path, Change::CreateNew);
                // The call will fail with `EADDRINUSE`, and the socket there may be another's.
                if path.exists() {
                    return;
                }
                // The socket file does not exist yet, so only its directory can be canonicalized.
                let dir = path.parent().and_then(|dir| fs::canonicalize(dir).ok());
                if let (Some(dir), Some(name)) = (dir, path.file_name()) {
                    self.sockets.bind(dir.join(name).into_os_string().into_vec());
                }
            }
            Some(Address::Abstract(name)) if is_abstract_name_taken(&name) => {
                if !self.sockets.has_bound(&name) {
                    sink.on_untracked(Untracked::Socket);
                }
            }
            Some(Address::Abstract(name)) => self.sockets.bind(name),
            Some(Address::Internet(_, port @ 1..)) => {
                // Others can find a fixed port, and a UDP server never calls `accept`.
                self.sockets.mark_as_server();
                let (pid, fd) = (notification.pid, int_arg(notification.args[0]));
                let is_taken = self.sockets.is_port_of_others(pid, fd, port);
                sink.on_untracked(if is_taken { Untracked::Network } else { Untracked::FixedPort });
            }
            Some(Address::Other) => sink.on_untracked(Untracked::Network),
            None | Some(Address::Internet(..) | Address::None | Address::Netlink) => {}
        }
    }

    /// Reports the use of a socket that belongs to this thread.
    fn report_owner(&self, thread: u32, sink: &mut dyn EventSink) {
        match self.tree.number_of(thread) {
            Some(owner) => sink.on_socket(owner),
            None => sink.on_contact(None),
        }
    }

    /// Reads a `sockaddr` from the process's memory. Returns `None` if it is null, invalid or
    /// unreadable.
    fn read_address(
        &mut self,
        notification: &Notification,
        address_ptr: u64,
        len: u64,
        sink: &mut dyn EventSink,
    ) -> Option<Address> {
        let mut bytes = [0; MAX_ADDRESS_LEN];
        let bytes = bytes.get_mut(..usize::try_from(int_arg(len)).ok()?)?;
        if address_ptr == 0 || bytes.is_empty() {
            return None;
        }
        let Ok(is_mapped) = self.memory.read(notification.pid, address_ptr, bytes) else {
            self.report_unreadable(notification, sink);
            return None;
        };
        is_mapped.then(|| Address::parse(bytes))
    }
}

/// Whether a routing message asks for more than information. `header` has its first eight bytes:
/// the length, the type and the flags. The types come in fours, for new, delete, get and set.
fn changes_network(header: u64) -> bool {
    let message_type = header >> 32 & 0xffff;
    message_type % 4 != u64::from(libc::RTM_GETLINK % 4)
}
