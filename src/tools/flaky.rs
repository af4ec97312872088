//! Keeps the results of flaky system commands from being recorded and replayed.
//!
//! For one command with identical inputs:
//!
//! - a success is recorded unless the command has failed before;
//! - a failure is recorded once it has happened twice in the same way;
//! - after two different results, nothing is recorded any more. [`crate::commands`] then retracts
//!   any earlier result.
//!
//! The state is kept in *markers*: records with the same key as the result, except that their kind
//! is [`FAILED_ONCE`] or [`FLAKY`]. Like all records, they are shared with other machines.

use std::collections::BTreeSet;

use super::FLAKY;
use super::dependency::Fingerprints;
use super::host::Host;
use super::question::Question;
use crate::evaluator::Evaluated;
use crate::record::Trace;
use crate::reply::{Payload, Reply};

/// The kind of the marker record for a command's first failure with given inputs.
const FAILED_ONCE: &str = "command-failed";

/// Decides whether a command's reply may be recorded, and writes markers for later runs.
///
/// `question` is the key that was looked up, and `new` has the further inputs that the run read.
/// `is_awaited` says whether the node makes lookups of `question` wait for this run.
pub(super) async fn may_record(
    host: &Host,
    question: &Question,
    new: &Fingerprints,
    reply: &Reply,
    is_awaited: bool,
) -> bool {
    let Ok(full) = question.extended(new.clone()) else { return false };
    if host.lookup(full.marker_request(FLAKY)).await.is_ok() {
        return false;
    }
    let mark = async |kind: &str| {
        let trace = Some(Trace { roots: vec![question.root()] });
        let evaluated = Evaluated { reply: reply.clone(), trace, upstream: Vec::new() };
        // If this fails, the next run is judged as if this one had not happened.
        let _ = host.record(full.marker_request(kind), evaluated).await;
    };
    // A different recorded status proves flakiness. Skip that lookup if it would wait for this run.
    let can_look_up = !is_awaited || full.id != question.id;
    if can_look_up
        && let Ok(known) = host.lookup(full.request.clone()).await
        && known.reply.status != reply.status
    {
        mark(FLAKY).await;
        return false;
    }
    let kind = match host.lookup(full.marker_request(FAILED_ONCE)).await {
        Ok(failed) if is_same_failure(&failed.reply, reply) => return true,
        Ok(_) => FLAKY,
        Err(_) if reply.status.is_ok() => return true,
        Err(_) => FAILED_ONCE,
    };
    mark(kind).await;
    false
}

/// Whether two runs failed in the same way. One may have extra lines, for example because it had to
/// compile first. Words with digits are ignored: they are often times, ports or addresses.
fn is_same_failure(one: &Reply, other: &Reply) -> bool {
    fn words(line: &[u8]) -> Vec<&[u8]> {
        let words = line.split(u8::is_ascii_whitespace);
        words.filter(|word| !word.iter().any(u8::is_ascii_digit)).collect()
    }
    fn lines(reply: &Reply) -> BTreeSet<Vec<&[u8]>> {
        let texts = [&reply.stdout, &reply.stderr].into_iter().flatten().filter_map(Payload::bytes);
        texts.flat_map(|text| text.split(|byte| *byte == b'\n')).map(words).collect()
    }
    let (one_lines, other_lines) = (lines(one), lines(other));
    one.status == other.status
        && (one_lines.is_subset(&other_lines) || other_lines.is_subset(&one_lines))
}
