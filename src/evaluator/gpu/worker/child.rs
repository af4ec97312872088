//! What runs in the worker process: it takes orders from standard input until that is closed.
//!
//! Drivers may print to standard output, so the worker keeps the pipe to the node under another
//! file descriptor. Before it loads a driver, it limits its own memory, and gives up the network,
//! other processes, and the files that drivers do not need. It has no key, no secret, and only the
//! environment variables that drivers need.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::process::exit;
use std::thread;

use super::protocol::{Answer, BUILD, NONE, Order, read_exactly, receive_header, send};
use crate::evaluator::gpu::device::{Device, Fault, Task, adapters};
use crate::evaluator::gpu::limits::PARSE_STACK;

/// Exit codes of a worker. `MISUSED` is for wrong arguments.
const OK: i32 = 0;
const MISUSED: i32 = 64;
const FAILED: i32 = 70;

/// Runs the worker, and then ends the process. `args` are those after the role.
pub(in crate::evaluator) fn run(mut args: impl Iterator<Item = OsString>) -> ! {
    let memory = args.next().and_then(|memory| memory.to_str()?.parse().ok());
    let Some(memory) = memory else { exit(MISUSED) };
    #[cfg(target_os = "linux")]
    {
        crate::evaluator::subprocess::confine::close_inherited_files();
        // A worker that is not confined gets no cache folder, and keeps all its rights.
        if let Some(cache) = args.next() {
            super::files::keep_only_needed(cache);
        }
    }
    let worker = thread::Builder::new().stack_size(PARSE_STACK).spawn(move || work(memory));
    exit(match worker.map(thread::JoinHandle::join) {
        Ok(Ok(Ok(()))) => OK,
        _ => FAILED,
    })
}

/// Answers orders. `memory` is how many bytes this process may allocate.
fn work(memory: u64) -> io::Result<()> {
    let (from, to) = take_pipes()?;
    let (mut from, mut to) = (BufReader::new(from), BufWriter::new(to));
    limit_memory(memory)?;
    send(&mut to, &Answer::Hello(BUILD.to_owned()), NONE)?;
    let mut device: Option<Device> = None;
    loop {
        let (order, lengths) = match receive_header(&mut from) {
            Ok(order) => order,
            // The node has closed the pipe.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        };
        let mut payloads = from.by_ref().take(lengths.iter().sum());
        if let Order::Run { portable, steps } = order {
            let device = device.as_mut().ok_or_else(no_device)?;
            let (program, lengths) = lengths.split_first().ok_or(io::ErrorKind::InvalidData)?;
            let program = &read_exactly(&mut payloads, *program)?;
            let inputs = &mut payloads;
            match device.run(&mut Task { program, lengths, inputs, portable, steps }) {
                Ok((took, outputs)) => {
                    send(&mut to, &Answer::Ran(Ok(took)), &outputs.payloads())?;
                }
                Err(fault) => {
                    // The program may have been refused before its inputs were read.
                    io::copy(&mut payloads, &mut io::sink())?;
                    let is_lost = matches!(fault, Fault::Lost(_));
                    send(&mut to, &Answer::Ran(Err(fault)), NONE)?;
                    if is_lost {
                        // Drivers may hang when a lost device is closed, so nothing is dropped.
                        exit(FAILED);
                    }
                }
            }
        } else {
            send(&mut to, &answer(&order, &mut device)?, NONE)?;
        }
    }
}

/// Answers any order but [`Order::Run`].
fn answer(order: &Order, device: &mut Option<Device>) -> io::Result<Answer> {
    Ok(match order {
        Order::List => {
            Answer::Adapters(adapters::all().into_iter().map(|(facts, _)| facts).collect())
        }
        Order::Open { facts, index, memory } => {
            let opened = Device::open(facts, *index as usize, *memory);
            Answer::Opened(opened.map(|opened| *device = Some(opened)))
        }
        Order::Test => Answer::Tested(Box::new(device.as_mut().ok_or_else(no_device)?.test())),
        Order::Run { .. } => return Err(io::ErrorKind::InvalidInput.into()),
    })
}

fn no_device() -> io::Error {
    io::Error::other("no device is open")
}

/// Takes standard input and output as the pipes from and to the node, and puts `/dev/null` in the
/// place of standard output.
#[cfg(unix)]
fn take_pipes() -> io::Result<(impl Read, impl Write)> {
    use std::os::fd::AsFd;

    let from = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let to = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let null = File::options().write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdout(&null)?;
    let parent = rustix::process::getppid();
    // While a shader hangs, only a second thread can see that the node has ended.
    let watch = move || {
        while rustix::process::getppid() == parent {
            thread::sleep(std::time::Duration::from_secs(1));
        }
        exit(FAILED);
    };
    thread::Builder::new().stack_size(64 << 10).spawn(watch)?;
    Ok((from, to))
}

#[cfg(not(unix))]
fn take_pipes() -> io::Result<(impl Read, impl Write)> {
    Ok((io::stdin(), io::stdout()))
}

/// Limits the memory that this process can allocate. Memory of the device has limits of its own.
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
