//! The ways in which a running wasm program ends.
//!
//! Wasmtime reports everything but a normal return as an error, and this module sorts those errors
//! into two groups. An exit or a trap would happen on every node, so it is a [`Termination`] and
//! becomes a *reply*: the program's status and output, which nodes cache and share. An exceeded
//! limit or a cancellation depends on this node, so it is an [`EvalError`], which is never cached.

use bytes::Bytes;
use wasmtime::{Error, GcHeapOutOfMemory, ThrownException, Trap};

use super::limits::{MAX_TRAP_MESSAGE_BYTES, RunLimits};
use crate::error::{EvalError, LimitHit};
use crate::reply::{OutputFile, Status, TrapCode};

/// Why the host ended an evaluation. Host functions return it to wasmtime as an error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Stop {
    /// The program called `proc_exit` with this status.
    #[error("exit {0}")]
    Exit(i32),
    /// The host raises a trap, with details for the trap message.
    #[error("{1}")]
    Trap(TrapCode, &'static str),
    #[error(transparent)]
    Limit(#[from] LimitHit),
    #[error("cancelled")]
    Cancelled,
    /// The program asked the node to run another program, and that request failed.
    #[error(transparent)]
    Error(Box<EvalError>),
}

impl Stop {
    /// The trap for reading standard input when the request has none. The details follow the text
    /// of the trap code, so "it" is standard input.
    pub(super) fn no_input() -> Self {
        Self::Trap(TrapCode::NoInput, "the program reads it")
    }
}

impl From<Stop> for EvalError {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Limit(limit) => limit.into(),
            Stop::Cancelled => Self::Cancelled,
            Stop::Error(error) => *error,
            // Not expected here: `Termination::from_error` handles these two.
            Stop::Exit(_) | Stop::Trap(..) => Self::Failed(stop.to_string()),
        }
    }
}

/// The trap for a program that breaks a rule of its interface (`docs/reference/wasm.md`), for
/// example by returning a pointer outside its memory.
pub(super) fn contract_violation(message: &'static str) -> Error {
    Error::new(Stop::Trap(TrapCode::Contract, message))
}

/// How a program ended and what its entry point returned. Output that it wrote through WASI is
/// collected separately.
pub(super) struct Termination {
    pub(super) status: Status,
    /// The return value of the entry point, which is appended to standard output.
    pub(super) stdout: Bytes,
    /// The files that the program returned, if it is a wasm component.
    pub(super) files: Vec<OutputFile>,
    /// The description of a trap, which is appended to standard error.
    pub(super) trap_message: Option<String>,
}

impl Termination {
    /// A termination without a return value.
    pub(super) fn new(status: Status) -> Self {
        Self { status, stdout: Bytes::new(), files: Vec::new(), trap_message: None }
    }

    /// Interprets the error with which wasmtime ended a call.
    pub(super) fn from_error(error: &Error, limits: &RunLimits) -> Result<Self, EvalError> {
        let trapped = |code: TrapCode| {
            let mut text = format!("trap: {code}: {error:#}");
            text.truncate(text.floor_char_boundary(MAX_TRAP_MESSAGE_BYTES));
            Ok(Self { trap_message: Some(text), ..Self::new(Status::Trap(code)) })
        };
        match error.downcast_ref::<Stop>() {
            Some(Stop::Exit(code)) => return Ok(Self::new(Status::Exit(*code))),
            Some(Stop::Trap(code, _)) => return trapped(*code),
            Some(stop) => return Err(stop.clone().into()),
            None if error.is::<ThrownException>() => return trapped(TrapCode::Exception),
            // Exception objects live in the GC heap, which counts against the memory limit.
            None if error.is::<GcHeapOutOfMemory<()>>() => {
                return Err(LimitHit::Memory { bound: limits.memory }.into());
            }
            None => {}
        }
        match error.downcast_ref::<Trap>() {
            // Not a reply: the size of stack frames differs between machines.
            Some(Trap::StackOverflow) => Err(LimitHit::Stack.into()),
            // From the start function of a component's module. That of a call is a breach of the
            // contract, so this is not in `trap_code`.
            Some(Trap::UncaughtException) => trapped(TrapCode::Exception),
            Some(trap) => match trap_code(*trap) {
                Some(code) => trapped(code),
                None => Err(EvalError::Failed(format!("unexpected {error:#}"))),
            },
            None => Err(EvalError::Failed(format!("{error:#}"))),
        }
    }
}

/// Whether [`Termination::from_error`] has a specific result for this trap.
#[cfg(feature = "component")]
pub(super) fn is_known_trap(trap: Trap) -> bool {
    matches!(trap, Trap::StackOverflow) || trap_code(trap).is_some()
}

/// Maps a deterministic wasmtime trap to the stable code that is stored in replies.
fn trap_code(trap: Trap) -> Option<TrapCode> {
    Some(match trap {
        Trap::UnreachableCodeReached => TrapCode::Unreachable,
        Trap::MemoryOutOfBounds => TrapCode::MemoryOutOfBounds,
        Trap::TableOutOfBounds => TrapCode::TableOutOfBounds,
        Trap::IndirectCallToNull => TrapCode::IndirectCallToNull,
        Trap::BadSignature => TrapCode::BadSignature,
        Trap::IntegerOverflow => TrapCode::IntegerOverflow,
        Trap::IntegerDivisionByZero => TrapCode::IntegerDivisionByZero,
        Trap::BadConversionToInteger => TrapCode::BadConversionToInteger,
        Trap::ArrayOutOfBounds => TrapCode::ArrayOutOfBounds,
        Trap::NullReference => TrapCode::NullReference,
        Trap::CastFailure => TrapCode::CastFailure,
        Trap::HeapMisaligned => TrapCode::Misaligned,
        // Programs are single-threaded, so waiting on an atomic is never valid.
        Trap::AtomicWaitNonSharedMemory => TrapCode::Contract,
        _ => return None,
    })
}
