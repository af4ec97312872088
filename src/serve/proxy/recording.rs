//! The function of the proxy's tool: calls the upstream, and records a complete answer.
//!
//! Its own caller gets the upstream's response directly, whatever that is. Other callers and the
//! recording get only the events of an answer, as the tool's items, and never an error.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::channel::{mpsc, oneshot};
use futures::{StreamExt, stream};
use hyper::StatusCode;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE};
use hyper::http::{request, response};
use serde::{Deserialize, Serialize};

use super::completion::{self, Meaning, Splitter, Tokens};
use super::key::Endpoint;
use super::refusal::Refusal;
use super::upstream::{self, Download, Upload};
use crate::serve::door::http::EVENT_STREAM;
use crate::tools::Call;

/// A longer response is passed on, and not recorded.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;
/// A longer event, such as an image, is several items. Escaping cannot make one exceed 1 MiB.
const MAX_ITEM_BYTES: usize = 128 * 1024;

/// The result of the tool. Recordings depend on its form, and on the items being text.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Recorded {
    pub(super) stream: bool,
    /// Of a stream, the terminal event. So no caller sees that before the answer is recorded.
    pub(super) body: String,
    pub(super) tokens: Tokens,
}

/// The error of the tool. It says nothing, since the reason concerns only the own caller.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Unrecorded;

/// What the own caller gets.
pub(super) enum Own {
    Refused(Refusal),
    /// A response that is not recorded.
    Passed(response::Parts, Download),
    Whole(response::Parts, Bytes),
    /// The queue of events holds at most [`MAX_RESPONSE_BYTES`].
    Stream(response::Parts, mpsc::UnboundedReceiver<Bytes>, oneshot::Receiver<Ending>),
}

/// How a stream goes on after the events that are items.
pub(super) enum Ending {
    Last(Bytes),
    Unrecorded(Download),
}

/// A request for the upstream.
pub(super) struct Outgoing {
    pub(super) endpoint: Endpoint,
    pub(super) head: request::Parts,
    pub(super) body: Bytes,
    pub(super) timeout: Duration,
    /// A response that repeats one of them is not recorded.
    pub(super) credentials: Vec<String>,
}

/// Makes the call. `spend` is told its tokens if the upstream accepts it.
pub(super) async fn record(
    call: Call,
    outgoing: Outgoing,
    own: oneshot::Sender<Own>,
    spend: impl FnOnce(Tokens),
) -> Result<Recorded, Unrecorded> {
    let Outgoing { endpoint, head, body, timeout, credentials } = outgoing;
    let mut recorder = Recorder { endpoint, credentials, tokens: Tokens::default() };
    let (response, outcome) = match upstream::send(head, Upload::Whole(body), timeout).await {
        Err(refusal) => (Own::Refused(refusal), Err(Unrecorded)),
        Ok((head, download)) if head.status != StatusCode::OK || is_compressed(&head) => {
            (Own::Passed(head, download), Err(Unrecorded))
        }
        Ok((head, download)) if is_stream(&head) => {
            let ((events, queue), (ended, ending)) = (mpsc::unbounded(), oneshot::channel());
            // The call goes on if its caller has left.
            drop(own.send(Own::Stream(head, queue, ending)));
            let (ending, outcome) = recorder.stream(&call, download, &events).await;
            spend(recorder.tokens);
            drop(ended.send(ending));
            return outcome;
        }
        Ok((head, download)) => {
            let result = recorder.whole(head, download).await;
            spend(recorder.tokens);
            result
        }
    };
    drop(own.send(response));
    outcome
}

fn is_stream(head: &response::Parts) -> bool {
    head.headers
        .get(CONTENT_TYPE)
        .is_some_and(|it| it.as_bytes().starts_with(EVENT_STREAM.as_ref()))
}

fn is_compressed(head: &response::Parts) -> bool {
    head.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity")
}

struct Recorder {
    endpoint: Endpoint,
    credentials: Vec<String>,
    tokens: Tokens,
}

impl Recorder {
    async fn whole(
        &mut self,
        head: response::Parts,
        mut download: Download,
    ) -> (Own, Result<Recorded, Unrecorded>) {
        let mut body = BytesMut::new();
        while let Some(piece) = download.next().await {
            match piece {
                Ok(piece) => body.extend_from_slice(&piece),
                Err(error) => return (Own::Refused(broken(&error)), Err(Unrecorded)),
            }
            if body.len() > MAX_RESPONSE_BYTES {
                return (Own::Passed(head, prepend([body.freeze()], download)), Err(Unrecorded));
            }
        }
        let body = body.freeze();
        let text = self.recordable(&body);
        match text.and_then(|text| Some((text, completion::finished(self.endpoint, text)?))) {
            Some((text, tokens)) => {
                self.tokens = tokens;
                let recorded = Recorded { stream: false, body: text.to_owned(), tokens };
                (Own::Whole(head, body), Ok(recorded))
            }
            None => (Own::Passed(head, prepend([body], download)), Err(Unrecorded)),
        }
    }

    async fn stream(
        &mut self,
        call: &Call,
        mut download: Download,
        own: &mpsc::UnboundedSender<Bytes>,
    ) -> (Ending, Result<Recorded, Unrecorded>) {
        let (mut splitter, mut total, mut has_ended) = (Splitter::default(), 0, false);
        let unsent = loop {
            // Some servers leave out the empty line after the last event.
            let event = splitter.next_event().or_else(|| has_ended.then(|| splitter.take_rest()));
            if let Some(event) = event {
                let Some(text) = self.recordable(&event) else { break event };
                match completion::meaning(self.endpoint, text, &mut self.tokens) {
                    Meaning::Last => {
                        let (body, tokens) = (text.to_owned(), self.tokens);
                        return (Ending::Last(event), Ok(Recorded { stream: true, body, tokens }));
                    }
                    Meaning::More if !text.is_empty() && emit(call, text) => {
                        drop(own.unbounded_send(event));
                    }
                    _ => break event,
                }
            } else if total > MAX_RESPONSE_BYTES {
                break Bytes::new();
            } else {
                match download.next().await {
                    Some(Ok(piece)) => {
                        total += piece.len();
                        splitter.push(&piece);
                    }
                    Some(Err(error)) => {
                        return (Ending::Unrecorded(break_off(&broken(&error))), Err(Unrecorded));
                    }
                    None => has_ended = true,
                }
            }
        };
        (Ending::Unrecorded(prepend([unsent, splitter.take_rest()], download)), Err(Unrecorded))
    }

    fn recordable<'a>(&self, bytes: &'a [u8]) -> Option<&'a str> {
        let text = std::str::from_utf8(bytes).ok()?;
        self.credentials.iter().all(|secret| !text.contains(secret)).then_some(text)
    }
}

/// Returns `false` beyond the limits of a stream.
fn emit(call: &Call, mut event: &str) -> bool {
    while !event.is_empty() {
        let item;
        (item, event) = event.split_at(event.floor_char_boundary(MAX_ITEM_BYTES));
        if call.emit(&item).is_err() {
            return false;
        }
    }
    true
}

fn prepend<const N: usize>(first: [Bytes; N], rest: Download) -> Download {
    stream::iter(first.map(Ok)).chain(rest).boxed()
}

fn broken(error: &io::Error) -> Refusal {
    let message = format!("the response of the upstream broke off: {error}");
    Refusal::new(StatusCode::BAD_GATEWAY, "upstream", message)
}

/// Ends a stream with an error event, and then breaks the connection for clients that ignore it.
pub(super) fn break_off(why: &Refusal) -> Download {
    stream::iter([Ok(why.event()), Err(io::ErrorKind::ConnectionAborted.into())]).boxed()
}
