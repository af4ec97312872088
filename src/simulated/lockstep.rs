//! Blocking code in a simulation. It gets a thread, which takes turns with the simulator's thread.
//!
//! Invariant: only one of the two runs at a time, so the operating system decides nothing.

use std::cell::RefCell;
use std::panic::resume_unwind;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::Process;

/// A function that runs while this is polled, until it ends or calls [`block_on`]. Dropping this
/// unwinds the function from there.
pub(crate) struct Lockstep<T> {
    process: Arc<dyn Process>,
    /// `None` if the thread is stuck or has ended.
    thread: Option<JoinHandle<T>>,
    resume: Option<SyncSender<Waker>>,
    /// Disconnected when the thread ends.
    paused: Receiver<()>,
}

/// The other ends of the channels of a [`Lockstep`].
struct Turns {
    resume: Receiver<Waker>,
    paused: SyncSender<()>,
    /// Gets this thread its next turn.
    waker: Waker,
}

impl<T: Send + 'static> Lockstep<T> {
    pub(crate) fn new(
        process: Arc<dyn Process>,
        function: impl FnOnce() -> T + Send + 'static,
    ) -> Self {
        let ((resume, resumed), (pause, paused)) = (sync_channel(1), sync_channel(1));
        let own_process = Arc::clone(&process);
        let run = move || {
            let _process = super::enter(own_process);
            let waker = next_turn(&resumed);
            TURNS.set(Some(Turns { resume: resumed, paused: pause, waker }));
            function()
        };
        let thread = thread::Builder::new().stack_size(STACK_BYTES).spawn(run);
        let thread = Some(thread.expect("the system has a thread left"));
        Self { process, thread, resume: Some(resume), paused }
    }
}

impl<T> Future for Lockstep<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let (Some(_), Some(resume)) = (&self.thread, &self.resume) else { return Poll::Pending };
        drop(resume.send(context.waker().clone()));
        match self.paused.recv_timeout(MAX_TURN) {
            Ok(()) => Poll::Pending,
            Err(RecvTimeoutError::Disconnected) => {
                let ended = self.thread.take().expect("checked above").join();
                Poll::Ready(ended.unwrap_or_else(|panic| resume_unwind(panic)))
            }
            Err(RecvTimeoutError::Timeout) => {
                self.thread = None;
                let message =
                    format!("blocking code has not returned in {MAX_TURN:?} of real time");
                self.process.fail(STUCK, message);
                Poll::Pending
            }
        }
    }
}

impl<T> Drop for Lockstep<T> {
    fn drop(&mut self) {
        self.resume = None;
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Waits for a future, while the simulation goes on. `on_wake` may end the wait with an error.
pub(crate) fn block_on<T, E>(
    future: impl Future<Output = T>,
    on_wake: impl Fn() -> Result<(), E>,
) -> Result<T, E> {
    let mut future = pin!(future);
    loop {
        let waker = TURNS.with_borrow(|turns| turns.as_ref().map(|turns| turns.waker.clone()));
        let context = &mut Context::from_waker(waker.as_ref().unwrap_or(Waker::noop()));
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Ok(output);
        }
        TURNS.with_borrow_mut(|turns| {
            let turns = turns.as_mut().expect("async code must not make a blocking call");
            let _ = turns.paused.send(());
            turns.waker = next_turn(&turns.resume);
        });
        on_wake()?;
    }
}

fn next_turn(resume: &Receiver<Waker>) -> Waker {
    // Unlike a panic, this prints nothing and does not fail the run.
    resume.recv().unwrap_or_else(|_| resume_unwind(Box::new("the caller is gone")))
}

/// The cause of the failure when a turn does not end.
pub(crate) const STUCK: &str = "stuck";
/// The real time after which blocking code counts as endless.
const MAX_TURN: Duration = Duration::from_mins(1);
/// Room for the stack of a wasm program.
const STACK_BYTES: usize = 16 * 1024 * 1024;

thread_local! {
    static TURNS: RefCell<Option<Turns>> = const { RefCell::new(None) };
}
