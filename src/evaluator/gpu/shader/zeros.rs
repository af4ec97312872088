//! Spells out zero values: `vec3f()` becomes `vec3f(0)`.
//!
//! Within a larger constant vector, naga 30 takes a zero vector for one number. Such a vector can
//! also come out of a zero matrix, array or structure, under any alias.

use std::collections::{BTreeMap, BTreeSet};

use naga::common::wgsl::TypeContext;
use naga::{ArraySize, Handle, Module, Scalar, ScalarKind, Type, TypeInner};

use crate::error::Refusal;
use crate::evaluator::gpu::limits::MAX_SHADER_BYTES;
use crate::evaluator::gpu::suspect::zero_values;

/// `text` must be valid, and have no comments.
pub(super) fn spell_out(text: &str) -> Result<String, Refusal> {
    let mut known = BTreeMap::new();
    let mut aliases = BTreeSet::new();
    let mut explicit = String::new();
    let mut copied = 0;
    for (ty, end) in zero_values(text) {
        let zeros = known.entry(ty).or_insert_with(|| arguments_for(text, ty, &mut aliases));
        explicit += &text[copied..end];
        explicit += zeros.as_deref().unwrap_or_default();
        copied = end;
        if known.len() > MAX_TYPES || explicit.len() > 2 * MAX_SHADER_BYTES {
            let why = "it has too many zero values such as `T()`; a `var` is zero without one";
            return Err(Refusal::Shader(why.to_owned()));
        }
    }
    explicit += &text[copied..];
    explicit.extend(aliases);
    // The shader may have redefined a name that the aliases use, such as `vec3`.
    if !known.is_empty() && naga::front::wgsl::parse_str(&explicit).is_err() {
        return Ok(text.to_owned());
    }
    Ok(explicit)
}

/// The parser says what type is meant. `None` for a built-in function, a very large type, or an
/// array whose length is no plain number, since a name may be that of a local constant.
fn arguments_for(text: &str, ty: &str, aliases: &mut BTreeSet<String>) -> Option<String> {
    if !ty
        .split(',')
        .skip(1)
        .all(|len| len.chars().all(|it| it.is_ascii_digit() || it.is_whitespace() || it == '>'))
    {
        return None;
    }
    let probe = format!("{text}\nvar<private> {PROBE} = {ty}();");
    let module = naga::front::wgsl::parse_str(&probe).ok()?;
    let mut variables = module.global_variables.iter();
    let (_, variable) = variables.find(|(_, it)| it.name.as_deref() == Some(PROBE))?;
    let bytes = module.types[variable.ty].inner.size(module.to_ctx());
    if bytes > MAX_TYPE_BYTES { None } else { arguments(&module, variable.ty, aliases) }
}

fn arguments(module: &Module, ty: Handle<Type>, aliases: &mut BTreeSet<String>) -> Option<String> {
    let list = match module.types[ty].inner {
        TypeInner::Scalar(scalar) | TypeInner::Vector { scalar, .. } => vec![zero(scalar)],
        TypeInner::Matrix { columns, rows, scalar } => {
            vec![zero(scalar); columns as usize * rows as usize]
        }
        TypeInner::Array { base, size: ArraySize::Constant(len), .. } => {
            vec![value(module, base, aliases)?; len.get() as usize]
        }
        TypeInner::Struct { ref members, .. } => {
            members.iter().map(|it| value(module, it.ty, aliases)).collect::<Option<_>>()?
        }
        _ => return None,
    };
    Some(list.join(","))
}

/// A local variable may hide the name of any type, so this declares an alias.
fn value(module: &Module, ty: Handle<Type>, aliases: &mut BTreeSet<String>) -> Option<String> {
    let name = module.to_ctx().type_to_string(ty);
    let alias = format!("{PROBE}_{:x}", crc32c::crc32c(name.as_bytes()));
    aliases.insert(format!("\nalias {alias} = {name};"));
    Some(format!("{alias}({})", arguments(module, ty, aliases)?))
}

fn zero(scalar: Scalar) -> String {
    match scalar.kind {
        ScalarKind::Bool => "false",
        ScalarKind::Float => "0.0",
        _ => "0",
    }
    .to_owned()
}

const PROBE: &str = "evalmesh_zero";
/// Each one costs another parse of the shader.
const MAX_TYPES: usize = 128;
/// Larger zero values are the initial values of variables, and no operands of constants.
const MAX_TYPE_BYTES: u32 = 1024;
