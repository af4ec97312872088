//! The entry point of worker processes.
//!
//! Compilers and GPU drivers can hang or crash, so evaluators run them in sandboxed child
//! processes, called workers. A worker is the current executable, started again with a reserved
//! first argument that names its *role*: wasm compiler or GPU worker.

/// Call this first in `main`. In a worker process it does the work and never returns. Otherwise it
/// returns at once, and evaluators of this process use this executable for their workers.
///
/// A worker closes all file descriptors above 2, so `main` must not open any before this call.
pub fn enter_worker_role() {
    let mut args = std::env::args_os().skip(1);
    if let Some(role) = args.next() {
        #[cfg(feature = "wasm")]
        if role == super::wasm::worker::ROLE {
            super::wasm::worker::child::run(args);
        }
        #[cfg(feature = "gpu")]
        if role == super::gpu::worker::ROLE {
            super::gpu::worker::child::run(args);
        }
    }
    super::subprocess::register_own_exe();
}
