//! The thread that drives wasmtime's epoch interruption.
//!
//! It increments the epoch of an engine every [`TICK`], which makes each running program check its
//! deadline. While nobody holds an [`AwakeGuard`] the thread is parked, so that an idle node uses
//! no CPU time. It then only wakes every [`IDLE_TICK`], and exits once the engine is dropped.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use wasmtime::EngineWeak;

use super::limits::{IDLE_TICK, TICK};

/// A handle to the ticker thread of one engine.
pub(super) struct Ticker {
    thread: thread::Thread,
    /// The number of live [`AwakeGuard`]s.
    guard_count: Arc<AtomicUsize>,
}

/// Keeps a ticker awake until it is dropped.
pub(super) struct AwakeGuard(Arc<AtomicUsize>);

impl Ticker {
    /// Starts the thread. It calls `on_tick` after each increment of the epoch.
    pub(super) fn start(
        engine: EngineWeak,
        on_tick: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let guard_count = Arc::<AtomicUsize>::default();
        let guards = Arc::clone(&guard_count);
        let tick_loop = move || {
            while let Some(engine) = engine.upgrade() {
                engine.increment_epoch();
                drop(engine);
                on_tick();
                if guards.load(Ordering::SeqCst) == 0 {
                    thread::park_timeout(IDLE_TICK);
                } else {
                    thread::sleep(TICK);
                }
            }
        };
        let thread = thread::Builder::new().name("wasm-ticker".to_owned()).stack_size(64 << 10);
        Ok(Self { thread: thread.spawn(tick_loop)?.thread().clone(), guard_count })
    }

    pub(super) fn keep_awake(&self) -> AwakeGuard {
        if self.guard_count.fetch_add(1, Ordering::SeqCst) == 0 {
            // If the thread is only about to park, its `park_timeout` returns at once.
            self.thread.unpark();
        }
        AwakeGuard(Arc::clone(&self.guard_count))
    }
}

impl Drop for AwakeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
