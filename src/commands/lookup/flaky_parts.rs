//! The parts of the last run of a command in which one was flaky.
//!
//! Such a run has no answer that would name them, and `--forget` may come from another machine.

use crate::client::Host;
use crate::commands::key::question::Question;
use crate::error::EvalError;
use crate::memo::entry::{self, Entry};
use crate::message::Subject;
use crate::node::control::calls;

const KIND: &str = "command-flaky-parts";

pub(in crate::commands) async fn save(
    host: &Host,
    question: &Question,
    parts: &[Subject],
) -> Result<(), EvalError> {
    entry(host, question)?.put_as_latest(entry::encode(&parts)).await
}

/// Lets them be cached again, as far as this node may.
pub(in crate::commands) async fn clear(host: &Host, question: &Question) -> Result<(), EvalError> {
    // A wrong list can only let a new run be cached.
    let of_anybody = host.for_hints();
    let note = entry(&of_anybody, question)?.get().await?;
    if let Some(parts) = note.as_ref().and_then(entry::decode) {
        host.call_if_known(calls::clear_refutations(parts)).await?;
    }
    Ok(())
}

fn entry<'a>(host: &'a Host, question: &Question) -> Result<Entry<'a>, EvalError> {
    host.entry(KIND, question.key())
}
