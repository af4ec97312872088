//! Lets a terminal use the pass of a run on pipes, if the runner has captured its tests.
//!
//! There are many kinds of pipes and standard inputs, so such a pass leaves a note of its streams.
//! The note only says where to look: the answer is judged like any other.

use super::{ANSWER_KIND, Cache, State};
use crate::commands::key::input::{CAPTURE, Input, Inputs, Kind};
use crate::commands::key::streams::Streams;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::memo::entry::{self, Entry, Key};

/// The kind of the note.
const PIPED_KIND: &str = "command-piped";

impl<'a> Cache<'a> {
    /// The answer of the latest state for these streams, or else a pass that serves them.
    pub(super) async fn answer_in(
        &mut self,
        state: State,
    ) -> Result<Option<(Entry<'a>, Answer)>, EvalError> {
        let own = self.entry(ANSWER_KIND, state)?;
        if let Some(answer) = self.downloads.fresh_answer(&own, &mut self.declined).await? {
            return Ok(Some((own, answer)));
        }
        // After a contradiction, the streams may matter after all.
        let may_borrow = self.question.streams.is_one_terminal()
            && !state.is_of_failure
            && self.latest.as_ref().is_some_and(|(_, inputs)| inputs.contains(&capture()))
            && !self.was_refuted();
        if !may_borrow {
            return Ok(None);
        }
        let Some(piped) = self.piped_entry(state).await? else { return Ok(None) };
        let answer = self.downloads.fresh_answer(&piped, &mut self.declined).await?;
        Ok(answer.map(|answer| (piped, answer)))
    }

    /// The entry that the note of a state leads to, if the caller has a terminal.
    pub(super) async fn piped_entry(&self, state: State) -> Result<Option<Entry<'a>>, EvalError> {
        if !self.question.streams.is_one_terminal() {
            return Ok(None);
        }
        let note = self.note_of_streams(state)?.get().await?;
        let streams = note.as_ref().and_then(entry::decode::<Streams>);
        streams.map(|it| self.host.entry(ANSWER_KIND, self.entry_key_with(state, it))).transpose()
    }

    /// Leaves the note for an answer that has just been recorded, if that serves a terminal.
    pub(super) async fn offer_to_terminals(
        &self,
        state: State,
        inputs: &Inputs,
    ) -> Result<(), EvalError> {
        let streams = self.question.streams;
        if streams.is_piped() && !state.is_of_failure && inputs.contains_key(&capture()) {
            self.note_of_streams(state)?.put(entry::encode(&streams)).await?;
        }
        Ok(())
    }

    pub(super) fn note_of_streams(&self, state: State) -> Result<Entry<'a>, EvalError> {
        let key = Key::new("piped").and(state.digest).and(self.question.variables.digest());
        // The tests get this variable, and it is in the key only at a terminal.
        let is_dumb = self.question.variable("TERM").is_none_or(|it| it == "dumb");
        self.host.entry(PIPED_KIND, key.with([u8::from(is_dumb)]).finish())
    }
}

fn capture() -> Input {
    Input::new(Kind::Machine, CAPTURE)
}
