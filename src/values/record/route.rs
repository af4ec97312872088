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

/// A question of a route and its answer, each by its fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RouteStep {
    pub(crate) question: u64,
    pub(crate) list: u64,
}

impl RouteStep {
    /// In place of a list: the answer is the result.
    const END: u64 = 0;
    /// A list that no route has.
    pub(crate) const NOWHERE: u64 = u64::MAX;

    pub(crate) fn through(question: ContentId, list: Digest) -> Self {
        Self { question: question.fingerprint(), list: list.fingerprint() }
    }

    pub(crate) fn end_at(question: ContentId) -> Self {
        Self { question: question.fingerprint(), list: Self::END }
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

impl Trace {
    /// The steps at which the latest answer wins. Version 0.1.0 has not recorded them.
    pub(crate) fn route(&self) -> impl Iterator<Item = RouteStep> {
        // Most results answer the call's first question, and are spared a root for that.
        let direct = self.call().filter(|_| self.roots.len() == 1).map(RouteStep::end_at);
        self.roots.iter().filter_map(RouteStep::of).chain(direct)
    }
}
