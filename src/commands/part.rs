//! What makes a program within a command a *part*, which is cached on its own; see `parts`.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::patterns::any_matches;

/// A `[[parts]]` section of a profile.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PartRule {
    pub(super) kind: PartKind,
    /// The ends of the paths of programs that the tool starts. Without any, the tool is the part.
    pub(super) children: Vec<String>,
    /// Arguments of which it must have one, if there are any.
    pub(super) with: Vec<String>,
    /// Arguments with which it is no part.
    pub(super) unless: Vec<String>,
    /// Variables that only schedule it. They are not in its key.
    pub(super) ignored_variables: Vec<String>,
    /// Whether it inherits descriptors that it knows nothing of.
    pub(super) ignores_descriptors: bool,
    /// Beginnings of arguments that name a folder which it lists only to find files by their hash.
    pub(super) search_options: Vec<String>,
    /// Names of outputs that list its inputs for a build tool. A replay rewrites their paths.
    pub(super) dependency_files: Vec<String>,
    /// Words in the project's sources with which it always runs.
    pub(super) clock_words: Vec<String>,
    pub(super) hidden_paths: Option<HiddenPaths>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum PartKind {
    /// It is treated as `evalmesh run` treats any command.
    #[default]
    Command,
    /// It overwrites its outputs, and its inputs cannot read variables.
    Compiler,
    /// A check that the project has built.
    Test,
    /// A program that the project has built, and whose output tells a build tool where files are.
    Script,
}

/// When a compiler may put the checkout's path into its output in a form that no search finds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct HiddenPaths {
    /// Arguments with which it records where its sources are.
    pub(super) recorded_by: Vec<String>,
    /// Arguments that replace a path wherever it would be recorded.
    pub(super) mapped_by: Vec<String>,
    /// Words with which a source asks for its own path.
    pub(super) words: Vec<String>,
}

/// What a question that is a part has in addition.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) rule: PartRule,
    /// The folders of `search_options`, without symlinks.
    pub(super) searched_dirs: Vec<PathBuf>,
}

impl PartRule {
    /// Whether these arguments make a part.
    pub(super) fn allows(&self, args: &[String]) -> bool {
        let has_any = |patterns: &[String]| args.iter().any(|arg| any_matches(patterns, arg));
        (self.with.is_empty() || has_any(&self.with)) && !has_any(&self.unless)
    }

    pub(super) fn is_dependency_file(&self, path: &Path) -> bool {
        any_matches(&self.dependency_files, path.file_name().unwrap_or_default().as_encoded_bytes())
    }

    /// Whether a program is one of `children`.
    pub(super) fn is_child(&self, program: &Path) -> bool {
        self.children.iter().any(|pattern| {
            let mut names = program.iter().rev().map(std::ffi::OsStr::as_encoded_bytes);
            pattern
                .rsplit('/')
                .all(|it| names.next().is_some_and(|name| any_matches(&[it.into()], name)))
        })
    }
}

impl Part {
    pub(super) fn new(rule: PartRule, argv: &[String], cwd: &Path) -> Self {
        let options =
            |arg| rule.search_options.iter().filter_map(move |it| str::strip_prefix(arg, it));
        let dirs = argv.iter().map(String::as_str).flat_map(options);
        let searched_dirs = dirs.filter_map(|dir| cwd.join(dir).canonicalize().ok()).collect();
        Self { rule, searched_dirs }
    }
}
