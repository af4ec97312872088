//! Size limits of requests, replies and records.
//!
//! A request is a program with its inputs, and a reply is its exit status and output. Their byte
//! strings (program, files, standard streams) are payloads. A record is the signed description of a
//! reply that a node stores and sends to peers. Peers exchange messages in frames of limited size.

/// Total bytes of the arguments, environment and entry point of one request. A request is hashed on
/// the caller's thread, and this keeps hashing under a millisecond.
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

/// Hashes in the Merkle inclusion proof of a record. More would need a tree of over 2^64 leaves.
pub const MAX_PROOF: usize = 64;

/// Bytes of the payloads of one request or reply that a node holds in memory.
pub const MAX_PAYLOAD: u64 = 1024 * 1024 * 1024;
