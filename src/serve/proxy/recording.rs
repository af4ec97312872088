//! The function of the proxy's tool: calls the upstream, and records a complete answer.
//!
//! Its own caller gets the upstream's response directly, whatever that is. Other callers and the
//! recording get only the events of an answer, as the tool's items, and never an error. The one
//! exception is a lasting refusal, which a tape records like an answer.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::channel::{mpsc, oneshot};
use futures::{StreamExt, stream};
use hyper::StatusCode;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE};
use hyper::http::{request, response};
use serde::{Deserialize, Serialize};

use super::completion::{self, Meaning, Progress, Splitter, Tokens};
use super::context;
use super::echo::Echo;
use super::key::{self, Endpoint, Wanted};
use super::refusal::Refusal;
use super::upstream::{self, Download, Upload};
use crate::client::Redaction;
use crate::client::policy::NotTaped;
use crate::tools::Call;

/// A longer response is passed on, and not recorded.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;
/// A longer event, such as an image, is several items. Escaping cannot make one exceed 1 MiB.
pub(super) const MAX_ITEM_BYTES: usize = 128 * 1024;

/// The result of the tool. Recordings depend on its form, and on the items being text.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Recorded {
    pub(super) stream: bool,
    /// Of a stream, the terminal event. So no caller sees that before the answer is recorded.
    pub(super) body: String,
    pub(super) tokens: Tokens,
    /// Of a lasting refusal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) status: Option<u16>,
    /// Whether a client for Azure had a function for its tokens, and so takes no API key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) token_provider: bool,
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
    pub(super) wanted: Wanted,
    pub(super) is_taped: bool,
    pub(super) echo: Option<Arc<Echo>>,
}

/// What is to be recorded, or why nothing is.
type Outcome = Result<Recorded, NotTaped>;

/// Makes the call. `report` is told its tokens if the upstream accepts it, and why it is not
/// recorded. That happens before the own caller's response ends.
pub(super) async fn record(
    call: Call,
    outgoing: Outgoing,
    own: oneshot::Sender<Own>,
    report: impl FnOnce(Option<Tokens>, Option<&NotTaped>),
) -> Result<Recorded, Unrecorded> {
    let Outgoing { endpoint, head, body, timeout, credentials, wanted, is_taped, echo } = outgoing;
    let echo = echo.filter(|_| is_taped);
    let mut recorder = Recorder {
        endpoint,
        request: body.clone(),
        credentials,
        token_provider: has_token_provider(&head),
        wanted,
        echo,
        progress: Progress::default(),
    };
    let sent = upstream::send(head, Upload::Whole(body), timeout).await;
    let is_accepted = sent.as_ref().is_ok_and(|(head, _)| head.status == StatusCode::OK);
    let (response, outcome) = match sent {
        Err(refusal) => (Own::Refused(refusal), because("the upstream did not respond")),
        Ok((head, download)) if is_compressed(&head) => {
            (Own::Passed(head, download), because("the response is compressed"))
        }
        Ok((head, download)) if is_accepted && is_stream(endpoint, &head) => {
            let ((events, queue), (ended, ending)) = (mpsc::unbounded(), oneshot::channel());
            // The call goes on if its caller has left.
            drop(own.send(Own::Stream(head, queue, ending)));
            let (ending, outcome) = recorder.stream(&call, download, &events).await;
            report(Some(recorder.progress.tokens), outcome.as_ref().err());
            drop(ended.send(ending));
            return outcome.map_err(|_| Unrecorded);
        }
        Ok((head, download)) if is_accepted || is_taped && completion::may_last(head.status) => {
            recorder.whole(head, download).await
        }
        Ok((head, download)) => {
            let outcome = because(&with_status(head.status));
            (Own::Passed(head, download), outcome)
        }
    };
    report(is_accepted.then_some(recorder.progress.tokens), outcome.as_ref().err());
    drop(own.send(response));
    outcome.map_err(|_| Unrecorded)
}

/// Whether a request to Azure has a token that is not from a variable.
fn has_token_provider(head: &request::Parts) -> bool {
    key::has_api_version(&head.uri.to_string())
        && !head.headers.contains_key("api-key")
        && std::env::var_os("AZURE_OPENAI_AD_TOKEN").is_none()
}

fn because(why: &str) -> Outcome {
    Err(NotTaped::because(why))
}

fn with_status(status: StatusCode) -> String {
    format!("the upstream answered with status {}", status.as_u16())
}

fn is_stream(endpoint: Endpoint, head: &response::Parts) -> bool {
    head.headers
        .get(CONTENT_TYPE)
        .is_some_and(|it| it.as_bytes().starts_with(endpoint.stream_type().as_ref()))
}

fn is_compressed(head: &response::Parts) -> bool {
    head.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity")
}

const BROKE_OFF: &str = "the response broke off";
const TOO_LARGE: &str = "the response is too large";
const NO_ANSWER: &str = "the response is no complete answer";

struct Recorder {
    endpoint: Endpoint,
    request: Bytes,
    credentials: Vec<String>,
    token_provider: bool,
    wanted: Wanted,
    /// Set if the repeated fields of the request are to be checked for secrets.
    echo: Option<Arc<Echo>>,
    progress: Progress,
}

impl Recorder {
    async fn whole(&mut self, head: response::Parts, mut download: Download) -> (Own, Outcome) {
        let mut body = BytesMut::new();
        while let Some(piece) = download.next().await {
            match piece {
                Ok(piece) => body.extend_from_slice(&piece),
                Err(error) => return (Own::Refused(broken(&error)), because(BROKE_OFF)),
            }
            if body.len() > MAX_RESPONSE_BYTES {
                return (Own::Passed(head, prepend([body.freeze()], download)), because(TOO_LARGE));
            }
        }
        let body = body.freeze();
        match self.recorded(head.status, &body) {
            Ok(recorded) => (Own::Whole(head, body), Ok(recorded)),
            outcome => (Own::Passed(head, prepend([body], download)), outcome),
        }
    }

    fn recorded(&mut self, status: StatusCode, body: &[u8]) -> Outcome {
        let body = self.recordable(body)?.into_owned();
        if status == StatusCode::OK {
            let Some(tokens) = completion::finished(self.endpoint, &body) else {
                return because(NO_ANSWER);
            };
            self.progress.tokens = tokens;
        } else if completion::is_about_account(&body) {
            return because(&with_status(status));
        }
        let status = (status != StatusCode::OK).then_some(status.as_u16());
        Ok(Recorded {
            stream: false,
            body,
            tokens: self.progress.tokens,
            status,
            token_provider: self.token_provider,
        })
    }

    async fn stream(
        &mut self,
        call: &Call,
        mut download: Download,
        own: &mpsc::UnboundedSender<Bytes>,
    ) -> (Ending, Outcome) {
        let (mut splitter, mut total, mut has_ended) = (Splitter::new(self.endpoint), 0, false);
        let (unsent, outcome) = loop {
            // Some servers leave out the empty line after the last event.
            let event = splitter.next_event().or_else(|| has_ended.then(|| splitter.take_rest()));
            if let Some(event) = event {
                match self.take_event(call, &event) {
                    Ok(None) => drop(own.unbounded_send(event)),
                    Ok(Some(recorded)) => return (Ending::Last(event), Ok(recorded)),
                    Err(why) => break (event, Err(why)),
                }
            } else if total > MAX_RESPONSE_BYTES {
                break (Bytes::new(), because(TOO_LARGE));
            } else {
                match download.next().await {
                    Some(Ok(piece)) => {
                        total += piece.len();
                        splitter.push(&piece);
                    }
                    Some(Err(error)) => {
                        return (
                            Ending::Unrecorded(break_off(&broken(&error))),
                            because(BROKE_OFF),
                        );
                    }
                    None => has_ended = true,
                }
            }
        };
        (Ending::Unrecorded(prepend([unsent, splitter.take_rest()], download)), outcome)
    }

    /// Returns the result after the last event. An empty event is the end of the stream.
    fn take_event(&mut self, call: &Call, event: &[u8]) -> Result<Option<Recorded>, NotTaped> {
        let text = self.recordable(event)?;
        match self.progress.read(self.endpoint, self.wanted, &text) {
            Meaning::Last => {}
            Meaning::More if text.is_empty() && self.progress.has_finished(self.wanted) => {}
            Meaning::More if !text.is_empty() => {
                return if emit(call, &text) {
                    Ok(None)
                } else {
                    Err(NotTaped::because(TOO_LARGE))
                };
            }
            Meaning::More | Meaning::Error => return Err(NotTaped::because(NO_ANSWER)),
        }
        // A model spells a key over several events.
        self.progress.texts.texts().try_for_each(|text| self.check_credentials(&text))?;
        let (body, tokens) = (text.into_owned(), self.progress.tokens);
        Ok(Some(Recorded {
            stream: true,
            body,
            tokens,
            status: None,
            token_provider: self.token_provider,
        }))
    }

    /// A body or an event as it is recorded.
    fn recordable<'a>(&self, bytes: &'a [u8]) -> Result<Cow<'a, str>, NotTaped> {
        let text = std::str::from_utf8(bytes).map_err(|_| NotTaped::because(NO_ANSWER))?;
        let text = match &self.echo {
            Some(echo) => echo.hidden(text, &Redaction::default()),
            None => text.into(),
        };
        self.check_credentials(&text)?;
        if self.endpoint == Endpoint::Ollama {
            context::check(&self.request, &text)?;
        }
        Ok(text)
    }

    fn check_credentials(&self, text: &str) -> Result<(), NotTaped> {
        if self.credentials.iter().any(|secret| text.contains(secret)) {
            let why = "the response contains a secret, the API key of its request".to_owned();
            return Err(NotTaped { why, is_failure: true });
        }
        Ok(())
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
