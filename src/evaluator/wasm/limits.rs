//! The limits of the wasm evaluator, with their reasons.
//!
//! Each node can configure its own [`WasmLimits`], and a request can override some of them; the
//! result is the [`RunLimits`] of one evaluation (one run of a program). Exceeding these ends the
//! evaluation with an error that the program cannot observe. So they never affect a *reply*, the
//! program's result, which nodes cache and share.
//!
//! The constants are not configurable. Programs can observe some of them, which therefore must be
//! equal on all nodes.

use std::time::Duration;

use crate::evaluator::Job;
use crate::limits::{MAX_OUTPUT_FILES, MAX_PAYLOAD};

/// The resource limits of a node's wasm evaluator. `memory`, `output` and `time` are defaults for
/// one evaluation, which its request may raise or lower.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WasmLimits {
    /// Bytes of linear memory.
    pub memory: u64,
    /// Elements of all tables together. Values above 2^24 count as 2^24.
    pub table_elements: u64,
    /// Bytes that the host holds for a program: its stdout, stderr and files, plus the requests
    /// that it makes while running (nested requests) and their replies.
    pub output: u64,
    /// The wall-clock timeout.
    pub time: Duration,
    /// CPU time of one evaluation, if it has a limit. A request may only lower it.
    pub cpu: Option<Duration>,
    /// Bytes of native code in the memory cache.
    pub compiled_bytes: u64,
    /// Instances that may exist at one time. Each reserves 4 GiB of address space and no memory.
    pub instances: u32,
}

impl Default for WasmLimits {
    fn default() -> Self {
        Self {
            memory: 1 << 30,
            table_elements: 1 << 20,
            output: 256 << 20,
            time: Duration::from_mins(5),
            cpu: None,
            compiled_bytes: 256 << 20,
            instances: 64,
        }
    }
}

/// The effective limits of one evaluation. See [`WasmLimits`] for the units.
#[derive(Debug, Clone)]
pub(super) struct RunLimits {
    pub(super) memory: u64,
    pub(super) table_elements: u64,
    pub(super) output: u64,
    /// How many files the program may create or change.
    pub(super) files: u64,
    pub(super) timeout: Duration,
    pub(super) cpu: Option<Duration>,
}

impl WasmLimits {
    /// Applies the overrides of a job's request.
    pub(super) fn for_job(&self, job: &Job) -> RunLimits {
        let options = &job.request.options;
        RunLimits {
            memory: options.memory.unwrap_or(self.memory).min(MAX_MEMORY_BYTES as u64),
            table_elements: self.table_elements.min(MAX_TABLE_ELEMENTS as u64),
            output: options.output.unwrap_or(self.output).min(MAX_PAYLOAD),
            files: options.files.unwrap_or(u64::MAX).min(MAX_OUTPUT_FILES as u64),
            timeout: job.time_limit(self.time),
            cpu: [options.cpu, self.cpu].into_iter().flatten().min(),
        }
    }
}

// Scheduling, instances and in-memory caches.

/// How often running programs check their deadline and cancellation. A cancellation must take
/// effect within 20 ms.
pub(super) const TICK: Duration = Duration::from_millis(5);
/// How often the thread that produces the ticks wakes while no program runs, to see whether its
/// wasmtime engine is gone.
pub(super) const IDLE_TICK: Duration = Duration::from_secs(10);
/// Ticks after which a program stops counting against the concurrency of the thread pool, so that
/// short programs need not queue behind it.
pub(super) const LONG_RUNNING_TICKS: u32 = 20;
/// The stack for wasm code. It is part of the thread's 16 MiB, which host functions use too.
pub(super) const MAX_STACK_BYTES: usize = 1 << 20;
/// Evaluations that may wait because `WasmLimits::instances` is reached. Each holds a thread.
pub(super) const MAX_PERMIT_WAITERS: usize = 256;
/// Programs whose digest is remembered, so that they are not hashed for each evaluation.
pub(super) const MAX_REMEMBERED_PROGRAMS: usize = 64;
/// Bytes of the programs whose digest is remembered, all together.
pub(super) const MAX_REMEMBERED_BYTES: usize = 256 << 20;
/// Wasmtime's metadata for one instance (its `VMContext`): 1,000,000 functions need 40 MiB.
pub(super) const MAX_INSTANCE_BYTES: usize = 64 << 20;
/// The largest memory that 32 bits address.
pub(super) const MAX_MEMORY_BYTES: usize = 1 << 32;
/// Elements of the largest table in wasmtime's pooling allocator, which reserves 128 MiB of address
/// space for each table.
pub(super) const MAX_TABLE_ELEMENTS: usize = 16 << 20;
/// How much of a finished instance's memory is zeroed for reuse instead of returned to the system:
/// zeroing 64 KiB is faster than faulting it in again.
pub(super) const KEEP_RESIDENT_BYTES: usize = 64 << 10;
/// Replaces [`KEEP_RESIDENT_BYTES`] where Linux reports dirty pages, so that only those are zeroed.
pub(super) const KEEP_RESIDENT_PAGEMAP_BYTES: usize = 1 << 20;
/// Compiled programs in memory. Kept small, because eviction scans all of them.
pub(super) const MAX_CACHED_PROGRAMS: usize = 256;

// Validation: a program beyond one of these is refused before it is compiled.

/// Bytes of the code section. One MiB takes a second or two to compile. A large real program, a
/// database engine built for wasm, has 35 MB.
pub(super) const MAX_CODE_BYTES: u64 = 256 << 20;
/// Functions of a module; esbuild has some 20,000.
pub(super) const MAX_FUNCTIONS: u64 = 1_000_000;
/// Bytes of one function, as compile time grows faster than linearly. Interpreter loops reach 300
/// KiB.
pub(super) const MAX_BODY_BYTES: u64 = 4 << 20;
/// Parameters, or results, of one function type: each call copies all of them.
pub(super) const MAX_TYPE_VALUES: u64 = 128;
/// Types of a module.
pub(super) const MAX_TYPES: u64 = 20_000;
/// Depth of nested blocks. A `switch` has one block for each case, and bytecode interpreters have
/// several hundred cases.
pub(super) const MAX_BLOCK_DEPTH: u64 = 4_096;
/// Depth of nested loops. Compile time grows polynomially with it.
pub(super) const MAX_LOOP_DEPTH: u64 = 64;
/// Loops of one function: 5,000 take half a minute to compile. A database engine has 586 in one
/// function.
pub(super) const MAX_LOOPS: u64 = 2_000;
/// The weight of one function. Weight estimates the cost of compiling: the sum, over all basic
/// blocks, of the values that may be live there. The limit is fifty times the highest weight
/// measured in a real program.
pub(super) const MAX_FUNCTION_WEIGHT: u64 = 10_000_000;
/// The weight of all functions together: twenty times that of a 40 MB database engine.
pub(super) const MAX_PROGRAM_WEIGHT: u64 = 300_000_000;
/// Imports of a module: WASI preview 1 has fewer than 50 functions.
pub(super) const MAX_IMPORTS: u64 = 1_000;
/// Exports of a module.
pub(super) const MAX_EXPORTS: u64 = 20_000;
/// Globals of a module.
pub(super) const MAX_GLOBALS: u64 = 10_000;
/// Tables of a module.
pub(super) const MAX_TABLES: u32 = 16;
/// Core modules of a component. Generated bindings add two or three to the program's own.
pub(super) const MAX_CORE_MODULES: u64 = 16;
/// Core instances of a running component.
pub(super) const MAX_CORE_INSTANCES: u32 = 16;
/// Components inside a component. Generated bindings add one for each exported interface.
pub(super) const MAX_INNER_COMPONENTS: u64 = 4;
/// Types of a component. `wit/evalmesh.wit` has some twenty.
pub(super) const MAX_COMPONENT_TYPES: u64 = 1_000;
/// Imports, exports, types, instances, aliases and lifted or lowered functions of a component
/// together.
pub(super) const MAX_COMPONENT_ITEMS: u64 = 10_000;
/// Data segments, and element segments, of a module.
pub(super) const MAX_SEGMENTS: u64 = 100_000;

// Compilation and native code.

/// The version of the rules for validation and compilation. Raising it invalidates cached native
/// code, but not cached replies.
pub(super) const POLICY_VERSION: u32 = 3;
/// Native code of one program: more than the largest valid modules need.
pub(super) const MAX_ARTIFACT_BYTES: u64 = 1 << 30;
/// CPU seconds that compiling even the smallest program may take.
pub(super) const COMPILE_BASE_SECONDS: u64 = 5;
/// Additional CPU seconds for each MiB of wasm. Real programs take less than half as long.
pub(super) const COMPILE_SECONDS_PER_MIB: u64 = 5;
/// Bytes of native code that even the smallest program may compile to.
pub(super) const NATIVE_BASE_BYTES: u64 = 4 << 20;
/// Additional bytes of native code for each byte of wasm. Real programs need four or five.
pub(super) const NATIVE_BYTES_PER_WASM_BYTE: u64 = 16;
/// Bytes of the metadata in a file of the remote cache for native code. It has six short lines.
pub(super) const MAX_METADATA_BYTES: usize = 16 << 10;
/// A compilation's wall-clock timeout as a multiple of its CPU limit, to allow for a busy machine.
pub(super) const COMPILE_WALL_TIME_FACTOR: u32 = 4;
/// Added to that timeout for starting the compiler's process.
pub(super) const WORKER_START_TIMEOUT: Duration = Duration::from_secs(20);

// What the host holds for a running program.

/// Nested requests of one evaluation. All of them are listed in the stored record of its result.
pub(super) const MAX_NESTED_REQUESTS: usize = 1_024;

/// Bytes of the names that the host holds for one evaluation: of files, in listings of directories,
/// and in replies to nested requests. A listing of all files that a program may have takes 2 MiB.
pub(super) const MAX_TOTAL_NAME_BYTES: u64 = 32 << 20;
/// Bytes that are charged for each name on top of its length, for its map entry and metadata.
pub(super) const NAME_OVERHEAD: u64 = 128;

// WASI: a program observes these as errnos.

/// Open file descriptors: `EMFILE` beyond.
pub(super) const MAX_OPEN_FILES: usize = 1_024;
/// Bytes of one part of a path: `ENAMETOOLONG` beyond.
pub(super) const MAX_FILE_NAME_BYTES: usize = 255;
/// Buffers of one read or write: `EINVAL` beyond, as with `IOV_MAX` on Unix.
pub(super) const MAX_IOVECS: u32 = 1_024;
/// Subscriptions of one poll: `EINVAL` beyond.
pub(super) const MAX_SUBSCRIPTIONS: u32 = 1_024;
/// Random bytes of one call, which cannot be interrupted: `EINVAL` beyond.
pub(super) const MAX_RANDOM_BYTES: u32 = 16 << 20;
/// Directories that a program may create: `ENOSPC` beyond.
pub(super) const MAX_DIRECTORIES: usize = 4_096;

// WASI preview 2: a program observes these as traps or short reads.

/// Streams, pollables and other resources of a component, without descriptors.
#[cfg(feature = "component")]
pub(super) const MAX_HANDLES: u32 = 16_384;
/// Bytes of one read or write, which the host copies.
#[cfg(feature = "component")]
pub(super) const MAX_TRANSFER_BYTES: usize = 1 << 20;
/// Bytes that a component may pass in one call if it imports sockets, or what the host lacks.
#[cfg(feature = "component")]
pub(super) const MAX_UNTYPED_CALL_BYTES: usize = 128 << 20;

// Diagnostics: anything longer is truncated.

/// Bytes of the trap message that is appended to standard error.
pub(super) const MAX_TRAP_MESSAGE_BYTES: usize = 4_096;
/// Exports that the error for a missing entry point lists.
pub(super) const MAX_EXPORTS_IN_ERROR: usize = 12;
/// Entries in each list that `inspect` returns: imports, exports and metadata.
pub(super) const MAX_INSPECTED_ITEMS: usize = 1_000;
/// Bytes of the name, and of the description, of each such entry.
pub(super) const MAX_INSPECTED_TEXT_BYTES: usize = 1_000;
