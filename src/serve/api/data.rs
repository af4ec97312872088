//! The bytes in the requests and events of programs: text, base64, or attachments after the JSON.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::ApiError;
use crate::serve::door::http;
use crate::tools::Any;

/// Bytes in a request.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or {\"$bytes\": BASE64}")]
pub(super) enum Data {
    Text(String),
    Bytes {
        #[serde(rename = "$bytes")]
        base64: String,
    },
    Attached {
        #[serde(rename = "$attached")]
        number: usize,
    },
}

impl Data {
    pub(super) fn bytes(self, attachments: &[Bytes]) -> Result<Bytes, ApiError> {
        match self {
            Self::Text(text) => Ok(text.into()),
            Self::Bytes { base64 } => BASE64_STANDARD
                .decode(base64)
                .map(Bytes::from)
                .map_err(|error| ApiError::Invalid(format!("`$bytes` is not base64: {error}"))),
            Self::Attached { number } => attachments
                .get(number)
                .cloned()
                .ok_or_else(|| ApiError::Invalid(format!("there is no attachment {number}"))),
        }
    }
}

/// Makes one event, with its long bytes as attachments if the client takes them.
pub(super) struct EventWriter {
    takes_attachments: bool,
    attachments: Vec<Bytes>,
}

impl EventWriter {
    pub(super) fn new(takes_attachments: bool) -> Self {
        Self { takes_attachments, attachments: Vec::new() }
    }

    /// What stands for these bytes in the event's data.
    pub(super) fn bytes(&mut self, bytes: Bytes) -> Json {
        if !self.takes_attachments || bytes.len() < MIN_ATTACHED_BYTES {
            return Any::bytes(&bytes);
        }
        self.attachments.push(bytes);
        json!({ "$attached": self.attachments.len() - 1 })
    }

    /// The event, whose data is an object, and its attachments.
    pub(super) fn finish(mut self, name: &'static str, mut data: Json) -> Vec<Bytes> {
        if !self.attachments.is_empty() {
            data["attachments"] = self.attachments.iter().map(Bytes::len).collect();
        }
        self.attachments.insert(0, http::event(name, &data));
        self.attachments
    }
}

/// Anything shorter is not worth a write of its own.
const MIN_ATTACHED_BYTES: usize = 16 * 1024;
