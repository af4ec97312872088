//! How far the clocks of members are ahead, so that their answers do not pass for younger ones.
//!
//! A date in the future gives itself away, but only until that date has come. So before an age is
//! judged, the producer is asked for its time. Times are in microseconds since 1970.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::time::timeout;

use super::Node;
use super::task::spawn;
use crate::id::NodeId;
use crate::record::Record;

/// For how long a member is not asked again.
const READING_INTERVAL: Duration = Duration::from_mins(1);
/// How long a lookup waits for a member's time. A later response serves the next lookups.
const PATIENCE: Duration = Duration::from_millis(250);
/// Beyond so many, the members whose clocks were never ahead are forgotten.
const MAX_MEMBERS: usize = 4096;

/// What this node has seen since its start.
#[derive(Default)]
pub(super) struct PeerClocks(Mutex<BTreeMap<NodeId, PeerClock>>);

#[derive(Default)]
struct PeerClock {
    last: Option<Reading>,
    ahead: Option<Ahead>,
}

/// A request for a member's time, which may be under way.
#[derive(Clone)]
struct Reading {
    /// By the monotonic clock.
    asked_at: Duration,
    done: Shared<BoxFuture<'static, ()>>,
}

/// A clock that has been seen ahead.
#[derive(Clone, Copy)]
struct Ahead {
    by: u64,
    /// What it showed, less the monotonic time of that reading.
    origin: u64,
    /// The last date that it can have given, once it has been set right.
    until: Option<u64>,
}

impl Node {
    /// [`Record::made_at`] by this node's clock. A date that is still in the future stays so.
    pub(super) async fn date_by_own_clock(&self, record: &Record) -> u64 {
        if record.age(self.unix_micros()).is_none() {
            return record.made_at();
        }
        self.by_own_clock(record.producer, record.made_at()).await
    }

    /// When a member has signed a statement. One from the future would cover what is made now.
    pub(super) async fn time_of_statement(&self, signer: NodeId, date: u64) -> u64 {
        if date > self.unix_micros() { self.by_own_clock(signer, date).await } else { date }
    }

    async fn by_own_clock(&self, producer: NodeId, date: u64) -> u64 {
        // A simulated fleet has one clock.
        if producer == self.id() || crate::simulated::current().is_some() {
            return date;
        }
        let now = self.inner.clock.now().0;
        let Reading { asked_at, done } = self.inner.peer_clocks.reading(producer, now, || {
            let node = self.unguarded();
            let task = spawn(&self.runtime(), async move { node.read_clock(producer).await });
            task.map(drop).boxed()
        });
        if let Some(patience) = (asked_at + PATIENCE).checked_sub(now) {
            let _ = timeout(patience, done).await;
        }
        self.inner.peer_clocks.members().get(&producer).map_or(date, |clock| clock.correct(date))
    }

    async fn read_clock(&self, member: NodeId) {
        let summary = self.ask_summary(member).await;
        let mut members = self.inner.peer_clocks.members();
        if let Some(((summary, _), clock)) = summary.zip(members.get_mut(&member)) {
            let theirs = Duration::try_from_secs_f64(summary.now_ms / 1000.0).unwrap_or_default();
            clock.note(micros(theirs), self.unix_micros(), micros(self.inner.clock.now().0));
        }
    }
}

impl PeerClocks {
    /// The recent reading of a member's clock. Without one, `ask` begins it.
    fn reading(
        &self,
        member: NodeId,
        monotonic: Duration,
        ask: impl FnOnce() -> BoxFuture<'static, ()>,
    ) -> Reading {
        let mut members = self.members();
        if members.len() >= MAX_MEMBERS {
            members.retain(|_, clock| clock.ahead.is_some());
        }
        let last = &mut members.entry(member).or_default().last;
        last.take_if(|it| monotonic.saturating_sub(it.asked_at) >= READING_INTERVAL);
        last.get_or_insert_with(|| Reading { asked_at: monotonic, done: ask().shared() }).clone()
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<NodeId, PeerClock>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PeerClock {
    /// Takes a reading of the member's clock, and of this node's two clocks.
    fn note(&mut self, theirs: u64, ours: u64, monotonic: u64) {
        if Record::age_since(theirs, ours).is_none() {
            let by = (theirs - ours).max(self.ahead.map_or(0, |earlier| earlier.by));
            self.ahead = Some(Ahead { by, origin: theirs.saturating_sub(monotonic), until: None });
        } else if let Some(ahead) = &mut self.ahead {
            // Not `ours + by`, since it may be this node's clock that has been set right.
            ahead.until.get_or_insert(ahead.origin.saturating_add(monotonic));
        }
    }

    /// The earliest time at which the member can have given this date.
    fn correct(&self, date: u64) -> u64 {
        let ahead = self.ahead.filter(|ahead| ahead.until.is_none_or(|until| date <= until));
        date.saturating_sub(ahead.map_or(0, |ahead| ahead.by))
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000_000;

    #[test]
    fn a_date_is_moved_back_if_the_clock_may_have_been_ahead_when_it_was_given() {
        // In minutes: the member's clock, this node's and the monotonic one; a date and its time.
        for (readings, date, expected) in [
            (&[(100, 100, 0)][..], 90, 90),
            (&[(40, 100, 0)], 30, 30),
            (&[(160, 100, 0)], 90, 30),
            (&[(160, 100, 0), (120, 110, 10)], 90, 30),
            // The member's clock is set right.
            (&[(160, 100, 0), (110, 110, 10), (200, 200, 100)], 170, 110),
            (&[(160, 100, 0), (110, 110, 10), (200, 200, 100)], 171, 171),
            // This node's clock is.
            (&[(100, 0, 0), (110, 110, 10)], 111, 111),
        ] {
            let mut clock = PeerClock::default();
            for (theirs, ours, monotonic) in readings {
                clock.note(theirs * MINUTE, ours * MINUTE, monotonic * MINUTE);
            }
            assert_eq!(clock.correct(date * MINUTE), expected * MINUTE, "{readings:?} {date}");
        }
    }
}
