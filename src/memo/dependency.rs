//! [`Dependency`] names something that a tool read.
//!
//! Lists of dependencies are recorded as ordinary replies. A lookup that finds such a list
//! fingerprints its entries to compute the next cache key.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::EvalError;
use crate::id::{ContentId, Digest};
pub(crate) use crate::record::{NESTED, NESTED_TOOL, RESULT_ENCODING};
use crate::record::{Record, RootKind};
use crate::reply::{Payload, Reply};

/// The name of the only file in a reply that is a dependency list.
const LIST_FILE: &str = "look";

/// The name of the dependency on the workspace's absolute path. It has the same kind as environment
/// variables, and the `=` keeps it from colliding with one.
pub(crate) const WORKSPACE_LOCATION: &str = "=folder";

/// The name of the dependency of notes that stay on one machine. Its fingerprint is a secret of the
/// node, so no other node can compute the ids that follow from it.
const MACHINE: &str = "=machine";

/// How the name of the dependency on all inputs of a command begins.
pub(crate) const COMMAND_INPUTS: &str = "=command ";

/// Something that a tool or command read, such as a file's content or a directory listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) kind: RootKind,
    /// Depending on `kind`: a machine-independent path, a glob pattern, the name of an environment
    /// variable, or the id of another tool's answer.
    pub(crate) name: String,
}

/// Dependencies, each with a hash of what was read.
pub(crate) type Fingerprints = BTreeMap<Dependency, Digest>;

impl Dependency {
    /// The dependency named [`MACHINE`].
    pub(crate) fn machine() -> Self {
        Self { kind: RootKind::External, name: MACHINE.to_owned() }
    }

    /// The dependency named [`NESTED`].
    pub(crate) fn nested() -> Self {
        Self { kind: RootKind::External, name: NESTED.to_owned() }
    }

    /// The dependency on the definitions of the tools with this name.
    pub(crate) fn on_tool(name: &str) -> Self {
        Self { kind: RootKind::External, name: format!("{NESTED_TOOL}{name}") }
    }

    /// The name that was given to [`Self::on_tool`].
    pub(crate) fn tool(&self) -> Option<&str> {
        self.name.strip_prefix(NESTED_TOOL).filter(|_| self.kind == RootKind::External)
    }

    /// The dependency on the answer to a question.
    pub(crate) fn on_answer(question: ContentId) -> Self {
        Self { kind: RootKind::Reply, name: question.to_string() }
    }

    /// Encodes a dependency list as a reply. Unlike a tool's reply, it has no stdout.
    pub(crate) fn encode_list(dependencies: &[Self]) -> Result<Reply, EvalError> {
        let bytes = postcard::to_vec(dependencies)
            .map_err(|error| EvalError::Failed(format!("cannot encode dependencies: {error}")))?;
        let data = Payload::Inline(bytes.into());
        let file = crate::reply::OutputFile { path: LIST_FILE.parse()?, executable: false, data };
        Ok(Reply { stdout: None, files: vec![file], ..Reply::ok(Bytes::new()) })
    }

    /// Whether this is the record of a dependency list, and not of a result.
    pub(crate) fn is_list(record: &Record) -> bool {
        matches!((&record.stdout, &record.files[..]), (None, [it]) if it.path.as_str() == LIST_FILE)
    }

    /// Decodes a dependency list. Returns `None` for a tool's own reply.
    pub(crate) fn decode_list(reply: &Reply) -> Option<Vec<Self>> {
        match (&reply.stdout, &reply.files[..]) {
            (None, [file]) if file.path.as_str() == LIST_FILE => {
                postcard::from_bytes(file.data.bytes()?).ok()
            }
            _ => None,
        }
    }
}
