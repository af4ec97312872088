//! Runs one evaluation in a new instance, under its limits, and makes the reply.
//!
//! Invariant: a program never observes a limit of this node. If the module's own maximum forbids a
//! growth of its memory the program gets -1, as anywhere; if only this node forbids it, the
//! evaluation ends with an error. So whatever a program returns, it would return on any node.

use std::env::consts::{ARCH, OS};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use smol_str::{SmolStr, format_smolstr};
use wasmtime::{
    Engine, Error, GcHeapOutOfMemory, Instance, Memory, PoolConcurrencyLimitError, ResourceLimiter,
    Store, ThrownException, Trap, UpdateDeadline,
};

use super::budget::Budget;
use super::compile::Toolchain;
use super::engine::{CpuWatch, VERSION};
use super::limits::{CORE_INSTANCES, LONG_TICKS, TABLES, TRAP_TEXT};
use super::nested::NestedRequests;
use super::program::{Entry, Program, Ready};
use super::wasi::{self, Wasi};
use super::{Shared, functions};
use crate::error::{EvalError, LimitHit, Refusal};
use crate::evaluator::stopwatch::Stopwatch;
use crate::evaluator::{Cancel, Evaluated, Job, NESTING};
use crate::reply::{Facts, OutputFile, Payload, Reply, Status, TrapCode};
use crate::request::{Request, Slot};
use crate::thread_pool::ThreadPool;

/// The kind of machine that replies name as the place where they were computed.
static HOST: LazyLock<SmolStr> = LazyLock::new(|| format_smolstr!("{ARCH}-{OS}"));

impl Shared {
    /// Runs a compiled program.
    pub(super) fn run(
        &self,
        job: &Job,
        toolchain: &Toolchain,
        program: &Program,
        entry: &Entry,
        bounds: &Bounds,
        watch: &Watch,
    ) -> Result<Evaluated, EvalError> {
        let mut arguments = Vec::new();
        match entry {
            Entry::Command => {}
            #[cfg(feature = "component")]
            Entry::Component => {}
            // It takes standard input and no arguments.
            Entry::Bytes(_) => only_takes(&job.request, &[Slot::Stdin], true)?,
            Entry::Call(_, ty) => {
                if !program.info.imports {
                    only_takes(&job.request, &[], false)?;
                }
                arguments = functions::arguments(ty, &job.request.args)?;
            }
        }
        let budget = Budget::new(bounds.output);
        let nested =
            if program.info.asks { self.nested(job, bounds, watch, &budget)? } else { None };
        let wasi = match entry {
            Entry::Command => Some(Box::new(Wasi::new(job, bounds, budget)?)),
            #[cfg(feature = "component")]
            Entry::Component => Some(Box::new(Wasi::new(job, bounds, budget)?)),
            Entry::Call(..) if program.info.imports => {
                Some(Box::new(Wasi::new(job, bounds, budget)?))
            }
            Entry::Bytes(_) | Entry::Call(..) => None,
        };
        let _ticking = toolchain.ticker.keep_awake();
        let running = Stopwatch::start();
        let state = State::new(wasi, nested, bounds);
        let mut store = new_store(&toolchain.engine, state, watch, self.pool.clone());
        let outcome = match &program.pre {
            Ready::Module(pre) => pre.instantiate(&mut store).and_then(|instance| {
                let stdout = enter(&mut store, instance, entry, job.stdin(), &arguments, bounds)?;
                Ok((Status::Exit(0), stdout, Vec::new()))
            }),
            #[cfg(feature = "component")]
            Ready::Component(ready) => ready.evaluate(&mut store, job, bounds),
        };
        let (status, stdout, files, trap) = match outcome {
            Ok((status, stdout, files)) => (status, stdout, files, None),
            Err(error) => {
                if error.is::<PoolConcurrencyLimitError>() {
                    return Err(self.permits.full());
                }
                let (status, trap) = ending(&error, bounds)?;
                (status, Bytes::new(), Vec::new(), trap)
            }
        };
        let duration = running.elapsed();
        let facts = Facts {
            duration,
            fuel: None,
            host: HOST.clone(),
            evaluator: SmolStr::new_static(VERSION),
        };
        let returned = Returned { status, stdout, files, trap };
        let State { wasi, nested, .. } = store.into_data();
        let upstream = nested.map(|nested| nested.upstream).unwrap_or_default();
        Ok(Evaluated { reply: returned.reply(wasi, facts), trace: None, upstream })
    }

    /// The state for nested requests. Returns an error if the capability for them is missing.
    fn nested(
        &self,
        job: &Job,
        bounds: &Bounds,
        watch: &Watch,
        budget: &Budget,
    ) -> Result<Option<Box<NestedRequests>>, EvalError> {
        let granted =
            job.request.capabilities.iter().any(|capability| capability.as_str() == NESTING);
        let new = || NestedRequests::new(job, &self.pool, bounds, watch, budget);
        let nested = if granted { new() } else { None };
        nested.map(Some).ok_or_else(|| Refusal::Capability(NESTING.to_owned()).into())
    }
}

/// Calls the entry point of a module. Returns its output, apart from what it writes itself.
fn enter(
    store: &mut Store<State>,
    instance: Instance,
    entry: &Entry,
    input: Option<&Bytes>,
    arguments: &[wasmtime::Val],
    bounds: &Bounds,
) -> wasmtime::Result<Bytes> {
    match entry {
        Entry::Command => {
            let start = instance.get_typed_func::<(), ()>(&mut *store, wasi::START)?;
            start.call(store, ()).map(|()| Bytes::new())
        }
        #[cfg(feature = "component")]
        Entry::Component => Err(wasmtime::Error::msg("a module is no component")),
        Entry::Bytes(call) => {
            let input = input.ok_or_else(|| Error::new(Stop::no_input()))?;
            functions::bytes(store, instance, call, input, bounds.output)
        }
        Entry::Call(name, ty) => functions::call(store, instance, name, ty, arguments),
    }
}

/// Refuses a request with an input that is not listed, since the module cannot read it. Such an
/// input would only change the request's id.
fn only_takes(request: &Request, inputs: &[Slot], no_args: bool) -> Result<(), Refusal> {
    if !request.env.is_empty() {
        return Err(Refusal::Arguments("this kind of module has no environment".to_owned()));
    }
    if no_args && !request.args.is_empty() {
        return Err(Refusal::Arguments(
            "the alloc/run ABI takes standard input and no arguments".to_owned(),
        ));
    }
    match request.inputs.keys().find(|slot| !inputs.contains(slot)) {
        Some(Slot::Stdin) => Err(Refusal::Arguments("a call has no standard input".to_owned())),
        Some(Slot::File(path)) => Err(Refusal::Arguments(format!(
            "this kind of module cannot read files such as `{path}`"
        ))),
        Some(Slot::Directory(_) | Slot::Name) => {
            Err(Refusal::Arguments("this kind of module has no folders and no name".to_owned()))
        }
        None => Ok(()),
    }
}

/// How a program ended, and what it returned. What it wrote through host functions is in [`Wasi`].
struct Returned {
    status: Status,
    stdout: Bytes,
    files: Vec<OutputFile>,
    trap: Option<String>,
}

impl Returned {
    fn reply(self, wasi: Option<Box<Wasi>>, facts: Facts) -> Reply {
        let Self { status, mut stdout, mut files, trap } = self;
        let trap = trap.map(|text| text + "\n");
        let stderr = match wasi {
            Some(wasi) => {
                let outcome = wasi.finish();
                // What a function prints comes before its results.
                if !outcome.stdout.is_empty() {
                    stdout = [outcome.stdout, stdout.into()].concat().into();
                }
                let made = |(path, bytes)| OutputFile {
                    path,
                    executable: false,
                    data: Payload::Inline(bytes),
                };
                files.extend(outcome.files.into_iter().map(made));
                let mut stderr = outcome.stderr;
                stderr.extend_from_slice(trap.unwrap_or_default().as_bytes());
                Some(Bytes::from(stderr))
            }
            None => trap.map(Bytes::from),
        };
        Reply {
            status,
            stdout: Some(Payload::Inline(stdout)),
            stderr: stderr.map(Payload::Inline),
            files,
            facts,
        }
    }
}

/// Bytes of one table element.
const ELEMENT: u64 = size_of::<usize>() as u64;

/// The limits of one evaluation: those of the request within those of the node.
#[derive(Debug, Clone)]
pub(super) struct Bounds {
    /// Bytes of memory.
    pub(super) memory: u64,
    pub(super) table_elements: u64,
    /// Bytes that the host holds for the program, as [`Budget`] counts them.
    pub(super) output: u64,
    /// Files that the program creates or changes.
    pub(super) files: u64,
    /// Wall time.
    pub(super) time: Duration,
    /// Processor time, if it has a limit.
    pub(super) cpu: Option<Duration>,
}

/// Why the host ended an evaluation. Host functions return it to wasmtime as an error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Stop {
    #[error("exit {0}")]
    Exit(i32),
    #[error("{1}")]
    Trap(TrapCode, &'static str),
    #[error(transparent)]
    Limit(#[from] LimitHit),
    #[error("cancelled")]
    Cancelled,
    #[error(transparent)]
    Error(Box<EvalError>),
}

impl Stop {
    /// The program reads its standard input, and the request has none.
    pub(super) fn no_input() -> Self {
        Self::Trap(TrapCode::NoInput, "the program reads it")
    }
}

/// The data of wasmtime's store.
pub(super) struct State {
    /// Present for all but functions without imports.
    pub(super) wasi: Option<Box<Wasi>>,
    /// Present if the program may evaluate other requests.
    pub(super) nested: Option<Box<NestedRequests>>,
    /// The program's memory, after the first call of a host function.
    pub(super) memory: Option<Memory>,
    limiter: Limiter,
}

impl State {
    pub(super) fn new(
        wasi: Option<Box<Wasi>>,
        nested: Option<Box<NestedRequests>>,
        bounds: &Bounds,
    ) -> Self {
        let limiter = Limiter {
            memory_bound: bounds.memory,
            memory_used: 0,
            elements_bound: bounds.table_elements,
            elements_used: 0,
        };
        Self { wasi, nested, memory: None, limiter }
    }

    /// How many bytes the program's memory may still grow.
    pub(super) fn memory_left(&self) -> u64 {
        self.limiter.memory_bound.saturating_sub(self.limiter.memory_used)
    }
}

/// A time in milliseconds.
pub(super) fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Says when an evaluation has used up its time, or is cancelled.
#[derive(Debug, Clone)]
pub(super) struct Watch {
    wall: Stopwatch,
    time: Duration,
    cpu: Option<CpuLimit>,
    cancel: Cancel,
}

/// A limit of processor time.
#[derive(Debug, Clone)]
struct CpuLimit {
    /// Measures the thread that evaluates.
    own: CpuWatch,
    /// What nested evaluations took, in nanoseconds.
    nested: Arc<AtomicU64>,
    bound: Duration,
}

impl CpuLimit {
    fn left(&self) -> Duration {
        let nested = Duration::from_nanos(self.nested.load(Ordering::Relaxed));
        self.bound.saturating_sub(self.own.elapsed() + nested)
    }
}

impl Watch {
    /// Must be called on the thread that evaluates. `wall` runs since the evaluation began.
    pub(super) fn start(bounds: &Bounds, cancel: &Cancel, wall: Stopwatch) -> Self {
        let start = |bound| CpuLimit { own: CpuWatch::start(), nested: Arc::default(), bound };
        let cpu = bounds.cpu.map(start);
        Self { wall, time: bounds.time, cpu, cancel: cancel.clone() }
    }

    /// How much of the time is left.
    pub(super) fn left(&self) -> Duration {
        self.time.saturating_sub(self.wall.elapsed())
    }

    /// How much of the processor time is left, if it has a limit.
    pub(super) fn cpu_left(&self) -> Option<Duration> {
        self.cpu.as_ref().map(CpuLimit::left)
    }

    /// Counts a nested evaluation, which ran on another thread, as processor time.
    pub(super) fn add_nested(&self, took: Duration) {
        if let Some(cpu) = &self.cpu {
            let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
            cpu.nested.fetch_add(nanos, Ordering::Relaxed);
        }
    }

    /// Returns an error if the evaluation must end. Must be called on the thread that evaluates.
    pub(super) fn go_on(&self) -> Result<(), Stop> {
        if self.cancel.is_cancelled() {
            return Err(Stop::Cancelled);
        }
        if self.wall.elapsed() >= self.time {
            return Err(LimitHit::Deadline { ms: ms(self.time) }.into());
        }
        match &self.cpu {
            Some(cpu) if cpu.left().is_zero() => {
                Err(LimitHit::CpuTime { ms: ms(cpu.bound) }.into())
            }
            _ => Ok(()),
        }
    }
}

/// A store with these limits, which are checked while the program runs.
fn new_store(engine: &Engine, state: State, watch: &Watch, pool: ThreadPool) -> Store<State> {
    let mut store = Store::new(engine, state);
    store.limiter(|state| &mut state.limiter);
    let (watch, mut ticks) = (watch.clone(), 0);
    store.set_epoch_deadline(1);
    store.epoch_deadline_callback(move |_| {
        watch.go_on().map_err(Error::new)?;
        ticks += 1;
        if ticks == LONG_TICKS {
            pool.release_permit();
        }
        Ok(UpdateDeadline::Continue(1))
    });
    store
}

/// The status after an error, with a text for the log after a trap.
fn ending(error: &Error, bounds: &Bounds) -> Result<(Status, Option<String>), EvalError> {
    let trapped = |code: TrapCode| {
        let mut text = format!("trap: {code}: {error:#}");
        text.truncate(text.floor_char_boundary(TRAP_TEXT));
        Ok((Status::Trap(code), Some(text)))
    };
    match error.downcast_ref::<Stop>() {
        Some(Stop::Exit(code)) => return Ok((Status::Exit(*code), None)),
        Some(Stop::Trap(code, _)) => return trapped(*code),
        Some(stop) => return Err(stop.clone().into()),
        None if error.is::<ThrownException>() => return trapped(TrapCode::Exception),
        // The memory for exceptions, which the program cannot observe.
        None if error.is::<GcHeapOutOfMemory<()>>() => {
            return Err(LimitHit::Memory { bound: bounds.memory }.into());
        }
        None => {}
    }
    match error.downcast_ref::<Trap>() {
        Some(Trap::StackOverflow) => Err(LimitHit::Stack.into()),
        Some(trap) => match trap_code(*trap) {
            Some(code) => trapped(code),
            None => Err(EvalError::Failed(format!("unexpected {error:#}"))),
        },
        None => Err(EvalError::Failed(format!("{error:#}"))),
    }
}

/// Whether [`ending`] knows what a trap means.
#[cfg(feature = "component")]
pub(super) fn is_known(trap: Trap) -> bool {
    matches!(trap, Trap::StackOverflow) || trap_code(trap).is_some()
}

fn trap_code(trap: Trap) -> Option<TrapCode> {
    Some(match trap {
        Trap::UnreachableCodeReached => TrapCode::Unreachable,
        Trap::MemoryOutOfBounds => TrapCode::MemoryOutOfBounds,
        Trap::TableOutOfBounds => TrapCode::TableOutOfBounds,
        Trap::IndirectCallToNull => TrapCode::IndirectCallToNull,
        Trap::BadSignature => TrapCode::BadSignature,
        Trap::IntegerOverflow => TrapCode::IntegerOverflow,
        Trap::IntegerDivisionByZero => TrapCode::IntegerDivisionByZero,
        Trap::BadConversionToInteger => TrapCode::BadConversionToInteger,
        Trap::ArrayOutOfBounds => TrapCode::ArrayOutOfBounds,
        Trap::NullReference => TrapCode::NullReference,
        Trap::CastFailure => TrapCode::CastFailure,
        Trap::HeapMisaligned => TrapCode::Misaligned,
        // No other thread has this memory, so nobody could end the wait.
        Trap::AtomicWaitNonSharedMemory => TrapCode::Contract,
        _ => return None,
    })
}

/// Checks each growth of a memory or table.
struct Limiter {
    memory_bound: u64,
    /// Bytes of the program's memory, and of that for its exceptions.
    memory_used: u64,
    elements_bound: u64,
    /// Elements of all tables so far.
    elements_used: u64,
}

impl ResourceLimiter for Limiter {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        // `maximum` is what the module declares.
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }
        let used = self.memory_used.saturating_add(desired.saturating_sub(current) as u64);
        if used > self.memory_bound {
            return Err(Error::new(Stop::from(LimitHit::Memory { bound: self.memory_bound })));
        }
        self.memory_used = used;
        Ok(true)
    }

    fn memory_grow_failed(&mut self, _: Error) -> wasmtime::Result<()> {
        // The machine is out of memory. Other nodes may not be, so the program must not see it.
        Err(Error::new(Stop::from(LimitHit::Memory { bound: self.memory_bound })))
    }

    fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        // A maximum beyond this node's limit is not the module's, but that of the pool in
        // `engine.rs`.
        if maximum.is_some_and(|maximum| desired > maximum && maximum as u64 <= self.elements_bound)
        {
            return Ok(false);
        }
        let elements = self.elements_used.saturating_add(desired.saturating_sub(current) as u64);
        if elements > self.elements_bound {
            return self.table_refused();
        }
        self.elements_used = elements;
        Ok(true)
    }

    fn table_grow_failed(&mut self, _: Error) -> wasmtime::Result<()> {
        self.table_refused().map(drop)
    }

    fn instances(&self) -> usize {
        // A component may have several, a module has one. Validation has checked the number.
        CORE_INSTANCES as usize
    }

    fn tables(&self) -> usize {
        TABLES as usize
    }

    fn memories(&self) -> usize {
        1
    }
}

impl Limiter {
    fn table_refused(&self) -> wasmtime::Result<bool> {
        Err(Error::new(Stop::from(LimitHit::Memory {
            bound: self.elements_bound.saturating_mul(ELEMENT),
        })))
    }
}

impl From<Stop> for EvalError {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Limit(limit) => limit.into(),
            Stop::Cancelled => Self::Cancelled,
            Stop::Error(error) => *error,
            Stop::Exit(_) | Stop::Trap(..) => Self::Failed(stop.to_string()),
        }
    }
}
