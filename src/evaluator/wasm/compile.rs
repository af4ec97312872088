//! Turns wasm bytes into a linked program when the in-memory cache has none.
//!
//! The native code comes from the first source that has it: this node's disk cache, a remote cache
//! whose files are signed by a trusted node, or compilation, usually in a worker process. All of
//! this happens on separate threads, so an evaluation that times out does not abort it, and the
//! next one finds the result in memory. The queue prefers small programs and those that many
//! evaluations wait for, and drops programs that nobody waits for any more.
//!
//! Invariant: native code runs only if this node or a trusted signer compiled it for exactly this
//! [`Fingerprint`]: the same program, engine and version of the validation rules.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::artifact::{Artifact, Fingerprint};
use super::cache::{Key, PendingProgram};
use super::cache_report::{Counters, Layer, Miss};
use super::disk_cache::DiskCache;
use super::limits::WasmLimits;
use super::native_code::{self, Compiled};
use super::program::Program;
use super::remote_cache::{Publication, RemoteConfig};
use super::setup::{Compilation, WasmSetup};
use super::toolchain::Toolchain;
use super::validate::{self, ProgramInfo};
use super::worker::Workers;
use crate::error::{EvalError, Refusal};
use crate::id::Digest;
use crate::identity::Signer;
use crate::thread_pool::ThreadPool;

/// Compilations at one time. Each uses several cores itself.
const MAX_CONCURRENT_COMPILATIONS: usize = 4;

/// A program whose native code is to be loaded or compiled.
struct Queued {
    /// The wasmtime engine to compile for, and its linker.
    toolchain: Arc<Toolchain>,
    wasm: Bytes,
    /// Its key in the in-memory cache: the digest of `wasm` and the compiler settings.
    key: Key,
    /// Delivers the result to the in-memory cache and to the waiting evaluations.
    pending: PendingProgram,
}

/// The compile queue with its threads, and the disk and remote caches.
pub(super) struct Compiler {
    threads: ThreadPool,
    /// There is one task on `threads` for each entry. A task takes the entry that `pop_cheapest`
    /// selects, which need not be the one that it was started for.
    queue: Mutex<Vec<Queued>>,
    limits: WasmLimits,
    /// `None` if programs are compiled in this process.
    workers: Option<Workers>,
    disk: Option<DiskCache>,
    remotes: Vec<RemoteConfig>,
    /// Hit and miss statistics of the caches.
    pub(super) counters: Counters,
}

impl Compiler {
    pub(super) fn new(setup: WasmSetup) -> Result<Self, EvalError> {
        let failed =
            |what: &str, error: std::io::Error| EvalError::Failed(format!("{what}: {error}"));
        let threads = std::thread::available_parallelism()
            .map_or(1, std::num::NonZero::get)
            .min(MAX_CONCURRENT_COMPILATIONS);
        let threads = ThreadPool::start("evalmesh-compile", threads)
            .map_err(|error| failed("no compile threads", error))?;
        let workers = match setup.compilation {
            Compilation::Worker(config) => Some(Workers::start(config)?),
            Compilation::InProcess => None,
        };
        let counters = Counters::default();
        // `aot` (ahead of time) holds the settings of the disk cache.
        let disk = setup.aot.map(|config| DiskCache::open(config, &counters)).transpose();
        let disk = disk.map_err(|error| failed("the store of compiled code", error))?;
        let (queue, limits, remotes) = (Mutex::default(), setup.limits, setup.remotes);
        Ok(Self { threads, queue, limits, workers, disk, remotes, counters })
    }

    /// Queues a program and returns at once. The result goes to `pending`.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        toolchain: Arc<Toolchain>,
        wasm: Bytes,
        key: Key,
        pending: PendingProgram,
    ) {
        self.queue().push(Queued { toolchain, wasm, key, pending });
        let this = Arc::clone(self);
        if self.threads.spawn(move || this.process_next()).is_err() {
            // The pool is full. Dropping the entry fails its waiters with `Busy`. That can resume
            // evaluations, so it is done after the lock is released.
            let rejected: Vec<_> =
                self.queue().extract_if(.., |queued| queued.key == key).collect();
            drop(rejected);
        }
    }

    fn process_next(&self) {
        let Some(Queued { toolchain, wasm, key, pending }) = self.pop_cheapest() else { return };
        let result =
            catch_unwind(AssertUnwindSafe(|| self.load_or_compile(&toolchain, key.digest, &wasm)));
        pending.finish(
            result.unwrap_or_else(|_| Err(EvalError::Failed("the compiler panicked".to_owned()))),
        );
    }

    /// Takes the program with the fewest bytes per waiter, after dropping those without waiters.
    fn pop_cheapest(&self) -> Option<Queued> {
        // Declared before `queue`, so that it is dropped after the lock is released: dropping an
        // entry can resume evaluations.
        let mut abandoned = Vec::new();
        let mut queue = self.queue();
        abandoned.extend(queue.extract_if(.., |queued| queued.pending.remove_if_abandoned()));
        let cost = |queued: &Queued| queued.wasm.len() / queued.pending.waiters().max(1);
        let (index, _) = queue.iter().enumerate().min_by_key(|(_, queued)| cost(queued))?;
        Some(queue.remove(index))
    }

    fn queue(&self) -> MutexGuard<'_, Vec<Queued>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gets a program ready: from disk, else from a remote, else by compiling it.
    fn load_or_compile(
        &self,
        toolchain: &Toolchain,
        wasm_digest: Digest,
        wasm: &[u8],
    ) -> Result<Program, EvalError> {
        let fingerprint = toolchain.fingerprint(wasm_digest);
        // Programs on disk were validated before they were stored.
        if let Some(disk) = &self.disk {
            match disk.load(&toolchain.engine, &fingerprint, &self.counters) {
                Ok((compiled, info)) => {
                    self.counters.update(|report| {
                        report.disk_hits += 1;
                        // A promotion is a copy into a faster cache, here into memory.
                        report.promoted += 1;
                    });
                    return toolchain.link(&compiled, info);
                }
                Err(reason) => self.counters.count_miss(Layer::Disk, reason),
            }
        }
        let info = validate::validate(wasm, &self.limits)?;
        if let Some(compiled) = self
            .remotes
            .iter()
            .find_map(|remote| self.load_from_remote(toolchain, &fingerprint, info, remote))
        {
            return toolchain.link(&compiled, info);
        }
        let compiled = self.compile_and_load(toolchain, &fingerprint, info, wasm)?;
        self.counters.update(|report| report.compiled += 1);
        toolchain.link(&compiled, info)
    }

    /// Loads native code from a remote cache and copies it to the disk cache. `None` on a miss.
    fn load_from_remote(
        &self,
        toolchain: &Toolchain,
        fingerprint: &Fingerprint,
        info: ProgramInfo,
        remote: &RemoteConfig,
    ) -> Option<Compiled> {
        let loaded = remote.load(fingerprint).and_then(|artifact| {
            // The signer must have validated the program with the same result.
            if artifact.info != info {
                return Err(Miss::OtherFingerprint);
            }
            let compiled =
                native_code::load_bytes(&toolchain.engine, &artifact.code, info.is_component)?;
            Ok((compiled, artifact))
        });
        match loaded {
            Ok((compiled, artifact)) => {
                let stored =
                    self.disk.as_ref().is_some_and(|disk| self.store(disk, fingerprint, &artifact));
                self.counters.update(|report| {
                    report.remote_hits += 1;
                    // One promotion into memory, and possibly one to disk.
                    report.promoted += 1 + u64::from(stored);
                });
                Some(compiled)
            }
            Err(reason) => {
                self.counters.count_miss(Layer::Remote, reason);
                None
            }
        }
    }

    /// Compiles a program into a signed file for a remote cache. `source` is a free-form label for
    /// the program's origin.
    pub(super) fn publish(
        &self,
        toolchain: &Toolchain,
        wasm_digest: Digest,
        wasm: &[u8],
        source: &str,
        signer: &dyn Signer,
    ) -> Result<Publication, EvalError> {
        let fingerprint = toolchain.fingerprint(wasm_digest);
        let info = validate::validate(wasm, &self.limits)?;
        let code = self.precompile(toolchain, wasm)?;
        Ok(Publication::sign(&fingerprint, &Artifact { info, code }, source, signer))
    }

    /// Compiles a program to serialized native code, in a worker process if there are any.
    fn precompile(&self, toolchain: &Toolchain, wasm: &[u8]) -> Result<Vec<u8>, EvalError> {
        match &self.workers {
            Some(workers) => {
                workers.compile(toolchain.flavour, toolchain.compatibility_digest, wasm)
            }
            None => {
                native_code::precompile(&toolchain.engine, wasm).map_err(|error| malformed(&error))
            }
        }
    }

    /// Compiles a program and loads the code. Also stores it, if this node has a disk cache.
    fn compile_and_load(
        &self,
        toolchain: &Toolchain,
        fingerprint: &Fingerprint,
        info: ProgramInfo,
        wasm: &[u8],
    ) -> Result<Compiled, EvalError> {
        // Skip serialization if the code crosses no process boundary and is not stored.
        if self.workers.is_none() && self.disk.is_none() {
            return Compiled::compile(&toolchain.engine, wasm).map_err(|error| malformed(&error));
        }
        let code = self.precompile(toolchain, wasm)?;
        let artifact = Artifact { info, code };
        let stored_in = self.disk.as_ref().filter(|disk| self.store(disk, fingerprint, &artifact));
        // Prefer mapping the file just written: the system can evict file-backed pages.
        let mapped = stored_in
            .and_then(|disk| disk.load(&toolchain.engine, fingerprint, &self.counters).ok());
        match mapped {
            Some((compiled, _)) => Ok(compiled),
            None => native_code::load_bytes(&toolchain.engine, &artifact.code, info.is_component)
                .map_err(|reason| {
                    EvalError::Failed(format!("new native code cannot be loaded: {reason}"))
                }),
        }
    }

    /// Writes code to disk. An error is only logged. Returns whether it was written.
    fn store(&self, disk: &DiskCache, fingerprint: &Fingerprint, artifact: &Artifact) -> bool {
        let stored = disk.store(fingerprint, artifact, &self.counters);
        if let Err(error) = &stored {
            tracing::warn!(%error, "compiled code cannot be written to disk");
        }
        self.counters.update(|report| {
            if stored.is_ok() {
                report.stored += 1;
            } else {
                report.not_stored += 1;
            }
        });
        stored.is_ok()
    }
}

/// The error for a valid program that the compiler refuses, because of a limit of its own.
fn malformed(error: &wasmtime::Error) -> EvalError {
    Refusal::Malformed(format!("{error:#}")).into()
}
