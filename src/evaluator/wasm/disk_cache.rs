//! Caches the native code of wasm programs on this node's disk, so that a restart compiles nothing.
//! The node is the evalmesh process; its `compile` module looks here before it compiles a program.
//!
//! Each program is one file, named after its [`Fingerprint`] (the program, engine and validation
//! rules that the code was compiled for). The file holds the native code, a fixed-size trailer that
//! describes it, and a MAC (keyed BLAKE3) over both. The code comes first, so that wasmtime can map
//! the file directly. The key never leaves the node, so the node only loads files that it wrote
//! itself.
//!
//! Invariant: code is loaded only if its MAC and fingerprint are right. Otherwise the file is
//! removed and counts as a cache miss, with a `Miss` as the reason. That also covers files torn by
//! a crash, so files are never synced.

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use wasmtime::Engine;

use super::artifact::{Artifact, Fingerprint};
use super::cache_report::{Counters, Miss};
use super::limits::MAX_ARTIFACT_BYTES;
use super::native_code::{self, Compiled};
use super::validate::ProgramInfo;
use crate::compact::SortCompact;
use crate::id::Digest;
use crate::private_files;

/// The extension of complete files.
const EXTENSION: &str = "aot";
/// The extension of files that are still being written.
const TEMP_EXTENSION: &str = "unfinished";
/// The length of the MAC at the end of a file.
const MAC_LEN: usize = 32;
/// Bytes that are read and hashed at a time: few enough for the CPU cache.
const READ_CHUNK_LEN: usize = 256 * 1024;
/// The start of the trailer. The last byte is the format version.
const MAGIC: [u8; 8] = *b"EMAOT\0\0\x02";
/// The trailer consists of the magic, the three fields of the [`Fingerprint`], the flags that
/// validation found ([`ProgramInfo`]), and the length of the code. Integers are little-endian.
const TRAILER_LEN: usize = 8 + 32 + 32 + 4 + 1 + 8;

/// Configures the disk cache of ahead-of-time (AOT) compiled programs.
#[derive(Clone)]
pub struct AotConfig {
    /// A directory that only the cache uses. It is created if it is missing.
    pub folder: PathBuf,
    /// The secret key with which files are authenticated.
    pub key: [u8; 32],
    /// The maximum size of all files together. The least recently used ones are evicted.
    pub bytes: u64,
}

impl AotConfig {
    /// A configuration whose key is derived from a secret of the node.
    #[must_use]
    pub fn new(folder: impl Into<PathBuf>, secret: &[u8]) -> Self {
        let key = blake3::derive_key("evalmesh 2026-11-21 aot store key v1", secret);
        Self { folder: folder.into(), key, bytes: 4 << 30 }
    }
}

impl std::fmt::Debug for AotConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AotConfig")
            .field("folder", &self.folder)
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

/// An open cache directory. Its methods count the files that they remove in `counters`.
#[derive(Debug)]
pub(super) struct DiskCache {
    config: AotConfig,
    /// Makes the names of temporary files unique.
    next_temp_number: AtomicU64,
    /// Held during eviction. A thread that finds it locked skips its own eviction.
    evicting: Mutex<()>,
}

impl DiskCache {
    /// Opens the cache, and removes temporary files that an earlier process left behind.
    pub(super) fn open(config: AotConfig, counters: &Counters) -> io::Result<Self> {
        private_files::create_dir_all(&config.folder)?;
        let cache = Self { config, next_temp_number: AtomicU64::new(0), evicting: Mutex::new(()) };
        // Files of this process stay, since another `DiskCache` in it may be writing them.
        let pid_infix = format!("-{}-", std::process::id());
        for entry in fs::read_dir(&cache.config.folder)? {
            let path = entry?.path();
            let is_temp = path.extension().is_some_and(|extension| extension == TEMP_EXTENSION);
            let is_own =
                path.file_name().is_some_and(|name| name.to_string_lossy().contains(&pid_infix));
            if is_temp && !is_own {
                cache.remove(&path, counters);
            }
        }
        cache.evict(counters);
        Ok(cache)
    }

    /// Verifies and loads the code for a fingerprint. Removes the file if it is invalid.
    pub(super) fn load(
        &self,
        engine: &Engine,
        expected: &Fingerprint,
        counters: &Counters,
    ) -> Result<(Compiled, ProgramInfo), Miss> {
        let path = self.path(&expected.name());
        let loaded = self.open_verified(&path).and_then(|(file, code_len, trailer)| {
            // The modification time records the last use. A failure only causes earlier eviction.
            drop(file.set_modified(now()));
            let info = parse_trailer(&trailer, expected, code_len)?;
            let compiled = native_code::load_file(engine, file, code_len, info.is_component)?;
            Ok((compiled, info))
        });
        // An unreadable file stays: the I/O error says nothing about its content.
        if let Err(why) = &loaded
            && !matches!(why, Miss::Absent | Miss::Unreadable)
        {
            tracing::warn!(
                file = %path.display(),
                %why,
                "compiled code on disk is unusable and is removed"
            );
            self.remove(&path, counters);
        }
        loaded
    }

    /// Writes code to a file, which appears complete or not at all.
    pub(super) fn store(
        &self,
        fingerprint: &Fingerprint,
        artifact: &Artifact,
        counters: &Counters,
    ) -> io::Result<()> {
        let number = self.next_temp_number.fetch_add(1, Ordering::Relaxed);
        let temp_name = format!("wasm-{}-{number}.{TEMP_EXTENSION}", std::process::id());
        let temp_path = self.config.folder.join(temp_name);
        let trailer = encode_trailer(fingerprint, artifact.info, artifact.code.len() as u64);
        let mut hasher = blake3::Hasher::new_keyed(&self.config.key);
        hasher.update(&artifact.code).update(&trailer);
        let file = private_files::options().write(true).create_new(true).open(&temp_path);
        let written = file.and_then(|mut file| {
            file.write_all(&artifact.code)?;
            file.write_all(&trailer)?;
            file.write_all(hasher.finalize().as_bytes())
        });
        let stored = written.and_then(|()| fs::rename(&temp_path, self.path(&fingerprint.name())));
        if stored.is_err() {
            drop(fs::remove_file(&temp_path));
        } else {
            self.evict(counters);
        }
        stored
    }

    fn path(&self, name: &Digest) -> PathBuf {
        self.config.folder.join(format!("{name}.{EXTENSION}"))
    }

    /// Opens a file and verifies its MAC. Returns the file, the length of its code, and its
    /// trailer.
    fn open_verified(&self, path: &Path) -> Result<(File, u64, Vec<u8>), Miss> {
        let mut file = File::open(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Miss::Absent,
            _ => Miss::Unreadable,
        })?;
        let file_len = file.metadata().map_err(|_| Miss::Unreadable)?.len();
        let code_len =
            file_len.checked_sub((TRAILER_LEN + MAC_LEN) as u64).ok_or(Miss::Truncated)?;
        if code_len > MAX_ARTIFACT_BYTES {
            return Err(Miss::TooLarge);
        }
        let mut hasher = blake3::Hasher::new_keyed(&self.config.key);
        hash_exactly(&mut file, code_len, &mut hasher)?;
        let (mut trailer, mut mac) = (vec![0; TRAILER_LEN], [0; MAC_LEN]);
        file.read_exact(&mut trailer)
            .and_then(|()| file.read_exact(&mut mac))
            .map_err(|_| Miss::Truncated)?;
        // This comparison takes constant time.
        if hasher.update(&trailer).finalize() != blake3::Hash::from_bytes(mac) {
            return Err(Miss::NotAuthentic);
        }
        file.rewind().map_err(|_| Miss::Unreadable)?;
        Ok((file, code_len, trailer))
    }

    /// Removes the least recently used files until the others fit into [`AotConfig::bytes`].
    fn evict(&self, counters: &Counters) {
        let Ok(_evicting) = self.evicting.try_lock() else { return };
        let Ok(entries) = fs::read_dir(&self.config.folder) else { return };
        let complete = entries
            .flatten()
            .filter(|entry| entry.path().extension().is_some_and(|e| e == EXTENSION));
        let mut files: Vec<_> = complete
            .filter_map(|entry| {
                let metadata = entry.metadata().ok()?;
                Some((metadata.modified().ok()?, metadata.len(), entry.path()))
            })
            .collect();
        files.sort_compact();
        let mut bytes: u64 = files.iter().map(|(_, len, _)| len).sum();
        for (_, len, path) in files {
            if bytes <= self.config.bytes {
                break;
            }
            self.remove(&path, counters);
            bytes -= len;
        }
    }

    fn remove(&self, path: &Path, counters: &Counters) {
        debug_assert!(path.starts_with(&self.config.folder), "only own files are removed");
        if fs::remove_file(path).is_ok() {
            counters.update(|report| report.removed += 1);
        }
    }
}

/// Hashes the next `len` bytes of a file.
fn hash_exactly(file: &mut File, len: u64, hasher: &mut blake3::Hasher) -> Result<(), Miss> {
    let mut buffer = vec![0; READ_CHUNK_LEN];
    let mut remaining = len;
    while remaining > 0 {
        let chunk = buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..chunk]).map_err(|_| Miss::Truncated)?;
        hasher.update(&buffer[..chunk]);
        remaining -= chunk as u64;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "eviction goes by time, which no guest sees")]
fn now() -> std::time::SystemTime {
    std::time::SystemTime::now()
}

fn encode_trailer(fingerprint: &Fingerprint, info: ProgramInfo, code_len: u64) -> Vec<u8> {
    let mut trailer = Vec::with_capacity(TRAILER_LEN);
    trailer.extend(MAGIC);
    trailer.extend(fingerprint.program.as_bytes());
    trailer.extend(fingerprint.engine.as_bytes());
    trailer.extend(fingerprint.policy.to_le_bytes());
    trailer.push(info.to_bits());
    trailer.extend(code_len.to_le_bytes());
    trailer
}

/// Parses a trailer and checks it against the expected fingerprint and length. [`Miss::Truncated`]
/// stands for any malformed trailer.
fn parse_trailer(
    trailer: &[u8],
    expected: &Fingerprint,
    code_len: u64,
) -> Result<ProgramInfo, Miss> {
    let mut rest = trailer;
    let mut take = |len: usize| {
        let (part, tail) = rest.split_at_checked(len).ok_or(Miss::Truncated)?;
        rest = tail;
        Ok::<_, Miss>(part)
    };
    if take(8)? != MAGIC {
        return Err(Miss::Truncated);
    }
    let digest = |part: &[u8]| part.try_into().map(Digest::from_bytes).map_err(|_| Miss::Truncated);
    let (program, engine) = (digest(take(32)?)?, digest(take(32)?)?);
    // The version of the validation rules.
    let policy = u32::from_le_bytes(take(4)?.try_into().map_err(|_| Miss::Truncated)?);
    let info_bits = take(1)?[0];
    let found_len = u64::from_le_bytes(take(8)?.try_into().map_err(|_| Miss::Truncated)?);
    if (Fingerprint { program, engine, policy }) != *expected || found_len != code_len {
        return Err(Miss::OtherFingerprint);
    }
    ProgramInfo::from_bits(info_bits).ok_or(Miss::Truncated)
}
