//! The jobs of `evalmesh map` for a wasm or GPU program. The node places each of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use super::outputs::Outputs;
use super::template::{fill, has_placeholder};
use super::{Job, MapArgs, Runner};
use crate::cli::programs::answer::{answer_json, data, sole_file};
use crate::cli::programs::files;
use crate::cli::programs::files::{Mounts, NamedFile};
use crate::cli::programs::shader::Shader;
use crate::cli::programs::{live, run};
use crate::cli::stale_node::check_accept;
use crate::cli::{Failure, exit, note};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::evaluator::stopwatch::Stopwatch;
use crate::id::NodeId;
use crate::live::tasks_for;
use crate::node::control::{CallError, ClientError, calls};
use crate::node::streams::random_name;
use crate::placement::{Place, Report};
use crate::reply::{Payload, Status, TrapCode};
use crate::request::{AnswerFrom, Engine, Request};

pub(super) struct Programs<'a> {
    args: &'a MapArgs,
    node: Host,
    /// The payloads of `request` that were stored on the node.
    stored: Vec<Bytes>,
    names: BTreeMap<NodeId, String>,
    capacity: usize,
    place: Place,
    /// All that the requests of the jobs have in common.
    request: Request,
    shader: Shader,
    pub(super) mounts: Mounts,
    /// With placeholders: the arguments, and the options `--file` that have any.
    arguments: Vec<String>,
    files: Vec<String>,
    /// The path of the standard input, unless `request` has it.
    stdin: Option<&'a str>,
    outputs: RefCell<Outputs>,
}

/// A job that has its answer.
pub(super) struct Done {
    answer: Answer,
    report: Report,
    took: Duration,
    own_files: Vec<NamedFile>,
}

impl<'a> Programs<'a> {
    pub(super) async fn new(args: &'a MapArgs, mut words: Vec<String>) -> Result<Self, Failure> {
        let (files, shared): (Vec<_>, Vec<_>) =
            args.run.files.iter().cloned().partition(|file| has_placeholder(file));
        let is_pipe =
            |path: &str| Path::new(path).metadata().is_ok_and(|it| !it.is_file() && !it.is_dir());
        if let Some((_, path)) = files
            .iter()
            .filter_map(|it| it.split_once('='))
            .find(|(_, it)| is_pipe(it) && *it != "/dev/null")
        {
            let message = format!("{path} can be read only once");
            return Err(Failure::new(exit::USAGE, message, "save it to a file first"));
        }
        let mut arguments = words.split_off(1);
        let is_used = arguments.iter().chain(&args.stdin).any(|text| has_placeholder(text));
        arguments.extend((!is_used && files.is_empty()).then(|| "{}".to_owned()));
        args.run.refuse_command_options()?;
        // Values such as the JSON `{}` are passed as they are.
        for variable in args.run.env.iter().filter(|it| has_placeholder(it)) {
            note!("evalmesh: --env has no placeholders, so each job gets {variable:?}");
        }
        let mut mounts = files::parse_mounts(&args.run.dirs, &args.run.read_only_dirs)?;
        let (mut request, shader) = run::build_request(&args.run, &[], &shared, &mut mounts)?;
        // A pipe can be read only once.
        let mut stdin = args.stdin.as_deref();
        if let Some(path) = stdin.take_if(|it| is_pipe(it)) {
            request = request.stdin(files::read(Path::new(path))?);
        }
        let node = args.run.node.open(&request.capabilities).await?;
        if request.options.accept.is_none() {
            check_accept(&node, &args.run.node.data.resolve()?).await?;
        }
        let place = node.place_named(args.run.on.as_deref().unwrap_or("anywhere")).await?;
        let mut request = shader.with_class(request, &node, place).await?;
        let mut stored = Vec::new();
        for payload in request.payloads_mut().filter(|payload| payload.len() > MAX_INLINE_BYTES) {
            // Stored once instead of sent with each job, unless the disk is full.
            if let Some(bytes) = payload.bytes()
                && !shader.reads(bytes)
                && let Ok(blob) = node.write_payload(&bytes[..]).await
            {
                stored.push(bytes.clone());
                *payload = Payload::Stored(blob);
            }
        }
        let workers = node.call(calls::workers(true)).await?;
        let names = node.call(calls::names()).await?;
        let for_fleet = || tasks_for(workers.iter().map(|(_, offer, _)| offer.jobs));
        let capacity = args.jobs.map_or_else(for_fleet, |jobs| jobs.get().into());
        Ok(Self {
            args,
            node,
            stored,
            names,
            capacity,
            place,
            request,
            shader,
            mounts,
            arguments,
            files,
            stdin,
            outputs: RefCell::default(),
        })
    }

    pub(super) async fn close(self) {
        self.node.close().await;
    }

    fn request(&self, input: &str) -> Result<Request, Failure> {
        let mut request = self.request.clone();
        request.args = self.arguments.iter().map(|argument| fill(argument, input)).collect();
        for (name, path) in self.files_of(input) {
            request = files::add_file(request, &name, &path)?;
            self.shader.check_file(&request, &name, &path)?;
        }
        Ok(match self.stdin {
            Some(path) => request.stdin(files::read(Path::new(&fill(path, input)))?),
            None => request,
        })
    }

    /// The names and paths of the files that only the job of this input gets.
    fn files_of(&self, input: &str) -> impl Iterator<Item = (String, String)> {
        self.files.iter().map(move |file| {
            // Split first, since the input may contain `=`.
            let (name, path) = file.split_once('=').unwrap_or((file, file));
            (fill(name, input), fill(path, input))
        })
    }

    /// Those files and its standard input, as they are now.
    fn own_files(&self, input: &str) -> Result<Vec<NamedFile>, Failure> {
        let named = |(name, path): (String, String)| NamedFile::new(&name, Path::new(&path));
        // Standard input has no name in the program.
        let stdin = self.args.stdin.iter().map(|path| (String::new(), fill(path, input)));
        self.files_of(input).chain(stdin).map(named).collect()
    }

    /// Writes the files of a job. Returns how many have no place.
    fn write_files(&self, input: &str, done: &Done) -> Result<usize, Failure> {
        let Done { answer, own_files, .. } = done;
        let Some(template) = self.args.run.printing.output_dir() else {
            return self.mounts.write_job(answer, None, own_files);
        };
        let directory = match template.to_str() {
            Some(text) => fill(text, input).into(),
            None => template.to_owned(),
        };
        let files = self.mounts.outside(answer);
        self.outputs.borrow().check(&directory, &files)?;
        let unwritten = self.mounts.write_job(answer, Some(&directory), own_files)?;
        self.outputs.borrow_mut().add(input, &directory, &files);
        Ok(unwritten)
    }

    fn name(&self, node: NodeId) -> String {
        self.names.get(&node).map_or_else(|| node.short(), |name| crate::cli::printable(name))
    }
}

impl Runner for Programs<'_> {
    type Done = Done;

    fn capacity(&self) -> usize {
        self.capacity
    }

    async fn run(&self, input: &str, _: bool) -> Result<Option<Self::Done>, Failure> {
        let own_files = self.own_files(input)?;
        let (request, conversion) = self.shader.bind(self.request(input)?)?;
        let started = Stopwatch::start();
        let place = async |request| {
            let session = random_name().map_err(CallError::Eval)?;
            self.node.call(calls::run(session, self.place, request, false)).await
        };
        let placed = match place(request.clone()).await {
            // A payload that no answer refers to may be evicted, or be gone with its node.
            Err(ClientError::Call(CallError::Eval(EvalError::InputMissing(_)))) => {
                for bytes in &self.stored {
                    self.node.write_payload(&bytes[..]).await?;
                }
                place(request.clone()).await
            }
            placed => placed,
        };
        match placed {
            Ok((answer, report)) => {
                if request.program.engine == Engine::Gpu
                    && request.options.answer_from == AnswerFrom::ComputedOnly
                {
                    run::compare_with_cached(&self.node, &request, &answer).await;
                }
                let has_output_dir = self.args.run.printing.output_dir().is_some();
                let answer = conversion.apply(answer, has_output_dir)?;
                Ok(Some(Done { answer, report, took: started.elapsed(), own_files }))
            }
            Err(error) => Err(live::with_output(&self.node, request, error.into()).await),
        }
    }

    fn judge(Done { answer, report, .. }: &Done) -> (bool, bool) {
        (answer.reply.status.is_ok(), report.node.is_none() && answer.origin != Origin::Computed)
    }

    fn finish(&self, input: &str, done: Self::Done) -> Result<Job, Failure> {
        let (is_ok, is_cached) = Self::judge(&done);
        let unwritten =
            self.write_files(input, &done).map_err(|it| it.after(&done.answer.reply))?;
        let Done { answer, report, took, .. } = done;
        let reply = &answer.reply;
        let mut stderr =
            reply.stderr.as_ref().and_then(Payload::bytes).cloned().unwrap_or_default();
        if unwritten > 0 && sole_file(reply).is_none() {
            let note = format!("evalmesh: {unwritten} files are not written, see --output-dir\n");
            stderr = [&stderr, note.as_bytes()].concat().into();
        }
        let failure = (!is_ok).then(|| match reply.status {
            Status::Trap(TrapCode::NoInput) => {
                "it reads standard input; give it --stdin {}".to_owned()
            }
            status => status.to_string(),
        });
        let mut json = serde_json::Value::Null;
        if self.args.run.printing.is_json() {
            let refusal =
                |(node, why): &(NodeId, _)| json!({ "node": node.to_string(), "why": why });
            json = answer_json(&answer, took);
            json["node"] = report.node.map(|node| node.to_string()).into();
            json["refusals"] = report.refusals.iter().map(refusal).collect();
        }
        Ok(Job {
            stdout: data(reply).cloned().unwrap_or_default(),
            stderr,
            failure,
            is_cached,
            json,
        })
    }

    async fn places(&self) -> String {
        let mut text = String::new();
        for (node, _, jobs) in self.node.call(calls::workers(false)).await.unwrap_or_default() {
            if jobs > 0 {
                // Writing to a string cannot fail.
                let _ = write!(text, " {jobs} on {}", self.name(node));
            }
        }
        text
    }
}

const MAX_INLINE_BYTES: u64 = 16 * 1024;
