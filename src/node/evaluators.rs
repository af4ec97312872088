//! Starts the evaluators of a node (a running evalmesh instance) and routes requests to them.
//!
//! A request asks to run a program. An *evaluator* runs the programs of one kind, or *engine*:
//! wasm, GPU programs, tools, or functions of the host process. An engine has at most one
//! evaluator.

use std::collections::BTreeMap;
use std::sync::Arc;

#[cfg(feature = "gpu")]
use super::builder::GpuUse;
use super::builder::{NodeBuilder, StartError};
use super::tool_calls::ToolCalls;
use crate::compact::CollectMap;
use crate::error::{EvalError, Refusal};
#[cfg(feature = "gpu")]
use crate::evaluator::gpu::{GpuConfig, GpuEvaluator};
#[cfg(feature = "wasm")]
use crate::evaluator::wasm::{AotConfig, Compilation, WasmEvaluator, WasmSetup};
use crate::evaluator::{Done, Evaluator, Job};
use crate::identity::Identity;
use crate::request::{Engine, Request};

/// Evaluates a job on the calling thread.
#[cfg(feature = "sim")]
pub(crate) type Evaluate =
    Arc<dyn Fn(Job) -> Result<crate::evaluator::Evaluated, EvalError> + Send + Sync>;

/// The evaluators of a node. The built-in ones also have fields of their concrete types, for
/// methods that are not in the `Evaluator` trait.
pub(super) struct Evaluators {
    by_engine: BTreeMap<Engine, Arc<dyn Evaluator>>,
    /// Runs tools: functions that the caller supplies along with its request.
    pub(super) tools: ToolCalls,
    #[cfg(feature = "wasm")]
    pub(super) wasm: WasmEvaluator,
    /// `None` if the node uses no GPU.
    #[cfg(feature = "gpu")]
    pub(super) gpu: Option<GpuEvaluator>,
}

impl Evaluators {
    /// Starts the evaluators of this build, and adds those that the settings name. `identity` is
    /// the node's key pair.
    #[cfg_attr(
        not(feature = "wasm"),
        expect(
            unused_variables,
            clippy::unnecessary_wraps,
            reason = "only wasm may fail to start"
        )
    )]
    pub(super) fn start(settings: &NodeBuilder, identity: &Identity) -> Result<Self, StartError> {
        let tools = ToolCalls::default();
        let mut all: Vec<Arc<dyn Evaluator>> = vec![Arc::new(tools.clone())];
        #[cfg(feature = "wasm")]
        let wasm = start_wasm(settings, identity, true)?;
        #[cfg(feature = "wasm")]
        all.push(Arc::new(wasm.clone()));
        #[cfg(feature = "gpu")]
        let gpu = start_gpu(settings, identity);
        #[cfg(feature = "gpu")]
        if let Some(gpu) = &gpu {
            all.push(Arc::new(gpu.clone()));
        }
        all.extend(settings.evaluators.iter().cloned());
        Ok(Self {
            // Of two evaluators for the same engine the later one replaces the earlier one.
            by_engine: all
                .into_iter()
                .map(|evaluator| (evaluator.engine(), evaluator))
                .collect_map(),
            tools,
            #[cfg(feature = "wasm")]
            wasm,
            #[cfg(feature = "gpu")]
            gpu,
        })
    }

    /// For a simulated node: `adapt` makes each evaluator that uses threads deterministic. All such
    /// nodes share one wasm engine, so that a program is compiled once. There are no GPUs.
    #[cfg(feature = "sim")]
    #[cfg_attr(not(feature = "wasm"), expect(clippy::unnecessary_wraps, reason = "as `start`"))]
    pub(super) fn simulated(
        settings: &NodeBuilder,
        adapt: impl Fn(Arc<dyn Evaluator>, Evaluate) -> Arc<dyn Evaluator>,
    ) -> Result<Self, StartError> {
        let tools = ToolCalls::default();
        let mut all: Vec<Arc<dyn Evaluator>> = vec![Arc::new(tools.clone())];
        #[cfg(feature = "wasm")]
        let wasm = {
            static SHARED: std::sync::Mutex<Option<WasmEvaluator>> = std::sync::Mutex::new(None);
            let mut shared = SHARED.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let start =
                || start_wasm(&NodeBuilder::default(), &Identity::from_seed([0; 32]), false);
            let wasm = shared.clone().map_or_else(start, Ok)?;
            let own = shared.insert(wasm.clone()).clone();
            let evaluate = move |job| own.evaluate_with_upstream(&job);
            all.push(adapt(Arc::new(wasm.clone()), Arc::new(evaluate)));
            wasm
        };
        for evaluator in &settings.evaluators {
            let own = Arc::clone(evaluator);
            let evaluate = move |job| {
                let (done, result) = std::sync::mpsc::sync_channel(1);
                own.start(job, Box::new(move |it| drop(done.send(it))));
                result.recv().unwrap_or(Err(EvalError::Cancelled))
            };
            all.push(adapt(Arc::clone(evaluator), Arc::new(evaluate)));
        }
        Ok(Self {
            by_engine: all
                .into_iter()
                .map(|evaluator| (evaluator.engine(), evaluator))
                .collect_map(),
            tools,
            #[cfg(feature = "wasm")]
            wasm,
            #[cfg(feature = "gpu")]
            gpu: None,
        })
    }

    /// The human-readable name and version of each evaluator.
    pub(super) fn versions(&self) -> Vec<String> {
        self.by_engine.values().map(|evaluator| evaluator.version()).collect()
    }

    pub(super) fn engines(&self) -> Vec<Engine> {
        self.by_engine.keys().copied().collect()
    }

    /// Whether the request's evaluator accepts it. A request whose engine has no evaluator here is
    /// accepted, since another node may have its result.
    pub(super) fn admit(&self, request: &Request) -> Result<(), EvalError> {
        self.get(request.program.engine).map_or(Ok(()), |evaluator| evaluator.admit(request))
    }

    /// Starts evaluating `job`, a request with the bytes of its program and inputs. `done` is
    /// called with the result; see [`Evaluator::start`].
    pub(super) fn start_job(&self, job: Job, done: Done) {
        let engine = job.request.program.engine;
        match self.get(engine) {
            Some(evaluator) => evaluator.start(job, done),
            None => done(Err(Refusal::NoEvaluator(engine).into())),
        }
    }

    fn get(&self, engine: Engine) -> Option<&Arc<dyn Evaluator>> {
        self.by_engine.get(&engine)
    }
}

/// Only the owner of a data directory keeps track of workers there, since it kills all that it
/// finds listed.
#[cfg(feature = "wasm")]
pub(super) fn start_wasm(
    settings: &NodeBuilder,
    identity: &Identity,
    is_owner: bool,
) -> Result<WasmEvaluator, StartError> {
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let pool = crate::thread_pool::ThreadPool::start("evalmesh-wasm", threads)
        .map_err(|source| StartError::System { what: "compute threads", source })?;
    let mut setup = WasmSetup {
        compilation: settings.compilation.clone().unwrap_or_default(),
        limits: settings.wasm_limits.clone(),
        // Remote caches of compiled code.
        remotes: settings.remotes.clone(),
        ..WasmSetup::default()
    };
    if let Some(directory) = &settings.data_dir {
        // The node's secret key authenticates the cached machine code.
        let folder = directory.join(crate::ledger::disk_budget::WASM_CODE_DIR);
        let bytes = super::disk::code_budget(directory, settings.disk_budget);
        setup.aot = Some(AotConfig { bytes, ..AotConfig::new(folder, &identity.seed()) });
        if is_owner && let Compilation::Worker(worker) = &mut setup.compilation {
            // Compilation runs in child processes, whose PID files go here.
            worker.folder.get_or_insert_with(|| directory.join("workers"));
        }
    }
    WasmEvaluator::with(pool, setup).map_err(StartError::Evaluator)
}

#[cfg(feature = "gpu")]
#[cfg_attr(not(feature = "wasm"), expect(unused_variables, reason = "it signs compiled code"))]
fn start_gpu(settings: &NodeBuilder, identity: &Identity) -> Option<GpuEvaluator> {
    let mut config = match &settings.gpu {
        GpuUse::Default => GpuConfig::default(),
        GpuUse::Configured(config) => config.clone(),
        GpuUse::Off => return None,
    };
    if let Some(directory) = &settings.data_dir {
        config.folder.get_or_insert_with(|| directory.join("gpu"));
    }
    // The signed caches come with the feature `wasm`.
    #[cfg(feature = "wasm")]
    if config.folder.is_some() || !settings.remotes.is_empty() {
        let quarter = |directory| super::disk::code_budget(directory, settings.disk_budget) / 4;
        let pipelines = crate::evaluator::pipelines::SignedPipelines {
            directory: config.folder.as_ref().map(|folder| folder.join("pipelines")),
            max_bytes: settings.data_dir.as_deref().map_or(1 << 30, quarter),
            identity: identity.clone(),
            remotes: settings.remotes.clone(),
        };
        return Some(GpuEvaluator::with_pipelines(config, Some(Arc::new(pipelines))));
    }
    Some(GpuEvaluator::new(config))
}
