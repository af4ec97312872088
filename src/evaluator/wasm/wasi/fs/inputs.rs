//! Fills the file system with the inputs of a request, and compares it with them at the end.

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;

use bytes::Bytes;

use super::super::super::budget::{Budget, Usage};
use super::super::super::limits::MAX_DIRECTORIES;
use super::times::Timeline;
use super::{Data, Entry, File, FileId, FileSystem, ROOT_INODE, parent};
use crate::compact::{CollectMap, SortCompact};
use crate::error::{EvalError, Refusal};
use crate::evaluator::Job;
use crate::id::Digest;
use crate::payload::Payload;
use crate::request::mounts::{self, Access, MountTable, NameChanges, RESERVED_FILE};
use crate::request::{RelPath, Request, Slot, Source, WasmAbi};

/// An empty directory that every program gets for temporary files.
const TEMP_DIRECTORY: &str = "tmp";

/// The inputs as they were given.
#[derive(Debug)]
pub(super) struct Inputs {
    request: Arc<Request>,
    /// By the [`FileId`] that each had at the start.
    pub(super) files: Vec<(RelPath, Bytes)>,
    /// By inode, also those that paths imply. Only filled if the request has a mount table.
    directories: BTreeMap<u64, String>,
    /// Whether the request has a writable mount.
    is_written_back: bool,
}

impl Inputs {
    pub(super) fn digest(&self, id: FileId) -> Digest {
        let (path, bytes) = &self.files[id];
        match self.request.inputs.get(&Slot::File(path.clone())) {
            Some(Source::Payload(Payload::Stored(blob))) => blob.digest,
            _ => Payload::Inline(bytes.clone()).blob_ref().digest,
        }
    }

    /// Covers the contents of all files. The request's id would not do: it is unknown until the
    /// standard input has ended.
    pub(super) fn digest_of_all(&self) -> Digest {
        let digests: Vec<_> = (0..self.files.len()).map(|id| *self.digest(id).as_bytes()).collect();
        Digest::of(digests.as_flattened())
    }
}

impl FileSystem {
    /// Creates a file system with `/tmp` and the job's inputs. `max_outputs` limits the number of
    /// output files.
    pub(in super::super) fn new(
        job: &Job,
        abi: WasmAbi,
        max_outputs: u64,
        budget: Budget,
    ) -> Result<Self, EvalError> {
        let request = Arc::clone(&job.request);
        // Each lookup compares with this. Without an allocation, glibc's `memcmp` reads an unmapped
        // address under an empty mask, which takes a processor with AVX-512 some 100 ns.
        let root = String::with_capacity(1);
        let mut fs = Self {
            abi,
            entries: once((root, Entry::Directory(ROOT_INODE))).collect_map(),
            directory_paths: once((ROOT_INODE, String::new())).collect_map(),
            files: Vec::new(),
            free_ids: Vec::new(),
            inputs: Inputs {
                request,
                files: Vec::new(),
                directories: BTreeMap::new(),
                is_written_back: false,
            },
            mounts: None,
            timeline: Timeline::default(),
            last_directory_inode: ROOT_INODE,
            directories_left: MAX_DIRECTORIES,
            output_count: 0,
            max_outputs,
            budget,
        };
        for (slot, bytes) in &job.inputs {
            match slot {
                Slot::File(path) if mounts::is_table(&job.request, path) => fs.add_mounts(bytes)?,
                Slot::File(path) => fs.add_input(path, bytes)?,
                Slot::Directory(path) => fs.add_directories(path.as_str())?,
                Slot::Stdin | Slot::Name => {}
            }
        }
        if fs.mounts.is_some() {
            fs.inputs.directories = fs.directory_paths.clone();
        }
        if !matches!(fs.get(TEMP_DIRECTORY), Some(Entry::File(_))) {
            fs.add_directories(TEMP_DIRECTORY)?;
            if let Some(MountTable(mounts)) = &mut fs.mounts {
                mounts.entry(TEMP_DIRECTORY.to_owned()).or_insert(Access::Writable);
            }
        }
        Ok(fs)
    }

    fn add_mounts(&mut self, encoded: &[u8]) -> Result<(), EvalError> {
        let table = MountTable::decode(encoded).ok_or_else(reserved_name)?;
        for path in table.0.keys().filter(|path| !path.is_empty()) {
            self.add_directories(path.parse::<RelPath>()?.as_str())?;
        }
        self.inputs.is_written_back = table.0.values().any(|it| *it == Access::Writable);
        self.mounts = Some(table);
        Ok(())
    }

    fn add_input(&mut self, path: &RelPath, bytes: &Bytes) -> Result<(), EvalError> {
        let name = path.as_str();
        // Inputs are sorted, so most are in the directory of the previous one.
        let previous = self.inputs.files.last().and_then(|(path, _)| parent(path.as_str()));
        if previous != parent(name) {
            self.add_directories(parent(name).unwrap_or_default())?;
        }
        // Both `entries` and `inputs` store the path.
        self.budget.charge(Usage::name(name) + Usage::name(name))?;
        if self.entries.insert(name.to_owned(), Entry::File(self.files.len())).is_some() {
            return Err(file_directory_conflict(name));
        }
        self.files.push(File {
            data: Data::Input(bytes.clone()),
            ref_count: 1,
            is_output: false,
            is_unlinked: false,
            is_new: false,
        });
        self.inputs.files.push((path.clone(), bytes.clone()));
        Ok(())
    }

    /// Creates a directory and its missing ancestors, like `mkdir -p`.
    fn add_directories(&mut self, path: &str) -> Result<(), EvalError> {
        // If a directory exists, those above it do too.
        if matches!(self.get(path), Some(Entry::Directory(_))) {
            return Ok(());
        }
        if self.is_reserved(path) {
            return Err(reserved_name());
        }
        for end in path.match_indices('/').map(|(end, _)| end).chain([path.len()]) {
            match self.get(&path[..end]) {
                Some(Entry::Directory(_)) => {}
                Some(Entry::File(_)) => return Err(file_directory_conflict(&path[..end])),
                None => {
                    self.last_directory_inode += 1;
                    self.add(&path[..end], Entry::Directory(self.last_directory_inode))?;
                }
            }
        }
        Ok(())
    }

    /// The files that are new or differ from the input at their path, sorted by path. If the
    /// request has a mount table, also the reserved file, and with a writable mount all files that
    /// were written or moved.
    pub(in super::super) fn into_changed(mut self) -> Vec<(RelPath, Bytes)> {
        let mut changed = Vec::new();
        if !self.timeline.has_changes() {
            return changed;
        }
        let names =
            if self.mounts.is_some() { self.name_changes() } else { NameChanges::default() };
        if names != NameChanges::default() {
            changed.push((mounts::reserved_file(), names.encode()));
        }
        let inputs: BTreeMap<_, _> = self.inputs.files.into_iter().collect();
        for (path, entry) in &self.entries {
            let file = match entry {
                Entry::File(id) if self.files[*id].is_output => &mut self.files[*id],
                _ => continue,
            };
            let is_written = matches!(file.data, Data::Written(_));
            let bytes = match &mut file.data {
                Data::Input(bytes) => std::mem::take(bytes),
                Data::Written(bytes) => std::mem::take(bytes).into(),
            };
            let path: RelPath = path.parse().expect("every path in the map is normalised");
            // On the host, this name may have another content by now, or be a symlink.
            let is_touched = is_written || names.moved_from.contains_key(&path);
            if inputs.get(&path) != Some(&bytes) || (is_touched && self.inputs.is_written_back) {
                changed.push((path, bytes));
            }
        }
        changed.sort_compact_by(|(one, _), (other, _)| one.cmp(other));
        changed
    }

    fn name_changes(&self) -> NameChanges {
        let removed = self.removed_inputs().into_iter().map(str::to_owned).collect();
        let mut changes = NameChanges { removed, ..NameChanges::default() };
        for (path, entry) in &self.entries {
            let parsed = |path: &str| path.parse().expect("every path in the map is normalised");
            match *entry {
                Entry::File(id) if !self.files[id].is_new => {
                    let (old, _) = &self.inputs.files[id];
                    if old.as_str() != path {
                        changes.moved_from.insert(parsed(path), old.clone());
                    }
                }
                Entry::Directory(inode) => match self.inputs.directories.get(&inode) {
                    Some(old) if old == path => {}
                    Some(old) => {
                        changes.moved_from.insert(parsed(path), parsed(old));
                        changes.new_directories.push(parsed(path));
                    }
                    None if path == TEMP_DIRECTORY => {}
                    None => changes.new_directories.push(parsed(path)),
                },
                Entry::File(_) => {}
            }
        }
        changes
    }

    /// The sorted paths of inputs at which there is no longer an entry of the same kind.
    fn removed_inputs(&self) -> Vec<&str> {
        let files = self.inputs.files.iter().map(|(path, _)| path.as_str());
        let directories = self.inputs.directories.values().map(String::as_str);
        let mut removed: Vec<_> = files
            .filter(|path| !matches!(self.get(path), Some(Entry::File(_))))
            .chain(directories.filter(|path| !matches!(self.get(path), Some(Entry::Directory(_)))))
            .collect();
        removed.sort_compact();
        removed
    }
}

fn reserved_name() -> EvalError {
    Refusal::Arguments(format!("the name `{RESERVED_FILE}` is reserved; rename that input")).into()
}

fn file_directory_conflict(path: &str) -> EvalError {
    Refusal::Arguments(format!("input `{path}` is both a file and a directory")).into()
}
