//! Reads requests and makes responses.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};

use super::Body;

/// The content type of server-sent events.
pub(crate) const EVENT_STREAM: &str = "text/event-stream";
/// How long a client may pause while it sends a body.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// The token of the header `Authorization: Bearer TOKEN`.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Why the body of a request was not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body of the request has more than {} MiB", .0 >> 20)]
    TooLarge(usize),
    #[error("the body of the request is incomplete")]
    Incomplete,
}

/// Reads a whole body of at most `limit` bytes. A longer one is read to its end too, since most
/// clients look at the response only then.
pub(crate) async fn read_body(mut body: Incoming, limit: usize) -> Result<Bytes, BodyError> {
    let mut bytes = (body.size_hint().lower() <= limit as u64).then(BytesMut::new);
    loop {
        match tokio::time::timeout(BODY_IDLE_TIMEOUT, body.frame()).await {
            Ok(None) => return bytes.map(BytesMut::freeze).ok_or(BodyError::TooLarge(limit)),
            Ok(Some(Ok(frame))) => {
                let data = frame.into_data().unwrap_or_default();
                bytes = bytes.filter(|bytes| bytes.len() + data.len() <= limit);
                if let Some(bytes) = &mut bytes {
                    bytes.extend_from_slice(&data);
                }
            }
            _ => return Err(BodyError::Incomplete),
        }
    }
}

/// A response whose body is complete.
pub(crate) fn whole(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Body> {
    let body = Full::new(body.into()).map_err(|never| match never {}).boxed_unsync();
    response(status, content_type, body)
}

pub(crate) fn json(status: StatusCode, value: &serde_json::Value) -> Response<Body> {
    whole(status, "application/json", value.to_string())
}

/// A response of server-sent events; see [`event`]. The stream is dropped when the client leaves.
pub(crate) fn events(events: impl Stream<Item = Bytes> + Send + 'static) -> Response<Body> {
    let frames = events.map(|event| Ok(Frame::data(event)));
    response(StatusCode::OK, EVENT_STREAM, StreamBody::new(frames).boxed_unsync())
}

/// A server-sent event. Compact JSON has no line breaks, so no data can pass for another event.
pub(crate) fn event(name: &'static str, data: &impl serde::Serialize) -> Bytes {
    let data = serde_json::to_string(data).expect("the keys of an event's maps are text");
    format!("event: {name}\ndata: {data}\n\n").into()
}

fn response(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
