//! The control calls about the bucket, and their responses. They are the same in every build.

use serde::{Deserialize, Serialize};

use crate::id::{ContentId, NodeId};
use crate::request::{Accept, Label};

/// The variable with a bucket key. No command gets it.
pub(crate) const BUCKET_KEY_VAR: &str = "EVALMESH_BUCKET_KEY";
/// Set in its place by [`withhold_key`].
#[cfg(any(feature = "bucket", feature = "cli"))]
pub(crate) const KEY_WITHHELD_VAR: &str = "EVALMESH_KEY_WITHHELD";
/// The entry point of the requests of `memo/entry`. The bucket has these in their command's index.
#[cfg(feature = "bucket")]
pub(crate) const MEMO_ENTRY_POINT: &str = "evalmesh run";

/// For a command that may begin before the node. It must not start one, which would take a trusted
/// job for one that only reads.
#[cfg(feature = "cli")]
pub(crate) fn withhold_key(command: &mut std::process::Command) {
    // Any change makes the standard library rebuild the environment, with one value for each name.
    let Some(key) = std::env::var_os(BUCKET_KEY_VAR) else { return };
    if !key.is_empty() {
        command.env(KEY_WITHHELD_VAR, "1");
    }
    command.env_remove(BUCKET_KEY_VAR);
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BucketCall {
    /// Reads new grants and retractions, unless that has just been done.
    CatchUp,
    /// Reads the indexes of a command, so that lookups find the entries that they list. Without an
    /// `Accept`, the node's own holds.
    LoadIndex(ContentId, Option<Accept>),
    /// Fetches those of these answers that the node lacks, from this index.
    Fetch(ContentId, Vec<ContentId>),
    Offer(Offer),
    Setup,
    Status,
    /// Tries the bucket even if it has failed lately, and gives the status.
    Check,
    /// The same, and uploads all that is waiting.
    Flush,
    MakeKey(Label),
}

/// Entries of a command to upload. Those that the node does not hold are skipped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub(crate) index: ContentId,
    /// What every lookup needs. These are stored in the index itself.
    pub(crate) hints: Vec<ContentId>,
    pub(crate) entries: Vec<ContentId>,
    /// Those entries that are also looked up by their id alone.
    pub(crate) by_id: Vec<ContentId>,
    /// Whether a run has just made them. Otherwise the bucket may well have them.
    pub(crate) is_new: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BucketResponse {
    NoBucket,
    Done,
    Loaded {
        has_entries: bool,
    },
    Setup(Box<BucketSetup>),
    Status(Box<BucketStatus>),
    Key(Box<NewKey>),
    NotAdministrator,
    /// In place of the status: this node has no bucket, but its fleet uses one.
    OnlyOthers(Box<BucketProblem>),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NewKey {
    pub(crate) text: String,
    pub(crate) node: NodeId,
    pub(crate) founder: NodeId,
}

/// What a node was started with.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BucketSetup {
    pub(crate) address: String,
    pub(crate) endpoint: Option<String>,
    pub(crate) founder: NodeId,
    /// The id of its bucket key.
    pub(crate) key: Option<NodeId>,
}

/// The counts are of ledger records and requests since the node's start.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BucketStatus {
    pub(crate) address: String,
    /// Whether this node uploads, as only members do.
    pub(crate) writes: bool,
    pub(crate) requests: u64,
    pub(crate) fetched: u64,
    /// Damaged, or not signed by a member.
    pub(crate) rejected: u64,
    pub(crate) uploaded: u64,
    /// Too large, too many, or given up after errors.
    pub(crate) left_out: u64,
    /// Whether the bucket has all of this node's grants and retractions, as far as is known.
    pub(crate) has_statements: bool,
    pub(crate) problem: Option<BucketProblem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BucketProblem {
    pub(crate) what: String,
    pub(crate) remedy: String,
}
