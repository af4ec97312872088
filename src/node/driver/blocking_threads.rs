//! Runs blocking tasks for the node's event loop, and sends their results back to it.
//!
//! A result is an [`Input`] for the fabric, the state machine that the loop drives. The fabric
//! waits for exactly one result of each task, so none may be lost. Therefore a slot in the loop's
//! bounded queue is reserved before a task starts. Each task comes with an `on_failure` closure,
//! which turns an error into its result if there is no free slot or the task panics.
//!
//! Tasks on behalf of peers start only while more than half of the queue is free, and use at most
//! half of the threads, so they cannot starve this node's own *callers*, the local users of its
//! API. A typical task for a peer reads stored data that the peer has asked for.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::Event;
use crate::error::EvalError;
use crate::fabric::Input;
use crate::node::limits::{BLOCKING_THREADS, EVENT_QUEUE_CAPACITY, queue_full_error};
use crate::node::{spawn, spawn_blocking};
use crate::simulated;

/// Slots in the loop's queue that are never reserved. They are left for the events of callers.
const NEVER_RESERVED: usize = EVENT_QUEUE_CAPACITY / 8;

/// Starts tasks on the runtime's blocking threads.
pub(super) struct BlockingThreads {
    runtime: Handle,
    /// The loop's queue.
    events: mpsc::Sender<Event>,
    /// One permit for each thread that tasks for peers may still take.
    peer_thread_permits: Arc<Semaphore>,
    /// The `on_failure` results of tasks that got no slot. The loop handles them before the next
    /// event.
    pub(super) not_started: VecDeque<Input>,
}

impl BlockingThreads {
    pub(super) fn new(runtime: Handle, events: mpsc::Sender<Event>) -> Self {
        let peer_thread_permits = Arc::new(Semaphore::new(BLOCKING_THREADS / 2));
        Self { runtime, events, peer_thread_permits, not_started: VecDeque::new() }
    }

    /// Runs a task, whose result goes to the fabric. If it does not start, or panics, the fabric
    /// gets the result of `on_failure`.
    pub(super) fn run(
        &mut self,
        on_failure: impl FnOnce(EvalError) -> Input + Send + 'static,
        task: impl FnOnce() -> Input + Send + 'static,
    ) {
        if let Some(slot) = self.reserve(on_failure) {
            run_detached(&self.runtime, move || slot.send(task()));
        }
    }

    /// As [`Self::run`], for a peer. The task may have to wait for a thread.
    pub(super) fn run_for_peer(
        &mut self,
        on_failure: impl FnOnce(EvalError) -> Input + Send + 'static,
        task: impl FnOnce() -> Input + Send + 'static,
    ) {
        let Some(slot) = self.reserve_leaving(EVENT_QUEUE_CAPACITY / 2, on_failure) else { return };
        let (runtime, permits) = (self.runtime.clone(), Arc::clone(&self.peer_thread_permits));
        let start = move |permit: OwnedSemaphorePermit| {
            run_detached(&runtime, move || {
                slot.send(task());
                drop(permit);
            });
        };
        match Arc::clone(&permits).try_acquire_owned() {
            Ok(permit) => start(permit),
            // Wait for a permit in a detached task, so that the loop does not block.
            Err(_) => drop(spawn(&self.runtime, async move {
                let permit = permits.acquire_owned().await.expect("it is never closed");
                start(permit);
            })),
        }
    }

    /// The permits for threads that tasks for peers may still take.
    pub(super) fn peer_thread_permits(&self) -> Arc<Semaphore> {
        Arc::clone(&self.peer_thread_permits)
    }

    /// Reserves a slot for the result of a task that the caller is about to start. If too few are
    /// free, it must not start, and the fabric gets the result of `on_failure`.
    pub(super) fn reserve<F: FnOnce(EvalError) -> Input>(
        &mut self,
        on_failure: F,
    ) -> Option<ResultSlot<F>> {
        self.reserve_leaving(NEVER_RESERVED, on_failure)
    }

    /// As [`Self::reserve`], if at least `min_free` slots stay free.
    fn reserve_leaving<F: FnOnce(EvalError) -> Input>(
        &mut self,
        min_free: usize,
        on_failure: F,
    ) -> Option<ResultSlot<F>> {
        if self.events.capacity() > min_free
            && let Ok(permit) = self.events.clone().try_reserve_owned()
        {
            return Some(ResultSlot(Some((permit, on_failure))));
        }
        self.not_started.push_back(on_failure(queue_full_error()));
        None
    }
}

/// Runs work on a blocking thread. In a simulation it takes no time and is done at once, since a
/// task would make the simulator look for new timers in each of the next ticks.
fn run_detached(runtime: &Handle, work: impl FnOnce() + Send + 'static) {
    if simulated::current().is_some() {
        work();
    } else {
        spawn_blocking(runtime, work);
    }
}

/// A reserved slot in the loop's queue for the result of a task, with the task's `on_failure`. The
/// field is `None` once the result is sent.
///
/// If the task panics or is cancelled, dropping this sends the result of `on_failure`.
pub(super) struct ResultSlot<F: FnOnce(EvalError) -> Input>(Option<(mpsc::OwnedPermit<Event>, F)>);

impl<F: FnOnce(EvalError) -> Input> ResultSlot<F> {
    pub(super) fn send(mut self, result: Input) {
        if let Some((permit, _)) = self.0.take() {
            permit.send(Event::Fabric(result));
        }
    }
}

impl<F: FnOnce(EvalError) -> Input> Drop for ResultSlot<F> {
    fn drop(&mut self) {
        if let Some((permit, on_failure)) = self.0.take() {
            let error = EvalError::Failed("it ended without a result".to_owned());
            permit.send(Event::Fabric(on_failure(error)));
        }
    }
}
