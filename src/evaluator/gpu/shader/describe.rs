//! Derives the [`Interface`] of a shader. It needs no device.

use std::collections::BTreeSet;

use naga::valid::{GlobalUse, ModuleInfo};
use naga::{ArraySize, Binding, BuiltIn, Expression, Handle, Module, Type, TypeInner};

use super::source::{Features, Source};
use super::stores::{binding, own_index};
use super::{Access, internal_error, operands, portable, resources};
use crate::compact::SortCompact;
use crate::error::Refusal;
use crate::evaluator::gpu::interface::{Axis, EntryPoint, Field, Interface, Scalar, Variable};
use crate::evaluator::gpu::limits::MAX_FIELDS;

/// Needs a stack of `limits::PARSER_STACK_BYTES`.
pub(in crate::evaluator::gpu) fn describe(text: &str) -> Result<Interface, Refusal> {
    let source = Source::read(text, Features::ALL)?;
    let Source { module, info, .. } = &source;
    let uses = || (0..module.entry_points.len()).map(|index| info.get_entry_point(index));
    let bound = module.global_variables.iter().filter(|(_, global)| global.binding.is_some());
    let mut variables = Vec::new();
    for ((handle, global), resource) in bound.zip(resources(&source)?) {
        let mut variable = Variable {
            name: resource.name.clone(),
            group: resource.group,
            binding: resource.binding,
            line: resource.line,
            is_writable: resource.access == Access::ReadWrite,
            is_measured: uses().any(|uses| uses[handle].contains(GlobalUse::QUERY)),
            bytes: module.types[global.ty].inner.size(module.to_ctx()) as usize,
            tail: None,
            is_array: matches!(module.types[global.ty].inner, TypeInner::Array { .. }),
            fields: Vec::new(),
        };
        add_fields(&mut variable, module, global.ty, resource.name, 0, Vec::new())?;
        variables.push(variable);
    }
    variables.sort_compact_by_key(|variable| (variable.group, variable.binding));
    let entries = module.entry_points.iter().map(|entry| entry_point(module, entry, info));
    Ok(Interface {
        variables,
        entries: entries.collect::<Result<_, _>>()?,
        is_portable: portable::check(module, info, &source.text).is_ok(),
    })
}

/// Adds the fields of a value of the type `ty`, which lies at `offset` within arrays with `axes`.
fn add_fields(
    variable: &mut Variable,
    module: &Module,
    ty: Handle<Type>,
    path: String,
    offset: usize,
    mut axes: Vec<Axis>,
) -> Result<(), Refusal> {
    let strided = |len: naga::VectorSize, stride| Axis { len: Some(len as usize), stride };
    let inner = &module.types[ty].inner;
    let scalar = match *inner {
        TypeInner::Scalar(scalar) | TypeInner::Atomic(scalar) => scalar,
        TypeInner::Vector { size, scalar } => {
            axes.push(strided(size, scalar.width.into()));
            scalar
        }
        TypeInner::Matrix { columns, rows, scalar } => {
            let width = usize::from(scalar.width);
            axes.push(strided(columns, (rows as usize).next_power_of_two() * width));
            axes.push(strided(rows, width));
            scalar
        }
        TypeInner::Array { base, size, stride } => {
            let len = if let ArraySize::Constant(len) = size {
                Some(len.get() as usize)
            } else {
                variable.tail = Some(offset);
                None
            };
            axes.push(Axis { len, stride: stride as usize });
            return add_fields(variable, module, base, path, offset, axes);
        }
        TypeInner::Struct { ref members, .. } => {
            return members.iter().try_for_each(|member| {
                let path = format!("{path}.{}", member.name.as_deref().unwrap_or_default());
                let offset = offset + member.offset as usize;
                add_fields(variable, module, member.ty, path, offset, axes.clone())
            });
        }
        _ => return Err(internal_error()),
    };
    let scalar = match scalar {
        naga::Scalar::U32 => Scalar::U32,
        naga::Scalar::I32 => Scalar::I32,
        naga::Scalar::F32 => Scalar::F32,
        naga::Scalar::F16 => Scalar::F16,
        _ => return Err(internal_error()),
    };
    if variable.fields.len() == MAX_FIELDS {
        let why = format!("its type in line {} has over {MAX_FIELDS} members", variable.line);
        return Err(Refusal::Binding { name: variable.name.clone(), why });
    }
    let is_atomic = matches!(inner, TypeInner::Atomic(_));
    variable.fields.push(Field { path, scalar, is_atomic, offset, axes });
    Ok(())
}

fn entry_point(
    module: &Module,
    entry: &naga::EntryPoint,
    info: &ModuleInfo,
) -> Result<EntryPoint, Refusal> {
    let function = &entry.function;
    let spanned = entry.workgroup_size.iter().rposition(|len| *len > 1).unwrap_or(0) + 1;
    let mut dimensions = 0;
    // The ids of the invocation and its workgroup, and the structures in which they arrive.
    let mut ids = BTreeSet::new();
    let mut structures = BTreeSet::new();
    // The expressions that are used in another way than by picking components.
    let mut whole = BTreeSet::new();
    let mut note_whole = |operand| {
        whole.insert(operand);
        operand
    };
    for (handle, expression) in function.expressions.iter() {
        if let Some(Binding::BuiltIn(builtin)) = binding(module, function, expression) {
            if matches!(builtin, BuiltIn::GlobalInvocationId | BuiltIn::WorkGroupId) {
                ids.insert(handle);
            }
            continue;
        }
        match *expression {
            Expression::FunctionArgument(_) => {
                structures.insert(handle);
            }
            Expression::As { expr, .. } if ids.contains(&expr) => {
                ids.insert(handle);
            }
            Expression::AccessIndex { base, index } if ids.contains(&base) => {
                dimensions = dimensions.max(index as usize + 1);
            }
            Expression::Swizzle { vector, size, pattern } if ids.contains(&vector) => {
                let read = pattern[..size as usize].iter().map(|axis| *axis as usize + 1);
                dimensions = read.fold(dimensions, usize::max);
            }
            _ => operands::map_in_expression(&mut expression.clone(), &mut note_whole)?,
        }
    }
    let mut supported = Ok(());
    operands::walk(&function.body, &mut |statement| {
        if supported.is_ok() {
            supported = operands::map_in_statement(&mut statement.clone(), &mut note_whole);
        }
    });
    supported?;
    Ok(EntryPoint {
        name: entry.name.clone(),
        workgroup_size: entry.workgroup_size,
        dimensions: dimensions.max(spanned),
        read_dimensions: dimensions,
        takes_ids: !ids.is_empty() || !structures.is_disjoint(&whole),
        own_index: own_index(module, info, entry),
        uses_whole_id: ids.union(&structures).any(|id| whole.contains(id)),
    })
}
