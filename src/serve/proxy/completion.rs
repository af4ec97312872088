//! Reads responses of models: where an event ends, whether the answer is complete, and how many
//! tokens it took.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::key::Endpoint;

/// The tokens of a call, as its response reports them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Tokens {
    pub(crate) input: u64,
    pub(crate) output: u64,
}

impl Tokens {
    /// Takes the counts of a body or event. Those of later events include the earlier ones.
    fn update(&mut self, json: &Value) {
        for usage in [&json["usage"], &json["message"]["usage"], &json["response"]["usage"]] {
            let sum = |names: &[&str]| {
                names.iter().filter_map(|name| usage[name].as_u64()).fold(0, u64::saturating_add)
            };
            // Messages count the tokens of the provider's prompt cache separately.
            let cached = sum(&["cache_creation_input_tokens", "cache_read_input_tokens"]);
            let input = sum(&["prompt_tokens"]).max(sum(&["input_tokens"]).saturating_add(cached));
            self.input = self.input.max(input);
            self.output = self.output.max(sum(&["completion_tokens"]).max(sum(&["output_tokens"])));
        }
    }
}

/// The tokens of a response that is not streamed. `None` unless it is a finished answer: some
/// servers report errors with status 200.
pub(super) fn finished(endpoint: Endpoint, body: &str) -> Option<Tokens> {
    let json: Value = serde_json::from_str(body).ok()?;
    let answer = match endpoint {
        Endpoint::Chat => "choices",
        Endpoint::Responses => "output",
        Endpoint::Embeddings => "data",
        Endpoint::Messages => "content",
    };
    let is_unfinished = endpoint == Endpoint::Responses
        && json["status"].as_str().is_some_and(|it| !["completed", "incomplete"].contains(&it));
    let mut tokens = Tokens::default();
    tokens.update(&json);
    (json[answer].is_array() && !is_error(&json) && !is_unfinished).then_some(tokens)
}

fn is_error(json: &Value) -> bool {
    let choices = json["choices"].as_array().map_or(&[][..], Vec::as_slice);
    !json["error"].is_null() || choices.iter().any(|choice| choice["finish_reason"] == "error")
}

/// What an event means for its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Meaning {
    More,
    /// The answer is complete.
    Last,
    Error,
}

/// Interprets one server-sent event, and updates `tokens` from it.
pub(super) fn meaning(endpoint: Endpoint, event: &str, tokens: &mut Tokens) -> Meaning {
    let field = |name: &'static str| {
        event.split(['\r', '\n']).filter_map(move |line| Some(line.strip_prefix(name)?.trim()))
    };
    let data = field("data:").collect::<Vec<_>>().join("\n");
    let json: Value = match serde_json::from_str(&data) {
        Ok(json) => json,
        Err(_) if data == "[DONE]" && endpoint == Endpoint::Chat => return Meaning::Last,
        // llama.cpp has sent errors in a field of this name.
        Err(_) if data.is_empty() && field("error:").next().is_none() => Value::Null,
        Err(_) => return Meaning::Error,
    };
    tokens.update(&json);
    let name = field("event:").next();
    match (endpoint, json["type"].as_str().or(name).unwrap_or_default()) {
        _ if is_error(&json) || name == Some("error") => Meaning::Error,
        (_, "error" | "response.failed") => Meaning::Error,
        (Endpoint::Responses, "response.completed" | "response.incomplete")
        | (Endpoint::Messages, "message_stop") => Meaning::Last,
        _ => Meaning::More,
    }
}

/// Cuts bytes into server-sent events, each with the empty line that ends it. No byte is changed.
#[derive(Default)]
pub(super) struct Splitter {
    buffer: BytesMut,
    /// How much of the buffer is known to hold no end of an event.
    scanned: usize,
    /// Where the line that is being scanned begins.
    line_start: usize,
}

impl Splitter {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    pub(super) fn next_event(&mut self) -> Option<Bytes> {
        while let Some(offset) = memchr::memchr2(b'\n', b'\r', &self.buffer[self.scanned..]) {
            let line_end = self.scanned + offset;
            self.scanned = match self.buffer[line_end..] {
                // A line feed may follow.
                [b'\r'] => return None,
                [b'\r', b'\n', ..] => line_end + 2,
                _ => line_end + 1,
            };
            if std::mem::replace(&mut self.line_start, self.scanned) == line_end {
                self.line_start = 0;
                return Some(self.buffer.split_to(std::mem::take(&mut self.scanned)).freeze());
            }
        }
        self.scanned = self.buffer.len();
        None
    }

    /// Takes the bytes that were not returned as an event.
    pub(super) fn take_rest(&mut self) -> Bytes {
        std::mem::take(self).buffer.freeze()
    }
}
