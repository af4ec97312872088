//! A compact in-memory multimap from fingerprints to ledger entries: about ten bytes per entry.
//!
//! The ledger is the node's log on disk, and `seq` is the number of an entry in it. A *fingerprint*
//! is the first 8 bytes of a hash. Its top 8 bits select one of 256 shards, the next 28 bits are
//! stored as the *tag*, and the rest is dropped. Lookups therefore return *candidates*, which the
//! caller must read and check. A shard is loaded from the ledger's index files at its first lookup.
//!
//! The sibling module `index` has two of these tables. One is keyed by the hash of a request (a
//! program with its inputs). It keeps every entry, because each may record or invalidate a result.
//! The other is keyed by the hash of a *payload* (one output of a program, such as its stdout). Any
//! surviving copy of a payload will do, so that table keeps only the newest few entries per tag.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::ledger::{LedgerReader, ReadError, Table};

const SHARDS: usize = 256;
/// The lower bits of a slot: the sequence number of an entry.
const SEQ_BITS: u32 = 36;
const SEQ_MASK: u64 = (1 << SEQ_BITS) - 1;
/// The upper bits of a slot: the tag, which is a part of the fingerprint.
const TAG_BITS: u32 = 28;
/// An unused slot.
const EMPTY: u64 = u64::MAX;
const NOT_POISONED: &str = "no code panics while it holds a shard";
const MIN_SLOTS: usize = 8;
/// Entries with the same tag that are stored in slots. More would slow down all searches near them.
/// Further ones go to [`Shard::overflow`], or replace older ones.
const MAX_SAME_TAG: usize = 16;

/// The sequence numbers of the entries that may have a given fingerprint, in ascending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Candidates {
    None,
    One(u64),
    Many(Vec<u64>),
}

impl Candidates {
    pub(super) fn as_slice(&self) -> &[u64] {
        match self {
            Self::None => &[],
            Self::One(seq) => std::slice::from_ref(seq),
            Self::Many(all) => all,
        }
    }
}

/// Whether an inserted entry is the first candidate for its fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Inserted {
    First,
    Additional,
    /// The shard is not loaded yet.
    Unknown,
}

#[derive(Default)]
struct Shard {
    /// Whether it was filled from the index files.
    loaded: bool,
    /// The number of occupied slots.
    len: usize,
    /// A hash table with linear probing. Each slot is `tag << SEQ_BITS | seq`, or [`EMPTY`].
    slots: Vec<u64>,
    /// Sequence numbers by tag, for entries beyond [`MAX_SAME_TAG`].
    overflow: BTreeMap<u64, Vec<u64>>,
    /// Whether an entry beyond [`MAX_SAME_TAG`] replaces the oldest instead of overflowing.
    newest_only: bool,
}

/// Maps fingerprints to the sequence numbers of candidate entries.
pub(super) struct FingerprintTable {
    ledger: LedgerReader,
    /// Which table of the ledger's index files the shards are loaded from.
    table: Table,
    /// Created at the first use, because an idle node does not need the 20 KB.
    shards: OnceLock<Vec<SharedShard>>,
}

struct SharedShard {
    /// Held by the reader that fills the shard.
    loading: Mutex<()>,
    shard: RwLock<Shard>,
}

/// The 28 bits below the top 8, which select the shard.
fn tag(fingerprint: u64) -> u64 {
    (fingerprint >> TAG_BITS) & ((1 << TAG_BITS) - 1)
}

impl Shard {
    /// The slot at which a search for a tag begins.
    fn home_index(&self, tag: u64) -> usize {
        // Tags are uniformly distributed, so scaling them gives a slot.
        usize::try_from((tag * self.slots.len() as u64) >> TAG_BITS).expect("inside the table")
    }

    fn next_index(&self, index: usize) -> usize {
        if index + 1 == self.slots.len() { 0 } else { index + 1 }
    }

    /// Grows the table if more than three quarters of the slots would be used. Searches in a fuller
    /// table touch several cache lines.
    fn reserve(&mut self, additional: usize) {
        let needed = self.len + additional;
        if needed * 4 <= self.slots.len() * 3 {
            return;
        }
        // Memory matters more than rehashing: aim at a load of 5/7, but grow by at least 25%.
        let capacity = (needed * 7 / 5).max(self.slots.len() * 5 / 4).max(MIN_SLOTS);
        let old = std::mem::replace(&mut self.slots, vec![EMPTY; capacity]);
        old.into_iter().filter(|slot| *slot != EMPTY).for_each(|slot| self.reinsert(slot));
    }

    /// Stores a value from the old table in the first free slot at or after its home index.
    fn reinsert(&mut self, value: u64) {
        let mut index = self.home_index(value >> SEQ_BITS);
        while self.slots[index] != EMPTY {
            index = self.next_index(index);
        }
        self.slots[index] = value;
    }

    /// Adds an entry. Returns how many entries with this tag there were, at most [`MAX_SAME_TAG`].
    fn insert(&mut self, tag: u64, seq: u64) -> usize {
        self.reserve(1);
        let new = tag << SEQ_BITS | seq;
        let (mut index, mut same_tag, mut oldest) = (self.home_index(tag), 0, None);
        while self.slots[index] != EMPTY {
            if self.slots[index] >> SEQ_BITS == tag {
                same_tag += 1;
                // With equal tags, the smaller value has the smaller sequence number.
                oldest = oldest.filter(|old| self.slots[*old] < self.slots[index]).or(Some(index));
            }
            if same_tag == MAX_SAME_TAG {
                match oldest.filter(|_| self.newest_only) {
                    Some(oldest) => self.slots[oldest] = self.slots[oldest].max(new),
                    None => self.overflow.entry(tag).or_default().push(seq),
                }
                return same_tag;
            }
            index = self.next_index(index);
        }
        self.slots[index] = new;
        self.len += 1;
        same_tag
    }

    /// The tags and sequence numbers of all entries.
    fn entries(&self) -> impl Iterator<Item = (u64, u64)> {
        let slots = self.slots.iter().filter(|slot| **slot != EMPTY);
        let overflow =
            self.overflow.iter().flat_map(|(tag, seqs)| seqs.iter().map(|seq| (*tag, *seq)));
        slots.map(|slot| (slot >> SEQ_BITS, slot & SEQ_MASK)).chain(overflow)
    }

    fn find(&self, tag: u64) -> Candidates {
        let mut found = Candidates::None;
        if self.slots.is_empty() {
            return found;
        }
        let mut index = self.home_index(tag);
        while self.slots[index] != EMPTY {
            if self.slots[index] >> SEQ_BITS == tag {
                let seq = self.slots[index] & SEQ_MASK;
                match &mut found {
                    Candidates::None => found = Candidates::One(seq),
                    Candidates::One(first) => found = Candidates::Many(vec![*first, seq]),
                    Candidates::Many(all) => all.push(seq),
                }
            }
            index = self.next_index(index);
        }
        if let Candidates::Many(all) = &mut found {
            // A tag overflows only after it has taken all the slots that it may use.
            if all.len() == MAX_SAME_TAG {
                all.extend(self.overflow.get(&tag).into_iter().flatten());
            }
            all.sort_unstable();
            all.dedup();
        }
        found
    }
}

impl FingerprintTable {
    pub(super) fn new(ledger: LedgerReader, table: Table) -> Self {
        Self { ledger, table, shards: OnceLock::new() }
    }

    fn empty_shard(&self, loaded: bool) -> Shard {
        Shard { loaded, newest_only: self.table == Table::Payloads, ..Shard::default() }
    }

    fn shard(&self, shard_index: u8) -> &SharedShard {
        let all = self.shards.get_or_init(|| {
            // A ledger that was empty when it was opened has no index files.
            let loaded = self.ledger.length_at_open() == 0;
            let shard = || SharedShard {
                loading: Mutex::default(),
                shard: RwLock::new(self.empty_shard(loaded)),
            };
            (0..SHARDS).map(|_| shard()).collect()
        });
        &all[usize::from(shard_index)]
    }

    /// The entries that may have this fingerprint.
    pub(super) fn find(&self, fingerprint: u64) -> Result<Candidates, ReadError> {
        let shard_index = LedgerReader::shard_of(fingerprint);
        if !self.shard(shard_index).read().loaded {
            self.load(shard_index)?;
        }
        Ok(self.shard(shard_index).read().find(tag(fingerprint)))
    }

    /// Adds an entry. Never waits for the disk.
    pub(super) fn insert(&self, fingerprint: u64, seq: u64) -> Inserted {
        let mut shard = self.shard(LedgerReader::shard_of(fingerprint)).write();
        let same_tag = shard.insert(tag(fingerprint), seq);
        match same_tag {
            _ if !shard.loaded => Inserted::Unknown,
            0 => Inserted::First,
            _ => Inserted::Additional,
        }
    }

    /// Bytes in memory.
    pub(super) fn bytes(&self) -> usize {
        let all = self.shards.get().into_iter().flatten();
        all.map(|shard| shard.read().slots.len() * size_of::<u64>()).sum()
    }

    /// Fills a shard from the ledger's index files. The shard is not locked while they are read, so
    /// that `insert` never waits for the disk.
    fn load(&self, shard_index: u8) -> Result<(), ReadError> {
        let shared = self.shard(shard_index);
        let _loading = shared.loading.lock().expect(NOT_POISONED);
        if shared.read().loaded {
            return Ok(());
        }
        let mut loaded = self.empty_shard(true);
        self.ledger.visit_shard(self.table, shard_index, &mut |fingerprint, seq| {
            loaded.insert(tag(fingerprint), seq);
        })?;
        // The index files cover what existed at startup. Adds what was inserted since.
        let mut current = shared.write();
        for (tag, seq) in current.entries() {
            loaded.insert(tag, seq);
        }
        *current = loaded;
        Ok(())
    }
}

impl SharedShard {
    fn read(&self) -> RwLockReadGuard<'_, Shard> {
        self.shard.read().expect(NOT_POISONED)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Shard> {
        self.shard.write().expect(NOT_POISONED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_finds_all_entries_of_a_tag_and_no_others() {
        let mut shard = Shard::default();
        let mut model: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        // A simple generator with a fixed seed. Some tags repeat, and some belong to the last slot.
        let mut state = 7u64;
        for seq in 0..5000 {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            let tag = match seq % 7 {
                0 => (1 << TAG_BITS) - 1,
                1 => state >> 60,
                _ => state >> (64 - TAG_BITS),
            };
            shard.insert(tag, seq);
            model.entry(tag).or_default().push(seq);
        }
        for (tag, seqs) in &model {
            assert_eq!(shard.find(*tag).as_slice(), seqs);
        }
        assert_eq!(
            shard.find(12_345_678),
            model.get(&12_345_678).map_or(Candidates::None, |_| unreachable!())
        );
        assert!(shard.slots.len() * 8 <= 5000 * 12, "{} slots for 5000 entries", shard.slots.len());
    }

    #[test]
    fn of_a_payload_only_the_newest_entries_are_kept() {
        let mut shard = Shard { newest_only: true, ..Shard::default() };
        for seq in 0..3000 {
            shard.insert(if seq % 3 == 0 { seq } else { 77_777 }, seq);
        }
        let newest: Vec<u64> = (2976..3000).filter(|seq| seq % 3 > 0).collect();
        assert_eq!(shard.find(77_777).as_slice(), newest);
        assert!((0..3000).step_by(3).all(|seq| shard.find(seq) == Candidates::One(seq)));
        assert!(shard.overflow.is_empty());
    }
}
