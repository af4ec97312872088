//! The jobs of `evalmesh map` for a wasm or GPU program. The node places each of them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;

use super::template::{fill, has_placeholder};
use super::{Job, MapArgs, Runner};
use crate::cli::Failure;
use crate::cli::command_node::CommandNode;
use crate::cli::programs::answer::{answer_json, data};
use crate::cli::programs::files;
use crate::cli::programs::files::Mounts;
use crate::cli::programs::run;
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::evaluator::stopwatch::Stopwatch;
use crate::id::NodeId;
use crate::live::tasks_for;
use crate::node::control::{Call, Response};
use crate::node::streams::{StreamCall, StreamResponse, random_name};
use crate::placement::{Offer, Place, Report, find_node};
use crate::reply::{Payload, Status, TrapCode};
use crate::request::Request;

pub(super) struct Programs<'a> {
    args: &'a MapArgs,
    /// Connections with the one node, each with the number of its jobs.
    nodes: Vec<(CommandNode, AtomicUsize)>,
    names: BTreeMap<NodeId, String>,
    capacity: usize,
    place: Place,
    /// All that the requests of the jobs have in common.
    request: Request,
    mounts: Mounts,
    /// With placeholders: the arguments, and the options `--file` that have any.
    arguments: Vec<String>,
    files: Vec<String>,
}

impl<'a> Programs<'a> {
    pub(super) async fn new(args: &'a MapArgs, mut words: Vec<String>) -> Result<Self, Failure> {
        let (files, shared): (Vec<_>, Vec<_>) =
            args.run.files.iter().cloned().partition(|file| has_placeholder(file));
        let mut arguments = words.split_off(1);
        let is_used = arguments.iter().chain(&args.stdin).any(|text| has_placeholder(text));
        arguments.extend((!is_used && files.is_empty()).then(|| "{}".to_owned()));
        args.run.refuse_command_options()?;
        let mounts = files::parse_mounts(&args.run.dirs)?;
        let (request, on_best_device) = run::build_request(&args.run, &[], &shared, &mounts)?;
        let node = CommandNode::find(&args.run.node, &request.capabilities).await?;
        let mut request = run::on_device(request, on_best_device, &node).await?;
        for payload in request.payloads_mut().filter(|payload| payload.len() > MAX_INLINE_BYTES) {
            // Stored once instead of sent with each job, unless the disk is full.
            if let Some(bytes) = payload.bytes()
                && let Ok(blob) = node.write_payload(bytes).await
            {
                *payload = Payload::Stored(blob);
            }
        }
        let workers = workers(&node, true).await?;
        let Response::Names(names) = node.call(Call::Names).await? else {
            return Err(StreamResponse::unexpected().into());
        };
        let place = match args.on.as_deref() {
            None | Some("anywhere") => Place::Anywhere,
            Some("here") => Place::Node(node.id().await?),
            Some("home") => Place::Home,
            Some(name) => Place::Node(find_node(&names, name).map_err(EvalError::from)?),
        };
        let for_fleet = || tasks_for(workers.iter().map(|(_, offer, _)| offer.jobs));
        let capacity = args.jobs.map_or_else(for_fleet, |jobs| jobs.get().into());
        let mut nodes = vec![node];
        while !nodes[0].is_in_process()
            && nodes.len() * JOBS_PER_CONNECTION < capacity.min(super::MAX_AHEAD)
        {
            nodes.push(CommandNode::find(&args.run.node, &request.capabilities).await?);
        }
        let nodes = nodes.into_iter().map(|node| (node, AtomicUsize::new(0))).collect();
        Ok(Self { args, nodes, names, capacity, place, request, mounts, arguments, files })
    }

    pub(super) fn close(self) {
        for (node, _) in self.nodes {
            node.close();
        }
    }

    fn request(&self, input: &str) -> Result<Request, Failure> {
        let mut request = self.request.clone();
        request.args = self.arguments.iter().map(|argument| fill(argument, input)).collect();
        for file in &self.files {
            // Split first, since the input may contain `=`.
            let (name, path) = file.split_once('=').unwrap_or((file, file));
            request = files::add_file(request, &fill(name, input), &fill(path, input))?;
        }
        Ok(match &self.args.stdin {
            Some(path) => request.stdin(files::read(Path::new(&fill(path, input)))?),
            None => request,
        })
    }

    fn name(&self, node: NodeId) -> String {
        self.names.get(&node).map_or_else(|| node.short(), |name| crate::cli::printable(name))
    }
}

async fn workers(
    node: &CommandNode,
    asks_peers: bool,
) -> Result<Vec<(NodeId, Offer, u32)>, Failure> {
    match node.call(Call::Stream(StreamCall::Workers { asks_peers })).await? {
        Response::Stream(StreamResponse::Workers(workers)) => Ok(workers),
        other => Err(Failure::unexpected(&other)),
    }
}

impl Runner for Programs<'_> {
    type Done = (Answer, Report, Duration);

    fn capacity(&self) -> usize {
        self.capacity
    }

    async fn run(&self, input: &str) -> Result<Self::Done, Failure> {
        let (session, request, started) =
            (random_name()?, self.request(input)?.into(), Stopwatch::start());
        let call = StreamCall::Run { session, place: self.place, request, has_input: false };
        let least_busy = self.nodes.iter().min_by_key(|(_, jobs)| jobs.load(Ordering::Relaxed));
        let (node, jobs) = least_busy.expect("there is a connection");
        jobs.fetch_add(1, Ordering::Relaxed);
        let response = node.call(Call::Stream(call)).await;
        jobs.fetch_sub(1, Ordering::Relaxed);
        match response? {
            Response::Stream(StreamResponse::Answer(answer, report)) => {
                Ok((*answer, *report, started.elapsed()))
            }
            other => Err(Failure::unexpected(&other)),
        }
    }

    fn judge((answer, report, _): &Self::Done) -> (bool, bool) {
        (answer.reply.status.is_ok(), report.node.is_none() && answer.origin != Origin::Computed)
    }

    fn finish(&self, input: &str, done: Self::Done) -> Result<Job, Failure> {
        let ((is_ok, is_cached), (answer, report, took)) = (Self::judge(&done), done);
        let directory = self.args.run.printing.output_dir().map(|it| match it.to_str() {
            Some(text) => fill(text, input).into(),
            None => it.to_owned(),
        });
        let unwritten = self.mounts.write(&answer, directory.as_deref())?;
        let reply = &answer.reply;
        let mut stderr =
            reply.stderr.as_ref().and_then(Payload::bytes).cloned().unwrap_or_default();
        if unwritten > 0 && reply.stdout.is_some() {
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
        for (node, _, jobs) in workers(&self.nodes[0].0, false).await.unwrap_or_default() {
            if jobs > 0 {
                // Writing to a string cannot fail.
                let _ = write!(text, " {jobs} on {}", self.name(node));
            }
        }
        text
    }
}

/// A client may have 64 calls in flight.
const JOBS_PER_CONNECTION: usize = 60;
const MAX_INLINE_BYTES: u64 = 16 * 1024;
