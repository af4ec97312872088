//! Recognizes searches through parent directories and through the `PATH`. Elsewhere they would pass
//! other directories than the ones that were accessed here.

use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::commands::key::input::{Input, Inputs, Kind, WORKSPACE_BY_NAME};
use crate::commands::key::locations::{Location, is_named_after_workspace};
use crate::commands::watcher::processes::Use;
use crate::commands::watcher::{Watcher, exists};

/// The inputs that follow from a use, beside the one for its path.
pub(super) type Implied = HashMap<Use, Inputs>;

impl Watcher<'_> {
    /// They count for the command, and for the files of each job that has such a use.
    pub(super) fn implied_inputs(&self) -> Implied {
        let (dirs, mut implied) = (&self.question.dirs, Implied::new());
        let mut add = |used: Use, input: Input| {
            implied.entry(used).or_default().extend([input.now(dirs)]);
        };
        for path in self.accessed.keys().filter(|it| self.rules.is_per_checkout(it) && it.is_file())
        {
            add(Use::Path(path.as_path().into()), Input::location(Location::Workspace));
        }
        // `../yarn.lock` is not named after a checkout called `yarn` if the search goes on.
        for path in self.accessed.keys().filter(|it| it.parent() == dirs.workspace.parent()) {
            let next =
                path.parent().zip(path.file_name()).map(|(dir, name)| dir.with_file_name(name));
            if is_named_after_workspace(path, dirs)
                && next.is_none_or(|it| !self.accessed.contains_key(&it))
            {
                add(Use::Path(path.as_path().into()), Input::new(Kind::Machine, WORKSPACE_BY_NAME));
            }
        }
        let search_path = &self.question.search_path;
        if search_path.is_exposed(|dir| self.listed.contains_key(dir)) {
            for dir in search_path.real_folders() {
                add(Use::Listing(dir.into()), Input::new(Kind::Variable, "PATH"));
            }
        }
        let accessed = self.accessed.keys().map(PathBuf::as_path).collect();
        for search in upward_searches(&accessed, &dirs.workspace, dirs.home.as_deref()) {
            let name = search.name.as_os_str().as_bytes();
            let start = || Use::Path(dirs.workspace.with_file_name(search.name).into());
            let skips_home =
                search.name.iter().next().is_some_and(|it| self.rules.is_home_of_tool(it));
            add(start(), Input::above(name, skips_home));
            // In a deeper checkout, a nearer directory may have a file with another of the names
            // that the tool accepts. So this one must be found at the same distance.
            if Some(search.last) == dirs.home.as_deref() && exists(&search.last.join(search.name)) {
                let levels = dirs.workspace.iter().count() - search.last.iter().count();
                add(start(), Input::new(Kind::Existence, [&b"../".repeat(levels), name].concat()));
            }
        }
        implied
    }
}

/// A name that was looked for in each parent of the workspace, up to `last`.
#[derive(Debug, PartialEq, Eq)]
struct Search<'a> {
    name: &'a Path,
    last: &'a Path,
}

/// A search that finds its file below `/` and the home is covered by [`Input::relative_alias`].
fn upward_searches<'a>(
    accessed: &HashSet<&'a Path>,
    workspace: &'a Path,
    home: Option<&Path>,
) -> Vec<Search<'a>> {
    let Some(parent) = workspace.parent() else { return Vec::new() };
    let outside = accessed.iter().filter(|path| !path.starts_with(workspace));
    let names = outside.filter_map(|path| path.strip_prefix(parent).ok());
    let search = |name: &'a Path| {
        let has_name = |dir: &&Path| accessed.contains(&*dir.join(name));
        let last = parent.ancestors().take_while(has_name).last()?;
        // One directory alone shows no search.
        let is_search = last != parent || has_name(&workspace);
        let is_covered =
            || last.parent().is_some() && Some(last) != home && exists(&last.join(name));
        (is_search && !is_covered()).then_some(Search { name, last })
    };
    names.filter(|name| name.file_name().is_some()).filter_map(search).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_passes_two_or_more_directories_in_a_row() {
        for (workspace, accessed, last) in [
            ("/me/src/app", &["/me/src/.rc", "/me/.rc", "/.rc"][..], Some("/")),
            ("/me/src/app", &["/me/src/.rc", "/me/.rc"], Some("/me")),
            ("/me/app", &["/me/app/.rc", "/me/.rc"], Some("/me")),
            ("/app", &["/app/.rc", "/.rc"], Some("/")),
            ("/me/app", &["/me/.rc"], None),
            ("/me/src/app", &["/me/src/app/.rc", "/me/.rc"], None),
            ("/me/src/app", &["/me/src/app/.rc", "/me/src/.rc"], Some("/me/src")),
        ] {
            let paths = accessed.iter().map(Path::new).collect();
            let found = upward_searches(&paths, Path::new(workspace), Some(Path::new("/me")));
            let expected = last.map(|it| Search { name: Path::new(".rc"), last: Path::new(it) });
            assert_eq!(found, Vec::from_iter(expected), "{accessed:?}");
        }
    }
}
