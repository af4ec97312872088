//! Validates a wasm program, and refuses one that would be too expensive to compile.
//!
//! A small crafted module can take minutes and gigabytes to compile. So besides running
//! `wasmparser`'s validator, this pass limits the size of each section and the *weight* of the
//! code, an estimate of its compile cost: roughly, basic blocks times the values live in them (see
//! the `function` module). The pass takes linear time.
//!
//! `compile` and `inspect` call it. A program is a core module, or a component of the wasm
//! component model, which can contain modules and other components.
//!
//! Invariant: an accepted module imports only what the host provides, and each module of a program
//! has at most one memory (the multi-memory proposal is disabled).

mod function;

use std::mem;

use wasmparser::{
    BinaryReaderError, CanonicalFunction, Encoding, FuncValidatorAllocations, ImportSectionReader,
    Parser, Payload, TypeRef, ValidPayload, Validator, WasmFeatures,
};

use self::function::validate_function;
#[cfg(feature = "component")]
use super::component;
use super::engine::features;
use super::limits::{
    MAX_CODE_BYTES, MAX_COMPONENT_ITEMS, MAX_COMPONENT_TYPES, MAX_CORE_MODULES, MAX_EXPORTS,
    MAX_FUNCTIONS, MAX_GLOBALS, MAX_IMPORTS, MAX_INNER_COMPONENTS, MAX_PROGRAM_WEIGHT,
    MAX_SEGMENTS, MAX_TABLES, MAX_TYPE_VALUES, MAX_TYPES, WasmLimits,
};
use super::nested;
use super::wasi;
use crate::error::Refusal;

/// Bytes of a page of linear memory.
pub(super) const PAGE_BYTES: u64 = 65_536;

/// What validation found out about a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProgramInfo {
    /// Whether it imports anything. Always true for a component.
    pub(super) has_imports: bool,
    /// Whether it imports the functions for nested requests, with which a running program asks the
    /// host for the result of another program.
    pub(super) nests_requests: bool,
    /// Whether it is a component.
    pub(super) is_component: bool,
}

impl ProgramInfo {
    /// Encodes the flags, which are stored with cached native code.
    pub(super) fn to_bits(self) -> u8 {
        u8::from(self.has_imports)
            | u8::from(self.nests_requests) << 1
            | u8::from(self.is_component) << 2
    }

    /// The inverse of [`Self::to_bits`]. `None` for unknown bits, and for a component if this build
    /// does not support components.
    pub(super) fn from_bits(bits: u8) -> Option<Self> {
        let bit = |index: u8| bits >> index & 1 != 0;
        let is_known = bits < 8 && (cfg!(feature = "component") || !bit(2));
        is_known.then(|| Self { has_imports: bit(0), nests_requests: bit(1), is_component: bit(2) })
    }
}

/// Validates a program. Returns an error if it is invalid, or beyond a limit for compilation.
pub(super) fn validate(bytes: &[u8], limits: &WasmLimits) -> Result<ProgramInfo, Refusal> {
    if !bytes.starts_with(b"\0asm") {
        return Err(Refusal::Malformed("it does not begin with the wasm magic number".to_owned()));
    }
    let mut program = ProgramValidator {
        limits,
        info: ProgramInfo { has_imports: false, nests_requests: false, is_component: false },
        validator: Validator::new_with_features(features() | component_features(bytes)),
        allocations: FuncValidatorAllocations::default(),
        weight: 0,
        enclosing: Vec::new(),
        totals: Totals::default(),
    };
    let mut parser = Parser::new(0);
    parser.set_features(features() | component_features(bytes));
    for payload in parser.parse_all(bytes) {
        program.validate_section(&payload.map_err(malformed)?)?;
    }
    Ok(program.info)
}

struct ProgramValidator<'a> {
    limits: &'a WasmLimits,
    info: ProgramInfo,
    validator: Validator,
    /// Memory that is reused for each function.
    allocations: FuncValidatorAllocations,
    /// The total weight of the functions so far.
    weight: u64,
    /// The modules and components that contain the current section, outermost first.
    enclosing: Vec<Encoding>,
    totals: Totals,
}

/// Counts over a whole program: a component can contain several modules.
#[derive(Default)]
struct Totals {
    modules: u64,
    /// Components inside the outermost one.
    components: u64,
    /// Component types. Core types are limited for each module.
    types: u64,
    functions: u64,
    tables: u64,
    /// The entries of all component-level sections.
    items: u64,
}

/// Whether the header has the version (13) and layer (1) of a component after the magic number.
pub(super) fn is_component(bytes: &[u8]) -> bool {
    bytes.get(4..8) == Some(&[0x0d, 0, 1, 0])
}

/// Whether this is a component of our world, which gets its standard input as an argument.
#[cfg(feature = "cli")]
pub(crate) fn exports_evaluate(bytes: &[u8]) -> bool {
    let mut depth = 0;
    let has_export = |payload| {
        match payload {
            Payload::Version { .. } => depth += 1,
            Payload::End(_) => depth -= 1,
            Payload::ComponentExportSection(exports) if depth == 1 => {
                return exports.into_iter().flatten().any(|export| export.name.name == "evaluate");
            }
            _ => {}
        }
        false
    };
    is_component(bytes) && Parser::new(0).parse_all(bytes).map_while(Result::ok).any(has_export)
}

/// The extra wasm features to enable if `bytes` is a component and this build supports components.
fn component_features(bytes: &[u8]) -> WasmFeatures {
    let enabled = cfg!(feature = "component") && is_component(bytes);
    if enabled { WasmFeatures::COMPONENT_MODEL } else { WasmFeatures::empty() }
}

impl ProgramValidator<'_> {
    fn validate_section(&mut self, payload: &Payload<'_>) -> Result<(), Refusal> {
        self.check_section(payload)?;
        if let ValidPayload::Func(function, body) =
            self.validator.payload(payload).map_err(malformed)?
        {
            let validator = function.into_validator(mem::take(&mut self.allocations));
            let (weight, allocations) = validate_function(validator, &body)?;
            self.allocations = allocations;
            self.weight += weight;
            check_limit(
                "blocks of all functions times their values",
                self.weight,
                MAX_PROGRAM_WEIGHT,
            )?;
        }
        Ok(())
    }

    /// Checks the size of a section and the imports, before the validator reads the section.
    fn check_section(&mut self, payload: &Payload<'_>) -> Result<(), Refusal> {
        match payload {
            Payload::Version { encoding, .. } => {
                self.enclosing.push(*encoding);
                self.count_module_or_component(*encoding)?;
            }
            Payload::End(_) => drop(self.enclosing.pop()),
            Payload::TypeSection(types) => {
                check_limit("number of types", types.count().into(), MAX_TYPES)?;
                for ty in types.clone().into_iter_err_on_gc_types() {
                    let ty = ty.map_err(malformed)?;
                    check_limit(
                        "parameters of a function type",
                        ty.params().len() as u64,
                        MAX_TYPE_VALUES,
                    )?;
                    check_limit(
                        "results of a function type",
                        ty.results().len() as u64,
                        MAX_TYPE_VALUES,
                    )?;
                }
            }
            Payload::ImportSection(imports) => self.check_module_imports(imports)?,
            Payload::FunctionSection(functions) => {
                self.totals.functions += u64::from(functions.count());
                check_limit("number of functions", self.totals.functions, MAX_FUNCTIONS)?;
            }
            Payload::TableSection(tables) => {
                self.totals.tables += u64::from(tables.count());
                check_limit("number of tables", self.totals.tables, MAX_TABLES.into())?;
                let sizes = tables.clone().into_iter().map(|table| Ok(table?.ty.initial));
                let elements = sizes.sum::<Result<u64, BinaryReaderError>>().map_err(malformed)?;
                check_limit("initial table elements", elements, self.limits.table_elements)?;
            }
            Payload::MemorySection(memories) => {
                for memory in memories.clone() {
                    if memory.map_err(malformed)?.shared {
                        let why = "it needs threads, which share its memory";
                        return Err(Refusal::Malformed(why.to_owned()));
                    }
                }
            }
            Payload::GlobalSection(globals) => {
                check_limit("number of globals", globals.count().into(), MAX_GLOBALS)?
            }
            Payload::ExportSection(exports) => {
                check_limit("number of exports", exports.count().into(), MAX_EXPORTS)?
            }
            Payload::ElementSection(elements) => {
                check_limit("number of element segments", elements.count().into(), MAX_SEGMENTS)?;
            }
            Payload::DataSection(data) => {
                check_limit("number of data segments", data.count().into(), MAX_SEGMENTS)?
            }
            Payload::CodeSectionStart { size, .. } => {
                check_limit("code size in bytes", (*size).into(), MAX_CODE_BYTES)?
            }
            _ => self.check_component_section(payload)?,
        }
        Ok(())
    }

    /// Checks that a module imports only WASI functions and those for nested requests.
    fn check_module_imports(&mut self, imports: &ImportSectionReader<'_>) -> Result<(), Refusal> {
        check_limit("number of imports", imports.count().into(), MAX_IMPORTS)?;
        if self.info.is_component {
            // A module in a component gets its imports from that component. What the component
            // imports from the host is checked by `check_component_import`.
            return Ok(());
        }
        self.info.has_imports = imports.count() > 0;
        for import in imports.clone().into_imports() {
            let import = import.map_err(malformed)?;
            let nests_requests = import.module == nested::MODULE && nested::provides(import.name);
            self.info.nests_requests |= nests_requests;
            let is_provided =
                nests_requests || import.module == wasi::MODULE && wasi::provides(import.name);
            if !is_provided || !matches!(import.ty, TypeRef::Func(_)) {
                let (module, name) = (import.module.to_owned(), import.name.to_owned());
                return Err(Refusal::Import { module, name });
            }
        }
        Ok(())
    }

    /// Counts the module or component that was just pushed on `enclosing`.
    fn count_module_or_component(&mut self, encoding: Encoding) -> Result<(), Refusal> {
        match (encoding, self.enclosing.len()) {
            (Encoding::Component, _) if cfg!(not(feature = "component")) => {
                let why = "it is a component, which needs a build with the feature `component`";
                return Err(Refusal::Malformed(why.to_owned()));
            }
            // The outermost component, which is the program itself.
            (Encoding::Component, 1) => {
                self.info = ProgramInfo { has_imports: true, is_component: true, ..self.info }
            }
            (Encoding::Component, _) => self.totals.components += 1,
            (Encoding::Module, _) => self.totals.modules += 1,
        }
        check_limit("modules of a component", self.totals.modules, MAX_CORE_MODULES)?;
        check_limit("components within a component", self.totals.components, MAX_INNER_COMPONENTS)
    }

    /// Checks the sizes of sections that only components have, and the imports of a component.
    fn check_component_section(&mut self, payload: &Payload<'_>) -> Result<(), Refusal> {
        let items = match payload {
            Payload::ComponentImportSection(imports) => {
                // Only the outermost component imports from the host.
                if self.enclosing.len() == 1 {
                    for import in imports.clone() {
                        self.check_component_import(&import.map_err(malformed)?)?;
                    }
                }
                imports.count()
            }
            Payload::ComponentTypeSection(types) => {
                self.totals.types += u64::from(types.count());
                check_limit("number of types", self.totals.types, MAX_COMPONENT_TYPES)?;
                types.count()
            }
            Payload::CoreTypeSection(types) => types.count(),
            Payload::InstanceSection(instances) => instances.count(),
            Payload::ComponentInstanceSection(instances) => instances.count(),
            Payload::ComponentAliasSection(aliases) => aliases.count(),
            Payload::ComponentCanonicalSection(functions) => {
                // Wasmtime keeps their handles in host memory, which no limit covers.
                let is_new = |it| matches!(it, Ok(CanonicalFunction::ResourceNew { .. }));
                if functions.clone().into_iter().any(is_new) {
                    let why = "a component may not create resources of its own types";
                    return Err(Refusal::Malformed(why.to_owned()));
                }
                functions.count()
            }
            Payload::ComponentExportSection(exports) => exports.count(),
            _ => 0,
        };
        self.totals.items += u64::from(items);
        check_limit("items of a component", self.totals.items, MAX_COMPONENT_ITEMS)
    }

    #[cfg(feature = "component")]
    fn check_component_import(
        &mut self,
        import: &wasmparser::ComponentImport<'_>,
    ) -> Result<(), Refusal> {
        use wasmparser::ComponentTypeRef::{Func, Instance, Type};

        let name = import.name.name;
        // Functions that the host lacks are linked to traps. Nothing can stand in for a module.
        if !matches!(import.ty, Func(_) | Instance(_) | Type(_)) {
            let (module, name) = name.split_once('/').unwrap_or(("", name));
            return Err(Refusal::Import { module: module.to_owned(), name: name.to_owned() });
        }
        // This is the interface through which components make nested requests.
        self.info.nests_requests |=
            !matches!(import.ty, Type(_)) && name == component::FABRIC_INTERFACE;
        Ok(())
    }

    #[cfg(not(feature = "component"))]
    #[expect(
        clippy::unused_self,
        clippy::unnecessary_wraps,
        reason = "one signature for both builds"
    )]
    fn check_component_import(
        &mut self,
        _: &wasmparser::ComponentImport<'_>,
    ) -> Result<(), Refusal> {
        Ok(())
    }
}

/// Returns an error if `found` is greater than `bound`. `rule` names the limit in the error.
fn check_limit(rule: &str, found: u64, bound: u64) -> Result<(), Refusal> {
    if found > bound {
        Err(Refusal::TooLarge { rule: rule.to_owned(), found, bound })
    } else {
        Ok(())
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature that `map_err` needs")]
fn malformed(error: BinaryReaderError) -> Refusal {
    Refusal::Malformed(error.to_string())
}
