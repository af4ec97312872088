//! What commands need in the shells of coding agents; `cli::agents` sets those up.
//!
//! The *agents' directory* lies beside the data directory, so that a sandbox can hide the one and
//! show the other. It has the shims, the settings and the slots of the [`queue`]. A sandbox may
//! write only below its `cache`, which has a [`Directory`] for each repository.

pub(super) mod queue;
pub(super) mod shell;

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};

pub(crate) use self::shell::{AGENT_VAR, SCRIPT, has_shims, is_for_shell};
use super::repository;
use crate::client::directory::{Counts, Directory, Files};
use crate::id::Digest;

const SETTINGS_FILE: &str = "settings.json";
/// Limit on the caches that a process looks into.
const MAX_CACHES: usize = 256;
/// Most test runners keep several cores busy.
const CORES_PER_SLOT: usize = 4;

#[derive(Debug, Clone)]
pub(crate) struct AgentsDir(pub(crate) PathBuf);

/// What `init --agents` was told.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// How many checks run at once. With 0 there is no queue.
    pub(crate) slots: u16,
    pub(crate) max_wait: Duration,
    /// In bytes, for each repository.
    pub(crate) cache_size: u64,
    /// By [`Repository::id`] or [`Self::USER`].
    pub(crate) required: BTreeMap<String, Required>,
}

/// The checks that the hook asks for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Required {
    /// Where they run, relative to the root of a worktree.
    pub(crate) dir: PathBuf,
    pub(crate) lines: Vec<Vec<String>>,
}

/// A git repository with all its worktrees, or else a single project.
#[derive(Debug, Clone)]
pub(crate) struct Repository {
    /// Unlike the name, this differs for a submodule.
    pub(crate) id: String,
    /// The name of its cache.
    pub(crate) name: String,
    /// The directory in which git keeps what the worktrees share.
    pub(crate) git_dir: Option<PathBuf>,
}

/// Where one process stands on a machine that is set up for agents.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    pub(crate) dir: AgentsDir,
    pub(crate) settings: Settings,
    pub(crate) repository: Repository,
    pub(crate) is_sandboxed: bool,
    /// The agent from whose shell it was started.
    pub(crate) agent: Option<String>,
}

impl AgentsDir {
    pub(crate) fn beside(data_dir: &Path) -> Self {
        let absolute = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
        let mut path = absolute.components().collect::<PathBuf>().into_os_string();
        path.push("-agents");
        Self(path.into())
    }

    pub(crate) fn shims(&self) -> PathBuf {
        self.0.join("bin")
    }

    /// The directory for the shim of a tool that only some shells have.
    pub(crate) fn shim_of(&self, tool: &str) -> PathBuf {
        self.shims().join(format!(".{tool}"))
    }

    pub(crate) fn caches(&self) -> PathBuf {
        self.0.join("cache")
    }

    pub(crate) fn settings(&self) -> io::Result<Settings> {
        Ok(serde_json::from_slice(&fs::read(self.0.join(SETTINGS_FILE))?)?)
    }

    pub(crate) fn save(&self, settings: &Settings) -> io::Result<()> {
        crate::private_files::create_dir_all(&self.caches())?;
        queue::create_slots(self, settings.slots)?;
        let text = serde_json::to_vec_pretty(settings)?;
        crate::private_files::replace(&self.0.join(SETTINGS_FILE), &text)
    }

    /// The hits of all sandboxes. `None` if no command has run in one.
    pub(crate) fn counts(&self) -> Option<Counts> {
        let mut sum = Counts::default();
        for directory in self.all_caches().flat_map(|files| Directory::inspect(&files)) {
            sum.add(&directory.counts());
        }
        (sum.total.hits > 0 || sum.misses > 0).then_some(sum)
    }

    pub(crate) fn cache(&self, name: &str) -> io::Result<Files> {
        Files::open(&self.caches())?.subdirectory(name)
    }

    fn all_caches(&self) -> impl Iterator<Item = Files> {
        let names = Files::open(&self.caches()).and_then(|caches| caches.names());
        names.into_iter().flatten().take(MAX_CACHES).flat_map(|name| self.cache(&name))
    }

    /// Whether this process may not write here, or may not use sockets. A sandbox that allows
    /// sockets must still not reach the node. Neither test changes or contacts anything.
    fn is_sandboxed(&self) -> bool {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        let is_denied = |it: io::Error| matches!(it.kind(), PermissionDenied | ReadOnlyFilesystem);
        fs::OpenOptions::new().write(true).open(self.0.join(SETTINGS_FILE)).is_err_and(is_denied)
            || UnixStream::connect("/dev/null/no-socket").is_err_and(is_denied)
    }
}

impl Default for Settings {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            slots: cores.div_ceil(CORES_PER_SLOT).try_into().unwrap_or(1),
            // Claude Code and OpenCode give a command two minutes.
            max_wait: Duration::from_mins(1),
            cache_size: 5 << 30,
            required: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// Stands for all repositories that have no checks of their own.
    pub(crate) const USER: &str = "*";
}

impl Repository {
    /// The root of its worktree in which `dir` lies, also if another repository lies between.
    pub(crate) fn worktree<'a>(&self, dir: &'a Path) -> Option<&'a Path> {
        self.git_dir.as_ref()?;
        dir.ancestors().find(|it| it.join(".git").exists() && Self::of(it).git_dir == self.git_dir)
    }

    pub(crate) fn of(workspace: &Path) -> Self {
        // Codex shows an empty `.git` in each directory that may be written.
        let own = |dir: &Path| dir.join(".git/HEAD").exists().then(|| dir.join(".git"));
        let git_dir =
            workspace.ancestors().find_map(|dir| repository::shared_dir(dir).or_else(|| own(dir)));
        let git_dir = git_dir.map(|dir| dir.canonicalize().unwrap_or(dir));
        // A submodule's directory lies in that of its parent, and shares its cache.
        let path = git_dir.as_deref().unwrap_or(workspace);
        let root: PathBuf = path.iter().take_while(|name| *name != ".git").collect();
        let title = root.file_name().unwrap_or_default().to_string_lossy();
        let title: String = title.chars().filter(char::is_ascii_alphanumeric).take(32).collect();
        let hash = Digest::of(root.as_os_str().as_encoded_bytes()).fingerprint();
        Self { id: path.display().to_string(), name: format!("{title}-{hash:016x}"), git_dir }
    }
}

impl Context {
    /// `None` if no agent was ever set up with this data directory.
    pub(crate) fn of_process(data_dir: &Path, workspace: &Path) -> Option<Self> {
        let dir = AgentsDir::beside(data_dir);
        let settings = match dir.settings() {
            Ok(settings) => settings,
            // `doctor` reports a damaged file.
            Err(_) if dir.0.join(SETTINGS_FILE).exists() => Settings::default(),
            Err(_) => return None,
        };
        Some(Self {
            settings,
            repository: Repository::of(workspace),
            is_sandboxed: dir.is_sandboxed(),
            agent: std::env::var(AGENT_VAR).ok(),
            dir,
        })
    }

    pub(crate) fn cache_path(&self) -> PathBuf {
        self.dir.caches().join(&self.repository.name)
    }

    pub(crate) fn required(&self) -> Option<&Required> {
        let all = &self.settings.required;
        all.get(&self.repository.id).or(all.get(Settings::USER))
    }

    /// Where this process may write. One outside never writes where a sandbox can.
    pub(crate) fn own_files(&self) -> io::Result<Files> {
        if self.is_sandboxed {
            Files::open(&self.dir.caches())?.create_subdirectory(&self.repository.name)
        } else {
            Files::open(&self.dir.0)
        }
    }
}
