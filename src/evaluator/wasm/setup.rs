//! The configuration of the wasm evaluator: its limits, where it compiles programs, and where it
//! caches their native code.

use super::disk_cache::AotConfig;
use super::limits::WasmLimits;
use super::remote_cache::RemoteConfig;
use super::worker::WorkerConfig;
use crate::evaluator::subprocess;

/// Where programs are compiled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Compilation {
    /// In sandboxed child processes, which are killed if they use too much time or memory.
    Worker(WorkerConfig),
    /// In this process, where compilation cannot be stopped. For trusted programs only.
    InProcess,
}

/// Uses workers if `main` has called `enter_worker_role`, which lets this executable be started as
/// one. Otherwise compiles in this process.
impl Default for Compilation {
    fn default() -> Self {
        subprocess::own_exe().map(WorkerConfig::new).map_or(Self::InProcess, Self::Worker)
    }
}

/// How an evaluator is set up.
#[derive(Debug, Clone, Default)]
pub struct WasmSetup {
    /// Limits of one evaluation, and of the caches.
    pub limits: WasmLimits,
    /// Where programs are compiled.
    pub compilation: Compilation,
    /// The disk cache for ahead-of-time compiled code. `None` disables it.
    pub aot: Option<AotConfig>,
    /// Remote caches with native code that trusted nodes have signed. They are tried in order.
    pub remotes: Vec<RemoteConfig>,
}
