//! Finds out whether each invocation writes only the element that its id names.
//!
//! Only then does a dispatch follow from the shape of an output. The index of each store must be a
//! sum such as `id.y * width + id.x`. Whatever is not understood counts as another index.

use naga::valid::{GlobalUse, ModuleInfo};
use naga::{
    BinaryOperator, Binding, BuiltIn, EntryPoint, Expression, Function, Handle, Module, Statement,
    TypeInner,
};

use super::operands;
use crate::evaluator::gpu::interface::OwnIndex;

/// What is known of a number.
#[derive(Clone, Copy)]
enum Term {
    /// It is the same in all invocations, and a product of so many factors.
    Common(u8),
    Index(OwnIndex),
    Unknown,
}

/// The components of a vector. Those of anything else are all equal.
type Terms = [Term; 4];

/// The form that the indices of all stores into buffers have, if there is one.
pub(super) fn own_index(
    module: &Module,
    info: &ModuleInfo,
    entry: &EntryPoint,
) -> Option<OwnIndex> {
    let expressions = &entry.function.expressions;
    // Operands come before their users.
    let mut terms = Vec::new();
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
                    outermost = Some(terms[index.index()][0]);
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
    if let [only] = indices[..] { only } else { None }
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
    let of = |operand: Handle<Expression>| known[operand.index()];
    if let Some(Binding::BuiltIn(builtin)) = binding(module, &entry.function, expression) {
        let is_id = *builtin == BuiltIn::GlobalInvocationId
            || (*builtin == BuiltIn::WorkGroupId && entry.workgroup_size == [1; 3]);
        let plain = |axis| Term::Index(OwnIndex([0, 1, 2].map(|it| (it == axis).then_some(0))));
        return if is_id { std::array::from_fn(plain) } else { [Term::Unknown; 4] };
    }
    let term = match *expression {
        Expression::Literal(_) | Expression::Constant(_) | Expression::ArrayLength(_) => {
            Term::Common(1)
        }
        Expression::GlobalVariable(it) if module.global_variables[it].binding.is_some() => {
            Term::Common(1)
        }
        // A cast to `bool` or `f16` gives several ids the same value.
        Expression::Load { pointer: operand }
        | Expression::As { expr: operand, convert: None | Some(4), .. } => {
            return of(operand);
        }
        Expression::AccessIndex { base, index } => of(base)[index.min(3) as usize],
        Expression::Swizzle { vector, pattern, .. } => {
            return pattern.map(|it| of(vector)[it as usize]);
        }
        Expression::Compose { ty, ref components } => match module.types[ty].inner {
            TypeInner::Vector { size, .. } if size as usize == components.len() => {
                return std::array::from_fn(|at| {
                    components.get(at).map_or(Term::Unknown, |it| of(*it)[0])
                });
            }
            _ => Term::Unknown,
        },
        Expression::Binary { op, left, right } => {
            return std::array::from_fn(|at| combine(op, of(left)[at], of(right)[at]));
        }
        _ => Term::Unknown,
    };
    [term; 4]
}

fn combine(op: BinaryOperator, left: Term, right: Term) -> Term {
    use BinaryOperator::{Add, Multiply};
    use Term::*;
    match (op, left, right) {
        (Multiply, Common(left), Common(right)) => Common(left.saturating_add(right)),
        (_, Common(_), Common(_)) => Common(1),
        (Multiply, Index(OwnIndex(axes)), Common(more))
        | (Multiply, Common(more), Index(OwnIndex(axes))) => {
            Index(OwnIndex(axes.map(|factors| Some(factors?.saturating_add(more)))))
        }
        (Add, Index(OwnIndex(left)), Index(OwnIndex(right)))
            if (0..3).all(|axis| left[axis].is_none() || right[axis].is_none()) =>
        {
            Index(OwnIndex(std::array::from_fn(|axis| left[axis].or(right[axis]))))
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
