//! [`Ask`]: a request with the options of its stream.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::{Notify, oneshot, watch};

use super::events::{Control, Events};
use crate::client::stream_reader::{Reading, Source, TIMELINE_WAIT};
use crate::client::{Host, Redaction};
use crate::error::{EvalError, Refusal};
use crate::eval::{Answer, Eval};
use crate::id::{ContentId, NodeId};
use crate::node::Pending;
use crate::node::control::calls;
use crate::node::streams::random_name;
use crate::placement::{Place, Report};
use crate::request::{self, Request};
use crate::stream::protocol::Op;
use crate::stream::{Event, Limits, Metadata, Profile};

/// A request that has not been made yet; see [`Node::ask`](crate::Node::ask).
#[must_use = "await it, or make it a stream"]
pub struct Ask {
    host: Host,
    request: Request,
    place: Place,
    options: Options,
}

#[derive(Clone, Copy, Default)]
struct Options {
    limits: Limits,
    profile: Option<Profile>,
    is_paced: bool,
}

impl Ask {
    pub(super) fn new(host: Host, mut request: Request) -> Self {
        request.options.accept = request.options.accept.or_else(|| host.accepted());
        Self { host, request, place: Place::Here, options: Options::default() }
    }

    /// Says where the request is evaluated on a miss. A peer applies the stricter of its own limits
    /// and those of the request. For an open input it must grant `stream.push`.
    pub fn place(mut self, place: Place) -> Self {
        self.place = place;
        self
    }

    /// Short for [`Place::Node`].
    pub fn on(self, member: NodeId) -> Self {
        self.place(Place::Node(member))
    }

    /// The answer, and where it was computed.
    pub async fn reported(self) -> Result<(Answer, Report), EvalError> {
        self.answer(false, None).await
    }

    /// Sets the reader's limits.
    pub fn limits(mut self, limits: Limits) -> Self {
        self.options.limits = limits;
        self
    }

    /// Insists on a profile. If the node does not offer it, the request is refused.
    pub fn profile(mut self, profile: Profile) -> Self {
        self.options.profile = Some(profile);
        self
    }

    /// Replays a cached answer at the pace at which it was written, instead of at once.
    pub fn paced(mut self) -> Self {
        self.options.is_paced = true;
        self
    }

    /// Starts the request, and gives its events.
    pub fn stream(self) -> Events {
        self.start(false)
    }

    /// Starts a request whose standard input is pushed while it runs. When the input is closed the
    /// request has an id, and its answer is recorded like any other. Until then it is not shared.
    pub fn stream_with_input(self) -> (Input, Events) {
        let events = self.start(true);
        (Input { control: events.control.clone(), offset: 0, is_closed: false }, events)
    }

    fn start(self, has_input: bool) -> Events {
        let (host, options, request) = (self.host.clone(), self.options, &self.request);
        let arguments = Redaction::default().preview(request.args.iter().map(|it| host.redact(it)));
        let metadata = Metadata { id: None, kind: Some(request.kind()), arguments };
        let accept = request.options.accept.clone();
        start(&host, metadata, accept, options, async move |found| {
            Ok(self.answer(has_input, Some(found)).await?.0)
        })
    }

    async fn answer(
        mut self,
        has_input: bool,
        found: Option<Found>,
    ) -> Result<(Answer, Report), EvalError> {
        if let Some(profile) = self.options.profile {
            if profile == Profile::Realtime && matches!(self.place, Place::Node(_) | Place::Home) {
                return Err(Refusal::Capability(profile.name().to_string()).into());
            }
            self.host.call(calls::require_profile(profile)).await?;
            self.request.options.compute_locally |= profile == Profile::Realtime;
        }
        let Self { host, request, place, .. } = self;
        let is_resolved =
            request.inputs.values().all(|it| matches!(it, request::Source::Payload(_)));
        let has_name = is_resolved && request.class.is_memoised();
        match found {
            Some(found) if has_name && !has_input && place == Place::Here => {
                let hashed = request.clone();
                let naming = async {
                    let id = host.blocking(move || hashed.id()).await.ok()?.ok()?;
                    Some(found.at(id, Some(id)))
                };
                return Ok((tokio::join!(host.eval(request), naming).0?, Report::default()));
            }
            _ => {}
        }
        let session = random_name()?;
        let _source = found.map(|found| found.at(session, None));
        Ok(host.call(calls::run(session, place, request, has_input)).await?)
    }
}

impl IntoFuture for Ask {
    type Output = Result<Answer, EvalError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        if self.place == Place::Here && self.options.profile.is_none() {
            return async move { self.host.eval(self.request).await }.boxed();
        }
        async move { Ok(self.reported().await?.0) }.boxed()
    }
}

/// Tells a stream where its chunks are.
struct Found {
    source: watch::Sender<Source>,
    id: oneshot::Sender<ContentId>,
}

impl Found {
    /// While the result exists, operations wait for the stream to appear.
    fn at(self, stream: ContentId, id: Option<ContentId>) -> watch::Sender<Source> {
        self.source.send_replace(Source::Node(stream));
        if let Some(id) = id {
            let _ = self.id.send(id);
        }
        self.source
    }
}

pub(super) fn follow(host: &Host, id: ContentId) -> Events {
    let (follower, accept) = (host.clone(), host.accepted());
    let metadata = Metadata { id: None, kind: None, arguments: String::new() };
    start(host, metadata, accept.clone(), Options::default(), move |found| async move {
        let session = random_name()?;
        let _source = found.at(session, Some(id));
        follower.follow_answer(session, id, accept).await
    })
}

/// Runs `answer` as a task, so that it does not depend on how fast the events are read.
fn start<F>(
    host: &Host,
    metadata: Metadata,
    accept: Option<request::Accept>,
    Options { limits, profile, is_paced }: Options,
    answer: impl FnOnce(Found) -> F,
) -> Events
where
    F: Future<Output = Result<Answer, EvalError>> + Send + 'static,
{
    let ((source, sources), (id, known_id)) = (watch::channel(Source::Nowhere), oneshot::channel());
    let (answering, cancelled) = (answer(Found { source, id }), Arc::<Notify>::default());
    let control = Control { host: host.clone(), accept, source: sources.clone(), cancelled };
    let outcome = control.spawn(host, answering, Err);
    let reading = Reading {
        host: host.clone(),
        accept: control.accept.clone(),
        limits,
        profile: profile.unwrap_or(Profile::Preview),
        is_paced,
        timeline_wait: TIMELINE_WAIT,
        reply_of: |outcome: &Result<Answer, _>| {
            outcome.as_ref().ok().map(|answer| (&answer.reply, Some(answer.id)))
        },
        failure: Err,
    };
    let started = known_id.map(|id| Event::Started(Metadata { id: id.ok(), ..metadata }));
    let events = stream::once(started).chain(reading.events(sources, outcome)).fuse().boxed();
    Events { events, control }
}

impl Control {
    /// Starts a caller's request, which ends early if its stream is cancelled or dropped.
    pub(crate) fn spawn<R: Send + 'static, F: Future<Output = R> + Send + 'static>(
        &self,
        host: &Host,
        request: F,
        failure: fn(EvalError) -> R,
    ) -> impl Future<Output = R> + use<R, F> {
        let cancelled = Arc::clone(&self.cancelled);
        let task = Pending::spawn(&host.runtime(), async move {
            tokio::select! {
                biased;
                () = cancelled.notified() => failure(EvalError::Cancelled),
                outcome = request => outcome,
            }
        });
        task.map(move |outcome| outcome.unwrap_or_else(failure))
    }
}

/// The standard input of a running program; see [`Ask::stream_with_input`]. Dropping it without
/// [`Self::close`] cancels the request, so a part of an input is never taken for the whole.
pub struct Input {
    control: Control,
    offset: u64,
    is_closed: bool,
}

impl Input {
    /// Adds to the input. A read of the program returns when its buffer is full or the input is
    /// closed, so the size and timing of pushes cannot change the answer.
    pub async fn push(&mut self, bytes: impl Into<Bytes>) -> Result<(), EvalError> {
        if self.is_closed {
            return Err(Refusal::Arguments("the input is closed".to_owned()).into());
        }
        let mut rest = bytes.into();
        while !rest.is_empty() {
            let part = rest.split_to(rest.len().min(PUSH_BYTES));
            // If this fails or is cancelled, the offset of the next operation shows the gap.
            let offset = self.offset;
            self.offset += (part.len() + rest.len()) as u64;
            self.control.command(Op::Push(offset, part)).await?;
            self.offset -= rest.len() as u64;
        }
        Ok(())
    }

    /// Ends the input.
    pub async fn close(&mut self) -> Result<(), EvalError> {
        if !self.is_closed {
            self.control.command(Op::Close(self.offset)).await?;
            self.is_closed = true;
        }
        Ok(())
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        if !self.is_closed {
            self.control.cancelled.notify_one();
        }
    }
}

/// The most input in one message.
const PUSH_BYTES: usize = 256 * 1024;
