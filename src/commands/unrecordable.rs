//! The reasons why the result of a command that ran is not recorded for replay.

use std::fmt;
use std::path::PathBuf;

use crate::observe::Untracked;

/// `evalmesh run` prints the reason after "not kept: ". Throughout, "it" is the command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unrecordable {
    /// The system does not let it be observed.
    NotObserved,
    /// It used something other than files, such as the network.
    Untracked(Untracked),
    /// Another process changed one of its inputs or outputs during the run.
    ChangedDuringRun(PathBuf),
    /// It made a change that a replay may not repeat: outside the workspace, in a protected
    /// directory such as `.git`, or to a special file.
    UnrestorableChange(PathBuf),
    /// It opened a named pipe of another process.
    Fifo(PathBuf),
    /// It renamed an existing directory, whose contents were not tracked.
    MovedDirectory(PathBuf),
    /// It used a file generated from an older version of this source, and never checked the source.
    /// An example is a header that the Makefile does not list.
    UncheckedSource(PathBuf),
    /// This source changed without getting a newer modification time, so build tools may miss the
    /// change.
    MtimeNotNewer(PathBuf),
    /// The path is not UTF-8.
    NonUtf8Path(PathBuf),
    /// It left processes behind.
    LeftRunning,
    /// A signal ended it.
    Signal,
    /// It ran longer than it may.
    TimedOut,
    /// What would be recorded contains the value of this secret variable.
    Secret(String),
    /// It printed or wrote too much.
    TooLarge,
    /// It accessed too many files.
    TooManyInputs,
    /// It failed for the first time with these inputs. The failure may be spurious, so it is
    /// recorded only once it repeats.
    FirstFailure,
    /// It has had different results with identical inputs.
    Flaky,
    /// The node could not record it.
    Node(String),
}

impl fmt::Display for Unrecordable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotObserved => write!(f, "it cannot be observed here"),
            Self::Untracked(what) => write!(f, "{what}"),
            Self::ChangedDuringRun(path) => {
                write!(f, "{} changed while it ran", path.display())
            }
            Self::UnrestorableChange(path) => write!(f, "it changed {}", path.display()),
            Self::Fifo(path) => write!(f, "it opened the pipe {}", path.display()),
            Self::MovedDirectory(path) => write!(f, "it moved the folder {}", path.display()),
            Self::UncheckedSource(path) => {
                write!(f, "{} has changed, and it used files made from the old one", path.display())
            }
            Self::MtimeNotNewer(path) => write!(
                f,
                "{} has changed but its timestamp is not newer; `touch` it so that tools notice",
                path.display()
            ),
            Self::NonUtf8Path(path) => write!(f, "the name of {} is not UTF-8", path.display()),
            Self::LeftRunning => write!(f, "it left processes running"),
            Self::Signal => write!(f, "a signal ended it"),
            Self::TimedOut => write!(f, "it was ended because of --timeout"),
            Self::Secret(name) => {
                write!(f, "the value of {name} is in its arguments, output or files")
            }
            Self::TooLarge => write!(f, "it printed or wrote too much"),
            Self::TooManyInputs => write!(f, "it looked at more than 50,000 files"),
            Self::FirstFailure => {
                write!(f, "a failure is kept only after it has happened twice in the same way")
            }
            Self::Flaky => write!(f, "it ended differently before, with the same files"),
            Self::Node(reason) => write!(f, "{reason}"),
        }
    }
}
