//! Tracks the sockets of an observed command, to tell connections among its own processes from
//! connections to others. Only the latter keep its result from being cached.
//!
//! The observer, which intercepts the command's system calls, calls this module for those that use
//! a socket.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_int;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::process::read_proc_link;
use super::sys;

/// A parsed `sockaddr`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Address {
    Internet(IpAddr, u16),
    /// A socket in the file system.
    Path(Vec<u8>),
    /// A Unix socket in the abstract namespace.
    Abstract(Vec<u8>),
    /// `AF_UNSPEC` or an unnamed Unix socket. Names no peer.
    None,
    /// The kernel, which programs ask for the list of network interfaces.
    Netlink,
    /// Another family, or a malformed address.
    Other,
}

/// The size of `sockaddr_storage`.
pub(super) const MAX_ADDRESS_LEN: usize = 128;

impl Address {
    pub(super) fn parse(bytes: &[u8]) -> Self {
        let Some((family, rest)) = bytes.split_first_chunk() else { return Self::Other };
        match i32::from(u16::from_ne_bytes(*family)) {
            libc::AF_UNSPEC => Self::None,
            libc::AF_NETLINK => Self::Netlink,
            libc::AF_UNIX => match rest {
                [] => Self::None,
                [0, name @ ..] => Self::Abstract(name.to_vec()),
                path => Self::Path(path.split(|byte| *byte == 0).next().unwrap_or(path).to_vec()),
            },
            libc::AF_INET => match rest {
                [port_high, port_low, address @ ..] if address.len() >= 4 => {
                    let address = Ipv4Addr::new(address[0], address[1], address[2], address[3]);
                    Self::Internet(address.into(), u16::from_be_bytes([*port_high, *port_low]))
                }
                _ => Self::Other,
            },
            // Two bytes of port, four of flow information, sixteen of address.
            libc::AF_INET6 => match (rest, rest.get(6..22).map(<[u8; 16]>::try_from)) {
                ([port_high, port_low, ..], Some(Ok(address))) => {
                    let address = IpAddr::V6(Ipv6Addr::from(address)).to_canonical();
                    Self::Internet(address, u16::from_be_bytes([*port_high, *port_low]))
                }
                _ => Self::Other,
            },
            _ => Self::Other,
        }
    }
}

/// Sockets of the command.
#[derive(Default)]
pub(super) struct Sockets {
    /// The inode numbers of sockets that the command uses, to recognise them in `/proc/net`.
    /// Each has the thread that used it first.
    own_inodes: BTreeMap<u64, u32>,
    /// The paths and abstract names of the Unix sockets that the command has bound.
    bound: BTreeSet<Vec<u8>>,
    /// Local TCP ports that had no listener when the command connected. Tests often poll until
    /// their own server is up, which removes the port again. A port that remains means that the
    /// result depends on an outside server being down.
    refused_ports: BTreeSet<u16>,
    /// Whether the command has waited for a connection, or bound a fixed port.
    is_server: bool,
    /// Whether the command has contacted one of its own sockets.
    has_own_client: bool,
}

/// Bounds the sets of sockets. Further sockets are treated as belonging to other processes.
const MAX_SOCKETS: usize = 1 << 16;

impl Sockets {
    /// Registers descriptor `fd` of process `pid` as one of the command's sockets.
    pub(super) fn add(&mut self, pid: u32, fd: c_int) {
        if let Some(inode) = inode_of(pid, fd)
            && self.own_inodes.len() < MAX_SOCKETS
        {
            self.own_inodes.entry(inode).or_insert(pid);
        }
    }

    /// Registers the path or abstract name of a Unix socket that the command binds.
    pub(super) fn bind(&mut self, name: Vec<u8>) {
        if self.bound.len() < MAX_SOCKETS {
            self.bound.insert(name);
        }
    }

    /// Notes that the command contacts a Unix socket. Returns whether that is one of its own.
    pub(super) fn is_internal_name(&mut self, name: &[u8]) -> bool {
        let is_internal = self.bound.contains(name);
        self.has_own_client |= is_internal;
        is_internal
    }

    pub(super) fn has_bound(&self, name: &[u8]) -> bool {
        self.bound.contains(name)
    }

    /// Whether a process outside the command has the port that socket `fd` is about to bind.
    pub(super) fn is_port_of_others(&self, pid: u32, fd: c_int, port: u16) -> bool {
        listeners(port, is_udp(pid, fd)).iter().any(|inode| !self.own_inodes.contains_key(inode))
    }

    pub(super) fn mark_as_server(&mut self) {
        self.is_server = true;
    }

    /// Whether the command is a server whose clients can only be outside of it, as with `nc -l`.
    /// Who connects is not visible, so a test with its own client is assumed to have no others.
    pub(super) fn serves_others(&self) -> bool {
        self.is_server && !self.has_own_client
    }

    /// The threads of the command that socket `fd` can reach at this address. `None` if it can
    /// reach others. A local port without a listener is remembered for
    /// [`Self::has_refused_connections`].
    pub(super) fn internal_peers(
        &mut self,
        pid: u32,
        fd: c_int,
        address: IpAddr,
        port: u16,
    ) -> Option<Vec<u32>> {
        if !address.is_loopback() && !address.is_unspecified() {
            return None;
        }
        let is_udp = is_udp(pid, fd);
        let listeners = listeners(port, is_udp);
        let owners = listeners.iter().map(|inode| self.own_inodes.get(inode).copied());
        let owners = owners.collect::<Option<Vec<_>>>()?;
        if !listeners.is_empty() {
            self.has_own_client = true;
            self.refused_ports.remove(&port);
        } else if !is_udp {
            // UDP is exempt: `getaddrinfo` connects UDP sockets to rank addresses, and sends
            // nothing.
            self.refused_ports.insert(port);
        }
        Some(owners)
    }

    /// Whether the command connected to a closed port and never reached its own server there later.
    pub(super) fn has_refused_connections(&self) -> bool {
        !self.refused_ports.is_empty()
    }
}

/// Whether any process has bound a Unix socket to this abstract name.
pub(super) fn is_abstract_name_taken(name: &[u8]) -> bool {
    // The table has the name in its last column, with `@` before it and for each zero byte.
    let shown = name.iter().map(|&byte| if byte == 0 { b'@' } else { byte });
    let line_end: Vec<u8> = b" @".iter().copied().chain(shown).chain(*b"\n").collect();
    let table = fs::read("/proc/net/unix").unwrap_or_default();
    table.windows(line_end.len()).any(|window| window == line_end)
}

/// The inode number of a socket.
fn inode_of(pid: u32, fd: c_int) -> Option<u64> {
    let link = String::from_utf8(read_proc_link(pid, &format!("fd/{fd}")).ok()?).ok()?;
    link.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

fn is_udp(pid: u32, fd: c_int) -> bool {
    let mut protocol = [0_u8; 16];
    let socket = format!("/proc/{pid}/fd/{fd}");
    rustix::fs::getxattr(socket, c"system.sockprotoname", &mut protocol).is_ok()
        && protocol.starts_with(b"UDP")
}

fn listeners(port: u16, is_udp: bool) -> Vec<u64> {
    ask_for_listeners(port, is_udp).unwrap_or_else(|| listeners_on(port, is_udp))
}

/// Like [`listeners_on`], but through `sock_diag(7)`. That is much faster for TCP, since the kernel
/// need not walk its table of connections. `None` if the kernel or a sandbox does not offer it.
fn ask_for_listeners(port: u16, is_udp: bool) -> Option<Vec<u64>> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const HEADER_LEN: usize = size_of::<libc::nlmsghdr>();
    /// A header and an `inet_diag_req_v2`.
    const REQUEST_LEN: u32 = 72;
    /// The bit of the state `TCP_LISTEN`.
    const LISTENING: u32 = 1 << 10;
    let (protocol, states) =
        if is_udp { (libc::IPPROTO_UDP, u32::MAX) } else { (libc::IPPROTO_TCP, LISTENING) };
    let flags = u16::try_from(libc::NLM_F_REQUEST | libc::NLM_F_DUMP).ok()?;
    let mut socket = File::from(sys::open_sock_diag().ok()?);
    // The kernel never sends more at once.
    let mut buffer = vec![0; 32 * 1024];
    let mut found = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let mut request = REQUEST_LEN.to_ne_bytes().to_vec();
        request.extend([SOCK_DIAG_BY_FAMILY, flags, 0, 0, 0, 0].map(u16::to_ne_bytes).concat());
        request.extend([u8::try_from(family).ok()?, u8::try_from(protocol).ok()?, 0, 0]);
        request.extend(states.to_ne_bytes());
        request.extend(port.to_be_bytes());
        request.resize(REQUEST_LEN as usize, 0);
        socket.write_all(&request).ok()?;
        'replies: loop {
            let len = socket.read(&mut buffer).ok()?;
            let mut rest = &buffer[..len];
            while let Some(len) = rest.first_chunk().copied().map(u32::from_ne_bytes) {
                let (message, next) = rest.split_at_checked((len as usize).next_multiple_of(4))?;
                let (header, body) = message.split_at_checked(HEADER_LEN)?;
                match u16::from_ne_bytes([header[4], header[5]]) {
                    // The last field of an `inet_diag_msg` is the inode.
                    SOCK_DIAG_BY_FAMILY => {
                        found.push(u32::from_ne_bytes(*body.get(68..)?.first_chunk()?).into());
                    }
                    // The end of the list has an error number.
                    kind if c_int::from(kind) == libc::NLMSG_DONE && body.starts_with(&[0; 4]) => {
                        break 'replies;
                    }
                    _ => return None,
                }
                rest = next;
            }
        }
    }
    Some(found)
}

/// The inodes of all local sockets that listen on a TCP port or are bound to a UDP port.
fn listeners_on(port: u16, is_udp: bool) -> Vec<u64> {
    /// The state of TCP sockets that wait for connections.
    const LISTEN: &str = "0A";
    let tables = if is_udp { ["udp", "udp6"] } else { ["tcp", "tcp6"] };
    let port = format!(":{port:04X}");
    let mut found = Vec::new();
    for table in tables {
        let table = fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default();
        for line in table.lines().skip(1) {
            let fields: Vec<_> = line.split_ascii_whitespace().collect();
            if let [_, local_address, _, state, _, _, _, _, _, inode, ..] = fields[..]
                && local_address.ends_with(&port)
                && (is_udp || state == LISTEN)
            {
                found.extend(inode.parse::<u64>());
            }
        }
    }
    found
}
