//! What the code of a node and its tools uses in place of the operating system while it runs in a
//! simulated fleet (`sim::fleet`).
//!
//! The simulator [`enter`]s a [`Process`] before it runs any code of that process. Everywhere else
//! there is none, and the callers of this module use real clocks, randomness and threads.

#![cfg_attr(
    not(all(feature = "node", feature = "sim", feature = "wasm")),
    allow(dead_code, reason = "it connects nodes and evaluators with the simulator")
)]

pub(crate) mod lockstep;
pub(crate) mod wakes;

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::{ContentId, Digest};
use crate::request::Request;

/// A process on a simulated machine.
pub(crate) trait Process: Send + Sync {
    /// The monotonic clock.
    fn now(&self) -> Instant;
    /// The wall clock.
    fn unix_micros(&self) -> u64;
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()>>>;
    fn fill_random(&self, bytes: &mut [u8]);
    fn working_directory(&self) -> PathBuf;
    fn statics(&self) -> &Statics;
    /// Notes the beginning of an operation, and returns a number for [`Self::end`].
    fn begin(&self, operation: Operation<'_>) -> usize;
    fn end(&self, number: usize, ended: Ended);
    /// Fails the run. Failures with the same `cause` count as the same bug.
    fn fail(&self, cause: &str, message: String);
}

/// The values that would be `static` in a real process, by type.
#[derive(Default)]
pub(crate) struct Statics(Mutex<BTreeMap<TypeId, Arc<dyn Any + Send + Sync>>>);

impl Statics {
    pub(crate) fn get<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let value = all.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(T::default()));
        Arc::clone(value).downcast().expect("it is stored under its type")
    }
}

/// What a real client derives from the key in its node's directory.
#[derive(Default)]
pub(crate) struct MachineSecret(pub(crate) OnceLock<Digest>);

/// A function that is told the wall clock, in microseconds since 1970.
pub(crate) type ClockWatcher = dyn Fn(u64) + Send + Sync;

/// Those that are called about once a second, unless their process is paused. A timer
/// for that would keep the simulator from skipping idle time.
#[derive(Default)]
pub(crate) struct ClockWatchers(Mutex<Vec<Weak<ClockWatcher>>>);

impl ClockWatchers {
    /// It is called until it is dropped.
    pub(crate) fn add(&self, watcher: &Arc<ClockWatcher>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(watcher));
    }

    pub(crate) fn tell(&self, unix_micros: u64) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|watcher| watcher.strong_count() > 0);
        for watcher in all.iter().filter_map(Weak::upgrade) {
            watcher(unix_micros);
        }
    }
}

/// What the simulator's checks and reports know of a process.
#[derive(Clone, Copy)]
pub(crate) enum Operation<'a> {
    /// A call of a tool, with the start of its arguments.
    Call(&'a str, &'a dyn Fn() -> String),
    /// A run of a tool's function.
    Run(&'a str),
    /// A reproducible tool has a result for this key, which covers all that it read.
    PureResult(&'a str, ContentId),
    /// A caller waits for the node's answer. It may know only the id.
    Ask(ContentId, Option<&'a Request>),
    Evaluation(ContentId, &'a Request),
    /// An answer is recorded that the node did not evaluate.
    Record(ContentId),
}

/// How an [`Operation`] ended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Ended {
    Answered { answer: Digest, origin: Origin, is_recorded: bool },
    Failed(EvalError),
    Panicked,
    Dropped,
}

impl Ended {
    pub(crate) fn computed(answer: Digest, is_recorded: bool) -> Self {
        Self::Answered { answer, origin: Origin::Computed, is_recorded }
    }
}

/// An [`Operation`] in progress. It is empty outside of a simulation.
pub(crate) struct Traced(Option<(Arc<dyn Process>, usize)>);

impl Traced {
    pub(crate) fn begin(operation: Operation<'_>) -> Self {
        Self(current().map(|process| {
            let number = process.begin(operation);
            (process, number)
        }))
    }

    pub(crate) fn end(mut self, ended: impl FnOnce() -> Ended) {
        if let Some((process, number)) = self.0.take() {
            process.end(number, ended());
        }
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        if let Some((process, number)) = self.0.take() {
            process.end(number, Ended::Dropped);
        }
    }
}

/// The simulated process whose code this thread runs.
#[inline]
pub(crate) fn current() -> Option<Arc<dyn Process>> {
    if !cfg!(all(feature = "node", feature = "sim")) {
        return None;
    }
    CURRENT.try_with(|current| current.borrow().clone()).ok().flatten()
}

/// Makes `process` the current one until the result is dropped.
pub(crate) fn enter(process: Arc<dyn Process>) -> Entered {
    Entered(CURRENT.replace(Some(process)))
}

/// Holds the process that was current before.
pub(crate) struct Entered(Option<Arc<dyn Process>>);

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// The monotonic time: that of the simulation, or else the real one.
#[expect(clippy::disallowed_methods, reason = "this chooses between the clocks")]
pub(crate) fn now() -> Instant {
    current().map_or_else(Instant::now, |process| process.now())
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Process>>> = const { RefCell::new(None) };
}
