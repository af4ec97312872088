//! The methods of release da30a29 that were only renamed, under their former names and hidden from
//! the documentation. Renamed types and constants are aliases at the end of their modules.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;

use crate::bao::TreeHasher;
use crate::cassette::{Cassette, CassetteWriter, Durability, FoundReply, RecorderHandle};
use crate::fabric::{HolderIndex, Merge};
use crate::id::{ContentId, EpochId, NodeId};
use crate::identity::{MemoVerifier, Signature, Signer};
use crate::ledger::{
    Blob, EncodedEntry, FileStorage, Freed, Inspector, Ledger, LedgerError, LedgerReader,
    LedgerTotals, OpenError, PayloadReader, PayloadWriter, ReadError, StoredEntry, Table,
};
use crate::message::{Announcement, EpochStart, Manifest, Message, SegmentName};
use crate::payload::BlobRef;
use crate::proof::{Hash, SignedHead};

/// Defines methods, each of which calls the one that is named after `=`.
macro_rules! renamed {
    ($owner:ty { $(
        fn $former:ident($($parameter:ident: $type:ty),*) $(-> $result:ty)? = $current:ident;
    )* }) => {
        impl $owner {$(
            #[doc(hidden)]
            pub fn $former($($parameter: $type),*) $(-> $result)? {
                Self::$current($($parameter),*)
            }
        )*}
    };
}

renamed!(TreeHasher {
    fn waiting(self: &Self) -> usize = pending_parents_len;
});
renamed!(Manifest {
    fn is_whole(self: &Self) -> bool = is_consistent;
    fn names(self: &Self) -> impl Iterator<Item = SegmentName> = segment_names;
});
renamed!(Message {
    fn bulk_wanted(self: &Self) -> usize = expected_bulk_bytes;
});
renamed!(SignedHead {
    fn over(signer: &dyn Signer, epoch: EpochId, length: u64, root: Hash) -> Self = sign_root;
});

renamed!(Blob {
    fn in_memory(self: &Self) -> u64 = bytes_in_memory;
    fn name(self: &Self) -> BlobRef = blob_ref;
});
renamed!(FileStorage {
    fn beside(directory: impl Into<PathBuf>) -> Result<Self, OpenError> = open_unlocked;
});
renamed!(Inspector<'_> {
    fn floor(self: &Self) -> u64 = log_start;
});
renamed!(Ledger {
    fn append_draft(self: &mut Self, entry: &EncodedEntry, payloads: &[Blob], announce: bool)
        -> Result<u64, LedgerError> = append_encoded;
    fn write_out(self: &mut Self) -> Result<u64, LedgerError> = flush;
});
renamed!(LedgerReader {
    fn floor(self: &Self) -> u64 = log_start;
    fn intake(self: &Self) -> PayloadWriter = payload_writer;
    fn opened(self: &Self) -> u64 = length_at_open;
    fn shard(self: &Self, table: Table, shard: u8, visit: &mut dyn FnMut(u64, u64))
        -> Result<(), ReadError> = visit_shard;
    fn sums(self: &Self) -> LedgerTotals = totals;
});
renamed!(PayloadReader {
    fn name(self: &Self) -> BlobRef = blob_ref;
});
renamed!(StoredEntry {
    fn inline(self: &Self) -> impl Iterator<Item = BlobRef> + '_ = inline_refs;
    fn source(self: &Self) -> (u8, Bytes) = kind_and_body;
});

renamed!(Cassette {
    fn at_hand(self: &Self, id: ContentId) -> Option<FoundReply> = lookup_cached;
});
renamed!(CassetteWriter {
    fn make_room(self: &mut Self, budget: u64, now: u64) -> Result<Freed, LedgerError> = evict;
    fn write_out(self: &mut Self) -> Result<u64, LedgerError> = flush;
});
renamed!(RecorderHandle {
    fn intake(self: &Self) -> PayloadWriter = payload_writer;
});

renamed!(HolderIndex {
    fn catch_up(self: &mut Self, node: NodeId, manifest: &Manifest) = finish_manifest;
    fn describe(self: &mut Self, node: NodeId, lineage: Vec<EpochStart>) -> bool = set_lineage;
    fn foresee(self: &Self, announcement: &Announcement) -> Merge = predict_merge;
    fn forget(self: &mut Self, node: NodeId, key: u64) = remove_fact;
    fn known(self: &Self, node: NodeId) -> u64 = known_length;
    fn lacks(self: &Self, node: NodeId, manifest: &Manifest) -> Vec<SegmentName> = missing_segments;
    fn newest(self: &Self, node: NodeId) -> Option<(EpochStart, u64)> = epoch_and_length;
    fn set_distance(self: &mut Self, node: NodeId, round_trip: Duration) = set_round_trip;
    fn tidy(self: &mut Self, pages: usize) = sweep;
});

#[cfg(feature = "net")]
renamed!(crate::net::Net {
    fn learn(self: &Self, node: NodeId, address: std::net::SocketAddr) = add_address;
});
#[cfg(feature = "sim")]
renamed!(crate::sim::Episode {
    fn is_played(self: &Self) -> bool = was_injected;
});

impl<V> MemoVerifier<V> {
    #[doc(hidden)]
    pub fn vouch(&self, node: NodeId, message: &[u8], signature: &Signature) {
        self.assume_valid(node, message, signature);
    }
}

impl Durability {
    #[doc(hidden)]
    #[expect(non_upper_case_globals, reason = "stands for a variant")]
    pub const Memory: Self = Self::Written;
}
