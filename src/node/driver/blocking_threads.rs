//! Runs what would block the node's loop on other threads, and brings the results back.
//!
//! Before a task starts, a place in the loop's queue is reserved for its result. So every task that
//! starts has exactly one result. If too few places are free, the task does not start, and its
//! result is an error.
//!
//! Tasks that peers cause, such as look-ups for them, start only while more than half of the
//! places are free, and take at most half of the threads. So the callers of this node do not wait
//! for them.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::Event;
use crate::error::EvalError;
use crate::fabric::Input;
use crate::node::limits::{BLOCKING_THREADS, EVENTS, busy};

/// Places in the loop's queue that are never reserved. They are left for the events of callers.
const NEVER_RESERVED: usize = EVENTS / 8;

/// Starts tasks on the runtime's blocking threads.
pub(super) struct BlockingThreads {
    runtime: Handle,
    /// The loop's queue.
    events: mpsc::Sender<Event>,
    /// One permit for each thread that tasks for peers may still take.
    free_for_peers: Arc<Semaphore>,
    /// Results of tasks that did not start. The loop handles them before the next event.
    pub(super) not_started: VecDeque<Input>,
}

impl BlockingThreads {
    pub(super) fn new(runtime: Handle, events: mpsc::Sender<Event>) -> Self {
        let free_for_peers = Arc::new(Semaphore::new(BLOCKING_THREADS / 2));
        Self { runtime, events, free_for_peers, not_started: VecDeque::new() }
    }

    /// Runs a task, whose result goes to the fabric. If it does not start, or panics, the fabric
    /// gets what `if_failed` makes of the error.
    pub(super) fn run(
        &mut self,
        if_failed: impl FnOnce(EvalError) -> Input + Send + 'static,
        task: impl FnOnce() -> Input + Send + 'static,
    ) {
        if let Some(place) = self.reserve(if_failed) {
            self.runtime.spawn_blocking(move || place.send(task()));
        }
    }

    /// As [`Self::run`], for a peer. The task may have to wait for a thread.
    pub(super) fn run_for_peer(
        &mut self,
        if_failed: impl FnOnce(EvalError) -> Input + Send + 'static,
        task: impl FnOnce() -> Input + Send + 'static,
    ) {
        let Some(place) = self.reserve_leaving(EVENTS / 2, if_failed) else { return };
        let (runtime, permits) = (self.runtime.clone(), Arc::clone(&self.free_for_peers));
        let start = move |permit: OwnedSemaphorePermit| {
            runtime.spawn_blocking(move || {
                place.send(task());
                drop(permit);
            });
        };
        match Arc::clone(&permits).try_acquire_owned() {
            Ok(permit) => start(permit),
            Err(_) => drop(self.runtime.spawn(async move {
                let permit = permits.acquire_owned().await.expect("it is never closed");
                start(permit);
            })),
        }
    }

    /// The permits for threads that tasks for peers may still take.
    pub(super) fn free_for_peers(&self) -> Arc<Semaphore> {
        Arc::clone(&self.free_for_peers)
    }

    /// Reserves a place for the result of a task that the caller is about to start. If too few are
    /// free, it must not start, and the fabric gets what `if_failed` makes of the error.
    pub(super) fn reserve<F: FnOnce(EvalError) -> Input>(
        &mut self,
        if_failed: F,
    ) -> Option<ResultPlace<F>> {
        self.reserve_leaving(NEVER_RESERVED, if_failed)
    }

    /// As [`Self::reserve`], if at least `left` places stay free.
    fn reserve_leaving<F: FnOnce(EvalError) -> Input>(
        &mut self,
        left: usize,
        if_failed: F,
    ) -> Option<ResultPlace<F>> {
        if self.events.capacity() > left
            && let Ok(permit) = self.events.clone().try_reserve_owned()
        {
            return Some(ResultPlace(Some((permit, if_failed))));
        }
        self.not_started.push_back(if_failed(busy()));
        None
    }
}

/// A reserved place in the loop's queue for the result of a task. `None` once the result is sent.
///
/// If the task panics or is cancelled, dropping this sends what `if_failed` makes of an error.
pub(super) struct ResultPlace<F: FnOnce(EvalError) -> Input>(Option<(mpsc::OwnedPermit<Event>, F)>);

impl<F: FnOnce(EvalError) -> Input> ResultPlace<F> {
    pub(super) fn send(mut self, result: Input) {
        if let Some((permit, _)) = self.0.take() {
            permit.send(Event::Fabric(result));
        }
    }
}

impl<F: FnOnce(EvalError) -> Input> Drop for ResultPlace<F> {
    fn drop(&mut self) {
        if let Some((permit, if_failed)) = self.0.take() {
            let error = EvalError::Failed("it ended without a result".to_owned());
            permit.send(Event::Fabric(if_failed(error)));
        }
    }
}
