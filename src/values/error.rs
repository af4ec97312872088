//! Errors of evaluations, sorted by what the caller can do about them.
//!
//! A caller sends a *node* (a running evalmesh instance) a request to evaluate a program. The node
//! returns a *recorded* (cached) answer, its own or that of another member of its *fleet*, or has
//! an *evaluator*, such as the WebAssembly or GPU engine, compute one.
//!
//! The errors are plain data, so that a node can send them to a client in another process.

mod causes;

use std::fmt;

use serde::{Deserialize, Serialize};

pub(crate) use self::causes::PEER_SILENT;
use crate::id::ContentId;
use crate::payload::BlobRef;
use crate::request::Engine;
pub use crate::request::RequestError;

/// A number of bytes, displayed in the syntax of command-line options: `4GiB`, or `1500B`.
struct Size(u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];
        let fits = |(_, unit): &(&str, u64)| self.0 >= *unit && self.0.is_multiple_of(*unit);
        let (name, unit) = units.into_iter().find(fits).unwrap_or(("B", 1));
        write!(f, "{}{name}", self.0 / unit)
    }
}

/// Why there is no answer. Errors are never recorded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum EvalError {
    /// The request is malformed.
    #[error("malformed request: {0}")]
    Request(#[from] RequestError),
    /// The program may not run here.
    #[error("program refused: {0}")]
    Refused(#[from] Refusal),
    /// A limit was reached.
    #[error("limit reached: {0}")]
    Limit(#[from] LimitHit),
    /// No node has a recorded answer, and the caller did not want a computed one.
    #[error("no node holds an answer to {}: {why}", .id.short())]
    NotHeld {
        /// The id of the request.
        id: ContentId,
        /// Why there is no recorded answer.
        why: NotHeld,
    },
    /// An input was given by digest, and this node does not have its bytes.
    #[error("input {} ({}) is not held here", .0.digest.short(), Size(.0.len))]
    InputMissing(BlobRef),
    /// A queue is full.
    #[error("busy: {what} is at its bound of {bound}")]
    Busy {
        /// Which queue.
        what: String,
        /// Its capacity.
        bound: u64,
    },
    /// The caller cancelled the request.
    #[error("cancelled")]
    Cancelled,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Closed,
    /// This node's ledger (its records on disk) could not be read, so it is unknown whether there
    /// is an answer. Or it could not be written, and the caller demanded a record.
    #[error("the ledger failed: {0}")]
    Ledger(String),
    /// The evaluator failed, not the program: for example, its worker process crashed.
    #[error("the evaluator failed: {0}")]
    Failed(String),
}

impl EvalError {
    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            _ if self.is_of_older_node() => "upgrade the node that was to run it, and restart it",
            Self::Refused(refusal) => return refusal.hint(),
            Self::Limit(LimitHit::Deadline { .. }) => "give it more time with --timeout",
            Self::Limit(LimitHit::CompileTime { .. } | LimitHit::CompileMemory { .. }) => {
                "split its largest functions, or compile it with less inlining"
            }
            Self::Limit(LimitHit::Names { .. }) => {
                "use shorter names, or put the files into an archive"
            }
            Self::Limit(_) => "raise the limit or give the program less to do",
            Self::NotHeld { why: NotHeld::Retracted, .. } => {
                "a run without --cached-only computes it again"
            }
            Self::NotHeld { .. } => "check the id; a run without --cached-only computes it",
            Self::InputMissing(_) => "pass the bytes themselves with --input",
            Self::Busy { .. } => "try again in a moment",
            Self::Closed => "start the node again with `evalmesh up`",
            Self::Ledger(_) => "look at the node's disk (full? read-only?)",
            Self::Request(_) | Self::Cancelled | Self::Failed(_) => return None,
        })
    }
}

/// Why there is no recorded answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotHeld {
    /// The request was never answered.
    #[error("never seen")]
    NeverSeen,
    /// The answer was retracted: marked as wrong or outdated, so that it is no longer served.
    #[error("its answer was retracted")]
    Retracted,
    /// There is an answer, but the files that it depends on (its roots) have changed.
    #[error("seen, but its roots differ")]
    RootsDiffer,
    /// There is a record, but its payload was evicted or is damaged.
    #[error("its payload is gone")]
    PayloadGone,
    /// There is an answer, but the node that produced it is not a member of the fleet or is
    /// excluded by the caller. Or it was derived from other answers, which may have come from a
    /// node that has since been expelled.
    #[error("its answer is not from an accepted member of the fleet")]
    Untrusted,
}

/// Why a program may not run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The bytes are not a valid program.
    #[error("malformed module: {0}")]
    Malformed(String),
    /// The program imports something that no host offers.
    #[error("it imports `{module}::{name}`, which no host offers")]
    Import {
        /// The import's module.
        module: String,
        /// The import's field.
        name: String,
    },
    /// The entry point is missing or has another type.
    #[error("entry `{entry}`: {why}")]
    Entry {
        /// The wanted export.
        entry: String,
        /// What is wrong with it.
        why: String,
    },
    /// The arguments do not fit the entry point.
    #[error("arguments: {0}")]
    Arguments(String),
    /// The request claims a reproducibility class, such as "same bytes on every machine", that
    /// cannot be proven for this program.
    #[error("class not proven: {0}")]
    ClassNotProven(String),
    /// The request needs a permission that this node does not grant.
    #[error("capability `{0}` is not granted here")]
    Capability(String),
    /// No evaluator of this kind runs on this node.
    #[error("no {0} evaluator runs here")]
    NoEvaluator(Engine),
    /// No host function of this name and version is registered here.
    #[error("no host function `{name}` version {version} is registered here")]
    NoFunction {
        /// Its name.
        name: String,
        /// Its version.
        version: u32,
    },
    /// The program exceeds a limit.
    #[error("{rule} is {found}, the bound is {bound}")]
    TooLarge {
        /// What is limited.
        rule: String,
        /// What the program has.
        found: u64,
        /// What it may have.
        bound: u64,
    },
    /// Untrusted programs need a worker process and none can be started.
    #[error("worker unavailable: {0}")]
    WorkerUnavailable(String),
    /// The bytes are not a GPU program, or its shader is not one that runs here.
    #[error("shader: {0}")]
    Shader(String),
    /// An input or output of a GPU program does not fit its shader.
    #[error("binding `{name}`: {why}")]
    Binding {
        /// The binding's name, or its numbers.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// This node has no GPU of the device class that the request requires.
    #[error("no device for {wanted}: {why}")]
    NoDevice {
        /// The class that is wanted.
        wanted: String,
        /// What is known about the devices here.
        why: String,
    },
}

impl Refusal {
    fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::Malformed(_) => {
                "is it a WebAssembly file? a WASI command or a plain module is expected"
            }
            Self::Import { .. } => {
                "compile a command for wasm32-wasip1 or wasm32-wasip2, or a module without imports"
            }
            Self::Entry { .. } => "name an exported function with --entry",
            Self::Arguments(_) => "give one argument for each parameter",
            Self::Capability(_) => "start the node with that grant, or ask without it",
            Self::Shader(_) => "docs/reference/gpu.md says what a shader may be",
            Self::Binding { .. } => {
                "compare the bindings with the shader's `@group(..) @binding(..)` variables"
            }
            Self::NoDevice { .. } => {
                "`evalmesh devices` shows what is here and why; or ask a node that has the device"
            }
            Self::NoEvaluator(_) => {
                "build evalmesh with that engine's feature, or ask another node"
            }
            Self::ClassNotProven(_)
            | Self::NoFunction { .. }
            | Self::TooLarge { .. }
            | Self::WorkerUnavailable(_) => {
                return None;
            }
        })
    }
}

/// Which limit was reached. This is never recorded as an answer: other nodes may have other limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum LimitHit {
    /// The request timed out.
    #[error("no answer within {ms} ms")]
    Deadline {
        /// The time allowed, in milliseconds.
        ms: u64,
    },
    /// The program needs more memory than it may have.
    #[error("memory beyond {}", Size(*bound))]
    Memory {
        /// The bound in bytes.
        bound: u64,
    },
    /// The output is too long.
    #[error("output beyond {}", Size(*bound))]
    Output {
        /// The bound in bytes.
        bound: u64,
    },
    /// The program overflowed its call stack.
    #[error("the call stack is used up")]
    Stack,
    /// Compiling the program took too long.
    #[error("compiling it takes more than {ms} ms of processor time")]
    CompileTime {
        /// The CPU time allowed, in milliseconds.
        ms: u64,
    },
    /// Compiling the program took too much memory.
    #[error("compiling it takes more than {} of address space", Size(*bound))]
    CompileMemory {
        /// The bound in bytes.
        bound: u64,
    },
    /// The CPU time allowed is used up.
    #[error("no answer within {ms} ms of processor time")]
    CpuTime {
        /// The CPU time allowed, in milliseconds.
        ms: u64,
    },
    /// The program created too many files.
    #[error("more than {bound} files")]
    Files {
        /// The bound.
        bound: u64,
    },
    /// Evaluations that wait for each other's answers are nested too deeply, or form a cycle.
    #[error("nested evaluations deeper than {bound}, or in a circle")]
    Depth {
        /// The bound.
        bound: u64,
    },
    /// An evaluation made too many requests.
    #[error("more than {bound} questions asked by one evaluation")]
    FanOut {
        /// The bound.
        bound: u64,
    },
    /// One invocation of a shader took too many loop iterations.
    #[error("more than {bound} loop iterations in one invocation")]
    Steps {
        /// The bound.
        bound: u64,
    },
    /// A GPU program needs more device memory than it may have.
    #[error("device memory beyond {}", Size(*bound))]
    DeviceMemory {
        /// The bound in bytes.
        bound: u64,
    },
    /// The paths of the program's files are together too long.
    #[error("names of files beyond {}", Size(*bound))]
    Names {
        /// The bound in bytes.
        bound: u64,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_named_as_it_is_set() {
        let told = |bound| LimitHit::Memory { bound }.to_string();
        assert_eq!(told(4 << 30), "memory beyond 4GiB");
        assert_eq!(told(1536 << 10), "memory beyond 1536KiB");
        assert_eq!(told(1001), "memory beyond 1001B");
        assert_eq!(told(0), "memory beyond 0B");
    }
}
