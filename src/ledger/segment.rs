//! A handle to a segment: one of the files in which the ledger, a node's append-only log, stores
//! its numbered entries. Readers share it, and each part of the index points to its segment.

use std::io;
use std::sync::Arc;

use crate::id::NodeId;

use super::frame::Salt;
use super::storage::StorageFile;

/// A segment file.
pub(super) struct Segment {
    /// The sequence number of the first entry, from which the file is named.
    pub(super) first: u64,
    /// `None` in a placeholder that stands for deleted or missing entries.
    pub(super) file: Option<Arc<dyn StorageFile>>,
    /// The seed of the file's checksums. It differs between segments and nodes, so that bytes
    /// copied from another segment are rejected.
    pub(super) salt: Salt,
    /// The node that owns the ledger.
    pub(super) owner: NodeId,
}

impl Segment {
    pub(super) fn new(node: NodeId, first: u64, file: Option<Arc<dyn StorageFile>>) -> Arc<Self> {
        Arc::new(Self { first, file, salt: Salt::new(node, first), owner: node })
    }

    /// The file. Fails for a placeholder.
    pub(super) fn file(&self) -> io::Result<&Arc<dyn StorageFile>> {
        self.file.as_ref().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}
