//! A [`Question`] is one invocation of a command: its arguments, environment, working directory,
//! umask and kind of standard streams. Its [`Key`] is the cache key under which `evalmesh run`
//! looks up an *answer*, the recorded result of an earlier run. The files that the command reads,
//! its *inputs*, are not in the key: they are discovered by *observing* it, that is, by
//! intercepting its system calls.
//!
//! Reads of environment variables cannot be observed. Every variable is therefore either part of
//! the key or *withheld*: removed from the environment of the command.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::Mode;
use serde::{Deserialize, Serialize};

use super::output::insert_placeholders;
use super::project::{self, Project};
use super::rules::is_check;
use crate::id::Digest;
use crate::observe;
use crate::tools::state::BaseDirs;

/// Variables that describe the login or terminal. They are withheld so that different users get the
/// same key. A trailing `*` matches any suffix.
pub(crate) const WITHHELD_VARS: [&str; 26] = [
    "_",
    "COLUMNS",
    "DISPLAY",
    "HOSTNAME",
    "LINES",
    "LOGNAME",
    "MAIL",
    "OLDPWD",
    "PS1",
    "SHLVL",
    "STY",
    "USER",
    "WAYLAND_DISPLAY",
    "WINDOWID",
    "XAUTHORITY",
    "XDG_RUNTIME_DIR",
    "XDG_SEAT",
    "XDG_VTNR",
    "DBUS_*",
    "EVALMESH_*",
    "GPG_*",
    "SSH_*",
    "SUDO_*",
    "TERM_PROGRAM*",
    "TMUX*",
    "VSCODE_*",
];

/// Set for observed commands. A nested `evalmesh run` sees it and just executes its command, which
/// the outer one already observes.
pub(crate) const NESTED_RUN_VAR: &str = "EVALMESH_INSIDE";

/// Variables with one of these in their name are secret. Their values must not appear in an answer,
/// since answers are shared with other machines.
const SECRET_NAME_PARTS: [&str; 7] =
    ["TOKEN", "SECRET", "PASSWORD", "PASSWD", "API_KEY", "PRIVATE", "CREDENTIAL"];

/// An invocation of a command.
#[derive(Debug)]
pub(crate) struct Question {
    /// The executable.
    pub(crate) program: PathBuf,
    /// The program name as typed, and its arguments.
    pub(crate) argv: Vec<String>,
    /// The variables that the command gets, sorted so that their order does not affect the key.
    pub(crate) env: Vec<(OsString, OsString)>,
    pub(crate) cwd: PathBuf,
    /// The locations of the workspace (the project's root) and the home directory.
    pub(crate) dirs: BaseDirs,
    /// The candidates on the `PATH` that were tried before `program`. They are inputs too: an
    /// executable that appears there would take precedence.
    pub(crate) path_misses: Vec<PathBuf>,
    umask: Mode,
    streams: Streams,
    /// The settings from `evalmesh.toml`.
    pub(crate) project: Project,
    /// The time limit. It is not part of the key.
    pub(crate) timeout: Option<Duration>,
}

/// The cache key of a [`Question`]. Placeholders replace the paths of the workspace and home
/// directory, so that machines can share it. `digest` hashes the `Debug` form, so renaming the type
/// or a field changes every digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    /// The command line, kept readable for listings.
    line: Vec<String>,
    /// The working directory, relative to the workspace.
    folder: String,
    /// A digest of everything else.
    rest: String,
}

/// Extracts the command line from the JSON form of a [`Key`]. Returns any other text unchanged.
pub(crate) fn display_command(key_json: &str) -> String {
    let key = serde_json::from_str::<Key>(key_json);
    key.map_or_else(|_| key_json.to_owned(), |key| key.line.join(" "))
}

impl Key {
    /// The digest of the whole key.
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(format!("{self:?}").as_bytes())
    }
}

impl Question {
    /// Describes running `argv` in `cwd` with this process's environment. Returns `None` if the
    /// program is not found, and fails if `evalmesh.toml` is unreadable or invalid.
    pub(crate) fn new(argv: Vec<String>, cwd: PathBuf) -> io::Result<Option<Self>> {
        let workspace = find_workspace(&cwd);
        let (dirs, project) = (BaseDirs::new(&workspace), Project::read(&workspace)?);
        let mut env: Vec<_> =
            std::env::vars_os().filter(|(name, _)| is_passed_on(name, &project)).collect();
        env.push((NESTED_RUN_VAR.into(), "1".into()));
        // Remove evalmesh's wrapper directories from the `PATH`; see `WRAPPER_DIR_MARKER`.
        if let Some((_, value)) = env.iter_mut().find(|(name, _)| name == "PATH") {
            *value = std::env::join_paths(search_path()).unwrap_or_default();
        }
        env.sort();
        let located = argv.first().and_then(|program| locate(Path::new(program), &cwd));
        let Some((program, path_misses)) = located else { return Ok(None) };
        Ok(Some(Self {
            program,
            argv,
            env,
            cwd,
            dirs,
            path_misses,
            umask: umask(),
            streams: Streams::current(),
            project,
            timeout: None,
        }))
    }

    /// What to execute, in the form that the `observe` module takes.
    pub(crate) fn command(&self) -> observe::Command {
        observe::Command {
            program: self.program.clone(),
            args: self.argv.iter().map(OsString::from).collect(),
            env: self.env.clone(),
            cwd: self.cwd.clone(),
            has_empty_stdin: self.streams.has_empty_stdin,
        }
    }

    /// Whether the command is a *check*: a test or linter, run only for its output and exit status.
    pub(crate) fn is_check(&self) -> bool {
        is_check(&self.argv) || self.project.is_check(&self.argv)
    }

    /// The glob patterns that `evalmesh.toml` declares as the command's inputs. They apply only to
    /// checks, and only where observation is unavailable. Whether they apply is part of the key, so
    /// a machine that can observe never gets an answer that relies on them.
    pub(crate) fn declared_inputs(&self) -> Option<&[String]> {
        let inputs = self.project.inputs(&self.argv).filter(|_| self.is_check())?;
        (!observe::is_allowed()).then_some(inputs)
    }

    /// The value of one of the command's variables, as a path resolved against its working
    /// directory.
    pub(crate) fn env_path(&self, name: &str) -> Option<PathBuf> {
        let (_, value) = self.env.iter().find(|(var_name, _)| var_name == name)?;
        Some(self.cwd.join(value))
    }

    /// The directories that hold installed programs: for `~/venv/bin` on the `PATH`, all of
    /// `~/venv`. None of them contains the workspace.
    pub(super) fn install_dirs(&self) -> Vec<PathBuf> {
        let search_path = self.env.iter().filter(|(name, _)| name == "PATH");
        let entries = search_path.flat_map(|(_, value)| std::env::split_paths(value));
        let install_dir = |entry: PathBuf| {
            let entry = entry.canonicalize().ok().filter(|_| entry.is_absolute())?;
            let prefix = entry.parent().filter(|_| entry.ends_with("bin"));
            let mut candidates = prefix.into_iter().chain([entry.as_path()]);
            candidates.find(|dir| !self.dirs.workspace.starts_with(dir)).map(Path::to_owned)
        };
        entries.filter_map(install_dir).collect()
    }

    /// The names and values of secret variables.
    pub(crate) fn secrets(&self) -> Vec<(String, String)> {
        let secret = |(name, value): &(OsString, OsString)| {
            let (name, value) = (name.to_str()?, value.to_str()?);
            let is_secret = SECRET_NAME_PARTS.iter().any(|part| name.to_uppercase().contains(part));
            is_secret.then(|| (name.to_owned(), value.to_owned()))
        };
        self.env.iter().filter_map(secret).collect()
    }

    /// The key of the command's *verdict*: a separate record of its exit status, which `evalmesh
    /// ran` reports. The key has only the command line and the working directory, so that the
    /// verdict is also found from another environment or terminal.
    pub(crate) fn verdict_key(&self) -> (Vec<String>, String) {
        let Key { line: argv, folder: cwd, .. } = self.key();
        (argv, cwd)
    }

    /// Computes the cache key.
    pub(crate) fn key(&self) -> Key {
        // The string only separates this hash from other uses of BLAKE3. Editing it changes all
        // keys.
        let mut hasher = blake3::Hasher::new_derive_key("evalmesh 2026-12-22 a command v1");
        // The length prefix keeps `ab`, `c` apart from `a`, `bc`.
        let mut add = |bytes: &[u8]| {
            hasher.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        };
        for (name, value) in &self.env {
            add(name.as_encoded_bytes());
            add(&insert_placeholders(value.as_encoded_bytes(), &self.dirs));
        }
        for arg in &self.argv {
            add(&insert_placeholders(arg.as_bytes(), &self.dirs));
        }
        add(format!("{:?}", self.project).as_bytes());
        add(&[u8::from(self.declared_inputs().is_some())]);
        add(std::env::consts::OS.as_bytes());
        add(std::env::consts::ARCH.as_bytes());
        add(format!("{:o}", self.umask.bits()).as_bytes());
        let is_root = rustix::process::geteuid().is_root();
        add(&[u8::from(is_root)]);
        add(&self.streams.to_bytes());
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let argv = self.argv.iter();
        Key {
            line: argv.map(|arg| text(&insert_placeholders(arg.as_bytes(), &self.dirs))).collect(),
            folder: self.dirs.portable_name(&self.cwd).unwrap_or_default(),
            rest: Digest::from_bytes(*hasher.finalize().as_bytes()).to_string(),
        }
    }
}

/// What a command can find out about its standard streams. It is part of the key because programs
/// adapt to it, for example with colours and line wrapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Streams {
    /// The file type bits of standard input (pipe, file, device), or 0 if they are unknown.
    stdin_type: u32,
    /// Whether standard input will deliver nothing. Only then is a command that reads it cached.
    has_empty_stdin: bool,
    /// Whether stdout and stderr are the same file, as after `2>&1`.
    is_merged: bool,
    /// The terminal widths of stdout and stderr, or 0 for a stream that is not a terminal.
    columns: [u16; 2],
}

impl Streams {
    fn current() -> Self {
        let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
        let [stdin, stdout, stderr] = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
        let file_id = |fd| rustix::fs::fstat(fd).map_or((0, 0), |stat| (stat.st_dev, stat.st_ino));
        let columns = |fd| rustix::termios::tcgetwinsize(fd).map_or(0, |size| size.ws_col);
        Self {
            stdin_type: stdin
                .try_clone_to_owned()
                .and_then(|fd| File::from(fd).metadata())
                .map_or(0, |metadata| metadata.mode() & FILE_TYPE_MASK),
            has_empty_stdin: observe::is_empty_input(stdin),
            is_merged: file_id(stdout) == file_id(stderr),
            columns: [columns(stdout), columns(stderr)],
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let Self { stdin_type, has_empty_stdin, is_merged, columns: [stdout, stderr] } = self;
        let fields =
            [stdin_type, has_empty_stdin.into(), is_merged.into(), stdout.into(), stderr.into()];
        fields.iter().flat_map(|field| field.to_le_bytes()).collect()
    }
}

/// `S_IFMT`: the file type bits of a mode.
const FILE_TYPE_MASK: u32 = 0o170_000;

/// The nearest ancestor with a `.git` or an `evalmesh.toml`, or else `cwd` itself.
fn find_workspace(cwd: &Path) -> PathBuf {
    let is_project =
        |ancestor: &&Path| ancestor.join(".git").exists() || ancestor.join(project::FILE).exists();
    cwd.ancestors().find(is_project).unwrap_or(cwd).to_owned()
}

/// Reads the umask, which is only possible by setting it and restoring it.
fn umask() -> Mode {
    let current = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(current);
    current
}

/// Whether the command gets the variable with this name.
fn is_passed_on(name: &OsString, project: &Project) -> bool {
    let Some(name) = name.to_str() else { return true };
    // Coding agents and terminals export session ids, which would make every key unique.
    !name.contains("SESSION")
        && !project.without_variables.iter().any(|withheld| withheld == name)
        && !WITHHELD_VARS.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        })
}

/// The name of the file that marks a *wrapper directory*, in which `evalmesh wrap` has put symlinks
/// to evalmesh under the names of programs, so that a plain `cargo test` goes through evalmesh.
pub(crate) const WRAPPER_DIR_MARKER: &str = ".evalmesh-wrap";

/// The directories on the `PATH`, except wrapper directories, which would lead back to evalmesh.
fn search_path() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).filter(|dir| !dir.join(WRAPPER_DIR_MARKER).exists()).collect()
}

/// Looks a program up on the `PATH`, skipping wrappers.
pub(crate) fn find_program(program: &Path) -> Option<PathBuf> {
    locate(program, Path::new(".")).map(|(path, _)| path)
}

/// Looks a program up as a shell does. Returns the executable and the candidates tried before it.
fn locate(program: &Path, cwd: &Path) -> Option<(PathBuf, Vec<PathBuf>)> {
    let is_program = |path: &Path| {
        path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok()
    };
    if program.components().count() > 1 || program.is_absolute() {
        let path = cwd.join(program);
        return is_program(&path).then_some((path, Vec::new()));
    }
    let mut path_misses = Vec::new();
    for dir in search_path() {
        let path = cwd.join(dir).join(program);
        if is_program(&path) {
            return Some((path, path_misses));
        }
        path_misses.push(path);
    }
    None
}
