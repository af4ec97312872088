//! Decides what a program is when it starts: its traits, and whether it begins a unit.

use std::cell::RefCell;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use super::{Processes, Tool, Traits, UnitId};
use crate::commands::config::aliases;
use crate::commands::config::part::PartKind;
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::{Build, Profile, Results, find_option, is_check};
use crate::commands::key::identity::Identity;
use crate::commands::repository;
use crate::commands::workspace::environment::Environment;
use crate::memo::state::BaseDirs;
use crate::observe::Program;

impl<'a> Processes<'a> {
    /// The traits and unit of a program that starts within `unit`.
    pub(super) fn start(
        &mut self,
        program: &Program,
        parent: &Traits<'a>,
        mut unit: UnitId,
    ) -> (Rc<Traits<'a>>, UnitId) {
        let text = |text: &OsString| text.to_string_lossy().into_owned();
        let line: Vec<_> = program.args.iter().map(text).collect();
        let args = line.get(1..).unwrap_or_default();
        let variable = |name: &str| program.env.iter().find(|(it, _)| it == name).map(|it| &it.1);
        let (executable, always_runs) = (program.executable.clone(), parent.always_runs);
        let mut traits =
            Traits { executable, always_runs, compiler: parent.compiler, ..Traits::default() };
        self.classify_job(unit, program, parent);
        if parent.go_env.is_some() {
            unit = self.add_go_test(unit, &line).unwrap_or(unit);
        }
        let name = program.path.file_name().unwrap_or_default().as_encoded_bytes();
        traits.is_helper = self.tools(unit).any(|it| it.is_helper(name, args))
            && is_installed_binary(program, self.dirs);
        traits.overwrites_outputs = traits.is_helper;
        let profiles = self.profiles_of(program, args, parent);
        traits.is_in_check = parent.is_in_check || is_check(&profiles, false);
        traits.is_captured = parent.is_captured || self.capture.on_program(program, &profiles);
        for (profile, own_args) in profiles {
            if let Some(folder) = profile.probes_at_start.as_deref().and_then(variable) {
                traits.first_probe = RefCell::new(Some(folder.into()));
            }
            traits.compiles |= profile.compiles;
            traits.refreshes_index |= profile.has_any(&profile.refreshes_index, own_args)
                && repository::uses_usual_index(&program.env);
            if let Some(rule) = profile.parts.iter().find(|rule| rule.drives(parent.compiler)) {
                (traits.compiler, traits.is_driver) = (Some(rule), true);
            }
            let found = profile.always_runs_with(own_args, &variable).or_else(|| {
                let alias = aliases::hiding_rules_in_variables(profile, &program.env, own_args)?;
                Some(format!("the alias {alias}"))
            });
            traits.always_runs |= found.is_some();
            self.always_runs = self.always_runs.take().or(found);
            let is_in_build = self.innermost_tool(unit).is_some();
            let is_script = profile.compares_times && runs_script(own_args, is_in_build);
            let operand = args[..args.len() - own_args.len()].last();
            let is_tool = self.profiles.is_of_project(profile)
                || !is_own_script(program, operand, profile, self.dirs);
            traits.overwrites_outputs |= profile.overwrites_outputs && is_tool && !is_script;
            if find_option(&profile.git_matters, own_args).is_none() {
                traits.git = traits.git.max(profile.git);
            }
            if let (Some(build), None, true) = (&profile.build, &self.units[unit].tool, is_tool) {
                unit = self.add_unit(unit, Some(self.tool_of(program, args, profile, build)));
            }
            traits.results = traits.results.or(profile.results);
            traits.profiles.push(profile);
        }
        if traits.results == Some(Results::Go) && args.iter().any(|arg| arg == "test") {
            let env = Environment::new(&program.env, &[], self.dirs);
            traits.go_env = Some(Arc::new(env.with_identity(Identity::of_child(program.pid))));
        }
        (Rc::new(traits), unit)
    }

    fn tool_of(
        &self,
        program: &Program,
        args: &[String],
        profile: &'a Profile,
        build: &'a Build,
    ) -> Tool<'a> {
        let args = aliases::expanded_by_variables(profile, &program.env, args);
        let given = Environment::new(self.env, &[], self.dirs);
        let env = Environment::new(&program.env, &args, self.dirs)
            .with_own(&given, |name| !self.project.passes(name.as_ref()))
            .with_options(&build.job_variables, &args);
        Tool { profile, build, env: Arc::new(env), args }
    }

    /// The profiles that apply to a program, each with the arguments that are meant for it.
    fn profiles_of<'t>(
        &self,
        program: &Program,
        args: &'t [String],
        parent: &Traits<'a>,
    ) -> Vec<(&'a Profile, &'t [String])> {
        // `cargo` is often a symlink to `rustup`, and `sh` one to `dash`.
        let names = [&program.path, &program.executable].map(|it| it.to_string_lossy());
        let mut profiles = self.profiles.of(&[&names[0], &names[1]], args);
        // A compiler vouches for the programs that it starts, which are large to search.
        profiles.retain(|(profile, _)| {
            let is_vouched_for =
                parent.compiles && profile.parts.iter().all(|it| it.never.is_some());
            is_vouched_for || profile.identifies(&program.executable)
        });
        profiles
    }

    /// If `unit` is a job of a build tool, notes whether the program is a test or a build script.
    fn classify_job(&mut self, unit: UnitId, program: &Program, parent: &Traits<'a>) {
        let Some(owner) = self.units[unit].parent else { return };
        let Some(tool) = &self.units[owner].tool else { return };
        // What a build script or a compiler starts is neither, whatever its path.
        let is_decided = self.units[unit].script_folder.is_some() || parent.compiler.is_some();
        let is = |kind| {
            let mut rules = tool.profile.parts.iter();
            !is_decided && rules.any(|rule| rule.kind == kind && rule.is_child(&program.path))
        };
        let (is_test, is_script) = (is(PartKind::Test), is(PartKind::Script));
        let has_cache = tool.has_cache();
        // make hands on the options that its makefile has added, as with `MAKEFLAGS += -B`.
        let value = |name: &str| program.env.iter().find(|(it, _)| it == name).map(|it| &it.1);
        self.always_runs =
            self.always_runs.take().or_else(|| tool.profile.always_runs_with(&[], &value));
        let folder = tool.build.job_folder.as_deref().and_then(value).map(Path::new);
        let beside = folder.and_then(|it| it.parent()?.canonicalize().ok());
        if let (Some(beside), Some(name)) = (&beside, folder.and_then(Path::file_name)) {
            self.units[unit].given_folder.get_or_insert_with(|| beside.join(name));
        }
        self.job_folders.extend(beside.map(|beside| ((owner, beside), unit)));
        self.units[unit].is_test |= is_test;
        if self.units[unit].package.is_none() && has_cache {
            self.units[unit].package = value("CARGO_MANIFEST_DIR").map(PathBuf::from);
        }
        if is_script {
            self.units[unit].script_folder = folder.and_then(|it| it.canonicalize().ok());
        }
    }

    /// Adds a unit for a child of go that is skipped if go has the result of a test.
    fn add_go_test(&mut self, parent: UnitId, line: &[String]) -> Option<UnitId> {
        let (program, is_link) = go_test_program(line)?;
        let program = program.parent()?.canonicalize().ok()?.join(program.file_name()?);
        let unit = self.add_unit(parent, None);
        self.units[unit].go_test = Some(program);
        self.units[unit].is_go_link = is_link;
        Some(unit)
    }
}

/// Whether `CMake` runs code that may act on the files that it finds, before it writes them. Within
/// a build, its own commands and generated scripts are trusted to give the same files in any case.
fn runs_script(args: &[String], is_in_build: bool) -> bool {
    let Some(at) = args.iter().position(|it| it == "-E" || it.starts_with("-P")) else {
        return false;
    };
    let script = args[at].strip_prefix("-P").filter(|it| !it.is_empty());
    let script = script.or(args.get(at + 1).map(String::as_str)).unwrap_or_default();
    let is_generated = script.contains("CMakeFiles/") || script.ends_with("cmake_install.cmake");
    !is_in_build || args[at] != "-E" && !is_generated
}

/// Whether a program is no script, and none of the project's.
fn is_installed_binary(program: &Program, dirs: &BaseDirs) -> bool {
    !program.executable.starts_with(&dirs.workspace) && is_binary(program)
}

/// Whether a program is no script. The executable of a script is its interpreter.
pub(in crate::commands::watcher) fn is_binary(program: &Program) -> bool {
    program.path.canonicalize().is_ok_and(|it| it == program.executable)
}

/// Whether it is only by the name of a script of the project that a program has this profile, as
/// with `./go` and `node make`. `operand` is the script, if an interpreter has got it.
fn is_own_script(
    program: &Program,
    operand: Option<&String>,
    profile: &Profile,
    dirs: &BaseDirs,
) -> bool {
    let is_own = |path: &Path| {
        path.starts_with(&dirs.workspace) && !path.iter().any(|name| name == "node_modules")
    };
    if let Some(script) = operand {
        return is_own(&program.cwd.as_ref().unwrap_or(&dirs.workspace).join(script));
    }
    let name = program.path.file_name().unwrap_or_default().as_encoded_bytes();
    is_own(&program.path)
        && any_matches(&profile.programs, name)
        && program.path.canonicalize().is_ok_and(|it| it != program.executable && is_own(&it))
}

/// The test program that a child of go runs or links, and whether it links it. With `-exec` or
/// `-toolexec`, the command line starts with another program.
fn go_test_program(line: &[String]) -> Option<(&Path, bool)> {
    line.windows(3)
        .find_map(|words| {
            let output = Path::new(&words[2]);
            let is_link = words[0].ends_with("/link") && words[1] == "-o";
            (is_link && output.extension()? == "test").then_some((output, true))
        })
        .or_else(|| {
            let run = line.windows(2).find(|words| words[1].starts_with("-test.testlogfile="))?;
            Some((Path::new(&run[0]), false))
        })
}
