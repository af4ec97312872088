//! What a program may change: nothing below a read-only mount, and not the reserved file.
//!
//! Invariant: nothing moves into or out of a read-only mount, and no such mount moves. So the path
//! that a file had at the start decides for the whole run.

use super::super::super::host_call::Errno;
use super::{Entry, FileSystem, parent, strip_directory};
use crate::request::WasmAbi;
use crate::request::mounts::{Access, MountTable, RESERVED_FILE};

impl FileSystem {
    /// Whether this is the reserved name, or is below it.
    pub(super) fn is_reserved(&self, path: &str) -> bool {
        self.abi >= WasmAbi::V3 && path.split('/').next() == Some(RESERVED_FILE)
    }

    /// Checks that the contents and times of an entry may change.
    pub(in super::super) fn check_writable(&self, entry: Entry) -> Result<(), Errno> {
        let path = match entry {
            // A new file can only have the id of an input that was removed, and so was writable.
            Entry::File(id) => self.inputs.files.get(id).map(|(path, _)| path.as_str()),
            Entry::Directory(inode) => self.directory_paths.get(&inode).map(String::as_str),
        };
        if path.is_some_and(|path| self.is_read_only(path)) { Err(Errno::Rofs) } else { Ok(()) }
    }

    /// Checks that an entry may be created, removed or replaced at this path.
    pub(in super::super) fn check_replaceable(&self, path: &str) -> Result<(), Errno> {
        if self.is_reserved(path) {
            return Err(Errno::Perm);
        }
        // On Windows it would separate names, so the paths in a reply have none.
        if path.contains('\\') {
            return Err(Errno::Ilseq);
        }
        let Some(MountTable(mounts)) = &self.mounts else { return Ok(()) };
        let contains_read_only = mounts
            .range(format!("{path}/")..)
            .take_while(|(mount, _)| strip_directory(path, mount).is_some())
            .any(|(_, access)| *access == Access::ReadOnly);
        // The name of a writable mount belongs to the directory above it.
        let is_in_read_only = parent(path).is_some_and(|parent| self.is_read_only(parent));
        if contains_read_only || is_in_read_only || self.is_read_only(path) {
            return Err(Errno::Rofs);
        }
        Ok(())
    }

    fn is_read_only(&self, path: &str) -> bool {
        let Some(MountTable(mounts)) = &self.mounts else { return false };
        let mut ancestors = std::iter::successors(Some(path), |path| parent(path));
        ancestors.find_map(|path| mounts.get(path)) == Some(&Access::ReadOnly)
    }
}
