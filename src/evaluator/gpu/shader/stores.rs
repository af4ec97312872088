//! Finds out whether each invocation writes only the element that its id names.
//!
//! Only then does a dispatch follow from the shape of an output. The index of each store must be a
//! sum such as `id.y * width + id.x`. Whatever is not understood counts as another index.

use std::array::from_fn;

use naga::valid::{GlobalUse, ModuleInfo};
use naga::{
    BinaryOperator, Binding, BuiltIn, EntryPoint, Expression, Function, Handle, Literal, Module,
    ResourceBinding, Scalar, Statement, Type, TypeInner,
};

use super::operands;
use crate::evaluator::gpu::interface::{Factor, OwnIndex};

/// What is known of a number.
#[derive(Clone)]
enum Term {
    /// The structure or array of this type, at this byte of a buffer.
    Part(ResourceBinding, Handle<Type>, u32),
    /// A product that is the same in all invocations.
    Common(Vec<Factor>),
    Index(OwnIndex),
    Unknown,
}

/// The components of a vector. Those of anything else are all equal.
type Terms = [Term; 4];

const UNKNOWN: Terms = [const { Term::Unknown }; 4];
const MAX_FACTORS: usize = 8;

/// The form that the indices of all stores into buffers have, if there is one.
pub(super) fn own_index(
    module: &Module,
    info: &ModuleInfo,
    entry: &EntryPoint,
) -> Option<OwnIndex> {
    let expressions = &entry.function.expressions;
    // Operands come before their users.
    let mut terms: Vec<Terms> = Vec::new();
    for (_, expression) in expressions.iter() {
        terms.push(evaluate(module, entry, expression, &terms));
    }
    let is_buffer = |variable: Handle<naga::GlobalVariable>| {
        module.global_variables[variable].binding.is_some()
    };
    let mut indices = Vec::new();
    operands::walk(&entry.function.body, &mut |statement| match *statement {
        Statement::Store { mut pointer, .. } | Statement::Atomic { mut pointer, .. } => {
            let mut outermost = None;
            while let Expression::Access { base, .. } | Expression::AccessIndex { base, .. } =
                expressions[pointer]
            {
                if let Expression::Access { index, .. } = expressions[pointer] {
                    outermost = Some(terms[index.index()][0].clone());
                } else if !is_last_member(module, &entry.function, pointer) {
                    outermost = None;
                }
                pointer = base;
            }
            if matches!(expressions[pointer], Expression::GlobalVariable(it) if is_buffer(it)) {
                indices.push(match outermost {
                    Some(Term::Index(index)) => Some(index),
                    _ => None,
                });
            }
        }
        Statement::Call { function, .. } => {
            let writes = |it: Handle<naga::GlobalVariable>| {
                info[function][it].intersects(GlobalUse::WRITE | GlobalUse::ATOMIC)
            };
            if module.global_variables.iter().any(|(it, _)| is_buffer(it) && writes(it)) {
                indices.push(None);
            }
        }
        _ => {}
    });
    indices.dedup();
    if let [only] = &indices[..] { only.clone() } else { None }
}

/// Whether this is the last member of a variable. No other one can hold its elements.
fn is_last_member(module: &Module, function: &Function, pointer: Handle<Expression>) -> bool {
    let Expression::AccessIndex { base, index } = function.expressions[pointer] else {
        return false;
    };
    let Expression::GlobalVariable(variable) = function.expressions[base] else { return false };
    let ty = &module.types[module.global_variables[variable].ty].inner;
    matches!(ty, TypeInner::Struct { members, .. } if members.len() == index as usize + 1)
}

fn evaluate(
    module: &Module,
    entry: &EntryPoint,
    expression: &Expression,
    known: &[Terms],
) -> Terms {
    let of = |operand: Handle<Expression>| &known[operand.index()];
    if let Some(Binding::BuiltIn(builtin)) = binding(module, &entry.function, expression) {
        let is_id = *builtin == BuiltIn::GlobalInvocationId
            || (*builtin == BuiltIn::WorkGroupId && entry.workgroup_size == [1; 3]);
        let plain = |axis| Term::Index(OwnIndex([0, 1, 2].map(|it| (it == axis).then(Vec::new))));
        return if is_id { from_fn(plain) } else { UNKNOWN };
    }
    let all = |term: &Term| from_fn(|_| term.clone());
    match *expression {
        Expression::Literal(_) => all(&constant(expression)),
        Expression::Constant(it) => {
            all(&constant(&module.global_expressions[module.constants[it].init]))
        }
        Expression::GlobalVariable(it) => {
            let variable = &module.global_variables[it];
            variable.binding.map_or(UNKNOWN, |buffer| in_buffer(module, buffer, variable.ty, 0))
        }
        // A cast to `bool` or `f16` gives several ids the same value.
        Expression::Load { pointer: operand }
        | Expression::As { expr: operand, convert: Some(4), .. } => of(operand).clone(),
        Expression::AccessIndex { base, index } => match of(base)[index.min(3) as usize] {
            Term::Part(buffer, ty, offset) => match module.types[ty].inner {
                TypeInner::Struct { ref members, .. } => {
                    let member = &members[index as usize];
                    in_buffer(module, buffer, member.ty, offset.saturating_add(member.offset))
                }
                TypeInner::Array { base, stride, .. } => in_buffer(
                    module,
                    buffer,
                    base,
                    offset.saturating_add(stride.saturating_mul(index)),
                ),
                _ => UNKNOWN,
            },
            ref component => all(component),
        },
        Expression::Swizzle { vector, pattern, .. } => {
            pattern.map(|it| of(vector)[it as usize].clone())
        }
        Expression::Compose { ty, ref components } => match module.types[ty].inner {
            TypeInner::Vector { size, .. } if size as usize == components.len() => {
                from_fn(|at| components.get(at).map_or(Term::Unknown, |it| of(*it)[0].clone()))
            }
            _ => UNKNOWN,
        },
        Expression::Binary { op, left, right } => {
            from_fn(|at| combine(op, &of(left)[at], &of(right)[at]))
        }
        _ => UNKNOWN,
    }
}

fn constant(expression: &Expression) -> Term {
    let value = match *expression {
        Expression::Literal(Literal::U32(value)) => value,
        Expression::Literal(Literal::I32(value)) => value.cast_unsigned(),
        _ => return Term::Unknown,
    };
    Term::Common(vec![Factor::Constant(value)])
}

fn in_buffer(module: &Module, buffer: ResourceBinding, ty: Handle<Type>, offset: u32) -> Terms {
    let ResourceBinding { group, binding } = buffer;
    let (scalar, steps) = match module.types[ty].inner {
        TypeInner::Scalar(scalar) if scalar.width == 4 => (scalar, [0; 4]),
        TypeInner::Vector { scalar, .. } if scalar.width == 4 => (scalar, [0, 4, 8, 12]),
        _ => return from_fn(|_| Term::Part(buffer, ty, offset)),
    };
    let is_float = scalar == Scalar::F32;
    steps.map(|step| {
        Term::Common(vec![Factor::Input {
            group,
            binding,
            offset: offset.saturating_add(step),
            is_float,
        }])
    })
}

fn combine(op: BinaryOperator, left: &Term, right: &Term) -> Term {
    use BinaryOperator::{Add, Multiply};
    use Term::*;
    // Repeated squares would double the list each time.
    let has_room = |one: &Vec<_>, other: &Vec<_>| one.len() + other.len() <= MAX_FACTORS;
    match (op, left, right) {
        (Multiply, Common(left), Common(right)) if has_room(left, right) => {
            Common([&left[..], right].concat())
        }
        (Multiply, Index(OwnIndex(axes)), Common(more))
        | (Multiply, Common(more), Index(OwnIndex(axes)))
            if axes.iter().flatten().all(|factors| has_room(factors, more)) =>
        {
            Index(OwnIndex(from_fn(|axis| Some([axes[axis].as_deref()?, more].concat()))))
        }
        (Add, Index(OwnIndex(left)), Index(OwnIndex(right)))
            if (0..3).all(|axis| left[axis].is_none() || right[axis].is_none()) =>
        {
            Index(OwnIndex(from_fn(|axis| left[axis].as_ref().or(right[axis].as_ref()).cloned())))
        }
        _ => Unknown,
    }
}

/// The binding of an argument, or of a member of one.
pub(super) fn binding<'a>(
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
