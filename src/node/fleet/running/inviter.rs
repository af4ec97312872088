//! The host names of the invitation with which this node joined.
//!
//! Without multicast, a name is all that leads back to the fleet once its machines have new
//! addresses. The file `inviter` has a line `NODE@HOST:PORT` for each.

use std::io::ErrorKind;
use std::path::Path;

use tracing::warn;

use crate::net::{HostAddr, PeerAddr};
use crate::private_files;

/// The name of the file in the data directory.
pub(super) const FILE: &str = "inviter";

/// The node whose invitation was just used.
pub(in crate::node) struct Inviter {
    /// Where it was reached.
    pub(super) address: PeerAddr,
    pub(super) names: Vec<PeerAddr>,
}

impl Inviter {
    pub(super) fn new(address: PeerAddr, in_invitation: Vec<HostAddr>) -> Self {
        let names = in_invitation.into_iter().filter(|addr| matches!(addr, HostAddr::Name(_)));
        let names = names.map(|addr| PeerAddr { addr, node: address.node }).collect();
        Self { address, names }
    }

    /// Replaces the names of an earlier invitation, which may belong to another fleet. Blocks.
    pub(super) fn save_names(&self, data_dir: &Path) {
        let path = data_dir.join(FILE);
        let lines: String = self.names.iter().map(|name| name.to_string() + "\n").collect();
        let saved = if lines.is_empty() {
            std::fs::remove_file(&path)
        } else {
            private_files::replace_durably(&path, lines.as_bytes())
        };
        if let Err(error) = saved
            && error.kind() != ErrorKind::NotFound
        {
            warn!(%error, "cannot save the host name of the inviter");
        }
    }
}

/// Most nodes have no such file. Malformed lines are skipped, as in the file of known peers.
pub(super) fn saved_names(data_dir: &Path) -> Vec<PeerAddr> {
    let text = std::fs::read_to_string(data_dir.join(FILE)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}
