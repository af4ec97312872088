//! Finds valid WGSL that naga 30 compiles to something else without an error, or crashes at.

use naga::valid::{FunctionInfo, ModuleInfo};
use naga::{AddressSpace, Expression, Function, Module, Span, Statement, TypeInner, VectorSize};

use super::operands;
use crate::evaluator::gpu::suspect::is_of_word;

/// What is wrong, and where.
pub(super) struct Fault {
    pub(super) why: &'static str,
    pub(super) span: Span,
}

pub(super) fn find(module: &Module, info: &ModuleInfo, text: &str) -> Option<Fault> {
    in_bitcasts(module, info, text)
        .or_else(|| in_layouts(module, text))
        .or_else(|| in_calls(module, info))
}

/// naga's SPIR-V writer panics at a pointer to a member or an element as an argument.
fn in_calls(module: &Module, info: &ModuleInfo) -> Option<Fault> {
    let mut found = None;
    for (function, types) in functions(module, info) {
        operands::walk(&function.body, &mut |statement| {
            let Statement::Call { arguments, .. } = statement else { return };
            for &argument in arguments {
                let is_part = matches!(
                    function.expressions[argument],
                    Expression::Access { .. } | Expression::AccessIndex { .. }
                );
                if is_part && types[argument].ty.inner_with(&module.types).pointer_space().is_some()
                {
                    found = Some(function.expressions.get_span(argument));
                }
            }
        });
    }
    Some(Fault { why: "pass a pointer to the whole variable, not to a part of it,", span: found? })
}

fn functions<'a>(
    module: &'a Module,
    info: &'a ModuleInfo,
) -> impl Iterator<Item = (&'a Function, &'a FunctionInfo)> {
    let helpers = module.functions.iter().map(|(handle, it)| (it, &info[handle]));
    let entries = module.entry_points.iter().enumerate();
    helpers.chain(entries.map(|(index, it)| (&it.function, info.get_entry_point(index))))
}

/// naga keeps the width of the operand, whatever type is asked for.
fn in_bitcasts(module: &Module, info: &ModuleInfo, text: &str) -> Option<Fault> {
    // The module may have lost the type, but the text has enabled it.
    let has_word = |word| text.split(|it| !is_of_word(it)).any(|it| it == word);
    if !has_word("enable") || !has_word("f16") {
        return None;
    }
    for (function, types) in functions(module, info) {
        for (handle, expression) in function.expressions.iter() {
            let Expression::As { expr, convert: None, .. } = *expression else { continue };
            let span = function.expressions.get_span(handle);
            let written = span.to_range().and_then(|range| text[range.start..].split('(').next());
            let is_from_32 = types[expr].ty.inner_with(&module.types).scalar_width() == Some(4);
            if !is_from_32 || !written.is_some_and(names_32_bits) {
                let why = "with `f16`, `bitcast` must name 32-bit types: \
                           use `pack2x16float` or `unpack2x16float`";
                return Some(Fault { why, span });
            }
        }
    }
    None
}

/// Whether a text such as `bitcast<vec2<u32>>` has a built-in type of 32-bit numbers.
fn names_32_bits(cast: &str) -> bool {
    let last = cast.split(['<', '>']).map(str::trim).rfind(|word| !word.is_empty());
    matches!(
        last.unwrap_or_default().as_bytes(),
        [b'u' | b'i' | b'f', b'3', b'2'] | [b'v', b'e', b'c', b'2'..=b'4', b'u' | b'i' | b'f']
    )
}

/// What a type has, also in its members and elements.
#[derive(Clone, Copy, Default)]
struct Contents {
    /// The largest `@align`, or zero. naga forgets it when a structure is used in another.
    align: u32,
    is_misaligned: bool,
    /// Whether it lacks padding at its end, which moves whatever follows it.
    is_short: bool,
    /// Within how many structures it has a matrix of two rows.
    matrix_depth: Option<u32>,
}

fn in_layouts(module: &Module, text: &str) -> Option<Fault> {
    // Members and elements come before the types that have them.
    let mut known: Vec<Contents> = Vec::new();
    for (handle, ty) in module.types.iter() {
        let mut own = Contents::default();
        match ty.inner {
            TypeInner::Matrix { rows: VectorSize::Bi, .. } => own.matrix_depth = Some(0),
            TypeInner::Array { base, .. } => {
                own = known[base.index()];
                own.is_misaligned |= own.is_short;
            }
            TypeInner::Struct { ref members, span: size } => {
                let written = module.types.get_span(handle).to_range().map_or("", |it| &text[it]);
                own.align = largest_align(written, size);
                for member in members {
                    let inner = known[member.ty.index()];
                    let is_off = |bytes: u32| !bytes.is_multiple_of(inner.align.max(1));
                    own.is_misaligned |=
                        inner.is_misaligned || is_off(member.offset) || inner.is_short;
                    own.is_short |= is_off(size);
                    own.align = own.align.max(inner.align);
                    own.matrix_depth = own.matrix_depth.max(inner.matrix_depth.map(|it| it + 1));
                }
            }
            _ => {}
        }
        known.push(own);
    }
    let mut buffers = module.global_variables.iter().filter(|(_, it)| it.binding.is_some());
    buffers.find_map(|(handle, variable)| {
        let contents = known[variable.ty.index()];
        let why = if contents.is_misaligned {
            "repeat an inner structure's `@align` on the member that holds it, for the variable"
        } else if variable.space == AddressSpace::Uniform && contents.matrix_depth > Some(1) {
            "a matrix of two rows in a nested structure needs `var<storage>`, not the uniform"
        } else {
            return None;
        };
        Some(Fault { why, span: module.global_variables.get_span(handle) })
    })
}

/// Of a structure's text. What is no plain number counts as the most that its size allows.
fn largest_align(structure: &str, size: u32) -> u32 {
    let most = 1 << size.trailing_zeros().min(31);
    let value = |rest: &str| {
        rest.split(['(', ')']).nth(1)?.trim().trim_end_matches(['u', 'i']).parse().ok()
    };
    structure
        .split('@')
        .skip(1)
        .filter_map(|attribute| attribute.trim_start().strip_prefix("align"))
        .map(|rest| value(rest).unwrap_or(most).min(most))
        .max()
        .unwrap_or(0)
}
