//! Wasm programs, one at a time or over many inputs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::calls::origin_name;
use super::{ApiError, Responded};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::reply::{Payload, Status};
use crate::request::{Program, Request};
use crate::serve::door::http;
use crate::stream::{Channel, Diagnostic, Event};
use crate::tools::Any;

/// As in `evalmesh run`.
const DEFAULT_TIMEOUT: Duration = Duration::from_hours(24);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Asked {
    module: Data,
    entry: Option<String>,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    stdin: Option<Data>,
    timeout: Option<f64>,
    #[serde(default)]
    inputs: Vec<Input>,
}

/// What one request of a map adds.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Input {
    #[serde(default)]
    args: Vec<String>,
    stdin: Option<Data>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or {\"$bytes\": BASE64}")]
enum Data {
    Text(String),
    Bytes {
        #[serde(rename = "$bytes")]
        base64: String,
    },
}

impl Data {
    fn bytes(self) -> Result<Bytes, ApiError> {
        match self {
            Self::Text(text) => Ok(text.into()),
            Self::Bytes { base64 } => BASE64_STANDARD
                .decode(base64)
                .map(Bytes::from)
                .map_err(|error| ApiError::Invalid(format!("`$bytes` is not base64: {error}"))),
        }
    }
}

impl Asked {
    async fn request(self) -> Result<(Request, Vec<Input>), ApiError> {
        let module = match self.module {
            Data::Text(path) => read_module(path.into()).await?,
            bytes @ Data::Bytes { .. } => bytes.bytes()?,
        };
        let timeout = self.timeout.map_or(Ok(DEFAULT_TIMEOUT), Duration::try_from_secs_f64);
        let timeout = timeout.map_err(|error| ApiError::Invalid(format!("`timeout`: {error}")))?;
        let stdin = self.stdin.map(Data::bytes).transpose()?.unwrap_or_default();
        let program = Program::wasm(module).entry(self.entry.unwrap_or_default());
        let mut request = Request::new(program).timeout(timeout).stdin(stdin);
        request.args = self.args;
        let request = self.env.into_iter().fold(request, |it, (name, value)| it.env(name, value));
        Ok((request, self.inputs))
    }
}

async fn read_module(path: PathBuf) -> Result<Bytes, ApiError> {
    let unreadable =
        |why: String| ApiError::Invalid(format!("cannot read {}: {why}", path.display()));
    if path.is_relative() {
        return Err(unreadable("the path must be absolute".to_owned()));
    }
    // A pipe or a device may never end.
    if tokio::fs::metadata(&path).await.is_ok_and(|metadata| !metadata.is_file()) {
        return Err(unreadable("it is not a file".to_owned()));
    }
    tokio::fs::read(&path).await.map(Bytes::from).map_err(|error| unreadable(error.to_string()))
}

pub(super) async fn run(host: &Host, asked: Asked) -> Responded {
    let (request, inputs) = asked.request().await?;
    if !inputs.is_empty() {
        return Err(ApiError::Invalid("`inputs` belong to /v1/map".to_owned()));
    }
    let (events, host) = (host.ask(request).stream(), host.clone());
    Ok(http::events(events.filter_map(move |event| {
        let host = host.clone();
        async move {
            Some(match event {
                Event::Chunk(chunk) => {
                    let channel =
                        if chunk.channel == Channel::Stderr { "stderr" } else { "stdout" };
                    let data = Any::bytes(&chunk.data);
                    http::event("chunk", &json!({ "channel": channel, "data": data }))
                }
                Event::Diagnostic(Diagnostic::Mismatch) => http::event("restart", &json!({})),
                Event::End(answer) => match described(&host, answer).await {
                    Ok(end) => http::event("end", &end),
                    Err(error) => error.event(),
                },
                Event::Started(_) | Event::Diagnostic(_) => return None,
            })
        }
    })))
}

pub(super) async fn map(host: &Host, asked: Asked) -> Responded {
    let (common, inputs) = asked.request().await?;
    let request = |Input { args, stdin }: Input| {
        let mut request = common.clone();
        request.args.extend(args);
        Ok(match stdin {
            Some(stdin) => request.stdin(stdin.bytes()?),
            None => request,
        })
    };
    let requests = inputs.into_iter().map(request).collect::<Result<Vec<_>, ApiError>>()?;
    let (answers, host) = (host.map(requests), host.clone());
    let results = answers.enumerate().then(move |(index, placed)| {
        let host = host.clone();
        async move {
            let result = described(&host, placed.map(|(answer, _)| answer)).await;
            let mut result = result.unwrap_or_else(|error| json!({ "error": error.json() }));
            result["index"] = index.into();
            http::event("result", &result)
        }
    });
    Ok(http::events(results.chain(stream::iter([http::event("end", &json!({}))]))))
}

async fn described(host: &Host, answer: Result<Answer, EvalError>) -> Result<Json, ApiError> {
    let Answer { id, reply, origin, .. } = answer?;
    let (status, trap) = match reply.status {
        Status::Exit(code) => (Some(code), None),
        Status::Trap(trap) => (None, Some(trap.to_string())),
    };
    let (stdout, stderr) = (output(host, reply.stdout).await?, output(host, reply.stderr).await?);
    let (origin, id) = (origin_name(origin), id.to_string());
    Ok(json!({
        "status": status, "trap": trap, "stdout": stdout, "stderr": stderr,
        "origin": origin, "id": id,
    }))
}

async fn output(host: &Host, payload: Option<Payload>) -> Result<Json, EvalError> {
    Ok(match payload {
        None => Any::bytes(&[]),
        Some(Payload::Inline(bytes)) => Any::bytes(&bytes),
        Some(Payload::Stored(blob)) => {
            let mut bytes = Vec::new();
            host.copy_payload(blob, &mut bytes).await?;
            Any::bytes(&bytes)
        }
    })
}
