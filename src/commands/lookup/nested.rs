//! How a nested `evalmesh run` speaks to all commands around it, even if it is no part.
//!
//! It looks for a *marker*, a file that does not exist. The name becomes an input of each of these
//! commands, and is handed on like any other: by parts that hit, and to tools.

use std::path::PathBuf;

use crate::commands::key::input::Input;
use crate::id::{ContentId, Digest};
use crate::message::Topic;

/// The marker of `--local`.
pub(crate) const LOCAL_MARKER: &str = "/.evalmesh-local-run";
const FAILURES_PREFIX: &str = "/.evalmesh-run-";

/// The marker of a run whose inputs cannot be compared with those of its failures: it is no part,
/// or has a project of its own. Any later failure under this key ends the passes that have it.
pub(crate) fn marker(key_of_failures: Digest) -> PathBuf {
    format!("{FAILURES_PREFIX}{key_of_failures}").into()
}

/// The topic under which the failures with this key are signed.
pub(crate) fn topic(key_of_failures: Digest) -> Topic {
    Topic::of(ContentId::of(key_of_failures.as_bytes()))
}

/// The topics of the markers among these inputs.
pub(super) fn topics<'a>(inputs: impl IntoIterator<Item = &'a Input>) -> Vec<Topic> {
    let keys = inputs.into_iter().filter_map(|it| it.name.strip_prefix(FAILURES_PREFIX.as_bytes()));
    keys.filter_map(|key| str::from_utf8(key).ok()?.parse().ok()).map(topic).collect()
}
