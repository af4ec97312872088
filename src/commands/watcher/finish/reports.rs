//! Finds the places at which the caller of a check may expect a report.

use std::path::{Path, PathBuf};

use crate::commands::watcher::Watcher;
use crate::commands::workspace::rules::PathKind;

impl Watcher<'_> {
    /// The existing paths that the arguments name, and the temporary ones that variables name.
    pub(super) fn named_places(&self) -> Vec<PathBuf> {
        let question = self.question;
        let values = question
            .env
            .iter()
            .filter(|(name, _)| !question.project.profiles().is_ambient(&name.to_string_lossy()));
        let mut places: Vec<_> =
            values.flat_map(|(_, value)| self.paths_in(&value.to_string_lossy())).collect();
        // `HOME` and `TMPDIR` ask for nothing.
        places.retain(|place| {
            self.rules.kind(place) == PathKind::Temporary
                && !self.rules.is_temporary_root(place)
                && question.dirs.home.as_ref() != Some(place)
        });
        places.extend(question.argv.iter().flat_map(|arg| self.paths_in(arg)));
        places
    }

    /// The existing paths in a text such as `--report=xml:../out`, without their symlinks.
    fn paths_in(&self, text: &str) -> Vec<PathBuf> {
        let words = text.split(|c: char| c.is_whitespace() || "=:,;\"'".contains(c));
        // A path may have spaces, or be joined to a short option.
        let words = words.chain(text.splitn(2, '='));
        let words = words.map(|it| it.strip_prefix('-').and_then(|it| it.get(1..)).unwrap_or(it));
        let paths = words.filter_map(|word| self.question.cwd.join(word).canonicalize().ok());
        paths.filter(|path| path != Path::new("/")).collect()
    }
}
