//! Hit and miss statistics for the caches of compiled wasm programs, shown by `evalmesh status`.
//!
//! An *artifact* is the native code of one program. The evaluator looks for it in three [`Layer`]s,
//! and compiles the program only if all of them miss. Native code is not sandboxed, so files are
//! authenticated first: local ones by a keyed hash, remote ones by a signature.
//!
//! The evaluator updates `Counters` as it runs. An `ArtifactReport` is a snapshot of them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

/// A cache of compiled programs. They are searched in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Layer {
    /// In the memory of this process.
    Ram,
    /// On this node's disk.
    Disk,
    /// In a directory or on a server, signed by a node that this one trusts.
    Remote,
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ram => "ram",
            Self::Disk => "disk",
            Self::Remote => "remote",
        })
    }
}

/// Why a compiled program could not be taken from a cache.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[non_exhaustive]
pub enum Miss {
    /// The cache has no entry for the program.
    #[error("absent")]
    Absent,
    /// The file cannot be read.
    #[error("unreadable")]
    Unreadable,
    /// The file is too short, or has another format.
    #[error("truncated")]
    Truncated,
    /// Its keyed hash or signature is wrong: it is damaged, forged, or from another node.
    #[error("not authentic")]
    NotAuthentic,
    /// It was compiled from another program, or with other engine settings or validation rules.
    #[error("other fingerprint")]
    OtherFingerprint,
    /// The engine refused to load it.
    #[error("not loadable")]
    NotLoadable,
    /// A part of its metadata is missing.
    #[error("metadata missing")]
    MetadataMissing,
    /// Its signer is not trusted.
    #[error("signer not listed")]
    SignerNotListed,
    /// Its `source` label, which the signer chooses freely, is not the one that this node requires.
    #[error("other provenance")]
    OtherProvenance,
    /// The platform or engine that a remote file's metadata names is not this node's.
    #[error("other machine")]
    OtherMachine,
    /// It is longer than allowed.
    #[error("too large")]
    TooLarge,
    /// The connection to the server failed.
    #[error("transport failed")]
    Transport,
    /// The server returned an error.
    #[error("server failed")]
    Server,
}

/// Counts hits and misses.
#[derive(Debug, Default)]
pub(super) struct Counters {
    ram_hits: AtomicU64,
    /// All other counts. Its `ram_hits` is not used.
    others: Mutex<ArtifactReport>,
}

impl Counters {
    /// Counts a program that was in memory. Called for every evaluation, so it takes no lock.
    pub(super) fn count_ram_hit(&self) {
        self.ram_hits.fetch_add(1, Ordering::Relaxed);
    }

    /// Changes any counts except `ram_hits`, under the lock.
    pub(super) fn update(&self, change: impl FnOnce(&mut ArtifactReport)) {
        change(&mut self.others.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub(super) fn count_miss(&self, layer: Layer, reason: Miss) {
        self.update(|report| *report.misses.entry((layer, reason)).or_default() += 1);
    }

    pub(super) fn report(&self) -> ArtifactReport {
        let others = self.others.lock().unwrap_or_else(PoisonError::into_inner).clone();
        ArtifactReport { ram_hits: self.ram_hits.load(Ordering::Relaxed), ..others }
    }
}

/// Where compiled programs came from since the evaluator started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArtifactReport {
    /// Evaluations whose program was in memory.
    pub ram_hits: u64,
    /// Programs whose code came from this node's disk.
    pub disk_hits: u64,
    /// Programs whose code came from a trusted signer.
    pub remote_hits: u64,
    /// Programs that were compiled here.
    pub compiled: u64,
    /// Copies into a faster layer. A disk hit counts once (into memory). A remote hit counts twice
    /// if it is also written to disk.
    pub promoted: u64,
    /// Files written to this node's disk.
    pub stored: u64,
    /// Files that could not be written.
    pub not_stored: u64,
    /// Files removed because they were unusable or least recently used.
    pub removed: u64,
    /// Misses by their reason.
    #[serde(with = "rows")]
    pub misses: BTreeMap<(Layer, Miss), u64>,
}

/// Serialises the map as a list of triples, since JSON has no keys that are pairs.
mod rows {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{BTreeMap, Layer, Miss};

    pub(super) fn serialize<S: Serializer>(
        map: &BTreeMap<(Layer, Miss), u64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        map.iter()
            .map(|((layer, reason), count)| (*layer, *reason, *count))
            .collect::<Vec<_>>()
            .serialize(serializer)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(
        deserializer: D,
    ) -> Result<BTreeMap<(Layer, Miss), u64>, D::Error> {
        let rows = Vec::<(Layer, Miss, u64)>::deserialize(deserializer)?;
        Ok(rows.into_iter().map(|(layer, reason, count)| ((layer, reason), count)).collect())
    }
}

impl fmt::Display for ArtifactReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            ram_hits,
            disk_hits,
            remote_hits,
            compiled,
            promoted,
            stored,
            not_stored,
            removed,
            misses,
        } = self;
        writeln!(
            f,
            "hits: ram {ram_hits}, disk {disk_hits}, remote {remote_hits}; compiled {compiled}"
        )?;
        write!(
            f,
            "promoted {promoted}, stored {stored}, not stored {not_stored}, removed {removed}"
        )?;
        misses.iter().try_for_each(|((layer, reason), count)| {
            write!(f, "\nmiss: {layer}: {reason}: {count}")
        })
    }
}
