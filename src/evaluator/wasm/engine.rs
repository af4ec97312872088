//! Configures wasmtime: the allowed WebAssembly proposals, floating-point determinism, and the
//! pooling allocator.
//!
//! Nodes share results, so a program must compute the same on each of them. A request states in its
//! [`Class`] where its result must be reproducible: everywhere (`Portable`), or on one named kind
//! of machine (`Device`). Each of the two has its own engine configuration, a [`Flavour`].
//!
//! Invariant: all nodes of one version accept the same instructions. Therefore [`features`] lists
//! the proposals explicitly and does not rely on wasmtime's defaults.

use std::env::consts::ARCH;
use std::hash::{Hash, Hasher};

use wasmtime::{Config, Enabled, Engine, PoolingAllocationConfig, Result, WasmFeatures};

#[cfg(feature = "component")]
use super::limits::MAX_CORE_INSTANCES;
use super::limits::{
    KEEP_RESIDENT_BYTES, KEEP_RESIDENT_PAGEMAP_BYTES, MAX_INSTANCE_BYTES, MAX_MEMORY_BYTES,
    MAX_STACK_BYTES, MAX_TABLE_ELEMENTS, MAX_TABLES, WasmLimits,
};
use crate::id::Digest;
use crate::request::Class;

/// Recorded with each result as its evaluator. A test compares the version with `Cargo.lock`.
pub(super) const VERSION: &str = "wasmtime 52.0.1";

/// The BLAKE3 domain separation string of [`compatibility_digest`].
const COMPATIBILITY_CONTEXT: &str = "evalmesh 2026-11-21 wasm engine compatibility v1";

/// The allowed proposals. Relaxed SIMD is missing since it is not deterministic. `THREADS` allows
/// atomic instructions only, since validation refuses shared memories. Others (memory64, multiple
/// memories, custom page sizes, typed references, garbage collection, stack switching) have not
/// been needed, and would need limits of their own.
pub(super) fn features() -> WasmFeatures {
    WasmFeatures::FLOATS
        | WasmFeatures::MUTABLE_GLOBAL
        | WasmFeatures::SATURATING_FLOAT_TO_INT
        | WasmFeatures::SIGN_EXTENSION
        | WasmFeatures::MULTI_VALUE
        | WasmFeatures::BULK_MEMORY
        | WasmFeatures::REFERENCE_TYPES
        | WasmFeatures::SIMD
        | WasmFeatures::TAIL_CALL
        | WasmFeatures::EXTENDED_CONST
        | WasmFeatures::THREADS
        | WasmFeatures::EXCEPTIONS
        // Needed for references to exceptions.
        | WasmFeatures::GC_TYPES
}

/// How a program is compiled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flavour {
    /// With canonical NaNs: bit-identical results on every machine.
    Portable,
    /// Without canonical NaNs: equal results on one architecture and version of the compiler. Float
    /// loops run two to four times faster.
    Native,
}

impl Flavour {
    /// The flavour for a request's class. `None` if this machine cannot compute for that class.
    pub(super) fn for_class(class: &Class) -> Option<Self> {
        match class {
            Class::Portable => Some(Self::Portable),
            Class::Device(name) if name.as_str() == native_class() => Some(Self::Native),
            _ => None,
        }
    }
}

/// The device class of this machine: its architecture and the compiler's version.
pub(super) fn native_class() -> String {
    format!("wasm-native:{ARCH}:{}", VERSION.replace(' ', "-"))
}

/// Creates an engine that runs programs, with the pooling allocator if possible.
pub(super) fn for_running(flavour: Flavour, limits: &WasmLimits) -> Result<Engine> {
    let mut pooled = config(flavour);
    pooled.allocation_strategy(pooling_config(limits));
    Engine::new(&pooled).or_else(|error| {
        // The pool reserves a lot of address space, which `ulimit -v` may forbid.
        tracing::warn!(
            %error,
            "no address space for the pool of wasm instances: evaluations start more slowly"
        );
        Engine::new(&config(flavour))
    })
}

/// Creates an engine without a pool, for a process that only compiles. Its output is compatible
/// with the engines of [`for_running`].
pub(super) fn for_compiling(flavour: Flavour) -> Result<Engine> {
    Engine::new(&config(flavour))
}

fn config(flavour: Flavour) -> Config {
    let mut config = Config::new();
    config
        .wasm_features(WasmFeatures::all(), false)
        .wasm_features(features(), true)
        .cranelift_nan_canonicalization(flavour == Flavour::Portable)
        .relaxed_simd_deterministic(true)
        // Lets a timer thread interrupt a program, for timeouts and cancellation.
        .epoch_interruption(true)
        .max_wasm_stack(MAX_STACK_BYTES)
        // `None` turns backtraces off.
        .wasm_backtrace_max_frames(None);
    #[cfg(feature = "component")]
    config.wasm_component_model(true);
    config
}

/// Makes wasmtime open `/proc/self/pagemap` now, as a side effect of probing for it. Wasmtime keeps
/// the file open, and uses it to reset only the dirty pages of an instance. Call this before making
/// the process non-dumpable, which denies access to the file.
#[cfg(all(feature = "cli", target_os = "linux"))]
pub(crate) fn open_page_map() {
    PoolingAllocationConfig::is_pagemap_scan_available();
}

/// The pool of instances. It reserves address space once, so a new instance needs no `mmap`.
fn pooling_config(limits: &WasmLimits) -> PoolingAllocationConfig {
    let mut pool = PoolingAllocationConfig::new();
    // This much of a finished instance's memory is zeroed for reuse, not returned to the system.
    // It can be more with the page map, since then only dirty pages are zeroed.
    let (resident_bytes, pagemap) = if PoolingAllocationConfig::is_pagemap_scan_available() {
        (KEEP_RESIDENT_PAGEMAP_BYTES, Enabled::Yes)
    } else {
        (KEEP_RESIDENT_BYTES, Enabled::No)
    };
    // `limits.instances` counts running programs. A component consists of several core instances.
    let core_instances = limits.instances;
    #[cfg(feature = "component")]
    let core_instances = core_instances.saturating_mul(MAX_CORE_INSTANCES);
    #[cfg(feature = "component")]
    pool.total_component_instances(limits.instances)
        .max_component_instance_size(MAX_INSTANCE_BYTES)
        .max_core_instances_per_component(MAX_CORE_INSTANCES)
        .max_memories_per_component(1)
        .max_tables_per_component(MAX_TABLES);
    pool.total_core_instances(core_instances)
        .total_memories(limits.instances)
        // Exceptions are kept in these heaps.
        .total_gc_heaps(limits.instances)
        .total_tables(limits.instances.saturating_mul(MAX_TABLES))
        .max_core_instance_size(MAX_INSTANCE_BYTES)
        .max_tables_per_module(MAX_TABLES)
        .max_memories_per_module(1)
        .max_memory_size(MAX_MEMORY_BYTES)
        // One more than the node's limit, so that `Limiter::table_growing` can tell the pool's
        // capacity from a maximum that the module declares.
        .table_elements(
            usize::try_from(limits.table_elements).unwrap_or(usize::MAX).min(MAX_TABLE_ELEMENTS)
                + 1,
        )
        .linear_memory_keep_resident(resident_bytes)
        .table_keep_resident(KEEP_RESIDENT_BYTES)
        .pagemap_scan(pagemap);
    pool
}

/// Equal for engines that can run each other's compiled code.
pub(super) fn compatibility_digest(engine: &Engine) -> Digest {
    let mut hasher = Blake3Hasher(blake3::Hasher::new_derive_key(COMPATIBILITY_CONTEXT));
    engine.precompile_compatibility_hash().hash(&mut hasher);
    hasher.0.update(VERSION.as_bytes());
    Digest::from_bytes(*hasher.0.finalize().as_bytes())
}

/// Feeds a `Hash` value into BLAKE3, because a 64-bit hash is too short to rule out collisions.
struct Blake3Hasher(blake3::Hasher);

impl Hasher for Blake3Hasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    fn finish(&self) -> u64 {
        let hash = self.0.finalize();
        hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}
