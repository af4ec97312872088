//! Which requests are recorded, and what makes two of them equal.
//!
//! Invariant: no credential of a request is part of its [`Key`].

use std::fmt;

use hyper::{HeaderMap, Method};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value, json};

use super::provider::Provider;
use crate::id::Digest;
use crate::serve::door::http::EVENT_STREAM;

/// Names the call of a cached tool that sends a request. A hit of the tool sends none, so these
/// requests must not take the numbers of the program's other ones.
pub(super) const CALL_HEADER: &str = "x-evalmesh-call";
/// The headers that are part of the key.
const KEYED_HEADERS: [&str; 5] =
    ["anthropic-beta", "anthropic-version", "openai-beta", CALL_HEADER, "x-evalmesh-key"];
/// Fields of the body that do not change what the model answers.
const VOLATILE_FIELDS: [&str; 6] = [
    "cache_control",
    "metadata",
    "prompt_cache_key",
    "prompt_cache_retention",
    "safety_identifier",
    "user",
];
/// Query parameters that hold a credential.
const CREDENTIAL_PARAMETERS: [&str; 5] = ["access_token", "api-key", "api_key", "key", "token"];
/// A shorter credential is a placeholder such as `EMPTY`, which ordinary text may contain.
const MIN_CREDENTIAL_LEN: usize = 8;
/// The same for one without a digit, such as `not-needed`.
const MIN_WORDS_LEN: usize = 16;

/// An API whose calls are recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    Chat,
    Responses,
    Embeddings,
    Messages,
    Gemini,
    /// Ollama's `/api/chat` and `/api/generate`, whose streams are lines of JSON.
    Ollama,
    /// The embeddings of Gemini and Ollama.
    Vectors,
    TokenCount,
    /// Lists and descriptions of models. They depend on the account, so only tapes get them.
    Models,
}

impl Endpoint {
    /// The endpoint of a request to this path below the upstream.
    pub(super) fn at(provider: Provider, method: &Method, path: &str) -> Option<Self> {
        // The others have the API of OpenAI below a prefix.
        let of_openai = match provider {
            Provider::OpenAi => Some(path),
            Provider::Azure => {
                let path = path.strip_prefix("/openai").unwrap_or(path);
                let deployed = path.strip_prefix("/deployments/");
                let deployed = deployed.and_then(|it| Some(&it[it.find('/')?..]));
                deployed.or(path.strip_prefix("/v1")).or(Some(path))
            }
            Provider::Anthropic | Provider::Ollama => path.strip_prefix("/v1"),
            Provider::Gemini => path.strip_prefix("/v1beta/openai"),
        };
        if method == Method::GET {
            let unversioned = of_openai.or_else(|| Some(&path[path.get(1..)?.find('/')? + 1..]));
            let is_list = unversioned
                .is_some_and(|it| it == "/models" || it.starts_with("/models/"))
                || provider == Provider::Ollama && ["/api/tags", "/api/version"].contains(&path);
            // Gemini has the state of long calls below their models.
            let is_operation = path.split('/').any(|part| part == "operations");
            return (is_list && !is_operation).then_some(Self::Models);
        }
        if method != Method::POST {
            return None;
        }
        match (provider, of_openai, path) {
            (_, Some("/chat/completions" | "/completions"), _) => Some(Self::Chat),
            (_, Some("/responses"), _) => Some(Self::Responses),
            (_, Some("/embeddings"), _) => Some(Self::Embeddings),
            (_, Some("/responses/input_tokens"), _)
            | (Provider::Anthropic, _, "/v1/messages/count_tokens") => Some(Self::TokenCount),
            (Provider::Anthropic | Provider::Ollama, _, "/v1/messages") => Some(Self::Messages),
            (Provider::Ollama, _, "/api/chat" | "/api/generate") => Some(Self::Ollama),
            (Provider::Ollama, _, "/api/embed" | "/api/embeddings") => Some(Self::Vectors),
            (Provider::Ollama, _, "/api/show") => Some(Self::Models),
            (Provider::Gemini, ..) => match path.rsplit_once(':')?.1 {
                "generateContent" | "streamGenerateContent" => Some(Self::Gemini),
                "embedContent" | "batchEmbedContents" => Some(Self::Vectors),
                "countTokens" => Some(Self::TokenCount),
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether a model works for the answer. Other requests save nothing.
    pub(super) fn calls_model(self) -> bool {
        !matches!(self, Self::TokenCount | Self::Models)
    }

    /// The content type of its streams.
    pub(super) fn stream_type(self) -> &'static str {
        if self == Self::Ollama { "application/x-ndjson" } else { EVENT_STREAM }
    }
}

/// The canonical form of a request.
pub(super) struct Key {
    /// An object with `upstream`, `path`, `headers` and `body`.
    pub(super) request: Value,
    pub(super) digest: Digest,
}

impl Key {
    /// The key of a request, or why it is not recorded. `path` includes the query.
    pub(super) fn new(
        endpoint: Endpoint,
        upstream: &str,
        path: &str,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<Self, String> {
        let has_no_body = endpoint == Endpoint::Models && body.is_empty();
        let mut body = if has_no_body { Map::new() } else { parse(body)? };
        for stateful in ["background", "conversation"] {
            if body.get(stateful).is_some_and(|value| !value.is_null() && value != false) {
                return Err(format!("with `{stateful}`, the answer is state at the provider"));
            }
        }
        // Ollama streams unless it is told not to.
        if body.get("stream").is_some_and(|stream| *stream == (endpoint == Endpoint::Ollama)) {
            body.remove("stream");
        }
        normalize(&mut body);
        let mut request = json!({
            "upstream": upstream,
            "path": without_credentials(path),
            "headers": keyed_headers(headers),
        });
        request["body"] = body.into();
        // Needed if another crate turns on `preserve_order`.
        request.sort_all_objects();
        Ok(Self { digest: Digest::of(request.to_string().as_bytes()), request })
    }

    /// The name of the model, made fit for one word of a report.
    pub(super) fn model(&self) -> String {
        let path = self.request["path"].as_str().unwrap_or_default();
        let in_path = ["/models/", "/deployments/"].into_iter().find_map(|it| path.split_once(it));
        let in_path = in_path.and_then(|(_, rest)| rest.split([':', '/', '?']).next());
        word(self.request["body"]["model"].as_str().or(in_path).unwrap_or("unknown"))
    }

    pub(super) fn wanted(&self) -> Wanted {
        let body = &self.request["body"];
        let for_each = body["n"].as_u64().or(body["generationConfig"]["candidateCount"].as_u64());
        let prompts = match body["prompt"].as_array().map(Vec::as_slice) {
            // A list of numbers is the tokens of one prompt.
            Some([Value::Number(_), ..]) | None => 1,
            Some(prompts) => prompts.len() as u64,
        };
        Wanted {
            choices: for_each.unwrap_or(1).saturating_mul(prompts),
            usage: body["stream_options"]["include_usage"] == true,
        }
    }
}

/// What a request expects in its stream.
#[derive(Clone, Copy)]
pub(super) struct Wanted {
    /// How many alternative answers, for all of its prompts together.
    pub(super) choices: u64,
    /// Whether the counts of tokens, which may follow the last choice.
    pub(super) usage: bool,
}

/// The start of a text, with only the characters that names of models and fields have.
pub(super) fn word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@".contains(c);
    text.chars().take(100).map(|c| if is_plain(c) { c } else { '_' }).collect()
}

/// The credentials in the headers and the query of a request.
pub(super) fn credentials(headers: &HeaderMap, query: &str) -> Vec<String> {
    let values =
        ["authorization", "x-api-key", "api-key", "x-goog-api-key", "ocp-apim-subscription-key"]
            .map(|name| headers.get(name));
    let words = values.into_iter().filter_map(|value| value?.to_str().ok()?.rsplit(' ').next());
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let in_query = pairs.filter(|(name, _)| CREDENTIAL_PARAMETERS.contains(name));
    let words = words.chain(in_query.map(|(_, value)| value));
    let is_secret = |word: &&str| {
        let has_digit = word.bytes().any(|byte| byte.is_ascii_digit());
        word.len() >= if has_digit { MIN_CREDENTIAL_LEN } else { MIN_WORDS_LEN }
    };
    words.filter(is_secret).map(str::to_owned).collect()
}

/// Whether a path has the parameter that the clients for Azure add to each request.
pub(super) fn has_api_version(path: &str) -> bool {
    let query = path.split_once('?').unwrap_or_default().1;
    query.split('&').any(|pair| pair.starts_with("api-version="))
}

pub(super) fn without_credentials(path: &str) -> String {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let is_kept = |pair: &&str| {
        let name = pair.split('=').next().unwrap_or_default();
        !pair.is_empty() && !CREDENTIAL_PARAMETERS.contains(&name)
    };
    let kept: Vec<_> = query.split('&').filter(is_kept).collect();
    if kept.is_empty() { path.to_owned() } else { format!("{path}?{}", kept.join("&")) }
}

fn keyed_headers(headers: &HeaderMap) -> Map<String, Value> {
    let entry = |name: &str| {
        let values = headers.get_all(name).iter().map(|value| value.as_bytes().escape_ascii());
        let mut values: Vec<String> = values.map(|value| value.to_string()).collect();
        if name.ends_with("-beta") {
            // These are sets.
            values = values.join(",").split(',').map(|part| part.trim().to_owned()).collect();
            values.sort();
        }
        headers.contains_key(name).then(|| (name.to_owned(), values.join(",").into()))
    };
    KEYED_HEADERS.into_iter().filter_map(entry).collect()
}

/// Removes what does not change the answer, and hashes the credentials for MCP servers, which do.
fn normalize(body: &mut Map<String, Value>) {
    body.retain(|name, _| !VOLATILE_FIELDS.contains(&name.as_str()));
    for (name, value) in body {
        // Python writes `1.0` where JavaScript writes `1`.
        let float = value.as_f64().filter(|_| value.is_f64());
        if let Some(whole) = float.and_then(|float| float.to_string().parse::<i32>().ok()) {
            *value = whole.into();
        }
        if ["messages", "system", "tools"].contains(&name.as_str()) {
            remove_cache_control(value);
        }
        if ["mcp_servers", "tools"].contains(&name.as_str()) {
            for server in value.as_array_mut().into_iter().flatten() {
                for field in ["authorization", "authorization_token", "headers"] {
                    if let Some(secret) = server.get_mut(field) {
                        *secret = Digest::of(secret.to_string().as_bytes()).to_string().into();
                    }
                }
            }
        }
    }
}

/// In a list of blocks and their contents. The same name in a schema or a tool's input is data.
fn remove_cache_control(blocks: &mut Value) {
    for block in blocks.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        block.remove("cache_control");
        if let Some(content) = block.get_mut("content") {
            remove_cache_control(content);
        }
    }
}

fn parse(body: &[u8]) -> Result<Map<String, Value>, String> {
    let mut json = serde_json::Deserializer::from_slice(body);
    let value = Reader { keeps_order: false }.deserialize(&mut json);
    match value.and_then(|value| json.end().map(|()| value)) {
        Ok(Value::Object(body)) => Ok(body),
        Ok(_) => Err("its body is not a JSON object".to_owned()),
        Err(error) => Err(format!("its body is not JSON: {error}")),
    }
}

/// Reads JSON as [`Value`] does, but notes the order of a schema's `properties` under `$order`.
/// A model writes the fields of its answer in that order.
#[derive(Clone, Copy)]
struct Reader {
    keeps_order: bool,
}

impl<'de> DeserializeSeed<'de> for Reader {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Value, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Reader {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(Self { keeps_order: false })? {
            list.push(item);
        }
        Ok(list.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let (mut object, mut order) = (Map::new(), Vec::new());
        while let Some(name) = entries.next_key::<String>()? {
            let keeps_order = name == "properties" && !self.keeps_order;
            order.extend(self.keeps_order.then(|| name.clone()));
            object.insert(name, entries.next_value_seed(Self { keeps_order })?);
        }
        if !order.is_sorted() {
            object.insert("$order".to_owned(), order.into());
        }
        Ok(object.into())
    }
}
