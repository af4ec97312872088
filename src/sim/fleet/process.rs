//! A simulated process: a tokio runtime whose clock only the simulator moves. Dropping it drops all
//! its tasks, also those that the user's code has spawned.
//!
//! Tokio does not tell when its next timer is due. So a process is run from time to time to see
//! whether one has fired, and the longer it has been idle, the less often. A timer was set when the
//! process last ran or earlier, so it is late by a small share of its duration at most.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{self, Poll, Wake, Waker};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt, StreamExt};
use tokio::runtime::{Builder, Handle, Runtime, RuntimeMetrics};

use super::trace::Context;
use crate::simulated::wakes::Wakes;
use crate::simulated::{self, ClockWatchers, Process as _};

pub(super) struct Process<'a> {
    context: Arc<Context>,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    handle: Handle,
    metrics: RuntimeMetrics,
    /// The tasks that need not be `Send`: agents, or the body of the test.
    tasks: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    woken: Arc<Flag>,
    /// Sets `woken`.
    waker: Waker,
    marker: Arc<Marker>,
    wakes: Arc<Wakes>,
    /// The time on the runtime's clock.
    clock: Duration,
    /// The tick up to which its timers have fired.
    fired_at: Option<Duration>,
    active_at: Duration,
    /// The second in which its [`ClockWatchers`] were last called.
    watched_in: u64,
    /// When to look for timers. `None` without tasks.
    check_at: Option<Duration>,
    /// How many more polls may happen before `check_at`.
    polls_left: u32,
    /// For how many ticks in a row it has used all its polls.
    busy_ticks: u32,
}

/// Set when one of [`Process::tasks`] is woken.
#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A task that only notes that it was polled; see [`Process::run_until_idle`].
#[derive(Default)]
struct Marker {
    waker: AtomicWaker,
    is_queued: AtomicBool,
}

impl Marker {
    fn spawn(runtime: &Runtime) -> Arc<Self> {
        let marker = Arc::<Self>::default();
        let shared = Arc::clone(&marker);
        runtime.spawn(poll_fn(move |context| {
            shared.waker.register(context.waker());
            shared.is_queued.store(false, Ordering::Relaxed);
            Poll::<()>::Pending
        }));
        marker
    }

    /// Puts it behind all tasks that are ready.
    fn queue(&self) {
        self.is_queued.store(true, Ordering::Relaxed);
        self.waker.wake();
    }

    fn is_queued(&self) -> bool {
        self.is_queued.load(Ordering::Relaxed)
    }
}

impl<'a> Process<'a> {
    pub(super) fn new(context: Context) -> Self {
        // The intervals are explained at `run_until_idle`.
        let mut builder = Builder::new_current_thread();
        builder.enable_time().start_paused(true).event_interval(1).global_queue_interval(1);
        let runtime = builder.build().expect("a runtime without I/O needs nothing of the system");
        let woken = Arc::<Flag>::default();
        Self {
            active_at: context.trace.now(),
            wakes: context.statics.get(),
            context: Arc::new(context),
            handle: runtime.handle().clone(),
            metrics: runtime.metrics(),
            marker: Marker::spawn(&runtime),
            runtime: Some(runtime),
            tasks: FuturesUnordered::new(),
            waker: Waker::from(Arc::clone(&woken)),
            woken,
            fired_at: None,
            clock: Duration::ZERO,
            watched_in: 0,
            check_at: None,
            polls_left: POLLS_PER_TICK,
            busy_ticks: 0,
        }
    }

    pub(super) fn spawn(&mut self, task: LocalBoxFuture<'a, ()>) {
        self.tasks.push(task);
        self.woken.0.store(true, Ordering::Relaxed);
    }

    /// Whether all that was given to [`Self::spawn`] has ended.
    pub(super) fn is_done(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Calls a function as part of this process.
    pub(super) fn enter<T>(&mut self, function: impl FnOnce() -> T) -> T {
        let _process = simulated::enter(self.context.clone());
        let _runtime = self.handle.enter();
        advance(&mut self.clock, self.context.trace.now());
        function()
    }

    pub(super) fn check_at(&self) -> Option<Duration> {
        self.check_at
    }

    /// Whether [`Self::run`] should be called now.
    pub(super) fn is_due(&self) -> bool {
        let is_woken =
            self.woken.0.load(Ordering::Relaxed) || self.metrics.global_queue_depth() > 0;
        (is_woken && self.polls_left > 0)
            || self.check_at.is_some_and(|at| at <= self.context.trace.now())
    }

    /// Runs all tasks that are ready, and those whose timers are due. Returns whether any ran.
    pub(super) fn run(&mut self) -> bool {
        let now = self.context.trace.now();
        if self.check_at.is_none_or(|at| at <= now) {
            self.busy_ticks = if self.polls_left == 0 { self.busy_ticks + 1 } else { 0 };
            self.polls_left = POLLS_PER_TICK;
        }
        if self.busy_ticks > MAX_BUSY_TICKS {
            let message = "a task is always ready and never waits for time to pass".to_owned();
            self.context.fail(BUSY, message);
        }
        if now.as_secs() > self.watched_in {
            self.watched_in = now.as_secs();
            self.context.statics().get::<ClockWatchers>().tell(self.context.unix_micros());
        }
        let has_run = self.run_until_idle(now);
        if has_run {
            self.active_at = now;
        }
        let slack = (now.saturating_sub(self.active_at) / SLACK_DIVISOR).min(MAX_SLACK);
        // The marker is always alive.
        let has_tasks = !self.tasks.is_empty() || self.metrics.num_alive_tasks() > 1;
        // No timer is due before the next tick.
        let next = whole_ticks(now + TICK + slack);
        self.check_at = (has_tasks || self.polls_left == 0).then_some(next);
        has_run
    }

    /// Whether no spawned task is ready, and a timer can wake none without [`Wakes`] noticing.
    fn sees_all_wakes(&self) -> bool {
        self.busy_ticks == 0
            && self.metrics.global_queue_depth() == 0
            && self.metrics.num_alive_tasks() == self.wakes.watched_tasks() + 1
    }

    /// Returns whether any task ran.
    ///
    /// The runtime polls the future of `block_on`, then one task, and then its timers. The task is
    /// the oldest that is ready. So if the marker runs in the turn after it was queued, nothing
    /// else is ready. The future is always ready, so the runtime never moves its clock by itself.
    fn run_until_idle(&mut self, now: Duration) -> bool {
        let sees_all_wakes = self.sees_all_wakes();
        self.wakes.clear();
        let Self { runtime: Some(runtime), tasks, woken, waker, marker, polls_left, clock, .. } =
            self
        else {
            return false;
        };
        let _process = simulated::enter(self.context.clone());
        let mut has_run = self.metrics.global_queue_depth() > 0;
        let tick = whole_ticks(now);
        let mut has_fired_timers = self.fired_at.replace(tick) == Some(tick);
        // Whether nothing has run since the marker was queued.
        let mut is_idle = false;
        runtime.block_on(poll_fn(|context| {
            advance(clock, now);
            if *polls_left == 0 {
                return Poll::Ready(());
            }
            *polls_left -= 1;
            let is_woken = woken.0.load(Ordering::Relaxed);
            if is_woken {
                woken.0.store(false, Ordering::Relaxed);
                let context = &mut task::Context::from_waker(waker);
                while tasks.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            }
            has_run |= is_woken;
            if !has_fired_timers {
                has_fired_timers = true;
            } else if sees_all_wakes && !has_run && !self.wakes.has_any() {
                return Poll::Ready(());
            } else if marker.is_queued() {
                is_idle = false;
                has_run = true;
            } else if is_idle && !is_woken {
                return Poll::Ready(());
            } else {
                is_idle = !is_woken;
                marker.queue();
            }
            context.waker().wake_by_ref();
            Poll::Pending
        }));
        has_run
    }
}

impl Drop for Process<'_> {
    fn drop(&mut self) {
        let (tasks, runtime) = (std::mem::take(&mut self.tasks), self.runtime.take());
        self.enter(|| {
            drop(tasks);
            // A plain drop would wait for threads that the user's code has started.
            runtime.map(Runtime::shutdown_background)
        });
    }
}

/// Moves the clock of the current runtime, which shows `clock`.
fn advance(clock: &mut Duration, now: Duration) {
    if now > *clock {
        // The first poll does that.
        tokio::time::advance(now.saturating_sub(*clock)).now_or_never();
        *clock = now;
    }
}

/// Rounds down to the resolution of tokio's timers.
pub(super) fn whole_ticks(time: Duration) -> Duration {
    time.saturating_sub(Duration::from_nanos((time.subsec_nanos() % TICK.subsec_nanos()).into()))
}

pub(super) const TICK: Duration = Duration::from_millis(1);
/// The cause of the failure when a task never waits.
pub(super) const BUSY: &str = "busy";
/// A timer is late by its duration divided by this, at most.
const SLACK_DIVISOR: u32 = 20;
const MAX_SLACK: Duration = Duration::from_secs(1);
/// Time passes after this many polls, so that a task may spin until another one has done its part.
const POLLS_PER_TICK: u32 = 500;
const MAX_BUSY_TICKS: u32 = 1000;

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::{node, sim};

    #[test]
    fn a_timer_fires_at_the_same_time_whoever_has_spawned_its_task() {
        async fn nap(millis: u64) -> u128 {
            let began = Instant::now();
            sleep(Duration::from_millis(millis)).await;
            began.elapsed().as_millis()
        }
        sim::fleet(1).seeds(1).run(async |_| {
            // From here on, each nap begins at a tick.
            nap(1).await;
            let _watched = node::spawn(&Handle::current(), std::future::pending::<()>());
            for millis in [1, 19, 100, 3000] {
                let took = nap(millis).await;
                assert!(took <= u128::from(millis + millis / 20), "{took} for {millis}");
                assert_eq!(node::spawn(&Handle::current(), nap(millis)).await.unwrap(), took);
                assert_eq!(Handle::current().spawn(nap(millis)).await.unwrap(), took);
            }
        });
    }
}
