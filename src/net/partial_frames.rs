//! Limits the memory held by partly received frames (length-prefixed messages). Without a limit, a
//! peer could open many connections and send all but the last byte of a large frame on each.
//!
//! Node identities cost nothing to create, so bytes are counted by source IP address. Each host may
//! use half of what the other hosts leave of [`MAX_PARTIAL_FRAME_BYTES`]. Invariant: one host
//! cannot use up the budget of all others.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use super::handshakes::host_prefix;
use super::limits::{MAX_PARTIAL_FRAME_BYTES, PARTIAL_FRAME_THRESHOLD};

/// The buffered bytes of partial frames for each host, shared by all connections.
pub(super) type PartialFrameUsage = Arc<Mutex<BTreeMap<IpAddr, usize>>>;

/// One stream's share of [`PartialFrameUsage`]. It is released on drop.
#[derive(Debug)]
pub(super) struct PartialFrame {
    usage: PartialFrameUsage,
    from: IpAddr,
    /// The bytes that are currently charged for this stream.
    counted: usize,
}

impl PartialFrame {
    pub(super) fn new(usage: PartialFrameUsage, from: IpAddr) -> Self {
        Self { usage, from: host_prefix(from), counted: 0 }
    }

    /// Records that `bytes` of the current frame are buffered. Returns `false` if this growth takes
    /// the host over its budget; the caller must then end the stream.
    pub(super) fn set_len(&mut self, bytes: usize) -> bool {
        // Most frames are small. They are not counted, which avoids the lock.
        let bytes = if bytes < PARTIAL_FRAME_THRESHOLD { 0 } else { bytes };
        let before = std::mem::replace(&mut self.counted, bytes);
        if bytes == before {
            return true;
        }
        let mut usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let host_total = usage.remove(&self.from).unwrap_or(0) - before + bytes;
        let other_hosts_total: usize = usage.values().sum();
        if host_total > 0 {
            usage.insert(self.from, host_total);
        }
        bytes < before
            || host_total <= MAX_PARTIAL_FRAME_BYTES.saturating_sub(other_hosts_total) / 2
    }
}

impl Drop for PartialFrame {
    fn drop(&mut self) {
        self.set_len(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::limits::MAX_FRAME;

    #[test]
    fn an_address_that_leaves_frames_unfinished_shuts_out_only_itself() {
        let usage = PartialFrameUsage::default();
        let frame = |from: &str| {
            let mut frame = PartialFrame::new(Arc::clone(&usage), from.parse().unwrap());
            frame.set_len(MAX_FRAME).then_some(frame)
        };
        let mut held = Vec::new();
        for from in ["10.0.0.1", "2001:db8::1", "10.0.0.2"] {
            let before = held.len();
            held.extend(std::iter::from_fn(|| frame(from)));
            assert!(held.len() > before + 2, "{from}");
        }
        assert!(held.len() * MAX_FRAME < MAX_PARTIAL_FRAME_BYTES);
        assert!(frame("2001:db8::2").is_none(), "the same machine");
        assert!(frame("10.0.0.3").is_some());
        held.clear();
        assert!(usage.lock().unwrap().is_empty());
    }
}
