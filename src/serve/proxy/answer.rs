//! Answers a request that can be recorded: from a recording, from another caller's call, or by a
//! call of its own.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::FusedFuture;
use futures::{FutureExt, StreamExt, stream};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::header::HeaderValue;
use hyper::http::response;
use hyper::{Response, StatusCode};
use serde_json::Value;
use tokio::runtime::Handle;

use super::completion::Tokens;
use super::echo::Echo;
use super::key::{Endpoint, Key};
use super::outline::{first_difference, outline};
use super::recording::{
    self, Ending, MAX_ITEM_BYTES, Outgoing, Own, Recorded, Unrecorded, break_off,
};
use super::refusal::Refusal;
use super::samples::Sample;
use super::upstream::Download;
use crate::client::policy::NotTaped;
use crate::id::{ContentId, Digest};
use crate::live::Events;
use crate::node::activity::Credit;
use crate::node::spawn;
use crate::serve::door::{Body, http};
use crate::serve::tally::Tally;
use crate::stream::{Diagnostic, Event};
use crate::tools::{Call, Called, Host, Miss, Redaction, ToolFailure};

/// Recordings are found under these three.
pub(super) const TOOL_NAME: &str = "model";
const TOOL_VERSION: u32 = 1;
const TOOL_IDENTITY: &str = "evalmesh/proxy";

type Outcome = Result<Called<Recorded>, ToolFailure<Unrecorded>>;

/// Counts a call of a model that was made or avoided, for `evalmesh saved`.
fn count(host: &Host, model: &str, tokens: Tokens, is_avoided: bool) {
    host.credit(Credit::Model {
        name: model.into(),
        is_avoided,
        input_tokens: tokens.input,
        output_tokens: tokens.output,
    });
}

/// The request, until the tool's function or the first event of another caller's call takes it. So
/// a caller gets the events of one call only.
type Unsent = Arc<Mutex<Option<(Outgoing, oneshot::Sender<Own>)>>>;

fn take(unsent: &Unsent) -> Option<(Outgoing, oneshot::Sender<Own>)> {
    unsent.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// One request in progress.
struct Exchange {
    host: Host,
    model: String,
    sample: Sample,
    endpoint: Endpoint,
    echo: Option<Arc<Echo>>,
    tally: Tally,
    /// Why the tape has not taken the answer.
    not_taped: Arc<OnceLock<NotTaped>>,
    /// The tool that has sent the request.
    caller: Option<Call>,
    /// That of the answer, once it has ended.
    digest: Arc<OnceLock<Digest>>,
}

pub(super) async fn answer(
    host: Host,
    tally: Tally,
    key: Key,
    sample: Sample,
    outgoing: Outgoing,
    caller: Option<Call>,
) -> Result<Response<Body>, Refusal> {
    // A tape has no producers.
    let caller = caller.filter(|_| host.tape_path().is_none());
    let not_taped = Arc::default();
    let mut exchange = Exchange {
        host: host.reporting_to(Arc::clone(&not_taped)),
        model: key.model(),
        sample,
        endpoint: outgoing.endpoint,
        echo: outgoing.echo.clone(),
        tally,
        not_taped,
        caller,
        digest: Arc::default(),
    };
    let (sender, mut own) = oneshot::channel();
    let redaction = outgoing
        .credentials
        .iter()
        .fold(Redaction::default(), |rules, secret| rules.secret_value(secret));
    let unsent = Arc::new(Mutex::new(Some((outgoing, sender))));
    let outline = exchange.host.tape_path().is_none().then(|| outline(&key));
    let start = |exchange: &Exchange| {
        exchange.start(&key, outline.as_deref(), redaction.clone(), Arc::clone(&unsent))
    };
    let may_fall_back = exchange.endpoint == Endpoint::Models && exchange.sample.is_counted();
    let mut events = start(&exchange);
    loop {
        let event = tokio::select! {
            biased;
            sent = &mut own, if !own.is_terminated() => match sent {
                Ok(own) => return exchange.own(own, events).await,
                Err(oneshot::Canceled) => continue,
            },
            event = events.next() => event,
        };
        match event {
            Some(Event::Chunk(item)) if take(&unsent).is_some() => {
                exchange.caller.iter().for_each(Call::begin_replay);
                return Ok(exchange.shared(item, events));
            }
            Some(Event::End(Err(ToolFailure::Missing(_))))
                if may_fall_back && exchange.sample.number > 0 =>
            {
                // A list that is asked for more often than in the recording stays as it was last.
                exchange.sample = Sample::fixed(exchange.sample.number - 1);
                events = start(&exchange);
            }
            Some(Event::End(outcome)) => {
                return match (own.try_recv(), outcome) {
                    (Ok(Some(own)), outcome) => {
                        exchange.check_stored(&outcome);
                        exchange.own(own, events).await
                    }
                    (_, Ok(Called { value, id, .. })) => {
                        exchange.caller.iter().for_each(Call::begin_replay);
                        exchange.end_replay(id);
                        Ok(exchange.hit(value))
                    }
                    (_, Err(failure)) => Err(exchange.explain(failure, outline.as_deref())),
                };
            }
            Some(_) => {}
            None => return Err(shared_call_failed()),
        }
    }
}

impl Exchange {
    /// Calls the tool. Its arguments are the outline if there is one, or else the whole request.
    fn start(
        &self,
        key: &Key,
        outline: Option<&str>,
        redaction: Redaction,
        unsent: Unsent,
    ) -> Events<String, Outcome> {
        let (host, model, tally) = (self.host.clone(), self.model.clone(), self.tally.clone());
        let calls_model = self.endpoint.calls_model();
        let function = move |call: Call, _: Value| {
            let (host, model, tally) = (host.clone(), model.clone(), tally.clone());
            let unsent = take(&unsent);
            async move {
                let (outgoing, own) = unsent.ok_or(Unrecorded)?;
                let records = u64::from(host.records());
                tally.add(|counts| {
                    counts.misses += 1;
                    counts.unfinished += records;
                });
                let report = |tokens: Option<Tokens>, unrecorded: Option<&NotTaped>| {
                    if let Some(tokens) = tokens.filter(|_| calls_model) {
                        count(&host, &model, tokens, false);
                    }
                    if let Some(call) = unrecorded.filter(|_| host.records()) {
                        tally.add_unrecorded(call);
                    }
                    tally.add(|counts| counts.unfinished -= records);
                };
                recording::record(call, outgoing, own, report).await
            }
        };
        let tool = self.host.tool(TOOL_NAME, TOOL_VERSION, function);
        let tool = tool.observed().new_identity(TOOL_IDENTITY).sample(self.sample.number);
        let digest = self.caller.as_ref().map(|_| Arc::clone(&self.digest));
        match outline {
            Some(outline) => {
                tool.key(&key.digest.to_string()).direct_events(&outline.into(), false, digest)
            }
            None => tool.key(&()).redaction(redaction).direct_events(&key.request, false, digest),
        }
    }

    fn end_replay(&self, question: Option<ContentId>) {
        if let Some(caller) = &self.caller {
            caller.end_replay(question.zip(self.digest.get().copied()));
        }
    }

    /// Counts an answer of the own call that was complete, and yet is not stored.
    fn check_stored(&self, outcome: &Outcome) {
        if outcome.as_ref().is_ok_and(|called| called.id.is_none()) && self.host.records() {
            let by_node = NotTaped::because("the node could not store the answer");
            self.tally.add_unrecorded(self.not_taped.get().unwrap_or(&by_node));
        }
    }

    async fn until_stored(&self, mut events: Events<String, Outcome>) {
        while let Some(event) = events.next().await {
            if let Event::End(outcome) = event {
                self.check_stored(&outcome);
            }
        }
    }

    /// The response of the caller's own call. Its end waits until the answer is recorded.
    async fn own(
        mut self,
        own: Own,
        events: Events<String, Outcome>,
    ) -> Result<Response<Body>, Refusal> {
        let number = self.sample.number;
        let response = match own {
            Own::Refused(refusal) => return Err(refusal),
            Own::Passed(head, download) => passed(head, download),
            Own::Whole(head, body) => {
                self.until_stored(events).await;
                self.sample.use_up();
                let body = Full::new(body).map_err(|never| match never {}).boxed_unsync();
                Response::from_parts(head, body)
            }
            Own::Stream(head, queue, ending) => {
                self.sample.use_up();
                let records = self.host.records();
                let mut stored = async move {
                    let ending = ending.await;
                    if matches!(ending, Ok(Ending::Last(_))) {
                        self.until_stored(events).await;
                    }
                    Some((self.sample, ending.ok()))
                }
                .boxed();
                if records {
                    // An answer that is not stored is counted even if its caller has left.
                    stored =
                        spawn(&Handle::current(), stored).map(Result::unwrap_or_default).boxed();
                }
                let end = stored.map(|stored| match stored {
                    Some((_, Some(Ending::Last(event)))) => stream::iter([Ok(event)]).boxed(),
                    Some((mut sample, ending)) => {
                        sample.give_back();
                        match ending {
                            Some(Ending::Unrecorded(rest)) => rest,
                            _ => break_off(&shared_call_failed()),
                        }
                    }
                    None => break_off(&shared_call_failed()),
                });
                passed(head, queue.map(Ok).chain(stream::once(end).flatten()).boxed())
            }
        };
        Ok(labelled(response, "miss", number))
    }

    /// A stream that is recorded, or that another caller records.
    fn shared(mut self, first: String, events: Events<String, Outcome>) -> Response<Body> {
        self.sample.use_up();
        let (number, content_type) = (self.sample.number, self.endpoint.stream_type());
        let text = |text: String| stream::iter([Ok(Bytes::from(text))]).boxed();
        let mut begun = String::new();
        let events = stream::iter([Event::Chunk(first)]).chain(events);
        let download = events.flat_map(move |event| match event {
            Event::Chunk(item) => {
                // A long event is several items, each cut within a character of the limit.
                let may_go_on = item.len() + 4 > MAX_ITEM_BYTES && !item.ends_with("\n\n");
                begun += &item;
                if may_go_on && self.echo.is_some() {
                    return stream::empty().boxed();
                }
                text(self.restored(std::mem::take(&mut begun)))
            }
            Event::End(Ok(Called { value, id, .. })) if value.stream => {
                self.end_replay(id);
                self.avoid(value.tokens);
                text(self.restored(std::mem::take(&mut begun)) + &self.restored(value.body))
            }
            Event::End(_) | Event::Diagnostic(Diagnostic::Mismatch | Diagnostic::WrongItem(_)) => {
                self.sample.give_back();
                break_off(&shared_call_failed())
            }
            Event::Started(_) | Event::Diagnostic(_) => stream::empty().boxed(),
        });
        let (head, _) = http::whole(StatusCode::OK, content_type, "").into_parts();
        labelled(passed(head, download.boxed()), "hit", number)
    }

    /// A recorded body or event, with the fields that it repeats from this request.
    fn restored(&self, text: String) -> String {
        match &self.echo {
            Some(echo) => echo.restored(&text),
            None => text,
        }
    }

    /// A recorded answer without items.
    fn hit(mut self, recorded: Recorded) -> Response<Body> {
        self.sample.use_up();
        self.avoid(recorded.tokens);
        let content_type =
            if recorded.stream { self.endpoint.stream_type() } else { "application/json" };
        let status = recorded.status.and_then(|status| StatusCode::from_u16(status).ok());
        let body = self.restored(recorded.body);
        let response = http::whole(status.unwrap_or(StatusCode::OK), content_type, body);
        labelled(response, "hit", self.sample.number)
    }

    fn avoid(&self, tokens: Tokens) {
        self.tally.add(|counts| {
            counts.hits += 1;
            counts.tokens_saved =
                counts.tokens_saved.saturating_add(tokens.input).saturating_add(tokens.output);
        });
        if self.endpoint.calls_model() {
            count(&self.host, &self.model, tokens, true);
        }
    }

    fn explain(&self, failure: ToolFailure<Unrecorded>, outline: Option<&str>) -> Refusal {
        let miss = match failure {
            ToolFailure::Missing(miss) => miss,
            ToolFailure::Node(error) if outline.is_none() => return Refusal::tape(&error),
            ToolFailure::Node(error) => return Refusal::node(&error),
            ToolFailure::Tool(Unrecorded) => return shared_call_failed(),
        };
        self.tally.add(|counts| counts.misses += 1);
        let why = match (&miss, outline) {
            (Miss::NeverSeen(Some(nearest)), Some(outline)) => format!(
                "the nearest recording is {}, and the first difference is {}",
                nearest.id.short(),
                first_difference(outline, &nearest.arguments)
            ),
            _ => miss.to_string(),
        };
        let (model, number) = (&self.model, self.sample.number);
        Refusal::missing(format!(
            "sample {number} of this call of {model} is not recorded, and the policy allows only \
             replay: {why}"
        ))
    }
}

fn shared_call_failed() -> Refusal {
    let message = "the call that this request shared has failed; send it again";
    Refusal::new(StatusCode::BAD_GATEWAY, "upstream", message)
}

/// A response whose body is sent as it arrives.
pub(super) fn passed(head: response::Parts, download: Download) -> Response<Body> {
    let frames = download.then(async |piece| {
        if piece.is_err() {
            // hyper drops what it has not yet written when a body fails.
            tokio::task::yield_now().await;
        }
        piece.map(Frame::data).map_err(Into::into)
    });
    Response::from_parts(head, StreamBody::new(frames).boxed_unsync())
}

fn labelled(mut response: Response<Body>, cache: &'static str, sample: u32) -> Response<Body> {
    response.headers_mut().insert(super::CACHE_HEADER, HeaderValue::from_static(cache));
    response.headers_mut().insert(super::SAMPLE_HEADER, sample.into());
    response
}
