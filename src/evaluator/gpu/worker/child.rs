//! The main loop of a GPU worker: a child process that loads GPU drivers and runs untrusted
//! shaders, so that a crash or hang does not take down its parent, the *node*.
//!
//! The worker reads [`Command`]s from standard input and writes one [`Response`] for each, until
//! the node closes the pipe. Before it loads a driver it limits its own memory and, on Linux and if
//! the node asks for it, enters a sandbox without network access or the user's files.
//!
//! A message may be followed by *payloads*: raw byte strings whose lengths are in its header.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::process::exit;
use std::thread;

use super::protocol::{
    Command, NO_PAYLOADS, PROTOCOL_VERSION, Response, read_exactly, receive_header, send,
};
use crate::evaluator::gpu::device::{Device, DeviceError, Task, adapters};
use crate::evaluator::gpu::limits::PARSER_STACK_BYTES;
use crate::evaluator::gpu::shader::describe;

// Exit codes, as in `sysexits.h`.
const EXIT_OK: i32 = 0;
const EXIT_USAGE: i32 = 64;
const EXIT_FAILURE: i32 = 70;

/// Runs the worker and exits. `args` follow the argument that selects worker mode: the memory limit
/// in bytes and, only for a sandboxed worker, its shader cache directory (an empty string for
/// none).
pub(in crate::evaluator) fn run(mut args: impl Iterator<Item = OsString>) -> ! {
    let memory = args.next().and_then(|memory| memory.to_str()?.parse().ok());
    let Some(memory) = memory else { exit(EXIT_USAGE) };
    #[cfg(target_os = "linux")]
    {
        crate::evaluator::subprocess::confine::close_inherited_files();
        if let Some(cache_dir) = args.next() {
            super::sandbox::enter(cache_dir);
        }
    }
    // The shader parser recurses, and needs a larger stack than the main thread has.
    let worker = thread::Builder::new().stack_size(PARSER_STACK_BYTES).spawn(move || serve(memory));
    exit(match worker.map(thread::JoinHandle::join) {
        // The thread started, did not panic, and had no I/O error.
        Ok(Ok(Ok(()))) => EXIT_OK,
        _ => EXIT_FAILURE,
    })
}

/// Executes commands until the node closes the pipe. `memory` is how many bytes this process may
/// allocate.
fn serve(memory: u64) -> io::Result<()> {
    let (from_node, to_node) = take_pipes()?;
    #[cfg(unix)]
    exit_with_parent()?;
    let (mut from_node, mut to_node) = (BufReader::new(from_node), BufWriter::new(to_node));
    limit_memory(memory)?;
    send(&mut to_node, &Response::Hello(PROTOCOL_VERSION.to_owned()), NO_PAYLOADS)?;
    let mut device: Option<Device> = None;
    loop {
        let (command, lengths) = match receive_header(&mut from_node) {
            Ok(header) => header,
            // The node has closed the pipe.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        };
        let mut payloads = from_node.by_ref().take(lengths.iter().sum());
        if let Command::Run { portable, max_steps } = command {
            let device = device.as_mut().ok_or_else(no_device)?;
            // The first payload is the program. The rest are its inputs, which the device reads
            // straight from the pipe.
            let (program_len, lengths) = lengths.split_first().ok_or(io::ErrorKind::InvalidData)?;
            let program = &read_exactly(&mut payloads, *program_len)?;
            let inputs = &mut payloads;
            match device.run(&mut Task { program, lengths, inputs, portable, max_steps }) {
                Ok((duration, outputs)) => {
                    send(&mut to_node, &Response::Ran(Ok(duration)), &outputs.payloads())?;
                }
                Err(error) => {
                    // Skips unread inputs, so that the next read starts at a message.
                    io::copy(&mut payloads, &mut io::sink())?;
                    let is_lost = matches!(error, DeviceError::Lost(_));
                    send(&mut to_node, &Response::Ran(Err(error)), NO_PAYLOADS)?;
                    if is_lost {
                        // Exits without running destructors: a driver may hang when it closes a
                        // lost device.
                        exit(EXIT_FAILURE);
                    }
                }
            }
        } else if let Command::Compile { portable } = command {
            let device = device.as_mut().ok_or_else(no_device)?;
            let parts = lengths.iter().map(|len| read_exactly(&mut payloads, *len));
            let parts = parts.collect::<io::Result<Vec<_>>>()?;
            let program = parts.first().ok_or(io::ErrorKind::InvalidData)?;
            match device.compile(program, portable, parts.get(1).map(Vec::as_slice)) {
                Ok(data) => send(&mut to_node, &Response::Compiled(Ok(())), data.as_slice())?,
                Err(error) => send(&mut to_node, &Response::Compiled(Err(error)), NO_PAYLOADS)?,
            }
        } else {
            send(&mut to_node, &execute(&command, &mut device)?, NO_PAYLOADS)?;
        }
    }
}

/// Executes a command without payloads.
fn execute(command: &Command, device: &mut Option<Device>) -> io::Result<Response> {
    Ok(match command {
        Command::List => {
            Response::Adapters(adapters::list().into_iter().map(|(facts, _)| facts).collect())
        }
        // `facts` describes a GPU, `index` picks one of several identical ones, and `memory` is the
        // budget in bytes for its buffers.
        Command::Open { facts, index, memory } => {
            let opened = Device::open(facts, *index as usize, *memory);
            Response::Opened(opened.map(|opened| *device = Some(opened)))
        }
        // Runs the self-tests on the open GPU.
        Command::Test => Response::Tested(Box::new(device.as_mut().ok_or_else(no_device)?.test())),
        Command::Describe(shader) => Response::Described(describe(shader)),
        Command::Run { .. } | Command::Compile { .. } => {
            return Err(io::ErrorKind::InvalidInput.into());
        }
    })
}

fn no_device() -> io::Error {
    io::Error::other("no device is open")
}

/// Returns the pipes from and to the node. Standard output is redirected to `/dev/null`, so that a
/// driver that prints cannot corrupt the protocol.
#[cfg(unix)]
fn take_pipes() -> io::Result<(impl Read, impl Write)> {
    use std::os::fd::AsFd;

    let from_node = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let to_node = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let null = File::options().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    Ok((from_node, to_node))
}

/// Spawns a thread that exits the process when the node dies. A worker that is stuck in a shader
/// would not notice the closed pipe.
#[cfg(unix)]
fn exit_with_parent() -> io::Result<()> {
    let parent = rustix::process::getppid();
    let watch = move || {
        while rustix::process::getppid() == parent {
            thread::sleep(std::time::Duration::from_secs(1));
        }
        exit(EXIT_FAILURE);
    };
    thread::Builder::new().stack_size(64 << 10).spawn(watch).map(drop)
}

#[cfg(not(unix))]
fn take_pipes() -> io::Result<(impl Read, impl Write)> {
    Ok((io::stdin(), io::stdout()))
}

/// Limits the heap of this process, and disables core dumps. GPU memory has a separate limit.
#[cfg(unix)]
fn limit_memory(memory: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};

    let limit = |bytes| Rlimit { current: Some(bytes), maximum: Some(bytes) };
    setrlimit(Resource::Core, limit(0))?;
    // The address space is not limited: drivers reserve terabytes of it.
    setrlimit(Resource::Data, limit(memory))?;
    Ok(())
}

#[cfg(not(unix))]
fn limit_memory(_: u64) -> io::Result<()> {
    Ok(())
}
