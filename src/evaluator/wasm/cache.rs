//! An in-memory LRU cache of compiled wasm programs. The wasm evaluator looks here before an
//! *evaluation*, one run of a program. Concurrent evaluations of a program share one compilation.
//!
//! Each entry is a write-once cell. The first caller for a key creates it and passes its writing
//! end, a [`PendingProgram`], to the compiler. Every caller gets a reading end, a
//! [`ProgramHandle`]. It can then block ([`ProgramHandle::wait`]), or *park*: leave a callback and
//! release its thread ([`ProgramCache::park`]). Errors are cached too, unless they are transient.
//!
//! Invariants: every compilation has exactly one outcome, even if the compiler panics; every parked
//! evaluation is resumed exactly once.
//!
//! The lock types come from `super::sync`, so that `tests/interleavings` can compile this file with
//! the locks of a model checker.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use super::cache_report::{Counters, Layer, Miss};
use super::engine::Flavour;
use super::limits::{MAX_CACHED_PROGRAMS, TICK};
use super::program::Program;
use super::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use crate::error::{EvalError, LimitHit, Refusal};
use crate::id::Digest;

/// A compiled program, or why there is none.
pub(super) type Outcome = Result<Arc<Program>, EvalError>;

/// Names a compiled program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// The digest of the wasm bytes.
    pub(super) digest: Digest,
    /// The compiler settings: whether NaNs are made bit-identical on all CPUs, which costs speed.
    pub(super) flavour: Flavour,
}

/// The cached programs, and the evaluations that wait for one.
pub(super) struct ProgramCache {
    entries: Mutex<Entries>,
    parked: Mutex<Vec<Parked>>,
    /// The maximum number of bytes of native code.
    max_bytes: u64,
}

#[derive(Default)]
struct Entries {
    by_key: BTreeMap<Key, Entry>,
    /// A logical clock that advances with every lookup.
    use_counter: u64,
}

struct Entry {
    cell: Arc<OutcomeCell>,
    /// The value of `use_counter` at the latest lookup of this entry.
    last_use: u64,
}

/// An evaluation that waits for its program and has no thread.
struct Parked {
    handle: ProgramHandle,
    /// Whether the evaluation is cancelled or has timed out.
    should_stop: Box<dyn Fn() -> bool + Send>,
    /// Continues the evaluation. Runs on whichever thread calls `resume_due`.
    resume: Box<dyn FnOnce(ProgramHandle) + Send>,
}

/// A caller's handle to a program in the cache, which may not be compiled yet. Every caller that
/// waits for a program holds one.
pub(super) struct ProgramHandle(Arc<OutcomeCell>);

/// Holds the outcome of one compilation. It is empty until the compilation ends.
#[derive(Default)]
struct OutcomeCell {
    outcome: OnceLock<Outcome>,
    /// Locked while the outcome is set, so that no waiting caller misses the notification.
    fill_lock: Mutex<()>,
    filled: Condvar,
}

/// The compiler's handle for delivering the outcome of one compilation. The compiler drops it
/// unfinished if its queue is full, and all waiters then get [`EvalError::Busy`].
pub(super) struct PendingProgram {
    cache: Arc<ProgramCache>,
    key: Key,
    cell: Arc<OutcomeCell>,
    /// The capacity of the compiler's queue. Only used in the `Busy` error.
    queue_capacity: u64,
}

impl ProgramCache {
    /// An empty cache for at most this many bytes of native code.
    pub(super) fn new(max_bytes: u64) -> Arc<Self> {
        Arc::new(Self { entries: Mutex::default(), parked: Mutex::default(), max_bytes })
    }

    /// Returns a handle to a program without blocking. On a miss, calls `start_compilation`.
    /// `queue_capacity` is only reported in the error for a full compile queue. `counters` are the
    /// hit and miss statistics; joining a compilation in progress counts as neither.
    pub(super) fn get_or_compile(
        self: &Arc<Self>,
        key: Key,
        queue_capacity: u64,
        counters: &Counters,
        start_compilation: impl FnOnce(PendingProgram),
    ) -> ProgramHandle {
        let (cell, is_new) = self.with_entries(|entries| entries.touch(key));
        if cell.outcome.get().is_some() {
            counters.count_ram_hit();
        } else if is_new {
            // This cache is the `Ram` layer. The compiler may still find the program in another
            // layer, such as the disk.
            counters.count_miss(Layer::Ram, Miss::Absent);
            start_compilation(PendingProgram {
                cache: Arc::clone(self),
                key,
                cell: Arc::clone(&cell),
                queue_capacity,
            });
        }
        ProgramHandle(cell)
    }

    /// Calls `resume` once the program is compiled, or soon after `should_stop` returns true.
    pub(super) fn park(
        &self,
        handle: ProgramHandle,
        should_stop: impl Fn() -> bool + Send + 'static,
        resume: impl FnOnce(ProgramHandle) + Send + 'static,
    ) {
        let (should_stop, resume) = (Box::new(should_stop), Box::new(resume));
        self.parked().push(Parked { handle, should_stop, resume });
        // The compilation may have ended just before the push, and so missed this evaluation.
        self.resume_due();
    }

    /// Resumes the parked evaluations that have an outcome or should stop. Called when a
    /// compilation ends, and every [`TICK`] (a few milliseconds) while evaluations are parked.
    pub(super) fn resume_due(&self) {
        let is_due =
            |parked: &mut Parked| parked.handle.outcome().is_some() || (parked.should_stop)();
        // Collect first, so that the callbacks run without the lock.
        let due: Vec<_> = self.parked().extract_if(.., is_due).collect();
        for Parked { handle, resume, .. } in due {
            resume(handle);
        }
    }

    /// How many evaluations are parked.
    pub(super) fn parked_count(&self) -> usize {
        self.parked().len()
    }

    fn parked(&self) -> MutexGuard<'_, Vec<Parked>> {
        self.parked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.with_entries(|entries| entries.by_key.len())
    }

    fn with_entries<R>(&self, work: impl FnOnce(&mut Entries) -> R) -> R {
        // No change panics half-way, so a poisoned lock still guards a consistent map.
        work(&mut self.entries.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl PendingProgram {
    /// Fills the cell with the result of the compilation.
    pub(super) fn finish(self, outcome: Result<Program, EvalError>) {
        self.fill(outcome.map(Arc::new));
    }

    /// Delivers the outcome to all current waiters, and keeps it for later callers if it is
    /// cacheable. Does nothing if the cell is already filled.
    fn fill(&self, outcome: Outcome) {
        let keep = is_cacheable(&outcome);
        {
            let _guard = self.cell.fill_lock.lock().unwrap_or_else(PoisonError::into_inner);
            if self.cell.outcome.set(outcome).is_err() {
                return;
            }
            self.cell.filled.notify_all();
        }
        self.cache.with_entries(|entries| {
            if !keep && self.is_in_cache(entries) {
                entries.by_key.remove(&self.key);
            }
            entries.evict(self.cache.max_bytes);
        });
        self.cache.resume_due();
    }

    /// How many callers wait for the program. The compiler prefers programs with many waiters.
    pub(super) fn waiters(&self) -> usize {
        self.cache.with_entries(|entries| self.count_waiters(entries))
    }

    /// If nobody waits for the program any more, removes its entry and returns true. The next
    /// caller then starts a new compilation.
    pub(super) fn remove_if_abandoned(&self) -> bool {
        self.cache.with_entries(|entries| {
            let abandoned = self.count_waiters(entries) == 0;
            if abandoned && self.is_in_cache(entries) {
                entries.by_key.remove(&self.key);
            }
            abandoned
        })
    }

    /// Counts the [`ProgramHandle`]s: all references to the cell except those of `self` and of the
    /// cache entry. Creating a handle needs the lock on `entries`, so the count cannot rise while
    /// that lock is held.
    fn count_waiters(&self, entries: &Entries) -> usize {
        Arc::strong_count(&self.cell) - 1 - usize::from(self.is_in_cache(entries))
    }

    /// Whether the cell is still in the cache. If it was removed, its key may have another cell.
    fn is_in_cache(&self, entries: &Entries) -> bool {
        entries.by_key.get(&self.key).is_some_and(|entry| Arc::ptr_eq(&entry.cell, &self.cell))
    }
}

impl Drop for PendingProgram {
    fn drop(&mut self) {
        if self.cell.outcome.get().is_none() {
            self.fill(Err(EvalError::Busy {
                what: "compile queue".to_owned(),
                bound: self.queue_capacity,
            }));
        }
    }
}

impl ProgramHandle {
    /// `None` while the compilation is still in progress.
    pub(super) fn outcome(&self) -> Option<&Outcome> {
        self.0.outcome.get()
    }

    /// Blocks this thread until the program is compiled, or until `check_deadline`, which is called
    /// every `TICK`, returns an error.
    pub(super) fn wait(&self, check_deadline: impl Fn() -> Result<(), EvalError>) -> Outcome {
        let OutcomeCell { outcome, fill_lock, filled } = &*self.0;
        let mut fill_lock = fill_lock.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            if let Some(outcome) = outcome.get() {
                return outcome.clone();
            }
            check_deadline()?;
            fill_lock =
                filled.wait_timeout(fill_lock, TICK).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl Entries {
    /// Finds or adds the cell of a key, and counts a use. Returns the cell and whether it is new.
    fn touch(&mut self, key: Key) -> (Arc<OutcomeCell>, bool) {
        self.use_counter += 1;
        let mut is_new = false;
        let entry = self.by_key.entry(key).or_insert_with(|| {
            is_new = true;
            Entry { cell: Arc::default(), last_use: 0 }
        });
        entry.last_use = self.use_counter;
        (Arc::clone(&entry.cell), is_new)
    }

    /// Removes the least recently used entries until the cache is within its limits. Evaluations
    /// that still use a removed program keep it alive. A removed compilation that is in progress
    /// still delivers to its waiters, but the next caller starts a new one.
    fn evict(&mut self, max_bytes: u64) {
        let size = |entry: &Entry| match entry.cell.outcome.get() {
            Some(Ok(program)) => program.compiled_bytes(),
            _ => 0,
        };
        let mut bytes: u64 = self.by_key.values().map(size).sum();
        // The most recently used program stays, even if it alone exceeds `max_bytes`.
        while self.by_key.len() > MAX_CACHED_PROGRAMS
            || (bytes > max_bytes && self.by_key.len() > 1)
        {
            let Some(oldest) =
                self.by_key.iter().min_by_key(|(_, entry)| entry.last_use).map(|(key, _)| *key)
            else {
                break;
            };
            // A compilation may have finished since the sum was taken.
            bytes = bytes.saturating_sub(self.by_key.remove(&oldest).as_ref().map_or(0, size));
        }
    }
}

/// Whether compiling the program again would have the same outcome.
fn is_cacheable(outcome: &Outcome) -> bool {
    match outcome {
        Ok(_) => true,
        // An invalid program stays invalid, but the compiler process may start next time.
        Err(EvalError::Refused(refusal)) => !matches!(refusal, Refusal::WorkerUnavailable(_)),
        Err(EvalError::Limit(limit)) => {
            matches!(limit, LimitHit::CompileTime { .. } | LimitHit::CompileMemory { .. })
        }
        Err(_) => false,
    }
}
