//! The answers of peers that callers have got, and that the ledger does not have yet. A retraction
//! waits for them, since it selects among what is written.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Unwritten {
    writes: Mutex<Writes>,
    /// A `watch` would wake its receivers in a random order, which a simulation cannot repeat.
    ended: Notify,
}

#[derive(Default)]
struct Writes {
    begun: u64,
    open: BTreeSet<u64>,
}

/// Dropped when the write has ended, or was given up.
pub(super) struct Writing {
    all: Arc<Unwritten>,
    number: u64,
}

impl Unwritten {
    fn writes(&self) -> MutexGuard<'_, Writes> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(self: &Arc<Self>) -> Writing {
        let mut writes = self.writes();
        let number = writes.begun;
        writes.begun += 1;
        writes.open.insert(number);
        Writing { all: Arc::clone(self), number }
    }

    /// Waits only for the writes so far, since a busy node always has some.
    pub(super) async fn until_written(&self) {
        let begun = self.writes().begun;
        loop {
            let ended = self.ended.notified();
            if self.writes().open.range(..begun).next().is_none() {
                return;
            }
            ended.await;
        }
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        self.all.writes().open.remove(&self.number);
        self.all.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_later_write_holds_nobody_up() {
        let unwritten = Arc::<Unwritten>::default();
        let earlier = unwritten.begin();
        let mut waiting = Box::pin(unwritten.until_written());
        assert!(waiting.as_mut().now_or_never().is_none());
        let _later = unwritten.begin();
        drop(earlier);
        assert!(waiting.now_or_never().is_some());
    }
}
