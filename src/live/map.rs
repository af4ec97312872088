//! Many requests at once, on all members that have a free job.

use futures::{FutureExt, Stream, StreamExt, stream};
use std::sync::Arc;
use tokio::sync::Semaphore;

use crate::client::Host;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::id::NodeId;
use crate::node::control::calls;
use crate::node::{Node, Pending};
use crate::placement::{Offer, Place, Report};
use crate::request::Request;

impl Node {
    /// Answers requests on this node and on all members that have a free job. The answers come in
    /// the order of the requests, which are taken from the iterator as they are needed. One that
    /// fails does not affect the others. Dropping the stream cancels those that run.
    pub fn map<I>(&self, requests: I) -> impl Stream<Item = Placed> + Unpin + use<I>
    where
        I: IntoIterator<Item = Request>,
    {
        Host::from(self.clone()).map(requests)
    }

    /// What this node and each connected member offer. For this node, [`Offer::jobs`] is the number
    /// for its own callers.
    pub async fn offers(&self) -> Result<Vec<(NodeId, Offer)>, EvalError> {
        Host::from(self.clone()).offers().await
    }
}

/// An answer, and where it was computed.
type Placed = Result<(Answer, Report), EvalError>;

impl Host {
    /// As [`Node::map`].
    pub fn map<I>(&self, requests: I) -> impl Stream<Item = Placed> + Unpin + use<I>
    where
        I: IntoIterator<Item = Request>,
    {
        let host = self.clone();
        self.in_order(requests, move |it| host.ask(it).place(Place::Anywhere).reported(), Err)
    }

    /// As [`Node::offers`].
    pub async fn offers(&self) -> Result<Vec<(NodeId, Offer)>, EvalError> {
        let workers = self.call(calls::workers(true)).await?;
        Ok(workers.into_iter().map(|(node, offer, _)| (node, offer)).collect())
    }

    /// Runs enough tasks at once to keep the fleet busy, also while the stream is not read.
    pub(crate) fn in_order<I, S, F, R>(
        &self,
        inputs: I,
        start: S,
        failure: fn(EvalError) -> R,
    ) -> impl Stream<Item = R> + Unpin + use<I, S, F, R>
    where
        I: IntoIterator,
        S: Fn(I::Item) -> F,
        F: Future<Output = R> + Send + 'static,
        R: Send + 'static,
    {
        let host = self.clone();
        let results = async move {
            let jobs = host.offers().await.unwrap_or_default().into_iter().map(|it| it.1.jobs);
            let most = host.max_calls() / CALLS_PER_TASK;
            let permits = Arc::new(Semaphore::new(tasks_for(jobs).min(most)));
            // An input is taken only when it can start.
            let permits = stream::repeat(permits).then(Semaphore::acquire_owned);
            let tasks = permits.zip(stream::iter(inputs)).map(move |(permit, input)| {
                let task = start(input).inspect(|_| drop(permit));
                Pending::spawn(&host.runtime(), task).map(move |it| it.unwrap_or_else(failure))
            });
            tasks.buffered(MAX_AHEAD)
        };
        Box::pin(results.flatten_stream())
    }
}

/// How many tasks keep nodes with these jobs busy: others wait, or are being fetched.
pub(crate) fn tasks_for(jobs: impl Iterator<Item = u32>) -> usize {
    jobs.map(|jobs| jobs as usize)
        .fold(0, usize::saturating_add)
        .saturating_mul(4)
        .clamp(16, MAX_AHEAD)
}

/// How many results wait for an earlier one at most.
pub(crate) const MAX_AHEAD: usize = 1024;
/// A task has up to three calls in flight that wait for each other. Others need room too.
const CALLS_PER_TASK: usize = 4;
