//! The items of tools: [`Call::emit`] writes them, and [`Tool::stream`] reads them.

use std::sync::{Arc, OnceLock};

use futures::{FutureExt, StreamExt, future, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::call::Call;
use super::call::direct::Caller;
use super::encoding::{self, Encoded};
use super::question::Answered;
use super::{Called, NoAnswer, Tool, ToolFailure, decode};
use crate::client::stream_reader::{Reading, Source, TIMELINE_WAIT};
use crate::error::EvalError;
use crate::id::Digest;
use crate::live::{Control, Events};
use crate::stream::{Channel, Chunk, Diagnostic, Event, Limits, Metadata, Profile};

impl Call {
    /// Gives an item, such as a token, to all who [stream](Tool::stream) this call. Never waits.
    /// The items are recorded with the result. Fails if the item cannot be encoded, or beyond the
    /// default [`Limits`]: 1 MiB an item, 2^20 items, 1 GiB in all.
    pub fn emit(&self, item: &impl Serialize) -> Result<(), EvalError> {
        self.emit_encoded(&Encoded::new(item)?)
    }

    pub(crate) fn emit_encoded(&self, item: &Encoded) -> Result<(), EvalError> {
        let live = Arc::clone(&self.tracked().items.0);
        let added = live.change(|spool| spool.add_item(&item.bytes, live.elapsed()));
        added.map_err(|limit| EvalError::Failed(Diagnostic::LimitExceeded(limit).to_string()))
    }
}

type Returned<T, E> = Result<Called<T>, ToolFailure<E>>;

impl<A, T, E> Tool<A, T, E>
where
    A: Serialize + 'static,
    T: DeserializeOwned + Send + 'static,
    E: DeserializeOwned + Send + 'static,
{
    /// As [`Self::call`], with the items that the tool [emits](Call::emit) while it runs, here or
    /// for a caller on another node. A hit gives the recorded items at once.
    pub fn stream<I: DeserializeOwned + Send + 'static>(
        &self,
        arguments: &A,
    ) -> Events<I, Returned<T, E>> {
        self.direct_events(arguments, false, None)
    }

    /// As [`Self::stream`], but a hit gives its items at the pace at which they were emitted.
    pub fn stream_paced<I: DeserializeOwned + Send + 'static>(
        &self,
        arguments: &A,
    ) -> Events<I, Returned<T, E>> {
        self.direct_events(arguments, true, None)
    }

    /// `digest` is set to that of the result with its items, before the stream ends.
    pub(crate) fn direct_events<I: DeserializeOwned + Send + 'static>(
        &self,
        arguments: &A,
        is_paced: bool,
        digest: Option<Arc<OnceLock<Digest>>>,
    ) -> Events<I, Returned<T, E>> {
        let (arguments, caller) = (Encoded::new(arguments), Caller::current());
        caller.begin_stream();
        let reader = caller.clone();
        let answering = |tool| {
            async move {
                let answered = caller.answer(&tool, arguments?).await?;
                if let Some(digest) = digest {
                    digest.get_or_init(|| answered.0.answer());
                }
                Ok(answered)
            }
            .boxed()
        };
        let Events { events, control } = self.events(answering, is_paced);
        Events { events: events.inspect(move |event| reader.see(event)).boxed(), control }
    }

    /// The events of the call that `answering` makes with the tool that it is given.
    pub(super) fn events<I, F>(
        &self,
        answering: impl FnOnce(Self) -> F,
        is_paced: bool,
    ) -> Events<I, Returned<T, E>>
    where
        F: Future<Output = Result<Answered, NoAnswer>> + Send + 'static,
        I: DeserializeOwned + Send + 'static,
    {
        let (watcher, sources) = watch::channel(Source::Nowhere);
        let (host, accept) = (self.host.clone(), self.host.accepted());
        let (source, cancelled) = (sources.clone(), Arc::default());
        let control = Control { host: host.clone(), accept: accept.clone(), source, cancelled };
        let answering = answering(Self { watcher: Some(watcher), ..self.clone() });
        let failure = |error| Err(NoAnswer::Node(error));
        let outcome = control.spawn(&self.host, answering, failure);
        let reading = Reading {
            host,
            accept,
            limits: Limits::default(),
            profile: Profile::Preview,
            is_paced,
            timeline_wait: TIMELINE_WAIT,
            reply_of: |outcome: &Result<Answered, _>| Some((&outcome.as_ref().ok()?.0, None)),
            failure,
        };
        let kind = self.checked_identity().ok().map(|it| it.plain_request().kind());
        let started = Event::Started(Metadata { id: None, kind, arguments: String::new() });
        let events = reading.events(sources, outcome).filter_map(|it| future::ready(typed(it)));
        Events { events: stream::iter([started]).chain(events).fuse().boxed(), control }
    }
}

fn typed<I: DeserializeOwned, T: DeserializeOwned, E: DeserializeOwned>(
    event: Event<Chunk, Result<Answered, NoAnswer>>,
) -> Option<Event<I, Returned<T, E>>> {
    Some(match event {
        Event::Started(metadata) => Event::Started(metadata),
        // Standard output is the result.
        Event::Chunk(chunk) if chunk.channel != Channel::Item => return None,
        Event::Chunk(chunk) => encoding::decode(&chunk.data).map_or_else(
            |error| Event::Diagnostic(Diagnostic::WrongItem(error.to_string())),
            Event::Chunk,
        ),
        Event::Diagnostic(diagnostic) => Event::Diagnostic(diagnostic),
        Event::End(Err(error)) => Event::End(Err(error.into())),
        Event::End(Ok((reply, origin, question))) => {
            Event::End(decode(&reply, origin, question.map(|question| question.id)))
        }
    })
}
