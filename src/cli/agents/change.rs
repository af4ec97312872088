//! A change of a file that belongs to the user or to another program.

use std::path::{Path, PathBuf};
use std::{fs, io};

use similar::ChangeTag;
use similar::algorithms::{Capture, Replace, myers};

use crate::cli::{Failure, exit, printable};

/// Empty text stands for a missing file.
pub(super) struct Change {
    pub(super) path: PathBuf,
    pub(super) old: String,
    pub(super) new: String,
}

impl Change {
    /// Reads the file. Nothing is written yet.
    pub(super) fn plan(
        path: &Path,
        edit: &dyn Fn(&str) -> Result<String, String>,
    ) -> Result<Self, Failure> {
        let old = match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            old => old.map_err(|error| Failure::unreadable(path, &error))?,
        };
        let new = edit(&old).map_err(|why| {
            let message = format!("cannot edit {}: {why}", path.display());
            let hint = "nothing was changed; correct it, or name the other agents after --agents";
            Failure::new(exit::INPUT, message, hint)
        })?;
        Ok(Self { path: path.to_owned(), old, new })
    }

    /// The lines that differ. Those around them are left out, since settings may have secrets.
    pub(super) fn diff(&self) -> String {
        let [old, new] = [&self.old, &self.new].map(|it| lines(it));
        // `TextDiff` would add all algorithms of `similar` to the binary, which is 0.7 MB.
        let mut hook = Replace::new(Capture::new());
        let Ok(()) =
            myers::diff_deadline_raw(&mut hook, &old, 0..old.len(), &new, 0..new.len(), None);
        let edits = hook.into_inner().into_ops();
        let all = edits.iter().flat_map(|edit| edit.iter_changes(&old, &new));
        let changed = all.filter(|line| line.tag() != ChangeTag::Equal);
        let shown = changed.map(|it| format!("  {} {}\n", it.tag(), it.value().trim_end()));
        printable(&shown.collect::<Vec<_>>().concat())
    }

    /// Makes all changes, or none.
    pub(super) fn apply_all(changes: &[Self]) -> Result<(), Failure> {
        for (done, change) in changes.iter().enumerate() {
            if let Err(error) = put(&change.path, &change.new) {
                for earlier in &changes[..done] {
                    put(&earlier.path, &earlier.old)
                        .map_err(|it| unwritable(&earlier.path, &it))?;
                }
                return Err(unwritable(&change.path, &error));
            }
        }
        Ok(())
    }
}

pub(super) fn unwritable(path: &Path, error: &io::Error) -> Failure {
    let hint = "check its permissions, and run this outside an agent's sandbox";
    Failure::new(exit::FAILED, format!("cannot write {}: {error}", path.display()), hint)
}

fn put(path: &Path, text: &str) -> io::Result<()> {
    let dir = path.parent().unwrap_or(path);
    if text.is_empty() && !path.is_symlink() {
        match fs::remove_file(path) {
            // Worktrees may share it through a symlink.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
        // As far as they are empty: the agent's own directory, and its `plugins`.
        if fs::remove_dir(dir).is_ok() && dir.ends_with(".opencode/plugins") {
            let _ = fs::remove_dir(dir.with_file_name(""));
        }
        return Ok(());
    }
    let is_empty_json = text.is_empty() && path.extension().is_some_and(|it| it == "json");
    fs::create_dir_all(dir)?;
    crate::cli::command::init::write(path, if is_empty_json { "{}\n" } else { text })
}

/// The lines of a text with their ends, which may also be a carriage return alone.
fn lines(mut text: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    while !text.is_empty() {
        let end =
            text.find(['\r', '\n']).map(|at| at + 1 + usize::from(text[at..].starts_with("\r\n")));
        let line;
        (line, text) = text.split_at(end.unwrap_or(text.len()));
        lines.push(line);
    }
    lines
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_line_has_any_of_the_three_ends() {
        assert_eq!(super::lines("a\rb\r\n\nc"), ["a\r", "b\r\n", "\n", "c"]);
    }
}
