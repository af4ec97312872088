//! The reasons why the files of a test runner are not cached one by one.

use serde::Deserialize;

use crate::observe::NoStandIn;

/// The plugin of vitest names those that it can find. "It" is the runner.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub(crate) enum AllFilesRun {
    #[error("vitest needs `test_files = true` in evalmesh.toml")]
    NotAsked,
    #[error("evalmesh does not know version {0} of vitest")]
    UnknownVersion(String),
    #[error("evalmesh does not know what {0} does")]
    UnknownOption(String),
    #[error("isolation is off, so the files share a process")]
    NotIsolated,
    #[error("the pool `{0}` gives no file a process of its own; `forks` does")]
    Pool(String),
    #[error("it has run no file in a process of its own")]
    NoProcess,
    #[error("coverage is collected")]
    Coverage,
    #[error("tests are shuffled")]
    Shuffled,
    #[error("it is watching")]
    Watching,
    #[error("a filter selects tests")]
    Filtered,
    #[error("the run is measured or inspected")]
    Measured,
    /// With the portable name of the path.
    #[error("one file changes {0}, which another one reads")]
    #[serde(skip)]
    Conflict(String),
    #[error("the plugin of evalmesh cannot read the settings or the modules of a worker")]
    Unreadable,
    #[error("one has left processes running, which may affect those after it")]
    Leftovers,
    #[error("it leads a process group")]
    GroupLeader,
    #[error(transparent)]
    #[serde(skip)]
    NoStandIn(NoStandIn),
    #[error("the plugin of evalmesh has failed: {0}")]
    #[serde(skip)]
    Plugin(String),
}
