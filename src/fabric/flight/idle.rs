//! Lets the simulator skip time in which a fabric would only exchange signs of life.

use std::time::Duration;

use super::{Compute, Flight};
use crate::fabric::Fabric;

impl Fabric {
    /// Whether all flights wait for an evaluation, and none of their callers has a timeout.
    pub(crate) fn only_waits(&self) -> bool {
        let only_waits = |flight: &Flight| {
            matches!(flight.compute, Compute::Running(_) | Compute::Following { .. })
                && flight.transfer().is_none()
                && flight.waiters.values().all(|waiter| waiter.deadline.is_none())
        };
        self.banned_until.is_empty() && self.flights.values().all(|flight| only_waits(flight))
    }

    /// Notes that the fabric's clock has stood still for this long. Followers count it as waited.
    pub(crate) fn note_skipped(&mut self, time: Duration) {
        for flight in self.flights.values_mut() {
            flight.lease.patience = flight.lease.patience.saturating_sub(time);
        }
    }
}
