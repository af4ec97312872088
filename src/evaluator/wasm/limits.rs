//! Every limit of the wasm evaluator, with its reason.
//!
//! Each node can set its own [`WasmLimits`]. An evaluation beyond them ends with an error and never
//! with a reply. The constants are equal on all nodes of one version, since programs can observe
//! some of them.

use std::time::Duration;

/// What one evaluation may use on this node, unless its request asks for more or less.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WasmLimits {
    /// Bytes of linear memory.
    pub memory: u64,
    /// Elements of all tables together.
    pub table_elements: u64,
    /// Bytes of stdout, stderr, files, nested requests and their replies together.
    pub output: u64,
    /// Time of an evaluation whose request has no time limit.
    pub time: Duration,
    /// Processor time of one evaluation, if it has a limit. A request may only lower it.
    pub cpu: Option<Duration>,
    /// Bytes of machine code in the memory cache.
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

/// How often running programs check their deadline and cancellation. A cancellation must take
/// effect within 20 ms.
pub(super) const TICK: Duration = Duration::from_millis(5);
/// While no program runs: how often the thread that interrupts programs looks whether it can end.
pub(super) const ASLEEP: Duration = Duration::from_secs(10);
/// Ticks after which a program counts as long. Then the pool starts another task beside it, so that
/// short programs need not wait (see `ThreadPool::release_permit`).
pub(super) const LONG_TICKS: u32 = 20;
/// Stack of wasm code. Threads have 16 MiB, which host functions use too.
pub(super) const STACK: usize = 1 << 20;
/// Evaluations that may wait for an instance. Each holds a thread.
pub(super) const WAITING: usize = 256;
/// Programs whose digest is remembered, so that they are not hashed for each evaluation.
pub(super) const KNOWN_PROGRAMS: usize = 64;
/// Bytes of the programs whose digest is remembered, all together.
pub(super) const KNOWN_BYTES: usize = 256 << 20;
/// Bytes of one instance's data about functions and globals: 1,000,000 functions need 40 MiB.
pub(super) const INSTANCE_BYTES: usize = 64 << 20;
/// The largest memory that 32 bits address.
pub(super) const MEMORY_BYTES: usize = 1 << 32;
/// Elements of the largest table in the pool, which reserves 128 MiB of address space for each.
pub(super) const TABLE_ELEMENTS: usize = 16 << 20;
/// Bytes of a used instance's memory that are cleared instead of given back to the system: to clear
/// 64 KiB takes less time than the page faults.
pub(super) const KEPT_RESIDENT: usize = 64 << 10;
/// The same on systems that tell which pages were written. There only written pages are cleared.
pub(super) const KEPT_RESIDENT_PAGEMAP: usize = 1 << 20;
/// Programs in the memory cache: few, since a search for the least recently used one visits all.
pub(super) const CACHED_MODULES: usize = 256;

/// Bytes of the code section. One MiB takes a second or two to compile; a database engine has 35
/// MB.
pub(super) const CODE_BYTES: u64 = 256 << 20;
/// Functions of a module; esbuild has some 20,000.
pub(super) const FUNCTIONS: u64 = 1_000_000;
/// Bytes of one function, as compile time grows faster than linearly. Interpreter loops reach 300
/// KiB.
pub(super) const BODY_BYTES: u64 = 4 << 20;
/// Parameters, or results, of one function type: each call copies all of them.
pub(super) const TYPE_VALUES: u64 = 128;
/// Types of a module.
pub(super) const TYPES: u64 = 20_000;
/// Depth of nested blocks. A `switch` has one block for each case, and bytecode interpreters have
/// several hundred cases.
pub(super) const NESTING: u64 = 4_096;
/// Depth of nested loops. Compile time grows with a power of it.
pub(super) const LOOP_NESTING: u64 = 64;
/// Loops of one function: 5,000 take half a minute to compile. A database engine has 586 in one
/// function.
pub(super) const LOOPS: u64 = 2_000;
/// Pairs of a block and a value that may be alive there, in one function: fifty times the maximum
/// of the large programs that were tried.
pub(super) const FUNCTION_WEIGHT: u64 = 10_000_000;
/// Such pairs in all functions together: twenty times those of a database engine of 40 MB.
pub(super) const MODULE_WEIGHT: u64 = 300_000_000;
/// Imports of a module: preview 1 has fewer than 50 functions.
pub(super) const IMPORTS: u64 = 1_000;
/// Exports of a module.
pub(super) const EXPORTS: u64 = 20_000;
/// Globals of a module.
pub(super) const GLOBALS: u64 = 10_000;
/// Tables of a module.
pub(super) const TABLES: u32 = 16;
/// Core modules of a component. Bindings add two or three to the program's own.
pub(super) const CORE_MODULES: u64 = 16;
/// Core instances of a running component.
pub(super) const CORE_INSTANCES: u32 = 16;
/// Components inside a component. Bindings add one for each exported interface.
pub(super) const INNER_COMPONENTS: u64 = 4;
/// Types of a component. `wit/evalmesh.wit` has some twenty.
pub(super) const COMPONENT_TYPES: u64 = 1_000;
/// Imports, exports, types, instances, aliases and lifted or lowered functions of a component
/// together.
pub(super) const COMPONENT_ITEMS: u64 = 10_000;
/// Data segments, and element segments, of a module.
pub(super) const SEGMENTS: u64 = 100_000;
/// Exports that an error lists.
pub(super) const NAMED_EXPORTS: usize = 12;

/// The version of the rules for validation and compilation. Part of the fingerprint of compiled
/// code, and not of requests' ids.
pub(super) const POLICY: u32 = 3;
/// Native code of one program: more than the largest valid modules need.
pub(super) const ARTIFACT_BYTES: u64 = 1 << 30;
/// Seconds of processor time that a compilation may take: the first number, and the second one for
/// each MiB of the program. Real programs take less than half.
pub(super) const COMPILE_SECONDS: (u64, u64) = (5, 5);
/// Bytes of native code that a program may have: the first number, and the second one for each byte
/// of the program. Real programs have four or five for each byte.
pub(super) const NATIVE_BYTES: (u64, u64) = (4 << 20, 16);
/// Bytes of the metadata of signed code, which has six short lines.
pub(super) const METADATA_BYTES: usize = 16 << 10;
/// How much longer than its limit of processor time a compilation may take on a busy machine: this
/// many times.
pub(super) const COMPILE_PATIENCE: u32 = 4;
/// How long a worker may take to start.
pub(super) const WORKER_START: Duration = Duration::from_secs(20);

/// Imports, exports and metadata that an inspection lists, and bytes of each.
pub(super) const SHOWN: usize = 1_000;

/// Nested requests of one evaluation. Its record lists all of them.
pub(super) const ASKS: usize = 1_024;

/// Bytes of the names that the host holds for one evaluation: of files, in listings of directories,
/// and in replies to nested requests. A listing of all files that a program may have takes 2 MiB.
pub(super) const HELD_NAMES: u64 = 32 << 20;
/// Bytes that the host holds with each name: its place in a map, and what it names.
pub(super) const NAME_OVERHEAD: u64 = 128;

/// Open file descriptors: `EMFILE` beyond.
pub(super) const OPEN_FILES: usize = 1_024;
/// Bytes of one part of a path: `ENAMETOOLONG` beyond.
pub(super) const NAME_BYTES: usize = 255;
/// Buffers of one read or write: `EINVAL` beyond, as with `IOV_MAX` on Unix.
pub(super) const IO_VECTORS: u32 = 1_024;
/// Subscriptions of one poll: `EINVAL` beyond.
pub(super) const SUBSCRIPTIONS: u32 = 1_024;
/// Random bytes of one call, which cannot be interrupted: `EINVAL` beyond.
pub(super) const RANDOM_BYTES: u32 = 16 << 20;
/// Directories that a program may create: `ENOSPC` beyond.
pub(super) const DIRECTORIES: usize = 4_096;
/// Bytes of the text about a trap in the log.
pub(super) const TRAP_TEXT: usize = 4_096;
