//! Tracks the inputs that follow from what a program is, although no access shows them.

use std::ffi::OsString;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::rc::Rc;

use super::Watcher;
use super::processes::{Use, is_binary};
use crate::commands::config::part::PartRule;
use crate::commands::config::profile::Contents;
use crate::commands::key::input::{Input, Kind, PROCESSOR, WORKSPACE_BY_NAME};
use crate::commands::key::libraries;
use crate::commands::key::locations::Location;
use crate::commands::watcher::compile::Given;
use crate::commands::workspace::rules::PathKind;
use crate::observe::{Access, Program};

const VERIFY_VARIABLE: &str = "EVALMESH_VERIFY";

impl<'a> Watcher<'a> {
    /// Examines a program that has just started.
    pub(super) fn track_program(&mut self, program: &Program) {
        let args = program.args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned());
        let args: Vec<_> = args.collect();
        // A nested run then has terms of its own, as with `--verify`.
        let verify = program.env.iter().find(|(name, _)| name == VERIFY_VARIABLE);
        if verify.is_some_and(|(_, value)| Some(value) != self.question.variable(VERIFY_VARIABLE)) {
            self.processes.always_runs.get_or_insert_with(|| VERIFY_VARIABLE.to_owned());
        }
        // As in `-march=native`. The compiler asks the processor itself, which cannot be seen.
        if args.iter().any(|arg| arg.ends_with("=native") || arg.contains("=native+")) {
            self.track_processor();
        }
        if skips_lints(program) {
            self.processes.taint();
        }
        // `ldconfig -p` prints the whole index.
        if program.path.ends_with("ldconfig") {
            self.track_library(libraries::ALL);
        }
        let traits = self.processes.traits();
        // A wrapper or linker of unknown kind can read any variable, wherever it is installed.
        if self.processes.tool().is_none()
            && self.processes.working_for().is_some()
            && !(traits.compiles && is_binary(program))
        {
            let unit = self.processes.unit();
            self.processes.units[unit].runs_own_code = true;
        }
        if let Some(rule) = traits.compiler.filter(|_| traits.is_driver) {
            // The directory of a part is in its key. Any other may be named after the checkout.
            let is_known = self.question.is_compiler()
                || self.question.part.is_some() && program.cwd.as_ref() == Some(&self.question.cwd);
            let of_cwd = if is_known {
                Location::of(&self.question.cwd, &self.question.dirs)
            } else {
                Some(Location::Workspace)
            };
            self.track_compiler(rule, &args, &program.env, of_cwd);
        }
    }

    /// `of_cwd` is the directory in which it runs, or which the path of that depends on.
    pub(super) fn track_compiler(
        &mut self,
        rule: &'a PartRule,
        args: &[String],
        env: &[(OsString, OsString)],
        of_cwd: Option<Location>,
    ) {
        let given = Given::of(rule, args, env, &self.question.dirs);
        // `-march=native` may hide behind anything that is not understood.
        if given.unknown.is_some() {
            self.track_processor();
        }
        self.compilers.on_call(rule, given, of_cwd);
        self.builds_outside_checks |= !self.is_in_check();
    }

    /// Examines a file that is read or executed. `named` is its path with symlinks.
    pub(super) fn track_opening(&mut self, named: &Path, resolved: &Path, access: Access) {
        let (compiler, dirs) = (self.processes.traits().compiler, &self.question.dirs);
        match compiler {
            Some(rule) if !self.stat.is_file(resolved) => {
                let is_pipe = self.stat.of(resolved).is_ok_and(|it| it.file_type().is_fifo());
                // With `-flto`, gcc starts a make, which opens the jobserver of the outer one.
                let name = resolved.file_name().unwrap_or_default().as_encoded_bytes();
                if is_pipe && !name.starts_with(b"GMfifo") {
                    self.compilers.on_read_of_pipe(rule);
                }
            }
            Some(rule) => {
                if self.compilers.on_read(rule, named, resolved, dirs) {
                    self.track_processor();
                }
                self.note_precompiled(rule, resolved);
            }
            None => self.compilers.on_read_by_other(resolved, dirs),
        }
        self.track_own_code(compiler, resolved, access);
        if access == Access::Execute {
            self.executed.insert(resolved.to_owned());
        }
        // The loader tries the path from its index, or else the default directories.
        let name = named.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_library = name.split('.').skip(1).any(|extension| extension == "so");
        if access == Access::Read && is_library && !self.rules.is_installed(named) {
            self.track_library(name);
        }
    }

    /// Notes whether a job runs code of the project. Any file may be code to an interpreter.
    fn track_own_code(&mut self, compiler: Option<&PartRule>, path: &Path, access: Access) {
        // A search of the `PATH` tries to execute the name in each directory.
        if access == Access::Execute && !self.stat.is_file(path) {
            return;
        }
        let may_run = compiler.is_none_or(|rule| {
            // The loader also looks for the compiler's own libraries among those of the project.
            let is_macro = rule.loads_macros
                && path.extension().is_some_and(|it| it == "so")
                && path.is_file();
            is_macro || access == Access::Execute
        });
        if may_run
            && self.processes.tool().is_none()
            && (path.starts_with(&self.question.dirs.workspace)
                || self.kind(path) == PathKind::Cache(Contents::Built))
        {
            let unit = self.processes.unit();
            let is_built = self.kind(path) == PathKind::Cache(Contents::Built);
            let unit = &mut self.processes.units[unit];
            unit.runs_own_code = true;
            unit.runs_built_program |= is_built && access == Access::Execute;
        }
    }

    pub(super) fn track_processor(&mut self) {
        self.add_other_input(Input::new(Kind::Machine, PROCESSOR));
    }

    /// Notes that the workspace's own path has decided which file is used, as with `../app` or an
    /// absolute symlink. In a copy of the workspace, these still lead to the original.
    pub(super) fn track_workspace_name(&mut self) {
        self.add_other_input(Input::new(Kind::Machine, WORKSPACE_BY_NAME));
    }

    /// Adds an input that is not the state of an accessed path. A condition of the machine also
    /// counts for the files of the current job, which a later build may skip.
    pub(super) fn add_other_input(&mut self, input: Input) {
        let is_search_path = input.kind == Kind::Variable && input.name == "PATH";
        if matches!(input.kind, Kind::Machine | Kind::Attributes) || is_search_path {
            self.processes.add_use(|| Use::Other(Rc::new(input.clone())));
        }
        self.other_inputs.entry(input).or_insert_with_key(|it| it.fingerprint(&self.question.dirs));
    }

    fn track_library(&mut self, name: &str) {
        self.add_other_input(Input::new(Kind::Machine, [libraries::INPUT_PREFIX, name].concat()));
    }
}

/// Whether it is clippy with `--no-deps` on a member of the workspace that was not asked for. cargo
/// keeps that result for a later run which does ask for it.
fn skips_lints(program: &Program) -> bool {
    let variable = |name: &str| program.env.iter().find(|(it, _)| it == name).map(|it| &it.1);
    program.path.ends_with("clippy-driver")
        && variable("CLIPPY_ARGS").is_some_and(|it| it.to_string_lossy().contains("--no-deps"))
        && variable("CARGO_PKG_NAME").is_some()
        && variable("CARGO_PRIMARY_PACKAGE").is_none()
}
