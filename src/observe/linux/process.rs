//! Inspects the processes of an observed command: reads system call arguments from their memory and
//! their state from `/proc`.
//!
//! A command is *observed* to learn which files it uses: a seccomp filter suspends its threads at
//! selected system calls, so that this process can inspect them. A `pid` here may be the id of any
//! thread.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;

use super::sys;

/// Reads memory of processes of the command.
#[derive(Default)]
pub(super) struct MemoryReader {
    /// Set once the faster `process_vm_readv` has failed, as it does in some sandboxes.
    /// `/proc/PID/mem` is used from then on.
    use_proc_mem: bool,
}

/// The longest path that the kernel accepts, including the final NUL.
const PATH_MAX: usize = 4096;
/// Bytes of a string that are read at once. Covers most paths.
const CHUNK_SIZE: usize = 256;
/// Divides the size of any page.
const PAGE_SIZE: usize = 4096;

impl MemoryReader {
    /// Reads a NUL-terminated string. Returns `None` if it is unmapped or too long, in which case
    /// the system call that got it fails too.
    pub(super) fn read_c_string(&mut self, pid: u32, address: u64) -> io::Result<Option<Vec<u8>>> {
        let mut text = Vec::new();
        while text.len() < PATH_MAX {
            let mut chunk = [0; CHUNK_SIZE];
            let next = address.wrapping_add(text.len() as u64);
            // The next page may be unmapped.
            let in_page = usize::try_from(next % PAGE_SIZE as u64).expect("less than a page");
            let chunk = &mut chunk[..CHUNK_SIZE.min(PAGE_SIZE - in_page)];
            if !self.read(pid, next, chunk)? {
                return Ok(None);
            }
            if let Some(nul_index) = chunk.iter().position(|byte| *byte == 0) {
                text.extend_from_slice(&chunk[..nul_index]);
                return Ok(Some(text));
            }
            text.extend_from_slice(chunk);
        }
        Ok(None)
    }

    /// Fills `buf`. Returns false if the process has no memory at this address.
    pub(super) fn read(&mut self, pid: u32, address: u64, buf: &mut [u8]) -> io::Result<bool> {
        if !self.use_proc_mem {
            match sys::read_memory(pid, address, buf) {
                Ok(read) if read == buf.len() => return Ok(true),
                // The rest is on the next page.
                Ok(read @ 1..) => return self.read(pid, address + read as u64, &mut buf[read..]),
                Ok(_) => return Ok(false),
                Err(error) if error.raw_os_error() == Some(libc::EFAULT) => return Ok(false),
                // Fall back to `/proc/PID/mem`.
                Err(_) => {}
            }
        }
        let memory = File::open(format!("/proc/{pid}/mem"))?;
        self.use_proc_mem = true;
        match memory.read_exact_at(buf, address) {
            Ok(()) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns `None` if the address is unmapped.
    pub(super) fn read_u64(&mut self, pid: u32, address: u64) -> io::Result<Option<u64>> {
        let mut bytes = [0; 8];
        Ok(self.read(pid, address, &mut bytes)?.then(|| u64::from_ne_bytes(bytes)))
    }
}

/// What an entry of `/proc/PID` points to, such as `cwd` or `fd/3`.
pub(super) fn read_proc_link(pid: u32, entry: &str) -> io::Result<Vec<u8>> {
    let target = fs::read_link(format!("/proc/{pid}/{entry}"))?;
    Ok(target.into_os_string().into_vec())
}

/// The content of an entry of `/proc/PID`.
pub(super) fn read_proc(pid: u32, entry: &str) -> io::Result<Vec<u8>> {
    // These files have the size 0, from which `fs::read` would work its way up in small reads.
    let mut content = Vec::with_capacity(4096);
    File::open(format!("/proc/{pid}/{entry}"))?.take(u64::MAX).read_to_end(&mut content)?;
    Ok(content)
}

/// A value in `/proc/PID/status`, such as that of `Tgid`.
pub(super) fn status_field(pid: u32, name: &str) -> Option<String> {
    let status = read_proc(pid, "status").ok()?;
    let status = String::from_utf8_lossy(&status);
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(value.trim().to_owned())
}

/// A value that the kernel gave to a program at its start; see `getauxval(3)`.
pub(super) fn auxiliary_value(pid: u32, kind: u64) -> Option<u64> {
    let vector = read_proc(pid, "auxv").ok()?;
    let (words, _) = vector.as_chunks::<8>();
    let [_, value] = words.as_chunks().0.iter().find(|[it, _]| u64::from_ne_bytes(*it) == kind)?;
    Some(u64::from_ne_bytes(*value))
}

/// Facts from the `stat` file of a thread.
#[derive(Clone, Copy)]
pub(super) struct Stat {
    pub(super) parent: u32,
    /// Clock ticks since boot. Tells threads apart that have had the same id.
    pub(super) started: u64,
    /// Whether its id is also that of its process.
    pub(super) is_leader: bool,
    /// The address at which its stack began.
    pub(super) stack: u64,
}

impl Stat {
    pub(super) fn of(thread: u32) -> Option<Self> {
        let stat = read_proc(thread, &format!("task/{thread}/stat")).ok()?;
        // The format is `pid (name) state ppid ...`. The name may contain spaces and parentheses.
        let after_name = stat.iter().rposition(|byte| *byte == b')')? + 1;
        let fields: Vec<_> =
            str::from_utf8(&stat[after_name..]).ok()?.split_ascii_whitespace().collect();
        // By the numbers in `proc_pid_stat(5)`. Only a leader has a signal for its exit.
        let field = |number: usize| fields.get(number - 3).copied();
        Some(Self {
            parent: field(4)?.parse().ok()?,
            started: field(22)?.parse().ok()?,
            is_leader: field(38)? != "-1",
            stack: field(28)?.parse().ok()?,
        })
    }
}
