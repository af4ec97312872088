//! Says which variables `evalmesh.toml` has kept from a command.
//!
//! No list of what tools read is complete. So each variable is named at least once, and those that
//! are known to matter every time.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use super::text::{self, one_line};
use crate::cli::note;
use crate::commands::{Outcome, Question};
use crate::compact::SortCompact;

/// A folder in the data directory. It has a file of the names told for each list of `variables`.
const TOLD: &str = "withheld";

pub(super) fn note_withheld(names: &[String]) {
    if !names.is_empty() {
        note!("evalmesh: {}", one_line(&text::withheld(names)));
    }
}

/// Names all of them after a failure, and otherwise those that the command seems to read.
pub(super) fn note_after(outcome: &Outcome, question: &Question, data_dir: &Path) {
    let has_failed = outcome.status != 0 && outcome.signal.is_none();
    note_after_end(has_failed, &outcome.tool_variables, question, data_dir);
}

/// The same for a command whose tools read the variables of these patterns.
pub(super) fn note_after_end(
    has_failed: bool,
    patterns: &[String],
    question: &Question,
    data_dir: &Path,
) {
    let for_tools = question.unlisted_among(patterns);
    if has_failed {
        let mut names = question.unlisted_variables();
        names.sort_compact_by_key(|name| !for_tools.contains(name));
        return note_withheld(&names);
    }
    note_withheld(&for_tools);
    let Some((list, mut others)) = question.unlisted_and_not_ambient() else { return };
    others.retain(|name| !for_tools.contains(name));
    let news = take_news(&data_dir.join(TOLD), &list.to_string(), others);
    if !news.is_empty() {
        let names = one_line(&news.join(", "));
        note!("evalmesh: said once: evalmesh.toml keeps these variables from commands: {names}");
    }
}

/// Returns the names that the file `list` in `dir` lacks, and adds them to it.
fn take_news(dir: &Path, list: &str, mut names: Vec<String>) -> Vec<String> {
    let told = fs::read_to_string(dir.join(list)).unwrap_or_default();
    names.retain(|name| !told.split('\0').any(|it| it == name));
    if !names.is_empty()
        && let Err(error) = remember(dir, list, &names)
    {
        tracing::debug!(%error, "the withheld variables will be named again");
    }
    names
}

fn remember(dir: &Path, list: &str, names: &[String]) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let mut file = OpenOptions::new().create(true).append(true).open(dir.join(list))?;
    file.write_all((names.join("\0") + "\0").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_news_once_for_each_list() {
        let dir = tempfile::tempdir().unwrap();
        let news = |list, names: &str| {
            let names = names.split(' ').map(str::to_owned).collect();
            take_news(&dir.path().join(TOLD), list, names).join(" ")
        };
        assert_eq!(news("one", "AB C"), "AB C");
        assert_eq!(news("one", "A AB C"), "A");
        assert_eq!(news("one", "A C"), "");
        assert_eq!(news("two", "A C"), "A C");

        fs::create_dir(dir.path().join(TOLD).join("unwritable")).unwrap();
        assert_eq!([news("unwritable", "A"), news("unwritable", "A")], ["A", "A"]);
    }
}
