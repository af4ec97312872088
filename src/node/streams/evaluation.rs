//! The evaluations of this node as streams: starts each with a spool, and keeps its timeline.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::{Items, Streams};
use crate::compact::SortCompact;
use crate::error::EvalError;
use crate::evaluator::live::{Live, LiveInput};
use crate::evaluator::{Asker, Cancel, Evaluated, Job, NESTING};
use crate::id::{ContentId, Digest};
use crate::node::Node;
use crate::node::inputs::load;
use crate::node::nested::NodeAsker;
use crate::node::redaction::Redaction;
use crate::record::{Observation, Resolved};
use crate::reply::{Payload, Reply};
use crate::request::{Class, Engine};
use crate::simulated::{Ended, Operation, Traced};
use crate::stream::protocol::{Caller, RunName};
use crate::stream::{Diagnostic, Metadata, Spool, Stats};

/// An evaluation that runs on this node.
pub(super) struct Running {
    /// The name of its stream. That is the request's id, unless the input is still open.
    stream: ContentId,
    number: u64,
    pub(super) resolved: Arc<Resolved>,
    pub(super) live: Arc<Live>,
    /// Whether any peer may watch: only what will be recorded and served.
    is_shared: AtomicBool,
    /// See [`Items::writer`].
    writer: OnceLock<u64>,
}

impl Running {
    pub(super) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }

    pub(super) fn stats(&self) -> Stats {
        self.live.change(|spool| spool.stats(self.live.elapsed()))
    }

    pub(super) fn metadata(&self, caller: Caller) -> Metadata {
        let request = &self.resolved.request;
        let args = if caller == Caller::Local { &request.args[..] } else { &[] };
        let id = self.live.input.is_none().then_some(self.stream);
        Metadata {
            id,
            kind: Some(request.kind()),
            arguments: Redaction::default().preview(args.iter().cloned()),
        }
    }
}

/// Keeps an evaluation in the node's table until the last clone is dropped.
#[derive(Clone)]
pub(in crate::node) struct Evaluation(pub(super) Arc<Listed>);

pub(super) struct Listed {
    node: Node,
    pub(super) running: Arc<Running>,
}

impl Drop for Listed {
    fn drop(&mut self) {
        let Running { stream, number, live, .. } = &*self.running;
        self.node.inner.streams.state().running.remove(&(*stream, *number));
        live.end();
    }
}

impl Node {
    pub(in crate::node) fn begin_evaluation(
        &self,
        stream: ContentId,
        resolved: Arc<Resolved>,
        input: Option<Arc<LiveInput>>,
    ) -> Evaluation {
        let (streams, request) = (&self.inner.streams, &resolved.request);
        let number = streams.fresh_number();
        // Whether a tool's result is recorded is known only to the process that runs it.
        let is_shared = request.class.is_memoised()
            && request.program.engine != Engine::Tool
            && input.is_none();
        let live = Live::new(
            Spool::new(RunName { node: streams.me, number }, streams.limits),
            input,
            streams.is_for_peer(stream),
        );
        let (is_shared, writer) = (is_shared.into(), OnceLock::new());
        let running = Arc::new(Running { stream, number, resolved, live, is_shared, writer });
        streams.state().running.insert((stream, number), Arc::clone(&running));
        streams.wake_readers();
        Evaluation(Arc::new(Listed { node: self.clone(), running }))
    }

    /// Loads the program and its inputs, which may block, and starts the evaluator.
    pub(in crate::node) fn start_job(
        &self,
        evaluation: Evaluation,
        cancel: Cancel,
        done: impl FnOnce(Result<Evaluated, EvalError>) + Send + 'static,
    ) {
        let Running { stream: id, resolved, live, .. } = &*Arc::clone(&evaluation.0.running);
        let (code, inputs) = match load(self.cassette(), &resolved.request) {
            Ok(loaded) => loaded,
            Err(error) => return done(Err(error)),
        };
        let (id, request) = (*id, Arc::new(resolved.request.clone()));
        let may_nest = request.capabilities.iter().any(|it| it.as_str() == NESTING);
        // Nested requests accept answers from the same nodes as the outer one.
        let accept = request.options.accept.clone();
        let asker = may_nest
            .then(|| Arc::new(NodeAsker { node: self.clone(), id, accept }) as Arc<dyn Asker>);
        let output = live.sink();
        let keeps_output =
            request.program.engine == Engine::Wasm && evaluation.0.running.is_shared();
        let kept = keeps_output.then(|| self.keep_output_here(Arc::clone(live), id, &request));
        // No `timeout`: see `Job::time_limit`.
        let job = Job { id, request, code, inputs, timeout: None, cancel, asker, output };
        let done = move |result: Result<Evaluated, EvalError>| {
            let Listed { node, running } = &*evaluation.0;
            if let Ok(evaluated) = &result
                && running.live.input.is_none()
            {
                node.record_timeline(id, running, &evaluated.reply);
            }
            if let Some(kept) = kept {
                kept.end(result.as_ref().err());
            }
            drop(evaluation);
            done(result);
        };
        self.inner.evaluators.start_job(job, Box::new(done));
    }

    /// Stores the timeline as an answer of its own. It is written before the answer that it belongs
    /// to, and nothing waits for it.
    pub(super) fn record_timeline(&self, id: ContentId, running: &Running, reply: &Reply) {
        let (timeline, was_read) = running.live.change(|it| (it.timeline(), it.was_read()));
        let is_wanted = running.resolved.request.class.is_memoised()
            && timeline.is_worth_keeping(reply, was_read);
        let (true, Ok(kind)) = (is_wanted, TIMELINE_KIND.parse()) else { return };
        let Ok(bytes) = postcard::to_vec(&timeline) else { return };
        let metadata = Observation {
            request: timeline_id(id, reply),
            kind,
            class: Class::Portable,
            observed_at: self.unix_micros(),
            trace: None,
            upstream: Vec::new(),
        };
        let reply = Reply::ok(bytes);
        Traced::begin(Operation::Record(metadata.request))
            .end(|| Ended::computed(reply.answer(), false));
        self.inner.recorder.observe(metadata, &reply, self.id(), drop);
    }
}

/// The id of the timeline of a reply. The reply's duration tells its evaluation from others. A
/// wrong timeline could only move the boundaries of chunks, so the output need not be hashed.
pub(crate) fn timeline_id(id: ContentId, reply: &Reply) -> ContentId {
    let lengths = [&reply.stdout, &reply.stderr].map(|it| it.as_ref().map(Payload::len));
    let key = postcard::to_vec(&(TIMELINE_KIND, id, reply.facts.duration, lengths));
    // No request is as short as a digest.
    ContentId::of(Digest::of(&key.unwrap_or_default()).as_bytes())
}

impl Streams {
    /// The newest evaluation of a stream, or the one of this very request.
    pub(super) fn find(
        &self,
        stream: ContentId,
        of: Option<&Arc<Resolved>>,
    ) -> Option<Arc<Running>> {
        let state = self.state();
        let mut runs = state.running.range((stream, 0)..=(stream, u64::MAX)).map(|(_, it)| it);
        runs.rfind(|run| of.is_none_or(|it| Arc::ptr_eq(it, &run.resolved))).cloned()
    }

    /// How many evaluations run for callers on this machine.
    pub(in crate::node) fn own_evaluations(&self) -> usize {
        self.state().running.values().filter(|running| !running.live.is_for_peer).count()
    }

    /// The evaluations, the oldest first.
    pub(super) fn list(&self) -> Vec<(Metadata, Stats)> {
        let mut all: Vec<_> = self.state().running.values().cloned().collect();
        all.sort_compact_by_key(|running| running.number);
        all.iter().take(MAX_LISTED).map(|it| (it.metadata(Caller::Local), it.stats())).collect()
    }

    /// As [`Self::list`], with the last bytes of each output.
    pub(in crate::node) fn tails(&self, max: usize) -> Vec<(Metadata, Stats, Vec<u8>)> {
        let all: Vec<_> = self.state().running.values().take(MAX_LISTED).cloned().collect();
        let tail = |running: &Running| running.live.change(|spool| spool.tail(max));
        all.iter().map(|it| (it.metadata(Caller::Local), it.stats(), tail(it))).collect()
    }

    /// Returns the number of items in the stream. If that is less than `first`, the writer has to
    /// go back: the node is the successor of another one.
    pub(super) fn add_items(&self, items: Items) -> Result<u64, EvalError> {
        let Items { id, writer, first, encoded, is_shared } = items;
        let is_of_writer = |running: &Arc<Running>| {
            running.resolved.request.program.engine == Engine::Tool
                && *running.writer.get_or_init(|| writer) == writer
        };
        let running = self.find(id, None).filter(is_of_writer).ok_or(EvalError::CLAIM_UNKNOWN)?;
        let is_memoised = running.resolved.request.class.is_memoised();
        if !running.is_shared.swap(is_shared && is_memoised, Ordering::Relaxed) && is_shared {
            self.wake_readers();
        }
        let at = running.live.elapsed();
        let added = running.live.change(|spool| {
            if spool.stats(at).chunks == first {
                let added = encoded.iter().try_for_each(|item| spool.add_item(item, at));
                added.inspect_err(|limit| spool.exceed(*limit))?;
            }
            Ok(spool.stats(at).chunks)
        });
        added.map_err(|limit| EvalError::Failed(Diagnostic::LimitExceeded(limit).to_string()))
    }
}

/// The kind of the records of timelines.
const TIMELINE_KIND: &str = "stream-timeline";
/// More rows would help nobody.
const MAX_LISTED: usize = 256;
