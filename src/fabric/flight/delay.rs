//! Tells what a flight waits for, so that a caller with something better to do can leave it.

use serde::{Deserialize, Serialize};

pub(crate) use super::transfer::Download;
use super::{Compute, Flight};
use crate::fabric::{Fabric, Time};
use crate::id::ContentId;
use crate::request::Accept;

/// Why the callers of a question have no answer yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Delay {
    /// It is being computed for another caller, on this node or another one.
    OtherCaller,
    Download(Download),
}

impl Fabric {
    /// What the callers of this question who accept these nodes wait for, if it may take long.
    pub(crate) fn delay(&self, now: Time, id: ContentId, accept: &Accept) -> Option<Delay> {
        let flight =
            self.flights.get(self.joinable_flights.get(&(id, self.simplified(accept)))?)?;
        match flight.transfer() {
            Some(transfer) => Some(Delay::Download(transfer.download(now))),
            None => flight.waits_for_other_caller().then_some(Delay::OtherCaller),
        }
    }
}

impl Flight {
    fn waits_for_other_caller(&self) -> bool {
        let waiters = self.waiters.values();
        let local_callers = waiters.filter(|it| it.follower.is_none() && !it.is_placeholder);
        match self.compute {
            Compute::Following { .. } => true,
            Compute::Running(_) => local_callers.count() > 1,
            _ => false,
        }
    }
}
