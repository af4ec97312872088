//! Wasm programs, one at a time or over many inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::calls::origin_name;
use super::data::{Data, EventWriter};
use super::{ApiError, Responded};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::live::OutputSoFar;
use crate::placement::Place;
use crate::program_inputs::{Complete, FileCache, Inputs, file_name, inner_name};
use crate::reply::{Payload, Status};
use crate::request::mounts::Access;
use crate::request::{Program, Request, Slot, Source};
use crate::serve::door::http;
use crate::stream::{Channel, Diagnostic, Event};
use crate::tools::Call;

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
    #[serde(default)]
    files: BTreeMap<String, Content>,
    #[serde(default)]
    dirs: BTreeMap<String, PathBuf>,
    /// What the client finds at its paths, as `DEVICE:INODE`.
    #[serde(default)]
    inodes: BTreeMap<PathBuf, String>,
    timeout: Option<f64>,
    cpu: Option<f64>,
    memory: Option<u64>,
    output: Option<u64>,
    on: Option<String>,
    pub(super) accept: Option<String>,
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
    #[serde(default)]
    files: BTreeMap<String, Content>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string, {\"$bytes\": BASE64} or {\"path\": PATH}")]
enum Content {
    Given(Data),
    Of { path: PathBuf },
}

/// What all programs of one request to the API share.
pub(super) struct Programs {
    pub(super) host: Host,
    /// The tool that runs them.
    pub(super) caller: Option<Call>,
    pub(super) files: Arc<FileCache>,
    pub(super) attachments: Vec<Bytes>,
    pub(super) takes_attachments: bool,
}

impl Programs {
    pub(super) async fn run(self: Arc<Self>, asked: Asked) -> Responded {
        if !asked.inputs.is_empty() {
            return Err(ApiError::Invalid("`inputs` belong to /v1/map".to_owned()));
        }
        let place = match &asked.on {
            Some(name) => self.host.place_named(name).await?,
            None => Place::Here,
        };
        let Complete { request, warnings, .. } = self.blocking(|it| it.request(asked)).await?;
        let events = self.host.ask(request.clone()).place(place).stream();
        let request = Arc::new(request);
        let events = events.then(move |event| {
            let (programs, request) = (Arc::clone(&self), Arc::clone(&request));
            async move { programs.event(event, &request).await }
        });
        Ok(http::events(
            stream::iter(warning_events(&warnings)).chain(events.flat_map(stream::iter)),
        ))
    }

    async fn event(&self, event: Event, request: &Request) -> Vec<Bytes> {
        let mut writer = EventWriter::new(self.takes_attachments);
        let (name, data) = match event {
            Event::Chunk(chunk) => {
                let channel = if chunk.channel == Channel::Stderr { "stderr" } else { "stdout" };
                ("chunk", json!({ "channel": channel, "data": writer.bytes(chunk.data) }))
            }
            Event::Diagnostic(Diagnostic::Mismatch) => ("restart", json!({})),
            Event::End(answer) => match self.outcome(answer, request, &mut writer).await {
                Ok(end) => ("end", end),
                Err(error) => ("error", error),
            },
            Event::Started(_) | Event::Diagnostic(_) => return Vec::new(),
        };
        writer.finish(name, data)
    }

    pub(super) async fn map(self: Arc<Self>, mut asked: Asked) -> Responded {
        let inputs = std::mem::take(&mut asked.inputs);
        let place = self.host.place_named(asked.on.as_deref().unwrap_or("anywhere")).await?;
        let Complete { request, warnings, .. } = self.blocking(|it| it.request(asked)).await?;
        let host = self.host.clone();
        let start = move |input| Arc::clone(&self).job(request.clone(), input, place);
        let results = host.in_order(inputs, start, |error| Err(error.into()));
        let results = results.enumerate().flat_map(|(index, result)| {
            let (writer, mut data) = result.unwrap_or_else(|error| {
                (EventWriter::new(false), json!({ "error": error.program_json() }))
            });
            data["index"] = index.into();
            stream::iter(writer.finish("result", data))
        });
        let end = stream::iter([http::event("end", &json!({}))]);
        Ok(http::events(stream::iter(warning_events(&warnings)).chain(results).chain(end)))
    }

    /// Runs one input of a map. Its files are read only now, so that few are in memory at once.
    async fn job(
        self: Arc<Self>,
        common: Request,
        input: Input,
        place: Place,
    ) -> Result<(EventWriter, Json), ApiError> {
        let request = self.blocking(|it| it.with_input(common, input)).await?;
        let answer = self.host.ask(request.clone()).place(place).await;
        let mut writer = EventWriter::new(self.takes_attachments);
        let outcome = self.outcome(answer, &request, &mut writer).await;
        Ok((writer, outcome.unwrap_or_else(|error| json!({ "error": error }))))
    }

    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let programs = Arc::clone(self);
        self.host.blocking(move || work(&programs)).await?
    }

    fn request(&self, asked: Asked) -> Result<Complete, ApiError> {
        for (path, inode) in &asked.inodes {
            check_same_file(path, inode)?;
        }
        #[cfg(unix)]
        check_same_mounts(&asked)?;
        let module = match asked.module {
            Data::Text(path) => self.files.read(absolute(Path::new(&path))?)?,
            bytes => bytes.bytes(&self.attachments)?,
        };
        let program = Program::wasm(module).entry(asked.entry.unwrap_or_default());
        let timeout = seconds("timeout", asked.timeout)?.unwrap_or(DEFAULT_TIMEOUT);
        let mut request = Request::new(program).timeout(timeout).stdin(Bytes::new());
        request.env = asked.env;
        request.options.cpu = seconds("cpu", asked.cpu)?;
        request.options.memory = asked.memory;
        request.options.output = asked.output;
        let mut inputs = Inputs::new(request);
        let mut outer_first = BTreeSet::new();
        for (name, path) in &asked.dirs {
            outer_first.insert((inner_name(name)?, absolute(path)?));
        }
        for (name, path) in outer_first {
            inputs.add_directory(&name, path, Access::ReadOnly)?;
        }
        let complete = self.read(inputs)?;
        let input = Input { args: asked.args, stdin: asked.stdin, files: asked.files };
        Ok(Complete { request: self.with_input(complete.request, input)?, ..complete })
    }

    fn with_input(&self, mut request: Request, input: Input) -> Result<Request, ApiError> {
        request.args.extend(input.args);
        if let Some(stdin) = input.stdin {
            request = request.stdin(stdin.bytes(&self.attachments)?);
        }
        let mut paths = Vec::new();
        let mut names = BTreeSet::new();
        for (name, content) in input.files {
            if let Some(twice) = names.replace(file_name(&name)?) {
                return Err(ApiError::Invalid(format!("`files` has two spellings of `{twice}`")));
            }
            match content {
                Content::Given(data) => {
                    let source = Source::Payload(data.bytes(&self.attachments)?.into());
                    request = request.input(Slot::File(file_name(&name)?), source);
                }
                Content::Of { path } => paths.push((name, path)),
            }
        }
        let mut inputs = Inputs::new(request);
        for (name, path) in paths {
            inputs.add_file(&name, absolute(&path)?)?;
        }
        Ok(self.read(inputs)?.request)
    }

    fn read(&self, inputs: Inputs) -> Result<Complete, ApiError> {
        Ok(inputs.read(|path, found| self.files.read_found(path, found))?)
    }

    /// Describes an answer, or else an error with the output so far.
    async fn outcome(
        &self,
        answer: Result<Answer, EvalError>,
        request: &Request,
        writer: &mut EventWriter,
    ) -> Result<Json, Json> {
        let error = match answer {
            Ok(answer) => {
                self.caller.iter().for_each(|caller| caller.note_answer(&answer));
                return self.described(answer, writer).await.map_err(|it| it.program_json());
            }
            Err(error) => error,
        };
        let output = self.host.output_so_far(request.clone(), &error).await;
        let message = error.to_string();
        let mut described = ApiError::from(error).program_json();
        if output.may_be_cut {
            described["message"] = format!("{message}; {}", OutputSoFar::CUT).into();
        }
        described["stdout"] = writer.bytes(output.stdout.into());
        described["stderr"] = writer.bytes(output.stderr.into());
        Err(described)
    }

    async fn described(&self, answer: Answer, writer: &mut EventWriter) -> Result<Json, ApiError> {
        let Answer { id, reply, origin, .. } = answer;
        let (status, trap) = match reply.status {
            Status::Exit(code) => (Some(code), None),
            Status::Trap(trap) => (None, Some(trap.to_string())),
        };
        let stdout = writer.bytes(self.output(reply.stdout.as_ref()).await?);
        let stderr = writer.bytes(self.output(reply.stderr.as_ref()).await?);
        let mut files = Vec::new();
        for file in reply.written_files() {
            let data = writer.bytes(self.output(Some(&file.data)).await?);
            files.push(json!({ "path": file.path.as_str(), "data": data }));
        }
        Ok(json!({
            "status": status, "trap": trap, "stdout": stdout, "stderr": stderr, "written": files,
            "origin": origin_name(origin), "id": id.to_string(),
        }))
    }

    pub(super) async fn output(&self, payload: Option<&Payload>) -> Result<Bytes, EvalError> {
        Ok(match payload {
            None => Bytes::new(),
            Some(Payload::Inline(bytes)) => bytes.clone(),
            Some(Payload::Stored(blob)) => {
                let mut bytes = Vec::new();
                self.host.copy_payload(*blob, &mut bytes).await?;
                bytes.into()
            }
        })
    }
}

fn warning_events(warnings: &[String]) -> Vec<Bytes> {
    warnings.iter().map(|it| http::event("warning", &json!({ "message": it }))).collect()
}

/// A client in a container, or with a private `/tmp`, means another file than the node would read.
fn check_same_file(path: &Path, inode: &str) -> Result<(), ApiError> {
    #[cfg(unix)]
    if let Ok(found) = path.metadata() {
        use std::os::unix::fs::MetadataExt;

        if format!("{}:{}", found.dev(), found.ino()) != inode {
            return Err(ApiError::Invalid(format!(
                "{} was replaced just now, or the node sees another file system than the client; \
                 try again, or give the content instead of the path",
                path.display()
            )));
        }
    }
    #[cfg(not(unix))]
    let _ = (path, inode);
    Ok(())
}

/// A client that sends inodes names all its mount points below `dirs`. Others hide its files here.
#[cfg(unix)]
fn check_same_mounts(asked: &Asked) -> Result<(), ApiError> {
    if asked.inodes.is_empty() {
        return Ok(());
    }
    let mut points = asked.dirs.values().flat_map(|it| crate::program_inputs::mounts_below(it));
    match points.find(|point| !asked.inodes.contains_key(point)) {
        Some(point) => Err(ApiError::Invalid(format!(
            "only the node has a mount at {}; give the content instead of the path",
            point.display()
        ))),
        None => Ok(()),
    }
}

/// The node's working directory is not the client's.
fn absolute(path: &Path) -> Result<&Path, ApiError> {
    if path.is_relative() {
        let why = format!("cannot read {}: the path must be absolute", path.display());
        return Err(ApiError::Invalid(why));
    }
    Ok(path)
}

pub(super) fn seconds(field: &str, value: Option<f64>) -> Result<Option<Duration>, ApiError> {
    let parsed = value.map(Duration::try_from_secs_f64).transpose();
    parsed.map_err(|error| ApiError::Invalid(format!("`{field}`: {error}")))
}
