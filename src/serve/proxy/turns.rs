//! Lets equal requests take their sample numbers in the order in which a program has made them.
//!
//! They travel on different connections, and so arrive in any order. A client that wants an order
//! names a queue and a place in it, as `QUEUE.0`, `QUEUE.1` and so on.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hyper::HeaderMap;
use tokio::sync::watch;

const TURN_HEADER: &str = "x-evalmesh-turn";
/// How long a request waits for an earlier one, which may have been aborted before it was sent.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Beyond this, the oldest queue is forgotten.
const MAX_QUEUES: usize = 1024;

/// The place that is next in each queue. The newest queue is first.
#[derive(Default)]
pub(super) struct Turns(Mutex<VecDeque<(String, watch::Sender<u32>)>>);

/// Dropping it lets the next request of the queue go on.
pub(super) struct Turn {
    place: u32,
    next: watch::Sender<u32>,
}

impl Turns {
    /// Waits for the turn of a request, if it names one.
    pub(super) async fn wait(&self, headers: &HeaderMap) -> Option<Turn> {
        let (queue, place) = headers.get(TURN_HEADER)?.to_str().ok()?.split_once('.')?;
        let turn = Turn { place: place.parse().ok()?, next: self.next_in(queue) };
        let mut next = turn.next.subscribe();
        drop(tokio::time::timeout(MAX_WAIT, next.wait_for(|next| *next >= turn.place)).await);
        Some(turn)
    }

    fn next_in(&self, queue: &str) -> watch::Sender<u32> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, next)) = queues.iter().find(|(name, _)| name == queue) {
            return next.clone();
        }
        let next = watch::Sender::new(0);
        queues.push_front((queue.to_owned(), next.clone()));
        queues.truncate(MAX_QUEUES);
        next
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.next.send_modify(|next| *next = self.place.saturating_add(1).max(*next));
    }
}
