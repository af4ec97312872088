//! WASI's `poll_oneoff` on a virtual clock. It never blocks.
//!
//! All files are in memory, so descriptors are always ready. A program that waits only for clocks,
//! which is how it sleeps, has its virtual time advanced to the earliest timeout at once.

use super::super::host_call::{Errno, GuestMemory, HostError, HostResult};
use super::super::limits::MAX_SUBSCRIPTIONS;
use super::Wasi;
use super::abi::{eventtype, subclockflags};
use super::clock::{MAX_CLOCK_ID, REALTIME, START_TIME};
use super::fds::FdKind;

/// The size of WASI's `subscription` struct.
const SUBSCRIPTION_BYTES: u32 = 48;
/// The size of WASI's `event` struct.
const EVENT_BYTES: u32 = 32;

/// An event for which a poll waits.
struct Subscription {
    /// A number of the program's choice, which the event repeats.
    userdata: u64,
    event_type: u8,
    wait: Wait,
}

/// What a subscription waits for.
enum Wait {
    /// For a clock, until this many nanoseconds after the start of the program.
    Until(u64),
    /// For a file descriptor. It is ready, and has this many bytes to read.
    Ready(u64),
    /// For nothing, since the subscription is invalid. The event has this error.
    Invalid(Errno),
}

impl Wasi {
    /// Reads `count` subscriptions, writes an event for each one that is ready, and writes the
    /// number of events to `result_ptr`.
    pub(super) fn poll_oneoff(
        &mut self,
        memory: &mut GuestMemory<'_>,
        subscriptions_ptr: u32,
        events_ptr: u32,
        count: u32,
        result_ptr: u32,
    ) -> HostResult {
        if count == 0 || count > MAX_SUBSCRIPTIONS {
            return Err(Errno::Inval.into());
        }
        // The addresses of both tables are checked before time advances.
        memory.check_range(subscriptions_ptr, count * SUBSCRIPTION_BYTES)?;
        memory.check_range(events_ptr, count * EVENT_BYTES)?;
        let subscriptions = (0..count)
            .map(|i| self.read_subscription(memory, subscriptions_ptr + i * SUBSCRIPTION_BYTES));
        let subscriptions: Vec<Subscription> = subscriptions.collect::<Result<_, _>>()?;
        let ready_time = |subscription: &Subscription| match subscription.wait {
            Wait::Until(time) => time,
            Wait::Ready(_) | Wait::Invalid(_) => 0,
        };
        let first_ready = subscriptions.iter().map(ready_time).min().unwrap_or(0);
        self.elapsed_nanos = self.elapsed_nanos.max(first_ready);
        let mut event_count = 0;
        for subscription in subscriptions {
            let (errno, readable_bytes) = match subscription.wait {
                Wait::Until(time) if time > self.elapsed_nanos => continue,
                Wait::Until(_) => (0, 0),
                Wait::Ready(bytes) => (0, bytes),
                Wait::Invalid(errno) => (errno as u16, 0),
            };
            let mut event = [0; EVENT_BYTES as usize];
            event[0..8].copy_from_slice(&subscription.userdata.to_le_bytes());
            event[8..10].copy_from_slice(&errno.to_le_bytes());
            event[10] = subscription.event_type;
            event[16..24].copy_from_slice(&readable_bytes.to_le_bytes());
            memory.write(events_ptr + event_count * EVENT_BYTES, &event)?;
            event_count += 1;
        }
        memory.write_u32(result_ptr, event_count)
    }

    /// Decodes a `subscription`. Its fields by offset: 0 user data, 8 event type, 16 clock id or
    /// descriptor, and for a clock 24 timeout and 40 flags.
    fn read_subscription(
        &mut self,
        memory: &GuestMemory<'_>,
        ptr: u32,
    ) -> Result<Subscription, HostError> {
        let event_type = memory.read_u8(ptr + 8)?;
        let wait = match event_type {
            eventtype::CLOCK => {
                let (clock, timeout) = (memory.read_u32(ptr + 16)?, memory.read_u64(ptr + 24)?);
                let absolute = memory.read_u16(ptr + 40)? & subclockflags::ABSTIME != 0;
                match (clock, absolute) {
                    (clock, _) if clock > MAX_CLOCK_ID => Wait::Invalid(Errno::Inval),
                    // The real-time clock starts at `START_TIME`, a fixed date. The others start at
                    // zero.
                    (REALTIME, true) => Wait::Until(timeout.saturating_sub(START_TIME)),
                    (_, true) => Wait::Until(timeout),
                    (_, false) => Wait::Until(self.elapsed_nanos.saturating_add(timeout)),
                }
            }
            eventtype::FD_READ | eventtype::FD_WRITE => match self.fd(memory.read_u32(ptr + 16)?) {
                Err(errno) => Wait::Invalid(errno),
                Ok(fd) => match fd.kind {
                    FdKind::Stdin => {
                        Wait::Ready((self.stdin()?.len() - self.stdin_position) as u64)
                    }
                    FdKind::File { id, position } => {
                        Wait::Ready(self.fs.len(id).saturating_sub(position))
                    }
                    _ => Wait::Ready(0),
                },
            },
            _ => return Err(Errno::Inval.into()),
        };
        Ok(Subscription { userdata: memory.read_u64(ptr)?, event_type, wait })
    }
}
