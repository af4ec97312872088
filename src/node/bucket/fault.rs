//! Why the bucket cannot be used, and for how long it is then left alone.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::error::EvalError;
use crate::node::bucket_calls::BucketProblem;

/// No text has a credential, or more than one word from the server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("no valid credentials were found")]
    NoCredentials,
    #[error("a setting for AWS is wrong: {0}")]
    Setting(&'static str),
    #[error("the connection failed: {0}")]
    Connection(String),
    #[error("it responds too slowly, or not at all")]
    Slow,
    #[error("it responds with status {status} ({code})")]
    Status { status: u16, code: String },
    #[error("it is in the region {0}")]
    OtherRegion(String),
    #[error("the response is not that of an S3 server")]
    NotS3,
    #[error("this machine is in no fleet")]
    NoFleet,
    #[error("it has no grants of this fleet")]
    NoGrants,
    #[error("the grants and retractions in it are damaged: {0}")]
    Damaged(String),
    #[error("this machine or its bucket key was expelled, or has lost its label")]
    Expelled,
    #[error("it has retractions by a machine without the right to make them")]
    Orphaned,
    #[error(transparent)]
    Node(#[from] EvalError),
}

impl Fault {
    pub(super) fn problem(&self, consequence: &str) -> BucketProblem {
        BucketProblem { what: format!("{consequence}: {self}"), remedy: self.remedy().to_owned() }
    }

    fn remedy(&self) -> &'static str {
        match self {
            Self::NoCredentials => {
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or log in with a profile; a node \
                 gets new variables after `evalmesh stop`"
            }
            Self::Status { code, .. } if code == "RequestTimeTooSkewed" => "set this clock right",
            Self::Status { status: 400..=403, .. } => {
                "check the credentials, their rights and `bucket_region`; a node gets new \
                 variables after `evalmesh stop`"
            }
            Self::Setting(_)
            | Self::OtherRegion(_)
            | Self::NotS3
            | Self::Status { status: ..=405, .. } => {
                "check `bucket`, `bucket_endpoint` and `bucket_region`, and run `evalmesh stop`"
            }
            Self::Connection(_) | Self::Slow | Self::Status { .. } => {
                "check the server and the network; the node tries again by itself"
            }
            Self::NoFleet => "set `founder` or EVALMESH_BUCKET_KEY, or join a fleet or found one",
            Self::NoGrants => "check `bucket` and `founder`, or run a member with this bucket once",
            Self::Damaged(_) => {
                "delete all of `fleet/` in the bucket, and run an administrator with this bucket"
            }
            Self::Expelled => "ask an administrator for a new invitation or bucket key",
            Self::Orphaned => "make sure that only members can write to it; it then fills again",
            Self::Node(_) => "see the node's log",
        }
    }
}

/// A circuit breaker. After a fault, only background work tries again. Times are the node's.
#[derive(Default)]
pub(super) struct Breaker(Mutex<State>);

#[derive(Default)]
struct State {
    fault: Option<Fault>,
    pause: Duration,
    retry_at: Duration,
}

impl Breaker {
    pub(super) fn fault(&self) -> Option<Fault> {
        self.state().fault.clone()
    }

    pub(super) fn is_paused(&self, now: Duration) -> bool {
        let state = self.state();
        state.fault.is_some() && now < state.retry_at
    }

    pub(super) fn note(&self, result: Result<(), Fault>, now: Duration) {
        let was_paused = self.is_paused(now);
        let mut state = self.state();
        let earlier = std::mem::replace(&mut state.fault, result.err());
        let Some(fault) = state.fault.as_ref().filter(|_| !was_paused) else { return };
        if earlier.as_ref() != Some(fault) {
            tracing::warn!(%fault, "the bucket is left alone for a while");
        }
        // One success is not enough to start over: listing may work while downloads stall.
        let has_recovered = now > state.retry_at + MAX_PAUSE;
        let pause = if has_recovered { MIN_PAUSE } else { state.pause * 2 };
        state.pause = pause.clamp(MIN_PAUSE, MAX_PAUSE);
        state.retry_at = now + state.pause;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Notices when more than one response in five is slow.
#[derive(Default)]
pub(super) struct Slowness(Mutex<u32>);

impl Slowness {
    pub(super) fn check(&self, latency: Duration) -> Result<(), Fault> {
        const WEIGHT: u32 = 4;
        const LIMIT: u32 = 3 * WEIGHT;
        let mut score = super::lock(&self.0);
        let is_slow = latency >= SLOW_RESPONSE;
        *score = if is_slow { LIMIT.min(*score + WEIGHT) } else { score.saturating_sub(1) };
        if *score == LIMIT { Err(Fault::Slow) } else { Ok(()) }
    }
}

/// A lookup has several round trips, and at this rate they cost more than most hits save.
const SLOW_RESPONSE: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_secs(15);
const MAX_PAUSE: Duration = Duration::from_mins(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quick_responses_do_not_hide_many_slow_ones() {
        for (period, fails) in [(1, true), (3, true), (10, false)] {
            let slowness = Slowness::default();
            let latency = |number: u32| SLOW_RESPONSE * u32::from(number.is_multiple_of(period));
            assert_eq!((0..30).any(|it| slowness.check(latency(it)).is_err()), fails, "{period}");
        }
    }

    #[test]
    fn the_pause_doubles_until_the_bucket_has_worked_for_a_while() {
        let breaker = Breaker::default();
        let at = Duration::from_secs;
        for (failure, end) in [(0, 15), (20, 50), (50, 110), (1000, 1015)] {
            breaker.note(Ok(()), at(failure));
            assert!(!breaker.is_paused(at(failure)));
            // Requests that were under way fail too.
            breaker.note(Err(Fault::Slow), at(failure));
            breaker.note(Err(Fault::Slow), at(failure + 1));
            assert!(breaker.is_paused(at(end - 1)) && !breaker.is_paused(at(end)));
            assert_eq!(breaker.fault(), Some(Fault::Slow));
        }
    }
}
