//! [`Memo`]: memoizes any [`Eval`] (anything that answers requests) in a cassette, the local store
//! of replies on disk. For programs that want persistent caching without running a node.
//!
//! A *reply* is the exit status and outputs of a request. An `Answer` is a reply plus where it came
//! from. A request's id is its hash, and its `Class` says how reproducible the reply is.
//!
//! Invariant: the wrapped evaluator's admission check ([`Eval::admit`]) runs before every lookup,
//! so a request that it would refuse is not answered from the cassette either.

use std::fmt;

use futures_channel::oneshot;

use crate::error::{EvalError, NotHeld, RequestError};
use crate::eval::{Answer, AnswerFuture, Eval, Origin};
use crate::id::{ContentId, NodeId};
use crate::ledger::LedgerError;
use crate::record::Observation;
use crate::request::{AnswerFrom, Class, Request};

use super::lookup::{Lookup, Tier};
use super::recorder::RecorderHandle;
use super::writer::Recorded;

/// Answers requests from a cassette if possible, and otherwise evaluates them and records the
/// reply.
pub struct Memo<I> {
    inner: I,
    /// Writes to the cassette, and gives access to its read handle.
    recorder: RecorderHandle,
    /// The node that is recorded as having computed the replies.
    producer: NodeId,
    clock: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl<I: fmt::Debug> fmt::Debug for Memo<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memo")
            .field("inner", &self.inner)
            .field("producer", &self.producer)
            .finish_non_exhaustive()
    }
}

impl<I: Eval> Memo<I> {
    /// Wraps `inner`. Its replies are recorded in the name of `producer`. `clock` returns the time
    /// in microseconds since 1970.
    pub fn new(
        inner: I,
        recorder: RecorderHandle,
        producer: NodeId,
        clock: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Self {
        Self { inner, recorder, producer, clock: Box::new(clock) }
    }

    /// The recorded answer. The inner error is a cache miss with its reason.
    fn lookup(&self, id: ContentId, class: &Class) -> Result<Result<Answer, NotHeld>, EvalError> {
        match self.recorder.cassette().lookup(id) {
            Ok(Lookup::Miss(why)) => Ok(Err(why)),
            Ok(Lookup::Hit(found)) => {
                let origin = match found.tier {
                    Tier::Ram => Origin::Ram,
                    Tier::Disk => Origin::Disk,
                };
                Ok(Ok(Answer { id, reply: found.into_reply(), origin, recorded: true }))
            }
            // The disk has failed, so it is not known whether there is an answer. Only an answer
            // that is the same every time may be computed again. It is treated as if its stored
            // outputs had been lost.
            Err(error) if class.is_reproducible() => {
                tracing::warn!(
                    id = %id.short(), %error, "computing because the cassette cannot be read"
                );
                Ok(Err(NotHeld::PayloadGone))
            }
            Err(error) => Err(EvalError::Ledger(error.to_string())),
        }
    }

    /// Records an answer of `inner` and waits until lookups see it.
    async fn record(
        &self,
        id: ContentId,
        request: &Request,
        answer: &Answer,
    ) -> Result<Recorded, LedgerError> {
        // `Observation` is the metadata of any recorded reply, whatever its class.
        let mut metadata = Observation {
            request: id,
            kind: request.kind(),
            class: request.class.clone(),
            observed_at: (self.clock)(),
            // `Memo` does not track which files or other answers an evaluation has read.
            trace: None,
            upstream: Vec::new(),
        };
        let mut reply = answer.reply.clone();
        self.recorder.cassette().date(&mut metadata, &mut reply.facts);
        let (done, recorded) = oneshot::channel();
        // The reply is recorded even if the caller drops this future.
        self.recorder
            .observe(metadata, &reply, self.producer, move |result| drop(done.send(result)));
        recorded.await.unwrap_or(Err(LedgerError::Closed))
    }
}

impl<I: Eval> Eval for Memo<I> {
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        self.inner.admit(request)
    }

    fn eval(&self, request: Request) -> AnswerFuture<'_> {
        Box::pin(async move {
            self.inner.admit(&request)?;
            let id = match request.id() {
                Ok(id) => id,
                // An input is the output of another request that has not run yet. Without the input
                // there is no id to look up or record.
                Err(RequestError::Unresolved) => return self.inner.eval(request).await,
                Err(error) => return Err(error.into()),
            };
            // The caller may bypass the cache (`ComputedOnly`) or forbid computing (`HeldOnly`).
            let answer_from = request.options.answer_from;
            if answer_from != AnswerFrom::ComputedOnly {
                match self.lookup(id, &request.class)? {
                    Ok(answer) => return Ok(answer),
                    Err(why) if answer_from == AnswerFrom::HeldOnly => {
                        return Err(EvalError::NotHeld { id, why });
                    }
                    Err(_) => {}
                }
            }
            let answer = self.inner.eval(request.clone()).await?;
            if request.class == Class::Volatile {
                return Ok(Answer { recorded: false, ..answer });
            }
            match self.record(id, &request, &answer).await {
                Ok(_) => Ok(Answer { recorded: true, ..answer }),
                Err(error) => {
                    tracing::warn!(id = %id.short(), %error, "answering without a record");
                    Ok(Answer { recorded: false, ..answer })
                }
            }
        })
    }
}
