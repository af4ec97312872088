//! A compiled and linked wasm program, and the lookup of its entry points. The wasm evaluator calls
//! `Program::entry` with the entry name in a request to learn how to call the program.
//!
//! The exports of a core module decide how it can be called:
//!
//! - As a WASI *command*, if it exports `_start`.
//! - As a *bytes function*, if it has no imports and exports `memory`, `alloc`, and one of the
//!   [`BytesFunction`]s, which take the address and length of their input. The host gets that
//!   address from `alloc(len)`.
//! - As a *numeric function*: any export whose parameters and results are all numbers.
//!
//! A component (of the wasm component model) has a single entry point: `run` of a WASI preview 2
//! command, or else `evaluate`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use wasmtime::{FuncType, InstancePre, Module, ModuleExport, ValType};

#[cfg(feature = "component")]
use super::component;
use super::limits::MAX_EXPORTS_IN_ERROR;
use super::store_data::StoreData;
use super::validate::ProgramInfo;
use super::wasi;
use crate::error::Refusal;

/// A program that is ready to be instantiated.
pub(super) struct Program {
    /// The program, linked with the host functions.
    pub(super) linked: Linked,
    /// What validation found out, for example whether the program has imports.
    pub(super) info: ProgramInfo,
    /// Caches [`Self::entry`] for the empty name, which nearly all requests have.
    default_entry: OnceLock<Result<Arc<Entry>, Refusal>>,
    /// The same for other names.
    resolved_entries: RwLock<BTreeMap<String, Arc<Entry>>>,
}

/// A linked module or component.
pub(super) enum Linked {
    /// A core module.
    Module(InstancePre<StoreData>),
    /// A component.
    #[cfg(feature = "component")]
    Component(component::LinkedComponent),
}

/// An entry point.
pub(super) enum Entry {
    /// The entry point of a component.
    #[cfg(feature = "component")]
    Component,
    /// `_start` of a WASI preview 1 command.
    Command(ModuleExport),
    /// A bytes function.
    Bytes(BytesCall),
    /// A numeric function.
    Numeric(NumericCall),
}

/// The exports that are needed to call a numeric function.
pub(super) struct NumericCall {
    pub(super) function: ModuleExport,
    pub(super) ty: FuncType,
    /// [`INITIALIZE`], if the module exports it and it is not the function itself.
    pub(super) initialize: Option<ModuleExport>,
}

/// The optional initializer of a WASI reactor module. It is called before a numeric function.
const INITIALIZE: &str = "_initialize";

/// The exports that are needed to call a bytes function.
pub(super) struct BytesCall {
    pub(super) kind: BytesFunction,
    pub(super) memory: ModuleExport,
    pub(super) alloc: ModuleExport,
    pub(super) function: ModuleExport,
}

/// The kinds of bytes functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BytesFunction {
    /// `run(ptr, len) -> i64` returns the address and length of its output, packed in one number.
    Run,
    /// `filter(ptr, len) -> i32` returns 1 to accept its input, or 0 to reject it.
    Filter,
    /// `observe(ptr, len)` returns nothing.
    Observe,
}

impl BytesFunction {
    /// The name of the export and its result type.
    pub(super) fn export(self) -> (&'static str, Option<ValType>) {
        match self {
            Self::Run => ("run", Some(ValType::I64)),
            Self::Filter => ("filter", Some(ValType::I32)),
            Self::Observe => ("observe", None),
        }
    }

    /// The function that a reserved entry name selects. `None` for any other name.
    fn from_entry_name(entry: &str) -> Option<Self> {
        match entry {
            SHAPE_ENTRY => Some(Self::Run),
            FILTER_ENTRY => Some(Self::Filter),
            OBSERVE_ENTRY => Some(Self::Observe),
            _ => None,
        }
    }
}

// Reserved entry names that select a bytes function; the plain export name would call it as a
// numeric function. They are used by `evaluator::slots`, the registry of replaceable programs.

/// Selects the export `run`, which transforms ("shapes") its input.
pub(in crate::evaluator) const SHAPE_ENTRY: &str = "slot:shape";
/// Selects the export `filter`.
pub(in crate::evaluator) const FILTER_ENTRY: &str = "slot:filter";
/// Selects the export `observe`.
pub(in crate::evaluator) const OBSERVE_ENTRY: &str = "slot:observe";

impl Program {
    pub(super) fn new(linked: Linked, info: ProgramInfo) -> Self {
        Self { linked, info, default_entry: OnceLock::new(), resolved_entries: RwLock::default() }
    }

    /// The size of its native code.
    pub(super) fn compiled_bytes(&self) -> u64 {
        match &self.linked {
            Linked::Module(pre) => {
                let image = pre.module().image_range();
                (image.end as usize).saturating_sub(image.start as usize) as u64
            }
            #[cfg(feature = "component")]
            Linked::Component(component) => component.compiled_bytes(),
        }
    }

    /// The entry point of this name. An empty name means the default one: that of a
    /// component, else `_start`, else `run`. The error says why the program cannot be called so.
    pub(super) fn entry(&self, name: &str) -> Result<Arc<Entry>, Refusal> {
        if name.is_empty() {
            return self
                .default_entry
                .get_or_init(|| self.resolve_entry(name).map(Arc::new))
                .clone();
        }
        if let Some(entry) =
            self.resolved_entries.read().unwrap_or_else(PoisonError::into_inner).get(name)
        {
            return Ok(Arc::clone(entry));
        }
        let entry = Arc::new(self.resolve_entry(name)?);
        self.resolved_entries
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(name.to_owned(), Arc::clone(&entry));
        Ok(entry)
    }

    fn resolve_entry(&self, name: &str) -> Result<Entry, Refusal> {
        let refuse = |why: String| Refusal::Entry { entry: name.to_owned(), why };
        let module = match &self.linked {
            Linked::Module(pre) => pre.module(),
            #[cfg(feature = "component")]
            Linked::Component(linked) => {
                // Slots call every command by `_start`.
                let own = if linked.is_command { wasi::START } else { component::EVALUATE };
                return if name.is_empty() || name == own {
                    Ok(Entry::Component)
                } else {
                    Err(refuse(format!("the entry of this component is `{own}`")))
                };
            }
        };
        if let Some(kind) = BytesFunction::from_entry_name(name) {
            return self.find_bytes_call(module, kind).map(Entry::Bytes).map_err(refuse);
        }
        let is_command = module.get_export(wasi::START).is_some();
        if name.is_empty()
            && !is_command
            && let Ok(call) = self.find_bytes_call(module, BytesFunction::Run)
        {
            return Ok(Entry::Bytes(call));
        }
        let name = if name.is_empty() { wasi::START } else { name };
        let ty = module.get_export(name).and_then(|export| export.func().cloned());
        let Some((ty, function)) = ty.zip(module.get_export_index(name)) else {
            return Err(refuse(list_exports(module)));
        };
        if name == wasi::START {
            let has_no_values = ty.params().len() == 0 && ty.results().len() == 0;
            return if has_no_values {
                Ok(Entry::Command(function))
            } else {
                Err(refuse(format!("it is {ty}, not (func)")))
            };
        }
        if !ty.params().chain(ty.results()).all(|value| is_number(&value)) {
            return Err(refuse(format!("it is {ty}, not a function of numbers")));
        }
        let initialize = module.get_export_index(INITIALIZE).filter(|_| name != INITIALIZE);
        Ok(Entry::Numeric(NumericCall { function, ty, initialize }))
    }

    /// Checks that a module can be called as this kind of bytes function. The error says why not.
    fn find_bytes_call(&self, module: &Module, kind: BytesFunction) -> Result<BytesCall, String> {
        let has_function = |name: &str, i32_params: usize, result: Option<&ValType>| {
            let ty = module.get_export(name).and_then(|export| export.func().cloned());
            ty.is_some_and(|ty| {
                ty.params().len() == i32_params
                    && ty.params().all(|ty| ty.is_i32())
                    && ty.results().len() == usize::from(result.is_some())
                    && ty.results().zip(result).all(|(ty, expected)| ValType::eq(&ty, expected))
            })
        };
        let (name, result) = kind.export();
        if self.info.has_imports {
            return Err("a module with such a function may have no imports".to_owned());
        }
        if module.get_export("memory").is_none_or(|export| export.memory().is_none()) {
            return Err("it exports no memory as `memory`".to_owned());
        }
        if !has_function("alloc", 1, Some(&ValType::I32)) {
            return Err("it exports no `alloc: func (i32) -> i32`".to_owned());
        }
        if !has_function(name, 2, result.as_ref()) {
            let result = result.map_or_else(String::new, |ty| format!(" -> {ty}"));
            return Err(format!("it exports no `{name}: func (i32 i32){result}`"));
        }
        let export = |name: &str| {
            module.get_export_index(name).ok_or_else(|| format!("it exports no `{name}`"))
        };
        Ok(BytesCall {
            kind,
            memory: export("memory")?,
            alloc: export("alloc")?,
            function: export(name)?,
        })
    }
}

/// Lists the functions that a module exports, for an error.
fn list_exports(module: &Module) -> String {
    let functions = module.exports().filter(|export| export.ty().func().is_some());
    let mut names: Vec<_> =
        functions.map(|export| format!("`{}`", truncate_name(export.name()))).collect();
    let more = names.len().saturating_sub(MAX_EXPORTS_IN_ERROR);
    names.truncate(MAX_EXPORTS_IN_ERROR);
    match (names.is_empty(), more) {
        (true, _) => "the module exports no function".to_owned(),
        (false, 0) => format!("the module exports {}", names.join(", ")),
        (false, more) => format!("the module exports {} and {more} more", names.join(", ")),
    }
}

fn is_number(ty: &ValType) -> bool {
    matches!(ty, ValType::I32 | ValType::I64 | ValType::F32 | ValType::F64)
}

/// Shortens a name for an error message.
fn truncate_name(name: &str) -> &str {
    &name[..name.floor_char_boundary(64)]
}
