//! Simulated evaluations, which take virtual time.
//!
//! An evaluation turns a request (also called a *question*) into a *reply*: an exit status and
//! outputs. The built-in evaluator makes up replies from the request's `id`, which is its hash.
//! Implement `Evaluator` to replace it.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::NodeIndex;
use super::rng::Rng;
use super::scenario::{Compute, Questions};

use crate::error::{EvalError, LimitHit};
use crate::id::ContentId;
use crate::limits::INLINE_REPLY;
use crate::reply::{Reply, Status, TrapCode};
use crate::request::{Class, Name, Request};

/// Every evaluation needs fewer steps (units of fuel) than this.
pub(super) const MAX_STEPS: u64 = 256;

/// An evaluation that hangs is ended after this time.
const HANG_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of an evaluation.
#[derive(Debug, Clone)]
pub struct Evaluation {
    /// How long it takes, in virtual time.
    pub takes: Duration,
    /// The reply, or why there is none.
    pub result: Result<Reply, EvalError>,
}

/// Computes replies in a simulation. The result must depend on the arguments alone; otherwise the
/// same seed no longer gives the same run.
pub trait Evaluator {
    /// Evaluates a request on a node. `earlier` is the number of evaluations that all nodes started
    /// before. The reply to a reproducible request must not depend on `earlier`, `node` or
    /// `random`.
    fn evaluate(
        &mut self,
        node: NodeIndex,
        id: ContentId,
        request: &Request,
        earlier: u64,
        random: &mut Rng,
    ) -> Evaluation;
}

impl<F: FnMut(NodeIndex, &Request, &mut Rng) -> Evaluation> Evaluator for F {
    fn evaluate(
        &mut self,
        node: NodeIndex,
        _: ContentId,
        request: &Request,
        _: u64,
        random: &mut Rng,
    ) -> Evaluation {
        self(node, request, random)
    }
}

impl fmt::Debug for dyn Evaluator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Evaluator")
    }
}

/// The built-in evaluator. It runs no program, but makes up a reply.
#[derive(Debug, Clone, Copy)]
pub(super) struct SyntheticEvaluator {
    /// How many replies are large or end in a trap, and how big the large ones are.
    pub(super) questions: Questions,
    /// How long evaluations take, and how often they hang or fail.
    pub(super) compute: Compute,
}

impl Evaluator for SyntheticEvaluator {
    fn evaluate(
        &mut self,
        _: NodeIndex,
        id: ContentId,
        request: &Request,
        earlier: u64,
        random: &mut Rng,
    ) -> Evaluation {
        let takes = random.within(&self.compute.takes);
        let [hangs, fails] =
            [self.compute.hangs, self.compute.fails].map(|per_mille| random.happens(per_mille));
        if hangs {
            return Evaluation {
                takes: HANG_TIMEOUT,
                result: Err(EvalError::Failed("the program hung".to_owned())),
            };
        }
        if fails {
            return Evaluation {
                takes,
                result: Err(EvalError::Failed("the evaluator broke down".to_owned())),
            };
        }
        // The id is a hash, so its bytes serve as random numbers that are fixed for a question.
        let needed_steps = u64::from(id.as_bytes()[8]) % MAX_STEPS;
        if let Some(bound) = request.options.steps.filter(|steps| *steps < needed_steps) {
            return Evaluation { takes, result: Err(LimitHit::Steps { bound }.into()) };
        }
        // A reproducible question has the same reply on every node (`Portable`), or on every GPU of
        // one class (`Device`). Any other gets a new variant of its reply each time.
        let is_reproducible = matches!(request.class, Class::Portable | Class::Device(_));
        let variant = if is_reproducible { 0 } else { earlier + 1 };
        // A question about simulated files has a reply that follows from their contents.
        let file_reply = super::workspace::reply(request);
        Evaluation { takes, result: Ok(file_reply.unwrap_or_else(|| self.reply(id, variant))) }
    }
}

impl SyntheticEvaluator {
    /// The reply to a question. Its length and bytes follow from the id and `variant`.
    fn reply(&self, id: ContentId, variant: u64) -> Reply {
        let id = id.as_bytes();
        // Two bytes of the id as a number below 1000, to compare with shares per thousand.
        let per_mille_at = |at: usize| u32::from(u16::from_le_bytes([id[at], id[at + 1]])) % 1000;
        // Separate bytes of the id decide whether the reply is large, its size, and whether it
        // traps.
        let size_byte = usize::from(id[2]);
        let len = if per_mille_at(0) < self.questions.large {
            match self.questions.kilobytes as usize * 1000 {
                // No size is configured: start at the most that fits in one message.
                0 => INLINE_REPLY + size_byte * 1500,
                max_len => max_len / 2 + max_len / 2 * size_byte / 255,
            }
        } else {
            size_byte * 4
        };
        let mut bytes = vec![0; len];
        let mut hasher = blake3::Hasher::new_derive_key("evalmesh simulated reply");
        hasher.update(id).update(&variant.to_le_bytes()).finalize_xof().fill(&mut bytes);
        let mut reply = Reply::ok(Bytes::from(bytes));
        if per_mille_at(4) < self.questions.trapping {
            reply.status = Status::Trap(TrapCode::Unreachable);
        }
        reply
    }
}

/// The class of all simulated GPUs. Devices of one class compute the same bytes.
pub(super) fn device_class() -> Name {
    "gpu:simulated".parse().expect("a name")
}
