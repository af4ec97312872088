//! Decides whether a file in `__pycache__` was made from the source that is beside it now.
//!
//! Python uses it if its header has the source's size, and its modification time in whole seconds.
//! So it misses an edit of the same size within one second.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Bytecode {
    /// Python passes over it.
    NotTrusted,
    /// It was written after the last change of this source, or Python checks its hash.
    Current(PathBuf),
    /// Python trusts it, but it may have been made from other text than this source has.
    InDoubt(PathBuf),
}

/// Examines `DIR/__pycache__/NAME.TAG.pyc`, whose source is `DIR/NAME.py`.
pub(super) fn examine(path: &Path) -> Bytecode {
    let examined = || {
        let name = path.file_name()?.to_str()?.strip_suffix(".pyc")?;
        let (stem, _) = name.split_once(".cpython-").or_else(|| name.split_once('.'))?;
        let source = path.parent()?.with_file_name(format!("{stem}.py"));
        let (mut file, of_source) = (File::open(path).ok()?, fs::metadata(&source).ok()?);
        let mut header = [0; 16];
        file.read_exact(&mut header).ok()?;
        // The header has a magic number, flags, and the low 32 bits of the time and of the size.
        let is_trusted = match header[4] {
            0 => {
                header[8..12] == of_source.mtime().to_le_bytes()[..4]
                    && header[12..] == of_source.len().to_le_bytes()[..4]
            }
            // It has a hash of the source, which is not checked.
            1 => return Some(Bytecode::InDoubt(source)),
            // It has one that is checked.
            3 => return Some(Bytecode::Current(source)),
            _ => false,
        };
        // Unlike the modification time, the ctime cannot be set back.
        let written = file.metadata().ok().map(|it| (it.mtime(), it.mtime_nsec()))?;
        let is_newer = written > (of_source.ctime(), of_source.ctime_nsec());
        let verdict = if is_newer { Bytecode::Current } else { Bytecode::InDoubt };
        is_trusted.then(|| verdict(source))
    };
    examined().unwrap_or(Bytecode::NotTrusted)
}
