//! Keeps errors that were added after protocol 9 out of its messages.
//!
//! [`EvalError`] may gain variants, but a peer that cannot decode one closes the connection. Such
//! an error is sent as [`EvalError::Failed`] with its text.

use crate::error::{EvalError, LimitHit, Refusal, RequestError};
use crate::message::{Message, Placement};

/// The message to send in place of one that has an error which protocol 9 lacks.
pub(super) fn replacement(message: &Message) -> Option<Message> {
    let Message::Placement(Placement::Done(ask, Err(error))) = message else { return None };
    let failed = || Err(EvalError::Failed(error.to_string()));
    (!is_in_protocol_9(error)).then(|| Message::Placement(Placement::Done(*ask, failed())))
}

/// Invariant: this list never grows.
fn is_in_protocol_9(error: &EvalError) -> bool {
    matches!(
        error,
        EvalError::Request(
            RequestError::Path(_)
                | RequestError::Name(_)
                | RequestError::Text(_)
                | RequestError::TooLarge { .. }
                | RequestError::Unresolved
                | RequestError::NoSuchOutput(_)
                | RequestError::Encoding(_)
        ) | EvalError::Refused(
            Refusal::Malformed(_)
                | Refusal::Import { .. }
                | Refusal::Entry { .. }
                | Refusal::Arguments(_)
                | Refusal::ClassNotProven(_)
                | Refusal::Capability(_)
                | Refusal::NoEvaluator(_)
                | Refusal::NoFunction { .. }
                | Refusal::TooLarge { .. }
                | Refusal::WorkerUnavailable(_)
                | Refusal::Shader(_)
                | Refusal::Binding { .. }
                | Refusal::NoDevice { .. }
        ) | EvalError::Limit(
            LimitHit::Deadline { .. }
                | LimitHit::Memory { .. }
                | LimitHit::Output { .. }
                | LimitHit::Stack
                | LimitHit::CompileTime { .. }
                | LimitHit::CompileMemory { .. }
                | LimitHit::CpuTime { .. }
                | LimitHit::Files { .. }
                | LimitHit::Depth { .. }
                | LimitHit::FanOut { .. }
                | LimitHit::Steps { .. }
                | LimitHit::DeviceMemory { .. }
                | LimitHit::Names { .. }
        ) | EvalError::NotHeld { .. }
            | EvalError::InputMissing(_)
            | EvalError::Busy { .. }
            | EvalError::Cancelled
            | EvalError::Closed
            | EvalError::Ledger(_)
            | EvalError::Failed(_)
    )
}
