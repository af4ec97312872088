//! Tracks the inputs that follow from what a program is, although no access shows them.

use std::ffi::OsString;
use std::path::Path;

use super::Watcher;
use crate::commands::compile::Given;
use crate::commands::input::{Input, Kind};
use crate::commands::libraries;
use crate::commands::part::PartRule;
use crate::observe::{Access, Program};

impl<'a> Watcher<'a> {
    /// Examines a program that has just started.
    pub(super) fn track_program(&mut self, program: &Program) {
        let args = program.args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned());
        let args: Vec<_> = args.collect();
        // As in `-march=native`. The compiler asks the processor itself, which cannot be seen.
        if args.iter().any(|arg| arg.ends_with("=native") || arg.contains("=native+")) {
            self.track_processor();
        }
        // `ldconfig -p` prints the whole index.
        if program.path.ends_with("ldconfig") {
            self.track_library(libraries::ALL);
        }
        let traits = self.processes.traits();
        if let Some(rule) = traits.compiler.filter(|_| traits.is_driver) {
            self.track_compiler(rule, &args, &program.env);
        }
    }

    pub(super) fn track_compiler(
        &mut self,
        rule: &'a PartRule,
        args: &[String],
        env: &[(OsString, OsString)],
    ) {
        let given = Given::of(rule, args, env, &self.question.dirs);
        // `-march=native` may hide behind anything that is not understood.
        if given.unknown.is_some() {
            self.track_processor();
        }
        self.compilers.on_call(rule, given);
        self.builds_outside_checks |= !self.is_in_check();
    }

    /// Examines a file that is read or executed. `named` is its path with symlinks.
    pub(super) fn track_opening(&mut self, named: &Path, resolved: &Path, access: Access) {
        if let Some(rule) = self.processes.traits().compiler
            && self.compilers.on_read(rule, resolved)
        {
            self.track_processor();
        }
        if access == Access::Execute && self.question.part.is_some() {
            self.executed.insert(resolved.to_owned());
        }
        // The loader tries the path from its index, or else the default directories.
        let name = named.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_library = name.ends_with(".so") || name.contains(".so.");
        if access == Access::Read && is_library && !self.rules.is_installed(named) {
            self.track_library(name);
        }
    }

    fn track_library(&mut self, name: &str) {
        self.add_other_input(Input::new(Kind::Machine, [libraries::INPUT_PREFIX, name].concat()));
    }
}
