//! Gives up the download of an answer if running its command is much quicker.
//!
//! Only the rest of a download counts, at the rate so far, so one that is nearly over goes on. An
//! answer on this machine is never given up, however slow the disk is.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::sleep;

use crate::client::Policy;
use crate::commands::key::question::Question;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::id::ContentId;
use crate::memo::entry::Entry;
use crate::node::{Delay, Download};
use crate::reply::Reply;

/// For how long the rate is measured, and how much a run must save at least.
const COMMAND_GRACE: Duration = Duration::from_secs(1);
/// The same for a part. A build has many, and each download holds up one of its jobs.
const PART_GRACE: Duration = Duration::from_millis(500);
/// This machine may be slower than the producer, and a run takes processor time from others.
const RUN_TIME_FACTOR: u32 = 2;
/// What is assumed to have arrived at least. A holder may take a moment to send the first bytes.
const MIN_SAMPLE_BYTES: u64 = 64 * 1024;
/// How long a run that has ended waits for the answer that it is compared with.
const COMPARISON_TIME: Duration = Duration::from_secs(5);
/// The shortest time over which the recent rate is measured.
const MIN_WINDOW: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The downloads of one command. By default, all are waited for.
#[derive(Clone, Default)]
pub(crate) struct Downloads {
    grace: Option<Duration>,
    /// A lookup is repeated after each turn, and does not try these again.
    given_up: BTreeMap<ContentId, Download>,
}

impl Downloads {
    /// For a lookup after whose miss the command runs, if the policy allows that.
    pub(crate) fn before_run(question: &Question, policy: Policy) -> Self {
        // Another output of a tool's command may lead to further calls that cost money.
        if policy != Policy::Normal || question.embedding.is_some() {
            return Self::default();
        }
        let grace = if question.part.is_some() { PART_GRACE } else { COMMAND_GRACE };
        Self { grace: Some(grace), ..Self::default() }
    }

    /// As [`Entry::fresh_answer`]. A download that is given up is a miss; `declined` says why.
    pub(super) async fn fresh_answer(
        &mut self,
        entry: &Entry<'_>,
        declined: &mut Option<Unreplayable>,
    ) -> Result<Option<Answer>, EvalError> {
        let Some(grace) = self.grace else { return entry.fresh_answer().await };
        if self.given_up.contains_key(&entry.id) {
            return Ok(None);
        }
        tokio::select! {
            biased;
            answer = entry.fresh_answer() => answer,
            (download, reason) = until_too_slow(entry, grace) => {
                tracing::debug!(id = %entry.id, %reason, "not replayed");
                self.given_up.insert(entry.id, download);
                declined.get_or_insert(reason);
                Ok(None)
            }
        }
    }

    /// An answer of any age, to compare a run with. The commit that waits for it has a time limit.
    pub(super) async fn answer_to_compare(
        &mut self,
        entry: &Entry<'_>,
    ) -> Result<Option<Reply>, EvalError> {
        if self.given_up.contains_key(&entry.id) {
            return Ok(None);
        }
        let too_slow = async {
            loop {
                sleep(COMPARISON_TIME).await;
                if let Some(Delay::Download(download)) = entry.delay().await {
                    return download;
                }
            }
        };
        tokio::select! {
            biased;
            answer = entry.get() => answer,
            download = Box::pin(too_slow) => {
                tracing::warn!("the cached files are not compared, because they arrive too slowly");
                self.given_up.insert(entry.id, download);
                Ok(None)
            }
        }
    }

    /// What is known of an answer that was given up. A run can be compared with that.
    pub(super) fn given_up(&self, id: ContentId) -> Option<Download> {
        self.given_up.get(&id).copied()
    }

    /// Remembers what the lookup of a part has given up, for its commit.
    pub(crate) fn merge(&mut self, other: Self) {
        self.given_up.extend(other.given_up);
    }
}

/// Completes when the entry is being downloaded, and that takes too long.
async fn until_too_slow(entry: &Entry<'_>, grace: Duration) -> (Download, Unreplayable) {
    let mut mark: Option<Download> = None;
    loop {
        sleep(POLL_INTERVAL).await;
        // Boxed, since most lookups never get here.
        let Some(Delay::Download(download)) = Box::pin(entry.delay()).await else { continue };
        let mut reason = why_too_slow(&download, grace);
        if let Some(recent) = since(mark.get_or_insert(download), &download) {
            reason = reason.or_else(|| why_too_slow(&recent, grace));
            mark = Some(download);
        }
        if let Some(reason) = reason {
            return (download, reason);
        }
    }
}

/// A download as if it had begun at `mark`, since a link may slow down. `None` until that has
/// lasted as long as a run, so that a short pause starts no long command.
fn since(mark: &Download, now: &Download) -> Option<Download> {
    let elapsed = now.elapsed.saturating_sub(mark.elapsed);
    (elapsed >= MIN_WINDOW.max(now.run_time).max(now.patience)).then_some(Download {
        total_bytes: now.total_bytes.saturating_sub(mark.received_bytes),
        received_bytes: now.received_bytes.saturating_sub(mark.received_bytes),
        elapsed,
        ..*now
    })
}

fn why_too_slow(download: &Download, grace: Duration) -> Option<Unreplayable> {
    let Download { total_bytes, received_bytes, elapsed, patience, run_time, .. } = *download;
    if elapsed < grace.max(patience) {
        return None;
    }
    let missing = u128::from(total_bytes.saturating_sub(received_bytes));
    let millis = elapsed.as_millis() * missing / u128::from(received_bytes.max(MIN_SAMPLE_BYTES));
    let remaining = Duration::from_millis(millis.try_into().unwrap_or(u64::MAX));
    let acceptable = run_time.saturating_mul(RUN_TIME_FACTOR).saturating_add(grace);
    (remaining > acceptable).then_some(Unreplayable::SlowDownload { remaining, run_time })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::reply::Status;

    #[test]
    fn a_download_is_given_up_if_its_rest_takes_much_longer_than_a_run() {
        let seconds = Duration::from_secs;
        let slow = Download {
            total_bytes: 12_000_000,
            received_bytes: 500_000,
            elapsed: seconds(1),
            patience: Duration::ZERO,
            run_time: seconds(1),
            status: Status::Exit(0),
            producer: NodeId::from_bytes([1; 32]),
        };
        for (download, is_given_up) in [
            (slow, true),
            (Download { received_bytes: 0, ..slow }, true),
            (Download { received_bytes: 0, total_bytes: 100_000, ..slow }, false),
            (Download { elapsed: seconds(1) / 2, ..slow }, false),
            (Download { patience: seconds(2), ..slow }, false),
            (Download { run_time: seconds(11), ..slow }, false),
            (Download { run_time: Duration::MAX, ..slow }, false),
            (Download { received_bytes: 11_900_000, elapsed: seconds(60), ..slow }, false),
        ] {
            assert_eq!(why_too_slow(&download, seconds(1)).is_some(), is_given_up, "{download:?}");
        }
        let quick = Download { received_bytes: 11_000_000, ..slow };
        let stalled = Download { elapsed: seconds(4), ..quick };
        assert!(why_too_slow(&stalled, seconds(1)).is_none() && since(&quick, &quick).is_none());
        assert!(why_too_slow(&since(&quick, &stalled).unwrap(), seconds(1)).is_some());
    }
}
