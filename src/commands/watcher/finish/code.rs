//! Finds the code of the project, and whether a part has run any. A whole command has the sources
//! among its inputs, and searches them for the names of variables. A part has only the code.

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::commands::config::part::PartKind;
use crate::commands::config::profile::{Build, Targets};
use crate::commands::key::input::{Input, Kind};
use crate::commands::key::texts::{is_in_venv, read_searched_text};
use crate::commands::key::variables;
use crate::commands::watcher::processes::Use;
use crate::commands::watcher::toolchain::Toolchain;
use crate::commands::watcher::{Exposure, Watcher};

/// Where systems keep libraries and the programs that compilers start.
const SYSTEM_DIRS: [&str; 6] =
    ["/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/libexec", "/nix/store"];

impl Watcher<'_> {
    /// Those of the project's files that are searched for names, each with whether it is installed.
    pub(super) fn searched_files(&self, mut read: Vec<PathBuf>) -> Vec<(PathBuf, bool)> {
        read.retain(|path| self.relocated(path).is_none() && !self.is_link_to_other_code(path));
        read.into_iter().map(|path| (path.clone(), self.rules.is_installed(&path))).collect()
    }

    /// The files such as `CTestTestfile.cmake`, in which the checkout's path does not count but the
    /// names of variables do.
    pub(super) fn relocated_scripts(&self, read: &[PathBuf]) -> Vec<PathBuf> {
        // The tests that need no system call come first.
        let named = read.iter().filter(|path| self.rules.relocatable(path).is_some());
        let own = named.filter(|path| !self.rules.is_installed(path) && !is_in_venv(path));
        own.filter(|path| self.relocated(path).is_some()).cloned().collect()
    }

    /// Leaves out what tools keep for themselves. A build directory in `~/.cache` is searched.
    pub(super) fn searched_outside(&self, mut read: Vec<PathBuf>) -> Vec<PathBuf> {
        read.retain(|path| !self.is_download_of_tool(path));
        read
    }

    /// Whether a tool keeps this path for itself. Anybody may use the rest of `~/.cache`.
    pub(super) fn is_download_of_tool(&self, path: &Path) -> bool {
        self.rules.is_download(path)
            && (!self.rules.is_in_home_cache(path)
                || self.rules.is_installed(path)
                || self.rules.is_per_checkout(path))
    }

    /// Whether it is in that rest.
    pub(in crate::commands::watcher) fn is_own_download(&self, path: &Path) -> bool {
        self.rules.is_download(path) && !self.is_download_of_tool(path)
    }

    /// See [`super::Observed::neighbors`].
    pub(super) fn neighbors(&self, outside: &[PathBuf]) -> Vec<PathBuf> {
        let is_neighbor = self.neighbor_test();
        outside.iter().filter(|path| is_neighbor(path)).cloned().collect()
    }

    /// Tells whether a path outside the workspace is one of the [`Self::neighbors`].
    pub(super) fn neighbor_test(&self) -> impl Fn(&Path) -> bool {
        let dirs = &self.question.dirs;
        let install_dirs = LazyCell::new(|| self.question.install_dirs());
        move |path| {
            Input::at(Kind::State, path, dirs).relative_alias(dirs).is_some()
                && !self.rules.is_installed(path)
                && !self.rules.is_download(path)
                && !install_dirs.iter().any(|dir| path.starts_with(dir))
        }
    }

    /// The files that make or ninja have read themselves, except the system's. An included script
    /// can have any name.
    pub(super) fn read_by_tools(&self) -> HashMap<&Path, &Build> {
        let mut files = HashMap::new();
        for unit in &self.processes.units {
            let Some(tool) = unit.tool.as_ref().filter(|it| it.build.targets == Targets::Anywhere)
            else {
                continue;
            };
            for used in &unit.uses {
                if let Use::Path(path) = used
                    && (path.starts_with(&self.question.dirs.workspace)
                        || !path.starts_with("/usr") && !path.starts_with("/etc"))
                {
                    files.insert(&**path, tool.build);
                }
            }
        }
        files
    }

    /// Whether a symlink leads out of the project, to a file that nothing has read or to the
    /// interpreter of a virtual environment.
    fn is_link_to_other_code(&self, path: &Path) -> bool {
        if !path.is_symlink() {
            return false;
        }
        let Ok(target) = path.canonicalize() else { return false };
        // The jobs that a build tool has skipped may have read it.
        let is_unread = self.derived.is_empty()
            && !self.is_own_change(&target)
            && self.accessed.get(&target).is_some_and(|it| it.exposure < Exposure::Content);
        !target.starts_with(&self.question.dirs.workspace)
            && (is_unread || is_in_venv(path) && is_machine_code(&target))
    }

    /// The files that nothing but make has read, as its scripts.
    pub(super) fn makefiles(&self) -> HashSet<PathBuf> {
        let read = self.accessed.iter().filter(|(_, it)| it.exposure == Exposure::Content);
        read.filter(|(_, it)| !it.is_data).map(|(path, _)| path.clone()).collect()
    }

    /// The variables that the project's code reads or asks its build tools for, and that its
    /// settings would withhold.
    pub(in crate::commands::watcher) fn variables_of_scripts(&self) -> BTreeSet<String> {
        let (project, mut names) = (&self.question.project, BTreeSet::new());
        if project.variables.is_none() {
            return names;
        }
        let is_module = |path: &&PathBuf| {
            path.extension().is_some_and(|it| it == "cmake" || it == "json")
                || path.ends_with("CMakeLists.txt")
        };
        let modules = self.compared.iter().filter(is_module).map(PathBuf::as_path);
        for path in self.read_by_tools().into_keys().chain(modules) {
            let text = read_searched_text(path).unwrap_or_default();
            names.extend(variables::asked_of_tool(&text).map(str::to_owned));
            names.extend(variables::of_packages(&text));
        }
        for list in self.variable_lists().iter().flat_map(std::fs::read) {
            let found = variables::asked_of_tool(&list).chain(variables::upper_case_words(&list));
            // cargo's binary list has only paths beside the names, which may be in lower case.
            let in_binary = list.contains(&0).then(|| variables::words(&list));
            names.extend(found.chain(in_binary.into_iter().flatten()).map(str::to_owned));
        }
        let read = self.accessed.iter().filter(|(_, it)| it.exposure == Exposure::Content);
        names.extend(self.variables_read_by_code(read.map(|(path, _)| path)));
        names.retain(|name| !project.passes(name.as_ref()));
        names
    }

    /// The same for the sources of the jobs that were skipped, which are among `read`.
    pub(super) fn variables_of_sources(&self, read: &[PathBuf]) -> Vec<String> {
        let project = &self.question.project;
        if project.variables.is_none() {
            return Vec::new();
        }
        let is_unread = |path: &&PathBuf| {
            self.accessed.get(*path).is_none_or(|it| it.exposure < Exposure::Content)
        };
        let names = self.variables_read_by_code(read.iter().filter(is_unread));
        names.into_iter().filter(|name| !project.passes(name.as_ref())).collect()
    }

    /// The variables that the arguments and the texts that were read seem to ask for. A compiler
    /// leaves its sources to the command around it.
    fn variables_read_by_code<'p>(
        &self,
        read: impl Iterator<Item = &'p PathBuf>,
    ) -> BTreeSet<String> {
        let workspace = &self.question.dirs.workspace;
        let read = read.filter(|_| !self.question.is_implicit()).cloned();
        let (mut own, outside): (Vec<_>, Vec<_>) = read.partition(|it| it.starts_with(workspace));
        own.retain(|path| !self.rules.is_installed(path));
        own.extend(self.neighbors(&outside));
        let texts = own.iter().filter_map(|path| read_searched_text(path));
        let mut names = BTreeSet::new();
        for text in texts.chain([self.question.line().into_bytes()]) {
            let text = variables::with_calls_joined(&String::from_utf8_lossy(&text));
            names.extend(text.lines().flat_map(variables::perhaps_read_in).map(str::to_owned));
        }
        names.retain(|name| !self.question.project.profiles().is_ambient(name));
        names
    }

    /// `false` for a whole command.
    pub(super) fn has_run_own_code(&self) -> bool {
        let Some(part) = &self.question.part else { return false };
        if matches!(part.rule.kind, PartKind::Test | PartKind::Script) {
            return true;
        }
        let install_dirs = self.install_dirs();
        let is_own = |path: &Path| {
            let is_outside = !path.starts_with(&self.question.dirs.workspace);
            let is_software = is_outside && install_dirs.iter().any(|dir| path.starts_with(dir));
            // The target of a link such as `/etc/alternatives/cc` is judged on its own.
            let is_file = || path.symlink_metadata().is_ok_and(|it| it.is_file());
            !is_software && !self.rules.is_installed(path) && is_file()
        };
        let is_compiler = part.rule.kind == PartKind::Compiler;
        // A nested run searches the scripts that it executes, but a compiler's part does not.
        if is_compiler && self.executed.iter().any(|path| is_own(path)) {
            return true;
        }
        // The key of rustc's part has all variables, but its whole must learn that they count.
        if is_compiler && part.rule.loads_macros && self.toolchain == Toolchain::Unknown {
            return true;
        }
        // A linker reads libraries without running them.
        if is_compiler && !part.rule.loads_macros {
            return false;
        }
        let mut read = self.accessed.iter().filter(|(_, it)| it.exposure == Exposure::Content);
        read.any(|(path, _)| is_own(path) && is_machine_code(path))
    }

    /// The directories of installed software, including that of the part's own program.
    fn install_dirs(&self) -> Vec<PathBuf> {
        let mut dirs = self.question.install_dirs();
        dirs.extend(SYSTEM_DIRS.map(PathBuf::from));
        let program = self.question.program.canonicalize().unwrap_or_default();
        let prefix = program.parent().filter(|dir| dir.ends_with("bin")).and_then(Path::parent);
        let workspace = &self.question.dirs.workspace;
        dirs.extend(prefix.filter(|dir| !workspace.starts_with(dir)).map(Path::to_owned));
        dirs
    }
}

/// Whether a file is an ELF program or shared library.
fn is_machine_code(path: &Path) -> bool {
    const EXECUTABLE: u8 = 2;
    const SHARED: u8 = 3;
    let mut head = [0; 17];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut head));
    read.is_ok() && head.starts_with(b"\x7fELF") && matches!(head[16], EXECUTABLE | SHARED)
}
