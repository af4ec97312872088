//! How a nested `evalmesh run` speaks to all commands around it, even if it is no part.
//!
//! It looks for a *marker*, a file that does not exist. The name becomes an input of each of these
//! commands, and is handed on like any other: by parts that hit, and to tools.

use std::fs::File;
use std::path::PathBuf;

use crate::commands::key::input::Input;
use crate::commands::key::question::Question;
use crate::id::Digest;
use crate::message::Topic;

/// The marker of `--local`.
pub(crate) const LOCAL_MARKER: &str = "/.evalmesh-local-run";
const FAILURES_PREFIX: &str = "/.evalmesh-run-";
/// A command that is not observed gets this variable. It names a directory that any nested run
/// removes, since its markers would go unseen. So does any other use of a node.
const TRIPWIRE_VAR: &str = "EVALMESH_TRIPWIRE";

/// Tells the commands around this process that it has `--local`.
pub(crate) fn mark_local() {
    let _ = File::open(LOCAL_MARKER);
}

/// Tells them that it runs a command which is no part.
pub(crate) fn mark_plain(question: Option<&Question>) {
    mark_use_of_node();
    let Some(question) = question else { return };
    crate::observe::resign_as_stand_in();
    let _ = File::open(marker(question.key_of_failures()));
}

/// Tells a command that is not observed that it may get answers of other nodes. An observer sees
/// the node's socket.
pub(crate) fn mark_use_of_node() {
    if let Some(dir) = std::env::var_os(TRIPWIRE_VAR) {
        let _ = std::fs::remove_dir(dir);
    }
}

/// The marker of a run whose inputs cannot be compared with those of its failures: it is no part,
/// or has a project of its own. Any later failure under this key ends the passes that have it.
pub(crate) fn marker(key_of_failures: Digest) -> PathBuf {
    format!("{FAILURES_PREFIX}{key_of_failures}").into()
}

/// The topic under which the failures with this key are signed.
pub(crate) fn topic(key_of_failures: Digest) -> Topic {
    let (line, variables) = key_of_failures.as_bytes().split_at(16);
    Topic::of_failures(line, variables)
}

/// The topics of the markers among these inputs.
pub(super) fn topics<'a>(inputs: impl IntoIterator<Item = &'a Input>) -> Vec<Topic> {
    let keys = inputs.into_iter().filter_map(|it| it.name.strip_prefix(FAILURES_PREFIX.as_bytes()));
    keys.filter_map(|key| str::from_utf8(key).ok()?.parse().ok()).map(topic).collect()
}

/// The directory of [`TRIPWIRE_VAR`]. `None` if it could not be made.
pub(crate) struct Tripwire(Option<PathBuf>);

impl Tripwire {
    pub(crate) fn set(command: &mut crate::observe::Command) -> Self {
        let name = crate::node::random().map(|it| format!("evalmesh-{}", u64::from_le_bytes(it)));
        let dir = name.ok().map(|name| std::env::temp_dir().join(name));
        let dir = dir.filter(|dir| std::fs::create_dir(dir).is_ok());
        command.env.extend(dir.iter().map(|dir| (TRIPWIRE_VAR.into(), dir.into())));
        Self(dir)
    }

    /// Whether it is certain that there was no nested run.
    pub(crate) fn is_intact(&self) -> bool {
        self.0.as_ref().is_some_and(|dir| dir.exists())
    }
}

impl Drop for Tripwire {
    fn drop(&mut self) {
        if let Some(dir) = &self.0 {
            let _ = std::fs::remove_dir(dir);
        }
    }
}
