//! Patterns of names and paths, as profiles and `evalmesh.toml` write them.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use globset::{GlobBuilder, GlobSet};
use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};

use crate::memo::state::BaseDirs;

/// Whether a name matches one of the patterns, in which `*` stands for any text.
pub(crate) fn any_matches(patterns: &[String], name: impl AsRef<[u8]>) -> bool {
    patterns.iter().any(|pattern| matches(pattern, name.as_ref()))
}

fn matches(pattern: &str, name: &[u8]) -> bool {
    // Most patterns of a list fail here.
    if pattern.as_bytes().first().is_some_and(|it| *it != b'*' && name.first() != Some(it)) {
        return false;
    }
    let Some((start, rest)) = pattern.split_once('*') else { return pattern.as_bytes() == name };
    let Some(name) = name.strip_prefix(start.as_bytes()) else { return false };
    match rest.split_once('*') {
        None => name.ends_with(rest.as_bytes()),
        // The first place where the middle fits leaves the most room for what follows.
        Some((middle, _)) => memchr::memmem::find(name, middle.as_bytes())
            .is_some_and(|at| matches(&rest[middle.len()..], &name[at + middle.len()..])),
    }
}

/// A path of a profile, with all that is below it. It begins with `/`, `~/`, `$VARIABLE`, `**/` for
/// any folder, or else in the workspace.
#[derive(Debug)]
pub(crate) struct Place {
    /// Where it begins. `None` for any folder.
    base: Option<PathBuf>,
    /// The patterns of the following names.
    names: Vec<String>,
    /// Finds a text that each path in it has. That is far cheaper than comparing components.
    sign: Box<Finder<'static>>,
}

impl Place {
    /// Returns `None` if the pattern begins with a variable or home directory that is not known.
    pub(crate) fn new(
        pattern: &str,
        dirs: &BaseDirs,
        variable: &dyn Fn(&str) -> Option<PathBuf>,
    ) -> Option<Self> {
        let (first, rest) = pattern.split_once('/').unwrap_or((pattern, ""));
        let (base, rest) = match first {
            "**" => (None, rest),
            "" => (Some(PathBuf::from("/")), rest),
            "~" => (Some(dirs.home.clone()?), rest),
            _ if first.starts_with('$') => (Some(variable(&first[1..])?), rest),
            _ => (Some(dirs.workspace.clone()), pattern),
        };
        let mut names = rest.split('/').filter(|name| !matches!(*name, "" | "." | "**")).peekable();
        // Paths are compared with their symlinks resolved.
        let base = base.map(|mut base| {
            while let Some(name) = names.next_if(|name| !name.contains('*')) {
                base.push(name);
            }
            resolved(&base)
        });
        Some(Self::with_names(base, names.map(str::to_owned).collect()))
    }

    pub(crate) fn at(path: PathBuf) -> Self {
        Self::with_names(Some(path), Vec::new())
    }

    fn with_names(base: Option<PathBuf>, names: Vec<String>) -> Self {
        let texts = names.iter().flat_map(|name| name.split('*')).map(str::as_bytes);
        let of_base = || Some(base.as_ref()?.file_name()?.as_encoded_bytes());
        let sign = texts.max_by_key(|text| text.len()).or_else(of_base).unwrap_or_default();
        let sign = Box::new(Finder::new(sign).into_owned());
        Self { base, names, sign }
    }

    /// The file or folder that the pattern names, if `path` is that or lies below it. A project is
    /// not part of a place just because it lies in it.
    pub(crate) fn root_of<'a>(&self, path: &'a Path, workspace: &Path) -> Option<&'a Path> {
        self.sign.find(path.as_os_str().as_encoded_bytes())?;
        if self.base.as_ref().is_some_and(|base| !path.starts_with(base)) {
            return None;
        }
        let is_root = |dir: &&Path| {
            let mut dir = Some(*dir);
            for name in self.names.iter().rev() {
                let has_name = |dir: &&Path| {
                    dir.file_name().is_some_and(|it| matches(name, it.as_encoded_bytes()))
                };
                dir = dir.filter(has_name).and_then(Path::parent);
            }
            dir.is_some_and(|dir| self.base.as_ref().is_none_or(|base| dir == base))
        };
        let root = path.ancestors().find(is_root)?;
        let holds_project = workspace.starts_with(root);
        (!holds_project || self.base.is_some() && !path.starts_with(workspace)).then_some(root)
    }

    /// Whether it has a fixed place within `dir`.
    pub(crate) fn lies_below(&self, dir: &Path) -> bool {
        self.names.is_empty()
            && self.base.as_ref().is_some_and(|it| it.starts_with(dir) && it != dir)
    }

    /// Whether it is found by its name, in any folder.
    pub(crate) fn is_anywhere(&self) -> bool {
        self.base.is_none()
    }

    /// The name under which it would be an entry of `dir`.
    pub(crate) fn name_in(&self, dir: &Path) -> Option<&OsStr> {
        match &self.base {
            Some(base) if self.names.is_empty() && base.parent() == Some(dir) => base.file_name(),
            Some(_) => None,
            None => {
                let (name, parents) = self.names.split_last()?;
                dir.ends_with(parents.join("/")).then_some(name.as_ref())
            }
        }
    }
}

/// Resolves the symlinks in the part of a path that exists.
fn resolved(path: &Path) -> PathBuf {
    let resolve = |dir: &Path| {
        let mut resolved = dir.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(dir).ok()?);
        Some(resolved)
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

/// A glob of `evalmesh.toml`. It is anchored at the project's root, and a folder stands for all
/// that is in it: `src`, `src/`, `/src/**` and `./src/**` are the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Glob(String);

impl TryFrom<String> for Glob {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let mut names: Vec<_> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        while names.pop_if(|name| *name == "**").is_some() {}
        let glob = names.join("/");
        match globset::Glob::new(&glob) {
            _ if text.is_empty() => Err("a pattern is empty".to_owned()),
            Ok(_) => Ok(Self(glob)),
            Err(error) => Err(format!("in the pattern `{text}`: {}", error.kind())),
        }
    }
}

impl Glob {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Compiles globs. With `stays_in_folder`, a `*` does not match a slash.
    pub(crate) fn set(globs: &[Self], stays_in_folder: bool) -> GlobSet {
        let forms = globs.iter().flat_map(|Self(glob)| {
            [glob.clone(), if glob.is_empty() { "**".to_owned() } else { format!("{glob}/**") }]
        });
        let build =
            |form: String| GlobBuilder::new(&form).literal_separator(stays_in_folder).build().ok();
        GlobSet::new(forms.filter_map(build).collect::<Vec<_>>()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_text() {
        assert!(matches("*-gcc-*", b"x86_64-linux-gnu-gcc-12") && matches("a*b*c", b"abc"));
        assert!(!matches("*-gcc-*", b"x-gcc") && !matches("a*b*bc", b"abc"));
    }

    #[test]
    fn all_spellings_of_a_folder_mean_its_contents_at_the_root() {
        for text in ["src", "src/", "/src/**", "./src/**"] {
            let set = Glob::set(&[Glob::try_from(text.to_owned()).unwrap()], true);
            assert!(set.is_match("src/a/b") && !set.is_match("lib/src/a"), "{text}");
        }
    }

    #[test]
    fn a_project_is_not_part_of_the_place_in_which_it_lies() {
        let dirs = BaseDirs { workspace: "/h/.cache/target/p".into(), home: Some("/h".into()) };
        let contains = |pattern: &str, path: &str| {
            let place = Place::new(pattern, &dirs, &|_| None).unwrap();
            place.root_of(&dirs.workspace.join(path), &dirs.workspace).is_some()
        };
        assert!(contains("~/.cache", "/h/.cache/pip") && !contains("~/.cache", "src"));
        assert!(contains("**/target", "a/target/b") && !contains("**/target", "src"));
        assert!(!contains("**/target", "/h/.cache/target/neighbour"));
        assert!(contains("**/a/.vite", "a/.vite/x") && !contains("**/a/.vite", "dist/.vite/x"));
    }
}
