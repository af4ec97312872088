//! [`Progress`] tells a long transfer from a stalled one.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// When an operation began or last moved bytes. Clones share that time.
#[derive(Clone)]
pub(super) struct Progress(Arc<Mutex<Instant>>);

impl Progress {
    pub(super) fn start() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// Records that bytes have moved.
    pub(super) fn advance(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    pub(super) fn idle_time(&self) -> Duration {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    /// Waits until no bytes have moved for this long.
    pub(super) async fn stalled(&self, timeout: Duration) {
        while self.idle_time() < timeout {
            tokio::time::sleep(timeout.saturating_sub(self.idle_time())).await;
        }
    }
}
