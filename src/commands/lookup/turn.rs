//! Lets simultaneous runs of one check, here and on other machines, take turns.
//!
//! The inputs of a run are not known before it ends. So runs count as the same if they have the
//! same key and the same files in their projects. The first one holds a claim, and the others wait
//! for it as long as it shows signs of life. Its result only points them to the list of its inputs.
//!
//! Invariant: waiting only saves work. Whatever goes wrong here, the command runs.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use walkdir::WalkDir;

use super::cache::ListId;
use crate::client::Host;
use crate::commands::key::input;
use crate::commands::key::question::Question;
use crate::commands::workspace::git;
use crate::commands::workspace::rules::{PathKind, Rules};
use crate::compact::SortCompact;
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::entry::{Entry, Key, decode, encode};
use crate::memo::{Claim, Lookup};
use crate::node::activity::TURN_KIND;
use crate::node::{Delay, unix_micros};
use crate::request::Terms;

/// The longest wait for a command whose duration is not known.
const DEFAULT_WAIT: Duration = Duration::from_mins(1);
/// What a wait may take beyond one and a half times the command's last duration.
const EXTRA_WAIT: Duration = Duration::from_secs(5);
/// How often a run looks for waiters, and shows them that it is alive.
const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// After this many intervals without a sign of life, a run counts as suspended.
const MAX_MISSED_BEATS: u32 = 5;
/// How often a run that may be put off asks its node who has the turn.
const TAKEN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Limit on the files by which projects are compared.
const MAX_COMPARED_FILES: usize = 10_000;
/// Larger files are compared by their size only.
const MAX_COMPARED_BYTES: u64 = 1024 * 1024;

const WAITER_KIND: &str = "command-waiter";
const BEAT_KIND: &str = "command-running";

/// The next turn to run a command.
pub(crate) struct Turn<'a> {
    host: &'a Host,
    key: Digest,
    may_put_off: bool,
    /// Names the run in a sandbox, where its process id says nothing to others.
    sandbox: Option<PathBuf>,
}

/// What came of asking for a turn.
pub(crate) enum Asked {
    /// This process runs the command.
    Ours(Claim),
    /// A run on the same files has ended with an answer under this list.
    Answered { list: ListId, has_waited: bool },
    /// The run was cut short. The turn is free again.
    Abandoned,
    /// Another run has the turn, and this one does not wait for it.
    PutOff,
    /// There is nobody to wait for, and no point in making others wait.
    Nobody,
}

/// A sign of life.
#[derive(Serialize, Deserialize)]
struct Beat {
    /// Who runs the command, for people.
    runner: String,
    at: u64,
}

/// How long to wait for a command that took this long before.
pub(crate) fn patience(took_before: Option<Duration>, timeout: Option<Duration>) -> Duration {
    let patience = took_before
        .map_or(DEFAULT_WAIT, |took| took.saturating_add(took / 2).saturating_add(EXTRA_WAIT));
    // The command may have to run after all.
    timeout.map_or(patience, |timeout| patience.min(timeout / 2))
}

impl<'a> Turn<'a> {
    pub(crate) fn first(host: &'a Host, question: &Question) -> Self {
        let key = Key::new("turn").and(question.key()).and(question.surroundings());
        let files = question.turns.project_files.unwrap_or_else(|| project_files(question));
        let is_sandboxed = question.agents.as_ref().is_some_and(|it| it.is_sandboxed);
        Self {
            host,
            key: key.and(files).finish(),
            may_put_off: question.turns.may_put_off,
            sandbox: is_sandboxed.then(|| question.cwd.clone()),
        }
    }

    /// Takes the turn, or waits for whoever has it. `on_wait` is told who that is.
    pub(crate) async fn ask(&mut self, on_wait: &dyn Fn(&str)) -> Result<Asked, EvalError> {
        let asked_at = unix_micros();
        let entry = self.entry(TURN_KIND)?;
        let request = entry.request.clone();
        let found = tokio::select! {
            biased;
            found = self.host.lookup_or_claim(request, Terms::default()) => found?,
            () = until_taken(&entry), if self.may_put_off => return Ok(Asked::PutOff),
            silent = self.until_silent(on_wait) => return silent.map(|()| Asked::Nobody),
        };
        Ok(match found {
            Lookup::Claim(claim) => Asked::Ours(claim),
            Lookup::Abandoned => Asked::Abandoned,
            Lookup::Hit(answer) => {
                // If that answer is of no use any more, those who miss meet at the next turn.
                self.key = Key::new("next turn").and(self.key).and(answer.reply.answer()).finish();
                match decode::<(Option<ListId>, u64)>(&answer.reply) {
                    Some((Some(list), at)) => Asked::Answered { list, has_waited: at >= asked_at },
                    _ => Asked::Nobody,
                }
            }
        })
    }

    /// Shows waiters that this process is alive. Never completes.
    pub(crate) async fn keep_alive(&self) -> ! {
        let host =
            String::from_utf8_lossy(rustix::system::uname().nodename().to_bytes()).into_owned();
        let runner = match &self.sandbox {
            Some(dir) => dir.display().to_string(),
            None => format!("process {} on {host}", std::process::id()),
        };
        loop {
            sleep(BEAT_INTERVAL).await;
            let beat = async {
                if self.entry(WAITER_KIND)?.get().await?.is_some() {
                    let beat = Beat { runner: runner.clone(), at: unix_micros() };
                    self.entry(BEAT_KIND)?.put(encode(&beat)).await?;
                }
                Ok::<_, EvalError>(())
            };
            // Without beats, the waiters run the command themselves.
            let _ = timeout(BEAT_INTERVAL * MAX_MISSED_BEATS, beat).await;
        }
    }

    /// Asks the run that has the turn for signs of life, and completes when they cease.
    async fn until_silent(&self, on_wait: &dyn Fn(&str)) -> Result<(), EvalError> {
        sleep(BEAT_INTERVAL / 2).await;
        let beats = self.entry(BEAT_KIND)?;
        let (mut last, mut missed, mut has_told) = (beats.get().await?, 0, false);
        self.entry(WAITER_KIND)?.put(encode(&())).await?;
        while missed < MAX_MISSED_BEATS {
            sleep(BEAT_INTERVAL).await;
            let beat = beats.get().await?;
            missed = if beat == last { missed + 1 } else { 0 };
            if let Some(beat) =
                beat.as_ref().and_then(decode::<Beat>).filter(|_| missed == 0 && !has_told)
            {
                on_wait(&beat.runner);
                has_told = true;
            }
            last = beat;
        }
        Ok(())
    }

    fn entry(&self, kind: &str) -> Result<Entry<'a>, EvalError> {
        self.host.entry(kind, self.key)
    }
}

/// Completes when the turn that is being asked for turns out to be another run's.
async fn until_taken(turn: &Entry<'_>) {
    // The first time, the node may be about to give it to this one of several callers.
    let mut times_seen = 0;
    while times_seen < 2 {
        sleep(TAKEN_POLL_INTERVAL).await;
        let is_taken = Box::pin(turn.delay()).await == Some(Delay::OtherCaller);
        times_seen = if is_taken { times_seen + 1 } else { 0 };
    }
}

/// Ends a turn. `list` is where the answer is, or `None` if it was not kept.
pub(crate) async fn pass_on(claim: Claim, list: Option<ListId>) {
    drop(claim.commit(encode(&(list, unix_micros())).into()).await);
}

/// Hashes the project's files: those that git does not ignore, or else all but hidden ones, caches
/// and installed packages.
pub(crate) fn project_files(question: &Question) -> Digest {
    let dirs = &question.dirs;
    let mut rules = Rules::new(question);
    question.project.profiles().iter().for_each(|profile| _ = rules.apply(profile));
    let is_own = |path: &std::path::Path| {
        rules.kind(path) == PathKind::Ordinary && !rules.is_installed(path)
    };
    let mut files: Vec<_> = if let Some(files) = git::files(&dirs.workspace) {
        files.into_keys().collect()
    } else {
        let walk = WalkDir::new(&dirs.workspace).min_depth(1).sort_by_file_name().into_iter();
        let is_hidden =
            |entry: &walkdir::DirEntry| entry.file_name().as_encoded_bytes().starts_with(b".");
        let walk = walk.filter_entry(|entry| !is_hidden(entry) && is_own(entry.path()));
        walk.flatten().take(MAX_COMPARED_FILES).map(walkdir::DirEntry::into_path).collect()
    };
    files.sort_compact();
    let mut key = Key::new("project");
    for path in files.iter().take(MAX_COMPARED_FILES).filter(|path| is_own(path)) {
        let Some(file) = path.symlink_metadata().ok().filter(std::fs::Metadata::is_file) else {
            continue;
        };
        key = key.with(dirs.portable_name(path)).with(file.len().to_le_bytes());
        if file.len() <= MAX_COMPARED_BYTES {
            key = key.and(input::of_state(path));
        }
    }
    key.finish()
}
