//! [`Call`], the handle through which a running tool (a memoized function) reads its inputs.
//!
//! Every read is tracked as a dependency, with a fingerprint (a hash) of exactly what the tool got,
//! errors included. The tool's result, its *reply*, is recorded, and reused only while all these
//! fingerprints match. A dependency has a name, such as a path, and a `RootKind`, which says what
//! was read there.

mod ask;
pub(super) mod command;
pub(super) mod direct;
#[cfg(feature = "cli")]
mod served;

use std::fmt;
use std::fs;
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::items::Emitted;
use super::nested::{Chosen, DefinitionsByName, UsedAnswers};
use super::question::CallStack;
use super::ticket::Ticket;
use super::variants::{Catalog, Running};
use super::workspace::{self, Workspace};
use crate::client::Host;
use crate::id::Digest;
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::memo::fingerprint;
use crate::record::RootKind;

/// What a tool has read so far.
#[derive(Debug, Default)]
pub(super) struct Tracked {
    /// Each dependency, with its fingerprint at the first read.
    pub(super) all: Fingerprints,
    /// Whether the tool's reply may differ the next time, although all fingerprints are the same.
    /// For example, the tool asked for the time, or a file changed while the tool ran.
    pub(super) is_volatile: bool,
    /// The calls that have begun, and have not told what they depend on. The tool may have dropped
    /// them, as a timeout does, or they have failed. Either may go otherwise the next time.
    pub(super) unfinished: usize,
    /// Whether it has used a nested call whose inputs are not among its own.
    pub(super) has_unknown_inputs: bool,
    /// Whether it has read something through its `Call`. A direct call of another tool is tracked,
    /// but is no sign that all of its inputs are.
    has_used_call: bool,
    has_direct_calls: bool,
    /// The definitions of the tools that it has asked, directly or not.
    pub(super) tools: DefinitionsByName,
    /// On a tape, which of them it has asked.
    pub(super) chosen: Chosen,
    pub(super) used: UsedAnswers,
    /// The questions and answers of its model calls and programs; see `served`.
    #[cfg(feature = "cli")]
    served: std::collections::BTreeSet<(crate::id::ContentId, Digest)>,
    /// Whether one of those has not been computed for it.
    was_served: bool,
    /// A tool that it has asked, and whose definition a lookup cannot know.
    pub(super) unknown_tool: Option<String>,
    pub(super) items: Emitted,
    /// How long a function of another program has run. It may have begun under an earlier node.
    pub(super) ran: Duration,
    /// How long it has stood still, as a generator does between items.
    pub(super) paused: Duration,
}

impl Tracked {
    pub(super) fn insert(&mut self, dependency: Dependency, fingerprint: Digest) {
        let known = *self.all.entry(dependency).or_insert(fingerprint);
        self.is_volatile |= known != fingerprint;
    }

    /// Begins a call that is made through the `Call`.
    fn begin(&mut self) {
        self.unfinished += 1;
        self.has_used_call = true;
    }

    /// Whether a tool that is neither pure nor observed may be recorded.
    pub(super) fn has_inputs(&self) -> bool {
        !self.all.is_empty() && (self.has_used_call || !self.has_direct_calls)
    }

    pub(super) fn has_asked(&self) -> bool {
        !self.used.answers.is_empty() || self.has_unknown_inputs || self.was_served
    }

    /// Ends a call. One that outlives its tool finds the count reset.
    pub(super) fn finish(&mut self) {
        self.unfinished = self.unfinished.saturating_sub(1);
    }
}

/// Gives a running tool tracked access to files, variables and other tools. Paths must be inside
/// the tool's directory. See [`Node::tool`](crate::Node::tool).
#[derive(Clone)]
pub struct Call {
    /// The tool's directory.
    pub(super) workspace: Arc<Workspace>,
    /// The node that the tool uses, with the tool's settings.
    pub(super) host: Host,
    pub(super) tracked: Arc<Mutex<Tracked>>,
    /// The tools that are waiting in nested calls.
    pub(super) callers: CallStack,
    /// The number of the tool's sample. `None` if the tool must run for each call.
    pub(super) sample: Option<u32>,
    pub(super) catalog: Catalog,
    pub(super) running: Running,
    /// The definitions of nested tools that the lookup has found.
    pub(super) known_tools: Arc<DefinitionsByName>,
    /// Set if another program runs the tool.
    #[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only the door hands it out"))]
    pub(crate) ticket: Option<Arc<Ticket>>,
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("dir", &self.workspace.root()).finish_non_exhaustive()
    }
}

impl Call {
    /// The content of a file.
    pub fn read(&self, path: impl AsRef<Path>) -> impl Future<Output = io::Result<Vec<u8>>> {
        self.counted(async move {
            let read = |path: &Path| fs::read(path);
            self.tracked_read(RootKind::Content, path.as_ref(), read, |content| {
                fingerprint::of_bytes(content.as_deref())
            })
            .await
        })
    }

    /// The content of a text file.
    pub fn read_to_string(
        &self,
        path: impl AsRef<Path>,
    ) -> impl Future<Output = io::Result<String>> {
        self.counted(async move {
            let bytes = self.read(path).await?;
            String::from_utf8(bytes)
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
        })
    }

    /// The sorted names in a directory. Those of subdirectories end with a slash.
    pub fn list(&self, dir: impl AsRef<Path>) -> impl Future<Output = io::Result<Vec<String>>> {
        self.counted(async move {
            let listed =
                self.tracked_read(RootKind::Directory, dir.as_ref(), workspace::list, |it| {
                    fingerprint::of_names(it.as_deref())
                });
            let listed = listed.await;
            if let Err(kind @ (NotFound | NotADirectory)) = listed.as_ref().map_err(io::Error::kind)
            {
                // The two errors have one fingerprint, which tapes need to stay.
                let path: PathBuf = dir.as_ref().components().collect();
                let is_explained = self.exists(path).await? == (kind == NotADirectory);
                self.tracked().is_volatile |= !is_explained;
            }
            listed
        })
    }

    /// The sorted paths in the tool's directory that match a pattern such as `src/**/*.rs`.
    pub fn glob(&self, pattern: &str) -> impl Future<Output = io::Result<Vec<String>>> {
        self.counted(async move {
            let (workspace, name) = (Arc::clone(&self.workspace), pattern.to_owned());
            let dependency = Dependency { kind: RootKind::Glob, name: name.clone() };
            let names = self.blocking(move || workspace.glob(&name)).await?;
            self.tracked().insert(dependency, fingerprint::of_names(names.as_deref()));
            names
        })
    }

    /// Whether there is a file or directory at a path.
    pub fn exists(&self, path: impl AsRef<Path>) -> impl Future<Output = io::Result<bool>> {
        self.counted(async move {
            let wants_directory =
                ["/", "/."].iter().any(|end| path.as_ref().to_string_lossy().ends_with(end));
            let read = |path: &Path| fs::metadata(path);
            let metadata =
                self.tracked_read(RootKind::Type, path.as_ref(), read, |result| match result {
                    Ok(metadata) => fingerprint::of_type(Ok(metadata.clone())),
                    Err(error) => fingerprint::of_type(Err(error.kind().into())),
                });
            match metadata.await {
                Ok(found) => Ok(found.is_dir() || !wants_directory),
                Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(false),
                Err(error) => Err(error),
            }
        })
    }

    /// An environment variable of this process.
    #[must_use]
    pub fn env(&self, name: &str) -> Option<String> {
        let value = std::env::var(name).ok();
        self.tracked().has_used_call = true;
        self.track_variable(name, value.as_deref());
        value
    }

    pub(crate) fn track_variable(&self, name: &str, value: Option<&str>) {
        let dependency = Dependency { kind: RootKind::External, name: name.to_owned() };
        self.tracked().insert(dependency, fingerprint::of_variable(value));
    }

    /// Says that the result may differ the next time, whatever the tool has read.
    pub(crate) fn prevent_recording(&self) {
        self.tracked().is_volatile = true;
    }

    /// Says that its next items may come from a nested call that is still under way.
    #[cfg(feature = "cli")]
    pub(crate) fn note_unknown_inputs(&self) {
        self.tracked().has_unknown_inputs = true;
    }

    /// Says that a nested call has not given its answer.
    #[cfg(feature = "cli")]
    pub(crate) fn note_unfinished_call(&self) {
        self.tracked().unfinished += 1;
    }

    /// Whether callers who wait for this question wait for this run.
    #[cfg(feature = "cli")]
    pub(crate) fn holds(&self, question: crate::id::ContentId) -> bool {
        self.callers.claimed == Some(question)
    }

    /// Says how long the function has run, and how much of that it has stood still.
    #[cfg(feature = "cli")]
    pub(crate) fn note_times(&self, ran: Duration, paused: Duration) {
        self.tracked().ran = ran;
        self.tracked().paused = paused;
    }

    /// The tool's directory.
    #[cfg(feature = "cli")]
    pub(crate) fn dir(&self) -> &Path {
        self.workspace.root()
    }

    /// Whether the tool's answers may be reused.
    pub(super) fn is_memoised(&self) -> bool {
        self.sample.is_some()
    }

    /// The time. A tool that asks for it is run each time.
    #[must_use]
    pub fn now(&self) -> std::time::SystemTime {
        self.tracked().is_volatile = true;
        std::time::UNIX_EPOCH + Duration::from_micros(crate::node::unix_micros())
    }

    /// Random bytes. A tool that asks for them is run each time.
    pub fn random<const N: usize>(&self) -> io::Result<[u8; N]> {
        self.tracked().is_volatile = true;
        crate::node::random()
    }

    /// Waits for the result of one of the other methods. Only for
    /// [blocking tools](crate::Node::blocking_tool): in async code use `.await`.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        crate::node::block_on(future)
    }

    /// Counts a read at once, since a deadline that has passed may drop it before its first poll.
    fn counted<F: Future>(&self, read: F) -> impl Future<Output = F::Output> {
        self.tracked().begin();
        async move {
            let outcome = read.await;
            self.tracked().finish();
            outcome
        }
    }

    /// Runs `read` on a blocking thread, and tracks the path with the fingerprint of the result.
    async fn tracked_read<T: Send + 'static>(
        &self,
        kind: RootKind,
        path: &Path,
        read: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
        fingerprint: impl FnOnce(&io::Result<T>) -> Digest,
    ) -> io::Result<T> {
        if path.is_absolute() {
            // An absolute path names the same file only if the tool's directory is at the same
            // location.
            let (dependency, fingerprint) = self.workspace.location();
            self.tracked().insert(dependency, fingerprint);
        }
        let (name, literal) = (self.workspace.name(path)?, self.workspace.literal_name(path)?);
        if literal != name {
            let (workspace, input) =
                (Arc::clone(&self.workspace), Dependency { kind, name: literal });
            let (seen, input) =
                self.blocking(move || (workspace.fingerprint(&input), input)).await?;
            self.tracked().insert(input, seen);
        }
        let path = self.workspace.path(&name);
        let result = self.blocking(move || read(&path)).await?;
        self.tracked().insert(Dependency { kind, name }, fingerprint(&result));
        result
    }

    /// Runs work that may wait for the disk. If this fails or is dropped, the tool's reply must not
    /// be recorded.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        self.tracked().unfinished += 1;
        let done = self.host.blocking(work).await.map_err(io::Error::other)?;
        self.tracked().finish();
        Ok(done)
    }

    pub(super) fn tracked(&self) -> std::sync::MutexGuard<'_, Tracked> {
        self.tracked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
