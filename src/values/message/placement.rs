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

/// A placement message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// "I have devices of these classes." Replaces the offer made before.
    Offer(#[serde(deserialize_with = "at_most::<MAX_DEVICE_CLASSES, _, _>")] Vec<Name>),
    /// Asks the peer to run a program and record the answer.
    Work(AskId, Work),
    /// Response to `Work`: the answer is ready to be fetched, or why there is none.
    Done(AskId, Result<(), EvalError>),
    /// The requester is still waiting. Repeated periodically, because messages can be lost.
    Wanted(AskId),
    /// Response to `Wanted`: the peer is not running this work, so it must be sent again.
    Unknown(AskId),
}

/// A GPU program for another node to evaluate, with all its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// The program's bytes.
    pub program: Bytes,
    /// Each input's name in the request, and its bytes.
    #[serde(deserialize_with = "at_most::<MAX_INPUTS, _, _>")]
    pub inputs: Vec<(Slot, Bytes)>,
    /// Whether any device may run the program, or only one of a certain class.
    pub class: Class,
    /// The request's namespace. Requests in different scopes never share an answer.
    pub scope: Option<Name>,
}

impl Work {
    /// Packs a request for sending. The caller has loaded the bytes of its program and inputs.
    #[must_use]
    pub fn new(request: &Request, program: Bytes, inputs: Vec<(Slot, Bytes)>) -> Self {
        Self { program, inputs, class: request.class.clone(), scope: request.scope.clone() }
    }

    /// Rebuilds the request on the receiving node, which must not pass it on to a third one.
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
