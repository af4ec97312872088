//! Reads responses of models: where an event ends, whether the answer is complete, and how many
//! tokens it took.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::key::{Endpoint, Wanted};
use crate::node::redaction::Joined;

/// The words in a `finish_reason` by which servers say that they have given up.
const BROKEN_OFF: [&str; 4] = ["abort", "cancel", "error", "insufficient"];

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
        // Gemini and Ollama.
        let count = |value: &Value| value.as_u64().unwrap_or(0);
        let usage = &json["usageMetadata"];
        let output = count(&usage["candidatesTokenCount"])
            .saturating_add(count(&usage["thoughtsTokenCount"]));
        self.input = self
            .input
            .max(count(&usage["promptTokenCount"]))
            .max(count(&json["prompt_eval_count"]));
        self.output = self.output.max(output).max(count(&json["eval_count"]));
    }
}

/// The tokens of a response that is not streamed. `None` unless it is a finished answer: some
/// servers report errors with status 200.
pub(super) fn finished(endpoint: Endpoint, body: &str) -> Option<Tokens> {
    let json: Value = serde_json::from_str(body).ok()?;
    let has_list = |name: &str| json[name].is_array();
    let is_answer = match endpoint {
        Endpoint::Chat => has_list("choices"),
        Endpoint::Responses => has_list("output"),
        Endpoint::Embeddings => has_list("data"),
        Endpoint::Messages => has_list("content"),
        Endpoint::Gemini => has_list("candidates") || is_blocked(&json),
        Endpoint::Ollama => json["done"] == true,
        Endpoint::Vectors => has_list("embeddings") || !json["embedding"].is_null(),
        Endpoint::TokenCount => json["input_tokens"].is_u64() || json["totalTokens"].is_u64(),
        Endpoint::Models => json.is_object() || json.is_array(),
    };
    let is_unfinished = endpoint == Endpoint::Responses && is_unfinished(&json);
    let mut tokens = Tokens::default();
    tokens.update(&json);
    (is_answer && !is_error(&json) && !is_unfinished).then_some(tokens)
}

/// Whether an error with this status may be about the request, and so would be the same next time.
pub(super) fn may_last(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 404 | 413 | 415 | 422)
}

/// Whether an error is about the account. Gemini reports a wrong key with status 400, and Anthropic
/// and `OpenAI` a lack of credit.
pub(super) fn is_about_account(body: &str) -> bool {
    let body = body.to_ascii_lowercase();
    ["api key", "api_key", "billing", "credit balance", "quota", "usage limit"]
        .iter()
        .any(|words| body.contains(words))
}

/// Whether Gemini has declined the prompt.
fn is_blocked(json: &Value) -> bool {
    json["promptFeedback"]["blockReason"].is_string()
}

fn is_error(json: &Value) -> bool {
    let choices = json["choices"].as_array().map_or(&[][..], Vec::as_slice);
    let mut reasons = choices.iter().filter_map(|choice| choice["finish_reason"].as_str());
    let is_broken_off = |reason: &str| BROKEN_OFF.iter().any(|word| reason.contains(word));
    !json["error"].is_null() || reasons.any(is_broken_off)
}

/// Whether an object of `/responses` is still under way, has failed or was cancelled.
fn is_unfinished(response: &Value) -> bool {
    response["status"].as_str().is_some_and(|it| !["completed", "incomplete"].contains(&it))
}

/// What an event means for its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Meaning {
    More,
    /// The answer is complete.
    Last,
    Error,
}

/// What the events of a stream have said so far.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) tokens: Tokens,
    pub(super) texts: Joined,
    /// Whether each choice has finished, by its index.
    choices: BTreeMap<u64, bool>,
    /// Whether the latest piece is of a choice that has not finished.
    is_within_choice: bool,
    /// Whether the tokens were counted with the latest choice, or after it.
    has_usage: bool,
    is_blocked: bool,
}

impl Progress {
    /// Interprets one event.
    pub(super) fn read(&mut self, endpoint: Endpoint, wanted: Wanted, event: &str) -> Meaning {
        let field = |name: &'static str| {
            event.split(['\r', '\n']).filter_map(move |line| Some(line.strip_prefix(name)?.trim()))
        };
        let data = match endpoint {
            Endpoint::Ollama => event.trim().to_owned(),
            _ => field("data:").collect::<Vec<_>>().join("\n"),
        };
        let json: Value = match serde_json::from_str(&data) {
            Ok(json) => json,
            // A gateway may send this also when its own upstream has broken off.
            Err(_) if data == "[DONE]" && endpoint == Endpoint::Chat => {
                return if self.has_choices(wanted) { Meaning::Last } else { Meaning::Error };
            }
            // Gemini sends errors as bare JSON, and llama.cpp has sent them in a field `error`.
            Err(_) if event.starts_with('{') || field("error:").next().is_some() => {
                return Meaning::Error;
            }
            Err(_) if data.is_empty() => Value::Null,
            Err(_) => return Meaning::Error,
        };
        self.tokens.update(&json);
        self.texts.push(&json);
        // Some servers put a count, or zeros in its place, into each event.
        let has_count = json["usage"]["completion_tokens"].as_u64().is_some_and(|it| it > 0);
        self.has_usage = has_count || self.has_usage && json["choices"][0].is_null();
        self.is_blocked |= is_blocked(&json);
        for (list, reason) in [("choices", "finish_reason"), ("candidates", "finishReason")] {
            for choice in json[list].as_array().into_iter().flatten() {
                let has_finished = choice[reason].as_str().is_some_and(|it| !it.is_empty());
                let index = choice["index"].as_u64().unwrap_or(0);
                let is_finished = self.choices.entry(index).or_default();
                *is_finished |= has_finished;
                // The usage may come with an empty piece of any index.
                if has_finished || json["usage"].is_null() {
                    self.is_within_choice = !*is_finished;
                }
            }
        }
        let name = field("event:").next();
        match (endpoint, json["type"].as_str().or(name).unwrap_or_default()) {
            _ if is_error(&json) || name == Some("error") => Meaning::Error,
            (_, "error" | "response.failed") => Meaning::Error,
            (Endpoint::Responses, "response.completed" | "response.incomplete")
                if is_unfinished(&json["response"]) || is_error(&json["response"]) =>
            {
                Meaning::Error
            }
            (Endpoint::Responses, "response.completed" | "response.incomplete")
            | (Endpoint::Messages, "message_stop") => Meaning::Last,
            (Endpoint::Ollama, _) if json["done"] == true => Meaning::Last,
            _ => Meaning::More,
        }
    }

    /// Whether a stream that ends here is complete without a last event. Gemini has none, and some
    /// servers leave out `[DONE]`.
    pub(super) fn has_finished(&self, wanted: Wanted) -> bool {
        let has_all = self.has_choices(wanted) && self.choices.values().all(|it| *it);
        self.is_blocked || has_all && (self.has_usage || !wanted.usage)
    }

    /// Whether as many choices have finished as were asked for, and none has begun since. Some
    /// gateways give the pieces of one choice several indexes.
    fn has_choices(&self, wanted: Wanted) -> bool {
        let finished = self.choices.values().filter(|has_finished| **has_finished);
        !self.is_within_choice && finished.count() as u64 >= wanted.choices.max(1)
    }
}

/// Cuts bytes into server-sent events, each with the empty line that ends it. No byte is changed.
#[derive(Default)]
pub(super) struct Splitter {
    /// Whether each line is an event.
    is_by_line: bool,
    buffer: BytesMut,
    /// How much of the buffer is known to hold no end of an event.
    scanned: usize,
    /// Where the line that is being scanned begins.
    line_start: usize,
}

impl Splitter {
    pub(super) fn new(endpoint: Endpoint) -> Self {
        Self { is_by_line: endpoint == Endpoint::Ollama, ..Self::default() }
    }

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
            if std::mem::replace(&mut self.line_start, self.scanned) == line_end || self.is_by_line
            {
                self.line_start = 0;
                return Some(self.buffer.split_to(std::mem::take(&mut self.scanned)).freeze());
            }
        }
        self.scanned = self.buffer.len();
        None
    }

    /// Takes the bytes that were not returned as an event.
    pub(super) fn take_rest(&mut self) -> Bytes {
        (self.scanned, self.line_start) = (0, 0);
        self.buffer.split().freeze()
    }
}
