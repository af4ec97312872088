//! Evaluators run programs. A *request* is a program with its inputs, and its *reply* is the exit
//! status and outputs. An `Answer` is a reply together with where it came from. A node (one peer of
//! the network) uses an evaluator when it finds no cached reply that it may use.
//!
//! There is one [`Evaluator`] for each kind of program: WebAssembly (`wasm`), GPU shaders (`gpu`),
//! and Rust functions of this process (`host`). A node passes it a [`Job`]. [`Evaluator::start`]
//! returns at once and reports the result through a callback, so an evaluator is free to use
//! threads or child processes.
//!
//! Evaluators know nothing of storage or peers. Their only way back into the node is the [`Asker`],
//! through which a running program makes *nested* requests: it has other programs evaluated and
//! waits for their replies.

pub mod gpu;
pub mod host;
pub(crate) mod live;
pub mod output;
#[cfg(all(feature = "gpu", feature = "node", feature = "wasm"))]
pub(crate) mod pipelines;
#[cfg(any(all(test, feature = "wasm"), feature = "cli"))]
pub(crate) mod reference;
#[cfg(feature = "wasm")]
pub mod slots;
#[cfg(any(feature = "cli", feature = "gpu", feature = "wasm"))]
pub(crate) mod stopwatch;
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
    /// The kind of program that this evaluator runs.
    fn engine(&self) -> Engine;

    /// A human-readable name and version.
    fn version(&self) -> String;

    /// Returns an error if it would not run this request. This is fast: it compiles nothing and
    /// needs no bytes of programs or inputs.
    fn admit(&self, request: &Request) -> Result<(), EvalError>;

    /// Starts the evaluation and returns at once. `done` is called exactly once, on any thread,
    /// also if the evaluator is dropped meanwhile. If the queue is full, it gets `EvalError::Busy`.
    fn start(&self, job: Job, done: Done);
}

/// The completion callback of an evaluation. [`Evaluated`] is the reply with its dependencies, such
/// as the nested requests that the program made.
pub type Done = Box<dyn FnOnce(Result<Evaluated, EvalError>) + Send>;

/// One evaluation: a request with the bytes of its program and inputs.
#[derive(Debug, Clone)]
pub struct Job {
    /// The hash of the request.
    pub id: ContentId,
    /// The request. `code` and `inputs` hold the bytes that it refers to.
    pub request: Arc<Request>,
    /// The program's bytes. Empty if the request only names its program ([`Code::Opaque`]).
    pub code: Bytes,
    /// The inputs' bytes. The [`Slot`] says where they go, for example to standard input.
    pub inputs: Vec<(Slot, Bytes)>,
    /// Time after which the evaluation ends with an error. For `None`, see [`Job::time_limit`].
    pub timeout: Option<Duration>,
    /// Set when the reply is no longer needed.
    pub cancel: Cancel,
    /// Evaluates nested requests. `None` if the request lacks the capability [`NESTING`], or if the
    /// evaluator is used without a node.
    pub asker: Option<Arc<dyn Asker>>,
    /// Where the evaluation may write its output while it runs.
    pub output: OutputSink,
}

/// The name of the capability (a permission that a request lists) to make nested requests.
pub const NESTING: &str = "eval";

/// Evaluates the nested requests of one running program.
pub trait Asker: fmt::Debug + Send + Sync {
    /// Evaluates a request and blocks until it is answered. Calls `check_deadline` every few
    /// milliseconds, and gives up with its error if it fails.
    fn ask(
        &self,
        request: Request,
        check_deadline: &dyn Fn() -> Result<(), EvalError>,
    ) -> Result<Answer, EvalError>;

    /// The nesting depth of the running program: 0 for a top-level request, 1 for a request made by
    /// a top-level program, and so on.
    fn depth(&self) -> usize;
}

impl Job {
    /// Creates the job for a self-contained request. Fails if the program or an input is only a
    /// reference to stored bytes or to another request's output, which only a node can resolve.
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

    /// How long the evaluation may take on an evaluator whose usual limit is `default`.
    ///
    /// A node sets no `timeout`, since callers with different patience share one evaluation. It
    /// cancels the evaluation when the last of them has left. So the request's timeout can only
    /// extend the limit.
    #[must_use]
    pub fn time_limit(&self, default: Duration) -> Duration {
        self.timeout.unwrap_or(default.max(self.request.options.timeout.unwrap_or_default()))
    }

    /// The nesting depth, which is the job's priority in the thread pool. Only the [`Asker`] knows
    /// it, so a job without one reports 0.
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
    // The task calls `done`, unless the pool rejects the task. Then this function must call it.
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
pub(crate) struct CancelOnDrop(pub(crate) Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Lets an evaluator answer requests directly, without a node. Nothing is cached or recorded.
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

// The names of release da30a29.
#[doc(hidden)]
pub mod pool {
    pub use crate::thread_pool::{
        MAX_BLOCKED_TASKS as BLOCKED, MAX_QUEUED_TASKS as QUEUE, ThreadPool as Pool,
    };
}
#[cfg(feature = "wasm")]
#[doc(hidden)]
pub mod artifacts {
    pub use crate::evaluator::wasm::{AotConfig, ArtifactReport, Layer, Miss};
}
