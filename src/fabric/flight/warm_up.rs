//! Holds back the misses of a node that has just started, until it knows what the members hold.
//! Otherwise it would compute what it could fetch a moment later.

use std::time::Duration;

use super::{Fetch, Flight};
use crate::fabric::{Fabric, FlightId, Step, Timer};

/// How often waiting flights are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

impl Fabric {
    /// Lets a flight wait for the first peers, if it has to. Returns whether it does.
    pub(super) fn await_peers(&mut self, step: &Step<'_>, flight_id: FlightId) -> bool {
        if !self.is_warming_up(step.now) {
            return false;
        }
        let flight = &self.flights[&flight_id];
        // A paid flight waits for the members in its poll.
        if flight.is_paid() || !self.connected_holders(flight.question_id.fingerprint()).is_empty()
        {
            return false;
        }
        if !self.flights.values().any(|flight| flight.awaits_peers()) {
            self.timers.set(step.now + CHECK_INTERVAL, Timer::WarmUp);
        }
        if let Some(flight) = self.flights.get_mut(&flight_id) {
            flight.fetch = Fetch::AwaitingPeers;
        }
        true
    }

    /// Starts the waiting flights anew. Those that still have to wait set the timer again.
    pub(in crate::fabric) fn on_warm_up_due(&mut self, step: &mut Step<'_>) {
        let mut waiting = Vec::new();
        for (flight_id, flight) in &mut self.flights {
            if flight.awaits_peers() {
                flight.fetch = Fetch::NotStarted;
                waiting.push(*flight_id);
            }
        }
        for flight_id in waiting {
            self.start_fetch(step, flight_id);
            self.advance_flight(step, flight_id);
        }
    }
}

impl Flight {
    fn awaits_peers(&self) -> bool {
        matches!(self.fetch, Fetch::AwaitingPeers)
    }
}
