//! What a running evaluation shares with those who watch it: its output so far, and its input if
//! that is still arriving.
//!
//! Invariant: writing never waits for a reader.

#![cfg_attr(
    not(all(feature = "node", feature = "wasm")),
    allow(dead_code, reason = "it connects nodes with evaluators")
)]

use std::convert::Infallible;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_channel::oneshot;

use crate::error::{EvalError, Refusal, RequestError};
use crate::simulated::{self, lockstep};
use crate::stream::protocol::{Cursor, Outcome};
use crate::stream::{Channel, Spool};

#[derive(Debug)]
pub(crate) struct Live {
    state: Mutex<State>,
    started: Instant,
    /// The standard input, if the request does not contain it.
    pub(crate) input: Option<Arc<LiveInput>>,
    /// Whether another node has placed the request here, so that it has the lowest priority.
    pub(crate) is_for_peer: bool,
}

#[derive(Debug)]
struct State {
    spool: Spool,
    has_ended: bool,
    /// Dropping these wakes the readers that wait.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Live {
    pub(crate) fn new(spool: Spool, input: Option<Arc<LiveInput>>, is_for_peer: bool) -> Arc<Self> {
        let state = Mutex::new(State { spool, has_ended: false, waiting: Vec::new() });
        Arc::new(Self { state, started: simulated::now(), input, is_for_peer })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        simulated::now().saturating_duration_since(self.started)
    }

    pub(crate) fn write(&self, channel: Channel, bytes: &[u8]) {
        let at = self.elapsed();
        // The node's thread takes this lock too.
        for part in bytes.chunks(1024 * 1024) {
            self.change(|spool| spool.write(channel, part, at));
        }
    }

    /// Uses the spool, and then wakes its readers.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Spool) -> T) -> T {
        let mut state = lock(&self.state);
        let (result, waiting) = (change(&mut state.spool), std::mem::take(&mut state.waiting));
        drop(state);
        drop(waiting);
        result
    }

    /// Nothing more is written.
    pub(crate) fn end(&self) {
        lock(&self.state).has_ended = true;
        self.change(|_| ());
    }

    /// Waits for the chunks after a cursor. `None` if the evaluation has ended without any.
    pub(crate) async fn read(&self, cursor: &Cursor) -> Option<Outcome> {
        loop {
            let changed = {
                let mut state = lock(&self.state);
                let outcome = state.spool.read(cursor);
                if outcome.is_some() || state.has_ended {
                    return outcome;
                }
                let (sender, changed) = oneshot::channel();
                state.waiting.retain(|reader| !reader.is_canceled());
                state.waiting.push(sender);
                changed
            };
            let _ = changed.await;
        }
    }
}

/// A standard input that arrives while the program runs. All of it is kept: it is part of the
/// request.
#[derive(Debug)]
pub(crate) struct LiveInput {
    received: Mutex<Received>,
    changed: Condvar,
    max_bytes: u64,
}

#[derive(Debug)]
enum Received {
    Open(Vec<u8>),
    Closed(Bytes),
}

impl LiveInput {
    pub(crate) fn new(max_bytes: u64) -> Arc<Self> {
        let received = Mutex::new(Received::Open(Vec::new()));
        Arc::new(Self { received, changed: Condvar::new(), max_bytes })
    }

    /// Appends bytes. `offset` is the length so far, which shows whether a push was lost.
    pub(crate) fn push(&self, offset: u64, bytes: &[u8]) -> Result<(), EvalError> {
        let mut received = lock(&self.received);
        let Received::Open(input) = &mut *received else {
            return Err(Refusal::Arguments("the input is closed".to_owned()).into());
        };
        check_length(input, offset)?;
        let (found, bound) = (offset + bytes.len() as u64, self.max_bytes);
        if found > bound {
            let what = "the length of the input".to_owned();
            return Err(RequestError::TooLarge { what, found, bound }.into());
        }
        input.extend_from_slice(bytes);
        self.changed.notify_all();
        Ok(())
    }

    /// Ends the input, if it has this length.
    pub(crate) fn close(&self, len: u64) -> Result<(), EvalError> {
        let mut received = lock(&self.received);
        if let Received::Open(input) = &mut *received {
            check_length(input, len)?;
            *received = Received::Closed(std::mem::take(input).into());
        }
        self.changed.notify_all();
        Ok(())
    }

    /// The whole input, once it is closed.
    pub(crate) fn closed(&self) -> Option<Bytes> {
        match &*lock(&self.received) {
            Received::Open(_) => None,
            Received::Closed(input) => Some(input.clone()),
        }
    }

    /// Blocks until there are `len` bytes or the input is closed, but no longer than `timeout`.
    /// Returns whether that is so.
    pub(crate) fn wait_for(&self, len: usize, timeout: Duration) -> bool {
        let is_short = |it: &mut Received| matches!(it, Received::Open(input) if input.len() < len);
        if let Some(process) = simulated::current() {
            if !timeout.is_zero() && is_short(&mut lock(&self.received)) {
                let Ok(()) = lockstep::block_on(process.sleep(timeout), || Ok::<_, Infallible>(()));
            }
            return !is_short(&mut lock(&self.received));
        }
        let waited = self.changed.wait_timeout_while(lock(&self.received), timeout, is_short);
        !is_short(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }

    /// Calls a function with the input so far.
    pub(crate) fn with<T>(&self, read: impl FnOnce(&[u8]) -> T) -> T {
        match &*lock(&self.received) {
            Received::Open(input) => read(input),
            Received::Closed(input) => read(input),
        }
    }
}

fn check_length(input: &[u8], expected: u64) -> Result<(), Refusal> {
    let why = "an earlier chunk of the input is missing";
    if input.len() as u64 == expected { Ok(()) } else { Err(Refusal::Arguments(why.to_owned())) }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No change panics half-way.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
