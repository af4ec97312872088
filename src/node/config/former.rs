//! The settings files of release c804c23, whose values move into the configuration file.

use std::path::Path;
use std::{fs, io};

use serde::Deserialize;

use super::values::{accept_text, size_text};
use super::{Source, file};
use crate::node::builder::StartError;
use crate::request::Accept;

/// A key, its words, and the file that had them.
type Setting = (&'static str, Vec<String>, Source);

/// What the last `evalmesh up` saved for the background node.
const EXPOSURE_FILE: &str = "up.json";

#[derive(Deserialize)]
struct Exposure {
    listen: Vec<String>,
    no_mdns: bool,
    accept: Accept,
}

/// The values of `up.json` that are not the defaults.
pub(super) fn exposure(directory: &Path) -> Result<Vec<Setting>, StartError> {
    let path = directory.join(EXPOSURE_FILE);
    let saved = match fs::read(&path) {
        Err(error) if file::is_missing(&error) => return Ok(Vec::new()),
        bytes => bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    let source = Source::Former(path);
    let Exposure { listen, no_mdns, accept } = saved.map_err(|error| {
        source.error(format!("{error}; delete it, and give `evalmesh up` its options again"))
    })?;
    let changed = [
        (!listen.is_empty()).then_some(("listen", listen)),
        no_mdns.then(|| ("mdns", vec![false.to_string()])),
        (accept != Accept::Members).then(|| ("accept", vec![accept_text(&accept)])),
    ];
    Ok(changed.into_iter().flatten().map(|(key, words)| (key, words, source.clone())).collect())
}

/// The budget that the ledger was last given. Its file stays, for nodes that are started without
/// the configuration. If it is damaged, the node reports that.
pub(super) fn disk_budget(directory: &Path) -> Option<Setting> {
    let path = directory.join("disk-budget");
    let bytes = fs::read_to_string(&path).ok()?.trim().parse().ok()?;
    Some(("disk_budget", vec![size_text(bytes)], Source::Former(path)))
}

/// Deletes `up.json`, so that a key that is taken out of the configuration does not come back.
pub(super) fn remove(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(EXPOSURE_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
