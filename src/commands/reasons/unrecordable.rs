//! The reasons why the result of a command that ran is not recorded for replay.

use std::fmt;
use std::path::PathBuf;

use super::doubt::Doubt;
use super::no_part::NoPart;
use crate::observe::{Obstacle, Untracked};

/// Limit on the inputs of a command.
pub(crate) const MAX_INPUTS: usize = 500_000 + TOOLCHAIN_INPUTS;
/// Room for the programs and libraries that a command uses beside the files of its project.
const TOOLCHAIN_INPUTS: usize = 10_000;
/// Limit on the files that a replay restores. Folders do not count.
pub(crate) const MAX_WRITTEN_FILES: usize = 100_000;
/// Limit on the data in these files. Holes do not count.
pub(crate) const MAX_WRITTEN_BYTES: usize = 256 * 1024 * 1024;
/// Limit on what a command prints.
pub(crate) const MAX_OUTPUT_BYTES: usize = 64 * 1024 * 1024;

/// `evalmesh run` prints the reason after "not cached: ". Throughout, "it" is the command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Unrecordable {
    /// The system does not let it be observed.
    NotObserved,
    /// The same, for a known reason.
    Obstacle(Obstacle),
    /// It is not known whether another process changed its outputs.
    Unwatched,
    /// It is a part, and a compiler got this argument, variable or file, which may do anything.
    NotUnderstood(String),
    /// It could be a part, but runs plainly for this reason.
    NoPart(NoPart),
    /// It used something other than files, such as the network.
    Untracked(Untracked),
    /// Another process changed one of its inputs or outputs during the run.
    ChangedDuringRun(PathBuf),
    /// It made a change that a replay may not repeat: outside the workspace, in a protected
    /// directory such as `.git`, or to a special file.
    UnrestorableChange(PathBuf),
    /// It tried to remove, move or replace something that is mounted.
    MountPoint(PathBuf),
    /// It tried to write to a program that was running.
    RunningProgram(PathBuf),
    /// It opened a named pipe of another process.
    Fifo(PathBuf),
    /// It renamed an existing directory, whose contents were not tracked.
    MovedDirectory(PathBuf),
    /// A build tool used this file of an earlier build, whose origin is not tracked there.
    UntrackedBuild(PathBuf),
    /// This argument asks that it really runs.
    AlwaysRuns(String),
    /// This pattern of its declared inputs matches no file.
    UnmatchedInput(String),
    /// It is a part, and may have depended on another process of its command.
    Contact,
    /// It is a part whose answer would hold only for this folder, or the doubt forbids a replay.
    InDoubt(Doubt),
    /// It left processes behind.
    LeftRunning,
    /// A signal ended it.
    Signal,
    /// It ran longer than it may.
    TimedOut,
    /// What would be recorded contains the value of this secret variable.
    Secret(String),
    /// It printed too much.
    TooMuchOutput,
    /// It wrote too much to files.
    TooLargeFiles,
    /// It changed too many files.
    TooManyFiles,
    /// It accessed too many files.
    TooManyInputs,
    /// It failed for the first time with these inputs. The failure may be spurious, so it is
    /// recorded only once it repeats.
    FirstFailure,
    /// It has had different results with identical inputs.
    Flaky,
    /// It failed where a replay could not write its files either, as on a full disk.
    Unwritable,
    /// Its failure may be due to that, or its files may be cut short.
    FullDisk,
    /// One of its parts is flaky, so its own result may be luck.
    FlakyPart,
    /// It used generated files that came from a node which is not accepted any more.
    ForeignFiles,
    /// The node could not record it.
    Node(String),
}

impl Unrecordable {
    /// See [`NoPart::is_routine`].
    pub(crate) fn is_routine(&self) -> bool {
        matches!(self, Self::NoPart(why) if why.is_routine())
    }

    /// The reason for a run whose inputs and status are known, if there is one.
    pub(crate) fn of_comparable(has_crashed: bool, has_flaky_part: bool) -> Option<Self> {
        has_crashed.then_some(Self::Signal).or(has_flaky_part.then_some(Self::FlakyPart))
    }

    pub(crate) fn silent_node() -> Self {
        Self::Node("the node does not respond".to_owned())
    }

    /// Whether observation has changed what the command does.
    pub(crate) fn is_due_to_observation(&self) -> bool {
        use Untracked::{InterruptedCall, IoUring, SeccompTracer, Setuid};
        matches!(self, Self::Untracked(Setuid | IoUring | InterruptedCall | SeccompTracer))
    }

    /// Whether something outside cut this run short, so that it says nothing about the next one.
    pub(crate) fn is_disturbance(&self) -> bool {
        use Untracked::{OutputFailed, Signal};
        matches!(self, Self::Signal | Self::TimedOut | Self::Untracked(Signal | OutputFailed))
    }

    /// Whether the status of such a run is its caller's doing.
    pub(crate) fn is_due_to_caller(&self) -> bool {
        use Untracked::OutputFailed;
        matches!(
            self,
            Self::Signal | Self::TimedOut | Self::Unwritable | Self::Untracked(OutputFailed)
        )
    }

    /// Whether the status of such a run can be held against an answer for the inputs that it began
    /// with.
    pub(crate) fn leaves_status_valid(&self) -> bool {
        !self.is_disturbance()
            && !self.is_due_to_observation()
            && !matches!(
                self,
                Self::ChangedDuringRun(_)
                    | Self::Contact
                    | Self::Untracked(Untracked::StandardInput | Untracked::Descriptor)
                    | Self::InDoubt(_)
                    | Self::MountPoint(_)
                    | Self::RunningProgram(_)
            )
    }

    /// The setting that may help, as the end of a sentence.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            Self::ChangedDuringRun(_) | Self::UnrestorableChange(_) | Self::MovedDirectory(_) => {
                " (if that is a cache or a log, add it to `scratch` in evalmesh.toml)"
            }
            Self::Untracked(Untracked::StandardInput) => " (add `< /dev/null` if it needs none)",
            Self::UntrackedBuild(_) => {
                " (build in the usual directory, and keep that out of `ignore` and `scratch`)"
            }
            Self::Untracked(Untracked::InterruptedCall) => {
                " (so this result may be wrong; run it again)"
            }
            Self::Unwatched => " (raise the limits in /proc/sys/fs/inotify)",
            Self::Secret(_) => " (`without_variables` in evalmesh.toml withholds a variable)",
            _ => "",
        }
    }

    /// Of several reasons, the most urgent one is reported. It is at least 1.
    pub(crate) fn urgency(&self) -> u8 {
        1 + u8::from(self.is_due_to_observation()) + 2 * u8::from(self.is_disturbance())
    }
}

impl fmt::Display for Unrecordable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotObserved => write!(f, "it cannot be observed here"),
            Self::Obstacle(why) => write!(f, "it cannot be observed here: {why}"),
            Self::Unwatched => write!(f, "its files could not be watched for other writers"),
            Self::NotUnderstood(what) => write!(f, "evalmesh does not know what {what} does"),
            Self::NoPart(why) => write!(f, "{why}"),
            Self::Untracked(what) => write!(f, "{what}"),
            Self::ChangedDuringRun(path) => {
                write!(f, "{} changed while it ran", path.display())
            }
            Self::UnrestorableChange(path) => write!(f, "it changed {}", path.display()),
            Self::MountPoint(path) => write!(f, "it tried to remove the mount {}", path.display()),
            Self::RunningProgram(path) => write!(f, "it wrote to {}, which runs", path.display()),
            Self::Fifo(path) => write!(f, "it opened the pipe {}", path.display()),
            Self::MovedDirectory(path) => write!(f, "it moved the folder {}", path.display()),
            Self::UntrackedBuild(path) => {
                write!(f, "the sources of {} are not tracked", path.display())
            }
            Self::AlwaysRuns(option) => write!(f, "with {option} it runs each time"),
            Self::UnmatchedInput(pattern) => {
                write!(f, "`{pattern}` in the inputs of evalmesh.toml matches no file")
            }
            Self::Contact => write!(f, "it used a socket or a lock, or reached another process"),
            Self::InDoubt(doubt) => write!(f, "{doubt}"),
            Self::LeftRunning => write!(f, "it left processes running"),
            Self::Signal => write!(f, "a signal ended it"),
            Self::TimedOut => write!(f, "it was ended because of --timeout"),
            Self::Secret(name) => {
                write!(f, "the value of {name} is in its arguments, output or files")
            }
            Self::TooMuchOutput => write!(f, "it printed more than 64 MiB"),
            Self::TooLargeFiles => write!(f, "it wrote more than 256 MiB to files"),
            Self::TooManyFiles => write!(f, "it changed more than 100,000 files"),
            Self::TooManyInputs => write!(f, "it looked at more than 500,000 files"),
            Self::FirstFailure => {
                write!(f, "a failure is cached only after it has happened twice in the same way")
            }
            Self::Unwritable => write!(f, "it ran where its files cannot be restored"),
            Self::FullDisk => write!(f, "the disk of its files is full"),
            Self::FlakyPart => write!(f, "one of its parts is flaky; see `evalmesh flaky`"),
            Self::ForeignFiles => {
                write!(f, "it has files from a node that is not accepted; clean and build again")
            }
            Self::Flaky => write!(f, "it ended differently before, with the same files"),
            Self::Node(reason) => write!(f, "{reason}"),
        }
    }
}
