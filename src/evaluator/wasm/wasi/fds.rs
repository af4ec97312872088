//! The descriptor table of the in-memory WASI preview 1, and the functions that close, renumber and
//! describe descriptors.
//!
//! Descriptors 0 to 2 are the standard streams, and 3 is the preopened root directory. A file
//! descriptor holds a reference to its file, so an unlinked file lives until it is closed. A
//! directory descriptor stores its path and listing, which count against the program's memory
//! budget on the host.
//!
//! Each WASI function is a method of [`Wasi`], the state of one running program. It takes the
//! program's memory, then the parameters of the specification. Those that end in `_ptr` are
//! addresses in that memory.

use super::super::budget::Usage;
use super::super::host_call::{Errno, GuestMemory, HostError, HostResult};
use super::super::limits::MAX_OPEN_FILES;
use super::Wasi;
use super::abi::{fdflags, filetype, rights};
use super::fs::{Entry, FileId, ROOT_INODE};
use crate::request::WasmAbi;

/// The descriptor of the directory `/`, which is open from the start.
const PREOPEN_FD: u32 = 3;
/// Its name.
const PREOPEN_NAME: &[u8] = b"/";

/// A file descriptor.
#[derive(Debug)]
pub(super) struct Fd {
    pub(super) kind: FdKind,
    /// WASI's `rights`: one bit for each permitted operation.
    pub(super) rights: u64,
    /// WASI's `fdflags`, such as `APPEND`.
    pub(super) flags: u16,
    pub(super) dropped: DroppedRights,
    /// Whether it is the directory that was open from the start, under whatever number.
    is_preopen: bool,
}

/// The rights that a program has given up with `fd_fdstat_set_rights`. Always empty in ABI 2.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DroppedRights {
    pub(super) base: u64,
    /// Those of the descriptors that are opened through this one.
    pub(super) inheriting: u64,
}

/// What a descriptor refers to.
#[derive(Debug)]
pub(super) enum FdKind {
    Stdin,
    Stdout,
    Stderr,
    /// `position` is the offset of the next read or write.
    File {
        id: FileId,
        position: u64,
    },
    /// `path` is relative to the root, whose own path is empty. `listing` is the snapshot that
    /// `fd_readdir` iterates over; it is empty until the first call. Once the directory is removed,
    /// another one may get its path, but not its `inode`.
    Directory {
        inode: u64,
        path: String,
        listing: Vec<(String, Entry)>,
    },
}

impl FdKind {
    /// The host memory that is charged for this descriptor.
    pub(super) fn usage(&self) -> Usage {
        match self {
            Self::Directory { path, listing, .. } => {
                listing.iter().fold(Usage::name(path), |usage, (name, _)| usage + Usage::name(name))
            }
            Self::Stdin | Self::Stdout | Self::Stderr | Self::File { .. } => Usage::default(),
        }
    }
}

/// The table at the start of a program, indexed by descriptor. `None` will mark a closed one.
pub(super) fn initial(abi: WasmAbi) -> Vec<Option<Fd>> {
    let stream = |kind, access| Some(Fd::new(kind, access | rights::POLL_FD_READWRITE, 0));
    vec![
        stream(FdKind::Stdin, rights::FD_READ),
        stream(FdKind::Stdout, rights::FD_WRITE),
        stream(FdKind::Stderr, rights::FD_WRITE),
        Some(Fd { is_preopen: true, ..Fd::directory(ROOT_INODE, String::new(), abi) }),
    ]
}

/// WASI requires the rights for links of a directory, even if links are not supported.
fn directory_rights(abi: WasmAbi) -> u64 {
    match abi {
        WasmAbi::V2 => rights::DIRECTORY,
        WasmAbi::V3 => rights::DIRECTORY | rights::LINKS,
    }
}

impl Fd {
    pub(super) fn new(kind: FdKind, rights: u64, flags: u16) -> Self {
        Self { kind, rights, flags, dropped: DroppedRights::default(), is_preopen: false }
    }

    pub(super) fn directory(inode: u64, path: String, abi: WasmAbi) -> Self {
        Self::new(FdKind::Directory { inode, path, listing: Vec::new() }, directory_rights(abi), 0)
    }

    /// The rights available to descriptors that are opened through this one.
    fn inheriting(&self, abi: WasmAbi) -> u64 {
        match self.kind {
            FdKind::Directory { .. } => {
                (directory_rights(abi) | rights::FILE) & !self.dropped.inheriting
            }
            _ => 0,
        }
    }

    pub(super) fn is_stream(&self) -> bool {
        matches!(self.kind, FdKind::Stdin | FdKind::Stdout | FdKind::Stderr)
    }

    pub(super) fn filetype(&self) -> u8 {
        match self.kind {
            // Not a character device: C libraries take that for a terminal and flush every line.
            FdKind::Stdin | FdKind::Stdout | FdKind::Stderr => filetype::UNKNOWN,
            FdKind::File { .. } => filetype::REGULAR_FILE,
            FdKind::Directory { .. } => filetype::DIRECTORY,
        }
    }
}

impl Wasi {
    pub(super) fn fd(&self, fd: u32) -> Result<&Fd, Errno> {
        self.fds.get(fd as usize).and_then(Option::as_ref).ok_or(Errno::Badf)
    }

    pub(super) fn fd_mut(&mut self, fd: u32) -> Result<&mut Fd, Errno> {
        self.fds.get_mut(fd as usize).and_then(Option::as_mut).ok_or(Errno::Badf)
    }

    /// Fails if the program has dropped one of these rights. A closed descriptor is left to the
    /// function itself, which may report another error first.
    pub(super) fn check_not_dropped(&self, fd: u32, rights: u64) -> Result<(), Errno> {
        match self.fd(fd) {
            Ok(fd) if fd.dropped.base & rights != 0 => Err(Errno::Notcapable),
            _ => Ok(()),
        }
    }

    /// The file or directory of a descriptor.
    pub(super) fn entry(&self, fd: u32) -> Result<Entry, Errno> {
        match &self.fd(fd)?.kind {
            FdKind::File { id, .. } => Ok(Entry::File(*id)),
            FdKind::Directory { path, .. } if self.abi == WasmAbi::V2 => {
                self.fs.get(path).ok_or(Errno::Noent)
            }
            FdKind::Directory { inode, .. } => Ok(Entry::Directory(*inode)),
            FdKind::Stdin | FdKind::Stdout | FdKind::Stderr => Err(Errno::Badf),
        }
    }

    /// Lets the open directories at and below `from` follow a rename.
    pub(super) fn move_descriptors(&mut self, from: &str, to: &str) -> HostResult {
        for fd in self.fds.iter_mut().flatten() {
            if let FdKind::Directory { path, .. } = &mut fd.kind
                && let Some(rest) = path.strip_prefix(from)
                && (rest.is_empty() || rest.starts_with('/'))
            {
                self.budget.refund(Usage::name(path));
                *path = format!("{to}{rest}");
                self.budget.charge(Usage::name(path))?;
            }
        }
        Ok(())
    }

    /// The path of a directory descriptor. `Noent` if the directory has been removed.
    pub(super) fn directory(&self, fd: u32) -> Result<&str, Errno> {
        match &self.fd(fd)?.kind {
            FdKind::Directory { inode, .. } if self.fs.is_removed(Entry::Directory(*inode)) => {
                Err(Errno::Noent)
            }
            FdKind::Directory { path, .. } => Ok(path),
            _ => Err(Errno::Notdir),
        }
    }

    /// Returns the file and position of a descriptor. If it is not a regular file with the required
    /// rights, returns the errno for reading, writing or seeking on that kind of descriptor.
    pub(super) fn file(&self, fd: u32, required_rights: u64) -> Result<(FileId, u64), Errno> {
        let fd = self.fd(fd)?;
        match &fd.kind {
            FdKind::File { id, position } if fd.rights & required_rights == required_rights => {
                Ok((*id, *position))
            }
            FdKind::Directory { .. } if required_rights == rights::FD_READ => Err(Errno::Isdir),
            FdKind::File { .. } | FdKind::Directory { .. } => Err(Errno::Badf),
            FdKind::Stdin if required_rights == rights::FD_WRITE => Err(Errno::Badf),
            FdKind::Stdin | FdKind::Stdout | FdKind::Stderr => Err(Errno::Spipe),
        }
    }

    /// Sets the position of a file. Does nothing for other descriptors.
    pub(super) fn set_position(&mut self, fd: u32, new_position: u64) -> Result<(), Errno> {
        if let FdKind::File { position, .. } = &mut self.fd_mut(fd)?.kind {
            *position = new_position;
        }
        Ok(())
    }

    /// The lowest free number from 3 on. Numbers 0 to 2 are never reused, so that text printed
    /// after closing a standard stream cannot end up in a file.
    pub(super) fn free_number(&self) -> Result<usize, Errno> {
        let first = PREOPEN_FD as usize;
        let free = self.fds.iter().skip(first).position(Option::is_none);
        let index = free.map_or(self.fds.len(), |free| first + free);
        if index < MAX_OPEN_FILES { Ok(index) } else { Err(Errno::Mfile) }
    }

    pub(super) fn open(&mut self, fd: Fd) -> Result<u32, HostError> {
        let index = self.free_number()?;
        self.budget.charge(fd.kind.usage())?;
        if let FdKind::File { id, .. } = fd.kind {
            self.fs.retain(id);
        }
        if index == self.fds.len() {
            self.fds.push(Some(fd));
        } else {
            self.fds[index] = Some(fd);
        }
        u32::try_from(index).map_err(|_| Errno::Mfile.into())
    }

    pub(super) fn fd_close(&mut self, _: &mut GuestMemory<'_>, fd: u32) -> HostResult {
        self.close(fd)
    }

    pub(super) fn close(&mut self, fd: u32) -> HostResult {
        self.budget.refund(self.fd(fd)?.kind.usage());
        if let Some(Fd { kind: FdKind::File { id, .. }, .. }) = self.fds[fd as usize].take() {
            self.fs.release(id);
        }
        Ok(())
    }

    /// Moves the descriptor `from` to the number `to`. If that is open, it is closed first.
    pub(super) fn fd_renumber(
        &mut self,
        memory: &mut GuestMemory<'_>,
        from: u32,
        to: u32,
    ) -> HostResult {
        self.fd(from)?;
        let index = to as usize;
        if index >= MAX_OPEN_FILES {
            return Err(Errno::Badf.into());
        }
        // The target must be open. Standard streams are exempt: programs move one away to redirect
        // it, and have no other way to get its number back.
        self.refuse_if(to >= PREOPEN_FD && self.fd(to).is_err(), Errno::Badf)?;
        if from == to {
            return Ok(());
        }
        if self.fd(to).is_ok() {
            self.fd_close(memory, to)?;
        }
        if index >= self.fds.len() {
            self.fds.resize_with(index + 1, || None);
        }
        self.fds[index] = self.fds[from as usize].take();
        Ok(())
    }

    pub(super) fn fd_fdstat_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        result_ptr: u32,
    ) -> HostResult {
        let fd = self.fd(fd)?;
        // The layout of WASI's `fdstat`.
        let mut stat = [0; 24];
        stat[0] = fd.filetype();
        stat[2..4].copy_from_slice(&fd.flags.to_le_bytes());
        stat[8..16].copy_from_slice(&fd.rights.to_le_bytes());
        stat[16..24].copy_from_slice(&fd.inheriting(self.abi).to_le_bytes());
        memory.write(result_ptr, &stat)
    }

    pub(super) fn fd_fdstat_set_flags(
        &mut self,
        _: &mut GuestMemory<'_>,
        fd: u32,
        flags: u32,
    ) -> HostResult {
        let flags = u16::try_from(flags).map_err(|_| Errno::Inval)?;
        self.refuse_if(flags & !fdflags::ALL != 0, Errno::Inval)?;
        self.fd_mut(fd)?.flags = flags;
        Ok(())
    }

    /// Rights can only be dropped, not added.
    pub(super) fn fd_fdstat_set_rights(
        &mut self,
        _: &mut GuestMemory<'_>,
        fd: u32,
        base_rights: u64,
        inheriting: u64,
    ) -> HostResult {
        let abi = self.abi;
        let fd = self.fd_mut(fd)?;
        if base_rights & !fd.rights != 0 {
            return Err(Errno::Notcapable.into());
        }
        if abi >= WasmAbi::V3 {
            if inheriting & !fd.inheriting(abi) != 0 {
                return Err(Errno::Notcapable.into());
            }
            fd.dropped.base |= fd.rights & !base_rights;
            fd.dropped.inheriting |= fd.inheriting(abi) & !inheriting;
        }
        fd.rights = base_rights;
        Ok(())
    }

    pub(super) fn fd_prestat_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        result_ptr: u32,
    ) -> HostResult {
        self.check_preopen(fd)?;
        // The type (0 is a directory), then the length of the name.
        memory.write_u32(result_ptr, 0)?;
        memory.write_len(result_ptr.wrapping_add(4), PREOPEN_NAME.len())
    }

    pub(super) fn fd_prestat_dir_name(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        path_ptr: u32,
        len: u32,
    ) -> HostResult {
        self.check_preopen(fd)?;
        if (len as usize) < PREOPEN_NAME.len() {
            return Err(Errno::Nametoolong.into());
        }
        memory.write(path_ptr, PREOPEN_NAME)
    }

    /// Returns an error if this is not the descriptor of `/`.
    fn check_preopen(&self, fd: u32) -> HostResult {
        let found = self.fd(fd)?;
        let is_preopen = match self.abi {
            WasmAbi::V2 => fd == PREOPEN_FD && matches!(found.kind, FdKind::Directory { .. }),
            WasmAbi::V3 => found.is_preopen,
        };
        if is_preopen { Ok(()) } else { Err(Errno::Badf.into()) }
    }
}
