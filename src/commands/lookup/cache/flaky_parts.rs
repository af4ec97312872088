//! Notes the parts of the runs in which one was flaky, so that `--forget` can clear them.
//!
//! Such a run has no answer that would name them, and `--forget` may come from another machine. The
//! note stands under the run's state, or under the command's key if its inputs are not known.

use super::{Cache, Scope, State};
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::entry::{self, Entry};
use crate::message::Subject;
use crate::node::control::calls;

const KIND: &str = "command-flaky-parts";
/// Limit on the parts in a note. The latest stay.
const MAX_PARTS: usize = 4096;

impl Cache<'_> {
    /// Adds to the note, since the parts of each checkout may be its own.
    pub(crate) async fn note_flaky_parts(
        &self,
        state: Option<State>,
        mut parts: Vec<Subject>,
    ) -> Result<(), EvalError> {
        let note = self.host.entry(KIND, self.key_of_note(state))?;
        let mut earlier = read(&note).await?;
        earlier.retain(|it| !parts.contains(it));
        parts.extend(earlier);
        parts.truncate(MAX_PARTS);
        note.put_as_latest(entry::encode(&parts)).await
    }

    /// Clears the refutations of the parts in the lookup's notes, as far as this node may.
    pub(super) async fn clear_flaky_parts(&self) -> Result<(), EvalError> {
        // A wrong note can only let a new run be cached.
        let (of_anybody, mut parts) = (self.host.for_hints(), Vec::new());
        for state in self.states.iter().copied().map(Some).chain([None]) {
            parts.extend(read(&of_anybody.entry(KIND, self.key_of_note(state))?).await?);
        }
        if !parts.is_empty() {
            self.host.call_if_known(calls::clear_refutations(parts)).await?;
        }
        Ok(())
    }

    fn key_of_note(&self, state: Option<State>) -> Digest {
        state.map_or(self.key(Scope::Shared), |it| it.digest)
    }
}

async fn read(note: &Entry<'_>) -> Result<Vec<Subject>, EvalError> {
    Ok(note.get().await?.as_ref().and_then(entry::decode).unwrap_or_default())
}
