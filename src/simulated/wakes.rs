//! Tells the simulator whether any of the tasks that this crate has spawned was woken.
//!
//! Most of its looks at a process find that no timer has fired. tokio shows that only after another
//! turn of its scheduler, which is needless if the process has no other tasks.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Those of one process.
#[derive(Default)]
pub(crate) struct Wakes {
    has_any: AtomicBool,
    /// Each watched task holds a copy.
    token: Arc<()>,
}

impl Wakes {
    pub(crate) fn watched_tasks(&self) -> usize {
        Arc::strong_count(&self.token) - 1
    }

    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub(crate) fn clear(&self) {
        self.has_any.store(false, Ordering::Relaxed);
    }
}

struct Relay {
    wakes: Arc<Wakes>,
    task: Waker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wakes.has_any.store(true, Ordering::Relaxed);
        self.task.wake_by_ref();
    }
}

/// This must be the whole of a task, so that its waker never changes. It belongs to the process
/// that polls it, which need not be the one that has spawned it.
pub(crate) async fn watched<F: Future + Unpin>(mut future: F) -> F::Output {
    let Some(wakes) = super::current().map(|it| it.statics().get::<Wakes>()) else {
        return future.await;
    };
    let _token = Arc::clone(&wakes.token);
    let task = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let relay = Waker::from(Arc::new(Relay { wakes, task }));
    poll_fn(|_| std::pin::Pin::new(&mut future).poll(&mut Context::from_waker(&relay))).await
}
