//! The calling convention of the host functions that core wasm modules import.
//!
//! It is that of WASI preview 1: a function takes integers and pointers into the program's linear
//! memory, and returns an errno. Integers in that memory are little-endian. Every access is
//! bounds-checked, and a pointer outside the memory is a trap, not an errno.

use wasmtime::Caller;

use super::limits::MAX_IOVECS;
use super::termination::Stop;
use crate::error::LimitHit;
use crate::limits::MAX_PATH;
use crate::reply::TrapCode;

/// The errnos in use, with their names and numbers from WASI preview 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum Errno {
    Badf = 8,
    Busy = 10,
    Exist = 20,
    Ilseq = 25,
    Inval = 28,
    Isdir = 31,
    Mfile = 33,
    Nametoolong = 37,
    Noent = 44,
    Nospc = 51,
    Notdir = 54,
    Notempty = 55,
    Notsock = 57,
    Notsup = 58,
    Perm = 63,
    Rofs = 69,
    Spipe = 70,
    Notcapable = 76,
}

/// Why a host function did not succeed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HostError {
    /// The function returns this number to the program.
    Errno(Errno),
    /// The program is not resumed: it has exited, trapped, exceeded a limit or been cancelled.
    Stop(Stop),
}

impl From<Errno> for HostError {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno)
    }
}

impl From<Stop> for HostError {
    fn from(stop: Stop) -> Self {
        Self::Stop(stop)
    }
}

impl From<LimitHit> for HostError {
    fn from(limit: LimitHit) -> Self {
        Self::Stop(limit.into())
    }
}

/// The result of a host function.
pub(super) type HostResult = Result<(), HostError>;

/// Implemented by the data of a wasmtime store that contains the state `S` of some host functions,
/// for example `Wasi` for those of WASI.
pub(super) trait Dispatch<S>: Sized + 'static {
    /// Calls `function` with its state and the program's memory. Returns the errno for the program
    /// (0 for success), or an error that ends the program.
    fn dispatch(
        caller: Caller<'_, Self>,
        function: impl FnOnce(&mut S, &mut GuestMemory<'_>) -> HostResult,
    ) -> wasmtime::Result<i32>;
}

/// One buffer of a vectored read or write. In the program's memory it takes 8 bytes: `ptr`, then
/// `len`.
pub(super) struct IoVec {
    pub(super) ptr: u32,
    pub(super) len: u32,
}

impl IoVec {
    /// The size of all buffers together.
    pub(super) fn total_len(iovecs: &[IoVec]) -> u64 {
        iovecs.iter().map(|iovec| u64::from(iovec.len)).sum()
    }
}

/// The linear memory of the calling program.
pub(super) struct GuestMemory<'a>(pub(super) &'a mut [u8]);

impl GuestMemory<'_> {
    pub(super) fn bytes(&self, ptr: u32, len: u32) -> Result<&[u8], HostError> {
        let start = ptr as usize;
        start
            .checked_add(len as usize)
            .and_then(|end| self.0.get(start..end))
            .ok_or_else(out_of_bounds)
    }

    pub(super) fn bytes_mut(&mut self, ptr: u32, len: u32) -> Result<&mut [u8], HostError> {
        let start = ptr as usize;
        start
            .checked_add(len as usize)
            .and_then(|end| self.0.get_mut(start..end))
            .ok_or_else(out_of_bounds)
    }

    /// Traps unless the range lies inside the memory.
    pub(super) fn check_range(&self, ptr: u32, len: u32) -> HostResult {
        self.bytes(ptr, len).map(drop)
    }

    fn array<const N: usize>(&self, ptr: u32) -> Result<[u8; N], HostError> {
        let start = ptr as usize;
        let bytes = self.0.get(start..).and_then(<[u8]>::first_chunk);
        bytes.copied().ok_or_else(out_of_bounds)
    }

    pub(super) fn read_u8(&self, ptr: u32) -> Result<u8, HostError> {
        self.array(ptr).map(u8::from_le_bytes)
    }

    pub(super) fn read_u16(&self, ptr: u32) -> Result<u16, HostError> {
        self.array(ptr).map(u16::from_le_bytes)
    }

    pub(super) fn read_u32(&self, ptr: u32) -> Result<u32, HostError> {
        self.array(ptr).map(u32::from_le_bytes)
    }

    pub(super) fn read_u64(&self, ptr: u32) -> Result<u64, HostError> {
        self.array(ptr).map(u64::from_le_bytes)
    }

    pub(super) fn write(&mut self, ptr: u32, bytes: &[u8]) -> HostResult {
        let len = u32::try_from(bytes.len()).map_err(|_| out_of_bounds())?;
        self.bytes_mut(ptr, len)?.copy_from_slice(bytes);
        Ok(())
    }

    pub(super) fn write_u32(&mut self, ptr: u32, value: u32) -> HostResult {
        self.write(ptr, &value.to_le_bytes())
    }

    pub(super) fn write_u64(&mut self, ptr: u32, value: u64) -> HostResult {
        self.write(ptr, &value.to_le_bytes())
    }

    /// Writes a count or length of 32 bits.
    pub(super) fn write_len(&mut self, ptr: u32, len: usize) -> HostResult {
        self.write_u32(ptr, u32::try_from(len).map_err(|_| Errno::Inval)?)
    }

    /// Reads a text, which must be UTF-8.
    pub(super) fn text(&self, ptr: u32, len: u32) -> Result<&str, HostError> {
        str::from_utf8(self.bytes(ptr, len)?).map_err(|_| Errno::Ilseq.into())
    }

    /// Reads a path, which must be UTF-8.
    pub(super) fn path(&self, ptr: u32, len: u32) -> Result<&str, HostError> {
        let bytes = self.bytes(ptr, len)?;
        if bytes.len() > MAX_PATH {
            return Err(Errno::Nametoolong.into());
        }
        str::from_utf8(bytes).map_err(|_| Errno::Ilseq.into())
    }

    /// Reads an array of `count` iovecs, and checks that each buffer lies inside the memory.
    pub(super) fn iovecs(&self, ptr: u32, count: u32) -> Result<Vec<IoVec>, HostError> {
        if count > MAX_IOVECS {
            return Err(Errno::Inval.into());
        }
        let table = self.bytes(ptr, count * 8)?;
        let iovecs = table.as_chunks::<8>().0.iter().map(|entry| {
            let word =
                |i: usize| u32::from_le_bytes([entry[i], entry[i + 1], entry[i + 2], entry[i + 3]]);
            IoVec { ptr: word(0), len: word(4) }
        });
        let iovecs: Vec<_> = iovecs.collect();
        for IoVec { ptr, len } in &iovecs {
            self.check_range(*ptr, *len)?;
        }
        Ok(iovecs)
    }

    /// Fills the buffers in order and returns the total number of bytes written. `source` writes to
    /// one buffer and returns how many bytes it wrote; a short count means the end of the data.
    pub(super) fn scatter(
        &mut self,
        iovecs: &[IoVec],
        mut source: impl FnMut(&mut [u8]) -> usize,
    ) -> Result<u32, HostError> {
        let mut total = 0_usize;
        for IoVec { ptr, len } in iovecs {
            let buffer = self.bytes_mut(*ptr, *len)?;
            let written = source(buffer);
            total += written;
            if written < *len as usize {
                break;
            }
        }
        u32::try_from(total).map_err(|_| Errno::Inval.into())
    }
}

/// The trap for an address outside the memory.
fn out_of_bounds() -> HostError {
    Stop::Trap(
        TrapCode::MemoryOutOfBounds,
        "an address given to a host function is outside the memory",
    )
    .into()
}
