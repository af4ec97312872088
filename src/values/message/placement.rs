//! The messages for placement: running a GPU program on a peer because this node has no suitable
//! device.
//!
//! Each node advertises its device classes; GPUs of one class compute identical results. The
//! requester sends [`Work`] to a suitable peer and waits for `Done`. Then it fetches and verifies
//! the answer like any other recorded answer. The requester chooses an [`AskId`], which names the
//! work in all later messages.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::AskId;
use crate::error::EvalError;
use crate::limits::{MAX_DEVICE_CLASSES, MAX_INPUTS, at_most};
use crate::reply::Payload;
use crate::request::{Class, Name, Program, Request, Slot, Source};

/// What nodes say when one evaluates a GPU program for another. New ones must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// "I have devices of these classes." Replaces the offer made before.
    Offer(#[serde(deserialize_with = "at_most::<MAX_DEVICE_CLASSES, _, _>")] Vec<Name>),
    /// "Evaluate this and hold the answer."
    Work(AskId, Work),
    /// "I hold the answer now", or why not.
    Done(AskId, Result<(), EvalError>),
    /// "I still wait for this." Repeated from time to time, because messages can be lost.
    Wanted(AskId),
    /// "I am not evaluating what you wait for."
    Unknown(AskId),
}

/// A GPU program for another node to evaluate, with all its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// The program's bytes.
    pub program: Bytes,
    /// The inputs' bytes.
    #[serde(deserialize_with = "at_most::<MAX_INPUTS, _, _>")]
    pub inputs: Vec<(Slot, Bytes)>,
    /// Class and namespace, as in the request.
    pub class: Class,
    /// See the request.
    pub scope: Option<Name>,
}

impl Work {
    /// A request whose program and inputs were loaded.
    #[must_use]
    pub fn new(request: &Request, program: Bytes, inputs: Vec<(Slot, Bytes)>) -> Self {
        Self { program, inputs, class: request.class.clone(), scope: request.scope.clone() }
    }

    /// The same question for the node that gets the work. It must be evaluated there.
    #[must_use]
    pub fn into_request(self) -> Request {
        let mut request = Request::new(Program::gpu(self.program)).class(self.class);
        for (slot, bytes) in self.inputs {
            request = request.input(slot, Source::Payload(Payload::Inline(bytes)));
        }
        request.scope = self.scope;
        request.options.compute_locally = true;
        request
    }
}
