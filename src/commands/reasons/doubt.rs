//! Why an answer holds only for the folder in which the command ran.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The command used something that may not correspond to the project's files. Its answer is
/// replayed only in the same folder while nothing was touched, and is not green for `evalmesh ran`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Doubt {
    /// It used this generated file, and evalmesh has not seen it being made.
    UnknownOrigin(String),
    /// It used this generated file, although what that was made from has changed.
    Outdated { file: String, source: String },
    /// A build tool went by the time of this file, and nothing is known to be made from it.
    UnreadSource(String),
    /// It read this file of the project from another checkout.
    OtherCheckout(String),
    /// A job that updated this file may have handled only the prerequisites that were newer.
    PartlyUpdated(String),
    /// It used the bytecode of this source, and might have failed if it had compiled that.
    HiddenWarning(String),
    /// A build script or macro used or kept this path, which an earlier run had left.
    Leftover(String),
    /// Its runner has taken the result of a test from its own cache.
    SkippedTest,
    /// The same for this package of Go, whose result has no current origin.
    GoResult(String),
}

impl Doubt {
    /// Whether the answer may not even hold here, once the runner's cache has been emptied.
    pub(crate) fn forbids_replay(&self) -> bool {
        matches!(self, Self::SkippedTest | Self::GoResult(_))
    }
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cure = "clean and build once with evalmesh to share it";
        match self {
            Self::UnknownOrigin(file) => write!(f, "the origin of {file} is unknown; {cure}"),
            Self::Outdated { file, source } => {
                write!(f, "{file} was built before {source} changed; {cure}")
            }
            Self::UnreadSource(file) => {
                write!(f, "the build went by the time of {file}, and was not seen to read it")
            }
            Self::PartlyUpdated(file) => {
                write!(f, "{file} may have been updated only from the files that were newer")
            }
            Self::HiddenWarning(file) => {
                write!(f, "the bytecode of {file} hides a warning, and warnings may be errors")
            }
            Self::Leftover(path) => {
                write!(f, "an earlier run has left {path} for a build script or macro; {cure}")
            }
            Self::SkippedTest => write!(
                f,
                "its runner has taken a test from its own cache; empty that and run again"
            ),
            Self::GoResult(package) => write!(
                f,
                "go's cached result for {package} may be outdated; run `go clean -testcache`"
            ),
            Self::OtherCheckout(file) => {
                write!(f, "it read {file}, which is in another checkout of this repository")
            }
        }
    }
}
