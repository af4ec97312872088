//! The entries of a ledger, the append-only log in which a node records *replies*: the results of
//! requests to run a program. Each entry has a sequence number, its position in the ledger, and is
//! stored as a kind byte and a body, whose first byte is a version.
//!
//! A [`Record`] says which node gave which reply to which request. An *epoch* lasts from one
//! opening of the ledger to the next. Its entries are the leaves of a Merkle tree, and the node
//! signs the tree's root and size (the *head*) to prove them to peers.
//!
//! Invariant: an entry has exactly one encoding, because its leaf is the hash of kind and body.
//! Existing kinds must therefore never change, but new ones may be added. An entry of an unknown
//! kind or version is preserved as [`Entry::Unknown`].

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::canonical;
use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::proof::{self, Evidence, Hash, SignedHead};
use crate::record::{Record, RecordError};

// The kind bytes. Kind 1 is `proof::OBSERVED`, defined there because peers need it to verify.
const EPOCH: u8 = 0;
const ADOPTED: u8 = 2;
const RETRACTED: u8 = 3;
const CHECKPOINT: u8 = 4;

/// The version byte of all bodies except that of `Entry::Observed`, which starts with the record's
/// own version byte.
const BODY_V1: u8 = 1;

/// The link from an epoch to the previous one, which makes changes to history detectable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The id of the previous epoch.
    pub epoch: EpochId,
    /// The sequence number of that epoch's first entry.
    pub start: u64,
    /// How many of its entries are still valid. Other nodes may have seen more of them, if the
    /// ledger was restored from a backup.
    pub length: u64,
    /// The Merkle root of these entries.
    pub root: Hash,
}

/// One entry of a ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// The ledger was opened for writing. This is always the first entry of an epoch.
    Epoch {
        /// The new epoch.
        epoch: EpochId,
        /// The sequence number of this entry.
        start: u64,
        /// The epoch before it.
        parent: Option<Parent>,
        /// The node that owns the ledger.
        node: NodeId,
        /// The time in microseconds since 1970.
        opened_at: u64,
    },
    /// The record of a reply that this node produced. The body is exactly [`Record::encode`].
    Observed(Record),
    /// A record fetched from another node, with the Merkle proof and signed head of its producer.
    Adopted(Evidence),
    /// Invalidates the earlier records with this `request` and `answer`, so that their reply is no
    /// longer served.
    Retracted {
        /// The request that was answered.
        request: ContentId,
        /// The digest of the reply's status and outputs.
        answer: Digest,
        /// The time in microseconds since 1970.
        at: u64,
    },
    /// The oldest entries are being deleted to free disk space.
    Checkpoint {
        /// The sequence number of the first entry that is kept.
        floor: u64,
        /// A signed head that covers the deleted entries. Only tests write one.
        head: Option<SignedHead>,
        /// The time in microseconds since 1970.
        at: u64,
    },
    /// An entry that a newer version of this program wrote, or a malformed one (see
    /// `decode_or_unknown`).
    Unknown {
        /// Its kind byte.
        kind: u8,
        /// Its body.
        body: Bytes,
    },
}

/// The bytes are not the canonical encoding of an entry of a known kind and version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a canonical entry")]
pub struct EntryError;

impl Entry {
    /// The kind byte.
    #[must_use]
    pub fn kind(&self) -> u8 {
        match self {
            Self::Epoch { .. } => EPOCH,
            Self::Observed(_) => proof::OBSERVED,
            Self::Adopted(_) => ADOPTED,
            Self::Retracted { .. } => RETRACTED,
            Self::Checkpoint { .. } => CHECKPOINT,
            Self::Unknown { kind, .. } => *kind,
        }
    }

    /// The body: a version byte, then the postcard encoding of the fields in their order.
    #[must_use]
    pub fn body(&self) -> Bytes {
        let bytes = match self {
            Self::Epoch { epoch, start, parent, node, opened_at } => {
                canonical::encode(BODY_V1, &(epoch, start, parent, node, opened_at))
            }
            Self::Observed(record) => record.encode(),
            Self::Adopted(evidence) => canonical::encode(BODY_V1, evidence),
            Self::Retracted { request, answer, at } => {
                canonical::encode(BODY_V1, &(request, answer, at))
            }
            Self::Checkpoint { floor, head, at } => canonical::encode(BODY_V1, &(floor, head, at)),
            Self::Unknown { body, .. } => return body.clone(),
        };
        bytes.into()
    }

    /// The leaf of this entry in the Merkle tree of its epoch.
    #[must_use]
    pub fn leaf(&self) -> Hash {
        proof::leaf_hash(self.kind(), &self.body())
    }

    /// Decodes a body. An unknown kind or version gives [`Entry::Unknown`].
    pub fn decode(kind: u8, body: &Bytes) -> Result<Self, EntryError> {
        let unknown = || Self::Unknown { kind, body: body.clone() };
        // `Record::decode` checks the version of an observed record.
        let is_other_version =
            kind != proof::OBSERVED && body.first().is_some_and(|v| *v != BODY_V1);
        let entry = match kind {
            _ if is_other_version => return Ok(unknown()),
            EPOCH => canonical::decode(body).map(|(epoch, start, parent, node, opened_at)| {
                Self::Epoch { epoch, start, parent, node, opened_at }
            }),
            proof::OBSERVED => match Record::decode(body) {
                Ok(record) => Some(Self::Observed(record)),
                Err(RecordError::Version(_)) => return Ok(unknown()),
                Err(_) => None,
            },
            ADOPTED => {
                let evidence: Evidence = canonical::decode(body).ok_or(EntryError)?;
                match Record::decode(&evidence.record) {
                    Ok(_) => Some(Self::Adopted(evidence)),
                    Err(RecordError::Version(_)) => return Ok(unknown()),
                    Err(_) => None,
                }
            }
            RETRACTED => canonical::decode(body).map(|(request, answer, at)| Self::Retracted {
                request,
                answer,
                at,
            }),
            CHECKPOINT => canonical::decode(body).map(|(floor, head, at)| Self::Checkpoint {
                floor,
                head,
                at,
            }),
            _ => return Ok(unknown()),
        };
        entry.ok_or(EntryError)
    }

    /// Like [`Self::decode`], but a malformed body gives [`Entry::Unknown`], too.
    pub(super) fn decode_or_unknown(kind: u8, body: &Bytes) -> Self {
        Self::decode(kind, body).unwrap_or_else(|_| Self::Unknown { kind, body: body.clone() })
    }

    /// The record in an `Observed` or `Adopted` entry. `None` for other kinds.
    #[must_use]
    pub fn record(&self) -> Option<Cow<'_, Record>> {
        match self {
            Self::Observed(record) => Some(Cow::Borrowed(record)),
            Self::Adopted(evidence) => Record::decode(&evidence.record).ok().map(Cow::Owned),
            _ => None,
        }
    }

    /// [`Self::record`] without a copy. A command's record has thousands of inputs.
    pub(crate) fn into_record(self) -> Option<Record> {
        match self {
            Self::Observed(record) => Some(record),
            other => other.record().map(Cow::into_owned),
        }
    }
}
