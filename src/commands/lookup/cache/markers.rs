//! The markers that failures leave, for the next run on the same inputs to compare with.
//!
//! A failure may be tied to its checkout or its terminal, and print something else in other places.
//! Its status holds there all the same. So it is also marked in the state that all places share,
//! with a note of its own place.

use bytes::Bytes;

use super::{Cache, Scope, State};
use crate::commands::key::input;
use crate::error::EvalError;
use crate::memo::entry::Key;
use crate::record::{Evaluated, Trace};
use crate::reply::{OutputFile, Payload, Reply};

/// The kind of a marker. Like a refutation, it stands in the way for a limited time.
pub(super) const FAILED_ONCE: &str = "command-failed";

impl Cache<'_> {
    /// `own` has the states of the failure's verdict and answer, which are one unless it is tied.
    pub(super) async fn mark_failure(&self, own: &[State], reply: &Reply) -> Result<(), EvalError> {
        for state in own {
            let (entry, mut marker) = (self.entry(FAILED_ONCE, *state)?, self.marker(reply));
            if Some(state) != own.last() {
                // The same failure without a place says more.
                let earlier =
                    entry.get_unless_older(self.max_age_of_markers(reply)?, false).await?;
                if earlier.is_some_and(|it| it.files.is_empty()) {
                    continue;
                }
                marker.reply.files.push(self.place());
            }
            entry.put(marker).await?;
        }
        Ok(())
    }

    /// Whether only the status of a marker can be compared with a run here.
    pub(super) fn is_of_other_place(&self, marker: &Reply) -> bool {
        marker.files.first().is_some_and(|it| it.data.bytes() != self.place().data.bytes())
    }

    /// A run's status and output, without its files.
    pub(super) fn marker(&self, reply: &Reply) -> Evaluated {
        let reply = Reply { files: Vec::new(), ..reply.clone() };
        Evaluated { reply, trace: Some(Trace { roots: vec![self.title()] }), upstream: Vec::new() }
    }

    fn place(&self) -> OutputFile {
        let [way, width] = [input::WAY_IN, input::OUTPUT_WIDTH]
            .map(|name| input::machine_property(name, &self.question.dirs));
        let place = Key::new("place").and(self.key(Scope::Folder)).with(way).with(width).finish();
        OutputFile {
            path: "place".parse().expect("a plain name"),
            executable: false,
            data: Payload::Inline(Bytes::copy_from_slice(place.as_bytes())),
        }
    }
}
