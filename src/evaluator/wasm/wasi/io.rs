//! The functions of WASI preview 1 that read, write and seek.
//!
//! Files and standard streams are all in memory. So a write is never partial, and `fd_sync` and
//! `fd_advise` only check their arguments. Written bytes are charged to the program's budget of
//! host memory: here for the streams, and by the file system for files. Exceeding the budget ends
//! the program instead of returning an errno.
//!
//! Each function is a method of [`Wasi`], the state of one running program, and has the parameters
//! of the specification. Those that end in `_ptr` are addresses in the program's memory. `iovs_ptr`
//! and `iovs_len` give an array of buffers, as in `readv`.

use super::super::budget::Usage;
use super::super::host_call::{Errno, GuestMemory, HostError, HostResult, IoVec};
use super::Wasi;
use super::abi::{advice, fdflags, rights, whence};
use super::fds::FdKind;
use super::fs::FileId;
use crate::evaluator::output::Stream;

/// For [`Wasi::file`]: any regular file will do, whatever the rights of its descriptor.
const NO_RIGHTS: u64 = 0;

impl Wasi {
    pub(super) fn fd_read(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        iovs_ptr: u32,
        iovs_len: u32,
        nread_ptr: u32,
    ) -> HostResult {
        let iovecs = memory.iovecs(iovs_ptr, iovs_len)?;
        if let FdKind::Stdin = self.fd(fd)?.kind {
            if let Some(input) = &self.open_input {
                let position = &mut self.stdin_position;
                let wanted = usize::try_from(IoVec::total_len(&iovecs)).unwrap_or(usize::MAX);
                let total = input.with(position.saturating_add(wanted), |stdin| {
                    memory.scatter(&iovecs, |buffer| copy_and_advance(buffer, stdin, position))
                })??;
                return memory.write_u32(nread_ptr, total);
            }
            // Traps if the program was given no stdin at all, as opposed to an empty one.
            let stdin = self.stdin()?;
            let total = memory.scatter(&iovecs, |buffer| {
                copy_and_advance(buffer, &stdin, &mut self.stdin_position)
            })?;
            return memory.write_u32(nread_ptr, total);
        }
        let (id, position) = self.readable_file(fd)?;
        let total = self.read_at(memory, id, position, &iovecs)?;
        self.set_position(fd, position + u64::from(total))?;
        memory.write_u32(nread_ptr, total)
    }

    pub(super) fn fd_pread(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        iovs_ptr: u32,
        iovs_len: u32,
        offset: u64,
        nread_ptr: u32,
    ) -> HostResult {
        let iovecs = memory.iovecs(iovs_ptr, iovs_len)?;
        let (id, _) = self.readable_file(fd)?;
        self.fs.check_offset(offset)?;
        let total = self.read_at(memory, id, offset, &iovecs)?;
        memory.write_u32(nread_ptr, total)
    }

    /// The file and current position of a descriptor. Fails unless it is a readable regular file.
    fn readable_file(&self, fd: u32) -> Result<(FileId, u64), Errno> {
        match self.fd(fd)?.kind {
            FdKind::Stdout | FdKind::Stderr => Err(Errno::Badf),
            _ => self.file(fd, rights::FD_READ),
        }
    }

    /// Reads from a file into the buffers. Returns the number of bytes read.
    fn read_at(
        &self,
        memory: &mut GuestMemory<'_>,
        id: FileId,
        offset: u64,
        iovecs: &[IoVec],
    ) -> Result<u32, HostError> {
        let contents = self.fs.contents(id);
        let mut offset = usize::try_from(offset).unwrap_or(usize::MAX).min(contents.len());
        memory.scatter(iovecs, |buffer| copy_and_advance(buffer, contents, &mut offset))
    }

    pub(super) fn fd_write(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        iovs_ptr: u32,
        iovs_len: u32,
        nwritten_ptr: u32,
    ) -> HostResult {
        let iovecs = memory.iovecs(iovs_ptr, iovs_len)?;
        let total = u32::try_from(IoVec::total_len(&iovecs)).map_err(|_| Errno::Inval)?;
        match self.fd(fd)?.kind {
            FdKind::Stdin => return Err(Errno::Badf.into()),
            FdKind::Stdout | FdKind::Stderr => {
                self.budget.charge(Usage::contents(total.into()))?;
                let is_stderr = matches!(self.fd(fd)?.kind, FdKind::Stderr);
                let stream = if is_stderr { Stream::Stderr } else { Stream::Stdout };
                for IoVec { ptr, len } in iovecs {
                    self.print(stream, memory.bytes(ptr, len)?);
                }
            }
            FdKind::Directory { .. } | FdKind::File { .. } => {
                let (id, mut position) = self.file(fd, rights::FD_WRITE)?;
                if self.fd(fd)?.flags & fdflags::APPEND != 0 {
                    position = self.fs.len(id);
                }
                let end = self.write_at(memory, id, position, &iovecs)?;
                self.set_position(fd, end)?;
            }
        }
        memory.write_u32(nwritten_ptr, total)
    }

    pub(super) fn fd_pwrite(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        iovs_ptr: u32,
        iovs_len: u32,
        offset: u64,
        nwritten_ptr: u32,
    ) -> HostResult {
        let iovecs = memory.iovecs(iovs_ptr, iovs_len)?;
        let total = u32::try_from(IoVec::total_len(&iovecs)).map_err(|_| Errno::Inval)?;
        let (id, _) = self.file(fd, rights::FD_WRITE)?;
        self.write_at(memory, id, offset, &iovecs)?;
        memory.write_u32(nwritten_ptr, total)
    }

    /// Writes buffers to a file. Returns the position after the last byte.
    fn write_at(
        &mut self,
        memory: &GuestMemory<'_>,
        id: FileId,
        mut offset: u64,
        iovecs: &[IoVec],
    ) -> Result<u64, HostError> {
        for IoVec { ptr, len } in iovecs {
            let bytes = memory.bytes(*ptr, *len)?;
            if !bytes.is_empty() {
                self.fs.write(id, offset, bytes)?;
                offset += bytes.len() as u64;
            }
        }
        Ok(offset)
    }

    pub(super) fn fd_seek(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        delta: i64,
        whence: u32,
        result_ptr: u32,
    ) -> HostResult {
        let (id, position) = self.file(fd, NO_RIGHTS)?;
        let origin = match whence {
            whence::SET => 0,
            whence::CUR => position,
            whence::END => self.fs.len(id),
            _ => return Err(Errno::Inval.into()),
        };
        let target = origin
            .checked_add_signed(delta)
            .filter(|position| i64::try_from(*position).is_ok())
            .ok_or(Errno::Inval)?;
        self.set_position(fd, target)?;
        memory.write_u64(result_ptr, target)
    }

    pub(super) fn fd_tell(
        &mut self,
        memory: &mut GuestMemory<'_>,
        fd: u32,
        result_ptr: u32,
    ) -> HostResult {
        let (_, position) = self.file(fd, NO_RIGHTS)?;
        memory.write_u64(result_ptr, position)
    }

    pub(super) fn fd_allocate(
        &mut self,
        _: &mut GuestMemory<'_>,
        fd: u32,
        offset: u64,
        len: u64,
    ) -> HostResult {
        let (id, _) = self.file(fd, rights::FD_WRITE)?;
        self.refuse_if(len == 0, Errno::Inval)?;
        let end = offset.checked_add(len).ok_or(Errno::Inval)?;
        if end > self.fs.len(id) {
            self.fs.resize(id, end)?;
        }
        Ok(())
    }

    pub(super) fn fd_advise(
        &mut self,
        _: &mut GuestMemory<'_>,
        fd: u32,
        _offset: u64,
        _len: u64,
        advice: u32,
    ) -> HostResult {
        self.file(fd, NO_RIGHTS)?;
        Ok(self.refuse_if(advice > advice::LAST, Errno::Inval)?)
    }

    pub(super) fn fd_sync(&mut self, _: &mut GuestMemory<'_>, fd: u32) -> HostResult {
        Ok(self.refuse_if(self.fd(fd)?.is_stream(), Errno::Inval)?)
    }

    pub(super) fn fd_datasync(&mut self, memory: &mut GuestMemory<'_>, fd: u32) -> HostResult {
        self.fd_sync(memory, fd)
    }
}

/// Copies as many bytes as fit from `source[*position..]`, advances `position`, and returns the
/// count.
fn copy_and_advance(buffer: &mut [u8], source: &[u8], position: &mut usize) -> usize {
    let rest = &source[*position..];
    let len = rest.len().min(buffer.len());
    buffer[..len].copy_from_slice(&rest[..len]);
    *position += len;
    len
}
