//! Planted bugs: switches that make a simulated node do one thing wrong.
//!
//! This is mutation testing for the checks that judge a simulated run: each planted bug must be
//! found within 200 seeds (see `tests`). The switches are in the simulator's own code, so the code
//! under test is that of real nodes. This file implements those that change messages, signatures or
//! storage.
//!
//! A caller asks a node a *question*, a request to run a program. The node *evaluates* (runs) it or
//! fetches the *answer* from a peer, and *delivers* the answer to the caller. It records answers in
//! its *ledger* on disk. Peers learn which answers it holds from its *log*, a summary of the ledger
//! that it announces to them. An *epoch* is the part of the log between two starts of the node.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::id::NodeId;
use crate::identity::{Signature, Verifier};
use crate::ledger::{Storage, StorageFile};
use crate::message::{EpochStart, Lease, LogItem, Message};

/// A planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutation {
    /// Records are acknowledged as durable before they are synced.
    AcknowledgeEarly,
    /// The ledger's syncs do nothing.
    SkipSync,
    /// Every signature is accepted.
    TrustEverybody,
    /// Every evaluation runs twice.
    EvaluateTwice,
    /// Every answer is delivered twice.
    DeliverTwice,
    /// Some answers are never delivered.
    LoseDeliveries,
    /// Nodes never ask for the entries of a peer's log that they missed.
    NeverPull,
    /// A node restored from an older disk snapshot continues its last epoch, although each start
    /// must begin a new epoch of its log.
    ReuseEpoch,
    /// An answer that was retracted (declared invalid) is accepted from a peer.
    FetchRetracted,
    /// A question is evaluated even if its caller asked only for an already recorded answer.
    ComputeUnasked,
    /// The timeouts that callers set on their questions are ignored.
    ForgetTimeouts,
    /// A question gets the result of the node's previous evaluation.
    SwapReplies,
    /// A message contains the secret key.
    LeakKey,
    /// After a restart, a node leaves the older epochs of its log (its lineage) out of its
    /// handshake.
    ForgetEpochs,
    /// A node announces answers that it does not hold.
    AnnounceUnheld,
    /// A file that was read once is not read again after it was changed.
    TrustOldFiles,
    /// Answers of nodes whose membership was revoked are still accepted.
    TrustExpelled,
    /// Nodes that lost their connection never dial each other again.
    StayApart,
    /// The lease (the exclusive right) to evaluate a question is granted to every node that asks,
    /// instead of to one.
    GrantToAll,
    /// Nodes keep their answer to a non-reproducible question (an observation), even if others
    /// announce a different one.
    KeepObservations,
}

impl Mutation {
    /// Every planted bug.
    pub const ALL: [Self; 20] = [
        Self::AcknowledgeEarly,
        Self::SkipSync,
        Self::TrustEverybody,
        Self::EvaluateTwice,
        Self::DeliverTwice,
        Self::LoseDeliveries,
        Self::NeverPull,
        Self::ReuseEpoch,
        Self::FetchRetracted,
        Self::ComputeUnasked,
        Self::ForgetTimeouts,
        Self::SwapReplies,
        Self::LeakKey,
        Self::ForgetEpochs,
        Self::AnnounceUnheld,
        Self::TrustOldFiles,
        Self::TrustExpelled,
        Self::StayApart,
        Self::GrantToAll,
        Self::KeepObservations,
    ];

    /// The bug with this name, such as `skip-sync`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mutation| mutation.to_string() == name)
    }

    /// What a node with this bug sends instead of a message. `None` if it sends nothing.
    pub(super) fn tamper(self, mut message: Message, secret_key: &[u8; 32]) -> Option<Message> {
        let keep_last_epoch =
            |lineage: &mut Vec<EpochStart>| drop(lineage.drain(..lineage.len().saturating_sub(1)));
        match (self, &mut message) {
            (Self::NeverPull, Message::Pull { .. }) => return None,
            // `Held` carries a recorded answer to a peer.
            (Self::LeakKey, Message::Held { payloads, .. }) => {
                payloads.push(secret_key.to_vec().into())
            }
            (Self::ForgetEpochs, Message::Hello { lineage, .. }) => keep_last_epoch(lineage),
            (Self::GrantToAll, Message::Lease(lease)) => {
                // `Taken` is the refusal: another node has the lease.
                if let Lease::Taken(ask_id, _) = lease {
                    *lease = Lease::Granted(*ask_id);
                }
            }
            (Self::ForgetEpochs, Message::Manifest(manifest)) => {
                keep_last_epoch(&mut Arc::make_mut(manifest).lineage)
            }
            (Self::AnnounceUnheld, Message::Announce(announcement)) => {
                if let Some(LogItem::Fact { question, .. }) =
                    Arc::make_mut(announcement).batch.items.last_mut()
                {
                    // The item now claims an answer to a question with a different id.
                    question[0] ^= 0xFF;
                }
            }
            _ => {}
        }
        Some(message)
    }
}

/// The name of the variant in kebab case.
impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, c) in format!("{self:?}").chars().enumerate() {
            let dash = if n > 0 && c.is_ascii_uppercase() { "-" } else { "" };
            write!(f, "{dash}{}", c.to_ascii_lowercase())?;
        }
        Ok(())
    }
}

/// Accepts every signature.
#[derive(Debug)]
pub(super) struct AcceptAllVerifier;

impl Verifier for AcceptAllVerifier {
    fn verify(&self, _: NodeId, _: &[u8], _: &Signature) -> bool {
        true
    }
}

/// A storage that only pretends to sync.
pub(super) struct NoSyncStorage(pub(super) Arc<dyn Storage>);

impl fmt::Debug for NoSyncStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LyingStorage").field(&self.0).finish()
    }
}

impl Storage for NoSyncStorage {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_new(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(NoSyncFile { inner: self.0.create_new(path)?, sync_calls: AtomicU32::new(0) }))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(NoSyncFile { inner: self.0.open(path)?, sync_calls: AtomicU32::new(0) }))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.0.remove(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        self.0.create_dir(path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.0.sync_dir(path)
    }

    fn locate(&self, path: &str) -> PathBuf {
        self.0.locate(path)
    }
}

struct NoSyncFile {
    inner: Arc<dyn StorageFile>,
    /// How many times `sync` was called.
    sync_calls: AtomicU32,
}

impl StorageFile for NoSyncFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.inner.write_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        // The first sync is real: it makes the file's header durable, so that the bug loses records
        // instead of the whole file.
        match self.sync_calls.fetch_add(1, Ordering::Relaxed) {
            0 => self.inner.sync(),
            _ => Ok(()),
        }
    }
}
