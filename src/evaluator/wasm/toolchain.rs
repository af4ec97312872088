//! A wasmtime engine together with its linkers and its epoch thread.
//!
//! The evaluator has one [`Toolchain`] for each [`Flavour`] of compiler settings: one with
//! canonical NaNs, whose results are equal on all machines, and a faster one without. The linkers
//! provide WASI, and the functions with which a running program has other requests evaluated
//! (`nested`).

use wasmtime::{Engine, Linker};

use super::artifact::Fingerprint;
#[cfg(feature = "component")]
use super::component;
use super::engine::{self, Flavour};
use super::limits::{POLICY_VERSION, WasmLimits};
use super::native_code::Compiled;
use super::program::{Linked, Program};
use super::store_data::StoreData;
use super::ticker::Ticker;
use super::validate::ProgramInfo;
use super::{nested, wasi};
use crate::error::{EvalError, Refusal};
use crate::id::Digest;

/// The engine and the host functions for programs of one [`Flavour`].
pub(super) struct Toolchain {
    pub(super) engine: Engine,
    /// Increments the engine's epoch, so that running programs check their deadlines. It only does
    /// so while somebody holds a guard from [`Ticker::keep_awake`].
    pub(super) ticker: Ticker,
    pub(super) flavour: Flavour,
    /// Equal for engines that can run each other's native code.
    pub(super) compatibility_digest: Digest,
    /// Links core modules.
    linker: Linker<StoreData>,
    /// Links components.
    #[cfg(feature = "component")]
    component_linker: wasmtime::component::Linker<StoreData>,
}

impl Toolchain {
    /// `on_tick` is called every few milliseconds while the ticker is awake.
    pub(super) fn new(
        flavour: Flavour,
        limits: &WasmLimits,
        on_tick: impl Fn() + Send + 'static,
    ) -> Result<Self, EvalError> {
        let no_engine =
            |error: wasmtime::Error| EvalError::Failed(format!("no wasm engine: {error:#}"));
        let engine = engine::for_running(flavour, limits).map_err(no_engine)?;
        let ticker =
            Ticker::start(engine.weak(), on_tick).map_err(|error| no_engine(error.into()))?;
        let mut linker = Linker::new(&engine);
        wasi::add_to_linker(&mut linker).map_err(no_engine)?;
        nested::add_to_linker(&mut linker).map_err(no_engine)?;
        Ok(Self {
            ticker,
            flavour,
            compatibility_digest: engine::compatibility_digest(&engine),
            linker,
            #[cfg(feature = "component")]
            component_linker: component::linker(&engine).map_err(no_engine)?,
            engine,
        })
    }

    /// The key under which this engine's native code for a program is cached.
    pub(super) fn fingerprint(&self, program: Digest) -> Fingerprint {
        Fingerprint { program, engine: self.compatibility_digest, policy: POLICY_VERSION }
    }

    /// Resolves the imports of a compiled program. `info` is the result of its validation.
    pub(super) fn link(
        &self,
        compiled: &Compiled,
        info: ProgramInfo,
    ) -> Result<Program, EvalError> {
        let linked = match compiled {
            // Validation has checked the names of imports, so only a wrong signature fails here.
            Compiled::Module(module) => {
                let pre = self.linker.instantiate_pre(module);
                Linked::Module(pre.map_err(|error| Refusal::Malformed(format!("{error:#}")))?)
            }
            #[cfg(feature = "component")]
            Compiled::Component(component) => Linked::Component(component::LinkedComponent::link(
                &self.component_linker,
                component,
            )?),
        };
        Ok(Program::new(linked, info))
    }
}
