//! Before a node stops or leaves its fleet, waits until a keeper and the bucket have its answers,
//! and some member has its retractions.
//!
//! Invariant: this never keeps the node from stopping, and never changes an exit status.

use std::time::Duration;

use bytesize::ByteSize;
use tokio::time::{Instant, sleep, timeout};

use super::{bucket, note, printable};
use crate::client::Host;
use crate::node::activity::{ActivityCall, HandOver, KeeperState, KeeperStatus, Spread};
use crate::node::bucket_calls::BucketCall;
use crate::node::control::calls;

/// The default limit. systemd kills a service 90 seconds after it has asked it to stop.
pub(super) const LIMIT: Duration = Duration::from_mins(1);
/// How long a keeper gets to reconnect, or to try its disk again.
const GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// When the first line of progress is due, and each further one. They are whole lines, since most
/// go to the log of a CI job.
const FIRST_LINE: Duration = Duration::from_millis(300);
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Where a hand-over stands, with a line for the user. Of several keepers, the least one decides.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Done(String),
    Copying(String),
    /// It may go on within [`GRACE`].
    Stuck(String),
    Failed(String),
}

/// [`run`] for a subcommand.
pub(super) async fn on_stderr(node: &Host, limit: Duration) {
    run(node, limit, &|line| note!("{line}")).await;
}

/// Waits for at most `limit`, and passes the progress and the outcome to `tell`.
pub(super) async fn run(node: &Host, limit: Duration, tell: &dyn Fn(&str)) {
    if limit.is_zero() {
        return;
    }
    let tell = |line: &str| tell(&printable(line));
    let (to_keeper, to_bucket, heard) = tokio::join!(
        timeout(limit, wait(node, &tell)),
        timeout(limit, upload(node, &tell)),
        timeout(limit, until_heard(node, &tell))
    );
    if heard != Ok(true) {
        tell(
            "no lasting member has this node's latest failures and retractions, so others may \
             still use the answers that they end",
        );
    }
    for outcome in [to_keeper, to_bucket] {
        let why = match outcome {
            Ok(Ok(())) => continue,
            Ok(Err(why)) => why,
            Err(_) => format!(
                "not done after {} (hint: `evalmesh stop --wait TIME` sets the limit)",
                humantime::format_duration(limit)
            ),
        };
        tell(&format!("some answers may be only on this machine: {why}"));
    }
}

/// Returns `false` if the node's statements may be lost. A fleet needs no keeper for them, since
/// every member passes them on.
async fn until_heard(node: &Host, tell: &dyn Fn(&str)) -> bool {
    let (mut length, mut next_line) = (None, Instant::now() + LINE_INTERVAL);
    while let Some(state) = ask(node, length).await {
        match state.statements {
            Spread::Heard => break,
            Spread::UnderWay => length = Some(state.length),
            // Other members come back with theirs, and `upload` reports on a bucket.
            Spread::Stuck => return !state.is_short_lived || bucket::is_in_use(node).await,
        }
        if Instant::now() >= next_line {
            tell("handing failures and retractions over to a member");
            next_line += LINE_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

/// Fails with the reason why the bucket may lack answers, if there is a bucket.
async fn upload(node: &Host, tell: &dyn Fn(&str)) -> Result<(), String> {
    let Some(status) = bucket::status(node, BucketCall::Flush).await else { return Ok(()) };
    tell(&bucket::describe(&status));
    match status.problem.as_ref().map(bucket::with_hint) {
        Some(why) if status.writes => return Err(why),
        Some(why) => tell(&why),
        None => {}
    }
    Ok(())
}

/// Fails with the reason why no keeper is known to have all answers.
async fn wait(node: &Host, tell: &dyn Fn(&str)) -> Result<(), String> {
    // A node of an earlier release does not know the call.
    let Some(HandOver { length, is_short_lived, mut keepers, .. }) = ask(node, None).await else {
        return Ok(());
    };
    if keepers.is_empty() {
        // Other members come back with their answers, and their fleets need no keeper.
        if is_short_lived
            && bucket::status(node, BucketCall::Status).await.is_none()
            && let Ok(Some(copies)) = node.call(calls::copies()).await
            && copies.only_here > 0
        {
            return Err("no keeper is connected (hint: `evalmesh up --keep` runs one)".to_owned());
        }
        return Ok(());
    }
    let mut changed_at = Instant::now();
    let mut next_line = changed_at + FIRST_LINE;
    loop {
        match stage(&keepers) {
            Stage::Done(line) => {
                tell(&line);
                return Ok(());
            }
            Stage::Failed(why) => return Err(why),
            Stage::Stuck(why) if changed_at.elapsed() >= GRACE => return Err(why),
            Stage::Copying(line) if Instant::now() >= next_line => {
                tell(&line);
                next_line = Instant::now() + LINE_INTERVAL;
            }
            Stage::Copying(_) | Stage::Stuck(_) => {}
        }
        sleep(POLL_INTERVAL).await;
        let latest = ask(node, Some(length)).await.ok_or("the node does not respond")?;
        if latest.keepers != keepers {
            keepers = latest.keepers;
            changed_at = Instant::now();
        }
    }
}

async fn ask(node: &Host, length: Option<u64>) -> Option<HandOver> {
    node.call(calls::activity(&ActivityCall::HandOver(length))).await.unwrap_or_default()
}

/// One keeper is enough, since the others copy from it.
fn stage(keepers: &[KeeperStatus]) -> Stage {
    let best = keepers.iter().map(stage_of).min();
    best.unwrap_or_else(|| Stage::Stuck("the keeper is no longer connected".to_owned()))
}

fn stage_of(KeeperStatus { name, state }: &KeeperStatus) -> Stage {
    let keeper = format!("the keeper {name}");
    match state {
        KeeperState::Silent => Stage::Failed(format!("{keeper} does not respond")),
        KeeperState::OtherLabel => Stage::Failed(format!("{keeper} takes only those of its label")),
        // It copies a few answers within the grace period all the same.
        KeeperState::TooOld => {
            Stage::Stuck(format!("{keeper} runs an older version, which does not confirm them"))
        }
        KeeperState::Reported(it) if it.waiting > it.unstored => Stage::Copying(format!(
            "handing answers over to {keeper}: {} to go, {}",
            it.waiting,
            ByteSize(it.bytes)
        )),
        KeeperState::Reported(it) if it.unstored > 0 => {
            Stage::Stuck(format!("{keeper} cannot write {} of them to its disk", it.unstored))
        }
        KeeperState::Reported(it) if it.is_listed && it.left_out > 0 => Stage::Failed(format!(
            "{keeper} has left out {} of them, which it has no room for or does not trust \
             (hint: check its `disk_budget`, and run `evalmesh doctor` here)",
            it.left_out
        )),
        KeeperState::Reported(it) if it.is_listed => {
            Stage::Done(format!("{keeper} has this node's answers"))
        }
        KeeperState::Reported(_) | KeeperState::Asked => {
            Stage::Copying(format!("handing answers over to {keeper}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::KeeperState::{Asked, Reported, Silent, TooOld};
    use super::*;
    use crate::message::KeepingProgress;

    #[test]
    fn the_keeper_that_is_furthest_decides() {
        let listed = KeepingProgress { is_listed: true, ..KeepingProgress::default() };
        let busy = Reported(KeepingProgress { waiting: 2, unstored: 1, ..listed });
        let full = Reported(KeepingProgress { waiting: 1, unstored: 1, ..listed });
        let small = Reported(KeepingProgress { left_out: 1, ..listed });
        for (states, expected) in [
            (vec![busy, Reported(listed), Silent], "Done"),
            (vec![Reported(KeepingProgress::default())], "Copying"),
            (vec![small, Asked], "Copying"),
            (vec![full, busy], "Copying"),
            (vec![full, small], "Stuck"),
            (vec![TooOld], "Stuck"),
            (vec![], "Stuck"),
            (vec![small, Silent], "Failed"),
        ] {
            let status = |&state| KeeperStatus { name: "server".to_owned(), state };
            let found = stage(&states.iter().map(status).collect::<Vec<_>>());
            assert!(format!("{found:?}").starts_with(expected), "{states:?}: {found:?}");
        }
    }
}
