//! The functions of WASI preview 1 for file metadata and directory listings.
//!
//! The file system is in memory, and everything that a program sees of it is deterministic: times
//! derive from the inputs (`fs::times`), and listings are sorted by name.
//!
//! Each function is a method of [`Wasi`], the state of one running program, and has the parameters
//! of the specification. Those that end in `_ptr` are addresses in the program's memory.

use super::super::host_call::{Errno, GuestMemory, HostResult};
use super::Wasi;
use super::abi::{filetype, fstflags, rights};
use super::fds::FdKind;
use super::fs::{Entry, FileTimes, NewTime};
use crate::request::WasmAbi;

/// Files and directories are numbered separately. This offset keeps their inodes apart.
const FIRST_FILE_INODE: u64 = 1 << 32;

impl Entry {
    pub(super) fn inode(self) -> u64 {
        match self {
            Self::Directory(inode) => inode,
            Self::File(id) => FIRST_FILE_INODE + id as u64,
        }
    }

    fn filetype(self) -> u8 {
        match self {
            Self::Directory(_) => filetype::DIRECTORY,
            Self::File(_) => filetype::REGULAR_FILE,
        }
    }
}

impl Wasi {
    pub(super) fn fd_filestat_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        result_ptr: u32,
    ) -> HostResult {
        let stat = if self.fd(fd)?.is_stream() {
            // A stream reports its descriptor as its inode.
            let mut stat = filestat(filetype::UNKNOWN, fd.into(), 1, 0, FileTimes::FIXED);
            // On the same device, that would be the inode of a directory.
            if self.abi >= WasmAbi::V3 {
                stat[..8].fill(0);
            }
            stat
        } else if self.abi == WasmAbi::V2 && self.fd(fd)?.filetype() == filetype::DIRECTORY {
            // Its path may lead to a file by now, of which only the inode shows.
            filestat(filetype::DIRECTORY, self.entry(fd)?.inode(), 1, 0, FileTimes::FIXED)
        } else {
            self.entry_stat(self.entry(fd)?)
        };
        memory.write(result_ptr, &stat)
    }

    /// Encodes the `filestat` of a file or directory.
    pub(super) fn entry_stat(&mut self, entry: Entry) -> [u8; 64] {
        let link_count = self.fs.link_count(entry);
        filestat(
            entry.filetype(),
            entry.inode(),
            link_count,
            self.size(entry),
            self.fs.times(entry),
        )
    }

    pub(super) fn fd_filestat_set_size(
        &mut self,
        _: &mut GuestMemory<'_>,
        fd: u32,
        size: u64,
    ) -> HostResult {
        let (id, _) = self.file(fd, rights::FD_WRITE)?;
        self.fs.resize(id, size)
    }

    pub(super) fn fd_filestat_set_times(
        &mut self,
        _: &mut GuestMemory<'_>,
        fd: u32,
        accessed: u64,
        modified: u64,
        flags: u32,
    ) -> HostResult {
        if self.abi == WasmAbi::V2 {
            self.fd(fd)?;
            return Ok(());
        }
        let (accessed, modified) = new_times(accessed, modified, flags)?;
        Ok(self.fs.set_times(self.entry(fd)?, accessed, modified)?)
    }

    /// Fills a buffer with directory entries, starting at the index `cookie`. Writes the number of
    /// bytes filled to `used_ptr`.
    ///
    /// The first call and cookie 0 store a snapshot of the listing in the descriptor, and charge it
    /// to the program's budget of host memory. Other cookies continue in that snapshot, so removing
    /// files during the iteration skips no entry.
    pub(super) fn fd_readdir(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        buffer_ptr: u32,
        buffer_len: u32,
        cookie: u64,
        used_ptr: u32,
    ) -> HostResult {
        let path = match self.directory(fd) {
            // A directory is empty when it is removed.
            Err(Errno::Noent) => return memory.write_len(used_ptr, 0),
            path => path?.to_owned(),
        };
        let FdKind::Directory { inode, ref listing, .. } = self.fd(fd)?.kind else {
            return Err(Errno::Notdir.into());
        };
        if cookie == 0 || (self.abi >= WasmAbi::V3 && listing.is_empty()) {
            let itself = self.fs.get(&path).ok_or(Errno::Noent)?;
            let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
            let parent = self.fs.get(parent).ok_or(Errno::Noent)?;
            let mut listing = vec![(".".to_owned(), itself), ("..".to_owned(), parent)];
            listing.extend(self.fs.list(&path));
            let snapshot = FdKind::Directory { inode, path, listing };
            self.budget.charge(snapshot.usage())?;
            let old = std::mem::replace(&mut self.fd_mut(fd)?.kind, snapshot);
            self.budget.refund(old.usage());
        }
        let FdKind::Directory { listing, .. } = &self.fd(fd)?.kind else {
            return Err(Errno::Notdir.into());
        };
        let buffer = memory.bytes_mut(buffer_ptr, buffer_len)?;
        let mut filled = 0;
        let first = usize::try_from(cookie).unwrap_or(usize::MAX);
        for (index, (name, entry)) in listing.iter().enumerate().skip(first) {
            // WASI's `dirent`: next cookie, inode, length of the name, file type.
            let mut dirent = [0; 24];
            dirent[0..8].copy_from_slice(&(index as u64 + 1).to_le_bytes());
            dirent[8..16].copy_from_slice(&entry.inode().to_le_bytes());
            dirent[16..20]
                .copy_from_slice(&u32::try_from(name.len()).unwrap_or(u32::MAX).to_le_bytes());
            dirent[20] = entry.filetype();
            // The last entry may be truncated. A full buffer tells the program to read that entry
            // again.
            for part in [&dirent[..], name.as_bytes()] {
                let copied = part.len().min(buffer.len() - filled);
                buffer[filled..filled + copied].copy_from_slice(&part[..copied]);
                filled += copied;
            }
            if filled == buffer.len() {
                break;
            }
        }
        memory.write_len(used_ptr, filled)
    }
}

/// Encodes WASI's `filestat`.
fn filestat(filetype: u8, inode: u64, link_count: u64, size: u64, times: FileTimes) -> [u8; 64] {
    let device = 1;
    let FileTimes { accessed, modified, changed } = times;
    // The file type is one byte, padded to eight.
    let fields = [device, inode, filetype.into(), link_count, size, accessed, modified, changed];
    let mut stat = [0; 64];
    for (bytes, field) in stat.as_chunks_mut().0.iter_mut().zip(fields) {
        *bytes = field.to_le_bytes();
    }
    stat
}

/// Decodes the arguments for the times of access and modification.
pub(super) fn new_times(
    accessed: u64,
    modified: u64,
    flags: u32,
) -> Result<(NewTime, NewTime), Errno> {
    if flags & !fstflags::ALL != 0 {
        return Err(Errno::Inval);
    }
    let decode = |time, given: u32, now: u32| match (flags & given != 0, flags & now != 0) {
        (false, false) => Ok(NewTime::Unchanged),
        (true, false) => Ok(NewTime::At(time)),
        (false, true) => Ok(NewTime::Now),
        (true, true) => Err(Errno::Inval),
    };
    Ok((
        decode(accessed, fstflags::ATIM, fstflags::ATIM_NOW)?,
        decode(modified, fstflags::MTIM, fstflags::MTIM_NOW)?,
    ))
}
