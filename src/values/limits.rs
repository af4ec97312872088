//! Every limit of the value layer and the fabric, with its reason. What exceeds a limit is refused,
//! dropped or put off.
//!
//! A transport, an evaluator or a store has its own limits, in the file `limits.rs` of its folder.
//!
//! | word | meaning |
//! |---|---|
//! | log | says which questions a node has answers to; each such entry is a fact |
//! | holder | a node that has an answer |
//! | announcement | new entries of a log, sent to peers |
//! | segment, manifest | a part of a long log; the digests of all its parts |
//! | overlay | in a large fleet, nodes send news only to a few neighbours, which pass it on |
//! | owner | the node that decides who computes the answer to a question |
//! | lease | the owner's permission to compute; others follow: they wait for that node's answer |
//! | observation | an answer that differs each time it is computed |

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

/// Bytes of the arguments, environment and names of one request. Ids are hashed on the caller's
/// thread, and this keeps that under a millisecond.
pub const MAX_REQUEST_TEXT: usize = 256 * 1024;
/// Inputs of one request: the files of a large project. Their names take a few MB.
pub const MAX_INPUTS: usize = 64 * 1024;
/// Bytes of a path in a request or reply, as on Linux.
pub const MAX_PATH: usize = 4096;
/// Files of one reply. This keeps its record shorter than a frame.
pub const MAX_OUTPUT_FILES: usize = 4096;
/// How deep requests may nest, if the output of one is an input of another, or if a program makes
/// requests while it runs.
pub const MAX_GRAPH_DEPTH: usize = 32;
/// Bytes of one encoded record. It names payloads by digest and does not contain them.
pub const MAX_RECORD: usize = 1024 * 1024;
/// Hashes in the proof that a record is in a log. More would need a tree of over 2^64 leaves.
pub const MAX_PROOF: usize = 64;

/// Bytes of the payloads of one request or reply that a node holds in memory.
pub const MAX_PAYLOAD: u64 = 1024 * 1024 * 1024;
/// Payloads of a reply are sent with the answer if they have at most this many bytes together.
/// Larger ones are fetched in chunks.
pub const INLINE_REPLY: usize = 256 * 1024;
/// The most bytes of a payload that a holder is asked for with one message.
pub const CHUNK: u32 = 256 * 1024;
/// Chunks that one holder is asked for at the same time. Enough for the bandwidth-delay product of
/// a LAN.
pub const CHUNKS_IN_FLIGHT: usize = 8;
/// Hashes that prove one chunk: at most two on each level of the largest possible tree with leaves
/// of 16 KiB.
pub const MAX_SIBLINGS: usize = 100;
/// A holder that has sent nothing valid of its chunks for this long is replaced by others. If all
/// are silent, the chunks are asked for again.
pub const SOURCE_STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// At the end of a transfer: how often to check whether a holder that is done can take over chunks
/// from a slower one.
pub const STEAL_INTERVAL: Duration = Duration::from_millis(20);

/// Questions that callers of one node may wait for at the same time. For further ones they get the
/// error `Busy`.
pub const MAX_FLIGHTS: usize = 16 * 1024;
/// Callers that may wait on one node, including those that wait for the same question.
pub const MAX_WAITERS: usize = 64 * 1024;
/// Questions of one peer that are handled at the same time. Further ones are answered with `Busy`.
pub const MAX_ASKS_PER_PEER: usize = 1024;
/// Holders that are asked for one question: the best one, and another one if that takes long. So a
/// look-up never waits for many timeouts in a row.
pub const MAX_HOLDERS_ASKED: usize = 2;
/// Peers that are asked if no holder is known, but the caller accepts only a recorded answer.
pub const MAX_ASKED_CACHED_ONLY: usize = 8;
/// Items in one announcement. An item is a fact, or stands for entries without facts.
pub const BATCH_FACTS: usize = 1000;
/// The shortest time between two announcements of one node, unless they are full. The first fact
/// after a pause is announced at once; later ones are collected.
pub const BATCH_DELAY: Duration = Duration::from_millis(10);
/// Holders of one answer that a node remembers. A node also allows only about this many others to
/// announce an answer that they got from it. Otherwise every node would announce each popular
/// answer.
pub const MAX_HOLDERS: usize = 8;
/// Entries in one segment of a log. A segment takes about 50 KB when sent, and is merged into the
/// index of holders in under three milliseconds.
pub const SEGMENT: u64 = 16 * 1024;
/// Bytes of one segment. In a full segment, a fact takes at most `KEY_BITS + 2` bits on average.
pub const MAX_SEGMENT_BYTES: usize = 128 * 1024;
/// Segments that a manifest names. This is enough for logs of 2^28 entries, and takes 600 KB when
/// sent.
pub const MAX_SEGMENTS: usize = 16 * 1024;
/// Segments of one log that are fetched at the same time: enough to hide a round trip, but few
/// enough to leave the peer's disk to others.
pub const SEGMENTS_IN_FLIGHT: usize = 4;
/// Logs that the index of holders knows. Each takes about 300 bytes.
pub const MAX_LOGS: usize = 64 * 1024;
/// The default memory of the index of holders: enough for about 2 * 10^8 facts.
pub const INDEX_BYTES: u64 = 1024 * 1024 * 1024;
/// Facts that were removed from the index are deleted page by page. One page is cleaned per this
/// many insertions, so that it is done long before the reserved memory (a sixteenth) is full.
pub const INSERTS_PER_SWEPT_PAGE: u32 = 8;
/// Pages that are cleaned with each heartbeat. This takes about a millisecond.
pub const SWEEP_PAGES: usize = 512;
/// Announcements of this node that it keeps for peers that missed them. A peer that is further
/// behind gets a manifest.
pub const RECENT_BATCHES: usize = 64;
/// Announcements that are sent in answer to one pull (a request for missing log entries).
pub const PULL_WINDOW: usize = 8;
/// Announcements and manifests of one peer that are verified at the same time. Further ones are
/// dropped, and requested again later.
pub const MAX_VERIFICATIONS_PER_PEER: usize = 32;
/// Logs that are fetched by manifest at the same time. The others follow with later heartbeats.
pub const MAX_LOG_FETCHES: usize = 16;
/// Logs for which missing entries are requested between two heartbeats.
pub const MAX_PULLS: usize = 1024;
/// Peers to which a node stays connected. If it gets more, it disconnects some.
pub const MAX_PEERS: usize = 448;
/// With more peers than this, a node sends news over an overlay instead of to every peer.
pub const MESH_PEERS: usize = 256;
/// Neighbours that a node chooses in the overlay. On average as many others choose this node, so it
/// has about eight neighbours.
pub const LINKS_CHOSEN: usize = 4;
/// Announcements of other nodes that are kept for neighbours in the overlay: about 24 MB if all are
/// full.
pub const RELAYED_BATCHES: usize = 1024;
/// Manifests of other nodes that are kept for neighbours.
pub const RELAYED_MANIFESTS: usize = 1024;
/// Segments of other nodes' logs that are kept for neighbours: about 26 MB.
pub const RELAYED_SEGMENTS: usize = 512;
/// The newest segments of a log, up to this many, are fetched even if this node knows their facts
/// already, so that neighbours can get them from it.
pub const RELAYED_PER_LOG: usize = 16;
/// How often each neighbour is asked for missing entries of a log, one neighbour with each
/// heartbeat. After that the node waits for news of the log.
pub const PULL_ROUNDS: usize = 4;
/// Over a lazy link of the overlay, a neighbour only says which entries exist. This is the minimum
/// number of round trips that a node waits for them from other neighbours before it asks for them.
pub const MIN_GRAFT_ROUND_TRIPS: u32 = 3;
/// The maximum number of these round trips. If entries always arrive later than that, the lazy link
/// is a shorter way to their author, and is used instead.
pub const MAX_GRAFT_ROUND_TRIPS: u32 = 8;
/// A manifest with more segments than this is not sent to neighbours unasked. They are only told
/// that it exists. One with this many takes 2 KB.
pub const PUSHED_SEGMENTS: usize = 64;
/// A peer that missed this many of its heartbeats is suspect: others are asked first.
pub const SUSPECT_AFTER_BEATS: u32 = 3;
/// A peer that was silent for this long, and for [`DEAD_AFTER_BEATS`] of its heartbeats, counts as dead
/// and is not asked until it sends something.
pub const DEAD_AFTER: Duration = Duration::from_secs(10);
/// See [`DEAD_AFTER`].
pub const DEAD_AFTER_BEATS: u32 = 5;
/// A connection is closed if the peer has not said hello after this time.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Peers whose scores are kept. Beyond that, those with the lowest ids are dropped first.
pub const MAX_SCORES: usize = 16 * 1024;
/// How long a peer is not asked after too few of its answers were valid. Then it gets one more
/// chance.
pub const PROBATION: Duration = Duration::from_secs(10);
/// Questions for which this node remembers how many holders it has allowed to announce the answer.
/// The oldest are forgotten first.
pub const MAX_ANNOUNCE_COUNTERS: usize = 64 * 1024;
/// Rows in one message. A row says how long the log of a node is, and takes about 50 bytes.
pub const MAX_ROWS: usize = 1024;
/// Grants that a node keeps: what members say about the roles of others. All of them fit into one
/// frame.
pub const MAX_GRANTS: usize = 10 * 1024;
/// Epochs of one log that a message may name: the newest ones. A log gets a new epoch whenever its
/// node starts. Peers refuse a message with more.
pub const MAX_LINEAGE: usize = 1024;
/// Addresses at which one node may say that it listens: a few network interfaces, with IPv4 and
/// IPv6.
pub const MAX_LISTEN_ADDRS: usize = 16;
/// Peers in one list of addresses: as many as a node has without an overlay.
pub const MAX_LISTED_PEERS: usize = 256;
/// Disconnected nodes whose addresses are remembered. The one that disconnected first is forgotten
/// first.
pub const MAX_FORMER_PEERS: usize = 1024;
/// Disconnected nodes that a node searches at the same time, because it wants to ask them.
pub const MAX_ADDRESS_SEARCHES: usize = 256;
/// Peers that are asked at once for the address of a node. The next attempt asks other peers.
pub const SEARCH_FANOUT: usize = 3;
/// How long to wait before a node is searched again. The time doubles with every attempt.
pub const MIN_SEARCH_BACKOFF: Duration = Duration::from_secs(1);
/// The longest such wait.
pub const MAX_SEARCH_BACKOFF: Duration = Duration::from_secs(64);
/// Retractions in one message. A node remembers so many for peers that were away.
pub const MAX_RETRACTED: usize = 1024;
/// Device classes that one node may offer. No machine has more devices.
pub const MAX_DEVICE_CLASSES: usize = 64;
/// GPU programs that one node evaluates for others at the same time. Further ones are refused as
/// busy, and another node is asked.
pub const MAX_PLACED: usize = 16;
/// Bytes of a program and its inputs that can be sent to another node for evaluation. They must fit
/// into a frame.
pub const MAX_WORK_BYTES: usize = 1024 * 1024;
/// How long a lease lasts if the node does not renew it. After an evaluation, the owner also
/// remembers for so long who has the answer. By then every node has heard that.
pub const LEASE_TTL: Duration = Duration::from_secs(10);
/// Leases that an owner remembers at one time. Each takes about 100 bytes.
pub const MAX_LEASES: usize = 64 * 1024;
/// If the owner of a question has not answered after this time, the next owner is asked. A silent
/// node is suspect by then anyway.
pub const OWNER_TIMEOUT: Duration = Duration::from_secs(3);
/// Owners that are asked one after the other. If none answers, the answer is computed here.
pub const MAX_OWNERS_ASKED: usize = 2;
/// Nodes that are followed for one answer, one after the other. If all fail, it is computed here.
pub const MAX_FOLLOWED: usize = 3;
/// Peers that may follow one node at the same time.
pub const MAX_FOLLOWERS: usize = 32 * 1024;
/// The time between two look-ups of a new answer that a peer waits for. It is sent only when it is
/// on disk, which takes about this time.
pub const DURABILITY_POLL_INTERVAL: Duration = Duration::from_millis(3);
/// How long these look-ups are repeated after the answer was recorded.
pub const DURABILITY_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time for which a node is followed. Then the answer is also computed here.
pub const FOLLOW_TIMEOUT: Duration = Duration::from_mins(30);
/// A program that takes less than so many round trips is run without a lease.
pub const ROUND_TRIPS_WORTH_A_LEASE: u32 = 4;
/// Observations of other members that a node wants to fetch, because they differ from its own.
pub const MAX_OBSERVATION_FETCHES: usize = 4096;
/// How often a member is asked for such an observation.
pub const OBSERVATION_FETCH_ATTEMPTS: u32 = 8;
/// Announced facts that a node remembers, to compare them with observations that it makes later.
pub const MAX_RECENT_FACTS: usize = 16 * 1024;
/// Programs for which a node remembers how long they take.
pub const MAX_TIMED_PROGRAMS: usize = 4096;
/// How long a node waits before it asks a peer about a program that the peer evaluates for it: long
/// enough for the program to arrive.
pub const PLACEMENT_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The time between two heartbeats. With each, missing log entries are requested again, and peers
/// are told how long this node's log is.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
/// Peers that get a heartbeat at the same time. If there are more, they take turns, so that
/// heartbeats cost a node about the same in a fleet of any size.
pub const PEERS_PER_BEAT: usize = 32;
/// If more than twice this many heartbeats are due, they are sent in portions of this size, spread
/// over the time until the next heartbeats are due.
pub const HEARTBEATS_AT_ONCE: usize = 8;
/// The most heartbeat intervals between two heartbeats to the same peer, so that silent nodes are
/// noticed in a fleet of any size.
pub const MAX_HEARTBEAT_PERIOD: u8 = 8;
/// How often a peer's round trip is measured once it is known. A heartbeat that measures it is
/// answered with a pong. More of them would be half of all messages of an idle fleet.
pub const RTT_PROBE_INTERVAL: Duration = Duration::from_secs(8);
/// The number of measurements after which a peer's round trip counts as known. Until then every
/// heartbeat measures it.
pub const INITIAL_RTT_PROBES: u32 = 8;
/// The assumed round trip of a peer before the first measurement.
pub const INITIAL_RTT: Duration = Duration::from_millis(50);
/// If a holder has not answered after one round trip and this time, the answer is also computed
/// here. A look-up may delay that by two milliseconds more than a round trip; the rest is left for
/// the timer and for starting threads.
pub const ASK_GRACE: Duration = Duration::from_micros(1500);
/// A holder that has not answered a question after this time is not waited for any more.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that waits for more answers than this at the same time waits longer for each of them
/// before it computes the answer itself.
pub const ASK_BACKLOG_THRESHOLD: usize = 8;
/// A peer that answers other questions meanwhile is busy. It gets more time, but at most this.
pub const BUSY_PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// A transfer is slow if fewer than [`SLOW_TRANSFER_BYTES`] arrive in this time. Then all holders are asked,
/// and the answer may also be computed here. Long enough to ask once more for what was lost.
pub const SLOW_TRANSFER_WINDOW: Duration = Duration::from_secs(4);
/// See [`SLOW_TRANSFER_WINDOW`]. Every LAN is faster, also with dozens of transfers side by side.
pub const SLOW_TRANSFER_BYTES: u64 = 1024 * 1024;
/// A transfer that has received nothing valid for this long fails.
pub const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of peers with which a node looks for no more. `most` is the number that it can keep.
/// If both were equal, full nodes would take peers from each other for ever.
#[must_use]
pub const fn enough_peers(most: usize) -> usize {
    most - most / 4
}

/// Deserializes a list of at most `MAX` items. Refuses a longer one before its items are read. This
/// is for items that take much more memory than space in a message.
pub(crate) fn at_most<'de, const MAX: usize, T, D>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    struct Items<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Items<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {MAX} items")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let len = list.size_hint().unwrap_or(0);
            if len > MAX {
                return Err(A::Error::invalid_length(len, &self));
            }
            let mut items = Vec::with_capacity(len);
            while let Some(item) = list.next_element()? {
                if items.len() == MAX {
                    return Err(A::Error::invalid_length(MAX + 1, &self));
                }
                items.push(item);
            }
            Ok(items)
        }
    }

    deserializer.deserialize_seq(Items::<T, MAX>(PhantomData))
}
