//! Test support: runs threaded code under many reproducible thread schedules, using `shuttle`.
//!
//! A file under test imports its locks, channels and threads from its parent module (`super::sync`,
//! `super::thread`). The test includes that file a second time, under a parent that exports
//! shuttle's versions, so it tests the very code that ships.
//!
//! By default a test runs a few hundred schedules. For more:
//!
//! `INTERLEAVINGS=100000 cargo test --release --lib interleavings`
//!
//! A failing schedule is printed. To replay it:
//!
//! `INTERLEAVING=<schedule> cargo test --lib NAME_OF_THE_TEST`

use shuttle::scheduler::{PctScheduler, RandomScheduler, ReplayScheduler};
use shuttle::{Config, Runner};

/// Schedules to run with each of the two schedulers.
const DEFAULT_ITERATIONS: usize = 150;
/// Stack of a thread: hashing and signatures need more than shuttle's own default.
const STACK_BYTES: usize = 512 * 1024;
/// The PCT scheduler looks for bugs that need up to this many ordering constraints between threads
/// (probabilistic concurrency testing, Burckhardt et al. 2010).
const PCT_DEPTH: usize = 3;
const SEED: u64 = 0x5EED;

/// Runs a test under many schedules. Half of them pick a random thread at every step, and half of
/// them preempt threads at only a few points (PCT).
pub(crate) fn explore(test: impl Fn() + Send + Sync + 'static) {
    let config = || {
        let mut config = Config::new();
        config.stack_size = STACK_BYTES;
        config
    };
    if let Ok(schedule) = std::env::var("INTERLEAVING") {
        Runner::new(ReplayScheduler::new_from_encoded(&schedule), config()).run(test);
        return;
    }
    let iterations = std::env::var("INTERLEAVINGS")
        .ok()
        .and_then(|iterations| iterations.parse().ok())
        .unwrap_or(DEFAULT_ITERATIONS);
    let test = std::sync::Arc::new(test);
    let same_test = test.clone();
    Runner::new(RandomScheduler::new_from_seed(SEED, iterations), config()).run(move || test());
    Runner::new(PctScheduler::new_from_seed(SEED, PCT_DEPTH, iterations), config())
        .run(move || same_test());
}

/// Shuttle's channels, with a `recv_timeout` that can time out. Shuttle's own never does.
pub(crate) mod mpsc {
    use std::time::Duration;

    use shuttle::rand::Rng;
    pub(crate) use shuttle::sync::mpsc::{
        RecvTimeoutError, SyncSender, TryRecvError, TrySendError,
    };

    pub(crate) struct Receiver<T>(shuttle::sync::mpsc::Receiver<T>);

    pub(crate) fn sync_channel<T>(bound: usize) -> (SyncSender<T>, Receiver<T>) {
        let (sender, receiver) = shuttle::sync::mpsc::sync_channel(bound);
        (sender, Receiver(receiver))
    }

    impl<T> Receiver<T> {
        pub(crate) fn recv(&self) -> Result<T, shuttle::sync::mpsc::RecvError> {
            self.0.recv()
        }

        pub(crate) fn try_iter(&self) -> impl Iterator<Item = T> {
            self.0.try_iter()
        }

        /// Shuttle has no clock, so a coin toss decides whether the timeout expires at once or
        /// never.
        pub(crate) fn recv_timeout(&self, _: Duration) -> Result<T, RecvTimeoutError> {
            if shuttle::rand::thread_rng().gen_bool(0.5) {
                return self.0.recv().map_err(|_| RecvTimeoutError::Disconnected);
            }
            self.0.try_recv().map_err(|error| match error {
                TryRecvError::Empty => RecvTimeoutError::Timeout,
                TryRecvError::Disconnected => RecvTimeoutError::Disconnected,
            })
        }
    }

    impl<T> IntoIterator for Receiver<T> {
        type Item = T;
        type IntoIter = shuttle::sync::mpsc::IntoIter<T>;

        fn into_iter(self) -> Self::IntoIter {
            self.0.into_iter()
        }
    }
}
