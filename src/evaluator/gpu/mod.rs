//! The GPU evaluator: runs WGSL compute programs.
//!
//! A [`GpuProgram`] is a shader with its buffers and dispatches. GPU drivers can crash or hang, so
//! they are loaded only in child processes (`worker`). A worker validates and rewrites shaders
//! (`shader`) and runs them (`device`). The node's own process discovers the devices (`registry`)
//! and keeps a queue and a thread for each (`queue`).
//!
//! Results are cached and shared between machines, so they must be reproducible. A request is
//! either *portable*, with identical results on every device, or names a *device class*: a set of
//! devices that give identical results. `docs/reference/gpu.md` has the full contract.
//!
//! Invariants:
//! 1. A device that failed a self-test is never used.
//! 2. A request for a device class runs only on a device of that class.
//! 3. Exceeding a limit gives an error, never a result that could be cached.

#[cfg(all(feature = "cli", feature = "gpu"))]
pub(crate) mod arrays;
mod comments;
#[cfg(feature = "gpu")]
mod device;
#[cfg(feature = "gpu")]
mod drivers;
#[cfg(feature = "gpu")]
mod evaluation;
#[cfg(feature = "gpu")]
mod interface;
#[cfg_attr(
    not(feature = "gpu"),
    expect(dead_code, reason = "without the feature, only the limits of `program` are used")
)]
mod limits;
#[cfg(feature = "gpu")]
mod pipeline_store;
mod program;
#[cfg(feature = "gpu")]
mod queue;
#[cfg(feature = "gpu")]
mod registry;
mod report;
#[cfg(feature = "gpu")]
mod shader;
mod suspect;
#[cfg(feature = "gpu")]
pub(in crate::evaluator) mod worker;

#[cfg(feature = "gpu")]
pub use self::limits::GpuLimits;
#[cfg(all(feature = "gpu", feature = "node", feature = "wasm"))]
pub(crate) use self::pipeline_store::{PipelineKey, PipelineStore};
#[cfg(all(feature = "cli", feature = "gpu"))]
pub(crate) use self::program::Part;
pub use self::program::{Binding, Dispatch, GpuProgram, Groups, Kind, Size, Stage};
#[cfg(feature = "gpu")]
pub use self::registry::{GpuConfig, GpuEvaluator};
pub use self::report::{AdapterFacts, DeviceLimits, DeviceReport, Devices, Speed, Verdict};

/// The version of the semantics of GPU programs. It is hashed into every request's id.
#[cfg(feature = "gpu")]
const ABI: u32 = 2;
/// The evaluator's name in the metadata of a result, where the device class follows it.
#[cfg(feature = "gpu")]
pub(super) const VERSION: &str = "wgpu 30";
