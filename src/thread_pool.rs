//! A bounded thread pool whose tasks may wait for each other. Evaluators run programs on it.
//!
//! A task needs one of a fixed number of permits to start. It can release its permit early, so that
//! a spare thread starts another task:
//! - while it waits for another task ([`ThreadPool::blocking`]), which otherwise might never start;
//! - when it has run for a long time ([`ThreadPool::release_permit`]), so that it does not hold up
//!   short tasks.
//!
//! A task that another task waits for is *nested*; all others are *top-level*. The most deeply
//! nested tasks start first, so that work in progress finishes before new work begins.
//!
//! Invariant: the numbers of queued, blocked and long-running tasks are bounded.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use crate::error::EvalError;

/// Tasks that may be queued at each depth of nesting: few enough to run within seconds.
pub const MAX_QUEUED_TASKS: usize = 1024;
/// Tasks that may be blocked at one time. Each keeps a thread, and a wasm program also its memory.
pub const MAX_BLOCKED_TASKS: usize = 48;
/// Tasks that may keep running after [`ThreadPool::release_permit`].
const MAX_LONG_RUNNING_TASKS: usize = 16;
/// With this many blocked tasks, top-level tasks are throttled: they might block too, and use up
/// [`MAX_BLOCKED_TASKS`] before the work in progress can finish.
const THROTTLE_THRESHOLD: usize = MAX_BLOCKED_TASKS / 2;
/// How long an idle thread waits for a nested task before it starts a throttled one. Waiting
/// forever could deadlock: a blocked task may depend on one that was queued as top-level.
const THROTTLE_DELAY: Duration = Duration::from_millis(20);
/// A spare thread that is no longer needed exits after being idle for this long.
const SPARE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Stack of each thread: compilers and validators recurse.
const STACK_BYTES: usize = 16 * 1024 * 1024;

type Task = Box<dyn FnOnce() + Send>;

thread_local! {
    /// The address of the `Shared` of the pool to which this thread belongs, or 0.
    static CURRENT_POOL: Cell<usize> = const { Cell::new(0) };
    /// Whether the task of this thread has called [`ThreadPool::release_permit`] successfully.
    static IS_LONG_RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// A handle to a pool of threads. Clones share the pool.
#[derive(Debug, Clone)]
pub struct ThreadPool(Arc<CloseOnDrop>);

/// Ends the threads when the last clone of the pool is dropped.
#[derive(Debug)]
struct CloseOnDrop(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    name: String,
    permits: usize,
    state: Mutex<State>,
    /// Notified when a thread may have something to do.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Queued tasks by depth of nesting, which is 0 for top-level ones. Empty queues are removed.
    queues: BTreeMap<usize, VecDeque<Task>>,
    /// Tasks that hold a permit. Can exceed the number of permits after blocked tasks resume.
    running: usize,
    /// Tasks that keep running after `release_permit`.
    long_running: usize,
    /// Tasks that wait for another one.
    blocked: usize,
    /// Threads that have not ended.
    live_threads: usize,
    /// Threads that were ever started. This numbers their names.
    threads_started: usize,
    /// Whether the pool was dropped. Its threads end when the queues are empty.
    closed: bool,
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let queued: usize = self.queues.values().map(VecDeque::len).sum();
        f.debug_struct("State")
            .field("queued", &queued)
            .field("running", &self.running)
            .field("blocked", &self.blocked)
            .finish_non_exhaustive()
    }
}

impl ThreadPool {
    /// Starts a pool with `threads` threads and as many permits (at least one). The names of its
    /// threads begin with `name`.
    pub fn start(name: &str, threads: usize) -> std::io::Result<Self> {
        let threads = threads.max(1);
        let shared = Arc::new(Shared {
            name: name.to_owned(),
            permits: threads,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let pool = Self(Arc::new(CloseOnDrop(Arc::clone(&shared))));
        let mut state = shared.state();
        for _ in 0..threads {
            shared.add_thread(&mut state)?;
        }
        drop(state);
        Ok(pool)
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.0.0
    }

    /// Queues a task, unless the queue is full. The task must not panic.
    pub fn spawn(&self, task: impl FnOnce() + Send + 'static) -> Result<(), EvalError> {
        self.spawn_nested(0, task)
    }

    /// Queues a task that another task will wait for, unless the queue is full. `depth` is 1 if a
    /// top-level task waits for it, 2 if a task of depth 1 does, and so on.
    pub fn spawn_nested(
        &self,
        depth: usize,
        task: impl FnOnce() + Send + 'static,
    ) -> Result<(), EvalError> {
        let mut state = self.shared().state();
        let queue = state.queues.entry(depth).or_default();
        if queue.len() >= MAX_QUEUED_TASKS {
            return Err(EvalError::Busy {
                what: "compute queue".to_owned(),
                bound: MAX_QUEUED_TASKS as u64,
            });
        }
        queue.push_back(Box::new(task));
        drop(state);
        self.shared().changed.notify_one();
        Ok(())
    }

    /// Calls `wait`, which may block on another task, and releases the current task's permit
    /// meanwhile. Afterwards the task resumes at once, even if all permits are in use.
    ///
    /// Fails without calling `wait` if too many tasks are blocked or no spare thread can start.
    pub fn blocking<R>(&self, wait: impl FnOnce() -> R) -> Result<R, EvalError> {
        let shared = self.shared();
        if CURRENT_POOL.get() != shared.address() {
            // This thread is not part of the pool, so no spare one is needed.
            return Ok(wait());
        }
        let mut state = shared.state();
        if state.blocked >= MAX_BLOCKED_TASKS {
            let what = "evaluations that wait for other evaluations".to_owned();
            return Err(EvalError::Busy { what, bound: MAX_BLOCKED_TASKS as u64 });
        }
        // `+ 1` for this task, which is not counted as blocked yet.
        if state.live_threads < shared.threads_needed(&state) + 1
            && let Err(error) = shared.add_thread(&mut state)
        {
            return Err(EvalError::Failed(format!("no spare thread: {error}")));
        }
        state.blocked += 1;
        *state.counter_of_current_task() -= 1;
        drop(state);
        shared.changed.notify_one();
        let _blocked = BlockedGuard(shared);
        Ok(wait())
    }

    /// Lets the current task, which has run for a long time, finish without its permit. Does
    /// nothing outside of the pool, or if too many tasks already run without one.
    pub fn release_permit(&self) {
        let shared = self.shared();
        let mut state = shared.state();
        if CURRENT_POOL.get() != shared.address()
            || IS_LONG_RUNNING.get()
            || state.long_running >= MAX_LONG_RUNNING_TASKS
        {
            return;
        }
        // Releasing the permit helps only if there is a thread to use it.
        if state.live_threads > shared.threads_needed(&state)
            || shared.add_thread(&mut state).is_ok()
        {
            state.running -= 1;
            state.long_running += 1;
            IS_LONG_RUNNING.set(true);
            drop(state);
            shared.changed.notify_one();
        }
    }
}

/// Counts the task as running again, also if `wait` panics.
struct BlockedGuard<'a>(&'a Shared);

impl Drop for BlockedGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.blocked -= 1;
        *state.counter_of_current_task() += 1;
        drop(state);
        // Now there is one thread too many. Wake an idle one, so that its idle timeout starts.
        self.0.changed.notify_one();
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.state().closed = true;
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        // No change panics half-way, so a poisoned lock still guards a consistent state.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn address(&self) -> usize {
        std::ptr::from_ref(self) as usize
    }

    /// How many threads are needed: one for each permit, and for each task without one.
    fn threads_needed(&self, state: &State) -> usize {
        self.permits + state.blocked + state.long_running
    }

    fn add_thread(self: &Arc<Self>, state: &mut State) -> std::io::Result<()> {
        let this = Arc::clone(self);
        let work = move || {
            CURRENT_POOL.set(this.address());
            while let Some(task) = this.next_task() {
                let _running = RunningGuard(&this);
                task();
            }
        };
        let name = format!("{}-{}", self.name, state.threads_started);
        thread::Builder::new().name(name).stack_size(STACK_BYTES).spawn(work)?;
        state.threads_started += 1;
        state.live_threads += 1;
        Ok(())
    }

    /// Waits for the next task and counts it as running. `None` ends the thread.
    fn next_task(&self) -> Option<Task> {
        let mut state = self.state();
        // An upper estimate: a timed wait counts in full even if a notification ends it early.
        let mut waited = Duration::ZERO;
        loop {
            let allow_top_level = state.blocked < THROTTLE_THRESHOLD || waited >= THROTTLE_DELAY;
            if state.running < self.permits
                && let Some(task) = state.pop_deepest(allow_top_level)
            {
                state.running += 1;
                return Some(task);
            }
            let is_surplus = state.live_threads > self.threads_needed(&state);
            if (state.closed && state.queues.is_empty())
                || (is_surplus && waited >= SPARE_IDLE_TIMEOUT)
            {
                state.live_threads -= 1;
                if state.closed {
                    self.changed.notify_all();
                }
                return None;
            }
            let is_throttled = state.blocked >= THROTTLE_THRESHOLD && !state.queues.is_empty();
            state = if is_throttled || is_surplus {
                waited += THROTTLE_DELAY;
                self.changed
                    .wait_timeout(state, THROTTLE_DELAY)
                    .unwrap_or_else(PoisonError::into_inner)
                    .0
            } else {
                self.changed.wait(state).unwrap_or_else(PoisonError::into_inner)
            };
        }
    }
}

/// Counts a running task until it is dropped.
struct RunningGuard<'a>(&'a Shared);

impl Drop for RunningGuard<'_> {
    fn drop(&mut self) {
        *self.0.state().counter_of_current_task() -= 1;
        IS_LONG_RUNNING.set(false);
        self.0.changed.notify_one();
    }
}

impl State {
    /// The count that the task of this thread belongs to while it is not blocked.
    fn counter_of_current_task(&mut self) -> &mut usize {
        if IS_LONG_RUNNING.get() { &mut self.long_running } else { &mut self.running }
    }

    /// Takes the oldest of the most deeply nested tasks. Without `allow_top_level`, takes nested
    /// ones only.
    fn pop_deepest(&mut self, allow_top_level: bool) -> Option<Task> {
        let mut deepest =
            self.queues.last_entry().filter(|entry| allow_top_level || *entry.key() > 0)?;
        let task = deepest.get_mut().pop_front();
        if deepest.get().is_empty() {
            deepest.remove();
        }
        task
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn one_thread_suffices_for_a_chain_of_tasks_that_wait_for_each_other() {
        fn chain(pool: &ThreadPool, left: usize) -> usize {
            if left == 0 {
                return 0;
            }
            let (done, result) = sync_channel(1);
            let again = pool.clone();
            pool.spawn_nested(64 - left, move || done.send(chain(&again, left - 1)).unwrap())
                .unwrap();
            pool.blocking(|| result.recv().unwrap()).unwrap() + 1
        }
        let pool = ThreadPool::start("test", 1).unwrap();
        assert_eq!(chain(&pool, MAX_BLOCKED_TASKS), MAX_BLOCKED_TASKS);
        let state = pool.shared().state();
        assert_eq!((state.blocked, state.queues.len()), (0, 0));
        assert!(state.live_threads <= 1 + MAX_BLOCKED_TASKS, "{}", state.live_threads);
    }

    #[test]
    fn a_task_that_takes_long_lets_others_run() {
        let pool = ThreadPool::start("test", 1).unwrap();
        let mut release = Vec::new();
        for _ in 0..MAX_LONG_RUNNING_TASKS {
            let (go_on, waits) = sync_channel::<()>(0);
            let (again, (done, ended)) = (pool.clone(), sync_channel(1));
            let long_running = move || {
                again.release_permit();
                again.release_permit();
                done.send(()).unwrap();
                again.blocking(|| waits.recv()).unwrap().unwrap();
            };
            pool.spawn(long_running).unwrap();
            ended.recv().unwrap();
            release.push(go_on);
        }
        let (done, ended) = sync_channel(1);
        pool.spawn(move || done.send(()).unwrap()).unwrap();
        ended.recv().unwrap();
        for go_on in release {
            go_on.send(()).unwrap();
        }
        let unfinished = || {
            let state = pool.shared().state();
            state.long_running + state.running + state.blocked
        };
        while unfinished() > 0 {
            thread::yield_now();
        }
    }

    #[test]
    fn a_task_beyond_the_bound_of_blocked_tasks_is_refused() {
        let pool = ThreadPool::start("test", 1).unwrap();
        let (refused, refusals) = sync_channel(1);
        let (release, released) = sync_channel::<()>(MAX_BLOCKED_TASKS);
        let released = Arc::new(Mutex::new(released));
        for _ in 0..=MAX_BLOCKED_TASKS {
            let (again, refused, released) = (pool.clone(), refused.clone(), Arc::clone(&released));
            let wait = move || {
                drop(
                    again.blocking(|| released.lock().unwrap().recv()).map_err(|e| refused.send(e)),
                )
            };
            pool.spawn(wait).unwrap();
        }
        let busy = refusals.recv().unwrap();
        assert!(
            matches!(busy, EvalError::Busy { bound, .. } if bound == MAX_BLOCKED_TASKS as u64),
            "{busy:?}"
        );
        for _ in 0..MAX_BLOCKED_TASKS {
            release.send(()).unwrap();
        }
        let (done, ended) = sync_channel(1);
        pool.spawn(move || done.send(()).unwrap()).unwrap();
        ended.recv().unwrap();
    }

    #[test]
    fn nested_tasks_run_first_and_a_full_queue_refuses_tasks() {
        let pool = ThreadPool::start("test", 1).unwrap();
        let (release, released) = sync_channel::<()>(0);
        pool.spawn(move || released.recv().unwrap()).unwrap();
        while pool.shared().state().running == 0 {
            thread::yield_now();
        }
        let (order, seen) = sync_channel(4);
        for depth in [0, 2, 1, 2] {
            let order = order.clone();
            pool.spawn_nested(depth, move || order.send(depth).unwrap()).unwrap();
        }
        for _ in 1..MAX_QUEUED_TASKS {
            pool.spawn(|| ()).unwrap();
        }
        assert!(matches!(pool.spawn(|| ()), Err(EvalError::Busy { .. })));
        release.send(()).unwrap();
        drop(order);
        assert_eq!(seen.iter().collect::<Vec<_>>(), [2, 2, 1, 0]);
    }

    #[test]
    fn all_tasks_run_before_the_threads_end() {
        let pool = ThreadPool::start("test", 2).unwrap();
        let shared = Arc::clone(pool.shared());
        let (done, ended) = sync_channel(10);
        for _ in 0..10 {
            let done = done.clone();
            pool.spawn(move || done.send(()).unwrap()).unwrap();
        }
        drop((pool, done));
        assert_eq!(ended.iter().count(), 10);
        while shared.state().live_threads > 0 {
            thread::yield_now();
        }
    }
}
