//! One line of a tape: a call and its answer.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::Choice;
use crate::client::{Host, Redaction};
use crate::id::{ContentId, Digest};
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::node::redaction::Joined;
use crate::record::RootKind;
use crate::reply::{Payload, Reply, Status};
use crate::stream::{add_items, items_of};
use crate::tools::encoding::{Any, Encoded, decode, from_exact, to_exact};
use crate::tools::identity::Identity;
use crate::tools::nested::is_answer;
use crate::tools::question::Question;

/// What a line shows of its call, for people. Lookups do not use it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::tools) struct Heading {
    pub(in crate::tools) tool: String,
    pub(in crate::tools) version: u32,
    pub(in crate::tools) arguments: Json,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(in crate::tools) sample: u32,
}

impl Heading {
    pub(in crate::tools) fn new(identity: &Identity, arguments: &Encoded) -> Self {
        let arguments =
            decode(&arguments.shown().bytes).map(Any::tagged).and_then(serde_json::to_value);
        let arguments = arguments.unwrap_or_default();
        let tool = identity.name().to_owned();
        Self { tool, version: identity.version(), arguments, sample: identity.sample }
    }

    pub(in crate::tools) fn redacted(self, host: &Host) -> Self {
        Self { arguments: redacted(host, "", self.arguments, MAX_SHOWN_DEPTH), ..self }
    }
}

/// How many levels of the arguments a line shows. Parsers limit the depth.
const MAX_SHOWN_DEPTH: usize = 64;

/// The value of a field without secrets and bytes.
fn redacted(host: &Host, field: &str, json: Json, levels: usize) -> Json {
    let header = Redaction::as_header(&json).map(|(name, _)| name);
    let header = header.filter(|name| host.redaction_rules().is_secret_field(name));
    match json {
        _ if levels == 0 => "<nested>".into(),
        Json::String(_) if field == "$bytes" => "<bytes>".into(),
        Json::String(_) if host.redaction_rules().is_secret_field(field) => "<secret>".into(),
        Json::String(text) => host.redact(&text).into(),
        Json::Array(_)
            if Redaction::text_of(&json).is_some_and(|it| !it.contains(char::is_control))
                && host.redaction_rules().is_secret_field(field) =>
        {
            "<secret>".into()
        }
        Json::Array(items) => {
            // Node's `rawHeaders` has all names and values in one list.
            let is_name = |it: &&str| {
                !it.contains(char::is_whitespace) && host.redaction_rules().is_secret_field(it)
            };
            let mut previous = None;
            let item = |(at, item): (usize, Json)| {
                let name =
                    if at == 1 && header.is_some() { header.clone() } else { previous.take() };
                previous = item.as_str().filter(|it| at % 2 == 0 && is_name(it)).map(str::to_owned);
                redacted(host, name.as_deref().unwrap_or(field), item, levels - 1)
            };
            items.into_iter().enumerate().map(item).collect()
        }
        Json::Object(object) => {
            let is_secret = host.redaction_rules().is_secret_field(field);
            let entry = |(name, value): (String, Json)| {
                let field = match &header {
                    Some(header) if name.eq_ignore_ascii_case("value") => header.as_str(),
                    _ if is_secret && name != "$bytes" => field,
                    _ => &name,
                };
                (host.redact(&name), redacted(host, field, value, levels - 1))
            };
            object.into_iter().map(entry).collect()
        }
        plain => plain,
    }
}

/// Names the secret in a result, also if it is split over the items of a stream.
fn leak(host: &Host, arguments: &Json, items: &[Bytes], value: &Bytes) -> Option<String> {
    let (mut encoded, mut fields) = (String::new(), Joined::default());
    // Items may be the lines of a model's response, without their line breaks.
    let mut in_lines = Joined::default();
    for part in items.iter().chain([value]) {
        encoded += &String::from_utf8_lossy(part);
        if let Ok(json) = decode(part).map(Any::tagged).and_then(serde_json::to_value) {
            fields.push(&json);
            let lines = json.as_array().into_iter().flatten().chain([&json]);
            lines.filter_map(Redaction::text_of).for_each(|line| in_lines.push_text(&line));
        }
    }
    // The strings of a model's response are JSON themselves.
    let mut inner = Joined::default();
    fields.texts().for_each(|text| inner.push_text(&text));
    let joined: Vec<_> = fields.texts().chain(inner.texts()).chain(in_lines.texts()).collect();
    let texts: Vec<_> = [&*encoded].into_iter().chain(joined.iter().map(|it| &**it)).collect();
    host.redaction_rules().leak(arguments, &texts)
}

#[derive(Serialize, Deserialize)]
struct Line {
    #[serde(flatten)]
    heading: Heading,
    #[serde(default, skip_serializing_if = "is_default")]
    failed: bool,
    value: Any,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    items: Vec<Any>,
    /// The kind, name and fingerprint of all that the tool read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inputs: Vec<(RootKind, String, String)>,
    #[serde(default, skip_serializing_if = "is_default")]
    asked: Choice,
    /// The id of the first question.
    key: String,
    /// The id of the full question, if that is another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// The key of the call in version 0.1; see `former`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    copied: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[derive(Clone)]
pub(in crate::tools) struct Entry {
    /// The line, which is written back unchanged.
    pub(in crate::tools) text: String,
    pub(in crate::tools) heading: Heading,
    pub(in crate::tools) key: ContentId,
    pub(in crate::tools) id: ContentId,
    pub(in crate::tools) former: Option<ContentId>,
    /// Whether it was made from an entry of 0.1, and not by a run.
    pub(in crate::tools) is_copy: bool,
    pub(in crate::tools) inputs: Fingerprints,
    pub(in crate::tools) choice: Choice,
    pub(in crate::tools) reply: Reply,
    /// The copies of the tool whose runs have led to it, the last one first. It is not in the file.
    pub(in crate::tools) recorded_by: Vec<Digest>,
    /// The process of that last copy; see `Outer::process`.
    pub(in crate::tools) recorded_in: Option<Digest>,
}

/// The variable that a client reads if it cannot tell a timeout from a sleep.
const DOUBT: &str = "a nested call may have timed out";

/// A tool that is defined for each request has ever new copies.
const MAX_COPIES: usize = 64;

impl Entry {
    /// The same entry, after the run of `other` has led to it too.
    pub(super) fn confirmed_by(&self, other: &Self) -> Self {
        let copies = other.recorded_by.iter().chain(&self.recorded_by);
        let recorded_by = copies.take(MAX_COPIES).copied().collect();
        Self { recorded_by, recorded_in: other.recorded_in, ..self.clone() }
    }

    pub(in crate::tools) fn is_of_process(&self, process: Option<Digest>) -> bool {
        !self.recorded_by.is_empty() && self.recorded_in == process
    }

    /// Whether it, or an answer that it has used, may be the fallback of a timeout.
    pub(in crate::tools) fn is_doubtful(&self) -> bool {
        self.inputs.keys().any(|it| it.kind == RootKind::External && it.name == DOUBT)
    }

    /// Whether they have not found any input different, nested answers aside.
    pub(in crate::tools) fn may_fit_with(&self, other: &Self) -> bool {
        let mut inputs = self.inputs.iter().filter(|(input, _)| !is_answer(input));
        inputs.all(|(input, own)| other.inputs.get(input).is_none_or(|it| it == own))
    }

    /// Whether they have got the same for each file, variable and nested call that both have used.
    pub(in crate::tools) fn has_seen_same(&self, other: &Self) -> bool {
        let mut inputs = self.inputs.iter().filter(|(input, _)| input.tool().is_none());
        inputs.all(|(input, own)| other.inputs.get(input).is_none_or(|it| it == own))
    }

    /// Whether both have read the same and made the same nested calls, whatever other tools of
    /// those names existed.
    pub(super) fn has_same_calls(&self, other: &Self) -> bool {
        let mut read = self.inputs.iter().filter(|(it, _)| !is_answer(it) && it.tool().is_none());
        self.key == other.key
            && self.inputs.keys().eq(other.inputs.keys())
            && read.all(|(input, own)| other.inputs.get(input) == Some(own))
    }

    /// The entry for a reply to a full question. Fails if it would show a secret.
    pub(in crate::tools) fn new(
        host: &Host,
        heading: Heading,
        question: &Question,
        former: Option<ContentId>,
        choice: Choice,
        reply: &Reply,
    ) -> Result<Self, String> {
        let value = reply.stdout.as_ref().and_then(Payload::bytes).cloned().unwrap_or_default();
        let items: Vec<Bytes> = items_of(reply).into_iter().flatten().map(|it| it.data).collect();
        // A result must be replayed exactly, so nothing can be left out of it.
        if let Some(secret) = leak(host, &heading.arguments, &items, &value) {
            return Err(format!("its result contains {secret}"));
        }
        let inputs = question.fingerprints.iter();
        let line = Line {
            heading: heading.redacted(host),
            failed: !reply.status.is_ok(),
            value: to_exact(&value),
            items: items.iter().map(to_exact).collect(),
            inputs: inputs.map(|(it, hash)| (it.kind, it.name.clone(), hash.to_string())).collect(),
            asked: choice,
            key: question.first.to_string(),
            id: (question.id != question.first).then(|| question.id.to_string()),
            former: former.map(|key| key.to_string()),
            copied: false,
        };
        Self::parse(&serde_json::to_string(&line).map_err(|error| error.to_string())?)
    }

    /// The successor of an entry of 0.1 that has the same answer, for its present question.
    pub(super) fn copied_to(&self, question: &Question) -> Result<Self, String> {
        let line: Line = serde_json::from_str(&self.text).map_err(|error| error.to_string())?;
        let line = Line {
            key: question.first.to_string(),
            id: (question.id != question.first).then(|| question.id.to_string()),
            former: Some(self.key.to_string()),
            copied: true,
            ..line
        };
        Self::parse(&serde_json::to_string(&line).map_err(|error| error.to_string())?)
    }

    pub(in crate::tools) fn parse(text: &str) -> Result<Self, String> {
        let line: Line = serde_json::from_str(text).map_err(|error| {
            // serde_json counts lines within `text`.
            error.to_string().replace(" at line 1 column ", " at column ")
        })?;
        let id = |text: &str| text.parse::<ContentId>().map_err(|error| error.to_string());
        let input = |(kind, name, hash): (RootKind, String, String)| {
            let fingerprint =
                hash.parse().map_err(|_| format!("the hash of `{name}` is invalid"))?;
            Ok::<_, String>((Dependency { kind, name }, fingerprint))
        };
        let status = Status::Exit(line.failed.into());
        let mut reply = Reply { status, ..Reply::ok(from_exact(line.value)?) };
        let items = line.items.into_iter().map(|item| Ok((from_exact(item)?, Duration::ZERO)));
        add_items(&mut reply, items.collect::<Result<_, String>>()?);
        Ok(Self {
            text: text.to_owned(),
            heading: line.heading,
            key: id(&line.key)?,
            id: id(line.id.as_ref().unwrap_or(&line.key))?,
            former: line.former.as_deref().map(id).transpose()?,
            is_copy: line.copied,
            inputs: line.inputs.into_iter().map(input).collect::<Result<_, _>>()?,
            choice: line.asked,
            reply,
            recorded_by: Vec::new(),
            recorded_in: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::node::Node;

    #[tokio::test]
    async fn cookies_and_headers_in_lists_of_bytes_stay_off_a_tape() {
        let host = Host::from(Node::builder().start().unwrap());
        let cookies = "lang=en; id=marlin123; Max-Age=31536000";
        let headers = json!([["x-api-key", b"swordfish1"], ["Cookie", cookies]]);
        let shown = redacted(&host, "", headers.clone(), MAX_SHOWN_DEPTH);
        assert_eq!(shown, json!([["x-api-key", "<secret>"], ["Cookie", "<secret>"]]));
        let leaks = |result: Json| leak(&host, &headers, &[], &result.to_string().into()).is_some();
        assert!(leaks(json!(b"sent swordfish1")));
        assert!(leaks(json!("sent id=marlin123")));
        assert!(leaks(json!(["sword", [1], "fish1"])));
        assert!(!leaks(json!("sent lang=en; Max-Age=31536000")));
        let columns = json!(["id", "email", "password", "address_line1"]);
        assert_eq!(leak(&host, &columns, &[], &columns.to_string().into()), None);

        for given in [
            json!({"cookies": {"id": "marlin123"}}),
            json!({"cookies": [{"name": "id", "value": "marlin123"}]}),
            json!(["Host", "a", "x-api-key", "marlin123"]),
            json!(["Cookie: id=marlin123"]),
            json!([["x-api-key", ["marlin123"]]]),
        ] {
            let shown = redacted(&host, "", given.clone(), MAX_SHOWN_DEPTH).to_string();
            assert!(!shown.contains("marlin"), "{shown}");
            assert!(leak(&host, &given, &[], &given.to_string().into()).is_some(), "{given}");
        }
    }
}
