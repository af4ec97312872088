//! The directories of a wasm request that stand for directories of its caller.
//!
//! Requests and replies are released and cannot grow. So from ABI 3 on, one name of a file is
//! reserved, and the program never sees it. As an input it holds the [`MountTable`]. As an output
//! it holds the [`NameChanges`], and is absent if there are none.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{RelPath, Request, Slot, Source};
use crate::payload::Payload;

/// The first version of the wasm ABI that has mounts.
pub(crate) const FIRST_ABI: u32 = 3;
pub(crate) const RESERVED_FILE: &str = ".evalmesh-mounts";

/// What a program may do below a mount. Part of ids, so new variants must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Access {
    ReadOnly,
    Writable,
}

/// The mounts by their paths in the program. The path of the root is empty. For a file, the
/// innermost mount decides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountTable(pub(crate) BTreeMap<String, Access>);

impl MountTable {
    /// Adds the table to a wasm request.
    pub(crate) fn add_to(&self, mut request: Request) -> Request {
        request.program.abi = request.program.abi.max(FIRST_ABI);
        let bytes = postcard::to_vec(self).expect("plain values into memory always encode");
        request.input(Slot::File(reserved_file()), Source::Payload(Payload::Inline(bytes.into())))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(bytes) {
            Ok((table, [])) => Some(table),
            _ => None,
        }
    }
}

/// Whether an input file of this request would be taken for the table.
pub(crate) fn is_table(request: &Request, path: &RelPath) -> bool {
    request.program.abi >= FIRST_ABI && path.as_str() == RESERVED_FILE
}

pub(crate) fn reserved_file() -> RelPath {
    RelPath(RESERVED_FILE.into())
}

/// What a program has done that the files of its reply do not show. All lists are sorted.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NameChanges {
    /// The input files and directories that are no longer at their paths.
    pub(crate) removed: Vec<String>,
    /// The old paths of input files and directories, by their new ones.
    pub(crate) moved_from: BTreeMap<RelPath, RelPath>,
    pub(crate) new_directories: Vec<RelPath>,
}

impl NameChanges {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("plain values into memory always encode").into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}
