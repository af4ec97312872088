//! The question that a command is: everything that the command gets from whoever runs it.
//!
//! Nobody can see which environment variables a program reads. So the question contains all that
//! the command gets, and the command gets no others.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::Mode;
use serde::{Deserialize, Serialize};

use super::project::{self, Project};
use super::rules::is_check;
use crate::id::Digest;
use crate::observe;
use crate::tools::state::Places;

/// Variables about the login and the terminal, which differ between users of one project. The
/// command does not get them. A `*` stands for any ending.
pub(crate) const LEFT_OUT: [&str; 26] = [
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

/// Observed commands get this variable. If they use `evalmesh run` themselves, it sees the variable
/// and only runs its command, which is observed as a part of them.
pub(crate) const NESTED_RUN_VAR: &str = "EVALMESH_INSIDE";

/// Variables with one of these in their name are secret. Their values must not be recorded.
const SECRET: [&str; 7] =
    ["TOKEN", "SECRET", "PASSWORD", "PASSWD", "API_KEY", "PRIVATE", "CREDENTIAL"];

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Question {
    /// The file of the program.
    pub(crate) program: PathBuf,
    /// The name under which the program is called, and its arguments.
    pub(crate) line: Vec<String>,
    pub(crate) env: Vec<(OsString, OsString)>,
    pub(crate) folder: PathBuf,
    /// Where this machine has the workspace and the home folder.
    pub(crate) places: Places,
    /// The paths at which the program was looked for in vain.
    pub(crate) missed: Vec<PathBuf>,
    /// The permissions that new files do not get.
    umask: Mode,
    streams: Streams,
    pub(crate) project: Project,
    /// How long it may run. This is no part of what is asked.
    pub(crate) timeout: Option<Duration>,
}

/// What the question's id is made from. Placeholders stand for this machine's folders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    /// The command, for people.
    line: Vec<String>,
    /// The folder in the workspace.
    folder: String,
    /// A digest of everything else.
    rest: String,
}

/// The command in a question's text, for people. A question about something else stays as it is.
pub(crate) fn display_command(question: &str) -> String {
    let key = serde_json::from_str::<Key>(question);
    key.map_or_else(|_| question.to_owned(), |key| key.line.join(" "))
}

impl Key {
    /// The digest of the whole key.
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(format!("{self:?}").as_bytes())
    }
}

impl Question {
    /// A command in a folder of this process. `None` if there is no such program.
    pub(crate) fn new(line: Vec<String>, folder: PathBuf) -> io::Result<Option<Self>> {
        let workspace = workspace(&folder);
        let (places, project) = (Places::new(&workspace), Project::read(&workspace)?);
        let mut env: Vec<_> =
            std::env::vars_os().filter(|(name, _)| is_passed_on(name, &project)).collect();
        env.push((NESTED_RUN_VAR.into(), "1".into()));
        if let Some((_, value)) = env.iter_mut().find(|(name, _)| name == "PATH") {
            *value = std::env::join_paths(path()).unwrap_or_default();
        }
        env.sort();
        let found = line.first().and_then(|program| find(Path::new(program), &folder));
        let Some((program, missed)) = found else { return Ok(None) };
        Ok(Some(Self {
            program,
            line,
            env,
            folder,
            places,
            missed,
            umask: umask(),
            streams: Streams::ours(),
            project,
            timeout: None,
        }))
    }

    pub(crate) fn command(&self) -> observe::Command {
        observe::Command {
            program: self.program.clone(),
            args: self.line.iter().map(OsString::from).collect(),
            env: self.env.clone(),
            folder: self.folder.clone(),
        }
    }

    /// Whether its answer is its output alone.
    pub(crate) fn is_check(&self) -> bool {
        is_check(&self.line) || self.project.is_check(&self.line)
    }

    /// Patterns of all files on which the command depends, if the project's settings name them.
    /// Only checks have them, and only where commands cannot be observed. An answer with declared inputs
    /// answers no question of those who can observe: see [`Self::key`].
    pub(crate) fn declared_inputs(&self) -> Option<&[String]> {
        let inputs = self.project.inputs(&self.line).filter(|_| self.is_check())?;
        (!observe::is_allowed()).then_some(inputs)
    }

    /// The path in this variable. `None` if the command does not get the variable.
    pub(crate) fn variable(&self, name: &str) -> Option<PathBuf> {
        let (_, value) = self.env.iter().find(|(known, _)| known == name)?;
        Some(self.folder.join(value))
    }

    /// The names and values of secret variables.
    pub(crate) fn secrets(&self) -> Vec<(String, String)> {
        let secret = |(name, value): &(OsString, OsString)| {
            let (name, value) = (name.to_str()?, value.to_str()?);
            let is_secret = SECRET.iter().any(|part| name.to_uppercase().contains(part));
            is_secret.then(|| (name.to_owned(), value.to_owned()))
        };
        self.env.iter().filter_map(secret).collect()
    }

    /// The question of `evalmesh ran`: only the command line and the folder.
    pub(crate) fn asked(&self) -> (Vec<String>, String) {
        let Key { line, folder, .. } = self.key();
        (line, folder)
    }

    /// What the question's id is made from.
    pub(crate) fn key(&self) -> Key {
        let mut hasher = blake3::Hasher::new_derive_key("evalmesh 2026-12-22 a command v1");
        let mut add = |bytes: &[u8]| {
            hasher.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        };
        for (name, value) in &self.env {
            add(name.as_encoded_bytes());
            add(&super::output::portable(value.as_encoded_bytes(), &self.places));
        }
        for arg in &self.line {
            add(&super::output::portable(arg.as_bytes(), &self.places));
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
        let line = self.line.iter();
        Key {
            line: line
                .map(|arg| text(&super::output::portable(arg.as_bytes(), &self.places)))
                .collect(),
            folder: self.places.name(&self.folder).unwrap_or_default(),
            rest: Digest::from_bytes(*hasher.finalize().as_bytes()).to_string(),
        }
    }
}

/// What a command can find out about its standard streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Streams {
    /// The file type of standard input.
    input: u32,
    /// Whether standard output and error are the same.
    is_one: bool,
    /// The widths of their terminals; 0 for none.
    columns: [u16; 2],
}

impl Streams {
    fn ours() -> Self {
        let (stdin, stdout, stderr) = (io::stdin(), io::stdout(), io::stderr());
        let [stdin, stdout, stderr] = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
        let file = |fd| rustix::fs::fstat(fd).map_or((0, 0), |stat| (stat.st_dev, stat.st_ino));
        let columns = |fd| rustix::termios::tcgetwinsize(fd).map_or(0, |size| size.ws_col);
        Self {
            input: stdin
                .try_clone_to_owned()
                .and_then(|fd| File::from(fd).metadata())
                .map_or(0, |metadata| metadata.mode() & FILE_TYPE),
            is_one: file(stdout) == file(stderr),
            columns: [columns(stdout), columns(stderr)],
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let Self { input, is_one, columns: [stdout, stderr] } = self;
        let facts = [input, u32::from(is_one), stdout.into(), stderr.into()];
        facts.iter().flat_map(|fact| fact.to_le_bytes()).collect()
    }
}

/// The part of a mode that says what type of file it is.
const FILE_TYPE: u32 = 0o170_000;

/// The project's folder: the nearest one upwards that has a `.git` or an `evalmesh.toml`.
fn workspace(folder: &Path) -> PathBuf {
    let is_project =
        |above: &&Path| above.join(".git").exists() || above.join(project::FILE).exists();
    folder.ancestors().find(is_project).unwrap_or(folder).to_owned()
}

/// The system tells the umask only in exchange for another one. So it is set twice.
fn umask() -> Mode {
    let now = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(now);
    now
}

/// Whether the command gets the variable with this name.
fn is_passed_on(name: &OsString, project: &Project) -> bool {
    let Some(name) = name.to_str() else { return true };
    // Agents and terminals number their sessions.
    !name.contains("SESSION")
        && !project.without_variables.iter().any(|without| without == name)
        && !LEFT_OUT.iter().any(|left_out| match left_out.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => name == *left_out,
        })
}

/// The file that marks a folder of `evalmesh wrap`, whose links lead to this program.
pub(crate) const WRAPPER_DIR_MARKER: &str = ".evalmesh-wrap";

/// The folders on the `PATH`, without those of wrapped tools.
fn path() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .filter(|folder| !folder.join(WRAPPER_DIR_MARKER).exists())
        .collect()
}

/// The file of the real tool that is called by this name.
pub(crate) fn find_program(program: &Path) -> Option<PathBuf> {
    find(program, Path::new(".")).map(|(path, _)| path)
}

/// The file of a program as a shell finds it, and the paths at which it was looked for before.
fn find(program: &Path, folder: &Path) -> Option<(PathBuf, Vec<PathBuf>)> {
    let is_program = |path: &Path| {
        path.is_file() && rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok()
    };
    if program.components().count() > 1 || program.is_absolute() {
        let path = folder.join(program);
        return is_program(&path).then_some((path, Vec::new()));
    }
    let mut missed = Vec::new();
    for on_path in path() {
        let path = folder.join(on_path).join(program);
        if is_program(&path) {
            return Some((path, missed));
        }
        missed.push(path);
    }
    None
}
