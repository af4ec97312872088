//! File names in the directory of a ledger, a node's append-only log.
//!
//! The log is split into *segment* files, each with an index file. Both are named after `first`,
//! the sequence number of the segment's first entry, padded so that names sort in log order.

/// The directory of the segments.
pub(super) const SEGMENTS_DIR: &str = "segments";

/// The directory of the index files.
pub(super) const INDEX_DIR: &str = "index";

/// The temporary name of a segment that is being compacted.
pub(super) const REWRITE_TEMP: &str = "compact.tmp";

/// Where recovery moves files from [`SEGMENTS_DIR`] that are not valid segments.
pub(super) const QUARANTINE_DIR: &str = "quarantine";

/// The path of a segment.
pub(super) fn segment_path(first: u64) -> String {
    format!("{SEGMENTS_DIR}/{first:020}.seg")
}

/// The path of a segment's index file.
pub(super) fn index_path(first: u64) -> String {
    format!("{INDEX_DIR}/{first:020}.idx")
}

/// The `first` of a file in [`SEGMENTS_DIR`]. `None` unless [`segment_path`] gives exactly this
/// name.
pub(super) fn parse_segment_name(name: &str) -> Option<u64> {
    let first = name.strip_suffix(".seg")?.parse().ok()?;
    (segment_path(first) == format!("{SEGMENTS_DIR}/{name}")).then_some(first)
}
