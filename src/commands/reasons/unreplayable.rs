//! The reasons why a command runs although it has an answer for its inputs.

use std::path::PathBuf;
use std::time::Duration;

/// Why an answer is not replayed. "It" is the command, and paths are relative to the
/// workspace.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unreplayable {
    #[error("it has ended differently with the same files; see `evalmesh flaky`")]
    Refuted,
    #[error("one of its parts has ended differently since; see `evalmesh flaky`")]
    RefutedPart,
    #[error("it was made from a failure, and that command has since passed or was forgotten")]
    PassedSince,
    #[error("it has failed again since its failure was cached, perhaps in another way")]
    FailedAgain,
    #[error("it was made with a part from a node that is not accepted")]
    ForeignPart,
    #[error("it was made with a part that has been retracted")]
    RetractedPart,
    #[error("it was made with a part that is too old for --max-age")]
    OldPart,
    #[error("it has passed with the same files, but has failed since, or was forgotten")]
    Failed,
    #[error("it has failed since it passed, and it is not known with which files")]
    MayHaveFailed,
    #[error("one of its parts has failed since it passed, or was forgotten")]
    FailedPart,
    #[error("the command around it changed one of its inputs during the lookup")]
    ChangedMeanwhile,
    #[error("its answer is older than the refutations that this node keeps")]
    BeyondHorizon,
    /// The file is neither as the command found it, nor generated. Or its directory is gone.
    #[error("a file that it writes was changed or removed: {}", .0.display())]
    Changed(PathBuf),
    /// As after `make DEBUG=1`, where a plain `make` does nothing.
    #[error("its build tool may keep {}, which another run has built", .0.display())]
    Kept(PathBuf),
    /// The command might write into the file, where a replay replaces it.
    #[error("another process has {} open", .0.display())]
    Open(PathBuf),
    /// A replay cannot know whether the command would keep these properties, or fail.
    #[error("{} is read-only, mounted or foreign, or has hard links or attributes", .0.display())]
    Special(PathBuf),
    /// The name is protected, is given twice, or leads through a symlink or out of the workspace.
    #[error("a replay may not write to {}", .0.display())]
    Forbidden(PathBuf),
    /// Writing the files under temporary names failed, and nothing has changed.
    #[error("its files could not be written: {0}")]
    Unwritable(String),
    /// The answer is on another machine, and the link to it is slow.
    #[error("its download would take {remaining:.1?} more, and it ran in {run_time:.1?}")]
    SlowDownload { remaining: Duration, run_time: Duration },
}
