//! Knowledge about common build tools: which paths are inputs of a command, and which are tool
//! caches, temporary files or noise.
//!
//! `evalmesh run` records a command's *answer* (output, exit status and changed files), and replays
//! it instead of running the command as long as its inputs are unchanged. If every accessed path
//! were an input, few commands would ever be replayed, because tools update their caches, locks and
//! logs in each run. So the `Watcher`, which receives the file accesses of a running command, asks
//! `Rules` about each path. The *workspace* is the root directory of the project.
//!
//! Invariant: a path that is not an input either cannot affect the answer, or is in a cache that
//! its own tool validates, as cargo checks `target/` against the sources.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use globset::GlobSet;

use super::project::Project;
use crate::tools::state::BaseDirs;

/// The role of a path for a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathKind {
    /// An input if the command accesses it, and an output if the command changes it.
    Ordinary,
    /// In a temporary directory. Can be an input, but is not restored by a replay.
    Temporary,
    /// In the cache of a tool that the command runs. Neither an input nor restored.
    Cache,
    /// Not tracked at all: devices, locks and usage logs, for example.
    Ignored,
}

/// Names of cache directories, each with the name prefixes of the programs that own it.
const CACHE_DIR_NAMES: [(&str, &[&str]); 9] = [
    // The cache is `Testing/Temporary`. Matching `Testing` would also catch source directories.
    ("Temporary", &["ctest"]),
    ("target", &["cargo"]),
    ("__pycache__", &["python", "pytest", "pypy"]),
    (".pytest_cache", &["python", "pytest", "pypy"]),
    (".hypothesis", &["python", "pytest", "pypy"]),
    (".vite", &["node"]),
    (".vite-temp", &["node"]),
    (".mypy_cache", &["python", "mypy", "dmypy"]),
    (".ruff_cache", &["python", "ruff"]),
];

/// Arguments that make cargo depend on git: it refuses a dirty tree, or embeds the commit id.
const GIT_DEPENDENT_ARGS: [&str; 4] = ["--fix", "fix", "package", "publish"];

/// Build tools, which `stat` or delete their old outputs but produce the same new ones regardless.
/// An arbitrary script, in contrast, may branch on an old output.
const BUILD_TOOLS: [&str; 14] = [
    "make", "gmake", "ninja", "cmake", "cc", "c++", "gcc", "g++", "clang", "clang++", "rustc",
    "javac", "tsc", "go",
];

/// Programs that compare modification times exactly.
const EXACT_TIME_TOOLS: [&str; 4] = ["cargo", "make", "gmake", "ninja"];
/// Programs whose caches store the modification times of sources in whole seconds.
const WHOLE_SECOND_TOOLS: [&str; 6] = ["python", "pytest", "pypy", "mypy", "dmypy", "ruby"];

/// Name prefixes of temporary directories with an entry per run, such as `pytest-of-me/pytest-7`.
/// They are ignored, since their contents differ in every run.
const PER_RUN_DIR_PREFIXES: [&str; 2] = ["pytest-of-", "hsperfdata_"];

/// Options with which the outcome of pytest depends on its cache.
const READS_PYTEST_CACHE: [&str; 10] = [
    "--lf",
    "--last-failed",
    "--ff",
    "--failed-first",
    "--nf",
    "--new-first",
    "--sw",
    "--stepwise",
    "--sw-skip",
    "--cache-show",
];

/// Download caches, relative to the home directory. See [`Rules::is_home_cache`].
const HOME_CACHES: [&str; 5] =
    [".cache", ".cargo/git", ".cargo/registry", ".npm/_cacache", "go/pkg/mod/cache"];

/// Path prefixes of locks, logs and usage statistics, relative to the home directory.
const HOME_BOOKKEEPING: [&str; 7] = [
    ".cargo/.package-cache",
    ".cargo/.global-cache",
    ".cargo/registry/CACHEDIR.TAG",
    ".config/go/telemetry",
    ".npm/_logs",
    ".npm/_update-notifier-last-checked",
    ".rustup/settings.toml.lock",
];

/// Devices, system information and the dynamic loader's index. They are ignored, because they
/// differ between machines and would keep those from sharing answers. The libraries that the loader
/// opens are still inputs.
const SYSTEM_PATHS: [&str; 4] = ["/dev", "/proc", "/sys", "/etc/ld.so.cache"];

/// Directories that a replay never writes to: version control data, and settings of editors and
/// coding agents. An answer may come from another machine, and files there, such as git hooks, can
/// run code.
const PROTECTED_DIRS: [&str; 7] = [".git", ".hg", ".jj", ".vscode", ".idea", ".claude", ".cursor"];

/// Classifies paths for one command.
#[derive(Debug)]
pub(super) struct Rules {
    /// The root directory of the project.
    workspace: PathBuf,
    argv: Vec<String>,
    home: Option<PathBuf>,
    temp_dirs: Vec<PathBuf>,
    /// Cache directories located through environment variables, each with the program that owns it.
    env_caches: Vec<(PathBuf, &'static str)>,
    /// Cache directories that the project lists as `scratch` in its `evalmesh.toml`.
    declared_caches: Vec<PathBuf>,
    /// The `ignore` patterns of `evalmesh.toml`, relative to the workspace.
    ignored: GlobSet,
    /// Whether the cache of pytest is an input.
    reads_pytest_cache: bool,
    /// Whether the command is a test or linter, by [`is_check`] or by `evalmesh.toml`.
    pub(super) is_check: bool,
    /// Whether the command is one of [`BUILD_TOOLS`].
    pub(super) is_build_tool: bool,
}

impl Rules {
    /// `project` has the settings from `evalmesh.toml`. `env_path` looks up one of the command's
    /// environment variables, and returns its value as a path.
    pub(super) fn new(
        dirs: &BaseDirs,
        argv: &[String],
        project: &Project,
        env_path: impl Fn(&str) -> Option<PathBuf>,
    ) -> Self {
        let canonical = |path: PathBuf| std::fs::canonicalize(&path).unwrap_or(path);
        let temp_dirs = ["/tmp", "/var/tmp", "/dev/shm"].map(PathBuf::from);
        let temp_dirs = temp_dirs.into_iter().chain(env_path("TMPDIR")).map(canonical).collect();
        let default_go_cache = || Some(dirs.home.as_ref()?.join(".cache/go-build"));
        let env_caches = [
            (env_path("CARGO_TARGET_DIR"), "cargo"),
            (env_path("GOCACHE").or_else(default_go_cache), "go"),
        ];
        let env_caches =
            env_caches.into_iter().filter_map(|(path, tool)| Some((canonical(path?), tool)));
        let program = argv.first().and_then(|program| program.rsplit('/').next());
        Self {
            workspace: dirs.workspace.clone(),
            argv: argv.to_vec(),
            home: dirs.home.clone(),
            temp_dirs,
            env_caches: env_caches.collect(),
            declared_caches: project.scratch.iter().map(|path| dirs.workspace.join(path)).collect(),
            // The patterns were checked when the settings were read.
            ignored: project.ignored().unwrap_or_default(),
            reads_pytest_cache: argv.iter().any(|arg| READS_PYTEST_CACHE.contains(&&**arg)),
            is_check: is_check(argv) || project.is_check(argv),
            is_build_tool: program.is_some_and(|program| BUILD_TOOLS.contains(&program)),
        }
    }

    /// Classifies a path that is free of symlinks. `programs` has the file names of the programs
    /// that the command has executed so far. A cache counts as one only once its owner has run:
    /// `target/` is a cache for `cargo test`, but ordinary for `ls target`.
    pub(super) fn kind(&self, path: &Path, programs: &BTreeSet<String>) -> PathKind {
        // `/dev/shm` is below `/dev`, but is a temporary directory.
        if SYSTEM_PATHS.iter().any(|prefix| path.starts_with(prefix)) && !self.is_temporary(path) {
            return PathKind::Ignored;
        }
        if path.strip_prefix(&self.workspace).is_ok_and(|name| self.ignored.is_match(name)) {
            return PathKind::Ignored;
        }
        if self.is_temporary(path) && path.components().any(|part| is_per_run_dir(part.as_os_str()))
        {
            return PathKind::Ignored;
        }
        let below_home = self.home.as_ref().and_then(|home| path.strip_prefix(home).ok());
        let below_home = below_home.and_then(Path::to_str).unwrap_or_default();
        if HOME_BOOKKEEPING.iter().any(|prefix| below_home.starts_with(prefix)) {
            return PathKind::Ignored;
        }
        let in_env_cache =
            |(cache, tool): &(PathBuf, &str)| path.starts_with(cache) && has_run(programs, &[tool]);
        // The workspace itself may be below a directory that is named like a cache.
        let mut dirs = path.ancestors().take_while(|dir| !self.workspace.starts_with(dir));
        let cache_names: Vec<_> = self.cache_names(programs).collect();
        let in_named_cache = dirs.any(|dir| {
            let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            cache_names.contains(&name) && !is_source_named_target(dir)
        });
        let in_declared_cache = self.declared_caches.iter().any(|dir| path.starts_with(dir));
        if in_named_cache || in_declared_cache || self.env_caches.iter().any(in_env_cache) {
            PathKind::Cache
        } else if self.is_temporary(path) {
            PathKind::Temporary
        } else {
            PathKind::Ordinary
        }
    }

    /// The names of the cache directories that these programs own.
    pub(super) fn cache_names<'a>(
        &'a self,
        programs: &'a BTreeSet<String>,
    ) -> impl Iterator<Item = &'static str> + 'a {
        let is_input = |name: &str| name == ".pytest_cache" && self.reads_pytest_cache;
        CACHE_DIR_NAMES
            .into_iter()
            .filter(move |(name, tools)| has_run(programs, tools) && !is_input(name))
            .map(|(name, _)| name)
    }

    /// Whether `path` is the workspace's `.git` or below it.
    pub(super) fn is_in_git_dir(&self, path: &Path) -> bool {
        path.strip_prefix(&self.workspace).is_ok_and(|relative| relative.starts_with(".git"))
    }

    /// Whether the command line mentions `path`, as in `--junitxml=/tmp/report.xml`.
    pub(super) fn is_in_arguments(&self, path: &Path) -> bool {
        path.to_str().is_some_and(|path| self.argv.iter().any(|arg| arg.contains(path)))
    }

    /// Whether `path` is a `Cargo.lock` and the command runs cargo, which generates it if missing.
    pub(super) fn is_cargo_managed_lock(path: &Path, programs: &BTreeSet<String>) -> bool {
        is_cargo_lock(path) && has_run(programs, &["cargo"])
    }

    /// Whether `path` is below a temporary directory. The workspace never counts as temporary, even
    /// if it is in `/tmp`.
    fn is_temporary(&self, path: &Path) -> bool {
        !path.starts_with(&self.workspace)
            && self.temp_dirs.iter().any(|dir| path.starts_with(dir) && path != dir)
    }

    /// Whether `path` is in a download cache. Unlike with [`PathKind::Cache`], files read there are
    /// inputs. Writes there are not replayed. Unlike ordinary writes outside the workspace, they do
    /// not keep the answer from being recorded.
    pub(super) fn is_home_cache(&self, path: &Path) -> bool {
        let home = self.home.as_ref();
        HOME_CACHES.iter().any(|cache| home.is_some_and(|home| path.starts_with(home.join(cache))))
    }
}

/// Whether these programs are known to notice a second edit of a source within the same second.
pub(super) fn compare_exact_times(programs: &BTreeSet<String>) -> bool {
    EXACT_TIME_TOOLS.iter().any(|tool| programs.contains(*tool))
        && !has_run(programs, &WHOLE_SECOND_TOOLS)
}

/// Whether a replay may write to this workspace-relative path.
pub(super) fn may_be_written(relative_path: &str) -> bool {
    !relative_path
        .split('/')
        .any(|part| PROTECTED_DIRS.iter().any(|dir| part.eq_ignore_ascii_case(dir)))
}

pub(super) fn makes_cargo_use_git(arg: &str) -> bool {
    GIT_DEPENDENT_ARGS.contains(&arg)
}

/// Whether `dir` is named `target` but cannot be cargo's, like the module `src/target`.
pub(super) fn is_source_named_target(dir: &Path) -> bool {
    dir.ends_with("target")
        && !dir.with_file_name("Cargo.toml").exists()
        && !dir.join("CACHEDIR.TAG").exists()
}

pub(super) fn is_cargo_lock(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name == "Cargo.lock")
}

fn is_per_run_dir(name: &std::ffi::OsStr) -> bool {
    let name = name.to_str().unwrap_or_default();
    PER_RUN_DIR_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether any program's name starts with one of `tools`, so that `python` matches `python3.11`.
fn has_run(programs: &BTreeSet<String>, tools: &[&str]) -> bool {
    tools.iter().any(|tool| programs.iter().any(|name| name.starts_with(tool)))
}

/// Programs with the subcommands that make them a check (a test or linter). An empty list matches
/// every invocation.
const CHECKS: [(&str, &[&str]); 16] = [
    ("cargo", &["test", "t", "clippy", "check", "c", "fmt", "nextest", "tree"]),
    ("pytest", &[]),
    ("py.test", &[]),
    ("mypy", &[]),
    ("ruff", &[]),
    ("flake8", &[]),
    ("pylint", &[]),
    ("npm", &["test", "t"]),
    ("pnpm", &["test", "t"]),
    ("yarn", &["test"]),
    ("jest", &[]),
    ("vitest", &[]),
    ("eslint", &[]),
    ("go", &["test", "vet"]),
    ("make", &["test", "check", "lint"]),
    ("ctest", &[]),
];

/// Whether a command is a known *check*: a test or linter, which is run for its output and exit
/// status. Other commands are also run for what they leave in tool caches.
pub(crate) fn is_check(argv: &[String]) -> bool {
    let Some((program, rest)) = argv.split_first() else { return false };
    let program = program.rsplit('/').next().unwrap_or(program);
    // Treat `python -m pytest` like `pytest`.
    let is_module = program.starts_with("python") && rest.first().is_some_and(|arg| arg == "-m");
    let (program, rest) = match rest.get(1) {
        Some(module) if is_module => (&**module, &rest[2..]),
        _ => (program, rest),
    };
    // Skip options, and the toolchain in `cargo +nightly test`.
    let subcommand =
        rest.iter().find(|arg| !arg.starts_with(['-', '+'])).map_or("", String::as_str);
    CHECKS.iter().any(|(name, subcommands)| {
        *name == program && (subcommands.is_empty() || subcommands.contains(&subcommand))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Classifies paths for a cargo package in `parent`. Relative paths start at the package.
    fn package_in(parent: &Path) -> impl Fn(&str, &str) -> PathKind + use<> {
        let workspace = parent.join("p");
        std::fs::create_dir_all(&workspace).unwrap();
        std::fs::write(workspace.join("Cargo.toml"), "").unwrap();
        let dirs = BaseDirs { workspace, home: Some("/home/me".into()) };
        let rules = Rules::new(&dirs, &[], &Project::default(), |_| None);
        move |path, program| rules.kind(&dirs.workspace.join(path), &[program.to_owned()].into())
    }

    #[test]
    fn a_folder_is_a_cache_only_for_its_tool() {
        let parent = tempfile::tempdir().unwrap();
        let kind = package_in(parent.path());
        assert_eq!(kind("target/debug/a", "cargo"), PathKind::Cache);
        assert_eq!(kind("target/debug/a", "bash"), PathKind::Ordinary);
        assert_eq!(kind("a/__pycache__/a.pyc", "python3.11"), PathKind::Cache);
        assert_eq!(kind("src/target.rs", "cargo"), PathKind::Ordinary);
        assert_eq!(kind("src/target/mod.rs", "cargo"), PathKind::Ordinary);
        assert_eq!(kind("/tmp/a", "bash"), PathKind::Temporary);
        assert_eq!(kind("/tmp/pytest-of-me/pytest-0/a", "python3"), PathKind::Ignored);
        assert_eq!(kind("/dev/null", "bash"), PathKind::Ignored);
        assert_eq!(kind("/home/me/.cargo/.package-cache", "cargo"), PathKind::Ignored);
        assert_eq!(kind("/home/me/.cargo/config.toml", "cargo"), PathKind::Ordinary);
    }

    #[test]
    fn a_workspace_below_a_directory_named_target_is_not_a_cache() {
        let outer = tempfile::tempdir().unwrap();
        std::fs::write(outer.path().join("Cargo.toml"), "").unwrap();
        let kind = package_in(&outer.path().join("target"));
        let dependency = outer.path().join("target/dependency/src/lib.rs");
        assert_eq!(kind("tests/new.rs", "cargo"), PathKind::Ordinary);
        assert_ne!(kind(dependency.to_str().unwrap(), "cargo"), PathKind::Cache);
        assert_eq!(kind("target/debug/a", "cargo"), PathKind::Cache);
    }

    #[test]
    fn checks_are_known_by_their_verbs() {
        let is_check =
            |argv: &str| super::is_check(&argv.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for argv in ["cargo test", "cargo +nightly -q test x", "/usr/bin/pytest -x", "make check"] {
            assert!(is_check(argv), "{argv}");
        }
        for argv in ["cargo build", "make", "python3 -m build", "sh test"] {
            assert!(!is_check(argv), "{argv}");
        }
        assert!(is_check("python3 -m pytest"));
    }
}
