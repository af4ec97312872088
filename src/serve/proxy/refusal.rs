//! The proxy's own errors, in a form that the SDKs of both providers show.

use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use crate::error::EvalError;
use crate::serve::door::{Body, http};

#[derive(Debug)]
pub(super) struct Refusal {
    status: StatusCode,
    kind: &'static str,
    message: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, kind: &'static str, message: impl Into<String>) -> Self {
        Self { status, kind, message: message.into() }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid", message)
    }

    /// Nothing is recorded, and the policy forbids a call.
    pub(super) fn missing(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "missing", message)
    }

    pub(super) fn tape(error: &EvalError) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "tape", error.to_string())
    }

    pub(super) fn node(error: &impl std::fmt::Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "node", error.to_string())
    }

    pub(super) fn response(&self) -> Response<Body> {
        let mut response = http::json(self.status, &self.json());
        if self.status.is_client_error() {
            response.headers_mut().insert("x-should-retry", HeaderValue::from_static("false"));
        }
        response
    }

    /// For a stream that has begun.
    pub(super) fn event(&self) -> Bytes {
        http::event("error", &self.json())
    }

    /// `kind` is the field of the JSON API, and `type` that of the providers.
    fn json(&self) -> Value {
        let (kind, message) = (self.kind, format!("evalmesh: {}", self.message));
        let error = json!({ "type": format!("evalmesh_{kind}"), "kind": kind, "message": message });
        json!({ "type": "error", "error": error })
    }
}

impl From<http::BodyError> for Refusal {
    fn from(error: http::BodyError) -> Self {
        match error {
            http::BodyError::TooLarge(_) => {
                Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", error.to_string())
            }
            http::BodyError::Incomplete => Self::invalid(error.to_string()),
        }
    }
}
