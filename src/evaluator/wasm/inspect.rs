//! Describes a wasm file for `evalmesh inspect`, without compiling or running it: its kind,
//! imports, exports and resource needs, and whether a node (the service that runs programs) would
//! accept it.
//!
//! A malformed file is described as far as it can be parsed. Lists and texts are truncated, so that
//! a hostile file cannot produce a huge report.

use std::fmt;

use serde::Serialize;
use wasmparser::{
    BinaryReaderError, ComponentTypeRef, CompositeInnerType, Encoding, ExternalKind, FuncType,
    KnownCustom, Name, Parser, Payload, TypeRef, ValType,
};

use super::limits::{MAX_INSPECTED_ITEMS, MAX_INSPECTED_TEXT_BYTES, WasmLimits};
use super::validate;
use super::wasi;
use crate::error::Refusal;
use crate::id::Digest;

/// What is known about a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Inspection {
    /// The digest of the file.
    #[serde(serialize_with = "as_text")]
    pub digest: Digest,
    /// Its size.
    pub bytes: u64,
    /// Its kind.
    pub kind: GuestKind,
    /// What it imports, as `module::name` and type.
    pub imports: Vec<Item>,
    /// What it exports.
    pub exports: Vec<Item>,
    /// The module's name, and the tools that made it.
    pub metadata: Vec<Item>,
    /// What it needs to run.
    pub needs: Needs,
    /// Why validation rejects the file. `None` if a node would accept it.
    pub refused: Option<Refusal>,
}

/// The kind of a wasm program, which decides how it is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum GuestKind {
    /// A WASI preview 1 program with `_start`.
    Command,
    /// A filter in the Unix sense: a module without imports whose `run(ptr, len)` maps input bytes
    /// to output bytes. It also exports `memory`, and `alloc` to make room for the input.
    Filter,
    /// A module with exported functions whose parameters and results are all numbers.
    PlainExports,
    /// A module without a function that could be called.
    Library,
    /// A component.
    Component,
    /// Not WebAssembly.
    Unknown,
}

impl fmt::Display for GuestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Command => "WASI preview 1 command",
            Self::Filter => "alloc/run filter",
            Self::PlainExports => "module with plain exports",
            Self::Library => "module without an entry",
            Self::Component => "component",
            Self::Unknown => "not WebAssembly",
        })
    }
}

/// An import, an export or an entry of metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Item {
    /// The name.
    pub name: String,
    /// The type of an import or export, such as `func (i32) -> i32`, or the value of metadata.
    pub what: String,
}

/// What a program needs to run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Needs {
    /// Initial bytes of memory.
    pub memory: u64,
    /// Maximum bytes of memory, if declared. With several memories, that of the last one.
    pub memory_maximum: Option<u64>,
    /// Initial table elements.
    pub table_elements: u64,
    /// Functions, without imported ones.
    pub functions: u64,
    /// Bytes of code.
    pub code: u64,
    /// Bytes of data segments.
    pub data: u64,
}

/// Inspects a file, and validates it as a node with these limits would.
#[must_use]
pub fn inspect(bytes: &[u8], limits: &WasmLimits) -> Inspection {
    let mut inspector = Inspector::default();
    // A parse error is ignored here, because validation reports it below.
    let _ = inspector.read(bytes);
    let refused = validate::validate(bytes, limits).err();
    let kind = inspector.kind(bytes);
    let Inspector { imports, exports, metadata, needs, .. } = inspector;
    Inspection {
        digest: Digest::of(bytes),
        bytes: bytes.len() as u64,
        kind,
        imports,
        exports,
        metadata,
        needs,
        refused,
    }
}

/// Collects the parts of an [`Inspection`] in one pass over the sections.
#[derive(Default)]
struct Inspector {
    is_component: bool,
    /// How many modules and components contain the current section.
    depth: usize,
    /// The types of the current module. `None` for one that is not a function type.
    types: Vec<Option<FuncType>>,
    /// For each function its index in `types`, imported functions first.
    function_types: Vec<u32>,
    imports: Vec<Item>,
    exports: Vec<Item>,
    metadata: Vec<Item>,
    needs: Needs,
    /// How many exported functions have only numbers as parameters and results.
    numeric_exports: usize,
}

impl Inspector {
    fn read(&mut self, bytes: &[u8]) -> Result<(), BinaryReaderError> {
        for payload in Parser::new(0).parse_all(bytes) {
            let payload = payload?;
            match &payload {
                Payload::Version { encoding, .. } => {
                    self.is_component |= *encoding == Encoding::Component;
                    self.depth += 1;
                }
                Payload::End(_) => {
                    self.depth -= 1;
                    // The next section belongs to the component around it.
                    self.types.clear();
                    self.function_types.clear();
                }
                _ => {}
            }
            if !self.is_component {
                self.read_module_section(&payload)?;
            } else if self.depth == 1 {
                self.read_component_section(&payload)?;
            } else {
                // Imports and exports inside a component are internal, so they are not listed.
                self.add_needs(&payload)?;
            }
        }
        Ok(())
    }

    /// Reads a section of a standalone core module.
    fn read_module_section(&mut self, payload: &Payload<'_>) -> Result<(), BinaryReaderError> {
        match payload {
            Payload::TypeSection(types) => {
                for group in types.clone() {
                    for ty in group?.types() {
                        self.types.push(match &ty.composite_type.inner {
                            CompositeInnerType::Func(ty) => Some(ty.clone()),
                            _ => None,
                        });
                    }
                }
            }
            Payload::ImportSection(imports) => {
                for import in imports.clone().into_imports() {
                    let import = import?;
                    if let TypeRef::Func(ty) = import.ty {
                        self.function_types.push(ty);
                    }
                    let what = match import.ty {
                        TypeRef::Func(ty) => self.signature(ty),
                        other => format!("{other:?}"),
                    };
                    push_bounded(
                        &mut self.imports,
                        format!("{}::{}", import.module, import.name),
                        what,
                    );
                }
            }
            Payload::FunctionSection(functions) => {
                for ty in functions.clone() {
                    self.function_types.push(ty?);
                }
            }
            Payload::ExportSection(exports) => {
                for export in exports.clone() {
                    let export = export?;
                    let what = match export.kind {
                        ExternalKind::Func => self.read_exported_function(export.index),
                        other => format!("{other:?}").to_lowercase(),
                    };
                    push_bounded(&mut self.exports, export.name.to_owned(), what);
                }
            }
            Payload::CustomSection(section) => self.read_custom_section(section.as_known())?,
            _ => {}
        }
        self.add_needs(payload)
    }

    /// Reads a section of the outermost component.
    fn read_component_section(&mut self, payload: &Payload<'_>) -> Result<(), BinaryReaderError> {
        match payload {
            Payload::ComponentImportSection(imports) => {
                for import in imports.clone() {
                    let import = import?;
                    push_bounded(
                        &mut self.imports,
                        import.name.name.to_owned(),
                        import_kind(&import).to_owned(),
                    );
                }
            }
            Payload::ComponentExportSection(exports) => {
                for export in exports.clone() {
                    let export = export?;
                    push_bounded(
                        &mut self.exports,
                        export.name.name.to_owned(),
                        format!("{:?}", export.kind).to_lowercase(),
                    );
                }
            }
            Payload::CustomSection(section) => self.read_custom_section(section.as_known())?,
            _ => {}
        }
        Ok(())
    }

    /// Adds up needs. A component needs what its modules need together.
    fn add_needs(&mut self, payload: &Payload<'_>) -> Result<(), BinaryReaderError> {
        match payload {
            Payload::FunctionSection(functions) => {
                self.needs.functions += u64::from(functions.count())
            }
            Payload::TableSection(tables) => {
                for table in tables.clone() {
                    self.needs.table_elements =
                        self.needs.table_elements.saturating_add(table?.ty.initial);
                }
            }
            Payload::MemorySection(memories) => {
                for memory in memories.clone() {
                    let memory = memory?;
                    let initial = memory.initial.saturating_mul(validate::PAGE_BYTES);
                    self.needs.memory = self.needs.memory.saturating_add(initial);
                    self.needs.memory_maximum =
                        memory.maximum.map(|pages| pages.saturating_mul(validate::PAGE_BYTES));
                }
            }
            Payload::CodeSectionStart { size, .. } => self.needs.code += u64::from(*size),
            Payload::DataSection(data) => self.needs.data += data.range().end - data.range().start,
            _ => {}
        }
        Ok(())
    }

    /// Reads the module's name and the tools that made it.
    fn read_custom_section(&mut self, section: KnownCustom<'_>) -> Result<(), BinaryReaderError> {
        match section {
            KnownCustom::Name(names) => {
                for name in names {
                    if let Name::Module { name, .. } = name? {
                        push_bounded(&mut self.metadata, "name".to_owned(), name.to_owned());
                    }
                }
            }
            KnownCustom::Producers(fields) => {
                for field in fields {
                    let field = field?;
                    for value in field.values {
                        let value = value?;
                        push_bounded(
                            &mut self.metadata,
                            field.name.to_owned(),
                            format!("{} {}", value.name, value.version),
                        );
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the signature of an exported function, and updates `numeric_exports`.
    fn read_exported_function(&mut self, function_index: u32) -> String {
        let ty = self.function_types.get(function_index as usize).copied();
        let has_only_numbers = |ty: &FuncType| {
            ty.params().iter().chain(ty.results()).all(|value| {
                matches!(value, ValType::I32 | ValType::I64 | ValType::F32 | ValType::F64)
            })
        };
        let is_numeric =
            ty.and_then(|ty| self.types.get(ty as usize)?.as_ref()).is_some_and(has_only_numbers);
        self.numeric_exports += usize::from(is_numeric);
        ty.map_or_else(|| "func".to_owned(), |ty| self.signature(ty))
    }

    /// Formats the function type with this index. [`Self::kind`] matches on the text.
    fn signature(&self, ty: u32) -> String {
        let Some(Some(ty)) = self.types.get(ty as usize) else { return "func".to_owned() };
        let list = |values: &[ValType]| {
            values.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        match (ty.params(), ty.results()) {
            ([], []) => "func".to_owned(),
            (params, []) => format!("func ({})", list(params)),
            (params, results) => format!("func ({}) -> {}", list(params), list(results)),
        }
    }

    fn kind(&self, bytes: &[u8]) -> GuestKind {
        let has_export = |name: &str, what: &str| {
            self.exports.iter().any(|item| item.name == name && item.what == what)
        };
        if !bytes.starts_with(b"\0asm") {
            GuestKind::Unknown
        } else if self.is_component {
            GuestKind::Component
        } else if has_export(wasi::START, "func") {
            GuestKind::Command
        } else if self.numeric_exports == 0 {
            GuestKind::Library
        } else if self.imports.is_empty()
            && has_export("memory", "memory")
            && has_export("alloc", "func (i32) -> i32")
            && has_export("run", "func (i32 i32) -> i64")
        {
            GuestKind::Filter
        } else {
            GuestKind::PlainExports
        }
    }
}

/// What a component imports.
fn import_kind(import: &wasmparser::ComponentImport<'_>) -> &'static str {
    match import.ty {
        #[cfg(feature = "component")]
        ComponentTypeRef::Instance(_) if !super::component::provides(import.name.name) => {
            "interface (not provided: a call traps)"
        }
        ComponentTypeRef::Module(_) => "module",
        ComponentTypeRef::Func(_) => "func (not provided: a call traps)",
        ComponentTypeRef::Value(_) => "value",
        ComponentTypeRef::Type(_) => "type",
        ComponentTypeRef::Instance(_) => "interface",
        ComponentTypeRef::Component(_) => "component",
    }
}

/// Adds an item, unless the list is full. Long texts are truncated.
fn push_bounded(items: &mut Vec<Item>, mut name: String, mut what: String) {
    if items.len() < MAX_INSPECTED_ITEMS {
        for text in [&mut name, &mut what] {
            text.truncate(text.floor_char_boundary(MAX_INSPECTED_TEXT_BYTES));
        }
        items.push(Item { name, what });
    }
}

fn as_text<S: serde::Serializer>(digest: &Digest, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inspect_wat(text: &str) -> Inspection {
        inspect(&wat::parse_str(text).unwrap(), &WasmLimits::default())
    }

    #[test]
    fn each_kind_is_recognised() {
        let filter = r#"(memory (export "memory") 1)
            (func (export "alloc") (param i32) (result i32) (i32.const 0))
            (func (export "run") (param i32 i32) (result i64) (i64.const 0))"#;
        let kinds = [
            (format!("(module {filter})"), GuestKind::Filter),
            (format!("(module {filter} (func (export \"_start\")))"), GuestKind::Command),
            ("(module (func (export \"f\") (param i32)))".to_owned(), GuestKind::PlainExports),
            ("(module (func (export \"f\") (param externref)))".to_owned(), GuestKind::Library),
            ("(module)".to_owned(), GuestKind::Library),
            ("(component)".to_owned(), GuestKind::Component),
        ];
        for (text, kind) in kinds {
            assert_eq!(inspect_wat(&text).kind, kind, "{text}");
        }
        let text = inspect(b"#!/bin/sh", &WasmLimits::default());
        assert_eq!(text.kind, GuestKind::Unknown);
        assert!(matches!(text.refused, Some(Refusal::Malformed(_))));
    }

    #[test]
    fn an_inspection_lists_needs_and_the_reason_of_a_refusal() {
        let found = inspect_wat(
            "(module $m (import \"env\" \"socket\" (func (param i32))) (memory 2 9)
             (table 7 funcref)
                (data (i32.const 0) \"abc\")
                (func (export \"f\") (param i64 f32) (result i32) (i32.const 1)))",
        );
        let item = |name: &str, what: &str| Item { name: name.to_owned(), what: what.to_owned() };
        assert_eq!(found.imports, [item("env::socket", "func (i32)")]);
        assert_eq!(found.exports, [item("f", "func (i64 f32) -> i32")]);
        assert_eq!(found.metadata, [item("name", "m")]);
        let Needs { memory, memory_maximum, table_elements, functions, .. } = found.needs;
        assert_eq!(
            (memory, memory_maximum, table_elements, functions),
            (131_072, Some(9 << 16), 7, 1)
        );
        let refusal = Refusal::Import { module: "env".to_owned(), name: "socket".to_owned() };
        assert_eq!(found.refused, Some(refusal));
        assert_eq!(inspect_wat("(module (func (export \"f\")))").refused, None);
    }

    #[test]
    fn damaged_files_are_described_as_far_as_they_can_be_parsed() {
        let guest = include_bytes!("../../../examples/guests/wordfreq.wasm");
        let inspect_prefix = |len: usize| inspect(&guest[..len], &WasmLimits::default());
        for len in 0..600 {
            assert_eq!(inspect_prefix(len).bytes, len as u64, "{len} bytes");
        }
        // These are cut within the code or the data section.
        for len in (guest.len() / 2..guest.len()).step_by(97) {
            assert!(inspect_prefix(len).refused.is_some(), "{len} bytes are no module");
            assert_eq!(inspect_prefix(len).kind, GuestKind::Command);
        }
        assert_eq!(inspect(guest, &WasmLimits::default()).refused, None);
    }
}
