//! The in-memory file system that a WASI program sees during one *evaluation*: a run that turns a
//! request into a reply, which may be cached.
//!
//! It starts with the *inputs*, the files of the program's request, which are copied on write.
//! Files that the program creates, changes or moves are *outputs*, and go into its reply at the end
//! ([`FileSystem::into_changed`]).
//!
//! The tree is one flat map of normalised paths: the root is the empty path, and no path contains
//! `.`, `..` or an empty part. There are no links.
//!
//! Invariant: every copied or written byte and every path is charged to the evaluation's [`Budget`]
//! of host memory. Exceeding it ends the evaluation, so such errors need no rollback.

mod access;
mod inputs;
#[cfg(test)]
mod tests;
mod times;

use std::collections::BTreeMap;

use bytes::Bytes;

use self::inputs::Inputs;
use self::times::Timeline;
pub(super) use self::times::{FileTimes, NewTime};
use super::super::budget::{Budget, Usage};
use super::super::host_call::{Errno, HostError};
use super::super::limits::MAX_FILE_NAME_BYTES;
use crate::error::LimitHit;
use crate::limits::{MAX_OUTPUT_FILES, MAX_PATH};
use crate::request::WasmAbi;
use crate::request::mounts::MountTable;

/// The index of a file's content in `FileSystem::files`. The content exists until its path and all
/// its descriptors are gone.
pub(super) type FileId = usize;

pub(super) const ROOT_INODE: u64 = 1;

/// A directory or file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    /// A directory, by its inode.
    Directory(u64),
    /// A file.
    File(FileId),
}

/// The result of [`FileSystem::resolve`].
pub(super) struct Resolved {
    /// The normalised path. It need not exist.
    pub(super) path: String,
    /// Whether the original path ended in `/`, `.` or `..`.
    pub(super) must_be_directory: bool,
    /// Whether its last part was `.` or `..`, which cannot be removed or renamed.
    pub(super) ends_in_dots: bool,
}

#[derive(Debug)]
enum Data {
    /// The bytes of an input, which the program has not changed.
    Input(Bytes),
    /// Bytes that the program has written or changed.
    Written(Vec<u8>),
}

#[derive(Debug)]
struct File {
    data: Data,
    /// How many paths and open descriptors refer to it.
    ref_count: usize,
    /// Whether the program created, changed or moved it.
    is_output: bool,
    /// Whether only descriptors refer to it.
    is_unlinked: bool,
    /// Whether the program created it. Otherwise its id is its index among the inputs.
    is_new: bool,
}

/// The files and directories of one evaluation.
#[derive(Debug)]
pub(super) struct FileSystem {
    abi: WasmAbi,
    /// All files and directories by path.
    entries: BTreeMap<String, Entry>,
    /// The paths of the directories in `entries`, by inode.
    directory_paths: BTreeMap<u64, String>,
    /// The contents of files, by [`FileId`].
    files: Vec<File>,
    /// Unused indices of `files`.
    free_ids: Vec<FileId>,
    inputs: Inputs,
    /// The table of the request, with `/tmp` added.
    mounts: Option<MountTable>,
    timeline: Timeline,
    /// The inode of the most recently created directory.
    last_directory_inode: u64,
    /// How many more directories the program may create.
    directories_left: usize,
    /// How many files have `is_output` set.
    output_count: usize,
    /// The request's limit for `output_count`.
    max_outputs: u64,
    budget: Budget,
}

impl FileSystem {
    /// Resolves `path` against the directory `base`. All parts but the last must exist. Absolute
    /// paths, and paths that would leave `base` (in ABI 2: the root), are refused.
    pub(super) fn resolve(&self, base: &str, path: &str) -> Result<Resolved, Errno> {
        if path.is_empty() {
            return Err(Errno::Noent);
        }
        if path.starts_with('/') {
            return Err(Errno::Notcapable);
        }
        let mut resolved = base.to_owned();
        for part in path.split('/') {
            if part.is_empty() || (part == "." && self.abi == WasmAbi::V2) {
                continue;
            }
            match self.get(&resolved) {
                Some(Entry::Directory(_)) => {}
                Some(Entry::File(_)) => return Err(Errno::Notdir),
                None => return Err(Errno::Noent),
            }
            if part == "." {
                continue;
            }
            if part == ".." {
                if resolved == base && self.abi >= WasmAbi::V3 {
                    return Err(Errno::Notcapable);
                }
                let parent = parent(&resolved).ok_or(Errno::Notcapable)?.len();
                resolved.truncate(parent);
                continue;
            }
            // From ABI 3 on, a name with a backslash is missing, and only making it fails.
            if part.contains('\0') || (self.abi == WasmAbi::V2 && part.contains('\\')) {
                return Err(Errno::Ilseq);
            }
            if !resolved.is_empty() {
                resolved.push('/');
            }
            resolved.push_str(part);
            // An input may have a longer name, and programs skip a directory that they cannot list.
            let is_input = || self.abi >= WasmAbi::V3 && self.get(&resolved).is_some();
            if (part.len() > MAX_FILE_NAME_BYTES && !is_input()) || resolved.len() > MAX_PATH {
                return Err(Errno::Nametoolong);
            }
        }
        let ends_in_dots =
            matches!(path.trim_end_matches('/').rsplit('/').next(), Some("." | ".."));
        let must_be_directory = ends_in_dots || path.ends_with('/');
        Ok(Resolved { path: resolved, must_be_directory, ends_in_dots })
    }

    pub(super) fn get(&self, path: &str) -> Option<Entry> {
        self.entries.get(path).copied()
    }

    /// Whether the entry of a descriptor has no path any more. ABI 2 does not tell.
    pub(super) fn is_removed(&self, entry: Entry) -> bool {
        self.abi >= WasmAbi::V3
            && match entry {
                Entry::Directory(inode) => !self.directory_paths.contains_key(&inode),
                Entry::File(id) => self.files[id].is_unlinked,
            }
    }

    pub(super) fn link_count(&self, entry: Entry) -> u64 {
        u64::from(!self.is_removed(entry))
    }

    /// Adds an entry at an unused path.
    fn add(&mut self, path: &str, entry: Entry) -> Result<(), LimitHit> {
        self.budget.charge(Usage::name(path))?;
        self.entries.insert(path.to_owned(), entry);
        if let Entry::Directory(inode) = entry {
            self.directory_paths.insert(inode, path.to_owned());
        }
        Ok(())
    }

    fn remove(&mut self, path: &str) {
        let Some(entry) = self.entries.remove(path) else { return };
        self.budget.refund(Usage::name(path));
        if let Entry::Directory(inode) = entry {
            self.directory_paths.remove(&inode);
        }
    }

    /// The entries of a directory, sorted by name.
    pub(super) fn list(&self, path: &str) -> Vec<(String, Entry)> {
        let direct_child = |(full, entry): (&String, &Entry)| {
            let name = strip_directory(path, full)?;
            (!name.contains('/')).then(|| (name.to_owned(), *entry))
        };
        self.subtree(path).filter_map(direct_child).collect()
    }

    /// All entries below a directory, sorted.
    fn subtree(&self, path: &str) -> impl Iterator<Item = (&String, &Entry)> {
        let prefix = if path.is_empty() { String::new() } else { format!("{path}/") };
        let from = self.entries.range(prefix.clone()..);
        from.take_while(move |(full, _)| full.starts_with(&prefix))
            .filter(|(full, _)| !full.is_empty())
    }

    /// Creates an empty file at an unused path.
    pub(super) fn create(&mut self, path: &str) -> Result<FileId, HostError> {
        self.check_replaceable(path)?;
        let id = self.free_ids.pop().unwrap_or(self.files.len());
        let file = File {
            data: Data::Written(Vec::new()),
            ref_count: 1,
            is_output: false,
            is_unlinked: false,
            is_new: true,
        };
        match self.files.get_mut(id) {
            Some(slot) => *slot = file,
            None => self.files.push(file),
        }
        if let Err(error) = self.mark_as_output(id) {
            self.free_ids.push(id);
            return Err(error);
        }
        self.add(path, Entry::File(id))?;
        self.record_change_of_parent(path);
        self.timeline.record_change(Entry::File(id));
        Ok(id)
    }

    /// Marks a file as an output, subject to two limits. `max_outputs` varies between callers and
    /// must not influence the reply, which they share through the cache, so exceeding it ends the
    /// evaluation. So does [`MAX_OUTPUT_FILES`] from ABI 3 on: programs ignore a failed flush.
    fn mark_as_output(&mut self, id: FileId) -> Result<(), HostError> {
        if !self.files[id].is_output {
            if self.abi == WasmAbi::V2 && self.output_count >= MAX_OUTPUT_FILES {
                return Err(Errno::Nospc.into());
            }
            // The reply must have room for the reserved file.
            let room = MAX_OUTPUT_FILES - usize::from(self.mounts.is_some());
            let bound = self.max_outputs.min(room as u64);
            if self.output_count as u64 >= bound {
                return Err(LimitHit::Files { bound }.into());
            }
            self.output_count += 1;
            self.files[id].is_output = true;
        }
        Ok(())
    }

    pub(super) fn create_directory(&mut self, path: &str) -> Result<(), HostError> {
        if self.get(path).is_some() {
            return Err(Errno::Exist.into());
        }
        self.check_replaceable(path)?;
        self.directories_left = self.directories_left.checked_sub(1).ok_or(Errno::Nospc)?;
        self.last_directory_inode += 1;
        let directory = Entry::Directory(self.last_directory_inode);
        self.add(path, directory)?;
        self.record_change_of_parent(path);
        self.timeline.record_change(directory);
        Ok(())
    }

    pub(super) fn remove_directory(&mut self, path: &str) -> Result<(), Errno> {
        match self.get(path) {
            None => Err(Errno::Noent),
            Some(Entry::File(_)) => Err(Errno::Notdir),
            Some(Entry::Directory(_)) if path.is_empty() => Err(Errno::Inval),
            Some(Entry::Directory(_)) if self.subtree(path).next().is_some() => {
                Err(Errno::Notempty)
            }
            Some(directory @ Entry::Directory(_)) => {
                self.check_replaceable(path)?;
                self.remove(path);
                self.record_change_of_parent(path);
                self.timeline.forget(directory);
                self.directories_left += 1;
                Ok(())
            }
        }
    }

    pub(super) fn unlink(&mut self, path: &str) -> Result<(), Errno> {
        match self.get(path) {
            None => Err(Errno::Noent),
            Some(Entry::Directory(_)) => Err(Errno::Isdir),
            Some(Entry::File(id)) => {
                self.check_replaceable(path)?;
                self.remove(path);
                self.record_change_of_parent(path);
                self.files[id].is_unlinked = true;
                self.release(id);
                Ok(())
            }
        }
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> Result<(), HostError> {
        let moved = self.get(from).ok_or(Errno::Noent)?;
        self.check_replaceable(from)?;
        self.check_replaceable(to)?;
        if from == to {
            return Ok(());
        }
        // A directory cannot be moved into itself.
        if matches!(moved, Entry::Directory(_)) && strip_directory(from, to).is_some() {
            return Err(Errno::Inval.into());
        }
        let mut moved_entries: Vec<(String, Entry)> = vec![(from.to_owned(), moved)];
        if matches!(moved, Entry::Directory(_)) {
            moved_entries.extend(self.subtree(from).map(|(path, entry)| (path.clone(), *entry)));
        }
        if moved_entries.iter().any(|(path, _)| path.len() - from.len() + to.len() > MAX_PATH) {
            return Err(Errno::Nametoolong.into());
        }
        if self.abi >= WasmAbi::V3 {
            self.check_move(moved, to)?;
        }
        // A moved input file is an output at its new path.
        for (_, entry) in &moved_entries {
            if let Entry::File(id) = entry {
                self.mark_as_output(*id)?;
            }
        }
        match (moved, self.get(to)) {
            (Entry::Directory(_), Some(Entry::File(_))) => return Err(Errno::Notdir.into()),
            (Entry::File(_), Some(Entry::Directory(_))) => return Err(Errno::Isdir.into()),
            (Entry::Directory(_), Some(Entry::Directory(_))) => self.remove_directory(to)?,
            (Entry::File(_), Some(Entry::File(_))) => self.unlink(to)?,
            (_, None) => {}
        }
        for (path, entry) in moved_entries {
            self.remove(&path);
            self.add(&format!("{to}{}", &path[from.len()..]), entry)?;
        }
        self.record_change_of_parent(from);
        self.record_change_of_parent(to);
        Ok(())
    }

    /// Refuses a move before any of its files counts as an output.
    fn check_move(&self, moved: Entry, to: &str) -> Result<(), Errno> {
        match (moved, self.get(to)) {
            (Entry::Directory(_), Some(Entry::File(_))) => Err(Errno::Notdir),
            (Entry::File(_), Some(Entry::Directory(_))) => Err(Errno::Isdir),
            _ if self.subtree(to).next().is_some() => Err(Errno::Notempty),
            _ => Ok(()),
        }
    }

    /// Adds a reference to a file, for a new descriptor.
    pub(super) fn retain(&mut self, id: FileId) {
        self.files[id].ref_count += 1;
    }

    /// Drops the reference of a path or descriptor, and frees the file after the last one.
    pub(super) fn release(&mut self, id: FileId) {
        let file = &mut self.files[id];
        file.ref_count -= 1;
        if file.ref_count > 0 {
            return;
        }
        self.output_count -= usize::from(std::mem::take(&mut file.is_output));
        if let Data::Written(bytes) = std::mem::replace(&mut file.data, Data::Input(Bytes::new())) {
            self.budget.refund(Usage::contents(bytes.len() as u64));
        }
        self.timeline.forget(Entry::File(id));
        self.free_ids.push(id);
    }

    pub(super) fn contents(&self, id: FileId) -> &[u8] {
        match &self.files[id].data {
            Data::Input(bytes) => bytes,
            Data::Written(bytes) => bytes,
        }
    }

    pub(super) fn len(&self, id: FileId) -> u64 {
        self.contents(id).len() as u64
    }

    /// Sets the length of a file. New bytes are zero.
    pub(super) fn resize(&mut self, id: FileId, len: u64) -> Result<(), HostError> {
        self.check_offset(len)?;
        self.set_len(id, len)?;
        self.timeline.record_change(Entry::File(id));
        Ok(())
    }

    /// Refuses a size or offset that is negative as an `off_t`.
    pub(super) fn check_offset(&self, offset: u64) -> Result<(), Errno> {
        if self.abi >= WasmAbi::V3 && offset.cast_signed() < 0 {
            return Err(Errno::Inval);
        }
        Ok(())
    }

    fn set_len(&mut self, id: FileId, len: u64) -> Result<(), HostError> {
        let old_len = self.writable(id, len)?.len() as u64;
        self.budget.charge(Usage::contents(len.saturating_sub(old_len)))?;
        let new_len = usize::try_from(len).map_err(|_| Errno::Nospc)?;
        let content = self.writable(id, len)?;
        content.resize(new_len, 0);
        // Otherwise a truncated file would hold memory that is not counted any more.
        if len < old_len && content.capacity() / 2 > new_len {
            content.shrink_to_fit();
        }
        self.budget.refund(Usage::contents(old_len.saturating_sub(len)));
        Ok(())
    }

    /// Writes at a position. A gap before it is filled with zeros.
    pub(super) fn write(&mut self, id: FileId, offset: u64, bytes: &[u8]) -> Result<(), HostError> {
        self.check_offset(offset)?;
        let end = offset.saturating_add(bytes.len() as u64);
        if end > self.len(id) {
            self.set_len(id, end)?;
        }
        let content = self.writable(id, u64::MAX)?;
        let offset = usize::try_from(offset).map_err(|_| Errno::Nospc)?;
        content[offset..offset + bytes.len()].copy_from_slice(bytes);
        self.timeline.record_change(Entry::File(id));
        Ok(())
    }

    /// Returns the contents of a file for writing. An unchanged input is copied first, but only up
    /// to `max_copy_len` bytes, so that truncating a large input is cheap.
    fn writable(&mut self, id: FileId, max_copy_len: u64) -> Result<&mut Vec<u8>, HostError> {
        if let Data::Input(bytes) = &self.files[id].data {
            let bytes =
                bytes.slice(..usize::try_from(max_copy_len).unwrap_or(usize::MAX).min(bytes.len()));
            self.mark_as_output(id)?;
            self.budget.charge(Usage::contents(bytes.len() as u64))?;
            self.files[id].data = Data::Written(bytes.to_vec());
        }
        match &mut self.files[id].data {
            Data::Written(bytes) => Ok(bytes),
            Data::Input(_) => unreachable!("the input was copied above"),
        }
    }
}

/// The rest of `full` after the directory `dir`: `b/c` for `a` and `a/b/c`. `None` if it is not
/// below it.
fn strip_directory<'a>(dir: &str, full: &'a str) -> Option<&'a str> {
    let name = if dir.is_empty() { full } else { full.strip_prefix(dir)?.strip_prefix('/')? };
    (!name.is_empty()).then_some(name)
}

/// The parent directory. `None` for the root.
fn parent(path: &str) -> Option<&str> {
    if path.is_empty() {
        None
    } else {
        Some(path.rsplit_once('/').map_or("", |(parent, _)| parent))
    }
}
