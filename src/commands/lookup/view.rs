//! A [`View`] lets a hook look a check up as the agent's shell would.
//!
//! The hook runs outside the sandbox. It has other variables, and sees other files: sandboxes cover
//! some paths, and put placeholders where no file may be made. So each run of a required check
//! notes how its shell differs. The hook fingerprints all else itself.
//!
//! Invariant: a view says nothing about how a run has ended. That is for the verdicts alone.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::client::directory::Files;
use crate::commands::agents::Context;
use crate::commands::agents::shell::{changes_variables, typed};
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::key::question::Question;
use crate::commands::key::search_path::SearchPath;
use crate::commands::key::variables::Variables;
use crate::id::Digest;
use crate::memo::entry::Key;
use crate::memo::state::{self, SEPARATOR};

const VIEWS: &str = "views";
/// Limit on the mounts, and on the entries of the `PATH`, that a hook looks at.
const MAX_PATHS: usize = 1024;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) taken_at: SystemTime,
    variables: Variables,
    search_path: Vec<PathBuf>,
    /// The inputs that depend on the process that asks.
    own_inputs: Inputs,
    covers: BTreeMap<PathBuf, Cover>,
}

/// A mount that the sandbox may have made.
#[derive(Debug, Serialize, Deserialize)]
struct Cover {
    device: u64,
    /// Its type in the listing of its directory.
    letter: u8,
    /// The inputs at and below it.
    inputs: Inputs,
}

/// Whether the hook will ask for this command.
pub(crate) fn is_required(question: &Question) -> bool {
    let required = question.agent().and(question.agents.as_ref()).and_then(Context::required);
    required.is_some_and(|it| it.lines.contains(&question.argv))
}

/// Notes the view of this process, if the command is required.
pub(crate) fn note<'a>(question: &Question, seen: impl Iterator<Item = (&'a Input, &'a Digest)>) {
    let Some(context @ Context { agent: Some(agent), .. }) = &question.agents else { return };
    let is_exported = |name: &str| name != "PATH" && question.variable(name).is_some();
    if !is_required(question) || changes_variables(&typed(), is_exported) {
        return;
    }
    let save = || {
        let views = context.own_files()?.create_subdirectory(VIEWS)?;
        let name = file_name(agent, question);
        // The former one must not stay if the disk is full.
        views.remove(&name)?;
        views.save(&name, &View::take(question, context.is_sandboxed, seen))
    };
    if let Err(error) = save() {
        tracing::debug!(%error, "the hook will not know of this run");
    }
}

impl View {
    /// The view that [`note`] has left among these files.
    pub(crate) fn load(files: &Files, agent: &str, question: &Question) -> io::Result<Self> {
        let view = files.subdirectory(VIEWS)?.load::<Self>(&file_name(agent, question))?;
        let is_small = |it: &Self| it.covers.len().max(it.search_path.len()) <= MAX_PATHS;
        view.filter(is_small).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Makes `question` that of the agent's shell.
    pub(crate) fn apply_to(&mut self, question: &mut Question) {
        self.covers.retain(|path, cover| cover.is_of_sandbox(path, self.taken_at));
        for cover in self.covers.values_mut() {
            self.own_inputs.append(&mut cover.inputs);
        }
        question.variables = self.variables.clone();
        question.search_path = SearchPath::new(self.search_path.clone()).into();
    }

    /// The fingerprint that the agent's shell would find. `None` if it is the same here.
    pub(crate) fn fingerprint(&self, input: &Input, question: &Question) -> Option<Digest> {
        if let Some(fingerprint) = self.own_inputs.get(input) {
            return Some(*fingerprint);
        }
        match input.kind {
            Kind::Program => Some(question.search_path.fingerprint(&input.name, &question.dirs)),
            Kind::Listing => self.listing(&question.dirs.path(&input.name), &input.name),
            _ if is_of_process(input) => Some(Digest::of(b"unknown")),
            _ => None,
        }
    }

    fn listing(&self, dir: &Path, name: &[u8]) -> Option<Digest> {
        let mut covers = self.covers.iter().filter(|(it, _)| it.parent() == Some(dir)).peekable();
        covers.peek()?;
        let mut entries: BTreeMap<_, _> = state::list(dir).ok()?.into_iter().collect();
        for (path, cover) in covers {
            entries.insert(path.file_name()?.to_owned(), cover.letter);
        }
        let excluded: HashSet<_> = name.split(|byte| *byte == SEPARATOR).skip(1).collect();
        Some(state::of_entries(entries.into_iter().collect(), |name| excluded.contains(name)))
    }

    fn take<'a>(
        question: &Question,
        is_sandboxed: bool,
        seen: impl Iterator<Item = (&'a Input, &'a Digest)>,
    ) -> Self {
        let dirs = &question.dirs;
        let mounts = if is_sandboxed { crate::observe::mounts() } else { HashMap::new() };
        let mut covers = BTreeMap::new();
        for (path, is_in_memory) in &mounts {
            if let Ok(found) = path.symlink_metadata()
                && (*is_in_memory || is_empty(path, &found))
            {
                // A listing shows the type of what lies beneath a mount.
                let letter = if found.is_dir() { b'd' } else { b'f' };
                let cover = Cover { device: found.dev(), letter, inputs: Inputs::new() };
                covers.insert(path.clone(), cover);
            }
        }
        let mut own_inputs = Inputs::new();
        for (input, fingerprint) in seen {
            let mount = if input.is_path() {
                let path = dirs.path(&input.name);
                path.ancestors().find(|it| mounts.contains_key(*it)).map(Path::to_owned)
            } else if input.kind == Kind::Above {
                let name = OsStr::from_bytes(input.subject());
                let mut paths = dirs.workspace.ancestors().skip(1).map(|dir| dir.join(name));
                paths.find(|path| covers.contains_key(path))
            } else {
                None
            };
            if let Some(cover) = mount.and_then(|path| covers.get_mut(&path)) {
                cover.inputs.insert(input.clone(), *fingerprint);
            } else if is_of_process(input) {
                own_inputs.insert(input.clone(), *fingerprint);
            }
        }
        Self {
            taken_at: crate::commands::wall_clock(),
            variables: question.variables.clone(),
            search_path: question.search_path.entries.clone(),
            own_inputs,
            covers,
        }
    }
}

impl Cover {
    /// Whether the mount is only in the sandbox, and would be made again.
    fn is_of_sandbox(&self, path: &Path, taken_at: SystemTime) -> bool {
        let Ok(real) = path.symlink_metadata() else { return true };
        // A new file takes the place of its placeholder.
        let is_old = real.created().or(real.modified()).is_ok_and(|time| time < taken_at);
        real.dev() != self.device && (is_old || is_empty(path, &real))
    }
}

fn is_of_process(input: &Input) -> bool {
    use input::{IGNORED_SIGNALS, INPUT_WIDTH, MOUNT, OUTPUT_WIDTH, SANDBOX};
    let names = [SANDBOX, MOUNT, IGNORED_SIGNALS, INPUT_WIDTH, OUTPUT_WIDTH];
    match input.kind {
        Kind::Machine => names.iter().any(|name| input.name.starts_with(name.as_bytes())),
        kind => kind == Kind::Variable,
    }
}

fn is_empty(path: &Path, found: &fs::Metadata) -> bool {
    if found.is_dir() {
        fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
    } else {
        found.len() == 0
    }
}

fn file_name(agent: &str, question: &Question) -> String {
    let key = Key::new("view 1").with(agent).with(question.cwd.as_os_str().as_bytes());
    question.argv.iter().fold(key, Key::with).finish().to_string()
}
