//! Lets a run in another program outlast its node.
//!
//! The program gets a ticket with its claim, and shows it to the next node. That node then goes on
//! where the first lookup has ended. A new lookup would end elsewhere if an input has changed
//! since, and could not tell the answer that the run replaces from that of a later run.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::question::Question;
use super::tape::Outset;
use super::workspace::Workspace;
use crate::id::ContentId;
use crate::memo::dependency::{Dependency, Fingerprints};

/// What the lookup before a run has found.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ticket {
    /// The first question of the call.
    pub(super) first: ContentId,
    /// The question that has missed.
    pub(super) question: ContentId,
    /// Whether other callers wait for that question.
    pub(super) has_claim: bool,
    pub(super) dir: PathBuf,
    pub(super) outset: Option<Outset>,
    /// The question's answers before this date could not be used.
    not_before: u64,
    inputs: Fingerprints,
}

impl Ticket {
    pub(super) fn new(
        question: &Question,
        workspace: &Workspace,
        has_claim: bool,
        not_before: u64,
        outset: Option<Outset>,
    ) -> Self {
        let mut inputs = question.fingerprints.as_ref().clone();
        // It is a secret of the node.
        inputs.remove(&Dependency::machine());
        let (first, dir) = (question.first, workspace.root().to_owned());
        Self { first, question: question.id, has_claim, dir, outset, not_before, inputs }
    }

    /// Sets inputs back to what they were before the run. A result still gets no record unless the
    /// run has read the same.
    pub(super) fn restore(&self, inputs: &mut Fingerprints) {
        for (input, fingerprint) in inputs {
            *fingerprint = self.inputs.get(input).copied().unwrap_or(*fingerprint);
        }
    }

    /// The date before which the answers to a question are known to be of no use, if there is one.
    pub(super) fn not_before(&self, question: ContentId) -> Option<u64> {
        (question == self.question && self.not_before > 0).then_some(self.not_before)
    }
}

#[cfg(feature = "cli")]
mod text {
    use base64::Engine;
    use base64::prelude::BASE64_STANDARD;

    use super::Ticket;

    /// The next node may be of another release, and must not misread a ticket.
    const FORMAT: &str = "1:";

    impl Ticket {
        pub(crate) fn to_text(&self) -> Option<String> {
            Some(format!("{FORMAT}{}", BASE64_STANDARD.encode(postcard::to_vec(self).ok()?)))
        }

        pub(crate) fn from_text(text: &str) -> Option<Self> {
            postcard::from_bytes(&BASE64_STANDARD.decode(text.strip_prefix(FORMAT)?).ok()?).ok()
        }
    }
}
