//! The evaluator for tools: functions that the caller supplies and whose results the node caches.
//!
//! The node cannot run a tool from its request alone. So [`Node::eval_by`] registers the caller's
//! function as an *offer* under the id of the request (the question), and then submits the request
//! like any other. On a cache hit the offer is dropped unused. On a miss the node starts its
//! evaluator, [`ToolCalls`], which runs the oldest offer; all concurrent callers share that result.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use super::Node;
use super::argument_copies::ArgumentCopies;
use super::limits::SHUTDOWN_GRACE_PERIOD;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::evaluator::{Done, Evaluated, Evaluator, Job};
use crate::fabric::Time;
use crate::id::ContentId;
use crate::request::{Accept, Engine, Request, Terms};
use crate::simulated::Statics;

/// How long those who held claims on a killed node have to find its successor.
const RESUMING_TIME: Duration = Duration::from_secs(2);

/// The caller's function. Gets the standard input of the request, and a callback for the result.
type ToolFn = Box<dyn FnOnce(Bytes, Done) + Send>;

/// Counts running tools whose results may have cost money, such as calls to a language model, so
/// that a graceful shutdown can wait for them.
#[derive(Clone, Default)]
pub(crate) struct CostlyCalls(watch::Sender<usize>);

/// A running tool that [`CostlyCalls`] counts. Dropped when the tool has ended.
pub(crate) struct CostlyCallGuard(watch::Sender<usize>);

impl CostlyCalls {
    pub(crate) fn begin(&self) -> CostlyCallGuard {
        self.0.send_modify(|calls| *calls += 1);
        CostlyCallGuard(self.0.clone())
    }

    /// Waits until no such tool runs, but no longer than [`SHUTDOWN_GRACE_PERIOD`].
    pub(crate) async fn drain(&self) {
        let mut calls = self.0.subscribe();
        drop(
            tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, calls.wait_for(|calls| *calls == 0)).await,
        );
    }
}

impl Drop for CostlyCallGuard {
    fn drop(&mut self) {
        self.0.send_modify(|calls| *calls -= 1);
    }
}

/// The evaluator for tools. It knows which callers offer to evaluate which question.
#[derive(Clone, Default)]
pub(super) struct ToolCalls {
    offers: Arc<Mutex<Offers>>,
    pub(super) costly_calls: CostlyCalls,
    /// Used by a node without a data directory.
    argument_copies: ArgumentCopies,
    /// What the layers above keep for the tools that this process has defined on the node.
    definitions: Arc<Statics>,
    /// Until then, a paid miss may be one that a client of the last node is computing.
    resuming_until: Arc<OnceLock<Time>>,
}

#[derive(Default)]
struct Offers {
    by_question: BTreeMap<ContentId, Callers>,
    /// The number of the newest offer.
    last_number: u64,
}

/// The offers for one question.
#[derive(Default)]
struct Callers {
    /// By offer number, so the oldest is first. Each has its caller's `accept`.
    functions: BTreeMap<u64, (Option<Accept>, ToolFn)>,
    /// The newest offer when a run last ended. The callers up to it have most likely got the
    /// outcome of that run, and are about to withdraw.
    served_up_to: u64,
}

impl Callers {
    /// The oldest offer whose caller still waits. One who has left would cancel the run for all.
    /// Those with another `accept` than the run come last, since they may be waiting for a peer.
    fn take_next(&mut self, accept: Option<&Accept>) -> Option<ToolFn> {
        let mut waiting = self.functions.range(self.served_up_to + 1..);
        let fitting = waiting.clone().find(|(_, (own, _))| own.as_ref() == accept);
        let chosen = fitting.or_else(|| waiting.next());
        let number = *chosen.or_else(|| self.functions.last_key_value())?.0;
        self.functions.remove(&number).map(|(_, function)| function)
    }
}

/// A caller's offer to evaluate a question. Dropped, and so withdrawn, when the caller has an
/// answer or gives up.
struct Offer {
    calls: ToolCalls,
    id: ContentId,
    number: u64,
}

impl ToolCalls {
    fn offers(&self) -> MutexGuard<'_, Offers> {
        self.offers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn offer(&self, id: ContentId, accept: Option<Accept>, run: ToolFn) -> Offer {
        let mut offers = self.offers();
        offers.last_number += 1;
        let number = offers.last_number;
        offers.by_question.entry(id).or_default().functions.insert(number, (accept, run));
        Offer { calls: self.clone(), id, number }
    }

    fn end_run(&self, id: ContentId) {
        let offers = &mut *self.offers();
        if let Some(callers) = offers.by_question.get_mut(&id) {
            callers.served_up_to = offers.last_number;
        }
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        let mut offers = self.calls.offers();
        let Some(callers) = offers.by_question.get_mut(&self.id) else { return };
        let function = callers.functions.remove(&self.number);
        if callers.functions.is_empty() {
            offers.by_question.remove(&self.id);
        }
        // The function may own the callback of a run, which takes the lock.
        drop(offers);
        drop(function);
    }
}

impl Evaluator for ToolCalls {
    fn engine(&self) -> Engine {
        Engine::Tool
    }

    fn version(&self) -> String {
        concat!("tools ", env!("CARGO_PKG_VERSION")).to_owned()
    }

    /// Accepts every request.
    fn admit(&self, _: &Request) -> Result<(), EvalError> {
        Ok(())
    }

    /// Runs the oldest offer for the question. If all were withdrawn, the claim is abandoned.
    fn start(&self, job: Job, done: Done) {
        let accept = job.request.options.accept.as_ref();
        let run = self.offers().by_question.get_mut(&job.id).and_then(|it| it.take_next(accept));
        let (calls, id) = (self.clone(), job.id);
        let done = CancelOnDrop(Some(Box::new(move |result| {
            calls.end_run(id);
            done(result);
        })));
        if let Some(run) = run {
            run(
                job.stdin().cloned().unwrap_or_default(),
                Box::new(move |result| done.call(result)),
            );
        }
    }
}

/// A completion callback that abandons its claim if it is dropped without being called.
struct CancelOnDrop(Option<Done>);

impl CancelOnDrop {
    fn call(mut self, result: Result<Evaluated, EvalError>) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err(EvalError::CLAIM_ABANDONED));
        }
    }
}

impl Node {
    /// The counter of the tool calls that a shutdown waits for.
    pub(crate) fn costly_calls(&self) -> CostlyCalls {
        self.inner.evaluators.tools.costly_calls.clone()
    }

    pub(crate) fn tool_definitions(&self) -> Arc<Statics> {
        Arc::clone(&self.inner.evaluators.tools.definitions)
    }

    /// The redacted arguments of the tool calls that were made on this machine.
    pub(crate) fn argument_copies(&self) -> ArgumentCopies {
        match &self.inner.data_dir {
            Some(directory) => ArgumentCopies::in_directory(directory),
            None => self.inner.evaluators.tools.argument_copies.clone(),
        }
    }

    /// A value that no other node knows.
    pub(crate) fn machine_secret(&self) -> crate::id::Digest {
        self.inner.machine_secret
    }

    /// Gives the runs that have outlived a killed node the first turn.
    pub(crate) fn expect_resumed_claims(&self) {
        let until = self.inner.clock.now() + RESUMING_TIME;
        self.inner.evaluators.tools.resuming_until.get_or_init(|| until);
    }

    /// How much longer they have it.
    pub(crate) fn time_to_resume(&self) -> Option<Duration> {
        self.inner.evaluators.tools.resuming_until.get()?.0.checked_sub(self.inner.clock.now().0)
    }

    /// As [`Eval::eval`](crate::Eval::eval). If no answer is recorded or being computed, `run` is
    /// called with the request's standard input and a callback for the result.
    pub(crate) async fn eval_by(
        &self,
        request: Request,
        terms: Terms,
        run: impl FnOnce(Bytes, Done) + Send + 'static,
    ) -> Result<Answer, EvalError> {
        let resolved = Arc::new(self.resolve(request, 0).await?);
        let id = self.id_of(&resolved).await?;
        let accept = resolved.request.options.accept.clone();
        if terms.is_paid
            && !terms.is_resumed
            && let Some(rest) = self.time_to_resume()
            && self.held_answer(id, &accept.clone().unwrap_or_default(), terms).await?.is_none()
        {
            // The caller's runtime may have no timers.
            let sleeping = async move { tokio::time::sleep(rest).await };
            drop(super::spawn(&self.inner.runtime, sleeping).await);
        }
        let _offer = self.inner.evaluators.tools.offer(id, accept, Box::new(run));
        self.answer_on_terms(id, resolved, terms).await
    }
}
