//! Evaluators run programs. They compute the reply to a request if no node has a recorded one.
//!
//! [`Evaluator::start`] returns at once and calls [`Done`] with an [`Evaluated`] later. So an
//! evaluator may use threads of its own, an async runtime, or a child process that can be killed.
//! A running program may show its output through [`Job::output`]. Evaluators use no ledger, no
//! peers and no other part of a node.

pub mod gpu;
pub mod host;
pub mod output;
#[cfg(any(all(test, feature = "wasm"), feature = "cli"))]
pub(crate) mod reference;
#[cfg(feature = "wasm")]
pub mod slots;
#[cfg(any(feature = "gpu", feature = "wasm"))]
mod stopwatch;
#[cfg(any(feature = "gpu", feature = "wasm"))]
mod subprocess;
#[cfg(feature = "wasm")]
pub mod wasm;
#[cfg(any(feature = "gpu", feature = "wasm"))]
pub mod worker;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;

use self::output::OutputSink;
use crate::error::{EvalError, RequestError};
use crate::eval::{Answer, AnswerFuture, Eval, Origin};
use crate::id::ContentId;
pub use crate::record::Evaluated;
use crate::reply::Payload;
use crate::request::{Code, Engine, Request, Slot, Source};
use crate::thread_pool::ThreadPool;

/// Computes replies.
pub trait Evaluator: Send + Sync {
    /// The programs it runs.
    fn engine(&self) -> Engine;

    /// Its name and version, for people.
    fn version(&self) -> String;

    /// Returns an error if it would not run this request. This is fast: it compiles nothing and
    /// needs no bytes of programs or inputs.
    fn admit(&self, request: &Request) -> Result<(), EvalError>;

    /// Starts the evaluation and returns at once. `done` is called exactly once, on any thread,
    /// also if the evaluator is dropped meanwhile. If the queue is full, it gets `EvalError::Busy`.
    fn start(&self, job: Job, done: Done);
}

/// Called with the outcome of an evaluation.
pub type Done = Box<dyn FnOnce(Result<Evaluated, EvalError>) + Send>;

/// One evaluation: a request with the bytes of its program and inputs.
#[derive(Debug, Clone)]
pub struct Job {
    /// The request's id.
    pub id: ContentId,
    /// The request. `code` and `inputs` hold the bytes that it refers to.
    pub request: Arc<Request>,
    /// The program's bytes; empty for [`Code::Opaque`].
    pub code: Bytes,
    /// The inputs' bytes. The [`Slot`] says where they go, for example to standard input.
    pub inputs: Vec<(Slot, Bytes)>,
    /// Time after which the evaluation ends with an error; `None` means the evaluator's default.
    pub timeout: Option<Duration>,
    /// Raised when the reply is not needed any more.
    pub cancel: Cancel,
    /// Evaluates other requests for the program. `None` if the request lacks the capability
    /// [`NESTING`], or if there is nobody who evaluates them.
    pub asker: Option<Arc<dyn Asker>>,
    /// Where the evaluation may write its output while it runs.
    pub output: OutputSink,
}

/// The capability that a program needs to evaluate other requests while it runs.
pub const NESTING: &str = "eval";

/// Evaluates the requests of a running program.
pub trait Asker: fmt::Debug + Send + Sync {
    /// Evaluates one request while this thread waits. Calls `go_on` every few milliseconds. If that
    /// fails, stops waiting and returns the error.
    fn ask(
        &self,
        request: Request,
        go_on: &dyn Fn() -> Result<(), EvalError>,
    ) -> Result<Answer, EvalError>;

    /// How deeply this evaluation is nested: 0 if no other evaluation waits for it, 1 if one does,
    /// 2 if yet another one waits for that one, and so on.
    fn depth(&self) -> usize;
}

impl Job {
    /// The job for a request that contains the bytes of its program and inputs, not only digests.
    pub fn inline(request: Request) -> Result<Self, EvalError> {
        let id = request.id()?;
        let bytes = |payload: &Payload| match payload {
            Payload::Inline(bytes) => Ok(bytes.clone()),
            Payload::Stored(blob) => Err(EvalError::InputMissing(*blob)),
        };
        let code = match &request.program.code {
            Code::Bytes(payload) => bytes(payload)?,
            Code::Opaque { .. } => Bytes::new(),
        };
        let mut inputs = Vec::with_capacity(request.inputs.len());
        for (slot, source) in &request.inputs {
            match source {
                Source::Payload(payload) => inputs.push((slot.clone(), bytes(payload)?)),
                Source::Output(..) => return Err(RequestError::Unresolved.into()),
            }
        }
        let timeout = request.options.timeout;
        Ok(Self {
            id,
            request: Arc::new(request),
            code,
            inputs,
            timeout,
            cancel: Cancel::default(),
            asker: None,
            output: OutputSink::default(),
        })
    }

    /// See [`Asker::depth`]. Without an asker it is 0, even if another evaluation waits.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.asker.as_ref().map_or(0, |asker| asker.depth())
    }

    /// The bytes of standard input, if there are any.
    #[must_use]
    pub fn stdin(&self) -> Option<&Bytes> {
        self.inputs.iter().find(|(slot, _)| *slot == Slot::Stdin).map(|(_, bytes)| bytes)
    }
}

/// A flag that cancels an evaluation. The evaluation checks it while it runs.
#[derive(Debug, Clone, Default)]
pub struct Cancel(Arc<AtomicBool>);

impl Cancel {
    /// Cancels the evaluation.
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether the evaluation is cancelled.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Runs `work` on a thread of the pool and calls `done` with its result. If the queue is full,
/// `done` gets `EvalError::Busy` at once. If `work` panics, it gets an error too. Of all waiting
/// work, the pool starts the one with the greatest `depth` first, because others wait for it.
fn run_on<T, D: FnOnce(Result<T, EvalError>) + Send + 'static>(
    pool: &ThreadPool,
    depth: usize,
    work: impl FnOnce() -> Result<T, EvalError> + Send + 'static,
    done: D,
) {
    // Shared, since either the task calls it or this function.
    let done = Arc::new(Mutex::new(Some(done)));
    let finish = |done: &Mutex<Option<D>>, result| {
        let done = done.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(done) = done {
            done(result);
        }
    };
    let done_in_task = Arc::clone(&done);
    let task = move || {
        let result = catch_unwind(AssertUnwindSafe(work));
        let panicked = |_| Err(EvalError::Failed("the evaluator panicked".to_owned()));
        finish(&done_in_task, result.unwrap_or_else(panicked));
    };
    if let Err(error) = pool.spawn_nested(depth, task) {
        finish(&done, Err(error));
    }
}

/// Cancels an evaluation when the future that waits for it is dropped.
struct CancelOnDrop(Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// An evaluator can answer requests without a node. It computes each reply anew.
impl<E: Evaluator> Eval for E {
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        Evaluator::admit(self, request)
    }

    fn eval(&self, request: Request) -> AnswerFuture<'_> {
        Box::pin(async move {
            Evaluator::admit(self, &request)?;
            let job = Job::inline(request)?;
            let id = job.id;
            let _cancel = CancelOnDrop(job.cancel.clone());
            let (done, outcome) = oneshot::channel();
            self.start(job, Box::new(move |result| drop(done.send(result))));
            // `done` is dropped uncalled only if the evaluator's thread panicked.
            let reply = outcome.await.unwrap_or(Err(EvalError::Closed))?.reply;
            Ok(Answer { id, reply, origin: Origin::Computed, recorded: false })
        })
    }
}
