//! The answers of peers that callers have got, and that the ledger does not have yet. A retraction
//! waits for them, since it selects among what is written.

use std::collections::BTreeSet;

use tokio::sync::watch;

#[derive(Default)]
pub(super) struct Unwritten(watch::Sender<Writes>);

#[derive(Default)]
struct Writes {
    begun: u64,
    open: BTreeSet<u64>,
}

/// Dropped when the write has ended, or was given up.
pub(super) struct Writing {
    writes: watch::Sender<Writes>,
    number: u64,
}

impl Unwritten {
    pub(super) fn begin(&self) -> Writing {
        let mut number = 0;
        self.0.send_modify(|writes| {
            number = writes.begun;
            writes.begun += 1;
            writes.open.insert(number);
        });
        Writing { writes: self.0.clone(), number }
    }

    /// Waits only for the writes so far, since a busy node always has some.
    pub(super) async fn until_written(&self) {
        let (mut writes, begun) = (self.0.subscribe(), self.0.borrow().begun);
        drop(writes.wait_for(|it| it.open.range(..begun).next().is_none()).await);
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        self.writes.send_if_modified(|writes| writes.open.remove(&self.number));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_later_write_holds_nobody_up() {
        let unwritten = Unwritten::default();
        let earlier = unwritten.begin();
        let mut waiting = Box::pin(unwritten.until_written());
        assert!(waiting.as_mut().now_or_never().is_none());
        let _later = unwritten.begin();
        drop(earlier);
        assert!(waiting.now_or_never().is_some());
    }
}
