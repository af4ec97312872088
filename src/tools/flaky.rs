//! Keeps the results of flaky system commands from being cached.
//!
//! `evalmesh run` stores a command's result, a [`Reply`] with exit status and output, in a cache
//! that machines share. For one command with identical inputs:
//!
//! - a success is cached unless the command has failed before;
//! - a failure is cached once it has happened twice with the same status and similar output;
//! - after a success and a failure, or two different failures, the command is *flaky*. Nothing is
//!   cached for these inputs any more.
//!
//! What happened before is kept in *markers*: entries of the same cache, under the result's key but
//! in the namespace [`FAILED_ONCE`] or [`FLAKY`]. Whenever a result is refused here,
//! [`crate::commands`] also withdraws the one that was cached earlier.

use std::collections::BTreeSet;

use super::FLAKY;
use super::dependency::Fingerprints;
use super::host::Host;
use super::question::Question;
use crate::error::EvalError;
use crate::evaluator::Evaluated;
use crate::record::Trace;
use crate::reply::{Payload, Reply};
use crate::request::Request;

/// The namespace of the marker for a command's first failure with given inputs.
const FAILED_ONCE: &str = "command-failed";

/// Decides whether a command's reply may be cached, and writes markers for later runs. Fails if the
/// cache, which `host` gives access to, cannot be read.
///
/// `question` is the key that missed: the command line and the hashes of the inputs that were known
/// beforehand. `new_inputs` has the hashes of the other inputs that the run read. `holds_lock` says
/// whether lookups of `question` block until this run has ended, so that concurrent callers share
/// one run.
pub(super) async fn may_record(
    host: &Host,
    question: &Question,
    new_inputs: &Fingerprints,
    reply: &Reply,
    holds_lock: bool,
) -> Result<bool, EvalError> {
    // The key under which the reply would be cached.
    let full_key = question.extended(new_inputs.clone())?;
    if cached(host, full_key.marker_request(FLAKY)).await?.is_some() {
        return Ok(false);
    }
    let write_marker = async |namespace: &str| {
        // The trace names the command line, which `evalmesh flaky` lists.
        let trace = Some(Trace { roots: vec![question.root()] });
        let marker = Evaluated { reply: reply.clone(), trace, upstream: Vec::new() };
        // If this fails, the next run is judged as if this one had not happened.
        let _ = host.record(full_key.marker_request(namespace), marker).await;
    };
    // Without new inputs, the full key is the one that this run has locked.
    let would_deadlock = holds_lock && full_key.id == question.id;
    if !would_deadlock
        && let Some(earlier) = cached(host, full_key.request.clone()).await?
        && earlier.status != reply.status
    {
        write_marker(FLAKY).await;
        return Ok(false);
    }
    let namespace = match cached(host, full_key.marker_request(FAILED_ONCE)).await? {
        Some(failure) if is_same_failure(&failure, reply) => return Ok(true),
        Some(_) => FLAKY,
        None if reply.status.is_ok() => return Ok(true),
        None => FAILED_ONCE,
    };
    write_marker(namespace).await;
    Ok(false)
}

/// The reply that is cached under a key, here or on another machine.
async fn cached(host: &Host, key: Request) -> Result<Option<Reply>, EvalError> {
    match host.lookup(key).await {
        Ok(answer) => Ok(Some(answer.reply)),
        Err(EvalError::NotHeld { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether two runs failed in the same way. One may have extra lines, for example because it had to
/// compile first.
fn is_same_failure(one: &Reply, other: &Reply) -> bool {
    fn words(line: &[u8]) -> Vec<&[u8]> {
        line.split(u8::is_ascii_whitespace).filter(|word| is_significant(word)).collect()
    }
    fn lines(reply: &Reply) -> BTreeSet<Vec<&[u8]>> {
        let texts = [&reply.stdout, &reply.stderr].into_iter().flatten().filter_map(Payload::bytes);
        texts.flat_map(|text| text.split(|byte| *byte == b'\n')).map(words).collect()
    }
    let (one_lines, other_lines) = (lines(one), lines(other));
    one.status == other.status
        && (one_lines.is_subset(&other_lines) || other_lines.is_subset(&one_lines))
}

/// Whether a word of the output is compared. One with digits is often a time, port or address, and
/// counts only if it looks like the name of a test: `test_1`, `TestV2` or `net::ipv6`.
fn is_significant(word: &[u8]) -> bool {
    let Some(first) = word.first() else { return false };
    let is_path = first.is_ascii_alphabetic() && word.windows(2).any(|pair| pair == b"::");
    let is_test_name = is_path || word.starts_with(b"test") || word.starts_with(b"Test");
    is_test_name || !word.iter().any(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_same(one: &'static str, other: &'static str) -> bool {
        is_same_failure(&Reply::ok(one), &Reply::ok(other))
    }

    #[test]
    fn failures_are_compared_without_times_ports_and_padding() {
        assert!(is_same("a failed in 0.51s on host:4711", "a failed in 12.07s on host:815"));
        assert!(is_same("a failed     9ms", "a failed    10ms"));
        assert!(is_same("Compiling a\na failed", "a failed"));
        assert!(!is_same("a failed", "b failed"));
    }

    #[test]
    fn numbers_in_the_names_of_tests_count() {
        assert!(!is_same("test net::ipv4 ... FAILED", "test net::ipv6 ... FAILED"));
        assert!(!is_same("FAIL: test_1", "FAIL: test_2"));
        assert!(!is_same("--- FAIL: TestV1 (0.00s)", "--- FAIL: TestV2 (0.00s)"));
        assert!(is_same("refused by [::1]:4711", "refused by [::1]:815"));
    }
}
