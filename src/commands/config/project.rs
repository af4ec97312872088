//! `evalmesh.toml`: the settings of a project.
//!
//! Invariant: all settings are part of every command's key, so an answer is shared only among
//! projects that relax the same rules.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::patterns::{Glob, any_matches};
use super::profile::{Profile, Profiles, is_check};

/// The name of the settings file in the workspace root.
pub(crate) const FILE: &str = "evalmesh.toml";

/// The settings of a project.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Project {
    /// Cache directories that their tools validate themselves. Their files are not inputs.
    pub(crate) scratch: Vec<String>,
    /// Files that are not tracked at all.
    pub(crate) ignore: Vec<Glob>,
    /// The only environment variables that commands get. `None` means all.
    pub(crate) variables: Option<Vec<String>>,
    /// Environment variables that are withheld from commands.
    pub(crate) without_variables: Vec<String>,
    /// Command prefixes, such as `just test`, of further checks.
    checks: Vec<String>,
    /// For a check's command prefix, all its inputs. Used only where commands cannot be observed.
    inputs: BTreeMap<String, Vec<Glob>>,
    /// Whether vitest gets the plugin with which its files are cached one by one.
    pub(crate) test_files: bool,
    /// Profiles that apply beside the built-in ones.
    profile: Vec<Profile>,
}

/// Why `evalmesh.toml` cannot be used.
#[derive(Debug)]
pub(crate) enum SettingsError {
    Unreadable(PathBuf, io::Error),
    Invalid { path: PathBuf, line: usize, cause: String },
}

impl Project {
    /// Finds the workspace of a directory, and reads its settings. The workspace is the nearest
    /// ancestor with a `.git` or an `evalmesh.toml`, or else the directory itself.
    pub(crate) fn find(cwd: &Path) -> Result<(&Path, Self), SettingsError> {
        let is_root = |dir: &&Path| dir.join(".git").exists() || dir.join(FILE).exists();
        let workspace = cwd.ancestors().find(is_root).unwrap_or(cwd);
        let path = workspace.join(FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(SettingsError::Unreadable(path, error)),
        };
        let invalid = |offset: usize, cause: &str| SettingsError::Invalid {
            path: path.clone(),
            line: bytes[..offset.min(bytes.len())].split(|byte| *byte == b'\n').count(),
            cause: cause.trim().to_owned(),
        };
        let text = str::from_utf8(&bytes)
            .map_err(|error| invalid(error.valid_up_to(), "the file is not saved as UTF-8"))?;
        let project = toml::from_str(text)
            .map_err(|error| invalid(error.span().map_or(0, |it| it.start), error.message()))?;
        Ok((workspace, project))
    }

    pub(crate) fn profiles(&self) -> Profiles<'_> {
        Profiles(&self.profile)
    }

    /// Whether commands get this variable. `PWD` needs no entry in the list: only a shell would set
    /// it again, and a makefile's `$(PWD)/build` would mean `/build`.
    pub(crate) fn passes(&self, name: &OsStr) -> bool {
        let bytes = name.as_encoded_bytes();
        let is_listed = self.variables.as_ref().is_none_or(|listed| any_matches(listed, bytes));
        (is_listed || name == "PWD" || bytes.starts_with(b"EVALMESH_"))
            && name != crate::node::bucket_calls::BUCKET_KEY_VAR
            && !self.without_variables.iter().any(|other| name == other.as_str())
    }

    /// Whether a command only builds, so that observing it does not get in its way.
    pub(crate) fn is_build(&self, argv: &[String]) -> bool {
        let profiles = self.profiles().of_line(argv);
        profiles.iter().any(|(profile, args)| profile.is_build(args))
    }

    /// Whether a command is a *check*: a test or linter, run only for its output and exit status.
    pub(crate) fn is_check(&self, argv: &[String]) -> bool {
        let is_listed = self.checks.iter().any(|check| begins_with(argv, check));
        is_check(&self.profiles().of_line(argv), is_listed)
    }

    /// The programs that have checks or builds. Some are patterns.
    pub(crate) fn programs_with_checks(&self) -> impl Iterator<Item = &str> {
        let profiles =
            self.profiles().iter().filter(|it| !it.checks.is_empty() || !it.builds.is_empty());
        let listed = self.checks.iter().filter_map(|check| check.split(' ').next());
        profiles.flat_map(|it| &it.programs).map(String::as_str).chain(listed)
    }

    /// The input patterns for the longest matching command prefix, which is the last one in sort
    /// order.
    pub(crate) fn inputs(&self, argv: &[String]) -> Option<&[Glob]> {
        let (_, patterns) = self.inputs.iter().rfind(|(prefix, _)| begins_with(argv, prefix))?;
        Some(patterns)
    }

    /// The settings as they enter keys: empty for the defaults, and otherwise in postcard's form.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        if *self == Self::default() {
            return Vec::new();
        }
        postcard::to_vec(self).expect("plain values encode into memory")
    }
}

/// Whether a command line begins with these words.
fn begins_with(argv: &[String], words: &str) -> bool {
    let argv = argv.join(" ");
    argv.strip_prefix(words).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}
