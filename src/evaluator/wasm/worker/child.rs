//! The main function of a compile worker: a child process that reads one wasm program from standard
//! input, compiles it, writes the native code to standard output, and exits.
//!
//! Invariant: the worker sandboxes itself before it reads the untrusted program. On Linux it then
//! cannot open files or sockets or reach other processes. A program that exploits the compiler can
//! still control the native code that the worker returns: see `SECURITY.md`.

use std::ffi::OsString;
use std::io::{self, Read};
use std::process::exit;
use std::thread;

use super::super::engine::{self, Flavour};
use super::super::native_code;
use super::CompileLimits;
use super::protocol::{RequestHeader, Response};
#[cfg(target_os = "linux")]
use crate::evaluator::subprocess::confine;
use crate::limits::MAX_PAYLOAD;

/// The command-line argument that selects a *flavour*, a set of compiler settings. `Portable` code
/// canonicalizes NaNs to get the same results on every machine; `Native` code does not.
pub(super) fn flavour_name(flavour: Flavour) -> &'static str {
    match flavour {
        Flavour::Portable => "portable",
        Flavour::Native => "native",
    }
}

// Exit codes, as in `sysexits.h`.
const EXIT_OK: i32 = 0;
const EXIT_USAGE: i32 = 64;
const EXIT_FAILURE: i32 = 70;

/// Runs the worker and exits. `args` are the flavour, the CPU time limit in seconds, and the
/// address space limit in bytes.
pub(in crate::evaluator) fn run(args: impl Iterator<Item = OsString>) -> ! {
    #[cfg(target_os = "linux")]
    confine::close_inherited_files();
    let args: Option<Vec<String>> = args.map(|arg| arg.into_string().ok()).collect();
    let Some([flavour, cpu_seconds, max_memory]) = args.as_deref() else { exit(EXIT_USAGE) };
    let flavour = [Flavour::Portable, Flavour::Native]
        .into_iter()
        .find(|candidate| flavour_name(*candidate) == flavour);
    let (Some(flavour), Ok(cpu_seconds), Ok(max_memory)) =
        (flavour, cpu_seconds.parse(), max_memory.parse())
    else {
        exit(EXIT_USAGE)
    };
    exit(match compile_one(flavour, cpu_seconds, max_memory) {
        Ok(()) => EXIT_OK,
        Err(_) => EXIT_FAILURE,
    })
}

fn compile_one(flavour: Flavour, cpu_seconds: u64, max_memory: u64) -> io::Result<()> {
    let engine =
        engine::for_compiling(flavour).map_err(|error| io::Error::other(format!("{error:#}")))?;
    let own_engine_digest = engine::compatibility_digest(&engine);
    #[cfg(target_os = "linux")]
    confine::apply_landlock(&confine::AllowedPaths::default()); // allows no path
    set_limits(cpu_seconds, max_memory)?;
    #[cfg(target_os = "linux")]
    confine::allow_only_compute_syscalls();
    let mut stdin = io::stdin();
    let RequestHeader { engine: parent_engine_digest, wasm_len } = RequestHeader::read(&mut stdin)?;
    // The parent could not load code from an engine with another version or other settings.
    if parent_engine_digest != own_engine_digest {
        return Response::EngineMismatch.write(&mut io::stdout().lock());
    }
    if wasm_len > MAX_PAYLOAD {
        return Err(io::Error::other("the program is too large"));
    }
    // Now that the size is known, lower the limit: small programs get less CPU time.
    limit_cpu_time(CompileLimits::for_program(wasm_len, cpu_seconds).cpu_seconds)?;
    let mut program = vec![0; usize::try_from(wasm_len).map_err(io::Error::other)?];
    stdin.read_exact(&mut program)?;
    // Exit if the parent dies. It sends nothing more, so this read only returns at end of file.
    thread::Builder::new().stack_size(64 << 10).spawn(move || {
        drop(stdin.read(&mut [0]));
        exit(EXIT_FAILURE);
    })?;
    let response = match native_code::precompile(&engine, &program) {
        Ok(code) => Response::Code(code),
        Err(error) => Response::CompileError(format!("{error:#}")),
    };
    response.write(&mut io::stdout().lock())
}

/// Limits CPU time and address space, and disables core dumps and new file descriptors.
#[cfg(unix)]
fn set_limits(cpu_seconds: u64, max_memory: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};

    let limit = |resource, value| {
        setrlimit(resource, Rlimit { current: Some(value), maximum: Some(value) })
    };
    limit(Resource::Core, 0)?;
    limit_cpu_time(cpu_seconds)?;
    limit(Resource::As, max_memory)?;
    // Open files stay open, but no file or socket can be opened.
    limit(Resource::Nofile, 0)?;
    Ok(())
}

#[cfg(unix)]
fn limit_cpu_time(cpu_seconds: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};

    // The soft limit raises `SIGXCPU`, from which the parent can tell why the worker died. The hard
    // limit, a little later, raises `SIGKILL`.
    let limit = Rlimit { current: Some(cpu_seconds), maximum: Some(cpu_seconds.saturating_add(5)) };
    Ok(setrlimit(Resource::Cpu, limit)?)
}

#[cfg(not(unix))]
fn limit_cpu_time(_: u64) -> io::Result<()> {
    Ok(())
}

#[cfg(not(unix))]
fn set_limits(_: u64, _: u64) -> io::Result<()> {
    Ok(())
}
