//! Counts the calls of models and tools at one door, for the last line of `evalmesh tape` and of
//! pytest.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;

use crate::client::policy::NotTaped;

/// Calls with further reasons are counted together.
const MAX_REASONS: usize = 16;

/// Clones share their counts.
#[derive(Clone, Default)]
pub(crate) struct Tally(Arc<Mutex<Counts>>);

/// The body of `POST /proxy/summary`.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Counts {
    /// Requests to the proxy, whatever became of them.
    pub(super) requests: u64,
    pub(super) hits: u64,
    pub(super) misses: u64,
    pub(super) tokens_saved: u64,
    /// Calls of models that are to be recorded, and whose answers have not ended.
    pub(super) unfinished: u64,
    /// The number of calls for each reason.
    unrecorded: BTreeMap<String, u64>,
    /// How many of them had an answer that belongs on the tape.
    failures: u64,
    last_failure: Option<String>,
}

impl Tally {
    pub(super) fn add(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub(super) fn add_unrecorded(&self, call: &NotTaped) {
        self.add(|counts| {
            let has_room =
                counts.unrecorded.len() < MAX_REASONS || counts.unrecorded.contains_key(&call.why);
            let reason = if has_room { &call.why } else { "other reasons" };
            *counts.unrecorded.entry(reason.to_owned()).or_default() += 1;
            if call.is_failure {
                counts.failures += 1;
                counts.last_failure = Some(call.why.clone());
            }
        });
    }

    pub(crate) fn counts(&self) -> Counts {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, hits, misses, tokens_saved, unrecorded, .. } = self;
        if requests + hits + misses == 0 {
            return f.write_str(
                "no request came; a program that sets its own base URL is not recorded",
            );
        }
        let hit_word = if *hits == 1 { "hit" } else { "hits" };
        let miss_word = if *misses == 1 { "miss" } else { "misses" };
        write!(f, "{hits} {hit_word}, {misses} {miss_word}, {tokens_saved} tokens saved")?;
        for (why, calls) in unrecorded {
            write!(f, "; {calls} not recorded: {why}")?;
        }
        if self.unfinished > 0 {
            write!(f, "; {} not recorded: the answer had not ended", self.unfinished)?;
        }
        if *requests == 0 {
            f.write_str("; no request for a model came")?;
        }
        Ok(())
    }
}
