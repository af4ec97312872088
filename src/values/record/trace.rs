//! Traces: what an evaluation read from its surroundings.
//!
//! The result of a shell command, or of a tool (a cached function of the calling process), depends
//! on files that its request does not list. So its record has a [`Trace`]: one [`Root`] for each
//! dependency, with a hash of what was seen. The result is reused only if all roots have the same
//! hashes in the caller's workspace, the project directory in which it works.

use serde::{Deserialize, Serialize};

use crate::id::Digest;

/// What a [`Root`] is about. New ones must be added at the end.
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
    /// Everything in a directory. Stands for the whole workspace if there are too many roots.
    Tree,
    /// The text of a symbolic link.
    LinkText,
    /// The answer to another request.
    Reply,
    /// Something outside of the workspace, for example an environment variable.
    External,
    /// Whether a path is a file or a folder, or nothing.
    Type,
    /// The call of a tool, without what the tool then looked at. The root's name is the beginning
    /// of the arguments. Its fingerprint is the id of the question.
    Question,
    /// All that a command sees at a path: nothing, a file with its content and mode, a folder with
    /// its mode, or the text of a link.
    State,
    /// The sorted names in a folder, without those that do not count: caches, and what the command
    /// made or removed itself.
    Names,
}

/// Something that an evaluation read, with its fingerprint at that time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// What it is.
    pub kind: RootKind,
    /// Depends on the kind: for example a path in the workspace, or the name of a variable.
    pub name: String,
    /// Its fingerprint.
    pub fingerprint: Digest,
}

/// Everything that an evaluation read in the workspace.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Trace {
    /// What it read.
    pub roots: Vec<Root>,
}
