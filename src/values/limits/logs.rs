//! Limits for replicating logs, by which nodes learn who has which answer.
//!
//! Each node publishes an append-only log. An entry that says "I have an answer to this question"
//! is a fact. New entries are pushed to peers in signed batches, called announcements. A peer that
//! missed some sends a pull: a request for the log from a position on. Pulls are retried with each
//! heartbeat (once a second).
//!
//! A peer that is far behind gets a manifest instead of announcements. The log is cut into segments
//! with a fixed number of entries, and the manifest lists their digests. The peer then fetches the
//! compressed segments that it lacks.

use std::time::Duration;

/// Items in one announcement. An item is one fact, or a count of consecutive entries that are not
/// facts.
pub const BATCH_FACTS: usize = 1000;

/// The shortest time between two announcements of one node, unless they are full. The first fact
/// after a pause is announced at once; later ones are collected.
pub const BATCH_DELAY: Duration = Duration::from_millis(10);

/// How many of its own announcements a node keeps to serve pulls. A peer that is further behind
/// gets a manifest.
pub const RECENT_BATCHES: usize = 64;

/// Announcements that are sent in response to one pull.
pub const PULL_WINDOW: usize = 8;

/// Logs that are pulled between two heartbeats.
pub const MAX_PULLS: usize = 1024;

/// Announcements and manifests of one peer that are verified at the same time. Further ones are
/// dropped, and requested again later.
pub const MAX_VERIFICATIONS_PER_PEER: usize = 32;

/// Entries in one segment. A segment takes about 50 KB on the wire, and the receiver indexes it in
/// under three milliseconds.
pub const SEGMENT: u64 = 16 * 1024;

/// Bytes of one encoded segment. This is ample: in a full segment a fact takes under 5 bytes on
/// average.
pub const MAX_SEGMENT_BYTES: usize = 128 * 1024;

/// Segments that a manifest names. This is enough for logs of 2^28 entries, and takes 600 KB when
/// sent.
pub const MAX_SEGMENTS: usize = 16 * 1024;

/// Segments of one log that are fetched at the same time: enough to hide a round trip, but few
/// enough to leave the peer's disk to others.
pub const SEGMENTS_IN_FLIGHT: usize = 4;

/// Logs whose segments are fetched concurrently. Further logs wait for a later heartbeat.
pub const MAX_LOG_FETCHES: usize = 16;

/// Epochs of one log that a message may list. An epoch is the part of a log between two restarts of
/// its node, and the list is the log's lineage. Only the newest epochs are sent; a longer list is
/// rejected.
pub const MAX_LINEAGE: usize = 1024;
