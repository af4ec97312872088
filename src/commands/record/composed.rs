//! Finds a path that leads back into the checkout, but that no single text spells in full.
//!
//! With `SRC=/srv/code`, a makefile's `$(SRC)/app` leads to the same checkout from all others. The
//! observer cannot tell that from `$(CURDIR)`, so such an answer is tied to its path.

use std::path::Path;

use memchr::memmem;

use crate::commands::key::locations;
use crate::memo::state::BaseDirs;

/// The checkout's path, cut in two at one of its parents.
struct Halves<'a> {
    parent: &'a Path,
    rest: &'a [u8],
    /// Whether a text names the parent by itself.
    has_parent: bool,
    /// Whether a text appends the rest to something, or assigns it.
    has_rest: bool,
}

pub(super) struct Composed<'a>(Vec<Halves<'a>>);

impl<'a> Composed<'a> {
    pub(super) fn new(dirs: &'a BaseDirs) -> Self {
        let parents = dirs.workspace.ancestors().skip(1).filter(|dir| dir.parent().is_some());
        let cut = |parent| {
            let rest = dirs.workspace.strip_prefix(parent).ok()?.as_os_str().as_encoded_bytes();
            Some(Halves { parent, rest, has_parent: false, has_rest: false })
        };
        Self(parents.filter_map(cut).collect())
    }

    pub(super) fn add(&mut self, text: &[u8]) {
        for halves in &mut self.0 {
            let parent = halves.parent.as_os_str().as_encoded_bytes();
            halves.has_parent |= locations::names_by_itself(text, parent);
            halves.has_rest |= before_each(text, halves.rest).any(|before| {
                before.strip_suffix(b"/").is_some_and(ends_with_expansion)
                    || before.trim_ascii_end().ends_with(b"=")
            });
        }
    }

    /// Adds a file outside the checkout. Its relative paths may begin in its directory, or above a
    /// hidden one such as `.cargo`.
    pub(super) fn add_outside(&mut self, path: &Path, text: &[u8]) {
        self.add(text);
        let is_visible =
            |dir: &&Path| dir.file_name().is_none_or(|it| !it.as_encoded_bytes().starts_with(b"."));
        let base = path.ancestors().skip(1).find(is_visible);
        let begins_path = |before: &[u8]| {
            let before = before.strip_suffix(b"./").unwrap_or(before);
            before.last().is_none_or(|byte| b"\"'=( \t\n".contains(byte))
        };
        for halves in self.0.iter_mut().filter(|it| Some(it.parent) == base) {
            if before_each(text, halves.rest).any(begins_path) {
                (halves.has_parent, halves.has_rest) = (true, true);
            }
        }
    }

    pub(super) fn leads_back(&self) -> bool {
        self.0.iter().any(|it| it.has_parent && it.has_rest)
    }
}

/// The text before each place at which `path` ends with a whole file name.
fn before_each<'t>(text: &'t [u8], path: &'t [u8]) -> impl Iterator<Item = &'t [u8]> {
    let is_whole = |at: &usize| !locations::continues_file_name(&text[at + path.len()..]);
    memmem::find_iter(text, path).filter(is_whole).map(|at| &text[..at])
}

/// Whether a text ends as `$A`, `$(A)`, `{a}` or `a + "` do.
fn ends_with_expansion(text: &[u8]) -> bool {
    let before_word = text.iter().rfind(|byte| !byte.is_ascii_alphanumeric() && **byte != b'_');
    before_word == Some(&b'$') || text.last().is_some_and(|byte| b")}\"'".contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_halves_that_fit_lead_back() {
        let dirs = BaseDirs { workspace: "/srv/code/app".into(), home: None };
        for (texts, expected) in [
            (["SRC=/srv/code", "-I$(SRC)/app/include"], true),
            (["/srv/", "cd $TOP/code/app"], true),
            (["/srv/code", "NAME = app"], true),
            (["/srv", "$(BIN)/app"], false),
            (["/srv/code/lib", "$(BIN)/app"], false),
            (["/srv/code", "$(SRC)/apple bin/app"], false),
        ] {
            let mut composed = Composed::new(&dirs);
            for text in texts {
                composed.add(text.as_bytes());
            }
            assert_eq!(composed.leads_back(), expected, "{texts:?}");
        }
    }
}
