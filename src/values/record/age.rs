//! How old a record is. Times are in microseconds since 1970.
//!
//! `Record::observed_at` orders the answers and retractions of a question. So a node *postdates* a
//! new record that would not be the latest by its own clock, because another clock was ahead. Such
//! a record also has the real time, from which its age counts.
//!
//! For a run that has stood still, the real time is when it would have ended otherwise.
//!
//! The encoding of records cannot grow, so that time is in `fuel`, which no release interprets.
//!
//! A run's start is its end less its duration, and a record ends when the node dates it. So on its
//! way to the node, a tool's reply has its start in `fuel`. Otherwise each delay would move that.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes ask for ages"))]

use std::time::Duration;

use super::Record;
use crate::reply::{Facts, Reply};
use crate::request::Terms;

/// By how much the clocks of members may differ, as in `evalmesh doctor`.
const MAX_CLOCK_DIFFERENCE: u64 = 30_000_000;
/// A record that is moved by less does not count as postdated.
const MIN_POSTDATING: u64 = 100_000;
/// A time in 2001. Smaller numbers in `fuel` are the steps that release da30a29 counted.
const EARLIEST_TIME: u64 = 1_000_000_000_000_000;
/// Marks the time in `fuel` as a start. Read as an end, it is later than any date, and is ignored.
const IS_START: u64 = 1 << 62;

impl Record {
    /// How old the record is at `now`. `None` if its time is not believable: it is in the future by
    /// more than clocks may differ, so the record may have any age.
    pub(crate) fn age(&self, now: u64) -> Option<Duration> {
        Self::age_since(self.made_at(), now)
    }

    /// The same for a record of which only [`Self::made_at`] is known.
    pub(crate) fn age_since(made_at: u64, now: u64) -> Option<Duration> {
        let is_believable = made_at <= now.saturating_add(MAX_CLOCK_DIFFERENCE);
        is_believable.then(|| Duration::from_micros(now.saturating_sub(made_at)))
    }

    /// What the producer's clock showed when it made the record, less the pauses of its run.
    pub(crate) fn made_at(&self) -> u64 {
        real_time(self.fuel, self.observed_at)
    }

    /// Whether it is postdated, or its run has stood still.
    pub(crate) fn has_real_time(&self) -> bool {
        self.fuel.is_some_and(|fuel| (EARLIEST_TIME..IS_START).contains(&fuel))
    }

    /// `fuel`, unless it is a time.
    pub(crate) fn counted_fuel(&self) -> Option<u64> {
        self.fuel.filter(|fuel| *fuel < EARLIEST_TIME)
    }
}

impl Reply {
    /// Adds [`Record::made_at`] if the caller wants that. Such a reply must not be recorded again.
    pub(crate) fn for_caller(mut self, terms: Terms, made_at: u64) -> Self {
        if terms.wants_date {
            self.facts.fuel = Some(made_at);
        }
        self
    }
}

impl Facts {
    /// [`Record::made_at`], if they have it.
    pub(crate) fn date(&self) -> Option<u64> {
        self.fuel.filter(|time| (EARLIEST_TIME..IS_START).contains(time))
    }

    /// Those of a run that has begun at this time, and has not been dated yet.
    pub(crate) fn of_run(began_at: u64, duration: Duration) -> Self {
        Self { duration, fuel: Some(IS_START | began_at), ..Self::default() }
    }

    /// Lets a run whose start is noted last until `now`.
    pub(crate) fn end_at(&mut self, now: u64) {
        if self.fuel.is_some_and(|fuel| fuel >= IS_START) {
            self.duration = self.duration.max(Duration::from_micros(now - self.began_at(now)));
            self.fuel = None;
        }
    }

    /// [`Record::made_at`] for the record of these facts.
    pub(crate) fn made_at(&self, observed_at: u64) -> u64 {
        real_time(self.fuel, observed_at)
    }

    /// Keeps the real time `now` for the record of these facts, if that is dated later.
    pub(crate) fn note_postdating(&mut self, now: u64, observed_at: u64) {
        if observed_at.saturating_sub(now) >= MIN_POSTDATING {
            self.fuel = Some(self.made_at(now).max(EARLIEST_TIME));
        }
    }

    /// [`Record::began_at`] for a run that ends `now`.
    pub(crate) fn began_at(&self, now: u64) -> u64 {
        start(self.fuel, now, self.duration)
    }

    /// Takes the time for which a run has stood still off its end, which is `now`.
    pub(crate) fn note_pause(&mut self, now: u64, paused: Duration) {
        if micros(paused.min(self.duration)) < MIN_POSTDATING {
            return;
        }
        self.end_at(now);
        self.note_postdating(now.saturating_sub(micros(paused.min(self.duration))), now);
        self.duration =
            self.duration.saturating_sub(Duration::from_micros(now - self.made_at(now)));
    }
}

/// When a run began. Nodes of 0.1.0 leave a marked start in its record.
pub(super) fn start(fuel: Option<u64>, observed_at: u64, duration: Duration) -> u64 {
    let latest = real_time(fuel, observed_at).saturating_sub(micros(duration));
    fuel.and_then(|fuel| fuel.checked_sub(IS_START)).map_or(latest, |start| start.min(latest))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn real_time(fuel: Option<u64>, observed_at: u64) -> u64 {
    fuel.filter(|time| *time >= EARLIEST_TIME).map_or(observed_at, |time| time.min(observed_at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::record;

    const NOW: u64 = 2 * EARLIEST_TIME;
    const SECOND: u64 = 1_000_000;

    #[test]
    fn an_age_counts_from_the_producers_clock_unless_that_is_ahead() {
        let next_hour = NOW + 3600 * SECOND;
        for (clock, observed_at, seconds) in [
            (NOW - 5 * SECOND, NOW - 5 * SECOND, Some(5)),
            (NOW + 30 * SECOND, NOW + 30 * SECOND, Some(0)),
            (next_hour, next_hour, None),
            (NOW - 5 * SECOND, next_hour, Some(5)),
            (0, NOW, Some(EARLIEST_TIME / SECOND)),
        ] {
            let mut facts = Facts::default();
            facts.note_postdating(clock, observed_at);
            let record = Record { observed_at, fuel: facts.fuel, ..record() };
            assert_eq!(record.age(NOW), seconds.map(Duration::from_secs), "{clock} {observed_at}");
            assert_eq!(record.reply_with([]).facts.fuel, None);
        }
    }

    #[test]
    fn a_pause_adds_to_the_age_even_if_the_record_is_postdated() {
        for observed_at in [NOW, NOW + 60 * SECOND] {
            let mut facts = Facts { duration: Duration::from_secs(9), ..Facts::default() };
            facts.note_pause(NOW, Duration::from_secs(7));
            facts.note_postdating(NOW, observed_at);
            assert_eq!(facts.made_at(observed_at), NOW - 7 * SECOND);
            assert_eq!(facts.began_at(NOW), NOW - 9 * SECOND);
        }
    }

    #[test]
    fn a_delay_after_a_run_does_not_move_its_start() {
        let (start, later) = (NOW - 9 * SECOND, NOW + SECOND);
        for (paused, made_at) in [(0, later), (7, NOW - 7 * SECOND)] {
            let mut facts = Facts::of_run(start, Duration::from_secs(8));
            assert_eq!(facts.date(), None);
            facts.note_pause(NOW, Duration::from_secs(paused));
            assert_eq!((facts.began_at(later), facts.made_at(later)), (start, made_at));
            facts.end_at(later);
            let Facts { duration, fuel, .. } = facts;
            let record = Record { observed_at: later, duration, fuel, ..record() };
            assert_eq!((record.began_at(), record.made_at()), (start, made_at));
            assert_eq!(record.has_real_time(), paused > 0);
        }
    }

    #[test]
    fn counted_fuel_is_no_time() {
        let record = Record { observed_at: NOW, fuel: Some(12_345), ..record() };
        assert!(!record.has_real_time());
        assert_eq!(record.counted_fuel(), Some(12_345));
    }
}
