//! Derives the [`Interface`] of a shader. It needs no device.

use std::collections::BTreeSet;

use naga::valid::{FunctionInfo, GlobalUse};
use naga::{
    AddressSpace, ArraySize, BinaryOperator, Binding, BuiltIn, Expression, Function, Handle,
    Module, Statement, Type, TypeInner,
};

use super::source::{Features, Source};
use super::{Access, internal_error, operands, portable, resources};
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
    variables.sort_by_key(|variable| (variable.group, variable.binding));
    let entries = module.entry_points.iter().zip(uses());
    let entries = entries.map(|(entry, uses)| entry_point(module, entry, uses));
    Ok(Interface {
        variables,
        entries: entries.collect::<Result<_, _>>()?,
        is_portable: portable::check(module, info).is_ok(),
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
    uses: &FunctionInfo,
) -> Result<EntryPoint, Refusal> {
    let function = &entry.function;
    let mut dimensions = entry.workgroup_size.iter().rposition(|len| *len > 1).unwrap_or(0) + 1;
    let mut builtins = Vec::new();
    let shares_memory = module.global_variables.iter().any(|(handle, global)| {
        global.space == AddressSpace::WorkGroup && !uses[handle].is_empty()
    });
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
            builtins.push(*builtin);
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
    let has_workgroup_id = builtins.contains(&BuiltIn::WorkGroupId);
    Ok(EntryPoint {
        name: entry.name.clone(),
        workgroup_size: entry.workgroup_size,
        dimensions,
        is_transposed: is_transposed(module, function, &ids),
        uses_whole_id: ids.union(&structures).any(|id| whole.contains(id)),
        uses_workgroup: shares_memory || has_workgroup_id,
        uses_only_workgroup_id: has_workgroup_id
            && !builtins.contains(&BuiltIn::GlobalInvocationId),
    })
}

/// Whether a function stores into a buffer at a sum that has the y or z of an id as a plain term.
fn is_transposed(module: &Module, function: &Function, ids: &BTreeSet<Handle<Expression>>) -> bool {
    let expressions = &function.expressions;
    // The axes that are terms of each expression, as bits. Operands come before their users.
    let mut terms: Vec<u8> = Vec::new();
    for (_, expression) in expressions.iter() {
        terms.push(match *expression {
            Expression::AccessIndex { base, index } if ids.contains(&base) => 1 << index,
            Expression::AccessIndex { base, index } => match &expressions[base] {
                Expression::Swizzle { vector, pattern, .. } if ids.contains(vector) => {
                    1 << pattern[index as usize] as u8
                }
                Expression::Compose { components, .. } => {
                    components.get(index as usize).map_or(0, |it| terms[it.index()])
                }
                _ => 0,
            },
            Expression::As { expr, .. } => terms[expr.index()],
            Expression::Binary { op: BinaryOperator::Add, left, right } => {
                terms[left.index()] | terms[right.index()]
            }
            _ => 0,
        });
    }
    let mut found = false;
    operands::walk(&function.body, &mut |statement| {
        let Statement::Store { mut pointer, .. } = *statement else { return };
        let mut axes = 0;
        while let Expression::Access { base, .. } | Expression::AccessIndex { base, .. } =
            expressions[pointer]
        {
            if let Expression::Access { index, .. } = expressions[pointer] {
                axes |= terms[index.index()];
            }
            pointer = base;
        }
        if let Expression::GlobalVariable(global) = expressions[pointer] {
            let is_buffer = module.global_variables[global].binding.is_some();
            found |= is_buffer && axes != 0 && axes & 1 == 0;
        }
    });
    found
}

/// The binding of an argument, or of a member of one.
fn binding<'a>(
    module: &'a Module,
    function: &'a Function,
    expression: &Expression,
) -> Option<&'a Binding> {
    let argument = |expression: &Expression| match *expression {
        Expression::FunctionArgument(index) => function.arguments.get(index as usize),
        _ => None,
    };
    let Expression::AccessIndex { base, index } = *expression else {
        return argument(expression)?.binding.as_ref();
    };
    match &module.types[argument(&function.expressions[base])?.ty].inner {
        TypeInner::Struct { members, .. } => members.get(index as usize)?.binding.as_ref(),
        _ => None,
    }
}
