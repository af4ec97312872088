//! Runs a compiled program in a fresh wasmtime instance and builds its reply.
//!
//! This is the last step of an evaluation. [`Shared`], the state of the evaluator, calls it once
//! the program is compiled. The program is called at its [`Entry`]: `_start` of a WASI command, a
//! function from bytes to bytes, a function with numeric parameters, or a component's export.
//!
//! An exit and a trap both produce a reply, which nodes cache and share. Exceeding a limit produces
//! an error instead, because limits differ between nodes. So whatever reply a program gives here,
//! it would give on any node.

use std::env::consts::{ARCH, OS};
use std::sync::LazyLock;

use bytes::Bytes;
use smol_str::{SmolStr, format_smolstr};
use wasmtime::{Engine, Error, Instance, PoolConcurrencyLimitError, Store, UpdateDeadline};

use super::budget::Budget;
use super::deadline::Deadline;
use super::engine::VERSION;
use super::limits::{LONG_RUNNING_TICKS, RunLimits};
use super::nested::NestedRequests;
use super::open_input::OpenInput;
use super::program::{Entry, Linked, Program};
use super::store_data::StoreData;
use super::termination::{Stop, Termination};
use super::toolchain::Toolchain;
use super::wasi::{self, Wasi};
use super::{Shared, functions};
use crate::error::{EvalError, Refusal};
use crate::evaluator::stopwatch::Stopwatch;
use crate::evaluator::{Evaluated, Job};
use crate::reply::{Facts, OutputFile, Payload, Reply, Status};
use crate::request::{Request, Slot, Source, mounts};
use crate::thread_pool::ThreadPool;

/// The platform that is named in the metadata of replies, for example `x86_64-linux`.
static PLATFORM: LazyLock<SmolStr> = LazyLock::new(|| format_smolstr!("{ARCH}-{OS}"));

impl Shared {
    /// Runs a compiled program on this thread. `job` has the request and its inputs, and
    /// `toolchain` the wasmtime engine that compiled the program.
    ///
    /// The caller must hold one of `self.permits`, which reserve slots in wasmtime's instance pool.
    pub(super) fn run(
        &self,
        job: &Job,
        toolchain: &Toolchain,
        program: &Program,
        entry: &Entry,
        limits: &RunLimits,
        deadline: &Deadline,
    ) -> Result<Evaluated, EvalError> {
        let open_input = OpenInput::of(job, self.pool(job), deadline);
        // Only a command reads its input piece by piece.
        let whole;
        let (job, open_input) = match open_input {
            Some(input) if !matches!(entry, Entry::Command(_)) => {
                whole = input.complete(job)?;
                (&whole, None)
            }
            open_input => (job, open_input),
        };
        let uses_wasi = match entry {
            Entry::Command(_) => true,
            #[cfg(feature = "component")]
            Entry::Component => true,
            Entry::Bytes(_) => false,
            Entry::Numeric(_) => program.info.has_imports,
        };
        if !uses_wasi {
            refuse_unreadable_inputs(&job.request, entry)?;
        }
        let arguments = match entry {
            Entry::Numeric(call) => functions::parse_arguments(&call.ty, &job.request.args)?,
            _ => Vec::new(),
        };
        // Limits the host memory that the program can fill.
        let budget = Budget::new(limits.output);
        // With a nested request, a program has another one evaluated and waits for the reply.
        let nested = if program.info.nests_requests {
            Some(Box::new(NestedRequests::new(job, self.pool(job), limits, deadline, &budget)?))
        } else {
            None
        };
        let wasi = uses_wasi.then(|| Wasi::new(job, limits, budget, open_input));
        let wasi = wasi.transpose()?.map(Box::new);

        // The ticker thread advances wasmtime's epoch. It sleeps while nobody holds such a guard.
        let _awake = toolchain.ticker.keep_awake();
        let stopwatch = Stopwatch::start();
        let data = StoreData::new(wasi, nested, limits);
        let mut store = new_store(&toolchain.engine, data, deadline, self.pool(job).clone());
        let result = match &program.linked {
            Linked::Module(pre) => pre.instantiate(&mut store).and_then(|instance| {
                let stdout =
                    call_entry(&mut store, instance, entry, job.stdin(), &arguments, limits)?;
                Ok(Termination { stdout, ..Termination::new(Status::Exit(0)) })
            }),
            #[cfg(feature = "component")]
            Linked::Component(component) => component.evaluate(&mut store, job, limits),
        };
        let termination = match result {
            Ok(termination) => termination,
            Err(error) if error.is::<PoolConcurrencyLimitError>() => {
                return Err(self.permits.busy_error());
            }
            Err(error) => Termination::from_error(&error, limits)?,
        };

        let facts = Facts {
            duration: stopwatch.elapsed(),
            fuel: None,
            host: PLATFORM.clone(),
            evaluator: SmolStr::new_static(VERSION),
        };
        let StoreData { wasi, nested, .. } = store.into_data();
        // The result lists the nested requests that it depends on. It needs no trace (a list of
        // the host files that were read), because a wasm program cannot read any.
        let upstream = nested.map_or_default(|nested| nested.upstream);
        #[cfg_attr(not(feature = "component"), expect(unused_mut, reason = "see below"))]
        let mut written = wasi.map(|wasi| wasi.finish());
        // The files of a component of our world are those that it returns.
        #[cfg(feature = "component")]
        if let (Linked::Component(component), Some(written)) = (&program.linked, &mut written)
            && !component.is_command
        {
            written.files.clear();
        }
        Ok(Evaluated { reply: build_reply(termination, written, facts), trace: None, upstream })
    }
}

/// Calls the entry point of a core module. Returns the function's return value as bytes for
/// standard output; a command has none.
fn call_entry(
    store: &mut Store<StoreData>,
    instance: Instance,
    entry: &Entry,
    stdin: Option<&Bytes>,
    arguments: &[wasmtime::Val],
    limits: &RunLimits,
) -> wasmtime::Result<Bytes> {
    match entry {
        Entry::Command(start) => {
            let start = functions::exported(store, instance, start)?.typed::<(), ()>(&*store)?;
            start.call(store, ()).map(|()| Bytes::new())
        }
        #[cfg(feature = "component")]
        Entry::Component => Err(wasmtime::Error::msg("a module has no component entry point")),
        Entry::Bytes(call) => {
            let stdin = stdin.ok_or_else(|| Error::new(Stop::no_input()))?;
            functions::call_with_bytes(store, instance, call, stdin, limits.output)
        }
        Entry::Numeric(call) => functions::call_with_numbers(store, instance, call, arguments),
    }
}

/// Refuses a request with inputs that a module without WASI cannot read. A bytes function gets only
/// standard input, and a numeric function only arguments. Anything else would change the request's
/// id (its cache key) without affecting the result.
fn refuse_unreadable_inputs(request: &Request, entry: &Entry) -> Result<(), Refusal> {
    let takes_bytes = matches!(entry, Entry::Bytes(_));
    if !request.env.is_empty() {
        return Err(Refusal::Arguments("this kind of module has no environment".to_owned()));
    }
    if takes_bytes && !request.args.is_empty() {
        return Err(Refusal::Arguments(
            "the alloc/run ABI takes standard input and no arguments".to_owned(),
        ));
    }
    // The JSON API gives every program a standard input.
    let is_empty =
        matches!(request.inputs.get(&Slot::Stdin), Some(Source::Payload(it)) if it.is_empty());
    match request.inputs.keys().find(|slot| !((takes_bytes || is_empty) && **slot == Slot::Stdin)) {
        Some(Slot::Stdin) => Err(Refusal::Arguments("a call has no standard input".to_owned())),
        Some(Slot::File(path)) if !mounts::is_table(request, path) => Err(Refusal::Arguments(
            format!("this kind of module cannot read files such as `{path}`"),
        )),
        Some(Slot::File(_) | Slot::Directory(_) | Slot::Name) => Err(Refusal::Arguments(
            "this kind of module has no directories and no program name".to_owned(),
        )),
        None => Ok(()),
    }
}

/// Combines what the entry point returned with what the program wrote through WASI. `facts` is the
/// reply's metadata: where and for how long the program ran.
fn build_reply(termination: Termination, written: Option<wasi::Outputs>, facts: Facts) -> Reply {
    let Termination { status, mut stdout, mut files, trap_message } = termination;
    let trap_message = trap_message.map(|text| text + "\n");
    let stderr = match written {
        Some(written) => {
            // What a function prints comes before its results.
            stdout = joined(written.stdout, stdout);
            let output_file = |(path, bytes)| OutputFile {
                path,
                executable: false,
                data: Payload::Inline(bytes),
            };
            files.extend(written.files.into_iter().map(output_file));
            Some(joined(written.stderr, trap_message.unwrap_or_default().into()))
        }
        None => trap_message.map(Bytes::from),
    };
    Reply {
        status,
        stdout: Some(Payload::Inline(stdout)),
        stderr: stderr.map(Payload::Inline),
        files,
        facts,
    }
}

fn joined(first: Bytes, second: Bytes) -> Bytes {
    match (first.is_empty(), second.is_empty()) {
        (_, true) => first,
        (true, false) => second,
        (false, false) => [first, second].concat().into(),
    }
}

/// Creates a store that enforces the memory limits and checks the deadline at every tick of the
/// epoch, the counter with which wasmtime interrupts running code.
fn new_store(
    engine: &Engine,
    data: StoreData,
    deadline: &Deadline,
    thread_pool: ThreadPool,
) -> Store<StoreData> {
    let mut store = Store::new(engine, data);
    store.limiter(|data| &mut data.limiter);
    let (deadline, mut ticks) = (deadline.clone(), 0);
    store.set_epoch_deadline(1);
    store.epoch_deadline_callback(move |_| {
        deadline.check().map_err(Error::new)?;
        ticks += 1;
        // Let the thread pool start another task, so that short ones do not queue behind this one.
        if ticks == LONG_RUNNING_TICKS {
            thread_pool.release_permit();
        }
        Ok(UpdateDeadline::Continue(1))
    });
    store
}
