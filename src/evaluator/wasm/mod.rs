//! The wasm evaluator: WebAssembly programs on wasmtime, with a deterministic WASI preview 1.
//!
//! A program is validated (`validate`), compiled once (`compile`, `cache`), and runs in a new
//! instance for each evaluation (`run`). It is a WASI command (`wasi`), a module whose functions
//! are called directly (`functions`), or a component (`component`). Invariant: a reply depends on
//! the request alone. So programs see a virtual clock and seeded random numbers. If a program
//! reaches a limit of this node, the evaluation ends with an error that the program cannot observe.
//! `docs/wasm.md` describes everything that a program can rely on.

mod budget;
mod cache;
mod cache_report;
mod compile;
#[cfg(feature = "component")]
mod component;
mod disk_cache;
mod engine;
pub(super) mod functions;
mod inspect;
mod limits;
mod native_code;
mod nested;
mod permits;
pub(super) mod program;
mod remote_cache;
#[cfg(feature = "artifacts-http")]
mod remote_http;
mod run;
#[cfg(test)]
mod tests;
mod validate;
mod wasi;
pub mod worker;

use std::fmt;
use std::sync::{self, Arc, OnceLock};

use bytes::Bytes;

use self::cache::{Key, Place, ProgramCache};
pub use self::cache_report::{ArtifactReport, Layer, Miss};
pub use self::compile::{Compilation, WasmSetup};
use self::compile::{Compiler, Toolchain};
pub use self::disk_cache::AotConfig;
#[cfg(all(feature = "cli", target_os = "linux"))]
pub(crate) use self::engine::open_page_map;
use self::engine::{Flavour, VERSION};
pub use self::inspect::{GuestKind, Inspection, Item, Needs, inspect};
use self::limits::MEMORY_BYTES;
pub use self::limits::WasmLimits;
use self::permits::InstancePermits;
pub use self::permits::PoolGauges;
pub use self::remote_cache::{Fetch, Folder, Publication, RemoteConfig};
#[cfg(feature = "artifacts-http")]
pub use self::remote_http::{AddressError, Https};
use self::run::{Bounds, Watch};
use crate::error::{EvalError, Refusal};
use crate::evaluator::stopwatch::Stopwatch;
use crate::evaluator::{Done, Evaluated, Evaluator, Job, NESTING, run_on};
use crate::id::Digest;
use crate::identity::Signer;
use crate::limits::{MAX_OUTPUT_FILES, MAX_PAYLOAD};
use crate::reply::{Payload, Reply};
use crate::request::{Class, Code, Engine, Request};
use crate::thread_pool::{MAX_QUEUED_TASKS, ThreadPool};

/// The version of what programs can observe of this evaluator. It is part of every request's id.
const ABI: u32 = 2;

/// Runs WebAssembly programs on the threads of a pool.
#[derive(Clone)]
pub struct WasmEvaluator {
    shared: Arc<Shared>,
}

struct Shared {
    pool: ThreadPool,
    /// For the class `Portable`.
    portable: Arc<Toolchain>,
    /// For [`WasmEvaluator::native_class`]. Created at its first use.
    native: OnceLock<Result<Arc<Toolchain>, EvalError>>,
    programs: Arc<ProgramCache>,
    compiler: Arc<Compiler>,
    permits: InstancePermits,
    limits: WasmLimits,
}

impl WasmEvaluator {
    /// An evaluator that stores nothing on disk.
    pub fn new(pool: ThreadPool, limits: WasmLimits) -> Result<Self, EvalError> {
        Self::with(pool, WasmSetup { limits, ..WasmSetup::default() })
    }

    /// An evaluator with this setup.
    pub fn with(pool: ThreadPool, setup: WasmSetup) -> Result<Self, EvalError> {
        let limits = setup.limits.clone();
        let programs = ProgramCache::new(limits.compiled_bytes);
        let weak_programs = Arc::downgrade(&programs);
        // Evaluations that wait for a compiler have no thread. This ends them at their deadline.
        let on_tick = move || {
            if let Some(programs) = weak_programs.upgrade() {
                programs.wake();
            }
        };
        let shared = Shared {
            pool,
            portable: Arc::new(Toolchain::new(Flavour::Portable, &limits, on_tick)?),
            native: OnceLock::new(),
            programs,
            compiler: Arc::new(Compiler::new(setup)?),
            permits: InstancePermits::new(limits.instances),
            limits,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Where compiled programs came from so far.
    #[must_use]
    pub fn artifacts(&self) -> ArtifactReport {
        self.shared.compiler.counters.report()
    }

    /// Runs one evaluation on this thread, and waits while the program is compiled.
    pub fn evaluate(&self, job: &Job) -> Result<Reply, EvalError> {
        Evaluator::admit(self, &job.request)?;
        let mut waited = None;
        loop {
            match self.shared.attempt(job, waited)? {
                Attempt::Ended(evaluated) => return Ok(evaluated.reply),
                Attempt::NotCompiled(waiting) => {
                    let is_over = || self.shared.is_over(job, waiting.since);
                    // Any error ends the wait. The next attempt finds out why it ended.
                    let go_on = || if is_over() { Err(EvalError::Cancelled) } else { Ok(()) };
                    drop(waiting.place.wait(go_on));
                    waited = Some(waiting);
                }
            }
        }
    }

    /// Compiles a program and checks that it has this entry point. Runs nothing.
    pub fn prepare(&self, code: &Bytes, entry: &str) -> Result<Digest, EvalError> {
        let digest = self.shared.programs.digest(code);
        let key = Key { digest, flavour: Flavour::Portable };
        let place = self.shared.find(&self.shared.portable, key, code);
        place.wait(|| Ok(()))?.entry(entry)?;
        Ok(digest)
    }

    /// Compiles a program and signs the code, for nodes that trust the signer. `source` says where
    /// the program comes from.
    pub fn publish(
        &self,
        code: &Bytes,
        source: &str,
        signer: &dyn Signer,
    ) -> Result<Publication, EvalError> {
        if source.trim().is_empty() {
            return Err(Refusal::Arguments("a published program needs a source".to_owned()).into());
        }
        let digest = self.shared.programs.digest(code);
        self.shared.compiler.publish(&self.shared.portable, digest, code, source, signer)
    }

    /// The class for floating-point results of this processor architecture: faster than `Portable`,
    /// but equal only on equal architectures and versions.
    #[must_use]
    pub fn native_class() -> Option<Class> {
        engine::native_class().parse().ok().map(Class::Device)
    }

    /// How full the pool of instances is.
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

    fn version(&self) -> String {
        VERSION.to_owned()
    }

    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        let program = &request.program;
        if program.engine != Engine::Wasm {
            return Err(Refusal::NoEvaluator(program.engine).into());
        }
        if program.abi != ABI {
            return Err(Refusal::Malformed(format!(
                "it needs ABI {}, this evaluator has {ABI}",
                program.abi
            ))
            .into());
        }
        if matches!(program.code, Code::Opaque { .. }) {
            return Err(Refusal::Malformed(
                "the request must contain the wasm program, not only its name".to_owned(),
            )
            .into());
        }
        if Flavour::of(&request.class).is_none() {
            let native = engine::native_class();
            let why = format!(
                "wasm here is portable or device:{native}, the request says {}",
                request.class
            );
            return Err(Refusal::ClassNotProven(why).into());
        }
        match request.capabilities.iter().find(|capability| capability.as_str() != NESTING) {
            Some(capability) => Err(Refusal::Capability(capability.to_string()).into()),
            None => Ok(()),
        }
    }

    fn start(&self, job: Job, done: Done) {
        if let Err(error) = Evaluator::admit(self, &job.request) {
            return done(Err(error));
        }
        Arc::clone(&self.shared).begin(Arc::new(job), None, done);
    }
}

/// The result of an attempt to run a program.
#[expect(clippy::large_enum_variant, reason = "a box would cost each evaluation an allocation")]
enum Attempt {
    Ended(Evaluated),
    /// The program is not compiled yet.
    NotCompiled(Waiting),
}

/// An evaluation that waits until its program is compiled.
struct Waiting {
    /// Gives the program once it is compiled.
    place: Place,
    /// Runs since the evaluation began.
    since: Stopwatch,
}

impl Shared {
    /// Runs an evaluation on the pool. It has no thread while its program is compiled.
    fn begin(self: Arc<Self>, job: Arc<Job>, waited: Option<Waiting>, done: Done) {
        let (this, same) = (Arc::clone(&self), Arc::clone(&job));
        let attempt = move || this.attempt(&same, waited);
        run_on(&self.pool.clone(), job.depth(), attempt, move |result| match result {
            Ok(Attempt::Ended(evaluated)) => done(Ok(evaluated)),
            Ok(Attempt::NotCompiled(Waiting { place, since })) => {
                let (this, same) = (Arc::clone(&self), Arc::clone(&job));
                let is_over = move || this.is_over(&same, since);
                let this = Arc::clone(&self);
                let ticking = self.portable.ticker.keep_awake();
                let resume = move |place| {
                    drop(ticking);
                    this.begin(job, Some(Waiting { place, since }), done);
                };
                self.programs.park(place, is_over, resume);
            }
            Err(error) => done(Err(error)),
        });
    }

    /// Whether an evaluation is cancelled, or its time is over. Its time began at `since`.
    fn is_over(&self, job: &Job, since: Stopwatch) -> bool {
        job.cancel.is_cancelled() || since.elapsed() >= self.bounds(job).time
    }

    /// Runs the program if it is compiled. `waited` is the result of an earlier attempt, if any.
    fn attempt(&self, job: &Job, waited: Option<Waiting>) -> Result<Attempt, EvalError> {
        let bounds = self.bounds(job);
        let since = waited.as_ref().map_or_else(Stopwatch::start, |waited| waited.since);
        let watch = Watch::start(&bounds, &job.cancel, since);
        let go_on = || Ok(watch.go_on()?);
        go_on()?;
        let digest = match &job.request.program.code {
            Code::Bytes(Payload::Stored(blob)) => blob.digest,
            _ => self.programs.digest(&job.code),
        };
        let flavour = Flavour::of(&job.request.class)
            .ok_or_else(|| Refusal::ClassNotProven(format!("wasm is not {}", job.request.class)))?;
        let toolchain = self.toolchain(flavour)?;
        let place = match waited {
            Some(waited) => waited.place,
            None => self.find(toolchain, Key { digest, flavour }, &job.code),
        };
        let Some(program) = place.outcome() else {
            if self.programs.waiting() >= MAX_QUEUED_TASKS {
                let what = "evaluations that wait for a compiler".to_owned();
                return Err(EvalError::Busy { what, bound: MAX_QUEUED_TASKS as u64 });
            }
            return Ok(Attempt::NotCompiled(Waiting { place, since }));
        };
        let program = program.clone()?;
        let entry = program.entry(&job.request.program.entry)?;
        let _permit = self.permits.take(go_on)?;
        self.run(job, toolchain, &program, &entry, &bounds, &watch).map(Attempt::Ended)
    }

    /// Looks a program up in the cache. If it is not there, its compilation begins.
    fn find(&self, toolchain: &Arc<Toolchain>, key: Key, code: &Bytes) -> Place {
        let begin = |making| self.compiler.begin(Arc::clone(toolchain), code.clone(), key, making);
        self.programs.find(key, MAX_QUEUED_TASKS as u64, &self.compiler.counters, begin)
    }

    fn toolchain(&self, flavour: Flavour) -> Result<&Arc<Toolchain>, EvalError> {
        match flavour {
            Flavour::Portable => Ok(&self.portable),
            Flavour::Native => {
                let make = || Toolchain::new(flavour, &self.limits, || ()).map(Arc::new);
                self.native.get_or_init(make).as_ref().map_err(Clone::clone)
            }
        }
    }

    /// The limits of an evaluation: those of the request, else the defaults of this node. Of two
    /// limits for processor time the lower one counts.
    fn bounds(&self, job: &Job) -> Bounds {
        let (limits, options) = (&self.limits, &job.request.options);
        Bounds {
            memory: options.memory.unwrap_or(limits.memory).min(MEMORY_BYTES as u64),
            table_elements: limits.table_elements,
            output: options.output.unwrap_or(limits.output).min(MAX_PAYLOAD),
            files: options.files.unwrap_or(u64::MAX).min(MAX_OUTPUT_FILES as u64),
            time: job.timeout.unwrap_or(limits.time),
            cpu: [options.cpu, limits.cpu].into_iter().flatten().min(),
        }
    }
}
