//! The route by which a lookup reaches the result of a tool.
//!
//! Each question on the way is answered with a list of inputs, and the last with the result. Runs
//! that do not know of each other may record different lists for one question. Neither side can
//! then name the other's results, but it can retract all that have left its own route.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes run tools"))]

use serde::{Deserialize, Serialize};

use super::{Root, RootKind, Trace};
use crate::id::{ContentId, Digest};

/// The name of the roots that hold steps. Their kind makes all releases ignore them as inputs.
const ROOT_NAME: &str = "=step";
/// The same for the root with the digest of the key's inputs.
const KEY_NAME: &str = "=key";

/// A question of a route and its answer, each by its fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteStep {
    pub(crate) question: u64,
    pub(crate) list: u64,
}

impl RouteStep {
    /// In place of a list: the answer is the result.
    const END: u64 = 0;

    pub(crate) fn through(question: ContentId, list: Digest) -> Self {
        Self { question: question.fingerprint(), list: list.fingerprint() }
    }

    pub(crate) fn end_at(question: ContentId) -> Self {
        Self { question: question.fingerprint(), list: Self::END }
    }

    /// Every route that has this question is off this step.
    pub(crate) fn taken_by_none(question: ContentId) -> Self {
        Self { question: question.fingerprint(), list: u64::MAX }
    }

    /// The first half is zeros. Steps from one question sort next to each other.
    pub(crate) fn to_bytes(self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[16..24].copy_from_slice(&self.question.to_be_bytes());
        bytes[24..].copy_from_slice(&self.list.to_be_bytes());
        bytes
    }

    /// Ignores the first half.
    pub(crate) fn from_bytes(bytes: &[u8; 32]) -> Self {
        let (words, _) = bytes.as_chunks();
        Self { question: u64::from_be_bytes(words[2]), list: u64::from_be_bytes(words[3]) }
    }

    pub(crate) fn to_root(self) -> Root {
        let fingerprint = Digest::from_bytes(self.to_bytes());
        Root { kind: RootKind::Question, name: ROOT_NAME.to_owned(), fingerprint }
    }

    pub(crate) fn of(root: &Root) -> Option<Self> {
        // The call of a command is named by its program.
        let is_step = root.kind == RootKind::Question
            && root.name == ROOT_NAME
            && root.fingerprint.fingerprint() == 0;
        is_step.then(|| Self::from_bytes(root.fingerprint.as_bytes()))
    }
}

impl Root {
    /// Whether this root of a tool is about the lookup, and not about the run.
    pub(crate) fn is_of_route(&self) -> bool {
        self.kind == RootKind::Question && [ROOT_NAME, KEY_NAME].contains(&self.name.as_str())
    }
}

impl Trace {
    /// Notes the inputs in the result's key, which also has those that only earlier runs have read.
    pub(crate) fn note_key(&mut self, key: &Self) {
        let name = KEY_NAME.to_owned();
        let root = |fingerprint| Root { kind: RootKind::Question, name, fingerprint };
        self.roots.extend(key.inputs_digest().map(root));
    }

    /// The digest of what the run has read, and that of its key's inputs if there are more. A node
    /// that does not hold the result can only know the latter.
    pub(crate) fn digests(&self) -> impl Iterator<Item = Digest> {
        let labels = self.roots.iter().filter(|it| it.kind == RootKind::Question).skip(1);
        let of_key = labels.filter(|it| it.name == KEY_NAME).map(|it| it.fingerprint);
        self.inputs_digest().into_iter().chain(of_key)
    }

    /// The steps at which the latest answer wins. Version 0.1.0 has not recorded them.
    pub(crate) fn route(&self) -> impl Iterator<Item = RouteStep> {
        // Most results answer the call's first question, and are spared a root for that.
        let direct = self.call().filter(|_| self.roots.len() == 1).map(RouteStep::end_at);
        self.roots.iter().filter_map(RouteStep::of).chain(direct)
    }
}
