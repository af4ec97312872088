//! Redacted copies of the arguments of recent tool calls, which explain misses. They stay in the
//! data directory of the caller, outside the ledger, and go when their answer is forgotten.
//!
//! The file is a hash table of fixed size, in which a new entry replaces the one in its slot. Each
//! has a checksum, so all processes use the file without a lock. Errors are ignored: a lost copy
//! only makes an explanation poorer.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use crate::id::{ContentId, Digest};
use crate::request::Name;

const FILE: &str = "tool-arguments";
const SLOTS: u64 = 32 * 1024;
/// A slot has a checksum of key and value, the length of the value, the value, and zeros.
const SLOT_BYTES: usize = 512;
const CHECKSUM_BYTES: usize = 16;
const MAX_VALUE_BYTES: usize = SLOT_BYTES - CHECKSUM_BYTES - 2;

type Key = [u8; 32];
type Slot = [u8; SLOT_BYTES];

/// The copies of one node. All methods may wait for the disk.
#[derive(Clone)]
pub(crate) enum ArgumentCopies {
    File(PathBuf),
    /// The slots of a node without a directory, by their offsets.
    Memory(Arc<Mutex<BTreeMap<u64, Box<Slot>>>>),
}

impl Default for ArgumentCopies {
    fn default() -> Self {
        Self::Memory(Arc::default())
    }
}

impl ArgumentCopies {
    pub(crate) fn in_directory(data_dir: &Path) -> Self {
        Self::File(data_dir.join(FILE))
    }

    /// The data directory of the node, if it has one.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) fn data_dir(&self) -> Option<&Path> {
        if let Self::File(path) = self { path.parent() } else { None }
    }

    /// Keeps the start of the arguments of the answer to question `id`, which is of this kind.
    pub(crate) fn add(&self, kind: &Name, id: ContentId, redacted: &str) {
        let text = &redacted[..redacted.floor_char_boundary(MAX_VALUE_BYTES)];
        self.put(id.as_bytes(), text.as_bytes());
        let older = self.recent(kind).into_iter().filter(|older| *older != id);
        let ids = [id].into_iter().chain(older).take(MAX_VALUE_BYTES / size_of::<Key>());
        self.put(&key_of(kind), ids.map(|id| *id.as_bytes()).collect::<Vec<_>>().as_flattened());
    }

    pub(crate) fn of(&self, id: ContentId) -> Option<String> {
        String::from_utf8(self.get(id.as_bytes())?).ok()
    }

    /// The questions of a kind that were added last, newest first.
    pub(crate) fn recent(&self, kind: &Name) -> Vec<ContentId> {
        let ids = self.get(&key_of(kind)).unwrap_or_default();
        ids.as_chunks().0.iter().map(|id| ContentId::from_bytes(*id)).collect()
    }

    pub(super) fn remove(&self, id: ContentId) {
        if self.get(id.as_bytes()).is_some() {
            self.write(offset(id.as_bytes()), &[0; SLOT_BYTES]);
        }
    }

    fn get(&self, key: &Key) -> Option<Vec<u8>> {
        let slot = self.read(offset(key))?;
        let (len, rest) = slot[CHECKSUM_BYTES..].split_first_chunk()?;
        let value = rest.get(..u16::from_le_bytes(*len).into())?;
        (slot == to_slot(key, value)).then(|| value.to_vec())
    }

    fn put(&self, key: &Key, value: &[u8]) {
        self.write(offset(key), &to_slot(key, value));
    }

    fn read(&self, offset: u64) -> Option<Slot> {
        match self {
            Self::Memory(slots) => slots.lock().ok()?.get(&offset).map(|slot| **slot),
            Self::File(path) => {
                let (mut file, mut slot) = (File::open(path).ok()?, [0; SLOT_BYTES]);
                file.seek(SeekFrom::Start(offset)).and_then(|_| file.read_exact(&mut slot)).ok()?;
                Some(slot)
            }
        }
    }

    fn write(&self, offset: u64, slot: &Slot) {
        match self {
            Self::Memory(slots) => {
                slots
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .insert(offset, Box::new(*slot));
            }
            Self::File(path) => {
                let mut options = crate::private_files::options();
                if let Ok(mut file) = options.write(true).create(true).truncate(false).open(path) {
                    drop(file.seek(SeekFrom::Start(offset)).and_then(|_| file.write_all(slot)));
                }
            }
        }
    }
}

fn key_of(kind: &Name) -> Key {
    *Digest::of(kind.as_str().as_bytes()).as_bytes()
}

fn offset(key: &Key) -> u64 {
    Digest::from_bytes(*key).fingerprint() % SLOTS * SLOT_BYTES as u64
}

fn to_slot(key: &Key, value: &[u8]) -> Slot {
    let checksum = blake3::keyed_hash(key, value);
    let len = u16::try_from(value.len()).expect("a value fits its slot").to_le_bytes();
    let used = [&checksum.as_bytes()[..CHECKSUM_BYTES], &len, value].concat();
    let mut slot = [0; SLOT_BYTES];
    slot[..used.len()].copy_from_slice(&used);
    slot
}
