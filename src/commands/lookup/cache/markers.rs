//! The markers that failures leave, for the next run on the same inputs to compare with.
//!
//! A failure may be tied to its checkout, its terminal or a log. Its own state then ends with the
//! log, and it may print something else in other places. So the state that all places share gets
//! two more markers: one with only the status, and one with the output that only this place reads.

use super::{Cache, Scope, State};
use crate::commands::key::input;
use crate::error::EvalError;
use crate::memo::entry::{Entry, Key};
use crate::record::{Evaluated, Trace};
use crate::reply::Reply;

/// The kind of a marker. Like a refutation, it stands in the way for a limited time.
pub(super) const FAILED_ONCE: &str = "command-failed";

/// Whether a marker has more than a status.
pub(super) fn has_output(marker: &Reply) -> bool {
    marker.stdout.is_some()
}

impl<'a> Cache<'a> {
    /// `own` has the states of the failure's verdict and answer, which are one unless it is tied.
    pub(super) async fn mark_failure(&self, own: &[State], reply: &Reply) -> Result<(), EvalError> {
        let Some((of_answer, shared)) = own.split_last() else { return Ok(()) };
        self.entry(FAILED_ONCE, *of_answer)?.put(self.marker(reply)).await?;
        for state in shared {
            self.marker_of_place(*state)?.put(self.marker(reply)).await?;
            let entry = self.entry(FAILED_ONCE, *state)?;
            let earlier = entry.get_unless_older(self.max_age_of_markers(reply)?, false).await?;
            if !earlier.as_ref().is_some_and(has_output) {
                entry
                    .put(self.marker(&Reply { stdout: None, stderr: None, ..reply.clone() }))
                    .await?;
            }
        }
        Ok(())
    }

    /// The entries of the markers that a run here may find in a state.
    pub(super) fn markers_in(&self, state: State) -> Result<Vec<Entry<'a>>, EvalError> {
        let mut entries = vec![self.entry(FAILED_ONCE, state)?];
        if state.is_of_failure && state.scope == Scope::Shared {
            entries.push(self.marker_of_place(state)?);
        }
        Ok(entries)
    }

    /// A run's status and output, without its files.
    pub(super) fn marker(&self, reply: &Reply) -> Evaluated {
        let reply = Reply { files: Vec::new(), ..reply.clone() };
        Evaluated { reply, trace: Some(Trace { roots: vec![self.title()] }), upstream: Vec::new() }
    }

    fn marker_of_place(&self, state: State) -> Result<Entry<'a>, EvalError> {
        let [way, width] = [input::WAY_IN, input::OUTPUT_WIDTH]
            .map(|name| input::machine_property(name, &self.question.dirs));
        let key = Key::new("place").and(self.entry_key(state)).and(self.key(Scope::Folder));
        self.host.entry(FAILED_ONCE, key.with(way).with(width).finish())
    }
}
