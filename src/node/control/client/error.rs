//! The errors of a client of a node's control socket, the local RPC interface in its data
//! directory.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::EvalError;
use crate::node::control::protocol::CallError;

/// Why a node gave no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// No node runs on this data directory.
    #[error("no node is running on {}", .0.display())]
    NotRunning(PathBuf),
    /// The node runs another version of evalmesh.
    #[error("the node on {} runs another version of evalmesh", path.display())]
    OtherVersion {
        /// The data directory.
        path: PathBuf,
        /// Whether the node's version is the older one.
        node_is_older: bool,
    },
    /// The connection broke.
    #[error("the connection to the node on {} broke: {source}", path.display())]
    Broken {
        /// The data directory.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The payload to be stored cannot be read.
    #[error("cannot read the payload: {0}")]
    Payload(#[source] io::Error),
    /// The node answered with an error.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl ClientError {
    /// One line that tells a person what to do next.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::NotRunning(_) => {
                "start one with `evalmesh up`, or name its data directory with --data"
            }
            Self::OtherVersion { node_is_older: true, .. } => {
                "stop the node and start it again with this version"
            }
            Self::OtherVersion { node_is_older: false, .. } => {
                "update this evalmesh to the version of the node"
            }
            Self::Broken { .. } => "is the node stopping? look at its log, or start it again",
            Self::Call(CallError::Eval(error)) => return error.hint(),
            Self::Call(CallError::Fleet(error)) => return error.hint(),
            Self::Payload(_) | Self::Call(_) => return None,
        })
    }
}

impl From<ClientError> for EvalError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Call(CallError::Eval(error)) => error,
            ClientError::Broken { .. } | ClientError::NotRunning(_) => Self::Closed,
            error => Self::Failed(error.to_string()),
        }
    }
}

/// An I/O error on the connection to the node in `data_dir`.
pub(super) fn broken(data_dir: &Path, source: io::Error) -> ClientError {
    ClientError::Broken { path: data_dir.to_owned(), source }
}
