//! What the result of a tool owes to the tools that it has asked.
//!
//! Invariant: an outer result is used only if each nested call, made now, would be a hit with the
//! same answer. That has two parts:
//!
//! - The inner tool must be *defined* as it was. This is in the outer key: the dependency on a
//!   tool's name stands for the [`Definitions`] that the calling process has under that name.
//! - The inner *answer* must be the one that was used, within the inner tool's age and trust. The
//!   outer reply lists these as [`UsedAnswers`]. They are not in the key, so that all callers who
//!   find them outdated meet at one question, and one of them replaces the reply.
//!
//! A tape has no ages and no replacing, so there the answers are in the key too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::workspace::{Workspace, elsewhere};
use crate::compact::SortCompact;
use crate::id::{ContentId, Digest};
use crate::memo::dependency::{COMMAND_INPUTS, Dependency};
use crate::memo::fingerprint::tagged;
use crate::record::{NESTED_ANSWERS, RootKind};
use crate::reply::{OutputFile, Payload, Reply};
use crate::request::Accept;

/// All that decides what a call of a tool returns, besides its arguments and inputs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Definition {
    /// The hash of its name, version, function, keys, sample, class and scope.
    pub(super) id: ContentId,
    pub(super) own_dir: Option<PathBuf>,
    pub(super) is_strict: bool,
    pub(super) records_without_dependencies: bool,
    pub(super) max_age: Option<Duration>,
    pub(super) accept: Option<Accept>,
    pub(super) reads_cache: bool,
    pub(super) has_tape: bool,
}

/// The definitions that a process has under one name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Definitions(pub(super) Arc<BTreeSet<Definition>>);

pub(super) type DefinitionsByName = BTreeMap<String, Definitions>;

/// The definitions that a run has asked, directly or not, each with its name.
pub(super) type Chosen = BTreeSet<(String, Definition)>;

/// The outer tool, as far as it decides which differences between definitions matter.
pub(super) struct Outer<'a> {
    pub(super) workspace: &'a Workspace,
    pub(super) reads_cache: bool,
    pub(super) has_tape: bool,
    /// A random name of the outer tool's function with its captured values.
    pub(super) copy: Digest,
    /// A name of its process, if that is another program.
    pub(super) process: Option<Digest>,
}

impl Definition {
    /// The definition as the outer tool sees it, the same on all machines.
    pub(super) fn seen_by(&self, outer: &Outer<'_>) -> Vec<u8> {
        let dir = self.own_dir.as_deref().map(|dir| outer.workspace.relative(dir));
        let dir = dir.map(|dir| dir.components().collect::<PathBuf>().into_os_string());
        let dir = dir.map(std::ffi::OsString::into_encoded_bytes);
        // A tape has no ages and producers, and is passed on to nested tools.
        let on_node = (!outer.has_tape).then_some((self.max_age, &self.accept, self.has_tape));
        // A session that records everything anew is replayed with other policies.
        let always_runs = outer.reads_cache && !self.reads_cache;
        let flags = (self.is_strict, self.records_without_dependencies, always_runs);
        postcard::to_vec(&(self.id, dir, on_node, flags)).expect("plain values encode into memory")
    }
}

impl Definitions {
    fn distinct(&self, outer: &Outer<'_>) -> BTreeSet<Vec<u8>> {
        self.0.iter().map(|it| it.seen_by(outer)).collect()
    }

    /// Whether it cannot be told which of them the outer tool asks.
    pub(super) fn is_ambiguous(&self, outer: &Outer<'_>) -> bool {
        self.distinct(outer).len() > 1
    }

    /// The fingerprint of the dependency on their name. If they are ambiguous, another copy of the
    /// outer tool may have captured another one, so it gets another fingerprint. A tape is for
    /// other processes, so it has the copy beside the key; see `Entry::recorded_by`.
    pub(super) fn fingerprint(&self, outer: &Outer<'_>) -> Digest {
        let distinct = self.distinct(outer);
        let copy = (distinct.len() > 1 && !outer.has_tape).then_some(outer.copy);
        let bytes = postcard::to_vec(&(distinct, copy));
        tagged(b"definitions", &bytes.expect("plain values encode into memory"))
    }
}

/// The answer of a nested call, with the terms on which the inner tool uses answers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct UsedAnswer {
    pub(super) id: ContentId,
    pub(super) answer: Digest,
    pub(super) max_age: Option<Duration>,
    /// The inner tool's own. Without one, it has that of whoever calls the outer tool.
    pub(super) accept: Option<Accept>,
    /// For an observation, the lists that have led to its question; see `Question::lists`. Another
    /// run may have read other files, and its list then leads a call to another answer.
    pub(super) lists: Vec<(ContentId, Digest)>,
    /// Whether it stands for one of those lists.
    #[serde(skip)]
    pub(super) is_list: bool,
}

impl UsedAnswer {
    /// The lists as answers in their own right. They have no age.
    pub(super) fn lists(&self) -> impl Iterator<Item = Self> {
        self.lists.iter().map(|&(id, answer)| Self {
            id,
            answer,
            max_age: None,
            accept: self.accept.clone(),
            lists: Vec::new(),
            is_list: true,
        })
    }
}

/// The answers of the calls that a tool has made itself. Each lists those of its own calls.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsedAnswers {
    pub(super) answers: BTreeSet<UsedAnswer>,
    /// Whether a lookup cannot know how some inner tool is defined. Such a result is used only by a
    /// policy that forbids running the tool.
    pub(super) is_uncheckable: bool,
}

/// Why a caller does not get one of the answers that a tool's result was made from, if so.
#[cfg(feature = "cli")]
pub(crate) async fn why_nested_is_missing(
    host: &crate::client::Host,
    reply: &Reply,
) -> Result<Option<crate::error::NotHeld>, crate::error::EvalError> {
    use crate::error::NotHeld;

    let (mut pending, mut seen) = (vec![UsedAnswers::of(reply)], BTreeSet::new());
    while let Some(used) = pending.pop() {
        let Some(used) = used else { return Ok(Some(NotHeld::Untrusted)) };
        for used in used.answers.into_iter().filter(|it| seen.insert((it.id, it.answer))) {
            let terms = crate::request::Terms::default();
            match host.answer_on_terms(used.id, host.accepted(), terms).await? {
                Some(it) if it.reply.answer() == used.answer => {
                    pending.push(UsedAnswers::of(&it.reply));
                }
                Some(_) => return Ok(Some(NotHeld::Retracted)),
                None => return Ok(Some(NotHeld::Untrusted)),
            }
        }
    }
    Ok(None)
}

impl UsedAnswers {
    /// Those of a reply. `None` if they cannot be read.
    pub(super) fn of(reply: &Reply) -> Option<Self> {
        match reply.files.iter().find(|file| file.path.as_str() == NESTED_ANSWERS) {
            Some(file) => postcard::from_bytes(file.data.bytes()?).ok(),
            None => Some(Self::default()),
        }
    }

    pub(super) fn add_to(&self, reply: &mut Reply) {
        let bytes = postcard::to_vec(self).expect("plain values encode into memory");
        let path = NESTED_ANSWERS.parse().expect("a valid path");
        reply.files.push(OutputFile {
            path,
            executable: false,
            data: Payload::Inline(bytes.into()),
        });
        reply.files.sort_compact_by(|one, other| one.path.cmp(&other.path));
    }

    /// An id for a question together with these answers. A pure tool has one result for it.
    pub(super) fn with_question(&self, id: ContentId) -> ContentId {
        if self.answers.is_empty() {
            return id;
        }
        ContentId::of(&postcard::to_vec(&(id, self)).expect("plain values encode into memory"))
    }

    /// The same answers as dependencies.
    pub(super) fn fingerprints(&self) -> impl Iterator<Item = (Dependency, Digest)> {
        self.answers.iter().map(|used| (Dependency::on_answer(used.id), used.answer))
    }
}

/// Whether an input is the answer of a nested call or command.
pub(super) fn is_answer(input: &Dependency) -> bool {
    let inner = elsewhere(input.kind, &input.name).map(|(_, inner)| inner.kind);
    inner.unwrap_or(input.kind) == RootKind::Reply
}

/// Whether a key has answers of nested tools, and not all that is needed to check them. 490660e6
/// made such keys. A command adds an answer too, but always together with its inputs.
pub(super) fn has_unchecked_calls<'a>(key: impl IntoIterator<Item = &'a Dependency>) -> bool {
    let (mut answers, mut commands) = (0, 0);
    for dependency in key {
        if *dependency == Dependency::nested() {
            return false;
        }
        let inner = elsewhere(dependency.kind, &dependency.name).map(|(_, inner)| inner);
        let Dependency { kind, name } = inner.as_ref().unwrap_or(dependency);
        answers += usize::from(*kind == RootKind::Reply);
        commands += usize::from(*kind == RootKind::External && name.starts_with(COMMAND_INPUTS));
    }
    answers > commands
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain() -> Definition {
        Definition {
            id: ContentId::of(b"model"),
            own_dir: None,
            is_strict: false,
            records_without_dependencies: true,
            max_age: None,
            accept: None,
            reads_cache: true,
            has_tape: false,
        }
    }

    /// The fingerprint for a copy of an outer tool in `/top`, with or without a tape.
    fn seen<const N: usize>(all: [Definition; N], copy: &str, has_tape: bool) -> Digest {
        let (workspace, copy) = (Workspace::new("/top".into()), Digest::of(copy.as_bytes()));
        let outer =
            Outer { workspace: &workspace, reads_cache: true, has_tape, copy, process: None };
        Definitions(Arc::new(all.into())).fingerprint(&outer)
    }

    #[test]
    fn each_setting_counts_unless_a_tape_ignores_it() {
        for (other, counts_on_tape) in [
            (Definition { id: ContentId::of(b"other"), ..plain() }, true),
            (Definition { own_dir: Some("/top".into()), ..plain() }, true),
            (Definition { is_strict: true, ..plain() }, true),
            (Definition { records_without_dependencies: false, ..plain() }, true),
            (Definition { reads_cache: false, ..plain() }, true),
            (Definition { max_age: Some(Duration::ZERO), ..plain() }, false),
            (Definition { accept: Some(Accept::Members), ..plain() }, false),
            (Definition { has_tape: true, ..plain() }, false),
        ] {
            let differs = |tape| seen([other.clone()], "", tape) != seen([plain()], "", tape);
            assert_eq!((differs(false), differs(true)), (true, counts_on_tape), "{other:?}");
        }
    }

    #[test]
    fn copies_of_the_outer_tool_differ_only_if_they_have_a_choice() {
        assert_eq!(seen([plain()], "one", false), seen([plain()], "other", false));
        let both = || [plain(), Definition { is_strict: true, ..plain() }];
        assert_ne!(seen(both(), "one", false), seen(both(), "other", false));
    }

    #[test]
    fn only_answers_beyond_those_of_commands_are_nested_calls() {
        let answer = |name: &str| Dependency { kind: RootKind::Reply, name: name.to_owned() };
        let command = Dependency { kind: RootKind::External, name: format!("{COMMAND_INPUTS}1") };
        assert!(has_unchecked_calls(&[answer("a")]));
        assert!(has_unchecked_calls(&[answer("a"), answer("b"), command.clone()]));
        assert!(!has_unchecked_calls(&[answer("a"), command]));
        assert!(!has_unchecked_calls(&[answer("a"), Dependency::nested()]));
    }
}
