//! What is read from git's own files, in the same way for a clone and a worktree.

use std::ffi::OsString;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::memo::state::BaseDirs;

/// The user's files of settings, below the home directory.
pub(crate) const USER_SETTINGS: [&str; 2] = [".gitconfig", ".config/git/config"];
/// The repository's own list of ignored files, below its data.
pub(crate) const EXCLUDE_FILE: &str = "info/exclude";

/// The folder in which git keeps the data of a worktree together with that of its main checkout.
/// `None` unless `.git` is a file.
pub(crate) fn shared_dir(workspace: &Path) -> Option<PathBuf> {
    let own = linked_dir(workspace)?;
    let common = fs::read_to_string(own.join("commondir")).unwrap_or_default();
    own.join(common.trim()).canonicalize().ok()
}

/// The patterns in [`EXCLUDE_FILE`], and the settings that name the user's list of ignored files.
pub(crate) fn exclusions(dirs: &BaseDirs) -> Vec<u8> {
    let lines = |path: PathBuf| -> Vec<String> {
        let bytes = fs::read(path).unwrap_or_default();
        String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect()
    };
    let data = shared_dir(&dirs.workspace).unwrap_or_else(|| dirs.workspace.join(".git"));
    let mut found = lines(data.join(EXCLUDE_FILE));
    found.retain(|line| !line.is_empty() && !line.starts_with('#'));

    let settings = dirs.home.iter().flat_map(|home| USER_SETTINGS.map(|name| home.join(name)));
    found.extend(settings.flat_map(lines).filter(|it| it.to_lowercase().contains("excludesfile")));
    found.join("\n").into_bytes()
}

/// The path of the checkout's index.
pub(crate) fn index_path(workspace: &Path) -> PathBuf {
    linked_dir(workspace).unwrap_or_else(|| workspace.join(".git")).join("index")
}

/// Whether git takes a file called `index` for the index. In the hooks of `git commit -a`, it takes
/// `index.lock`, which otherwise is only its way to replace the index.
pub(crate) fn uses_usual_index(env: &[(OsString, OsString)]) -> bool {
    env.iter().all(|(name, value)| name != "GIT_INDEX_FILE" || Path::new(value).ends_with("index"))
}

/// Whether an index has the extension of `core.untrackedCache`, which remembers the entries of
/// directories. A wrong yes only costs hits, as for a name with the same bytes, or a huge index.
pub(crate) fn has_untracked_cache(index: &Path) -> bool {
    const MAX_SEARCHED_BYTES: u64 = 64 * 1024 * 1024;
    fs::metadata(index).is_ok_and(|it| it.len() > MAX_SEARCHED_BYTES)
        || fs::read(index).is_ok_and(|it| memchr::memmem::find(&it, b"UNTR").is_some())
}

/// The index without what a refresh changes, or all of it if its format is not understood.
pub(crate) fn index_entries(workspace: &Path) -> Vec<u8> {
    match fs::read(index_path(workspace)) {
        Ok(index) => without_times(&index).unwrap_or(index),
        Err(error) => error.to_string().into_bytes(),
    }
}

/// Reads versions 2 and 3 with SHA-1, as gitformat-index(5) describes them.
fn without_times(index: &[u8]) -> Option<Vec<u8>> {
    const MODE: Range<usize> = 24..28;
    // The object's id, the flags and the name follow it. git takes another size for a change.
    const SIZE_AT: usize = 36;
    const FLAGS_AT: usize = 60;
    const IS_EXTENDED: usize = 0x4000;
    const NAME_LEN: usize = 0xfff;
    const CHECKSUM_LEN: usize = 20;
    // These only speed git up.
    const CACHES: [&[u8]; 3] = [b"TREE", b"EOIE", b"IEOT"];

    let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| sum * 256 + usize::from(*byte));
    let (header, mut rest) = index.split_at_checked(12)?;
    if !header.starts_with(b"DIRC") || !matches!(number(&header[4..8]), 2 | 3) {
        return None;
    }
    let mut kept = header.to_vec();
    for _ in 0..number(&header[8..]) {
        let flags = number(rest.get(FLAGS_AT..FLAGS_AT + 2)?);
        let name_at = FLAGS_AT + if flags & IS_EXTENDED == 0 { 2 } else { 4 };
        let name_len = memchr::memchr(0, rest.get(name_at..)?)?;
        if name_len != flags & NAME_LEN {
            return None;
        }
        let entry = rest.split_off(..(name_at + name_len + 1).next_multiple_of(8))?;
        kept.extend(&entry[MODE]);
        kept.extend(&entry[SIZE_AT..]);
    }
    while rest.len() != CHECKSUM_LEN {
        let extension = rest.split_off(..number(rest.get(4..8)?).checked_add(8)?)?;
        if !CACHES.contains(&&extension[..4]) {
            kept.extend(extension);
        }
    }
    Some(kept)
}

/// The directory that `.git` names, if that is a file.
fn linked_dir(workspace: &Path) -> Option<PathBuf> {
    let link = fs::read_to_string(workspace.join(".git")).ok()?;
    workspace.join(link.strip_prefix("gitdir:")?.trim()).canonicalize().ok()
}
