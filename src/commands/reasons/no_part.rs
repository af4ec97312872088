//! The reasons why a program that a profile knows runs without being cached as a part.

use crate::observe::NoStandIn;

/// "It" is the program.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoPart {
    /// The text is that of `never` in a profile.
    #[error("{0}")]
    Never(String),
    #[error("another program runs its runner, and may set time limits or retry")]
    ForeignRunner,
    #[error("it is within a test file, or a nested run that has terms of its own")]
    OtherTerms,
    #[error("its standard input is a pipe or a file")]
    Stdin,
    #[error("it inherits open files beside the standard streams")]
    Descriptors,
    #[error("its output goes to a file that it may read")]
    OwnOutput,
    #[error("it leads a process group")]
    GroupLeader,
    #[error("an argument is not UTF-8")]
    NotText,
    #[error(transparent)]
    NoStandIn(NoStandIn),
    #[error("its arguments do not ask for a build that can be cached")]
    Arguments,
    #[error("a build tool in it has made files of the project, so only its compilers are parts")]
    NestedBuild,
    #[error("code of the project has run in it, and its arguments do not name all its files")]
    OwnFiles,
    /// With the portable name of the path.
    #[error("it changes {0}")]
    Writes(String),
    #[error("its output is binary, or in a format that evalmesh does not know")]
    UnknownOutput,
    #[error("vitest compiles its modules differently each time")]
    UnsteadyModules,
    #[error("it imports a module that it has written")]
    OwnModule,
    #[error("a test attaches a file")]
    Attachment,
    #[error("a test passed only when it was tried again")]
    Retried,
    #[error("its tests are shuffled")]
    Shuffled,
    #[error("it failed")]
    Failed,
    #[error("it ends sooner than a lookup would")]
    TooQuick,
}

impl NoPart {
    /// Whether this happens in ordinary builds, and leaves the user nothing to change.
    pub(crate) fn is_routine(&self) -> bool {
        matches!(self, Self::Arguments | Self::NestedBuild | Self::Failed | Self::TooQuick)
    }
}
