//! A deterministic implementation of WASI preview 1, entirely in memory.
//!
//! A program sees only its request: arguments, environment, standard input, and a file system with
//! the input files. Its clock starts at a fixed time, and its random numbers are seeded with the
//! request's hash. Each WASI function is a method of [`Wasi`] with the same name. This file has
//! those for arguments and environment, and the table that registers all of them with wasmtime.
//! `preview2` offers the same state to components.
//!
//! Invariant: in any two evaluations of one request, on any nodes, all calls return the same
//! results. Limits that differ between nodes therefore end the evaluation and are never an errno.

mod abi;
mod clock;
mod fds;
mod fs;
mod io;
mod metadata;
mod paths;
mod poll;
#[cfg(feature = "component")]
pub(super) mod preview2;

use std::sync::Arc;

use bytes::Bytes;
use wasmtime::{Caller, Error, Linker, Result};

use self::abi::rights;
use self::fds::Fd;
use self::fs::FileSystem;
use super::budget::Budget;
use super::host_call::{Dispatch, Errno, GuestMemory, HostError, HostResult};
use super::limits::RunLimits;
use super::open_input::OpenInput;
use super::termination::Stop;
use crate::error::{EvalError, Refusal};
use crate::evaluator::Job;
use crate::evaluator::live::Live;
use crate::evaluator::output::{OutputSink, Stream};
use crate::id::ContentId;
use crate::request::{RelPath, Request, Slot, WasmAbi};
use crate::stream::Spool;

/// The module from which programs import these functions.
pub(super) const MODULE: &str = "wasi_snapshot_preview1";
/// The entry point of a WASI command, a program with a `main` function.
pub(super) const START: &str = "_start";
/// `argv[0]`, unless the request sets it with a [`Slot::Name`] input.
const DEFAULT_PROGRAM_NAME: &str = "program";

/// The state of the host functions for one running program.
#[derive(Debug)]
pub(super) struct Wasi {
    abi: WasmAbi,
    /// The arguments, each terminated by NUL.
    args: Vec<Vec<u8>>,
    /// The environment as `NAME=value`, each terminated by NUL.
    env: Vec<Vec<u8>>,
    stdin: Option<Bytes>,
    /// The input that is still arriving. When it is complete, it becomes `stdin`.
    open_input: Option<OpenInput>,
    /// The position in the standard input, at most its length.
    stdin_position: usize,
    /// Keeps what is written, for the reply and for the node's readers. If there is none, `stdout`
    /// and `stderr` do.
    live: Option<Arc<Live>>,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    /// Gets a live copy of what is written to `stdout` and `stderr`.
    output: OutputSink,
    fs: FileSystem,
    /// The descriptor table. `None` marks a closed descriptor.
    fds: Vec<Option<Fd>>,
    /// Limits the host memory for the program's output and files.
    budget: Budget,
    /// Virtual nanoseconds since the start.
    elapsed_nanos: u64,
    /// The stream of random bytes, seeded with `request_id` at its first use.
    random: Option<blake3::OutputReader>,
    request_id: ContentId,
    /// The resources of a component.
    #[cfg(feature = "component")]
    handles: preview2::Handles,
}

/// What a program wrote.
pub(super) struct Outputs {
    pub(super) stdout: Bytes,
    pub(super) stderr: Bytes,
    /// Files that it created or changed, sorted by path.
    pub(super) files: Vec<(RelPath, Bytes)>,
}

/// The ABI that a request asks for.
pub(super) fn abi_of(request: &Request) -> Result<WasmAbi, Refusal> {
    let number = request.program.abi;
    WasmAbi::from_number(number).ok_or_else(|| {
        Refusal::Malformed(format!("it needs ABI {number}, this evaluator has 2 and 3"))
    })
}

impl Wasi {
    pub(super) fn new(
        job: &Job,
        limits: &RunLimits,
        budget: Budget,
        open_input: Option<OpenInput>,
    ) -> Result<Self, EvalError> {
        let request = &job.request;
        let with_nul = |text: &[u8]| [text, b"\0"].concat();
        let abi = abi_of(request)?;
        let name = job.inputs.iter().find(|(slot, _)| *slot == Slot::Name);
        let name = name.map_or(DEFAULT_PROGRAM_NAME.as_bytes(), |(_, name)| name);
        if name.contains(&0) {
            return Err(Refusal::Arguments("the program name contains a NUL".to_owned()).into());
        }
        Ok(Self {
            abi,
            args: [name]
                .into_iter()
                .chain(request.args.iter().map(String::as_bytes))
                .map(with_nul)
                .collect(),
            env: request
                .env
                .iter()
                .map(|(name, value)| with_nul(format!("{name}={value}").as_bytes()))
                .collect(),
            stdin: job.stdin().cloned(),
            open_input,
            stdin_position: 0,
            live: job.output.live().filter(|live| live.change(Spool::reserve)).cloned(),
            stdout: Vec::new(),
            stderr: Vec::new(),
            output: job.output.clone(),
            fs: FileSystem::new(job, abi, limits.files, budget.clone())?,
            fds: fds::initial(abi),
            budget,
            elapsed_nanos: 0,
            random: None,
            request_id: job.id,
            #[cfg(feature = "component")]
            handles: preview2::Handles::default(),
        })
    }

    #[cfg(feature = "component")]
    pub(super) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Whether the program may have an output file at this path.
    #[cfg(feature = "component")]
    pub(super) fn may_write(&self, path: &RelPath) -> bool {
        self.fs.check_replaceable(path.as_str()).is_ok()
    }

    /// Fails an invalid call that ABI 2 lets pass.
    fn refuse_if(&self, is_invalid: bool, errno: Errno) -> Result<(), Errno> {
        if is_invalid && self.abi >= WasmAbi::V3 { Err(errno) } else { Ok(()) }
    }

    /// Fails, since no descriptor is a socket.
    fn socket(&self, fd: u32) -> Result<(), Errno> {
        self.fd(fd)?;
        Err(Errno::Notsock)
    }

    /// The standard input. If the request has none, a program that reads it ends with a trap.
    fn stdin(&mut self) -> Result<Bytes, HostError> {
        self.wait_for_whole_request()?;
        self.stdin.clone().ok_or_else(|| Stop::no_input().into())
    }

    /// Waits until an open input is closed, which gives the request its id.
    fn wait_for_whole_request(&mut self) -> Result<(), Stop> {
        if let Some(input) = self.open_input.take() {
            let (stdin, id) = input.whole()?;
            (self.stdin, self.request_id) = (Some(stdin), id);
        }
        Ok(())
    }

    /// Appends to standard output or error. The caller must have charged the bytes to the budget.
    pub(super) fn print(&mut self, stream: Stream, bytes: &[u8]) {
        if let Some(live) = &self.live {
            return live.write(stream.into(), bytes);
        }
        match stream {
            Stream::Stdout => self.stdout.extend_from_slice(bytes),
            Stream::Stderr => self.stderr.extend_from_slice(bytes),
        }
        self.output.write(stream, bytes);
    }

    pub(super) fn finish(self) -> Outputs {
        let contents = |stream: Stream, own: Vec<u8>| match &self.live {
            Some(live) => live.change(|spool| spool.contents(stream.into())),
            None => own.into(),
        };
        let stdout = contents(Stream::Stdout, self.stdout);
        let stderr = contents(Stream::Stderr, self.stderr);
        Outputs { stdout, stderr, files: self.fs.into_changed() }
    }

    fn args_sizes_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        count_ptr: u32,
        size_ptr: u32,
    ) -> HostResult {
        write_sizes(&self.args, memory, count_ptr, size_ptr)
    }

    fn args_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        pointers_ptr: u32,
        buffer_ptr: u32,
    ) -> HostResult {
        write_strings(&self.args, memory, pointers_ptr, buffer_ptr)
    }

    fn environ_sizes_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        count_ptr: u32,
        size_ptr: u32,
    ) -> HostResult {
        write_sizes(&self.env, memory, count_ptr, size_ptr)
    }

    fn environ_get(
        &mut self,
        memory: &mut GuestMemory<'_>,
        pointers_ptr: u32,
        buffer_ptr: u32,
    ) -> HostResult {
        write_strings(&self.env, memory, pointers_ptr, buffer_ptr)
    }
}

/// Writes the number of strings and their total length.
fn write_sizes(
    strings: &[Vec<u8>],
    memory: &mut GuestMemory<'_>,
    count_ptr: u32,
    size_ptr: u32,
) -> HostResult {
    memory.write_len(count_ptr, strings.len())?;
    memory.write_len(size_ptr, strings.iter().map(Vec::len).sum())
}

/// Writes the strings back to back at `buffer_ptr`, and an array of their addresses at
/// `pointers_ptr`.
fn write_strings(
    strings: &[Vec<u8>],
    memory: &mut GuestMemory<'_>,
    mut pointers_ptr: u32,
    mut buffer_ptr: u32,
) -> HostResult {
    for string in strings {
        memory.write_u32(pointers_ptr, buffer_ptr)?;
        memory.write(buffer_ptr, string)?;
        // These can only wrap at the very end of a 4 GiB memory, and each write is bounds-checked.
        pointers_ptr = pointers_ptr.wrapping_add(4);
        buffer_ptr =
            buffer_ptr.wrapping_add(u32::try_from(string.len()).map_err(|_| Errno::Inval)?);
    }
    Ok(())
}

/// Generates `FUNCTION_NAMES` and `add_to_linker` from one list of signatures. Brackets after a
/// `supported` function name the right that it needs of a descriptor. The `unsupported` functions
/// return `ENOTSUP`; from ABI 3 on they first check that a descriptor is of the kind in brackets.
macro_rules! preview1 {
    (
        supported { $($name:ident($($arg:ident: $ty:ty),*) $([$fd:ident: $right:ident])*;)+ }
        unsupported { $($stub:ident($($param:tt),*) $([$checked:ident: $kind:ident])*;)+ }
    ) => {
        const FUNCTION_NAMES: &[&str] =
            &["proc_exit", $(stringify!($name),)+ $(stringify!($stub),)+];

        /// Defines all functions of preview 1 in a linker. `T::dispatch` supplies the `Wasi` and
        /// the program's memory, and turns the result into an errno or ends the program.
        pub(super) fn add_to_linker<T: Dispatch<Wasi>>(linker: &mut Linker<T>) -> Result<()> {
            $(
                let function = |caller: Caller<'_, T>, $($arg: $ty),*| {
                    T::dispatch(caller, |wasi, memory| {
                        $(wasi.check_not_dropped($fd, rights::$right)?;)*
                        wasi.$name(memory, $($arg),*)
                    })
                };
                linker.func_wrap(MODULE, stringify!($name), function)?;
            )+
            $(
                let function = |caller: Caller<'_, T>, $($param: u32),*| {
                    T::dispatch(caller, |wasi, _| {
                        if wasi.abi >= WasmAbi::V3 {
                            $(wasi.$kind($checked)?;)*
                        }
                        Err(Errno::Notsup.into())
                    })
                };
                linker.func_wrap(MODULE, stringify!($stub), function)?;
            )+
            linker.func_wrap(MODULE, "proc_exit", |status: i32| -> Result<()> {
                Err(Error::new(Stop::Exit(status)))
            })?;
            Ok(())
        }
    };
}

preview1! {
    supported {
        args_get(pointers_ptr: u32, buffer_ptr: u32);
        args_sizes_get(count_ptr: u32, size_ptr: u32);
        environ_get(pointers_ptr: u32, buffer_ptr: u32);
        environ_sizes_get(count_ptr: u32, size_ptr: u32);
        clock_res_get(clock: u32, result_ptr: u32);
        clock_time_get(clock: u32, precision: u64, result_ptr: u32);
        random_get(buffer_ptr: u32, len: u32);
        poll_oneoff(subscriptions_ptr: u32, events_ptr: u32, count: u32, result_ptr: u32);
        sched_yield();
        fd_advise(fd: u32, offset: u64, len: u64, advice: u32) [fd: FD_ADVISE];
        fd_allocate(fd: u32, offset: u64, len: u64) [fd: FD_ALLOCATE];
        fd_close(fd: u32);
        fd_datasync(fd: u32) [fd: FD_DATASYNC];
        fd_sync(fd: u32) [fd: FD_SYNC];
        fd_fdstat_get(fd: u32, result_ptr: u32);
        fd_fdstat_set_flags(fd: u32, flags: u32) [fd: FD_FDSTAT_SET_FLAGS];
        fd_fdstat_set_rights(fd: u32, base_rights: u64, inheriting: u64);
        fd_filestat_get(fd: u32, result_ptr: u32) [fd: FD_FILESTAT_GET];
        fd_filestat_set_size(fd: u32, size: u64) [fd: FD_FILESTAT_SET_SIZE];
        fd_filestat_set_times(fd: u32, accessed: u64, modified: u64, flags: u32)
            [fd: FD_FILESTAT_SET_TIMES];
        fd_pread(fd: u32, iovs_ptr: u32, count: u32, offset: u64, nread_ptr: u32)
            [fd: FD_READ] [fd: FD_SEEK];
        fd_prestat_get(fd: u32, result_ptr: u32);
        fd_prestat_dir_name(fd: u32, path_ptr: u32, len: u32);
        fd_pwrite(fd: u32, iovs_ptr: u32, count: u32, offset: u64, nwritten_ptr: u32)
            [fd: FD_WRITE] [fd: FD_SEEK];
        fd_read(fd: u32, iovs_ptr: u32, count: u32, nread_ptr: u32) [fd: FD_READ];
        fd_readdir(fd: u32, buffer_ptr: u32, len: u32, cookie: u64, used_ptr: u32) [fd: FD_READDIR];
        fd_renumber(from: u32, to: u32);
        fd_seek(fd: u32, delta: i64, whence: u32, result_ptr: u32) [fd: FD_SEEK];
        fd_tell(fd: u32, result_ptr: u32) [fd: FD_TELL];
        fd_write(fd: u32, iovs_ptr: u32, count: u32, nwritten_ptr: u32) [fd: FD_WRITE];
        path_create_directory(fd: u32, path_ptr: u32, len: u32) [fd: PATH_CREATE_DIRECTORY];
        path_filestat_get(fd: u32, lookup: u32, path_ptr: u32, len: u32, result_ptr: u32)
            [fd: PATH_FILESTAT_GET];
        path_filestat_set_times(
            fd: u32, lookup: u32, path_ptr: u32, len: u32, accessed: u64, modified: u64, flags: u32
        ) [fd: PATH_FILESTAT_SET_TIMES];
        path_open(
            fd: u32, lookup: u32, path_ptr: u32, len: u32, oflags: u32, base_rights: u64,
            inheriting: u64, flags: u32, result_ptr: u32
        ) [fd: PATH_OPEN];
        path_readlink(fd: u32, path_ptr: u32, len: u32, buffer_ptr: u32, size: u32, used_ptr: u32)
            [fd: PATH_READLINK];
        path_remove_directory(fd: u32, path_ptr: u32, len: u32) [fd: PATH_REMOVE_DIRECTORY];
        path_rename(
            from_fd: u32, from_ptr: u32, from_len: u32, to_fd: u32, to_ptr: u32, to_len: u32
        ) [from_fd: PATH_RENAME_SOURCE] [to_fd: PATH_RENAME_TARGET];
        path_unlink_file(fd: u32, path_ptr: u32, len: u32) [fd: PATH_UNLINK_FILE];
    }
    unsupported {
        path_link(from_fd, _, _, _, to_fd, _, _) [from_fd: directory] [to_fd: directory];
        path_symlink(_, _, fd, _, _) [fd: directory];
        proc_raise(_);
        sock_accept(fd, _, _) [fd: socket];
        sock_recv(fd, _, _, _, _, _) [fd: socket];
        sock_send(fd, _, _, _, _) [fd: socket];
        sock_shutdown(fd, _) [fd: socket];
    }
}

/// Whether a function of preview 1 has this name.
pub(super) fn provides(name: &str) -> bool {
    FUNCTION_NAMES.contains(&name)
}
