//! Where a request is evaluated: the choices of a caller, and the report that comes back.
//!
//! Members of a fleet evaluate wasm programs, GPU programs and offered tools for each other. Native
//! commands never leave their machine. See [`Ask::place`](crate::live::Ask::place) and
//! [`Node::map`](crate::Node::map).

#![cfg_attr(not(feature = "cli"), allow(dead_code, unused_imports, reason = "used by nodes"))]

mod dispatcher;
mod tools;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::dispatcher::{Dispatcher, Setback, Task};
pub(crate) use self::tools::{CallTerms, MAX_TOOL_DEPTH, TakenCall};
use crate::error::Refusal;
use crate::id::{ContentId, NodeId};
use crate::request::{Class, Code, Engine, Name, Options, Request};

/// Where a request is evaluated if no node has its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Place {
    /// On the node that is asked, unless it lacks the GPU.
    #[default]
    Here,
    /// On the first node that has a free job, this one included.
    Anywhere,
    /// On this member, once it has a free job.
    Node(NodeId),
    /// On the member that the setting `home` of the node that is asked names.
    Home,
}

/// How a request was placed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The node that was given the work. `None` if the answer was cached or already under way.
    pub node: Option<NodeId>,
    /// The limits that were set on that node.
    pub limits: Bounds,
    /// The nodes that refused or failed before, each with its redacted reason.
    pub refusals: Vec<(NodeId, String)>,
}

/// The resource limits among the [`Options`] of a request. `None` is the evaluator's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
#[expect(missing_docs, reason = "as in `Options`")]
pub struct Bounds {
    pub timeout: Option<Duration>,
    pub cpu: Option<Duration>,
    pub memory: Option<u64>,
    pub output: Option<u64>,
    pub files: Option<u64>,
    pub steps: Option<u64>,
}

impl Bounds {
    pub(crate) fn of(options: &Options) -> Self {
        let Options { timeout, cpu, memory, output, files, steps, .. } = *options;
        Self { timeout, cpu, memory, output, files, steps }
    }

    pub(crate) fn apply(self, options: &mut Options) {
        let Self { timeout, cpu, memory, output, files, steps } = self;
        *options = Options { timeout, steps, memory, output, cpu, files, ..options.clone() };
    }

    /// The stricter of each limit.
    pub(crate) fn within(self, other: Self) -> Self {
        fn stricter<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
            one.into_iter().chain(other).min()
        }
        Self {
            timeout: stricter(self.timeout, other.timeout),
            cpu: stricter(self.cpu, other.cpu),
            memory: stricter(self.memory, other.memory),
            output: stricter(self.output, other.output),
            files: stricter(self.files, other.files),
            steps: stricter(self.steps, other.steps),
        }
    }
}

/// What a member does for the others.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Offer {
    /// How many of their requests it evaluates at once.
    pub jobs: u32,
    /// How many more it would take at the moment.
    pub free: u32,
    /// The kinds of programs that it can run.
    pub engines: Vec<Engine>,
    /// The classes of its GPUs.
    pub devices: Vec<Name>,
    /// Its offered tools, each as the id of its request without arguments.
    pub tools: Vec<ContentId>,
    /// What it grants to members and to their programs.
    pub capabilities: Vec<Name>,
}

/// What a request needs of the node that evaluates it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Need {
    engine: Engine,
    class: Class,
    capabilities: Vec<Name>,
    /// The key, name and version of a tool.
    tool: Option<(ContentId, Name, u32)>,
}

impl Need {
    pub(crate) fn of(request: &Request) -> Self {
        let engine = request.program.engine;
        let for_engine = match engine {
            Engine::Gpu => Some(DEVICE),
            Engine::Host => Some(HOST_FUNCTIONS),
            Engine::Wasm | Engine::Tool => None,
        };
        let names = [OPEN].into_iter().chain(for_engine).filter_map(|name| name.parse().ok());
        let tool = match &request.program.code {
            Code::Opaque { kind, version, .. } if engine == Engine::Tool => {
                Some((tool_key(request), kind.clone(), *version))
            }
            _ => None,
        };
        let capabilities = names.chain(request.capabilities.iter().cloned()).collect();
        Self { engine, class: request.class.clone(), capabilities, tool }
    }

    /// Why a node with this offer cannot evaluate the request.
    pub(crate) fn unmet_by(&self, offer: &Offer) -> Option<Refusal> {
        if let Some(name) = self.capabilities.iter().find(|it| !offer.capabilities.contains(it)) {
            return Some(Refusal::Capability(name.to_string()));
        }
        let has_device = match &self.class {
            Class::Device(class) => offer.devices.contains(class),
            _ => !offer.devices.is_empty(),
        };
        match &self.tool {
            _ if !offer.engines.contains(&self.engine) => Some(Refusal::NoEvaluator(self.engine)),
            Some((key, name, version)) if !offer.tools.contains(key) => {
                Some(Refusal::NoFunction { name: name.to_string(), version: *version })
            }
            _ if self.engine == Engine::Gpu && !has_device => {
                let why = "the peer offers none".to_owned();
                Some(Refusal::NoDevice { wanted: self.class.to_string(), why })
            }
            _ => None,
        }
    }
}

/// Names a tool apart from its arguments: the id of its request without them.
pub(crate) fn tool_key(request: &Request) -> ContentId {
    let (program, args, env) = (request.program.clone(), request.args.clone(), request.env.clone());
    let (class, scope) = (request.class.clone(), request.scope.clone());
    let bare = Request { args, env, class, scope, ..Request::new(program) };
    // A malformed request is refused later.
    bare.id().unwrap_or_else(|_| ContentId::of(b""))
}

/// The one node that has this name, or whose id starts with this text.
pub(crate) fn find_node(names: &BTreeMap<NodeId, String>, wanted: &str) -> Result<NodeId, Refusal> {
    let is_wanted = |(node, name): &(&NodeId, &String)| {
        *name == wanted || (wanted.len() >= 4 && node.to_string().starts_with(wanted))
    };
    match names.iter().filter(is_wanted).collect::<Vec<_>>()[..] {
        [(node, _)] => Ok(*node),
        [] => Err(Refusal::WorkerUnavailable(format!("no connected node is called `{wanted}`"))),
        _ => Err(Refusal::WorkerUnavailable(format!(
            "several nodes are called `{wanted}`; give an id"
        ))),
    }
}

/// The capability to have a peer evaluate a request. Granted unless it is withheld.
pub(crate) const OPEN: &str = "stream.open";
/// The capability to use a peer's GPU. Granted unless it is withheld.
pub(crate) const DEVICE: &str = "stream.device";
/// The capability to call a peer's host functions, which may use its credentials.
const HOST_FUNCTIONS: &str = "stream.host";
