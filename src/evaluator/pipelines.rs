//! The layers of the cache for compiled GPU programs below the workers' memory: a directory of this
//! node, then the remote caches that also hold compiled wasm programs.
//!
//! All layers have signed files of one format. The node signs those in its own directory itself.
//!
//! Invariant: a driver gets only data that this node or a trusted signer has signed for the same
//! program, device class and wgpu version.

use std::fs;
use std::panic::RefUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;

use super::gpu::{PipelineKey, PipelineStore, VERSION};
use super::wasm::{Folder, Layer, Miss, Publication, RemoteConfig, Subject};
use crate::compact::SortCompact;
use crate::id::Digest;
use crate::identity::{Identity, Signer};

/// The `source` of the files in the node's directory.
const OWN_SOURCE: &str = "this node";

/// The signed caches of one node.
pub(crate) struct SignedPipelines {
    /// `None` for a node without a data directory.
    pub(crate) directory: Option<PathBuf>,
    /// Bytes of all files in that directory. The oldest ones are removed.
    pub(crate) max_bytes: u64,
    pub(crate) identity: Identity,
    pub(crate) remotes: Vec<RemoteConfig>,
}

// It never changes, and what a remote cache returns is verified.
impl RefUnwindSafe for SignedPipelines {}

impl PipelineStore for SignedPipelines {
    fn load(&self, key: &PipelineKey) -> Option<Vec<u8>> {
        let own = self.directory.clone().map(|directory| RemoteConfig {
            signers: vec![self.identity.node()],
            source: None,
            fetch: Arc::new(Folder(directory)),
        });
        let own = own.iter().map(|own| (Layer::Disk, own));
        let remotes = self.remotes.iter().map(|remote| (Layer::Remote, remote));
        let (subject, program) = (subject(key), key.program);
        for (layer, cache) in own.chain(remotes) {
            match cache.load_signed(&subject) {
                Ok((_, data)) => {
                    tracing::info!(%program, %layer, bytes = data.len(), "GPU pipelines loaded");
                    if layer == Layer::Remote {
                        self.store(key, &data);
                    }
                    return Some(data);
                }
                Err(Miss::Absent) => {}
                Err(why) => tracing::warn!(%program, %layer, %why, "GPU pipelines are not used"),
            }
        }
        None
    }

    fn store(&self, key: &PipelineKey, data: &[u8]) {
        let Some(directory) = &self.directory else { return };
        match sign(key, data, OWN_SOURCE, &self.identity).write(directory) {
            Ok(_) => evict(directory, self.max_bytes),
            Err(error) => tracing::warn!(%error, "GPU pipelines cannot be written to disk"),
        }
    }
}

/// The file with a driver's data for this key.
pub(crate) fn sign(
    key: &PipelineKey,
    data: &[u8],
    source: &str,
    signer: &dyn Signer,
) -> Publication {
    let flags = if key.portable { "portable" } else { "device" };
    Publication::sign_code(&subject(key), flags, data, source, signer)
}

fn subject(key: &PipelineKey) -> Subject {
    let mut hasher = blake3::Hasher::new_derive_key("evalmesh 2026-12-26 gpu pipelines name v1");
    hasher.update(key.program.as_bytes()).update(&[key.portable.into()]);
    hasher.update(format!("{}\n{VERSION}", key.class).as_bytes());
    let name = Digest::from_bytes(*hasher.finalize().as_bytes());
    Subject { name, device: key.class.to_string(), engine: VERSION.to_owned() }
}

/// Keeps the newest files that fit into `max_bytes`.
fn evict(directory: &std::path::Path, max_bytes: u64) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let describe = |entry: fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some((metadata.modified().ok()?, metadata.len(), entry.path()))
    };
    let mut files: Vec<_> = entries.filter_map(describe).collect();
    files.sort_compact();
    let mut total = 0;
    for (_, len, path) in files.into_iter().rev() {
        total += len;
        if total > max_bytes {
            drop(fs::remove_file(path));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    fn key(program: &str, portable: bool, class: &str) -> PipelineKey {
        let (program, class) = (Digest::of(program.as_bytes()), class.parse().unwrap());
        PipelineKey { program, portable, class }
    }

    #[test]
    fn data_serves_only_the_program_and_device_that_it_was_signed_for() {
        let folder = tempfile::tempdir().unwrap();
        let (directory, identity) = (Some(folder.path().to_owned()), Identity::from_seed([1; 32]));
        let store =
            SignedPipelines { directory, max_bytes: 1 << 30, identity, remotes: Vec::new() };
        let signed = key("a", true, "gpu:one");
        store.store(&signed, b"code");
        assert_eq!(store.load(&signed).unwrap(), b"code");
        let file = |key| folder.path().join(format!("{}.bin", subject(key).name));
        let others =
            [key("b", true, "gpu:one"), key("a", false, "gpu:one"), key("a", true, "gpu:two")];
        for other in &others {
            fs::copy(file(&signed), file(other)).unwrap();
            assert_eq!(store.load(other), None, "{other:?}");
        }
        let stranger = SignedPipelines { identity: Identity::from_seed([2; 32]), ..store };
        assert_eq!(stranger.load(&signed), None);
    }

    #[test]
    fn the_oldest_files_are_evicted() {
        let folder = tempfile::tempdir().unwrap();
        let path = |age: u64| folder.path().join(age.to_string());
        for age in [2, 1, 3] {
            let file = fs::File::create(path(age)).unwrap();
            file.set_len(10).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(100 - age)).unwrap();
        }
        evict(folder.path(), 25);
        assert_eq!([1, 2, 3].map(|age| path(age).exists()), [true, true, false]);
    }
}
