//! `evalmesh.toml`: per-project settings that relax what `evalmesh run` treats as a command's
//! inputs.
//!
//! Invariant: all settings are part of every command's cache key, so a result is shared only among
//! projects that relax the same rules.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use globset::{Glob, GlobSet, GlobSetBuilder};
use serde::{Deserialize, Serialize};

/// The name of the settings file in the workspace root.
pub(crate) const FILE: &str = "evalmesh.toml";

/// The settings of a project. Its `Debug` form is hashed into cache keys.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Project {
    /// Cache directories that their tools validate themselves. Their files are not inputs.
    pub(super) scratch: Vec<String>,
    /// Glob patterns of files that are not tracked at all, such as `logs/**`.
    pub(super) ignore: Vec<String>,
    /// Environment variables that are withheld from commands.
    pub(super) without_variables: Vec<String>,
    /// Command prefixes, such as `just test`, of *checks*: commands that are run only for their
    /// output and exit status.
    pub(super) checks: Vec<String>,
    /// For a check's command prefix, glob patterns of all its inputs. Used only on systems where
    /// file accesses cannot be observed.
    pub(super) inputs: BTreeMap<String, Vec<String>>,
}

impl Project {
    /// Reads the settings in a directory and validates their patterns. A missing file yields the
    /// defaults.
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let text = match fs::read_to_string(dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            text => text?,
        };
        let project: Self = toml::from_str(&text).map_err(io::Error::other)?;
        project.ignored()?;
        for pattern in project.inputs.values().flatten() {
            Glob::new(pattern).map_err(io::Error::other)?;
        }
        Ok(project)
    }

    /// Compiles the `ignore` patterns.
    pub(super) fn ignored(&self) -> io::Result<GlobSet> {
        let mut set = GlobSetBuilder::new();
        for pattern in &self.ignore {
            set.add(Glob::new(pattern).map_err(io::Error::other)?);
        }
        set.build().map_err(io::Error::other)
    }

    pub(super) fn is_check(&self, argv: &[String]) -> bool {
        self.checks.iter().any(|check| begins_with(argv, check))
    }

    /// The input patterns for the longest matching command prefix, which is the last one in sort
    /// order.
    pub(super) fn inputs(&self, argv: &[String]) -> Option<&[String]> {
        let (_, patterns) = self.inputs.iter().rfind(|(prefix, _)| begins_with(argv, prefix))?;
        Some(patterns)
    }
}

/// Whether a command line begins with these words.
fn begins_with(argv: &[String], words: &str) -> bool {
    let argv = argv.join(" ");
    argv.strip_prefix(words).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}
