//! Limits for placement: running a GPU program on a peer because this node has no suitable device.
//!
//! Each node advertises the classes of its GPUs; devices of one class compute identical results. A
//! node without the required class sends the program and its inputs, the "work", to a peer that has
//! it.

use std::time::Duration;

/// Device classes that one node may advertise. No machine has more devices.
pub const MAX_DEVICE_CLASSES: usize = 64;

/// GPU programs that one node runs for peers concurrently. Further ones are refused as busy, and
/// the sender tries another node.
pub const MAX_PLACED: usize = 16;

/// Total bytes of a program and its inputs that can be sent to a peer. They must fit into one
/// message.
pub const MAX_WORK_BYTES: usize = 1024 * 1024;

/// How often the sender asks the peer whether it is still running the program, in case a message
/// was lost. Long enough for the work to arrive first.
pub const PLACEMENT_POLL_INTERVAL: Duration = Duration::from_secs(3);
