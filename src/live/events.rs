//! [`Events`], the handle of a stream.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use tokio::sync::{Notify, watch};

use crate::client::Host;
use crate::client::stream_reader::Source;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::request::Accept;
use crate::stream::protocol::{Op, Outcome};
use crate::stream::{Chunk, Event, Fault, Metadata, Stats};

/// The events of one request, as a [`futures::Stream`]. Chunks are fetched only as they are read,
/// and a slow reader delays nobody else. Dropping this is like [`Self::cancel`].
#[must_use = "dropping a stream cancels it"]
pub struct Events<C = Chunk, R = Result<Answer, EvalError>> {
    pub(crate) events: BoxStream<'static, Event<C, R>>,
    pub(crate) control: Control,
}

/// What the operations on a stream need.
#[derive(Clone)]
pub(crate) struct Control {
    pub(crate) host: Host,
    pub(crate) accept: Option<Accept>,
    pub(crate) source: watch::Receiver<Source>,
    /// Ends the caller's request.
    pub(crate) cancelled: Arc<Notify>,
}

impl Control {
    pub(super) async fn operate(&self, op: Op) -> Result<Outcome, EvalError> {
        let mut source = self.source.clone();
        let source =
            source.wait_for(|it| !matches!(it, Source::Nowhere)).await.map(|it| it.clone());
        match source {
            Ok(Source::Node(stream) | Source::Own(stream, _)) => {
                self.host.operate(stream, self.accept.clone(), op).await
            }
            _ => Ok(Outcome::Unknown),
        }
    }

    /// An operation that has no result.
    pub(super) async fn command(&self, op: Op) -> Result<(), EvalError> {
        loop {
            match self.operate(op.clone()).await? {
                Outcome::Done => return Ok(()),
                // The request still waits for a job.
                Outcome::Pending => {}
                // The request is still on its way to the node.
                Outcome::Unknown if self.source.has_changed().is_ok() => {}
                other => return Err(other.into_error()),
            }
        }
    }
}

impl<C, R> Events<C, R> {
    /// The next event, or `None` after the end. Cancel-safe.
    pub async fn next(&mut self) -> Option<Event<C, R>> {
        self.events.next().await
    }

    /// Stops waiting: the stream ends with [`EvalError::Cancelled`], unless its answer is already
    /// there. The evaluation goes on if another caller waits for it.
    pub fn cancel(&self) {
        self.control.cancelled.notify_one();
    }

    /// How far the evaluation has come. `None` if none is running.
    pub fn stats(&self) -> impl Future<Output = Result<Option<Stats>, EvalError>> + use<C, R> {
        let control = self.control.clone();
        async move {
            match control.operate(Op::Stats).await? {
                Outcome::Stats(stats) => Ok(Some(stats)),
                Outcome::Unknown | Outcome::Pending => Ok(None),
                other => Err(other.into_error()),
            }
        }
    }

    /// What the producer says of the evaluation. `None` if none is running.
    pub fn metadata(
        &self,
    ) -> impl Future<Output = Result<Option<Metadata>, EvalError>> + use<C, R> {
        let control = self.control.clone();
        async move {
            match control.operate(Op::Metadata).await? {
                Outcome::Metadata(metadata) => Ok(Some(metadata)),
                Outcome::Unknown | Outcome::Pending => Ok(None),
                other => Err(other.into_error()),
            }
        }
    }

    /// Makes the next `count` reads of the evaluation go wrong, whoever reads. This node and the
    /// producer must grant the capability `stream.fault`.
    pub fn fault(
        &self,
        fault: Fault,
        count: u32,
    ) -> impl Future<Output = Result<(), EvalError>> + use<C, R> {
        let control = self.control.clone();
        async move { control.command(Op::Fault(fault, count)).await }
    }
}

impl<C, R> Stream for Events<C, R> {
    type Item = Event<C, R>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.events.poll_next_unpin(context)
    }
}

impl<C, R> fmt::Debug for Events<C, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}
