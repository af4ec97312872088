//! Finds out whether a command has kept to a [`Mode`] of its tool.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::Watcher;
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::{Mode, Profile};
use crate::commands::key::texts::read_searched_text;
use crate::observe::Program;

/// The programs that have the command's own standard streams.
#[derive(Default)]
pub(super) struct Capture<'a> {
    /// The last one that keeps them from the programs that it starts.
    runner: Option<&'a Profile>,
    /// The executables of all of them.
    executables: BTreeSet<PathBuf>,
    /// Whether one of them has run a script other than the runner.
    has_script: bool,
}

impl<'a> Capture<'a> {
    /// Notes such a program. Returns whether it is a runner that captures.
    pub(super) fn on_program(
        &mut self,
        program: &Program,
        profiles: &[(&'a Profile, &[String])],
    ) -> bool {
        let captures = |(it, args): &&(&Profile, &[String])| {
            it.captures.as_ref().is_some_and(|mode| mode.is_given(it, args, &program.env))
        };
        let runner = profiles.iter().find(captures).map(|(profile, _)| *profile);
        self.executables.insert(program.executable.clone());
        self.has_script |= runner.is_none() && profiles.iter().any(|(it, _)| it.interprets);
        self.runner = runner.or(self.runner);
        // `#!/usr/bin/env` has yet to start the interpreter.
        runner.is_some() && profiles.iter().all(|(it, _)| it.launches.is_empty())
    }
}

impl Watcher<'_> {
    /// Whether the command is a check whose tests cannot tell a terminal from a pipe.
    pub(super) fn is_captured(&self, read: &BTreeSet<PathBuf>) -> bool {
        let Capture { runner, executables, has_script } = &self.processes.capture;
        let Some(runner @ Profile { captures: Some(mode), .. }) = runner else { return false };
        let is_runner = |path: &PathBuf| {
            any_matches(&runner.runners, path.file_name().unwrap_or_default().as_encoded_bytes())
        };
        self.question.is_check
            && self.question.part.is_none()
            && !has_script
            && executables.iter().all(is_runner)
            && read.iter().all(|path| is_allowed_by_file(runner, mode, path))
    }
}

fn is_allowed_by_file(profile: &Profile, mode: &Mode, path: &Path) -> bool {
    !any_matches(&profile.option_files, path.file_name().unwrap_or_default().as_encoded_bytes())
        || read_searched_text(path).is_none_or(|text| mode.allows(profile, &text))
}
