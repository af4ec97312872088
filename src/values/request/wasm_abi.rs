//! The versions of the wasm ABI, and which one a new request gets.
//!
//! The version is part of a request's id, and nodes refuse versions that they do not know. So a
//! program that imports nothing that needs version 3 gets version 2: its stored answers stay
//! usable, and older peers can run it.
//!
//! Never change this choice. It is also made for nested requests, where programs can observe it. It
//! reads only imports and the ids of sections. It uses no parser of the feature `wasm`, since all
//! builds must agree.

/// All behaviour that wasm programs can observe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WasmAbi {
    /// All files have one time, and some invalid calls succeed.
    V2 = 2,
    /// Adds file times, mounts, and errors for those calls.
    V3 = 3,
}

impl WasmAbi {
    #[cfg(feature = "wasm")]
    pub(crate) fn from_number(number: u32) -> Option<Self> {
        [Self::V2, Self::V3].into_iter().find(|abi| *abi as u32 == number)
    }

    /// The version for a new request. A malformed program is refused in any version.
    pub(crate) fn for_program(code: &[u8]) -> Self {
        let needs_v3 = match code.split_first_chunk() {
            Some((MODULE_HEADER, body)) => sections(body, MODULE_IMPORTS)
                .next()
                .is_some_and(|imports| function_names(imports).any(function_needs_v3)),
            Some((COMPONENT_HEADER, body)) => {
                sections(body, COMPONENT_IMPORTS).any(interfaces_need_v3)
                    || sections(body, NESTED_COMPONENT).any(may_have_code)
                    || sections(body, CORE_MODULE).any(may_throw)
            }
            _ => false,
        };
        if needs_v3 { Self::V3 } else { Self::V2 }
    }
}

/// `path_open` and `fd_fdstat_get` do not count, or no stored answer of a program that reads a file
/// would be found. Version 3 only refuses more invalid arguments of the first, and reports the
/// rights for links in the second.
fn function_needs_v3(name: &[u8]) -> bool {
    match name {
        b"path_open" => false,
        b"fd_advise" | b"fd_allocate" | b"fd_datasync" | b"fd_sync" | b"fd_renumber"
        | b"fd_pread" | b"fd_pwrite" | b"program" | b"file" => true,
        _ => ["path_", "sock_", "fd_filestat_", "fd_fdstat_set_"]
            .iter()
            .any(|prefix| name.starts_with(prefix.as_bytes())),
    }
}

/// Searches a component's import section as text, in which the names are stored unchanged.
fn interfaces_need_v3(imports: &[u8]) -> bool {
    let text = String::from_utf8_lossy(imports);
    ["wasi:filesystem/", "wasi:http/", "wasi:sockets/ip-name-lookup", "evalmesh:guest/fabric"]
        .iter()
        .any(|it| text.contains(it))
}

/// Calls between components go through adapters, whose checks differ between the wasmtime of 0.1.0
/// and later ones. The inner components that wit-component makes for exports have no code.
fn may_have_code(component: &[u8]) -> bool {
    let body = component.strip_prefix(COMPONENT_HEADER).unwrap_or_default();
    let has_section = |id| sections(body, id).next().is_some();
    [CORE_MODULE, NESTED_COMPONENT, CANONICAL_FUNCTIONS].into_iter().any(has_section)
}

/// The wasmtime of 0.1.0 lets a component catch what its `realloc` throws in a call of the host.
/// Later ones trap.
fn may_throw(module: &[u8]) -> bool {
    sections(module.strip_prefix(MODULE_HEADER).unwrap_or_default(), MODULE_TAGS).next().is_some()
}

/// The contents of the outermost sections with this id.
fn sections(mut rest: &[u8], wanted: u8) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || Some((*rest.split_off_first()?, take_bytes(&mut rest)?)))
        .filter(move |(id, _)| *id == wanted)
        .map(|(_, content)| content)
}

/// The names in a module's import section. Valid programs import only functions.
fn function_names(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    let count = take_number(&mut rest).unwrap_or(0);
    (0..count).map_while(move |_| {
        let _module = take_bytes(&mut rest)?;
        let name = take_bytes(&mut rest)?;
        let _kind = rest.split_off_first()?;
        let _type = take_number(&mut rest)?;
        Some(name)
    })
}

/// Takes a length, and as many bytes.
fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_number(rest)?;
    rest.split_off(..len as usize)
}

/// Takes a number in LEB128.
fn take_number(rest: &mut &[u8]) -> Option<u32> {
    let mut number = 0;
    for shift in (0..u32::BITS).step_by(7) {
        let byte = *rest.split_off_first()?;
        number |= u32::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

const MODULE_HEADER: &[u8; 8] = b"\0asm\x01\0\0\0";
const COMPONENT_HEADER: &[u8; 8] = b"\0asm\x0d\0\x01\0";
// The ids of sections.
const MODULE_IMPORTS: u8 = 2;
const MODULE_TAGS: u8 = 13;
const CORE_MODULE: u8 = 1;
const NESTED_COMPONENT: u8 = 4;
const CANONICAL_FUNCTIONS: u8 = 8;
const COMPONENT_IMPORTS: u8 = 10;

#[cfg(test)]
mod tests {
    use super::WasmAbi::{self, V2, V3};

    fn module(import: &str) -> Vec<u8> {
        // Enough for lengths and counts of several bytes.
        let others = r#"(import "wasi_snapshot_preview1" "fd_write" (func))"#.repeat(200);
        let text = format!(r#"(module {others} (import "m" "{import}" (func)) (data "sock_"))"#);
        wat::parse_str(text).unwrap()
    }

    #[test]
    fn the_imports_of_a_module_decide() {
        for name in ["path_open", "fd_fdstat_get", "fd_seek", "random_get", "program_self"] {
            assert_eq!(WasmAbi::for_program(&module(name)), V2, "{name}");
        }
        for name in ["fd_filestat_get", "path_rename", "sock_send", "fd_renumber", "program"] {
            assert_eq!(WasmAbi::for_program(&module(name)), V3, "{name}");
        }
    }

    #[test]
    fn the_outer_imports_of_a_component_decide() {
        for (name, abi) in [
            ("wasi:cli/stdout@0.2.0", V2),
            ("wasi:filesystem/types@0.2.6", V3),
            ("wasi:sockets/tcp@0.2.0", V2),
            ("wasi:sockets/ip-name-lookup@0.2.0", V3),
            ("evalmesh:guest/fabric@1.0.0", V3),
        ] {
            let text = format!(
                r#"(component (import "a" (instance)) (core module (data "wasi:filesystem/"))
                    (import "{name}" (instance)))"#
            );
            assert_eq!(WasmAbi::for_program(&wat::parse_str(text).unwrap()), abi, "{name}");
        }
    }

    #[test]
    fn code_in_an_inner_component_needs_the_later_version() {
        for (inner, abi) in [
            (r#"(import "f" (func)) (export "g" (func 0))"#, V2),
            ("(core module)", V3),
            ("(component)", V3),
            (r#"(import "f" (func)) (core func (canon lower (func 0)))"#, V3),
        ] {
            let code = wat::parse_str(format!("(component (component {inner}))")).unwrap();
            assert_eq!(WasmAbi::for_program(&code), abi, "{inner}");
        }
    }

    #[test]
    fn exceptions_need_the_later_version_only_in_a_component() {
        for (text, abi) in [("(module (tag))", V2), ("(component (core module (tag)))", V3)] {
            assert_eq!(WasmAbi::for_program(&wat::parse_str(text).unwrap()), abi, "{text}");
        }
    }

    #[test]
    fn a_program_that_ends_within_its_imports_has_the_oldest_version() {
        let code = module("path_rename");
        for len in 0..100 {
            assert_eq!(WasmAbi::for_program(&code[..len]), V2);
        }
    }
}
