//! The error type of the command line: a one-line message, an optional hint, and an exit code.
//!
//! The `From` impls choose the exit code and the hint for each error of the library. Many come
//! from the *node*, the evalmesh instance that evaluates requests and stores their answers.

use std::fmt;
use std::path::Path;

use crate::cli::escape::printable;
use crate::cli::exit;
use crate::error::EvalError;
use crate::ledger::OpenError;
use crate::live::OutputSoFar;
use crate::net::NetError;
use crate::node::control::{CallError, ClientError};
use crate::node::{FleetError, StartError};
use crate::reply::{Payload, Reply};
use crate::slot::SlotError;

/// The error of a command.
#[derive(Debug)]
pub struct Failure {
    /// The exit code of the process. The module `cli::exit` lists the codes.
    pub code: u8,
    message: String,
    hint: Option<String>,
    /// The error of an evaluation that this stands for.
    pub(super) evaluation: Option<Box<EvalError>>,
    /// What the program had written by then.
    pub(super) output: Option<Box<OutputSoFar>>,
    /// Why a program was refused, if that is the error.
    #[cfg(feature = "gpu")]
    pub(super) refusal: Option<Box<crate::error::Refusal>>,
}

impl Failure {
    /// An error with this exit code, message and hint. The hint tells the user what to do next;
    /// pass a string or `None`.
    pub fn new(
        code: u8,
        message: impl Into<String>,
        hint: impl Into<Option<&'static str>>,
    ) -> Self {
        Self {
            code,
            message: message.into(),
            hint: hint.into().map(str::to_owned),
            evaluation: None,
            output: None,
            #[cfg(feature = "gpu")]
            refusal: None,
        }
    }

    /// Puts the file and the line of the mistake before the message.
    #[cfg(any(feature = "gpu", feature = "wasm"))]
    pub(super) fn in_line(self, path: &Path, line: usize) -> Self {
        Self { message: format!("{}:{line}: {}", path.display(), self.message), ..self }
    }

    /// Adds the output of a program that had ended before this failure.
    pub(super) fn after(self, reply: &Reply) -> Self {
        let bytes = |it: &Option<Payload>| {
            it.as_ref().and_then(Payload::bytes).map_or_else(Vec::new, |bytes| bytes.to_vec())
        };
        let output = OutputSoFar {
            stdout: bytes(&reply.stdout),
            stderr: bytes(&reply.stderr),
            may_be_cut: false,
        };
        Self { output: Some(Box::new(output)), ..self }
    }

    /// A program that is not there, or cannot be read.
    #[must_use]
    pub fn no_program(path: &Path, error: &std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::NotFound {
            let message = format!("there is no program {}", path.display());
            return Self::new(
                exit::NO_PROGRAM,
                message,
                "name a file; it is not looked for on the PATH",
            );
        }
        Self::unreadable(path, error)
    }

    /// Adjusts the exit code for `run` and `call`, which normally exit with the status of the
    /// user's program. As with `env` and `timeout`, their own failures use only 125, 126 and 127.
    #[must_use]
    pub fn with_reserved_code(self) -> Self {
        let is_reserved = matches!(self.code, exit::NO_PROGRAM | exit::NOT_RUNNABLE);
        let code = if is_reserved { self.code } else { exit::NO_ANSWER };
        Self { code, ..self }
    }

    /// A file that cannot be read.
    #[must_use]
    pub fn unreadable(path: &Path, error: &std::io::Error) -> Self {
        Self::new(
            exit::INPUT,
            format!("cannot read {}: {error}", path.display()),
            "check the path and its permissions",
        )
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The message may quote untrusted text, so control characters are escaped.
        write!(f, "evalmesh: {}", printable(&self.message))?;
        if self.output.as_ref().is_some_and(|output| output.may_be_cut) {
            write!(f, "; {}", OutputSoFar::CUT)?;
        }
        self.hint.iter().try_for_each(|hint| write!(f, " (hint: {hint})"))
    }
}

impl From<EvalError> for Failure {
    fn from(error: EvalError) -> Self {
        let code = match &error {
            EvalError::Request(_) | EvalError::Refused(_) => exit::REFUSED,
            EvalError::Limit(_) => exit::LIMIT,
            // "Not held": the wanted answer or input is not stored.
            EvalError::NotHeld { .. } | EvalError::InputMissing(_) => exit::NOT_HELD,
            EvalError::Busy { .. } => exit::BUSY,
            EvalError::Closed => exit::NO_NODE,
            // The ledger is the node's log on disk.
            EvalError::Ledger(_) => exit::LEDGER,
            EvalError::Cancelled | EvalError::Failed(_) => exit::FAILED,
        };
        let mut failure = Self::new(code, error.to_string(), error.hint());
        failure.evaluation = Some(Box::new(error.clone()));
        #[cfg(feature = "gpu")]
        if let EvalError::Refused(refusal) = error {
            return Self { refusal: Some(Box::new(refusal)), ..failure };
        }
        failure
    }
}

/// Errors of starting a node.
impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        let code = match &error {
            StartError::Open(OpenError::Locked { .. }) => exit::LOCKED,
            StartError::Open(_) | StartError::Key(_) | StartError::Config(_) => exit::DATA_DIR,
            StartError::Fleet(_) => exit::NO_FLEET,
            StartError::Net(NetError::AddressInUse { .. } | NetError::Bind { .. }) => exit::ADDRESS,
            _ => exit::FAILED,
        };
        Self::new(code, error.to_string(), error.hint())
    }
}

/// Errors of talking to a node that runs in another process.
impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Call(error) => error.into(),
            error => Self::new(exit::NO_NODE, error.to_string(), error.hint()),
        }
    }
}

/// Errors that such a node sends back.
impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let (code, hint) = match error {
            CallError::Eval(error) => return error.into(),
            CallError::Slot(error) => return error.into(),
            CallError::Fleet(error) => return error.into(),
            CallError::NotInThisBuild(_) => {
                (exit::REFUSED, Some("build the node's evalmesh with that feature"))
            }
            // The connection has too many calls in progress.
            _ => (exit::BUSY, Some("try again in a moment")),
        };
        Self::new(code, error.to_string(), hint)
    }
}

/// A slot is a wasm program that is registered under a name. Its kind, such as `Filter`, fixes the
/// signature with which it is called.
impl From<SlotError> for Failure {
    fn from(error: SlotError) -> Self {
        let (code, hint) = match &error {
            SlotError::Refused { source, .. } | SlotError::Call { source, .. } => {
                (Self::from(source.clone()).code, source.hint())
            }
            SlotError::Missing { .. } => {
                (exit::REFUSED, Some("`evalmesh slot list` shows the slots; `slot set` makes one"))
            }
            SlotError::OtherKind { .. } => {
                (exit::REFUSED, Some("leave out --kind, or call another slot"))
            }
            SlotError::KindChange { .. } => {
                (exit::REFUSED, Some("remove it first: a slot keeps its kind"))
            }
            // The slot could not be written to disk.
            SlotError::NotKept { .. } => (
                exit::DATA_DIR,
                Some("check the owner, the permissions and the space of the data directory"),
            ),
            _ => (exit::REFUSED, None),
        };
        Self::new(code, error.to_string(), hint)
    }
}

/// Errors of inviting to, joining, or expelling from a fleet (a cluster of nodes).
impl From<FleetError> for Failure {
    fn from(error: FleetError) -> Self {
        let code = match error {
            FleetError::Node(error) => return error.into(),
            FleetError::NoInvitation(_) => exit::USAGE,
            FleetError::Unreachable(_) => exit::NO_NODE,
            FleetError::Network(_) => exit::ADDRESS,
            FleetError::NotRecorded(_) => exit::DATA_DIR,
            _ => exit::NOT_ALLOWED,
        };
        Self::new(code, error.to_string(), error.hint())
    }
}
