//! The wasm evaluator: runs WebAssembly programs on wasmtime, with a deterministic WASI preview 1.
//!
//! A node calls it through the `Evaluator` trait with a `Job`: a request with the bytes of its
//! program and inputs. The result is a `Reply`: the program's exit status and outputs.
//!
//! An evaluation looks its program up in `cache`. On a miss, `compile` has it validated
//! (`validate`) and compiled (`worker`) on other threads. Then `run` calls it in a fresh instance.
//! During the compilation the job is *parked*: it gives up its thread, and is retried later.
//! A program is a WASI command (`wasi`), a module whose functions are called directly
//! (`functions`), or a component (`component`).
//!
//! A request's [`Class`] says where its reply must be reproducible. This evaluator supports two,
//! each with its own compiler settings (*flavour*) and its own engine and linker (*toolchain*):
//! `Portable`, which is bit-identical everywhere, and the faster [`WasmEvaluator::native_class`].
//!
//! Invariant: a reply depends on the request alone. Programs see a virtual clock and seeded random
//! numbers. If a program reaches a limit of this node, the evaluation ends with an error that the
//! program cannot observe. `docs/reference/wasm.md` describes everything that a program can rely
//! on.

mod artifact;
mod budget;
mod cache;
mod cache_report;
mod compile;
#[cfg(feature = "component")]
mod component;
mod deadline;
mod digest_cache;
mod disk_cache;
mod engine;
pub(super) mod functions;
mod host_call;
mod inspect;
mod limiter;
mod limits;
mod native_code;
mod nested;
mod open_input;
mod permits;
pub(super) mod program;
mod remote_cache;
#[cfg(feature = "artifacts-http")]
mod remote_http;
mod run;
mod setup;
mod store_data;
mod termination;
#[cfg(test)]
mod tests;
mod ticker;
mod toolchain;
mod validate;
mod wasi;
pub mod worker;

use std::fmt;
// `cache` takes its lock types from `super::sync`, which its tests replace.
use std::sync::{self, Arc, OnceLock};

use bytes::Bytes;

use self::cache::{Key, ProgramCache, ProgramHandle};
pub use self::cache_report::{ArtifactReport, Layer, Miss};
use self::compile::Compiler;
use self::deadline::Deadline;
use self::digest_cache::DigestCache;
pub use self::disk_cache::AotConfig;
#[cfg(all(feature = "cli", target_os = "linux"))]
pub(crate) use self::engine::open_page_map;
use self::engine::{Flavour, VERSION};
pub use self::inspect::{GuestKind, Inspection, Item, Needs, inspect};
pub use self::limits::WasmLimits;
use self::permits::InstancePermits;
pub use self::permits::PoolGauges;
#[cfg(all(feature = "gpu", feature = "node"))]
pub(super) use self::remote_cache::Subject;
#[cfg(feature = "node")]
pub(crate) use self::remote_cache::fetch_from;
pub use self::remote_cache::{Fetch, Folder, Publication, RemoteConfig};
#[cfg(feature = "artifacts-http")]
pub use self::remote_http::{AddressError, Https};
pub use self::setup::{Compilation, WasmSetup};
use self::toolchain::Toolchain;
#[cfg(feature = "cli")]
pub(crate) use self::validate::exports_evaluate;
use crate::error::{EvalError, Refusal};
use crate::evaluator::stopwatch::Stopwatch;
use crate::evaluator::{Done, Evaluated, Evaluator, Job, NESTING, run_on};
use crate::id::Digest;
use crate::identity::Signer;
use crate::reply::{Payload, Reply};
use crate::request::{Class, Code, Engine, Request};
use crate::thread_pool::{MAX_QUEUED_TASKS, ThreadPool};

/// Runs WebAssembly programs on the threads of a pool.
#[derive(Clone)]
pub struct WasmEvaluator {
    shared: Arc<Shared>,
}

/// The state that clones of the evaluator and its running jobs share.
struct Shared {
    pool: ThreadPool,
    /// For the programs of other nodes, since a thread cannot raise its priority again. Started at
    /// its first use.
    background_pool: OnceLock<Option<ThreadPool>>,
    /// The toolchain for the class `Portable`.
    portable: Arc<Toolchain>,
    /// The toolchain for [`WasmEvaluator::native_class`]. Created at its first use.
    native: OnceLock<Result<Arc<Toolchain>, EvalError>>,
    /// The compiled programs in memory, and the jobs that wait for a compilation.
    programs: Arc<ProgramCache>,
    /// Avoids hashing the same program bytes again for each job.
    digests: DigestCache,
    compiler: Arc<Compiler>,
    /// Limits how many programs are instantiated at a time.
    permits: InstancePermits,
    limits: WasmLimits,
}

impl WasmEvaluator {
    /// An evaluator that stores nothing on disk.
    pub fn new(pool: ThreadPool, limits: WasmLimits) -> Result<Self, EvalError> {
        Self::with(pool, WasmSetup { limits, ..WasmSetup::default() })
    }

    /// An evaluator with the limits, caches and way of compiling that `setup` specifies.
    pub fn with(pool: ThreadPool, setup: WasmSetup) -> Result<Self, EvalError> {
        let limits = setup.limits.clone();
        let programs = ProgramCache::new(limits.compiled_bytes);
        let weak_programs = Arc::downgrade(&programs);
        // Jobs that wait for a compiler have no thread, so a periodic tick checks their deadlines.
        let on_tick = move || {
            if let Some(programs) = weak_programs.upgrade() {
                programs.resume_due();
            }
        };
        let shared = Shared {
            pool,
            background_pool: OnceLock::new(),
            portable: Arc::new(Toolchain::new(Flavour::Portable, &limits, on_tick)?),
            native: OnceLock::new(),
            programs,
            digests: DigestCache::default(),
            compiler: Arc::new(Compiler::new(setup)?),
            permits: InstancePermits::new(limits.instances),
            limits,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Hit and miss statistics for the caches of compiled programs (*artifacts*).
    #[must_use]
    pub fn artifacts(&self) -> ArtifactReport {
        self.shared.compiler.counters.report()
    }

    /// Runs one evaluation on this thread, and waits while the program is compiled.
    pub fn evaluate(&self, job: &Job) -> Result<Reply, EvalError> {
        Ok(self.evaluate_with_upstream(job)?.reply)
    }

    /// As [`Self::evaluate`], and also gives the nested answers that the reply rests on.
    pub(crate) fn evaluate_with_upstream(&self, job: &Job) -> Result<Evaluated, EvalError> {
        Evaluator::admit(self, &job.request)?;
        let mut resumed = None;
        loop {
            match self.shared.attempt(job, resumed)? {
                Attempt::Finished(evaluated) => return Ok(evaluated),
                Attempt::NotCompiled(waiting) => {
                    let should_stop = || self.shared.should_stop(job, waiting.started);
                    // The result is ignored. The next attempt checks the deadline and the outcome
                    // of the compilation again, and reports the precise error.
                    let check_deadline =
                        || if should_stop() { Err(EvalError::Cancelled) } else { Ok(()) };
                    drop(waiting.handle.wait(check_deadline));
                    resumed = Some(waiting);
                }
            }
        }
    }

    /// Compiles a program and checks that it has this entry point, without running it. Returns the
    /// program's digest.
    pub fn prepare(&self, code: &Bytes, entry: &str) -> Result<Digest, EvalError> {
        let digest = self.shared.digests.digest(code);
        let key = Key { digest, flavour: Flavour::Portable };
        let handle = self.shared.get_or_compile(&self.shared.portable, key, code);
        // Waits without a deadline.
        handle.wait(|| Ok(()))?.entry(entry)?;
        Ok(digest)
    }

    /// Compiles a program into a signed file, which nodes that trust the signer can load instead of
    /// compiling. `source` is a free-form label for the program's origin, such as a repository.
    pub fn publish(
        &self,
        code: &Bytes,
        source: &str,
        signer: &dyn Signer,
    ) -> Result<Publication, EvalError> {
        if source.trim().is_empty() {
            return Err(Refusal::Arguments("a published program needs a source".to_owned()).into());
        }
        let digest = self.shared.digests.digest(code);
        self.shared.compiler.publish(&self.shared.portable, digest, code, source, signer)
    }

    /// The class that skips NaN canonicalization. It is faster than `Portable`, but its replies are
    /// only shared between nodes with the same "device": here, the CPU architecture and wasmtime
    /// version. `None` if these do not form a valid class name.
    #[must_use]
    pub fn native_class() -> Option<Class> {
        engine::native_class().parse().ok().map(Class::Device)
    }

    /// How full wasmtime's pool of instances is (not the thread pool).
    #[must_use]
    pub fn gauges(&self) -> PoolGauges {
        PoolGauges::read(&self.shared.permits, &self.shared.portable.engine)
    }
}

impl fmt::Debug for WasmEvaluator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WasmEvaluator").field("limits", &self.shared.limits).finish_non_exhaustive()
    }
}

impl Evaluator for WasmEvaluator {
    fn engine(&self) -> Engine {
        Engine::Wasm
    }

    /// The version of the runtime, as opposed to that of the ABI.
    fn version(&self) -> String {
        VERSION.to_owned()
    }

    /// Refuses requests that this evaluator cannot run, without looking at the program's bytes.
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        let program = &request.program;
        if program.engine != Engine::Wasm {
            return Err(Refusal::NoEvaluator(program.engine).into());
        }
        wasi::abi_of(request)?;
        if matches!(program.code, Code::Opaque { .. }) {
            return Err(Refusal::Malformed(
                "the request must contain the wasm program, not only its name".to_owned(),
            )
            .into());
        }
        if Flavour::for_class(&request.class).is_none() {
            let native = engine::native_class();
            let why = format!(
                "wasm here is portable or device:{native}, the request says {}",
                request.class
            );
            return Err(Refusal::ClassNotProven(why).into());
        }
        // A capability is a permission that a request asks for. The only supported one, `NESTING`,
        // lets the program run other programs.
        match request.capabilities.iter().find(|capability| capability.as_str() != NESTING) {
            Some(capability) => Err(Refusal::Capability(capability.to_string()).into()),
            None => Ok(()),
        }
    }

    /// Queues a job without blocking. The callback `done` gets the result.
    fn start(&self, job: Job, done: Done) {
        if let Err(error) = Evaluator::admit(self, &job.request) {
            return done(Err(error));
        }
        Arc::clone(&self.shared).schedule(Arc::new(job), None, done);
    }
}

/// The result of an attempt to run a program.
#[expect(clippy::large_enum_variant, reason = "a box would cost each evaluation an allocation")]
enum Attempt {
    /// The reply, and what it depends on, such as the requests that the program made itself.
    Finished(Evaluated),
    /// The program is not compiled yet.
    NotCompiled(Waiting),
}

/// An evaluation that waits until its program is compiled.
struct Waiting {
    /// Gives the program once it is compiled.
    handle: ProgramHandle,
    /// Started at the first attempt, so that the wait counts towards the timeout.
    started: Stopwatch,
}

impl Shared {
    /// Queues an attempt to run a job. If the program is not compiled yet, the job is parked
    /// without a thread, and is queued again when the compilation ends or the job should stop.
    /// `resumed` is `None` for the first attempt.
    fn schedule(self: Arc<Self>, job: Arc<Job>, resumed: Option<Waiting>, done: Done) {
        let attempt = {
            let (shared, job) = (Arc::clone(&self), Arc::clone(&job));
            move || {
                #[cfg(target_os = "linux")]
                if shared.background_pool(&job).is_some() {
                    // On Linux this applies to the calling thread alone.
                    let _ = rustix::process::setpriority_process(None, 19);
                }
                shared.attempt(&job, resumed)
            }
        };
        // The priority is the depth of nesting: a job that another program started runs first,
        // because that program is waiting for it.
        run_on(&self.pool(&job).clone(), job.depth(), attempt, move |result| match result {
            Ok(Attempt::Finished(evaluated)) => done(Ok(evaluated)),
            Ok(Attempt::NotCompiled(waiting)) => self.park(job, waiting, done),
            Err(error) => done(Err(error)),
        });
    }

    fn pool(&self, job: &Job) -> &ThreadPool {
        self.background_pool(job).unwrap_or(&self.pool)
    }

    /// The pool for a job that another node has placed here.
    fn background_pool(&self, job: &Job) -> Option<&ThreadPool> {
        job.output.live().filter(|live| live.is_for_peer)?;
        let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        self.background_pool
            .get_or_init(|| ThreadPool::start("evalmesh-peer", cores()).ok())
            .as_ref()
    }

    /// Sets a job aside until its compilation ends or it should stop, then schedules it again.
    fn park(self: &Arc<Self>, job: Arc<Job>, waiting: Waiting, done: Done) {
        let Waiting { handle, started } = waiting;
        let should_stop = {
            let (shared, job) = (Arc::clone(self), Arc::clone(&job));
            move || shared.should_stop(&job, started)
        };
        // The portable toolchain's timer thread polls `should_stop` for all parked jobs, through
        // `on_tick` in `WasmEvaluator::with`. This guard keeps it ticking.
        let awake = self.portable.ticker.keep_awake();
        let shared = Arc::clone(self);
        let resume = move |handle| {
            drop(awake);
            shared.schedule(job, Some(Waiting { handle, started }), done);
        };
        self.programs.park(handle, should_stop, resume);
    }

    /// Whether a job is cancelled or has timed out.
    fn should_stop(&self, job: &Job, started: Stopwatch) -> bool {
        job.cancel.is_cancelled() || started.elapsed() >= self.limits.for_job(job).timeout
    }

    /// Runs the program if it is compiled. `resumed` comes from the job's previous attempt, if any.
    fn attempt(&self, job: &Job, resumed: Option<Waiting>) -> Result<Attempt, EvalError> {
        let limits = self.limits.for_job(job);
        let started = resumed.as_ref().map_or_else(Stopwatch::start, |resumed| resumed.started);
        let deadline = Deadline::start(&limits, &job.cancel, started);
        let check_deadline = || Ok(deadline.check()?);
        check_deadline()?;
        let digest = match &job.request.program.code {
            // The request refers to the program by its digest, so there is nothing to hash.
            Code::Bytes(Payload::Stored(blob)) => blob.digest,
            _ => self.digests.digest(&job.code),
        };
        let flavour = Flavour::for_class(&job.request.class)
            .ok_or_else(|| Refusal::ClassNotProven(format!("wasm is not {}", job.request.class)))?;
        let toolchain = self.toolchain(flavour)?;
        let handle = match resumed {
            Some(resumed) => resumed.handle,
            None => self.get_or_compile(toolchain, Key { digest, flavour }, &job.code),
        };
        let Some(compiled) = handle.outcome() else {
            // Parked jobs have left the thread pool's queue, but are held to the same bound.
            if self.programs.parked_count() >= MAX_QUEUED_TASKS {
                let what = "evaluations that wait for a compiler".to_owned();
                return Err(EvalError::Busy { what, bound: MAX_QUEUED_TASKS as u64 });
            }
            return Ok(Attempt::NotCompiled(Waiting { handle, started }));
        };
        let program = compiled.clone()?;
        let entry = program.entry(&job.request.program.entry)?;
        // Blocks while the maximum number of instances is in use.
        let _permit = self.permits.acquire(check_deadline)?;
        self.run(job, toolchain, &program, &entry, &limits, &deadline).map(Attempt::Finished)
    }

    /// Looks a program up in the cache. If it is not there, its compilation begins.
    fn get_or_compile(&self, toolchain: &Arc<Toolchain>, key: Key, code: &Bytes) -> ProgramHandle {
        let enqueue =
            |pending| self.compiler.enqueue(Arc::clone(toolchain), code.clone(), key, pending);
        // The bound is only quoted in the error for a full compile queue.
        self.programs.get_or_compile(key, MAX_QUEUED_TASKS as u64, &self.compiler.counters, enqueue)
    }

    fn toolchain(&self, flavour: Flavour) -> Result<&Arc<Toolchain>, EvalError> {
        match flavour {
            Flavour::Portable => Ok(&self.portable),
            Flavour::Native => {
                // Nothing to do on a tick: the portable toolchain's ticker polls all parked jobs.
                let make = || Toolchain::new(flavour, &self.limits, || ()).map(Arc::new);
                self.native.get_or_init(make).as_ref().map_err(Clone::clone)
            }
        }
    }
}
