//! The full verification of a ledger (a node's log on disk), for `evalmesh ledger verify`.
//!
//! Entries are numbered by `seq` and stored in *segment* files. Most hold a *record*: the result of
//! evaluating a program. Problems are reported as `Finding`s, and do not stop the verification.
//!
//! On top of the checksums, which [`Inspector::walk`] checks, it verifies:
//! - The digest of every *payload* or blob (an output of a record), whether it is inline in its
//!   entry or has its own file, and the *outboard* (stored hash tree) of each large one.
//! - The proof and signature of every record that was *adopted*, that is, fetched from a peer.
//! - The Merkle root of every finished *epoch*, the entries between two openings of the ledger. The
//!   first entry of the next epoch has the expected root in its [`Parent`].

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use crate::id::{Digest, EpochId};
use crate::identity::Verifier;
use crate::reply::BlobRef;

use super::blobs;
use super::entry::{Entry, Parent};
use super::error::OpenError;
use super::finding::Finding;
use super::inspect::{Inspector, Visit};
use super::limits::MIN_OUTBOARD_PAYLOAD;
use super::log_start::EpochPrefix;
use super::report::{Cause, Damage};
use super::storage::open_if_exists;
use super::stored::StoredEntry;
use super::tree::PagedTree;

impl Inspector<'_> {
    /// Verifies all entries, payloads, proofs and Merkle roots, and passes what it finds to
    /// `visit`. `verifier` checks signatures.
    pub fn verify(
        &self,
        verifier: &dyn Verifier,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> Result<(), OpenError> {
        // If the first entries of the oldest epoch were deleted, its tree resumes from saved
        // hashes.
        let epoch = self.start.as_ref().and_then(|log_start| {
            let prefix = log_start.epoch.as_ref()?;
            let EpochPrefix { id, start, .. } = *prefix;
            Some(CurrentEpoch { id, start, tree: prefix.tree(log_start.first) })
        });
        let mut checker = EntryChecker { verifier, epoch, expected_files: BTreeMap::new() };
        self.walk(0, &mut |visited| {
            match &visited {
                Visit::Entry { stored, segment, .. } => {
                    checker
                        .check_entry(stored, *segment)
                        .into_iter()
                        .for_each(|finding| visit(Visit::Finding(finding)));
                }
                // Without the leaf of a lost entry the root of its epoch cannot be computed.
                Visit::Finding(Finding::Damage(damage)) if !damage.lost.is_empty() => {
                    checker.epoch.iter_mut().for_each(|epoch| epoch.tree.mark_broken());
                }
                Visit::Progress(_) | Visit::Finding(_) => {}
            }
            visit(visited);
        })?;
        self.verify_files(&checker, visit)
            .map_err(|source| OpenError::io(self.storage.locate(blobs::DIR), source))
    }

    /// Compares the payload files with the payloads that the entries refer to.
    fn verify_files(
        &self,
        checker: &EntryChecker<'_>,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> io::Result<()> {
        let mut on_disk = BTreeSet::new();
        // Subdirectories are named by the first two hex digits of the digest.
        for subdirectory in self.list(blobs::DIR)?.into_iter().filter(|name| name.len() == 2) {
            let names = self.list(&format!("{}/{subdirectory}", blobs::DIR))?;
            // Outboards have a suffix, so their names do not parse.
            on_disk.extend(names.iter().filter_map(|name| name.parse::<Digest>().ok()));
        }
        for (digest, (seq, blob)) in &checker.expected_files {
            if on_disk.remove(digest) {
                self.check_blob(*seq, *blob, visit)?;
            } else {
                visit(Visit::Finding(Finding::PayloadMissing { seq: *seq, blob: *blob }));
            }
        }
        for orphan in on_disk {
            visit(Visit::Finding(Finding::Orphan(orphan)));
        }
        Ok(())
    }

    /// Verifies the file of a payload that the entry `seq` refers to, and its outboard.
    fn check_blob(
        &self,
        seq: u64,
        blob: BlobRef,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> io::Result<()> {
        let file = self.storage.open(&blobs::path(&blob.digest))?;
        let outboard = open_if_exists(self.storage, &blobs::outboard_path(&blob.digest))?;
        let mut outboard_matches = outboard.is_some();
        // Hashing recomputes the outboard, which is compared piece by piece with the stored one.
        let digest = blobs::hash(&*file, &mut |expected, offset| {
            if let Some(outboard) = outboard.as_ref().filter(|_| outboard_matches) {
                let mut found = vec![0; expected.len()];
                outboard_matches =
                    outboard.read_at(&mut found, offset)? == expected.len() && found == expected;
            }
            Ok(())
        })?;
        let len = file.len()?;
        visit(Visit::Progress(len));
        if len != blob.len || digest != blob.digest {
            visit(Visit::Finding(Finding::PayloadDamaged { seq, blob }));
        } else if len >= MIN_OUTBOARD_PAYLOAD && !outboard_matches {
            visit(Visit::Finding(Finding::Outboard(blob.digest)));
        }
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        match self.storage.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names,
        }
    }
}

/// The epoch of the current entry: what was appended between two openings of the ledger.
struct CurrentEpoch {
    id: EpochId,
    /// The sequence number of its first entry.
    start: u64,
    /// The Merkle tree with one leaf per entry, up to the first entry that is lost (unreadable).
    tree: PagedTree,
}

/// What [`Inspector::verify`] must remember between entries.
struct EntryChecker<'a> {
    verifier: &'a dyn Verifier,
    epoch: Option<CurrentEpoch>,
    /// The payloads that must have files, each with the sequence number of an entry that refers to
    /// it.
    expected_files: BTreeMap<Digest, (u64, BlobRef)>,
}

impl EntryChecker<'_> {
    /// Checks the next entry of the log. `segment` identifies its file, for the findings.
    fn check_entry(&mut self, stored: &StoredEntry, segment: u64) -> Vec<Finding> {
        let mut findings = Vec::new();
        match &stored.entry {
            Entry::Epoch { epoch, start, parent, .. } if *start == stored.seq => {
                findings.extend(self.check_parent(parent.as_ref(), segment));
                self.epoch =
                    Some(CurrentEpoch { id: *epoch, start: *start, tree: PagedTree::default() });
            }
            Entry::Adopted(evidence) => {
                let seq = stored.seq;
                findings.extend(
                    evidence.verify(self.verifier).err().map(|why| Finding::NotProven { seq, why }),
                );
            }
            _ => {}
        }
        if let Some(epoch) = &mut self.epoch {
            epoch.tree.push(stored.leaf());
        }
        // Inline payloads are checked now. The others are left to `verify_files`.
        for (blob, bytes) in stored.payloads() {
            if bytes.is_none_or(|bytes| Digest::of(&bytes) != blob.digest) {
                findings.push(Finding::PayloadDamaged { seq: stored.seq, blob });
            }
        }
        for blob in stored.entry.record().iter().flat_map(|record| record.blobs()) {
            if !stored.inline_refs().any(|inline| inline == blob) {
                self.expected_files.entry(blob.digest).or_insert((stored.seq, blob));
            }
        }
        findings
    }

    /// Compares the current epoch with what the first entry of the next one says about it.
    fn check_parent(&self, parent: Option<&Parent>, segment: u64) -> Option<Finding> {
        let (epoch, parent) = (self.epoch.as_ref()?, parent?);
        let is_same_epoch = (epoch.id, epoch.start) == (parent.epoch, parent.start);
        // The root of the whole tree needs no leaves from disk. The callback is used only if
        // `parent` claims a shorter epoch; its empty result then makes the comparison fail.
        let root = epoch.tree.root(parent.length, &mut |_| Ok::<_, Infallible>(Arc::default()));
        // A tree is broken by a lost entry, which has been reported already.
        let is_valid = is_same_epoch && (epoch.tree.is_broken() || root == Ok(Some(parent.root)));
        let cause = Cause::RootDiffers(parent.epoch);
        (!is_valid).then_some(Finding::Damage(Damage::without_loss(segment, 0, cause)))
    }
}
