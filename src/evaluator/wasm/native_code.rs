//! Compiles wasm to native code and loads native code, for both core modules and components.
//!
//! Wasmtime cannot verify the native code that it loads, so callers must only pass code from one of
//! three sources: this node's compiler, a remote cache file with the verified signature of a
//! trusted node, or a file of the local disk cache whose keyed hash (a MAC) was verified. Code that
//! wasmtime rejects counts as a cache [`Miss`].

use std::fs::File;
#[cfg(feature = "component")]
use std::io::{Read, Seek};

#[cfg(feature = "component")]
use wasmtime::component::Component;
use wasmtime::{Engine, Module};

use super::cache_report::Miss;
#[cfg(feature = "component")]
use super::validate;

/// A compiled program that is not linked yet.
pub(super) enum Compiled {
    /// A core module.
    Module(Module),
    /// A component.
    #[cfg(feature = "component")]
    Component(Component),
}

impl Compiled {
    /// Compiles and loads a program in one step, without serializing its code.
    pub(super) fn compile(engine: &Engine, program: &[u8]) -> wasmtime::Result<Self> {
        #[cfg(feature = "component")]
        if validate::is_component(program) {
            return Component::from_binary(engine, program).map(Self::Component);
        }
        Module::from_binary(engine, program).map(Self::Module)
    }
}

/// Compiles a program to native code that can be stored, and loaded later.
pub(super) fn precompile(engine: &Engine, program: &[u8]) -> wasmtime::Result<Vec<u8>> {
    #[cfg(feature = "component")]
    if validate::is_component(program) {
        return engine.precompile_component(program);
    }
    engine.precompile_module(program)
}

/// Loads native code from memory. The code must come from a source listed in the module docs.
pub(super) fn load_bytes(
    engine: &Engine,
    code: &[u8],
    is_component: bool,
) -> Result<Compiled, Miss> {
    #[cfg(feature = "component")]
    if is_component {
        #[expect(unsafe_code, reason = "wasmtime cannot check native code")]
        // SAFETY: the same as for modules, at the end of this function.
        let loaded = unsafe { Component::deserialize(engine, code) };
        return loaded.map(Compiled::Component).map_err(|error| not_loadable(&error));
    }
    debug_assert!(
        !is_component || cfg!(feature = "component"),
        "validation refuses components in this build"
    );
    #[expect(unsafe_code, reason = "wasmtime cannot check native code")]
    // SAFETY: the bytes were compiled by this node, signed by a trusted signer, or read from a file
    // of the disk cache after its keyed hash was checked.
    let loaded = unsafe { Module::deserialize(engine, code) };
    loaded.map(Compiled::Module).map_err(|error| not_loadable(&error))
}

/// Loads native code from the first `len` bytes of a file. The file must be one of the disk cache
/// whose keyed hash was checked.
pub(super) fn load_file(
    engine: &Engine,
    file: File,
    len: u64,
    is_component: bool,
) -> Result<Compiled, Miss> {
    #[cfg(feature = "component")]
    if is_component {
        // Wasmtime cannot memory-map components from an open file.
        let mut file = file;
        let mut code = Vec::new();
        let read = file.rewind().and_then(|()| file.take(len).read_to_end(&mut code));
        read.map_err(|_| Miss::Unreadable)?;
        return load_bytes(engine, &code, true);
    }
    // Wasmtime ignores what follows the code of a module, so it needs no length.
    let _ = (len, is_component);
    #[expect(unsafe_code, reason = "wasmtime cannot check native code")]
    // SAFETY: the keyed hash of the file was checked, so this node wrote it. Finished files are
    // never written again, only replaced or removed, and only this user can write to the directory.
    let loaded = unsafe { Module::deserialize_open_file(engine, file) };
    loaded.map(Compiled::Module).map_err(|error| not_loadable(&error))
}

fn not_loadable(error: &wasmtime::Error) -> Miss {
    tracing::warn!("wasmtime refuses compiled code: {error:#}");
    Miss::NotLoadable
}
