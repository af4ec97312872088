//! The files that a command changed, packed into one payload.
//!
//! A reply may have only a few thousand files, with portable names. A command's files have any
//! names and are far more, so their data is concatenated, and a list of [`Change`]s describes it.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::wrapping::Wrapping;
use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs};
use crate::commands::key::locations::portable_text;
use crate::commands::key::question::Question;
use crate::commands::reasons::unrecordable::{MAX_WRITTEN_BYTES, MAX_WRITTEN_FILES, Unrecordable};
use crate::commands::watcher::{Changed, Observed};
use crate::commands::workspace::origins::Origin;
use crate::commands::workspace::owner::Owner;
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::state::BaseDirs;
use crate::observe::{self, Opened};

pub(crate) const PERMISSION_BITS: u32 = 0o777;
/// Setuid, setgid and sticky. A command that writes a file with one of them is not recorded.
pub(crate) const SPECIAL_BITS: u32 = 0o7000;
/// The only special bit that counts for a directory. Setgid belongs to its [`Owner`].
pub(super) const STICKY: u32 = 0o1000;
/// In a sparse file, each block of this many zeros is restored as a hole.
const BLOCK_BYTES: usize = 4096;

/// Directories that a replay never writes to: version control data, and settings of editors and
/// coding agents. An answer may come from another machine, and files there can run code.
const PROTECTED_DIRS: [&str; 7] = [".git", ".hg", ".jj", ".vscode", ".idea", ".claude", ".cursor"];

/// A path in the workspace that a command changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    /// The path, relative to the workspace.
    pub(crate) name: Bytes,
    /// The fingerprints of what was there before and after the command.
    pub(crate) before: Digest,
    pub(crate) after: Digest,
    pub(crate) entry: Entry,
}

/// What was at a path after the command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entry {
    File(PackedFile),
    Directory { mode: u32 },
    Symlink(Bytes),
    Removed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PackedFile {
    pub(crate) mode: u32,
    pub(crate) len: u64,
    /// Each stretch of data: its offset in the file, and where it is in the payload.
    pub(crate) extents: Vec<(u64, Range<usize>)>,
    pub(crate) modified: SystemTime,
    /// Whether the command chose that time, as `touch -d` and `tar` do. Otherwise only its order
    /// among the times of the other files is restored.
    pub(crate) is_dated: bool,
    /// Whether it left the time of the file that it found.
    pub(crate) keeps_time: bool,
    pub(crate) origin: Option<Origin>,
    /// Whether its data is [portable text](portable_text).
    pub(crate) is_portable: bool,
    /// How its lines are broken once it has the paths of a checkout.
    pub(crate) wrapping: Option<Wrapping>,
}

impl Change {
    /// Whether a run that has not made this change leaves another file than a replay would.
    pub(crate) fn is_lacking_in(&self, dirs: &BaseDirs) -> bool {
        let path = dirs.path(&self.name);
        match &self.entry {
            Entry::Directory { .. } => false,
            // A build skips what is up to date, and a portable text has the checkout's path.
            Entry::File(file)
                if file.is_portable || matches!(file.origin, Some(Origin::Built(_))) =>
            {
                path.symlink_metadata().is_err()
            }
            _ => input::of_state(&path) != self.after,
        }
    }
}

impl PackedFile {
    /// Its stretches of data in `payload`. One that a damaged answer lacks is `None`.
    pub(crate) fn pieces<'a>(&self, payload: &'a [u8]) -> impl Iterator<Item = Option<&'a [u8]>> {
        self.extents.iter().map(|(_, range)| payload.get(range.clone()))
    }
}

/// Packs what a command changed. `run` is the time during which it ran.
pub(crate) fn pack(
    observed: &Observed,
    question: &Question,
    run: &Range<SystemTime>,
) -> Result<(Vec<Change>, Vec<u8>), Unrecordable> {
    let dirs = &question.dirs;
    let origins: HashMap<_, _> =
        observed.generated.files.iter().map(|(path, origin)| (path, *origin)).collect();
    // `cp -p` copies a time, which is another one in another checkout. `tar` and CMake copy only
    // its whole seconds.
    let times_of_inputs = LazyCell::new(|| {
        let read = observed.read.iter().filter(|(path, _)| !origins.contains_key(path));
        let times =
            read.filter_map(|(path, _)| Some((fs::metadata(path).ok()?.modified().ok()?, path)));
        times.fold(HashMap::<_, Vec<_>>::new(), |mut all, (time, path)| {
            all.entry(seconds(time)).or_default().push(path);
            all
        })
    });
    let (mut changes, mut data, mut file_count) = (Vec::new(), Vec::new(), 0);
    for Changed { path, before, is_dated, keeps_time } in &observed.changes {
        let name = path.strip_prefix(&dirs.workspace).unwrap_or(Path::new(""));
        let name = Bytes::copy_from_slice(name.as_os_str().as_encoded_bytes());
        if name.is_empty() || is_protected(&name) {
            return Err(Unrecordable::UnrestorableChange(path.clone()));
        }
        let mut entry = pack_entry(path, &mut data)?;
        if let Entry::File(file) = &mut entry {
            let is_copied = || {
                times_of_inputs
                    .get(&seconds(file.modified))
                    .is_some_and(|it| it.iter().any(|it| *it != path))
            };
            file.is_dated = *is_dated && !run.contains(&file.modified) && !is_copied();
            file.keeps_time = *keeps_time;
            file.origin = origins.get(path).copied();
            if question.part.as_ref().is_some_and(|part| part.rule.is_dependency_file(path)) {
                make_portable(file, &mut data, &question.program, dirs);
            }
            file_count += 1;
        }
        if file_count > MAX_WRITTEN_FILES {
            return Err(Unrecordable::TooManyFiles);
        }
        changes.push(Change { name, before: *before, after: input::of_state(path), entry });
    }
    Ok((changes, data))
}

/// The times of the inputs from which the command may have taken a time that a replay restores, as
/// `gunzip` and `touch -r` do. Nothing tells that from a fixed time which happens to be the same.
pub(crate) fn sources_of_times(changes: &[Change], observed: &Observed, dirs: &BaseDirs) -> Inputs {
    let restored_time = |change: &Change| match &change.entry {
        Entry::File(file) if file.is_dated => Some(seconds(file.modified)),
        _ => None,
    };
    let restored: HashSet<_> = changes.iter().filter_map(restored_time).collect();
    let same = observed.found_times.iter().filter(|(_, time)| restored.contains(&seconds(*time)));
    same.map(|(path, time)| Input::modified_at(path, *time, dirs)).collect_large_map()
}

fn seconds(time: SystemTime) -> Option<u64> {
    time.duration_since(SystemTime::UNIX_EPOCH).ok().map(|it| it.as_secs())
}

/// Replaces the paths in the file that was packed last. Its comments hold the values of variables,
/// which have had their effect, so a path there stays.
fn make_portable(file: &mut PackedFile, data: &mut Vec<u8>, compiler: &Path, dirs: &BaseDirs) {
    let [(0, range)] = &mut file.extents[..] else { return };
    if range.len() as u64 == file.len && !data[range.clone()].contains(&0) {
        let text = &data[range.clone()];
        let wrapping = Wrapping::of(compiler).map(|it| (it, it.apply(text)));
        file.wrapping = match wrapping {
            // Its lines cannot be broken anew, so it keeps its paths.
            Some((_, None)) => return,
            Some((wrapping, Some(wrapped))) if wrapped == text => Some(wrapping),
            // rustc and the linkers do not break lines by their width.
            _ => None,
        };
        for line in data.split_off(range.start).split_inclusive(|byte| *byte == b'\n') {
            data.extend(if line.starts_with(b"#") {
                line.to_vec()
            } else {
                portable_text(line, dirs)
            });
        }
        (range.end, file.is_portable) = (data.len(), true);
    }
}

/// Whether a replay must not write to this workspace-relative path.
pub(crate) fn is_protected(name: &[u8]) -> bool {
    let is_protected =
        |part: &[u8]| PROTECTED_DIRS.iter().any(|dir| part.eq_ignore_ascii_case(dir.as_bytes()));
    name.split(|byte| *byte == b'/').any(is_protected)
}

fn pack_entry(path: &Path, data: &mut Vec<u8>) -> Result<Entry, Unrecordable> {
    let Ok(metadata) = fs::symlink_metadata(path) else { return Ok(Entry::Removed) };
    let unrestorable = || Unrecordable::UnrestorableChange(path.to_owned());
    let mode = metadata.mode() & PERMISSION_BITS;
    let has_usual_owner = Owner::of(path) == Some(Owner::of_new(path, metadata.is_dir()));
    if !input::attributes(path).is_empty() || !has_usual_owner {
        Err(unrestorable())
    } else if metadata.is_symlink() {
        let target = fs::read_link(path).map_err(|_| unrestorable())?;
        Ok(Entry::Symlink(target.into_os_string().into_vec().into()))
    } else if metadata.is_dir() && metadata.mode() & STICKY == 0 {
        Ok(Entry::Directory { mode })
    } else if metadata.is_file() && metadata.mode() & SPECIAL_BITS == 0 && metadata.nlink() == 1 {
        let fits = |len: u64| len <= MAX_WRITTEN_BYTES as u64;
        if !fits(metadata.len()) || !fits(data.len() as u64 + allocated_len(&metadata)) {
            return Err(Unrecordable::TooLargeFiles);
        }
        // The command has ended, so this is another process.
        if observe::is_open(path, Opened::ForWriting) {
            return Err(Unrecordable::ChangedDuringRun(path.to_owned()));
        }
        let extents = pack_data(path, &metadata, data).map_err(|_| unrestorable())?;
        let modified = metadata.modified().map_err(|_| unrestorable())?;
        let len = metadata.len();
        Ok(Entry::File(PackedFile {
            mode,
            len,
            extents,
            modified,
            is_dated: false,
            keeps_time: false,
            origin: None,
            is_portable: false,
            wrapping: None,
        }))
    } else {
        // A socket, FIFO, device or hard link, or a mode with special bits.
        Err(unrestorable())
    }
}

fn allocated_len(metadata: &Metadata) -> u64 {
    metadata.len().min(metadata.blocks().saturating_mul(512))
}

/// Appends a file's data without its holes.
fn pack_data(
    path: &Path,
    metadata: &Metadata,
    data: &mut Vec<u8>,
) -> io::Result<Vec<(u64, Range<usize>)>> {
    let is_sparse = allocated_len(metadata) < metadata.len();
    let step = if is_sparse { BLOCK_BYTES as u64 } else { metadata.len() };
    let (file, mut offset) = (File::open(path)?, 0);
    let mut extents: Vec<(u64, Range<usize>)> = Vec::new();
    while offset < metadata.len() {
        let start = data.len();
        if (&file).take(step).read_to_end(data)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match extents.last_mut() {
            _ if is_sparse && [0; BLOCK_BYTES].starts_with(&data[start..]) => data.truncate(start),
            Some((at, last)) if *at + last.len() as u64 == offset => last.end = data.len(),
            _ => extents.push((offset, start..data.len())),
        }
        offset += step;
    }
    Ok(extents)
}
