//! Traversal helpers for naga's shader IR, used by the passes that check and rewrite shaders.
//!
//! `map_in_expression` and `map_in_statement` double as an allowlist: for any kind of expression or
//! statement that is not listed, such as texture operations, they return a `Refusal` to run the
//! shader. So a new version of naga cannot add one that the passes overlook.

use naga::{AtomicFunction, Expression, GatherMode, Handle, Statement};

use crate::error::Refusal;

/// An operand is another expression.
type Operand = Handle<Expression>;

/// Calls `map` for every operand of an expression and replaces it with the result.
pub(super) fn map_in_expression(
    expression: &mut Expression,
    map: &mut impl FnMut(Operand) -> Operand,
) -> Result<(), Refusal> {
    use Expression as E;

    let mut replace = |operand: &mut Operand| *operand = map(*operand);
    match expression {
        E::Literal(_)
        | E::Constant(_)
        | E::ZeroValue(_)
        | E::FunctionArgument(_)
        | E::GlobalVariable(_)
        | E::LocalVariable(_)
        | E::CallResult(_)
        | E::AtomicResult { .. }
        | E::WorkGroupUniformLoadResult { .. }
        | E::SubgroupBallotResult
        | E::SubgroupOperationResult { .. } => {}
        E::Compose { components, .. } => components.iter_mut().for_each(replace),
        E::Access { base, index } => {
            replace(base);
            replace(index);
        }
        E::AccessIndex { base: operand, .. }
        | E::Splat { value: operand, .. }
        | E::Swizzle { vector: operand, .. }
        | E::Load { pointer: operand }
        | E::Unary { expr: operand, .. }
        | E::Relational { argument: operand, .. }
        | E::As { expr: operand, .. }
        | E::ArrayLength(operand) => replace(operand),
        E::Binary { left, right, .. } => {
            replace(left);
            replace(right);
        }
        E::Select { condition, accept, reject } => {
            replace(condition);
            replace(accept);
            replace(reject);
        }
        E::Math { arg, arg1, arg2, arg3, .. } => {
            replace(arg);
            [arg1, arg2, arg3].into_iter().flatten().for_each(replace);
        }
        _ => {
            return Err(Refusal::Shader(format!(
                "this kind of expression is not supported: {}",
                variant_name(expression)
            )));
        }
    }
    Ok(())
}

/// Replaces every expression handle in a statement, including result handles, by `map(handle)`.
/// The ranges of `Emit` and nested blocks are left to the caller.
pub(super) fn map_in_statement(
    statement: &mut Statement,
    map: &mut impl FnMut(Operand) -> Operand,
) -> Result<(), Refusal> {
    use Statement as S;

    let mut replace = |operand: &mut Operand| *operand = map(*operand);
    match statement {
        S::Emit(_)
        | S::Block(_)
        | S::Break
        | S::Continue
        | S::ControlBarrier(_)
        | S::MemoryBarrier(_) => {}
        S::If { condition: operand, .. } | S::Switch { selector: operand, .. } => replace(operand),
        S::Loop { break_if: optional, .. } | S::Return { value: optional } => {
            optional.iter_mut().for_each(replace)
        }
        S::Store { pointer, value } => {
            replace(pointer);
            replace(value);
        }
        S::Atomic { pointer, fun, value, result } => {
            replace(pointer);
            replace(value);
            if let AtomicFunction::Exchange { compare: Some(compare) } = fun {
                replace(compare);
            }
            result.iter_mut().for_each(replace);
        }
        S::WorkGroupUniformLoad { pointer, result } => {
            replace(pointer);
            replace(result);
        }
        S::Call { arguments, result, .. } => arguments.iter_mut().chain(result).for_each(replace),
        S::SubgroupBallot { result, predicate } => {
            replace(result);
            predicate.iter_mut().for_each(replace);
        }
        S::SubgroupGather { mode, argument, result } => {
            use GatherMode as G;
            match mode {
                G::BroadcastFirst | G::QuadSwap(_) => {}
                G::Broadcast(operand)
                | G::Shuffle(operand)
                | G::ShuffleDown(operand)
                | G::ShuffleUp(operand)
                | G::ShuffleXor(operand)
                | G::QuadBroadcast(operand) => {
                    replace(operand);
                }
            }
            replace(argument);
            replace(result);
        }
        S::SubgroupCollectiveOperation { argument, result, .. } => {
            replace(argument);
            replace(result);
        }
        _ => {
            return Err(Refusal::Shader(format!(
                "this kind of statement is not supported: {}",
                variant_name(statement)
            )));
        }
    }
    Ok(())
}

/// Calls `visit` for every statement of a block and its nested blocks, outer ones first.
pub(super) fn walk(block: &naga::Block, visit: &mut impl FnMut(&Statement)) {
    for statement in block {
        visit(statement);
        match statement {
            Statement::Block(block) => walk(block, visit),
            Statement::If { accept, reject, .. } => {
                walk(accept, visit);
                walk(reject, visit);
            }
            Statement::Switch { cases, .. } => {
                for case in cases {
                    walk(&case.body, visit);
                }
            }
            Statement::Loop { body, continuing, .. } => {
                walk(body, visit);
                walk(continuing, visit);
            }
            _ => {}
        }
    }
}

/// The name of an enum variant, taken from its `Debug` output.
fn variant_name(value: &impl std::fmt::Debug) -> String {
    let text = format!("{value:?}");
    text.split([' ', '(', '{']).next().unwrap_or_default().to_owned()
}
