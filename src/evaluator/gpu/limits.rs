//! The limits of the GPU evaluator, with their reasons.
//!
//! A *program* is a WGSL shader with its buffers and dispatches, and an *evaluation* is one run of
//! it in a *worker* (a child process). Hardware limits are those that WebGPU guarantees, so that a
//! program fits every device. The evaluator binds one *control buffer* of its own to each shader,
//! for loop budgets and race detection.

#[cfg(feature = "gpu")]
use std::time::Duration;

/// WGSL text of one program: ten times the largest kernels in use.
pub(super) const MAX_SHADER_BYTES: usize = 256 * 1024;
/// The serialized size of one program: its shader, plus its bindings and stages.
pub(super) const MAX_PROGRAM_BYTES: usize = MAX_SHADER_BYTES + 64 * 1024;
/// Buffers of one program.
pub(super) const MAX_BINDINGS: usize = 16;
/// Storage buffers of one program. Every device has eight, and the control buffer is one.
pub(super) const MAX_STORAGE_BINDINGS: usize = 7;
/// Bind groups of one program. Every device has four, and the last one is for the control buffer.
pub(super) const MAX_BIND_GROUPS: u32 = 3;
/// Binding numbers are less than this on every device.
pub(super) const BINDING_NUMBER_LIMIT: u32 = 1000;
/// Stages (repeatable groups of dispatches) plus dispatches in one program, each counted once.
pub(super) const MAX_STAGES_AND_DISPATCHES: usize = 256;
/// Dispatches of one evaluation, including repeats. Keeps the command buffer at tens of megabytes.
pub(super) const MAX_DISPATCHES: u64 = 16 * 1024;
/// Invocations of one evaluation, over all dispatches: minutes of work for a large GPU.
pub(super) const MAX_INVOCATIONS: u64 = 1 << 36;
/// Workgroups of one dispatch with race detection. The detector identifies an invocation in 30
/// bits, of which 8 are for its index in the workgroup.
pub(super) const MAX_RACE_CHECKED_WORKGROUPS: u64 = (1 << 22) - 1;
/// Workgroups of one dispatch. The software drivers count them in 32 bits, and would skip the rest.
pub(super) const MAX_WORKGROUPS: u64 = (1 << 31) - 1;
/// Workgroups of one dispatch in one dimension, as WebGPU guarantees. A larger one is split.
pub(super) const MAX_WORKGROUPS_PER_DIMENSION: u32 = 65_535;
/// Invocations of one workgroup, as WebGPU guarantees.
pub(super) const MAX_WORKGROUP_INVOCATIONS: u32 = 256;
/// The z dimension of a workgroup's size, as WebGPU guarantees.
pub(super) const MAX_WORKGROUP_SIZE_Z: u64 = 64;
/// Bytes of workgroup memory, as WebGPU guarantees.
pub(super) const MAX_WORKGROUP_BYTES: u64 = 16 * 1024;
/// Bytes of private and local variables of one invocation, with all calls inlined, as drivers do.
pub(super) const MAX_PRIVATE_BYTES: u64 = 64 * 1024;
/// Statements and expressions of one entry point, with all calls inlined.
pub(super) const MAX_INLINED_SIZE: u64 = 128 * 1024;
/// The nesting depth of brackets in a shader. Parsers and drivers recurse, and could overflow their
/// stacks.
pub(super) const MAX_NESTING: usize = 48;
/// Operators of one statement, since `x + x + ...` is a tree as deep as the text is long.
pub(super) const MAX_OPERATORS: usize = 1024;
/// Branches of one chain of `else if`, each of which is nested in the one before.
pub(super) const MAX_ELSE_IFS: usize = 64;
/// Open branches and loops of a rewritten shader on lavapipe. Its stack has 80
/// (`LP_MAX_TGSI_NESTING` in Mesa), and the compiler and the driver add a few.
pub(super) const MAX_LAVAPIPE_BRANCHES: u32 = 74;
/// Loop iterations ("steps") of one invocation in one dispatch. A request may set a lower limit.
pub(super) const MAX_STEPS: u32 = 1 << 28;
/// Uniform buffers of one shader, as WebGPU guarantees.
pub(super) const MAX_UNIFORM_BINDINGS: usize = 12;
/// Bytes of one uniform buffer, as WebGPU guarantees.
pub(super) const MAX_UNIFORM_BYTES: u64 = 64 * 1024;
/// Members of one variable that takes arrays. Nested structures can have exponentially many.
pub(super) const MAX_FIELDS: usize = 1024;

/// Evaluations that may wait for one device, or for devices to be found.
pub(super) const MAX_QUEUED_EVALUATIONS: usize = 1024;
/// Programs that a worker keeps compiled. Each takes tens of kilobytes, and the buffers of its last
/// run.
pub(super) const MAX_CACHED_PROGRAMS: usize = 256;
/// Bytes of a driver's compiled code for one program. Larger code is not cached.
pub(super) const MAX_PIPELINE_BYTES: u64 = 64 << 20;
/// The header of a message to or from a worker. The largest hold lists of adapters or error texts.
pub(super) const MAX_HEADER_BYTES: u64 = 1024 * 1024;
/// The stack size of the thread that parses shaders: several times what a shader within
/// [`MAX_NESTING`], [`MAX_OPERATORS`] and [`MAX_ELSE_IFS`] needs.
pub(super) const PARSER_STACK_BYTES: usize = 64 * 1024 * 1024;

/// The limits that can be configured.
#[cfg(feature = "gpu")]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuLimits {
    /// The timeout of an evaluation, including its wait in the queue, unless the request sets its
    /// own.
    pub time: Duration,
    /// Bytes of all buffers on one device at one time.
    pub memory: u64,
    /// Bytes of memory that one worker process may allocate.
    pub process_memory: u64,
    /// How long a worker may take to start, to list adapters, or to open or test one.
    pub start: Duration,
}

#[cfg(feature = "gpu")]
impl Default for GpuLimits {
    fn default() -> Self {
        let time = Duration::from_mins(1);
        Self { time, memory: 4 << 30, process_memory: 16 << 30, start: Duration::from_secs(30) }
    }
}
