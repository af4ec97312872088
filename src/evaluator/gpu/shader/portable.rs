//! Static checks that a shader is *portable*: it gives bit-identical results on every GPU, so that
//! a cached result is valid on any machine. A portable shader
//! - uses only integers and booleans,
//! - uses no subgroups, whose size depends on the device,
//! - never uses the value returned by an atomic read-modify-write, and
//! - applies only one kind of operation to each atomic variable per entry point. Additions commute
//!   with each other, for example, but not with `atomicMax` or a load.
//!
//! The parent module calls `check` for shaders that must be portable. The checks work on the IR of
//! naga, wgpu's shader compiler. An *invocation* is one GPU thread that runs the shader.
//!
//! Other sources of differences are handled elsewhere. Data races depend on the inputs, so they are
//! detected at run time (`races`). Out-of-bounds indices, oversized shifts and endless loops get a
//! fixed meaning in `rewrite`. WGSL itself defines integer overflow and division by zero.

use std::collections::{BTreeMap, BTreeSet};

use naga::valid::{FunctionInfo, ModuleInfo};
use naga::{
    AtomicFunction, Barrier, Binding, BuiltIn, Expression, Function, GlobalVariable, Handle,
    Literal, MathFunction, Module, RelationalFunction, ScalarKind, Statement, TypeInner,
};

use super::operands;
use crate::evaluator::gpu::suspect::is_of_word;

/// Why a shader is not portable.
type Reason = String;

const USES_SUBGROUPS: &str = "it uses subgroups, whose size differs between devices";
const USES_ATOMIC_RESULT: &str =
    "it uses the result of an atomic operation, which depends on the order of invocations";

/// Returns an error unless the shader is portable. Its `text` has no comments.
pub(super) fn check(module: &Module, info: &ModuleInfo, text: &str) -> Result<(), Reason> {
    for (_, ty) in module.types.iter() {
        if is_float(&ty.inner) {
            return Err("it uses floating-point numbers".to_owned());
        }
        if let TypeInner::Struct { members, .. } = &ty.inner {
            members.iter().try_for_each(|member| check_builtin(member.binding.as_ref()))?;
        }
    }
    for (_, expression) in module.global_expressions.iter() {
        check_integer(expression)?;
    }
    // naga orders callees before their callers, so a callee's atomics are known when needed.
    let mut atomics_by_function = BTreeMap::new();
    for (handle, function) in module.functions.iter() {
        let atomics = check_function(function, module, &info[handle], &atomics_by_function)?;
        atomics_by_function.insert(handle.index(), atomics);
    }
    for (index, entry) in module.entry_points.iter().enumerate() {
        let atomics = check_function(
            &entry.function,
            module,
            info.get_entry_point(index),
            &atomics_by_function,
        )?;
        atomics.check_order_independent(&entry.name, module)?;
    }
    // No floats are left, so such a call was evaluated by the compiler.
    if let Some(name) = rounded_by_host(text) {
        return Err(format!(
            "it computes a constant with `{name}`, which machines round differently"
        ));
    }
    Ok(())
}

/// A function that naga evaluates with the host's C library. The module has only its result.
/// `pow`, `exp2` and `log2` are not listed: integer shaders use them for results that are exact.
fn rounded_by_host(text: &str) -> Option<&str> {
    const FUNCTIONS: [&str; 15] = [
        "acos", "acosh", "asin", "asinh", "atan", "atan2", "atanh", "cos", "cosh", "exp", "log",
        "sin", "sinh", "tan", "tanh",
    ];
    // The last two words before each parenthesis.
    let heads = text.split('(').map(|head| {
        let mut words = head.trim_end().rsplit(|it| !is_of_word(it));
        (words.next().unwrap_or_default(), words.find(|word| !word.is_empty()))
    });
    let calls: Vec<_> = heads.filter(|(name, _)| FUNCTIONS.contains(name)).collect();
    let is_declared = |name: &str| calls.contains(&(name, Some("fn")));
    FUNCTIONS.into_iter().find(|name| !is_declared(name) && calls.iter().any(|it| it.0 == *name))
}

/// The operations on each atomic variable, in one function and in those that it calls.
#[derive(Default, Clone)]
struct AtomicUses(BTreeMap<Handle<GlobalVariable>, BTreeSet<AtomicOp>>);

/// A kind of atomic operation. Operations of one kind commute, except for `Store`: conflicting
/// stores are caught at run time by `races`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AtomicOp {
    /// Addition or subtraction.
    Add,
    And,
    Or,
    Xor,
    Min,
    Max,
    Load,
    Store,
}

impl AtomicUses {
    fn add(&mut self, variable: Handle<GlobalVariable>, op: AtomicOp) {
        self.0.entry(variable).or_default().insert(op);
    }

    /// Returns an error if a variable has several kinds of operation, so that the result depends on
    /// the order of invocations. `entry` names the entry point in the message.
    fn check_order_independent(&self, entry: &str, module: &Module) -> Result<(), Reason> {
        for (variable, ops) in &self.0 {
            if ops.len() > 1 {
                let name = module.global_variables[*variable].name.as_deref().unwrap_or("?");
                return Err(format!(
                    "`{entry}` has different operations on the atomic `{name}`, \
                     so their order matters"
                ));
            }
        }
        Ok(())
    }
}

/// Checks a function, and returns its atomic operations including those of its callees.
/// `atomics_by_function` has the operations of the functions checked so far, by function index.
fn check_function(
    function: &Function,
    module: &Module,
    info: &FunctionInfo,
    atomics_by_function: &BTreeMap<usize, AtomicUses>,
) -> Result<AtomicUses, Reason> {
    function.arguments.iter().try_for_each(|argument| check_builtin(argument.binding.as_ref()))?;
    let mut atomics = AtomicUses::default();
    // The indices of the expressions that are operands of others, or of statements.
    let mut used_expressions = BTreeSet::new();
    for (_, expression) in function.expressions.iter() {
        check_integer(expression)?;
        // The operand visitor needs `&mut`, so it runs on a copy, with the identity mapping.
        let mut copy = expression.clone();
        let visited = operands::map_in_expression(&mut copy, &mut |operand| {
            used_expressions.insert(operand.index());
            operand
        });
        visited.map_err(|refusal| refusal.to_string())?;
        // naga represents `atomicLoad` as an ordinary load through a pointer to an atomic.
        if let Expression::Load { pointer } = expression
            && let TypeInner::Pointer { base, .. } = info[*pointer].ty.inner_with(&module.types)
            && has_atomic(module, *base)
        {
            atomics.add(atomic_variable(function, *pointer)?, AtomicOp::Load);
        }
    }
    let mut outcome = Ok(());
    operands::walk(&function.body, &mut |statement| {
        if outcome.is_ok() {
            outcome = check_statement(
                statement,
                function,
                module,
                info,
                &mut used_expressions,
                &mut atomics,
            );
        }
    });
    outcome?;
    // A later statement may use the result of an atomic operation, so this needs a second pass.
    let mut outcome = Ok(());
    operands::walk(&function.body, &mut |statement| match statement {
        Statement::Atomic { result: Some(result), .. }
            if used_expressions.contains(&result.index()) =>
        {
            outcome = Err(USES_ATOMIC_RESULT.to_owned());
        }
        Statement::Call { function, .. } => {
            for (variable, ops) in
                atomics_by_function.get(&function.index()).iter().flat_map(|callee| &callee.0)
            {
                for op in ops {
                    atomics.add(*variable, *op);
                }
            }
        }
        _ => {}
    });
    outcome.map(|()| atomics)
}

/// WGSL forbids copying an array or structure of atomics, but naga accepts it.
fn has_atomic(module: &Module, ty: Handle<naga::Type>) -> bool {
    let mut pending = BTreeSet::from([ty]);
    // Members come before the types that have them, so each type is visited once.
    while let Some(ty) = pending.pop_last() {
        match &module.types[ty].inner {
            TypeInner::Atomic(_) => return true,
            TypeInner::Array { base, .. } => pending.extend([base]),
            TypeInner::Struct { members, .. } => pending.extend(members.iter().map(|it| it.ty)),
            _ => {}
        }
    }
    false
}

/// Checks a statement. Adds its operands to `used_expressions`, and its atomic operation to
/// `atomics`.
fn check_statement(
    statement: &Statement,
    function: &Function,
    module: &Module,
    info: &FunctionInfo,
    used_expressions: &mut BTreeSet<usize>,
    atomics: &mut AtomicUses,
) -> Result<(), Reason> {
    match statement {
        Statement::Atomic { pointer, fun, value, .. } => {
            used_expressions.insert(value.index());
            let op = match fun {
                AtomicFunction::Add | AtomicFunction::Subtract => AtomicOp::Add,
                AtomicFunction::And => AtomicOp::And,
                AtomicFunction::InclusiveOr => AtomicOp::Or,
                AtomicFunction::ExclusiveOr => AtomicOp::Xor,
                AtomicFunction::Min => AtomicOp::Min,
                AtomicFunction::Max => AtomicOp::Max,
                AtomicFunction::Exchange { .. } => {
                    return Err(
                        "it exchanges atomic values, which depends on the order of invocations"
                            .to_owned(),
                    );
                }
            };
            atomics.add(atomic_variable(function, *pointer)?, op);
            // Returns early, since the visitor below would count the operation's own result as
            // used.
            return Ok(());
        }
        // `atomicStore` is an ordinary store through a pointer to an atomic.
        Statement::Store { pointer, .. } => {
            if let TypeInner::Pointer { base, .. } = info[*pointer].ty.inner_with(&module.types)
                && has_atomic(module, *base)
            {
                atomics.add(atomic_variable(function, *pointer)?, AtomicOp::Store);
            }
        }
        Statement::ControlBarrier(barrier) | Statement::MemoryBarrier(barrier)
            if barrier.contains(Barrier::SUB_GROUP) =>
        {
            return Err(USES_SUBGROUPS.to_owned());
        }
        Statement::SubgroupBallot { .. }
        | Statement::SubgroupGather { .. }
        | Statement::SubgroupCollectiveOperation { .. } => {
            return Err(USES_SUBGROUPS.to_owned());
        }
        _ => {}
    }
    let mut copy = statement.clone();
    let visited = operands::map_in_statement(&mut copy, &mut |operand| {
        used_expressions.insert(operand.index());
        operand
    });
    visited.map_err(|refusal| refusal.to_string())
}

/// The variable that a pointer to an atomic points into.
fn atomic_variable(
    function: &Function,
    mut pointer: Handle<Expression>,
) -> Result<Handle<GlobalVariable>, Reason> {
    loop {
        pointer = match &function.expressions[pointer] {
            Expression::GlobalVariable(variable) => return Ok(*variable),
            Expression::Access { base, .. } | Expression::AccessIndex { base, .. } => *base,
            _ => return Err("it passes an atomic variable to a function".to_owned()),
        };
    }
}

/// Rejects the built-in values that describe subgroups.
fn check_builtin(binding: Option<&Binding>) -> Result<(), Reason> {
    use BuiltIn as B;

    match binding {
        Some(Binding::BuiltIn(
            B::NumSubgroups | B::SubgroupId | B::SubgroupSize | B::SubgroupInvocationId,
        )) => Err(USES_SUBGROUPS.to_owned()),
        _ => Ok(()),
    }
}

/// Returns an error if an expression uses anything but integers and booleans.
fn check_integer(expression: &Expression) -> Result<(), Reason> {
    use MathFunction as M;

    let floats = || Err("it computes with floating-point numbers".to_owned());
    match expression {
        Expression::Literal(
            Literal::F16(_) | Literal::F32(_) | Literal::F64(_) | Literal::AbstractFloat(_),
        )
        | Expression::As { kind: ScalarKind::Float | ScalarKind::AbstractFloat, .. }
        | Expression::Relational {
            fun: RelationalFunction::IsNan | RelationalFunction::IsInf,
            ..
        } => floats(),
        Expression::SubgroupBallotResult | Expression::SubgroupOperationResult { .. } => {
            Err(USES_SUBGROUPS.to_owned())
        }
        Expression::Math { fun, .. } => match fun {
            M::Abs
            | M::Min
            | M::Max
            | M::Clamp
            | M::Dot
            | M::Dot4I8Packed
            | M::Dot4U8Packed
            | M::Sign
            | M::CountTrailingZeros
            | M::CountLeadingZeros
            | M::CountOneBits
            | M::ReverseBits
            | M::ExtractBits
            | M::InsertBits
            | M::FirstTrailingBit
            | M::FirstLeadingBit
            | M::Pack4xI8
            | M::Pack4xU8
            | M::Pack4xU8Clamp
            | M::Unpack4xI8
            | M::Unpack4xU8 => Ok(()),
            // SwiftShader turns its constant components into 127.
            M::Pack4xI8Clamp => Err("drivers differ in `pack4xI8Clamp`".to_owned()),
            other => Err(format!("it calls {other:?}, which is not limited to integers")),
        },
        _ => Ok(()),
    }
}

fn is_float(inner: &TypeInner) -> bool {
    match inner {
        TypeInner::Scalar(scalar)
        | TypeInner::Vector { scalar, .. }
        | TypeInner::Matrix { scalar, .. }
        | TypeInner::Atomic(scalar)
        | TypeInner::ValuePointer { scalar, .. } => {
            matches!(scalar.kind, ScalarKind::Float | ScalarKind::AbstractFloat)
        }
        _ => false,
    }
}
