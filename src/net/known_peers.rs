//! Saves the addresses of peers to a file, so that a restarted node can reconnect to them. Each
//! line is `NODEID@IP:PORT`, the most recently connected peer first.
//!
//! The network's event loop, the *driver*, saves every [`SAVE_PEERS_INTERVAL`] and at shutdown. The
//! file is replaced atomically, and only if the set of addresses has changed. I/O errors are only
//! logged.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures::FutureExt;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;

use super::limits::{MAX_LEARNED_ADDRS, SAVE_PEERS_INTERVAL};
use crate::id::NodeId;
use crate::private_files;

/// The maximum number of bytes read from the file: 128 per address, more than the longest line.
const MAX_FILE_BYTES: u64 = 128 * MAX_LEARNED_ADDRS as u64;

/// The file, and the state of writes to it.
#[derive(Debug)]
pub(super) struct KnownPeers {
    path: PathBuf,
    /// The addresses in the file, assuming that a write in progress succeeds. Cleared after a
    /// failed write to force a retry.
    written: BTreeSet<(NodeId, SocketAddr)>,
    /// When the driver should next call [`Self::start_saving`].
    pub(super) next_save: Instant,
    /// The write in the background, if there is one. It returns whether the file was written.
    writing: Option<JoinHandle<bool>>,
}

impl KnownPeers {
    /// Reads the file, and returns the state for later saves together with the peers in it. A
    /// missing file counts as empty, and malformed lines are skipped.
    pub(super) fn load(path: PathBuf, now: Instant) -> (Self, Vec<(NodeId, SocketAddr)>) {
        let mut text = String::new();
        let read = fs::File::open(&path)
            .and_then(|file| file.take(MAX_FILE_BYTES).read_to_string(&mut text));
        if let Err(error) = read
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot read the known peers");
        }
        let known: Vec<_> = text.lines().filter_map(parse).take(MAX_LEARNED_ADDRS).collect();
        let written = known.iter().copied().collect();
        (Self { path, written, next_save: now + SAVE_PEERS_INTERVAL, writing: None }, known)
    }

    /// Writes the file in the background if the addresses changed. While an earlier write is still
    /// running, the change is left to the next call.
    pub(super) fn start_saving(&mut self, known: &[(NodeId, SocketAddr)], now: Instant) {
        self.next_save = now + SAVE_PEERS_INTERVAL;
        if let Some(ended) = self.writing.take_if(|writing| writing.is_finished())
            && !matches!(ended.now_or_never(), Some(Ok(true)))
        {
            // The last write failed, so the addresses are written again.
            self.written.clear();
        }
        if self.writing.is_none()
            && let Some(text) = self.changed_text(known)
        {
            let path = self.path.clone();
            self.writing = Some(spawn_blocking(move || replace_file(&path, &text)));
        }
    }

    /// Waits for a background write, then writes the file on this thread if the addresses changed.
    pub(super) async fn save_at_shutdown(mut self, known: &[(NodeId, SocketAddr)]) {
        if let Some(writing) = self.writing.take()
            && !writing.await.unwrap_or(false)
        {
            self.written.clear();
        }
        if let Some(text) = self.changed_text(known) {
            replace_file(&self.path, &text);
        }
    }

    /// The new text of the file, if the addresses changed. They then count as written.
    fn changed_text(&mut self, known: &[(NodeId, SocketAddr)]) -> Option<String> {
        let current: BTreeSet<_> = known.iter().copied().collect();
        if current == self.written {
            return None;
        }
        self.written = current;
        let mut text = String::new();
        for (node, addr) in known {
            writeln!(text, "{node}@{addr}").expect("writing to a string cannot fail");
        }
        Some(text)
    }
}

/// The addresses in the file, those of the most recently connected peer first. Blocks.
pub(crate) fn saved_addresses(path: PathBuf) -> impl Iterator<Item = SocketAddr> {
    KnownPeers::load(path, Instant::now()).1.into_iter().map(|(_, addr)| addr)
}

/// Overwrites the file with a single peer. Used when this node joins a fleet (a group of nodes)
/// through that peer, so that it can reconnect even if it is killed before the first periodic save.
/// Blocks.
pub(crate) fn remember_only(path: &Path, node: NodeId, addr: SocketAddr) {
    replace_file(path, &format!("{node}@{addr}\n"));
}

fn parse(line: &str) -> Option<(NodeId, SocketAddr)> {
    let (node, addr) = line.split_once('@')?;
    Some((node.parse().ok()?, addr.parse().ok()?))
}

/// Replaces the file atomically. Returns whether that succeeded.
fn replace_file(path: &Path, text: &str) -> bool {
    let temp_path = path.with_extension("unfinished");
    let mut options = private_files::options();
    let file = options.write(true).create(true).truncate(true).open(&temp_path);
    let written = file.and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    let written = written.and_then(|()| fs::rename(&temp_path, path));
    if let Err(error) = &written {
        tracing::warn!(path = %path.display(), %error, "cannot write the known peers");
    }
    written.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn known_peers_are_read_again_and_written_only_if_they_changed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("peers");
        let now = Instant::now();
        let (mut file, known) = KnownPeers::load(path.clone(), now);
        assert_eq!(known, []);
        let peer = |n: u8| (NodeId::from_bytes([n; 32]), SocketAddr::from(([10, 0, 0, n], 7)));
        file.start_saving(&[peer(2), peer(1)], now);
        assert_eq!(file.next_save, now + SAVE_PEERS_INTERVAL);
        while !file.writing.as_ref().unwrap().is_finished() {
            tokio::task::yield_now().await;
        }
        file.start_saving(&[peer(1), peer(2)], now);
        assert!(file.writing.is_none(), "only their order changed");
        assert_eq!(KnownPeers::load(path.clone(), now).1, [peer(2), peer(1)]);
        file.save_at_shutdown(&[peer(3)]).await;
        assert_eq!(KnownPeers::load(path.clone(), now).1, [peer(3)]);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, format!("garbage\n@\n{text}7@1.2.3.4:5\n")).unwrap();
        assert_eq!(KnownPeers::load(path, now).1, [peer(3)]);
    }
}
