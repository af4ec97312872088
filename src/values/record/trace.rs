//! Traces: what an evaluation read from its surroundings.
//!
//! The result of a shell command, or of a tool (a cached function of the calling process), depends
//! on files that its request does not list. So its record has a [`Trace`]: one [`Root`] for each
//! dependency, with a hash of what was seen. The result is reused only if all roots have the same
//! hashes in the caller's workspace, the project directory in which it works.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::compact::CollectMap;
use crate::id::{ContentId, Digest};

/// The name of the dependency of results that c804c23 cannot decode. That version takes it for a
/// variable that is not set, and so misses them.
pub(crate) const RESULT_ENCODING: &str = "=encoding";

/// The name of the dependency of all results whose tool has asked other tools. 490660e6 recorded
/// these without it, and without what is needed to check them.
pub(crate) const NESTED: &str = "=nested";

/// How the name of the dependency on the definitions of a nested tool begins.
pub(crate) const NESTED_TOOL: &str = "=tool ";

/// What the fingerprint of a [`Root`] covers. New variants must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RootKind {
    /// The bytes of a file.
    Content,
    /// Whether something exists at a path.
    Absent,
    /// The sorted names and types in a directory.
    Directory,
    /// The sorted matches of a glob.
    Glob,
    /// Everything below a directory. If a trace would have too many roots, one of these for the
    /// whole workspace replaces them.
    Tree,
    /// The target of a symlink.
    LinkText,
    /// The answer to another request.
    Reply,
    /// Something outside of the workspace, for example an environment variable.
    External,
    /// Whether a path is a file or a directory, or nothing.
    Type,
    /// Not a dependency, but a label by which all results of one tool call can be found. The name
    /// is a prefix of the call's arguments. The fingerprint is the id of the call without any file
    /// contents. Further roots of this kind say how a lookup reaches the result.
    Question,
    /// All that a command sees at a path: nothing, a file with its content and mode, a directory
    /// with its mode, or the target of a symlink.
    State,
    /// For commands: the sorted names in a directory, except caches and entries that the command
    /// itself created or removed.
    Names,
}

/// Something that an evaluation read, with its fingerprint at that time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// What it is.
    pub kind: RootKind,
    /// Depends on the kind: for example a path in the workspace, or the name of a variable.
    pub name: String,
    /// A hash of what the evaluation saw.
    pub fingerprint: Digest,
}

impl Root {
    /// How the name of an input begins that a nested tool has in another directory. The rest is
    /// JSON, with that directory and the input's own `kind` and `name`.
    #[cfg(feature = "node")]
    pub(crate) const ELSEWHERE: &str = "=in ";

    /// A hash of those roots that are [inputs](Trace::inputs).
    pub(crate) fn digest_of_inputs(roots: &[Self]) -> Digest {
        let inputs: Vec<_> = roots.iter().filter(|root| root.is_input()).collect();
        Digest::of(&postcard::to_vec(&inputs).expect("plain values encode into memory"))
    }

    fn is_input(&self) -> bool {
        let name = &self.name;
        match self.kind {
            RootKind::Question => false,
            RootKind::External => {
                name != NESTED && name != RESULT_ENCODING && !name.starts_with(NESTED_TOOL)
            }
            _ => true,
        }
    }
}

/// Everything that an evaluation read in the workspace.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Trace {
    /// What it read.
    pub roots: Vec<Root>,
}

impl Trace {
    /// The id of the call that was evaluated: for a tool, its first question.
    pub(crate) fn call(&self) -> Option<ContentId> {
        let root = self.roots.iter().find(|root| root.kind == RootKind::Question)?;
        Some(ContentId::from_bytes(*root.fingerprint.as_bytes()))
    }

    /// The roots that describe the surroundings, and not the call, its inner tools or its result.
    pub(crate) fn inputs(&self) -> impl Iterator<Item = &Root> {
        self.roots.iter().filter(|root| root.is_input())
    }

    /// A hash of the inputs. `None` if some were omitted without a hash, as by version 0.1.0.
    pub(crate) fn inputs_digest(&self) -> Option<Digest> {
        let is_unknown = self.omitted().is_some_and(|it| it.fingerprint == Digest::of(b""));
        (!is_unknown).then(|| Root::digest_of_inputs(&self.roots))
    }

    /// The root that stands for those that did not fit.
    fn omitted(&self) -> Option<&Root> {
        self.roots.iter().find(|root| root.kind == RootKind::Tree)
    }

    /// Whether both may have read some input, and found it different.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes refresh answers"))]
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        if self.omitted() != other.omitted() {
            return true;
        }
        let seen: BTreeMap<_, _> =
            self.inputs().map(|it| ((it.kind, &it.name), it.fingerprint)).collect_map();
        other
            .inputs()
            .any(|it| seen.get(&(it.kind, &it.name)).is_some_and(|own| *own != it.fingerprint))
    }
}
