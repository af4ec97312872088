//! Keeps one job of `evalmesh map` from overwriting the file of another in `--output-dir`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::cli::{Failure, exit};
use crate::id::Digest;
use crate::reply::OutputFile;

/// The files that jobs have written. Their directories are canonical, since placeholders can spell
/// one in several ways.
#[derive(Default)]
pub(super) struct Outputs(BTreeMap<PathBuf, Written>);

struct Written {
    input: String,
    content: Digest,
}

impl Outputs {
    /// Fails if an earlier job has written other bytes to one of these files.
    pub(super) fn check(&self, directory: &Path, files: &[&OutputFile]) -> Result<(), Failure> {
        // Through `..`, a new directory can lead to an old one. Writing reports any error.
        if !files.is_empty() {
            let _ = std::fs::create_dir_all(directory);
        }
        let Ok(canonical) = directory.canonicalize() else { return Ok(()) };
        for file in files {
            let name = file.path.as_str();
            if let Some(Written { input, content }) = self.0.get(&canonical.join(name))
                && *content != file.data.blob_ref().digest
            {
                let path = directory.join(name);
                let message = format!("{input:?} has written other bytes to {}", path.display());
                let hint = "give each input a directory of its own, as with --output-dir out/{.}";
                return Err(Failure::new(exit::FAILED, message, hint));
            }
        }
        Ok(())
    }

    /// Notes the files that the job of this input has written.
    pub(super) fn add(&mut self, input: &str, directory: &Path, files: &[&OutputFile]) {
        let Ok(canonical) = directory.canonicalize() else { return };
        for file in files {
            let written =
                || Written { input: input.to_owned(), content: file.data.blob_ref().digest };
            self.0.entry(canonical.join(file.path.as_str())).or_insert_with(written);
        }
    }
}
