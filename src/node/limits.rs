//! Limits that several parts of a node share.
//!
//! A node has one event loop, which must never block, and a pool of threads for blocking work.

use std::time::Duration;

use crate::error::EvalError;

/// The capacity of the event loop's queue, including the slots that running tasks have reserved for
/// their results. Tests use a small one so that they can fill it.
pub(super) const EVENT_QUEUE_CAPACITY: usize = if cfg!(test) { 256 } else { 16 * 1024 };

/// Threads that read the disk, write large payloads, hash and verify. They mostly wait for the
/// disk, so the number does not depend on the number of cores.
pub(super) const BLOCKING_THREADS: usize = 16;

/// Up to this many bytes are hashed on the calling thread. That takes a few microseconds, less than
/// waking another thread.
pub(super) const MAX_INLINE_HASH_BYTES: u64 = 16 * 1024;

/// How long a graceful shutdown waits for evaluations that cannot be reproduced and may have cost
/// money, such as a call to a language model.
pub(super) const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The error of a caller while the loop's queue is full.
pub(super) fn queue_full_error() -> EvalError {
    EvalError::Busy { what: "the node's queue".to_owned(), bound: EVENT_QUEUE_CAPACITY as u64 }
}

/// How long an operation on a stream waits for the stream, or for news of it.
pub(super) const POLL_TIME: Duration = Duration::from_secs(1);
