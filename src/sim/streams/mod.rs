//! The streams of a simulated run: what evaluations wrote, and what each caller read. They exist
//! only in a scenario with `streams`. `node::streams` moves the chunks, and `check` judges them.
//!
//! This is not part of the [`History`](super::History), which is released and cannot grow.

mod check;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::NodeIndex;
use super::compute::{Evaluation, Evaluator};
use super::rng::Rng;
use crate::fabric::CallerId;
use crate::id::ContentId;
use crate::reply::{Payload, Reply};
use crate::request::Request;
use crate::stream::{Chunk, Event};

/// Standard output and error.
pub(super) type Output = [Bytes; 2];

#[derive(Debug, Default)]
pub(super) struct StreamLog {
    /// What each evaluation of a question set out to write.
    pub(super) written: BTreeMap<ContentId, Vec<Output>>,
    pub(super) read: BTreeMap<CallerId, Read>,
}

/// The stream of one caller.
#[derive(Debug, Default)]
pub(super) struct Read {
    /// The events after the start. The end has the answer's output, unless it is an error.
    pub(super) events: Vec<Event<Chunk, Option<Output>>>,
    /// Whether the caller has limits that the stream may reach.
    pub(super) is_limited: bool,
    /// The peers that sent chunks.
    pub(super) producers: Vec<NodeIndex>,
}

pub(super) fn output_of(reply: &Reply) -> Output {
    let bytes = |it: &Option<Payload>| it.as_ref().and_then(Payload::bytes).cloned();
    [&reply.stdout, &reply.stderr].map(|payload| bytes(payload).unwrap_or_default())
}

/// Gives replies a standard error, and makes those of one observation differ only after a while.
pub(super) struct WithBothChannels<E>(pub(super) E);

impl<E: Evaluator> Evaluator for WithBothChannels<E> {
    fn evaluate(
        &mut self,
        node: NodeIndex,
        id: ContentId,
        request: &Request,
        earlier: u64,
        random: &mut Rng,
    ) -> Evaluation {
        let mut evaluation = self.0.evaluate(node, id, request, earlier, random);
        if let Ok(reply) = &mut evaluation.result {
            let [own, _] = output_of(reply);
            let (common, own) = (id.as_bytes(), &own[..own.len() / 16]);
            reply.stdout = Some([&common[8..], own].concat().into());
            reply.stderr = Some([&common[..8], &own[..own.len() / 8]].concat().into());
        }
        evaluation
    }
}
