//! What a compile worker runs: it reads one program, compiles it, and sends the native code.
//!
//! Invariant: before a worker reads the program, it gives up all that compiling does not need. It
//! has no files, no sockets, no other processes and no environment. A program that attacks the
//! compiler can still change the native code that the worker returns: see SECURITY.md.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::process::exit;
use std::thread;

use super::super::engine::{self, Flavour};
use super::super::native_code;
use super::Bounds;
#[cfg(target_os = "linux")]
use crate::evaluator::subprocess::confine;
use crate::id::Digest;
use crate::limits::MAX_PAYLOAD;

/// What a worker sends.
pub(super) enum Answer {
    /// The compiled program.
    Code(Vec<u8>),
    /// Why the program cannot be compiled.
    Refused(String),
    /// The worker's engine differs from the node's.
    OtherEngine,
}

impl Answer {
    /// Parses an answer. `None` for an unknown kind.
    pub(super) fn of(kind: u8, body: Vec<u8>) -> Option<Self> {
        match kind {
            1 => Some(Self::Code(body)),
            2 => Some(Self::Refused(String::from_utf8_lossy(&body).into_owned())),
            3 => Some(Self::OtherEngine),
            _ => None,
        }
    }

    /// The kind of the answer as a number, and its bytes.
    fn parts(&self) -> (u8, &[u8]) {
        match self {
            Self::Code(code) => (1, code),
            Self::Refused(why) => (2, why.as_bytes()),
            Self::OtherEngine => (3, &[]),
        }
    }
}

/// The name of a flavour on the command line.
pub(super) fn name(flavour: Flavour) -> &'static str {
    match flavour {
        Flavour::Portable => "portable",
        Flavour::Native => "native",
    }
}

/// Exit codes of a worker.
const OK: i32 = 0;
const MISUSED: i32 = 64;
const FAILED: i32 = 70;

/// Does the work of a worker and ends the process.
pub(in crate::evaluator) fn run(args: impl Iterator<Item = OsString>) -> ! {
    #[cfg(target_os = "linux")]
    confine::close_inherited_files();
    let args: Option<Vec<String>> = args.map(|arg| arg.into_string().ok()).collect();
    let Some([flavour, seconds, memory]) = args.as_deref() else { exit(MISUSED) };
    let flavour =
        [Flavour::Portable, Flavour::Native].into_iter().find(|one| name(*one) == flavour);
    let (Some(flavour), Ok(seconds), Ok(memory)) = (flavour, seconds.parse(), memory.parse())
    else {
        exit(MISUSED)
    };
    exit(match work(flavour, seconds, memory) {
        Ok(()) => OK,
        Err(_) => FAILED,
    })
}

fn work(flavour: Flavour, seconds: u64, memory: u64) -> io::Result<()> {
    let engine =
        engine::compiler(flavour).map_err(|error| io::Error::other(format!("{error:#}")))?;
    let own_engine = engine::compatibility(&engine);
    #[cfg(target_os = "linux")]
    confine::apply_landlock(&confine::AllowedPaths::default());
    set_limits(seconds, memory)?;
    #[cfg(target_os = "linux")]
    confine::allow_only_compute_syscalls();
    let mut stdin = io::stdin();
    // The digest of the node's engine, and the length of the program in eight bytes.
    let mut head = [0; 40];
    stdin.read_exact(&mut head)?;
    let (node_engine, len) = head.split_at(32);
    let node_engine = node_engine.try_into().map(Digest::from_bytes).map_err(io::Error::other)?;
    let len = u64::from_le_bytes(len.try_into().map_err(io::Error::other)?);
    if node_engine != own_engine {
        return send(&Answer::OtherEngine);
    }
    if len > MAX_PAYLOAD {
        return Err(io::Error::other("a program of impossible length"));
    }
    limit_time(Bounds::of(len, seconds).seconds)?;
    let mut program = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    stdin.read_exact(&mut program)?;
    // The node sends nothing more, so this read returns when the node has ended.
    thread::Builder::new().stack_size(64 << 10).spawn(move || {
        drop(stdin.read(&mut [0]));
        exit(FAILED);
    })?;
    send(&match native_code::precompile(&engine, &program) {
        Ok(code) => Answer::Code(code),
        Err(error) => Answer::Refused(format!("{error:#}")),
    })
}

fn send(answer: &Answer) -> io::Result<()> {
    let (kind, body) = answer.parts();
    let mut stdout = io::stdout().lock();
    stdout.write_all(&[kind])?;
    stdout.write_all(&(body.len() as u64).to_le_bytes())?;
    stdout.write_all(body)?;
    stdout.flush()
}

/// Limits processor time and memory, and forbids to open files and to dump the memory in a crash.
#[cfg(unix)]
fn set_limits(seconds: u64, memory: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};

    let limit = |resource, bound| {
        setrlimit(resource, Rlimit { current: Some(bound), maximum: Some(bound) })
    };
    limit(Resource::Core, 0)?;
    limit_time(seconds)?;
    limit(Resource::As, memory)?;
    // Open files stay open, but no file or socket can be opened.
    limit(Resource::Nofile, 0)?;
    Ok(())
}

#[cfg(unix)]
fn limit_time(seconds: u64) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, setrlimit};

    // At the lower limit the process gets a signal, which tells the node why it ended.
    let limit = Rlimit { current: Some(seconds), maximum: Some(seconds.saturating_add(5)) };
    Ok(setrlimit(Resource::Cpu, limit)?)
}

#[cfg(not(unix))]
fn limit_time(_: u64) -> io::Result<()> {
    Ok(())
}

#[cfg(not(unix))]
fn set_limits(_: u64, _: u64) -> io::Result<()> {
    Ok(())
}
