//! A cache for task runners written in Rust, which use it as a library.
//!
//! The caller identifies a task by a byte string that covers everything its result depends on. The
//! result consists of output files, stdout, stderr, exit status and duration. It is stored in a
//! node, which shares it with its fleet of peers, in any server of Bazel's remote API, or in a
//! [`Backend`] of your own. Output paths are relative to one directory, the workspace.
//!
//! ```no_run
//! # use evalmesh::build_cache::Rights;
//! # use evalmesh::build_cache::tasks::{TaskCache, TaskRun};
//! # fn run_build() -> Result<TaskRun, std::io::Error> { Ok(TaskRun::default()) }
//! # async fn example(node: &evalmesh::node::Node) -> Result<(), Box<dyn std::error::Error>> {
//! // Writes and reads the namespace `main`, and reads no others.
//! let cache = TaskCache::new(node, Rights::new("main", &[])?, "/home/me/project");
//! let task = b"npm run build; node 24; sources 5d41402abc4b2a76b9719d911017c592";
//! let restored = async {
//!     let Some(hit) = cache.find(task).await? else { return Ok(None) };
//!     cache.restore(&hit).await.map(|()| Some(hit))
//! };
//! let restored = match restored.await {
//!     // `degrades`: the cache is unreachable, refuses, or has evicted an output.
//!     Err(error) if error.degrades() => None,
//!     restored => restored?,
//! };
//! if let Some(hit) = restored {
//!     println!("saved {:?}", hit.run.duration);
//! } else {
//!     let run = run_build()?;
//!     match cache.store(task, &run, &["dist"]).await {
//!         Err(error) if !error.degrades() => return Err(error.into()),
//!         _ => {}
//!     }
//! }
//! # Ok(()) }
//! ```
//!
//! Invariants: outputs are restored whole or not at all, and never outside of the workspace. What
//! is restored has the digest under which it was stored.

mod backend;
mod client;
mod error;
mod outputs;
mod progress;
mod remote;
mod restore;
#[cfg(all(test, unix))]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::google::protobuf::Timestamp;
use bytes::Bytes;

pub use self::backend::{Backend, BlobId};
use self::client::Client;
pub use self::error::TaskError;
use self::outputs::{Outputs, Source};
pub use self::remote::Remote;
use super::grpc::GrpcHandler;
use super::store::Store;
use super::tokens::Rights;
use crate::node::{Node, unix_micros};
use crate::tools::{Host, Policy};

/// Stdout and stderr up to this length are stored inside the result, longer ones as separate blobs.
const MAX_INLINE_BYTES: usize = 64 * 1024;

/// The results of tasks; see the [module](self).
#[derive(Clone)]
pub struct TaskCache {
    client: Client,
    workspace: PathBuf,
    policy: Policy,
}

/// How a task ended.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskRun {
    /// Its exit status.
    pub status: i32,
    /// What it printed.
    pub stdout: Bytes,
    /// What it printed to standard error.
    pub stderr: Bytes,
    /// How long it took.
    pub duration: Duration,
}

/// The stored result of a task.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskHit {
    /// How the task ended when it ran.
    pub run: TaskRun,
    /// The result in Bazel's format, which lists the outputs with their digests.
    result: api::ActionResult,
    key: String,
}

impl TaskHit {
    /// The key under which the result is stored: the SHA-256 hash of the task, in hexadecimal.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The paths that [`TaskCache::restore`] writes: files, then directories, then links.
    pub fn outputs(&self) -> impl Iterator<Item = &str> {
        let files = self.result.output_files.iter().map(|file| &file.path);
        let dirs = self.result.output_directories.iter().map(|dir| &dir.path);
        let links = self.result.output_symlinks.iter().map(|link| &link.path);
        files.chain(dirs).chain(links).map(String::as_str)
    }
}

impl Host {
    /// A cache of tasks in this node and its fleet; see [`TaskCache::new`]. It has its own policy.
    #[must_use]
    pub fn task_cache(&self, rights: Rights, workspace: impl Into<PathBuf>) -> TaskCache {
        let handler = GrpcHandler::new(Store::new(self.clone()));
        TaskCache::from_backend(remote::of_node(handler, rights), workspace)
    }
}

impl TaskCache {
    /// A cache in a node and its fleet. `rights` select the namespaces that are written and read.
    /// For a purely local cache, pass a node with a data directory and no network.
    #[must_use]
    pub fn new(node: &Node, rights: Rights, workspace: impl Into<PathBuf>) -> Self {
        Host::from(node.clone()).task_cache(rights, workspace)
    }

    /// A cache in a server of Bazel's remote API, version 2, such as the one that `evalmesh cache`
    /// starts. `instance` may be empty. This is short for a [`Remote`] without certificates.
    pub fn connect(
        address: &str,
        instance: &str,
        token: Option<&str>,
        workspace: impl Into<PathBuf>,
    ) -> Result<Self, TaskError> {
        let remote = token.into_iter().fold(Remote::new(address).instance(instance), Remote::token);
        Ok(Self::from_backend(remote.connect()?, workspace))
    }

    /// A cache in any storage.
    #[must_use]
    pub fn from_backend(backend: impl Backend, workspace: impl Into<PathBuf>) -> Self {
        let client = Client(Arc::new(backend));
        Self { client, workspace: workspace.into(), policy: Policy::default() }
    }

    /// The name of the back end: `evalmesh` for a node, and `HOST:PORT` for a server.
    #[must_use]
    pub fn name(&self) -> &str {
        self.client.0.name()
    }

    /// Sets whether the cache is read and written:
    ///
    /// | policy | [`find`](Self::find) | [`store`](Self::store) |
    /// |---|---|---|
    /// | `Normal`, `Once` | looks up | stores |
    /// | `ReadOnly` | looks up | does nothing |
    /// | `Replay` | looks up, and a miss is an error | does nothing |
    /// | `WriteOnly` | always misses | stores |
    /// | `Disabled` | always misses | does nothing |
    #[must_use]
    pub fn with(self, policy: Policy) -> Self {
        Self { policy, ..self }
    }

    /// Fails if the cache is unreachable or does not support SHA-256 digests, or if it is read-only
    /// and the policy stores results.
    pub async fn health(&self) -> Result<(), TaskError> {
        self.client.health(self.stores()).await
    }

    fn stores(&self) -> bool {
        !matches!(self.policy, Policy::ReadOnly | Policy::Disabled | Policy::Replay)
    }

    /// The result of a task, with what it printed. `None` if there is none. No file is changed.
    pub async fn find(&self, task: &[u8]) -> Result<Option<TaskHit>, TaskError> {
        if matches!(self.policy, Policy::WriteOnly | Policy::Disabled) {
            return Ok(None);
        }
        match self.read_result(task).await {
            Ok(None) | Err(TaskError::Missing(_)) => match self.policy {
                Policy::Replay => Err(TaskError::NotStored),
                _ => Ok(None),
            },
            found => found,
        }
    }

    async fn read_result(&self, task: &[u8]) -> Result<Option<TaskHit>, TaskError> {
        let digest = outputs::digest(task);
        let key = digest.hash.clone();
        let Some(result) = self.client.get_result(digest).await? else { return Ok(None) };
        let stdout = self.read_stdio(&result.stdout_raw, result.stdout_digest.as_ref()).await?;
        let stderr = self.read_stdio(&result.stderr_raw, result.stderr_digest.as_ref()).await?;
        let duration = super::store::actions::duration(&result);
        let run = TaskRun { status: result.exit_code, stdout, stderr, duration };
        Ok(Some(TaskHit { run, result, key }))
    }

    /// The stdout or stderr of a result, which is either inline or a separate blob.
    async fn read_stdio(
        &self,
        inline: &[u8],
        digest: Option<&api::Digest>,
    ) -> Result<Bytes, TaskError> {
        match digest {
            Some(digest) if inline.is_empty() => self.client.download_bytes(digest).await,
            _ => Ok(Bytes::copy_from_slice(inline)),
        }
    }

    /// Stores the result of a task. `outputs` are the paths of the files and directories that it
    /// produced. Content that the cache already has is not uploaded.
    pub async fn store(
        &self,
        task: &[u8],
        run: &TaskRun,
        outputs: &[&str],
    ) -> Result<(), TaskError> {
        if !self.stores() {
            return Ok(());
        }
        let paths: Vec<_> = outputs.iter().map(|path| (*path).to_owned()).collect();
        let Outputs { mut result, mut contents } = self.scan_outputs(paths).await?;
        // Copies a short text to `raw`. Adds a long one to the uploads and returns its digest.
        let mut inline_or_blob = |text: &Bytes, raw: &mut Vec<u8>| {
            if text.len() <= MAX_INLINE_BYTES {
                *raw = text.to_vec();
                return None;
            }
            let digest = outputs::digest(text);
            contents.insert(digest.hash.clone(), (digest.clone(), Source::Bytes(text.clone())));
            Some(digest)
        };
        result.stdout_digest = inline_or_blob(&run.stdout, &mut result.stdout_raw);
        result.stderr_digest = inline_or_blob(&run.stderr, &mut result.stderr_raw);
        result.exit_code = run.status;
        // The API has a start and an end time, so the task is taken to have ended just now.
        let now = unix_micros();
        let micros = u64::try_from(run.duration.as_micros()).unwrap_or(u64::MAX);
        result.execution_metadata = Some(api::ExecutedActionMetadata {
            execution_start_timestamp: Some(timestamp(now.saturating_sub(micros))),
            execution_completed_timestamp: Some(timestamp(now)),
            ..api::ExecutedActionMetadata::default()
        });
        self.client.upload_missing(contents).await?;
        self.client.set_result(outputs::digest(task), result).await
    }

    /// Writes the outputs of a result into the workspace, replacing what is at their paths. On
    /// failure the old outputs stay. If an output was evicted, the error is [`TaskError::Missing`],
    /// or [`TaskError::NotStored`] with the policy `Replay`.
    pub async fn restore(&self, hit: &TaskHit) -> Result<(), TaskError> {
        let result = &hit.result;
        let paths = hit.outputs().map(str::to_owned).collect();
        // Files that are here already are not fetched. If they cannot be read, all are fetched.
        let existing = self.scan_outputs(paths).await.unwrap_or_default();
        if outputs::have_same_outputs(&existing.result, result) {
            return Ok(());
        }
        match restore::restore(&self.client, &self.workspace, result, existing.contents).await {
            Err(TaskError::Missing(_)) if matches!(self.policy, Policy::Replay) => {
                Err(TaskError::NotStored)
            }
            restored => restored,
        }
    }

    /// Hashes what the workspace currently has at these paths.
    async fn scan_outputs(&self, paths: Vec<String>) -> Result<Outputs, TaskError> {
        let workspace = self.workspace.clone();
        blocking(move || outputs::scan(&workspace, &paths)).await
    }
}

fn timestamp(micros: u64) -> Timestamp {
    let nanos = i32::try_from(micros % 1_000_000 * 1000).unwrap_or_default();
    Timestamp { seconds: i64::try_from(micros / 1_000_000).unwrap_or(i64::MAX), nanos }
}

/// Runs file I/O on tokio's blocking pool.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TaskError> + Send + 'static,
) -> Result<T, TaskError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(TaskError::Malformed(error.to_string())))
}
