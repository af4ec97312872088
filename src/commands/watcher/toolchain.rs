//! Decides whether a compiler's run depends on what its key lacks: the terminal, and the variables
//! that its profile does not list.
//!
//! Invariant: a run that starts anything but known compilers depends on both.

use super::Watcher;
use super::processes::is_binary;
use crate::commands::config::patterns::any_matches;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::key::variables::{JOBSERVER, LAYOUT};
use crate::commands::watcher::output::Output;
use crate::observe::Program;

/// Where the system's compilers are. Those of other vendors read variables of their own.
const SYSTEM_DIRS: [&str; 4] = ["/usr/bin", "/usr/lib", "/usr/lib64", "/usr/libexec"];

/// The least known of the programs that a compiler's run consists of.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Toolchain {
    System,
    Vendor,
    Unknown,
}

impl Watcher<'_> {
    /// Examines a program that has just started.
    pub(super) fn note_toolchain(&mut self, program: &Program) {
        if !self.question.is_compiler() {
            return;
        }
        let found = if !is_binary(program) || !self.processes.traits().compiles {
            Toolchain::Unknown
        } else if SYSTEM_DIRS.iter().any(|dir| program.executable.starts_with(dir)) {
            Toolchain::System
        } else {
            Toolchain::Vendor
        };
        self.toolchain = self.toolchain.max(found);
    }

    /// Whether a compiler has printed nothing that a terminal lays out.
    pub(super) fn has_only_notices(&self, output: &Output) -> bool {
        let reads = self.question.part.as_ref().and_then(|part| part.rule.reads.as_ref());
        // Notices belong on stderr, so those of merged streams do not serve separate ones.
        !output.has_stdout()
            && reads.is_some_and(|it| output.lines().all(|line| any_matches(&it.notices, line)))
    }

    /// What a replay depends on of the terminal, and of the variables that the key lacks.
    pub(super) fn replay_conditions(&self, has_run_own_code: bool) -> Inputs {
        let toolchain = if has_run_own_code { Toolchain::Unknown } else { self.toolchain };
        let needs_terminal = !self.is_quiet_compiler || toolchain == Toolchain::Unknown;
        let mut inputs = if needs_terminal { self.replay_inputs.clone() } else { Inputs::new() };
        for (name, fingerprint) in self.question.part.iter().flat_map(|part| &part.unkeyed) {
            let counts = match *name {
                LAYOUT => needs_terminal,
                // gcc's linker optimizes objects that were compiled for it, even without `-flto`.
                JOBSERVER => toolchain == Toolchain::Unknown,
                _ => toolchain > Toolchain::System,
            };
            if counts {
                inputs.insert(Input::new(Kind::Variable, name), *fingerprint);
            }
        }
        inputs
    }
}
