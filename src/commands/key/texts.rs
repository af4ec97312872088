//! Reads the files that are searched for names and paths.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::commands::reasons::unrecordable::{MAX_WRITTEN_BYTES, Unrecordable};

/// Larger input files are not searched, unless they are executable.
pub(crate) const MAX_SEARCHED_BYTES: u64 = 8 * 1024 * 1024;
/// A file with at most [`MAX_STRAY_NULS`] among so many bytes is text.
const HEAD_BYTES: usize = 1024;
/// Compilers skip them in a source.
const MAX_STRAY_NULS: usize = 4;

/// The texts of the files that a command read and then changed. They are searched like the others,
/// but are gone by the end of the run.
#[derive(Default)]
pub(crate) struct FormerTexts {
    pub(crate) texts: Vec<(PathBuf, Vec<u8>)>,
    len: usize,
}

impl FormerTexts {
    /// Keeps the text of a file that is about to change.
    pub(crate) fn add(&mut self, path: &Path) -> Result<(), Unrecordable> {
        if let Some(text) = read_searched_text(path) {
            self.len += text.len();
            self.texts.push((path.to_owned(), text));
        }
        if self.len > MAX_WRITTEN_BYTES { Err(Unrecordable::TooLargeFiles) } else { Ok(()) }
    }
}

/// The content of a regular file, unless that is binary.
pub(crate) fn read_text(path: &Path) -> Option<Vec<u8>> {
    // Without the capacity, the head would take six reads.
    let (mut file, mut text) = (File::open(path).ok()?, Vec::with_capacity(HEAD_BYTES));
    (&mut file).take(HEAD_BYTES as u64).read_to_end(&mut text).ok()?;
    // An archive begins with a table in text.
    if memchr::memchr_iter(0, &text).count() > MAX_STRAY_NULS || text.starts_with(b"!<arch>") {
        return None;
    }
    file.read_to_end(&mut text).ok()?;
    Some(text)
}

/// The same for any path, unless the file is too large to be searched.
pub(crate) fn read_searched_text(path: &Path) -> Option<Vec<u8>> {
    let file = fs::symlink_metadata(path).ok()?;
    if file.is_file() && file.len() <= MAX_SEARCHED_BYTES { read_text(path) } else { None }
}

/// The content of a file that has just been examined, with fewer system calls than [`fs::read`].
/// Empty if it cannot be read.
pub(crate) fn read_known_length(path: &Path, len: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(usize::try_from(len).unwrap_or_default());
    let _ = File::open(path).and_then(|file| file.take(len).read_to_end(&mut bytes));
    bytes
}

/// Whether a file is in the `bin` of a virtual environment, where packages install their programs.
pub(crate) fn is_in_venv(path: &Path) -> bool {
    path.ancestors().nth(2).is_some_and(|dir| dir.join("pyvenv.cfg").exists())
}
