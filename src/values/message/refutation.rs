//! Refutations: signed statements that a command has ended differently with the same inputs.
//!
//! A refutation is a [`Retraction`] of an id that no question has, with a statement in place of the
//! answer. So it is signed, stored and spread like all retractions, also by nodes that do not know
//! what it means. `docs/internals/protocol.md` has the layout.

#![cfg_attr(
    not(all(unix, feature = "cli")),
    expect(dead_code, reason = "only commands are refuted")
)]

use serde::{Deserialize, Serialize};

use super::retraction::Retraction;
use crate::id::{ContentId, Digest, NodeId};
use crate::identity::Signer;
use crate::membership::Members;
use crate::request::Label;

const MAGIC: [u8; 5] = *b"\0ref:";

/// What one lookup asks about: a command with its variables, or one answer.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(crate) struct Topic([u8; 16]);

impl Topic {
    /// A hash, because all nodes learn it, and an id would let them fetch the answer.
    pub(crate) fn of(id: ContentId) -> Self {
        Self(padded(&blake3::derive_key("evalmesh 2026-12-29 refuted v1", id.as_bytes())))
    }

    /// That of a command's failures. Its first half does not depend on the variables.
    pub(crate) fn of_failures(line: &[u8], variables: &[u8]) -> Self {
        let half = |bytes| padded::<8>(&Self::of(ContentId::of(bytes)).0);
        Self(padded([half(line), half(variables)].as_flattened()))
    }

    /// That of the same command with any variables, under which it is forgotten.
    pub(crate) fn of_forgetting(self) -> Self {
        Self(padded(&self.0[..8]))
    }

    /// Under this, a [`Finding::Failed`] says that the command has passed after a failure.
    pub(crate) fn of_passes(self) -> Self {
        self.within("\0passed")
    }

    /// The same topic in a namespace.
    pub(crate) fn within(self, scope: &str) -> Self {
        Self::of(ContentId::of(&[&self.0, scope.as_bytes()].concat()))
    }

    /// A short name for one node's statements about it.
    pub(crate) fn signed_by(self, node: NodeId) -> u64 {
        Digest::of(&[&self.0[..], node.as_bytes()].concat()).fingerprint()
    }

    /// The first and the last id of its subjects.
    pub(crate) fn bounds(self) -> [ContentId; 2] {
        [0, 0xff].map(|byte| Subject { topic: self, state: [byte; 16] }.id())
    }
}

/// What is refuted: a command in one state of its inputs, or one answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Subject {
    topic: Topic,
    state: [u8; 16],
}

impl Subject {
    pub(crate) fn in_state(topic: Topic, state: Digest) -> Self {
        let hash = Digest::of(&[&topic.0[..], state.as_bytes()].concat());
        Self { topic, state: padded(hash.as_bytes()) }
    }

    pub(crate) fn topic(self) -> Topic {
        self.topic
    }

    pub(crate) fn of_answer(id: ContentId) -> Self {
        Self { topic: Topic::of(id), state: [0; 16] }
    }

    /// That of [`Finding::Labelled`].
    pub(crate) fn of_signer(node: NodeId) -> Self {
        Self::of_answer(ContentId::from_bytes(*node.as_bytes()))
    }

    pub(crate) fn id(self) -> ContentId {
        ContentId::from_bytes(padded([self.topic.0, self.state].as_flattened()))
    }
}

/// Names and certifies the list of a failure's inputs. The default names none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ListHash(pub(crate) [u8; 20]);

impl ListHash {
    const NO_LIST: [u8; 4] = [0; 4];

    pub(crate) fn of(list: Digest) -> Self {
        Self(padded(list.as_bytes()))
    }

    /// What a pass signs in place of a list: a hash of the failures that it follows.
    pub(crate) fn of_pass(failures: Digest) -> Self {
        Self(padded(&[&Self::NO_LIST[..], failures.as_bytes()].concat()))
    }

    /// Whether a list with this hash may exist.
    pub(crate) fn names_list(self) -> bool {
        !self.0.starts_with(&Self::NO_LIST)
    }
}

/// A hash of a label, or zeros for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LabelHash([u8; 6]);

/// What a refutation says of its subject. The numbers are part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Finding {
    /// Its answers so far must not be used. A new run may be cached.
    Outdated = 1,
    /// Nor is a new run cached, for some time.
    Flaky = 2,
    /// As `Flaky`, and listed for people. Of the subjects of one run, one is reported.
    Reported = 3,
    /// New runs may be cached again, despite the refutations up to this time.
    Cleared = 4,
    /// As `Outdated`, but it says nothing about other states of the same files. An early failure,
    /// for example, has few inputs, which many versions of the sources share.
    OutdatedAlone = 5,
    /// A run has failed, whether it knew of a pass or not; see `commands/lookup/failures`.
    Failed = 6,
    /// The signer has made its ordinary retractions up to this time under this label.
    Labelled = 7,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refutation {
    pub(crate) by: NodeId,
    pub(crate) subject: Subject,
    pub(crate) finding: Finding,
    /// In microseconds since 1970.
    pub(crate) at: u64,
    /// For `Cleared`: whether that holds for the refutations of all, and not only the signer's.
    /// For `Failed`: whether it counts for all callers.
    pub(crate) of_anybody: bool,
    /// The signer's label. The fleet forgets that of a short-lived member, and that must not revive
    /// what it has refuted.
    pub(crate) label: LabelHash,
    /// The start of the id of the node on which the command ended in the other way.
    other: [u8; 8],
    /// The start of the name of the command's program.
    program: [u8; 12],
}

impl Refutation {
    pub(crate) fn new(by: NodeId, subject: Subject, finding: Finding, at: u64) -> Self {
        let (label, other, program) = Default::default();
        Self { by, subject, finding, at, of_anybody: false, label, other, program }
    }

    pub(crate) fn with_details(self, label: Option<Label>, other: NodeId, program: &str) -> Self {
        let program = &program[..program.floor_char_boundary(self.program.len())];
        Self {
            label: hash(label),
            other: padded(other.as_bytes()),
            program: padded(program.as_bytes()),
            ..self
        }
    }

    /// A failure has its list in place of the other node and the program.
    pub(crate) fn with_list(self, label: Option<Label>, list: ListHash) -> Self {
        let (other, program) = list.0.split_at(self.other.len());
        Self { label: hash(label), other: padded(other), program: padded(program), ..self }
    }

    pub(crate) fn list(&self) -> ListHash {
        ListHash(padded(&[&self.other[..], &self.program].concat()))
    }

    pub(crate) fn sign(&self, signer: &dyn Signer) -> Retraction {
        let parts = [&MAGIC[..], &[self.finding as u8], &self.label.0, &self.other, &self.program];
        let statement = Digest::from_bytes(padded(&parts.concat()));
        Retraction::sign(signer, (self.subject.id(), statement), self.at, self.of_anybody)
    }

    /// `None` for an ordinary retraction, and for an unknown finding.
    pub(crate) fn of(retraction: &Retraction) -> Option<Self> {
        use Finding::*;
        let (number, rest) = retraction.answer.as_bytes().strip_prefix(&MAGIC)?.split_first()?;
        let (label, rest) = rest.split_first_chunk()?;
        let (other, program) = rest.split_first_chunk()?;
        let (topic, state) = retraction.id.as_bytes().split_first_chunk()?;
        let findings = [Outdated, Flaky, Reported, Cleared, OutdatedAlone, Failed, Labelled];
        Some(Self {
            by: retraction.by,
            subject: Subject { topic: Topic(*topic), state: padded(state) },
            finding: findings.into_iter().find(|finding| *finding as u8 == *number)?,
            at: retraction.until,
            of_anybody: retraction.of_anybody,
            label: LabelHash(*label),
            other: *other,
            program: padded(program),
        })
    }

    /// Whether it says the same as an earlier one.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        self.at >= other.at && *self == Self { at: self.at, ..*other }
    }

    pub(crate) fn has_label(&self, label: Label) -> bool {
        self.label == hash(Some(label))
    }

    /// Whether a node that gets this from the member `sender` stores it. Its signer may have left
    /// or lost its label since, so the word of a sender that could have signed it is enough.
    pub(crate) fn is_authorized(&self, members: &Members, sender: NodeId) -> bool {
        let has_its_label = |node| self.label == hash(members.label(node));
        self.label == hash(None)
            || has_its_label(self.by)
            || has_its_label(sender)
            || (members.is_administrator(sender) && sender != self.by)
    }

    /// Whether the command ended in the other way on this node.
    pub(crate) fn is_against(&self, node: NodeId) -> bool {
        self.is_against_prefix(node.as_bytes())
    }

    /// The same for the start of a node's id.
    pub(crate) fn is_against_prefix(&self, prefix: &[u8]) -> bool {
        prefix.starts_with(&self.other)
    }

    /// That node. Of a former member's id, only the start is known.
    pub(crate) fn other(&self, members: &Members) -> NodeId {
        let mut known = members.admissions().map(|(node, _)| node);
        let found = known.find(|node| self.is_against(*node));
        found.unwrap_or_else(|| NodeId::from_bytes(padded(&self.other)))
    }

    pub(crate) fn program(&self) -> String {
        String::from_utf8_lossy(&self.program).trim_end_matches('\0').to_owned()
    }
}

impl Retraction {
    /// Whether a node that gets this from the member `sender` stores it, whatever its kind is.
    pub(crate) fn is_taken_from(&self, sender: NodeId, members: &Members) -> bool {
        match Refutation::of(self) {
            Some(refutation) if !self.of_anybody => refutation.is_authorized(members, sender),
            _ => self.is_authorized(members, sender),
        }
    }
}

fn hash(label: Option<Label>) -> LabelHash {
    LabelHash(label.map_or([0; 6], |label| padded(Digest::of(label.as_bytes()).as_bytes())))
}

/// The first `N` bytes, filled up with zeros.
fn padded<const N: usize>(bytes: &[u8]) -> [u8; N] {
    std::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    #[test]
    fn a_refutation_has_the_documented_layout() {
        let key = Identity::from_seed([1; 32]);
        let subject = Subject::in_state(Topic([7; 16]), Digest::of(b"state"));
        let refutation = Refutation::new(key.node(), subject, Finding::Reported, 5);
        let other = NodeId::from_bytes([b'o'; 32]);
        let refutation = refutation.with_details(None, other, "a-long-nameä");
        let signed = refutation.sign(&key);
        assert_eq!(signed.answer.as_bytes(), b"\0ref:\x03\0\0\0\0\0\0ooooooooa-long-name\0");
        assert!(signed.id.as_bytes().starts_with(&[7; 16]));
        assert_eq!(Refutation::of(&signed), Some(refutation));
        assert_eq!(Refutation::of(&Retraction { answer: Retraction::NO_ANSWER, ..signed }), None);
    }
}
