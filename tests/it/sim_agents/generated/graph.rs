//! A random graph of tools that ask each other, and the log of their runs.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use evalmesh::sim::Rng;
use evalmesh::{Call, Host, Tool, ToolError};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

pub(super) const FILE: &str = "input";

/// One tool. It asks only tools that come later in the graph.
#[derive(Debug, Clone)]
pub(super) struct Spec {
    pub(super) version: u32,
    pub(super) is_paid: bool,
    pub(super) max_age: Option<Duration>,
    pub(super) reads_file: bool,
    takes: Duration,
    /// How many of its first runs in the fleet fail.
    failures: usize,
    pub(super) asks: Vec<Edge>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Edge {
    pub(super) tool: usize,
    timeout: Option<Duration>,
}

/// The result of a tool, with all that it was made from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Made {
    pub(super) tool: usize,
    pub(super) version: u32,
    pub(super) prompt: u64,
    pub(super) file: Option<String>,
    /// `None` for a call that has failed or timed out.
    pub(super) inner: Vec<Option<Made>>,
    /// The number of the run, if it was paid for.
    pub(super) run: Option<usize>,
}

/// A run of a paid tool.
#[derive(Debug, Clone)]
pub(super) struct Run {
    pub(super) node: usize,
    /// Complete only once the run has ended.
    pub(super) made: Made,
    pub(super) began: Duration,
    /// `None` while it lasts, or if its machine has crashed.
    pub(super) ended: Option<Duration>,
    pub(super) has_failed: bool,
}

#[derive(Clone, Default)]
pub(super) struct Log(Arc<Mutex<Vec<Run>>>);

pub(super) type Generated = Tool<u64, Made, ToolError>;

impl Log {
    pub(super) fn runs(&self) -> MutexGuard<'_, Vec<Run>> {
        self.0.lock().expect("no tool panics")
    }
}

impl Made {
    /// The content of the file, if this tool or one below it has read it.
    pub(super) fn any_file(&self) -> Option<&String> {
        self.file.as_ref().or_else(|| self.inner.iter().flatten().find_map(Self::any_file))
    }

    /// Whether all calls that it was made from have given an answer.
    pub(super) fn is_whole(&self) -> bool {
        self.inner.iter().all(|inner| inner.as_ref().is_some_and(Self::is_whole))
    }
}

/// The wall clock, on which all simulated machines agree here.
pub(super) fn now() -> Duration {
    Duration::from_micros(evalmesh::node::unix_micros())
}

pub(super) fn millis(rng: &mut Rng, below: u64) -> Duration {
    Duration::from_millis(rng.below(below))
}

pub(super) fn draw(rng: &mut Rng) -> Vec<Spec> {
    let count = 2 + rng.index(4);
    let spec = |index: usize| {
        let is_paid = index == count - 1 || rng.happens(500);
        let mut asks = Vec::new();
        for tool in index + 1..count {
            if asks.len() < 2 && rng.happens(600) {
                asks.push(Edge { tool, timeout: rng.happens(150).then(|| millis(rng, 2000)) });
            }
        }
        Spec {
            version: 1,
            is_paid,
            max_age: (is_paid && rng.happens(400)).then(|| millis(rng, 30_000)),
            reads_file: rng.happens(400),
            takes: millis(rng, 2000),
            failures: if is_paid && rng.happens(300) { 1 + rng.index(4) } else { 0 },
            asks,
        }
    };
    (0..count).map(spec).collect()
}

/// Defines the tools of a graph on one machine.
pub(super) fn define(host: &Host, node: usize, graph: &[Spec], log: &Log) -> Vec<Generated> {
    let mut tools: Vec<Generated> = Vec::new();
    for (index, spec) in graph.iter().enumerate().rev() {
        let inner = spec.asks.iter().map(|edge| tools[edge.tool - index - 1].clone()).collect();
        let function =
            Arc::new(Function { node, index, spec: spec.clone(), inner, log: log.clone() });
        let name = format!("tool-{index}");
        let tool = host
            .tool(&name, spec.version, move |call, prompt| Arc::clone(&function).run(call, prompt));
        let tool = tool.identity(&name).key(&());
        let tool = if spec.is_paid { tool.observed() } else { tool.pure() };
        tools.insert(0, spec.max_age.map_or_else(|| tool.clone(), |age| tool.max_age(age)));
    }
    tools
}

struct Function {
    node: usize,
    index: usize,
    spec: Spec,
    inner: Vec<Generated>,
    log: Log,
}

impl Function {
    async fn run(self: Arc<Self>, call: Call, prompt: u64) -> Result<Made, ToolError> {
        let (spec, began) = (&self.spec, now());
        let file = if spec.reads_file { Some(call.read_to_string(FILE).await?) } else { None };
        let (tool, version) = (self.index, spec.version);
        let mut made = Made { tool, version, prompt, file, inner: Vec::new(), run: None };
        let mut has_failed = false;
        if spec.is_paid {
            let mut runs = self.log.runs();
            has_failed = runs.iter().filter(|run| run.made.tool == tool).count() < spec.failures;
            made.run = Some(runs.len());
            runs.push(Run { node: self.node, made: made.clone(), began, ended: None, has_failed });
        }
        for (edge, inner) in spec.asks.iter().zip(&self.inner) {
            let limit = edge.timeout.unwrap_or(Duration::from_hours(1));
            let asked = timeout(limit, call.ask(inner, &prompt)).await;
            made.inner.push(asked.ok().and_then(Result::ok).map(|called| called.value));
        }
        sleep(spec.takes).await;
        if let Some(number) = made.run {
            let run = &mut self.log.runs()[number];
            (run.made, run.ended) = (made.clone(), Some(now()));
        }
        if has_failed { Err("429".into()) } else { Ok(made) }
    }
}
