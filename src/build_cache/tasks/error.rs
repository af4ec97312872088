//! The errors of a [`TaskCache`](super::TaskCache), which stores and restores the results of build
//! tasks.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

/// Why an operation of a task cache failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TaskError {
    /// The cache is unreachable, timed out, or is full.
    #[error("the cache is not available: {0}")]
    Unavailable(String),
    /// The cache rejects the token or the request, lacks a required feature, or is not trusted.
    /// Another attempt would fail too.
    #[error("the cache refuses the request: {0}")]
    Refused(String),
    /// A result exists, but the blob with this hash, which it refers to, does not. Caches evict
    /// blobs, so treat this as a miss: run the task and store it again.
    #[error("the cache has a result, but not its content {0}")]
    Missing(String),
    /// A download does not match its digest, or a file changed while it was uploaded.
    #[error("{0} does not match its digest")]
    WrongContent(String),
    /// A stored result, a file name or the address of the server is invalid.
    #[error("malformed: {0}")]
    Malformed(String),
    /// A path or symlink leads out of the workspace, the directory that contains all outputs.
    #[error("`{0}` leaves the workspace")]
    Outside(String),
    /// A file cannot be read or written.
    #[error("cannot {operation} `{}`: {source}", path.display())]
    Io {
        /// What was tried.
        operation: &'static str,
        /// With which file or directory.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// There is no result, and [`Policy::Replay`](crate::tools::Policy::Replay) forbids running the
    /// task.
    #[error("there is no result of this task")]
    NotStored,
}

impl TaskError {
    /// Whether the build should continue without the cache. Other errors point to a problem with
    /// the workspace, the stored result or the caller.
    #[must_use]
    pub fn degrades(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Refused(_) | Self::Missing(_))
    }

    /// Returns a function for `map_err` that adds the operation and the path to an I/O error.
    pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { operation, path, source }
    }
}

impl From<tonic::Status> for TaskError {
    fn from(status: tonic::Status) -> Self {
        let cause = root_cause(&status).filter(|cause| !status.message().contains(cause));
        let cause = cause.map_or_default(|cause| format!(": {cause}"));
        let text = format!("{}: {}{cause}", status.code(), status.message());
        if is_transient(&status) { Self::Unavailable(text) } else { Self::Refused(text) }
    }
}

/// Whether the same request may succeed later. tonic reports a broken connection as `Cancelled`,
/// `Internal` or `Unknown`, too.
pub(super) fn is_transient(status: &tonic::Status) -> bool {
    use tonic::Code::*;
    // This is how TLS reports a certificate that is not trusted, or a server without TLS.
    let is_tls_error = std::iter::successors(status.source(), |cause| (*cause).source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::InvalidData);
    match status.code() {
        Aborted | DeadlineExceeded | ResourceExhausted => true,
        Cancelled | Internal | Unavailable | Unknown => !is_tls_error,
        _ => false,
    }
}

/// An error with its root cause. Those of tonic's transport say little by themselves.
pub(super) fn with_cause(error: &dyn Error) -> String {
    root_cause(error).map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

fn root_cause(error: &dyn Error) -> Option<String> {
    std::iter::successors(error.source(), |cause| (*cause).source()).last().map(ToString::to_string)
}
