//! The `path_*` functions of WASI preview 1, on an in-memory file system.
//!
//! Every path is relative to the directory descriptor that is passed with it. There are no
//! symlinks, so `lookup_flags`, which says whether to follow them, has no effect.
//!
//! Each function is a method of [`Wasi`], the state of one running program, and has the parameters
//! of the specification. Those that end in `_ptr` are addresses in the program's memory.

use super::super::host_call::{Errno, GuestMemory, HostError, HostResult};
use super::Wasi;
use super::abi::{fdflags, lookupflags, oflags, rights};
use super::fds::{DroppedRights, Fd, FdKind};
use super::fs::{Entry, Resolved};
use super::metadata::new_times;
use crate::request::WasmAbi;

/// The checked arguments of a call that opens a path.
pub(super) struct Opening {
    target: Resolved,
    oflags: u16,
    base_rights: u64,
    flags: u16,
    /// The rights that the directory no longer passes on.
    withheld: u64,
}

impl Wasi {
    /// Reads a path from the program's memory and resolves it against the directory `fd`. The
    /// resulting path is normalised and need not exist. `must_be_directory` is set if the original
    /// ended in `/`, `.` or `..`.
    fn resolve(
        &self,
        memory: &GuestMemory<'_>,
        fd: u32,
        path_ptr: u32,
        path_len: u32,
    ) -> Result<Resolved, HostError> {
        let base_dir = self.directory(fd)?;
        Ok(self.fs.resolve(base_dir, memory.path(path_ptr, path_len)?)?)
    }

    fn check_lookup(&self, flags: u32) -> Result<(), Errno> {
        self.refuse_if(flags & !lookupflags::SYMLINK_FOLLOW != 0, Errno::Inval)
    }

    /// Opens a file or directory and writes the new descriptor to `result_ptr`. `base_rights` and
    /// `flags` are the rights and `fdflags` that the program requests for it.
    #[expect(clippy::too_many_arguments, reason = "the signature is WASI's")]
    pub(super) fn path_open(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        lookup_flags: u32,
        path_ptr: u32,
        path_len: u32,
        oflags: u32,
        base_rights: u64,
        _inheriting_rights: u64,
        flags: u32,
        result_ptr: u32,
    ) -> HostResult {
        self.check_lookup(lookup_flags)?;
        let path = memory.path(path_ptr, path_len)?;
        let opening = self.check_open(fd, path, oflags, base_rights, flags)?;
        // Checks the address of the result before any file changes.
        memory.write_u32(result_ptr, 0)?;
        let new_fd = self.open_path(opening)?;
        memory.write_u32(result_ptr, new_fd)
    }

    pub(super) fn check_open(
        &self,
        fd: u32,
        path: &str,
        oflags: u32,
        base_rights: u64,
        flags: u32,
    ) -> Result<Opening, Errno> {
        let has_trailing_slash = path.ends_with('/');
        let target = self.fs.resolve(self.directory(fd)?, path)?;
        let oflags = u16::try_from(oflags).map_err(|_| Errno::Inval)?;
        let flags = u16::try_from(flags).map_err(|_| Errno::Inval)?;
        let has = |flag| oflags & flag != 0;
        // `CREAT` cannot create a directory. The errnos are those of Linux.
        if has(oflags::CREAT) && (has(oflags::DIRECTORY) || has_trailing_slash) {
            return Err(if has_trailing_slash { Errno::Isdir } else { Errno::Inval });
        }
        self.refuse_if(oflags & !oflags::ALL != 0 || flags & !fdflags::ALL != 0, Errno::Inval)?;
        if has(oflags::CREAT) {
            self.check_not_dropped(fd, rights::PATH_CREATE_FILE)?;
        }
        if has(oflags::TRUNC) {
            self.check_not_dropped(fd, rights::PATH_FILESTAT_SET_SIZE)?;
        }
        let withheld = self.fd(fd)?.dropped.inheriting;
        self.refuse_if(base_rights & withheld != 0, Errno::Notcapable)?;
        Ok(Opening { target, oflags, base_rights, flags, withheld })
    }

    /// Returns the new descriptor.
    pub(super) fn open_path(&mut self, opening: Opening) -> Result<u32, HostError> {
        let Opening { target, oflags, base_rights, flags, withheld } = opening;
        // A call that fails must not truncate or create the file.
        if self.abi >= WasmAbi::V3 {
            self.free_number()?;
        }
        let Resolved { path, must_be_directory, .. } = target;
        let has = |flag| oflags & flag != 0;
        let must_be_directory = must_be_directory || has(oflags::DIRECTORY);
        let wants_write = has(oflags::TRUNC) || base_rights & rights::FD_WRITE != 0;
        let file =
            |id| Fd::new(FdKind::File { id, position: 0 }, base_rights & rights::FILE, flags);
        let mut opened = match self.fs.get(&path) {
            Some(_) if has(oflags::CREAT) && has(oflags::EXCL) => return Err(Errno::Exist.into()),
            Some(Entry::Directory(_)) if wants_write || has(oflags::CREAT) => {
                return Err(Errno::Isdir.into());
            }
            Some(Entry::Directory(inode)) => Fd::directory(inode, path, self.abi),
            Some(Entry::File(_)) if must_be_directory => return Err(Errno::Notdir.into()),
            Some(Entry::File(id)) => {
                if wants_write {
                    self.fs.check_writable(Entry::File(id))?;
                }
                if has(oflags::TRUNC) {
                    self.fs.resize(id, 0)?;
                }
                file(id)
            }
            None if has(oflags::CREAT) => file(self.fs.create(&path)?),
            None => return Err(Errno::Noent.into()),
        };
        opened.rights &= !withheld;
        opened.dropped = DroppedRights { base: withheld, inheriting: withheld };
        self.open(opened)
    }

    pub(super) fn path_filestat_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        lookup_flags: u32,
        path_ptr: u32,
        path_len: u32,
        result_ptr: u32,
    ) -> HostResult {
        self.check_lookup(lookup_flags)?;
        let entry = self.existing(&self.resolve(memory, fd, path_ptr, path_len)?)?;
        memory.write(result_ptr, &self.entry_stat(entry))
    }

    /// The file or directory at a path.
    pub(super) fn existing(&self, target: &Resolved) -> Result<Entry, Errno> {
        match self.fs.get(&target.path).ok_or(Errno::Noent)? {
            Entry::File(_) if target.must_be_directory => Err(Errno::Notdir),
            entry => Ok(entry),
        }
    }

    pub(super) fn size(&self, entry: Entry) -> u64 {
        match entry {
            Entry::File(id) => self.fs.len(id),
            Entry::Directory(_) => 0,
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the signature is WASI's")]
    pub(super) fn path_filestat_set_times(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        lookup_flags: u32,
        path_ptr: u32,
        path_len: u32,
        accessed: u64,
        modified: u64,
        time_flags: u32,
    ) -> HostResult {
        self.check_lookup(lookup_flags)?;
        if self.abi == WasmAbi::V2 {
            let target = self.resolve(memory, fd, path_ptr, path_len)?;
            self.fs.get(&target.path).ok_or(Errno::Noent)?;
            return Ok(());
        }
        let (accessed, modified) = new_times(accessed, modified, time_flags)?;
        let target = self.resolve(memory, fd, path_ptr, path_len)?;
        Ok(self.fs.set_times(self.existing(&target)?, accessed, modified)?)
    }

    pub(super) fn path_create_directory(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        path_ptr: u32,
        path_len: u32,
    ) -> HostResult {
        let Resolved { path, .. } = self.resolve(memory, fd, path_ptr, path_len)?;
        self.fs.create_directory(&path)
    }

    pub(super) fn path_remove_directory(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        path_ptr: u32,
        path_len: u32,
    ) -> HostResult {
        let target = self.resolve(memory, fd, path_ptr, path_len)?;
        Ok(self.remove_directory(&target)?)
    }

    pub(super) fn remove_directory(&mut self, target: &Resolved) -> Result<(), Errno> {
        self.refuse_if(target.ends_in_dots, Errno::Inval)?;
        self.fs.remove_directory(&target.path)
    }

    pub(super) fn path_unlink_file(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        path_ptr: u32,
        path_len: u32,
    ) -> HostResult {
        let target = self.resolve(memory, fd, path_ptr, path_len)?;
        Ok(self.unlink(&target)?)
    }

    pub(super) fn unlink(&mut self, target: &Resolved) -> Result<(), Errno> {
        self.existing(target)?;
        self.fs.unlink(&target.path)
    }

    #[expect(clippy::too_many_arguments, reason = "the signature is WASI's")]
    pub(super) fn path_rename(
        &mut self,
        memory: &mut GuestMemory<'_>,
        from_fd: u32,
        from_ptr: u32,
        from_len: u32,
        to_fd: u32,
        to_ptr: u32,
        to_len: u32,
    ) -> HostResult {
        let from = self.resolve(memory, from_fd, from_ptr, from_len)?;
        let to = self.resolve(memory, to_fd, to_ptr, to_len)?;
        self.rename(&from, &to)
    }

    pub(super) fn rename(&mut self, from: &Resolved, to: &Resolved) -> HostResult {
        // The empty path is the root, which cannot be moved or replaced.
        if from.path.is_empty() || to.path.is_empty() {
            return Err(Errno::Busy.into());
        }
        if (from.must_be_directory || to.must_be_directory)
            && matches!(self.fs.get(&from.path), Some(Entry::File(_)))
        {
            return Err(Errno::Notdir.into());
        }
        self.refuse_if(from.ends_in_dots || to.ends_in_dots, Errno::Busy)?;
        self.fs.rename(&from.path, &to.path)?;
        if self.abi >= WasmAbi::V3 {
            self.move_descriptors(&from.path, &to.path)?;
        }
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "the signature is WASI's")]
    pub(super) fn path_readlink(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        path_ptr: u32,
        path_len: u32,
        _buffer_ptr: u32,
        _buffer_len: u32,
        _result_ptr: u32,
    ) -> HostResult {
        let target = self.resolve(memory, fd, path_ptr, path_len)?;
        self.fs.get(&target.path).ok_or(Errno::Noent)?;
        self.refuse_if(self.existing(&target).is_err(), Errno::Notdir)?;
        // The path exists but is not a symlink.
        Err(Errno::Inval.into())
    }
}
