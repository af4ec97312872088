//! `evalmesh init`: writes the project's `evalmesh.toml`.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use super::{current_dir, settings_failure};
use crate::cli::{Failure, exit, note, printable};
use crate::commands::{Project, init};

pub(in crate::cli) fn run() -> Result<u8, Failure> {
    let cwd = current_dir()?;
    let (workspace, project) = Project::find(&cwd).map_err(settings_failure)?;
    let (path, text) = init::propose(workspace, &project);
    let name = printable(&path.display().to_string());
    let Some(text) = text else {
        let hint = "edit the list, or remove it to get a new proposal";
        return Err(Failure::new(
            exit::FAILED,
            format!("{name} lists its variables already"),
            hint,
        ));
    };
    write(&path, &text).map_err(|error| {
        let hint = "check the permissions of its folder";
        Failure::new(exit::FAILED, format!("cannot write {name}: {error}"), hint)
    })?;
    note!("Wrote {name}. Commands now get only the variables that it lists. Review and commit it.");
    if init::offers_test_files(&text) {
        note!("Turn on `test_files` there, and vitest runs only the files that an edit can reach.");
    }
    Ok(exit::OK)
}

/// Replaces a file atomically. It keeps its mode, and a symlink to it stays one.
pub(in crate::cli) fn write(path: &Path, text: &str) -> io::Result<()> {
    fs::OpenOptions::new().append(true).create(true).open(path)?;
    let path = path.canonicalize()?;
    let mut new = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    new.write_all(text.as_bytes())?;
    new.as_file().set_permissions(fs::metadata(&path)?.permissions())?;
    new.persist(path).map(drop).map_err(Into::into)
}
