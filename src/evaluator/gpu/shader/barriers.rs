//! Uniformity analysis: checks that all invocations (GPU threads) of a workgroup (the threads that
//! share memory) reach every barrier together. WGSL requires this, but the shader compiler naga
//! does not check it. A violation hangs some devices, and makes others read half-written memory.
//!
//! A value is *uniform* if it is equal in all invocations of a workgroup: constants, uniform and
//! read-only buffers, the workgroup id, `workgroupUniformLoad`, and whatever is computed from them.
//! Control flow *diverges* where it depends on a non-uniform value, so that only some invocations
//! may reach a statement. A barrier in divergent control flow is an error.
//!
//! The analysis follows the WGSL standard but is coarser: a local variable is uniform only if every
//! store to it is. Invariant: what is not known to be uniform counts as non-uniform.

use std::collections::{BTreeMap, BTreeSet};

use naga::{
    AddressSpace, Binding, Block, BuiltIn, Expression, Function, Handle, Module, Statement,
    StorageAccess, TypeInner,
};

use super::truncate_for_error;
use crate::error::Refusal;

/// Refuses a shader with a barrier that not all invocations of a workgroup may reach together.
pub(super) fn check(module: &Module) -> Result<(), Refusal> {
    let mut analyzer = Analyzer { module, summaries: BTreeMap::new() };
    for entry in &module.entry_points {
        let arguments: Vec<_> = entry
            .function
            .arguments
            .iter()
            .map(|argument| is_uniform_builtin(argument.binding.as_ref()))
            .collect();
        // All invocations start together, so there is no divergence yet.
        let summary = analyzer.analyse(&entry.function, &arguments, None);
        if let Some(divergence) = summary.divergent_barrier {
            let name = truncate_for_error(&entry.name);
            return Err(Refusal::Shader(format!(
                "`{name}` has a barrier that not all invocations of a workgroup reach together: \
                 it is {divergence}"
            )));
        }
    }
    Ok(())
}

/// Whether this is a built-in value that is uniform.
fn is_uniform_builtin(binding: Option<&Binding>) -> bool {
    matches!(
        binding,
        Some(Binding::BuiltIn(
            BuiltIn::WorkGroupId | BuiltIn::WorkGroupSize | BuiltIn::NumWorkGroups
        ))
    )
}

/// The cause of divergence, worded to complete the error message in [`check`]. An
/// `Option<Divergence>` is `None` where control flow is uniform.
type Divergence = &'static str;

const IN_BRANCH: Divergence = "in a branch that only some of them take";
const AFTER_RETURN: Divergence = "after a `return` that only some of them take";
const IN_LOOP: Divergence = "in a loop that some of them leave earlier";
const DIFFERENT_ELEMENTS: Divergence = "a `workgroupUniformLoad` of different elements";

/// The result of analysing a function in one [`CallContext`].
#[derive(Clone, Copy)]
struct Summary {
    /// Whether the returned value is uniform.
    returns_uniform: bool,
    /// Set if the function or one of its callees has a barrier in divergent control flow.
    divergent_barrier: Option<Divergence>,
}

/// Analyses functions, and memoizes the results.
struct Analyzer<'a> {
    module: &'a Module,
    summaries: BTreeMap<CallContext, Summary>,
}

/// Everything about a call that its [`Summary`] depends on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CallContext {
    function: Handle<Function>,
    /// Whether each argument is uniform.
    uniform_arguments: Vec<bool>,
    /// Whether all invocations make the call.
    called_by_all: bool,
}

impl Analyzer<'_> {
    /// Analyses a call, or returns the memoized result. `arguments` says which arguments are
    /// uniform.
    fn analyse_call(
        &mut self,
        handle: Handle<Function>,
        mut arguments: Vec<bool>,
        called_by_all: bool,
    ) -> Summary {
        // Stores through pointers are not followed, so what they point to is not uniform.
        for (argument, uniform) in
            self.module.functions[handle].arguments.iter().zip(&mut arguments)
        {
            *uniform &= !matches!(
                self.module.types[argument.ty].inner,
                TypeInner::Pointer { .. } | TypeInner::ValuePointer { .. }
            );
        }
        let key = CallContext { function: handle, uniform_arguments: arguments, called_by_all };
        if let Some(summary) = self.summaries.get(&key) {
            return *summary;
        }
        let module = self.module;
        let summary = self.analyse(
            &module.functions[handle],
            &key.uniform_arguments,
            (!called_by_all).then_some(IN_BRANCH),
        );
        self.summaries.insert(key, summary);
        summary
    }

    /// Analyses a function body, given which `arguments` are uniform and the `divergence` at its
    /// start.
    fn analyse(
        &mut self,
        function: &Function,
        arguments: &[bool],
        divergence: Option<Divergence>,
    ) -> Summary {
        // In a loop, a variable may be read before the statement that stores into it. So the body
        // is walked until the non-uniform sets reach a fixed point.
        let (mut non_uniform_locals, mut non_uniform_results) = (BTreeSet::new(), BTreeSet::new());
        loop {
            let uniformity = uniform_expressions(
                self.module,
                function,
                arguments,
                &non_uniform_locals,
                &non_uniform_results,
            );
            let found_before = non_uniform_locals.len() + non_uniform_results.len();
            let summary = Summary { returns_uniform: true, divergent_barrier: None };
            let mut walk = Walk {
                analyzer: self,
                function,
                uniformity,
                non_uniform_locals,
                non_uniform_results,
                summary,
            };
            walk.check_block(&function.body, divergence);
            (non_uniform_locals, non_uniform_results) =
                (walk.non_uniform_locals, walk.non_uniform_results);
            if non_uniform_locals.len() + non_uniform_results.len() == found_before {
                return walk.summary;
            }
        }
    }
}

/// Whether each expression is uniform, by expression index. For a pointer this describes the value
/// behind it.
fn uniform_expressions(
    module: &Module,
    function: &Function,
    arguments: &[bool],
    non_uniform_locals: &BTreeSet<usize>,
    non_uniform_results: &BTreeSet<usize>,
) -> Vec<bool> {
    // Only an entry point gets real built-ins. Any other function gets what its caller has put into
    // the structure, whatever attributes the members have.
    let is_entry_point =
        module.entry_points.iter().any(|entry| std::ptr::eq(&raw const entry.function, function));
    let mut uniformity: Vec<bool> = Vec::with_capacity(function.expressions.len());
    for (handle, expression) in function.expressions.iter() {
        // Expressions refer to earlier ones only.
        let is_uniform = |operand: &Handle<Expression>| {
            uniformity.get(operand.index()).copied().unwrap_or(false)
        };
        let uniform = match expression {
            Expression::Literal(_)
            | Expression::Constant(_)
            | Expression::ZeroValue(_)
            | Expression::ArrayLength(_)
            | Expression::WorkGroupUniformLoadResult { .. } => true,
            Expression::FunctionArgument(index) => {
                arguments.get(*index as usize).copied().unwrap_or(false)
            }
            Expression::LocalVariable(variable) => !non_uniform_locals.contains(&variable.index()),
            Expression::GlobalVariable(variable) => {
                match module.global_variables[*variable].space {
                    AddressSpace::Uniform => true,
                    AddressSpace::Storage { access } => access == StorageAccess::LOAD,
                    _ => false,
                }
            }
            Expression::CallResult(_) => !non_uniform_results.contains(&handle.index()),
            Expression::Compose { components, .. } => components.iter().all(is_uniform),
            Expression::Access { base, index } => is_uniform(base) && is_uniform(index),
            Expression::AccessIndex { base, index } => {
                is_uniform(base)
                    || (is_entry_point && is_uniform_member(module, function, *base, *index))
            }
            Expression::Splat { value: operand, .. }
            | Expression::Swizzle { vector: operand, .. }
            | Expression::Load { pointer: operand }
            | Expression::Unary { expr: operand, .. }
            | Expression::Relational { argument: operand, .. }
            | Expression::As { expr: operand, .. } => is_uniform(operand),
            Expression::Binary { left, right, .. } => is_uniform(left) && is_uniform(right),
            Expression::Select { condition, accept, reject } => {
                [condition, accept, reject].into_iter().all(is_uniform)
            }
            Expression::Math { arg, arg1, arg2, arg3, .. } => {
                is_uniform(arg) && [arg1, arg2, arg3].into_iter().flatten().all(is_uniform)
            }
            // Results of atomic operations and of subgroups, and kinds that are not known here.
            _ => false,
        };
        uniformity.push(uniform);
    }
    uniformity
}

/// Whether a member of an entry point's argument structure is uniform.
fn is_uniform_member(
    module: &Module,
    function: &Function,
    base: Handle<Expression>,
    member: u32,
) -> bool {
    let Expression::FunctionArgument(index) = function.expressions[base] else { return false };
    let Some(argument) = function.arguments.get(index as usize) else { return false };
    let TypeInner::Struct { members, .. } = &module.types[argument.ty].inner else { return false };
    members.get(member as usize).is_some_and(|member| is_uniform_builtin(member.binding.as_ref()))
}

/// One pass over the statements of a function.
struct Walk<'a, 'b> {
    analyzer: &'b mut Analyzer<'a>,
    function: &'b Function,
    /// Whether each expression is uniform.
    uniformity: Vec<bool>,
    /// The indices of the local variables found to be non-uniform so far.
    non_uniform_locals: BTreeSet<usize>,
    /// The indices of the `CallResult` expressions found to be non-uniform so far.
    non_uniform_results: BTreeSet<usize>,
    summary: Summary,
}

/// The kinds of jump out of a block that only some invocations may take.
#[derive(Default, Clone, Copy)]
struct DivergentExits {
    returns: bool,
    breaks: bool,
    continues: bool,
}

impl DivergentExits {
    fn or(self, other: Self) -> Self {
        Self {
            returns: self.returns || other.returns,
            breaks: self.breaks || other.breaks,
            continues: self.continues || other.continues,
        }
    }

    /// The divergence that these exits cause in the statements after them.
    fn divergence(self) -> Option<Divergence> {
        match self {
            Self { returns: true, .. } => Some(AFTER_RETURN),
            Self { breaks: false, continues: false, .. } => None,
            _ => Some(IN_LOOP),
        }
    }
}

impl Walk<'_, '_> {
    /// Checks a block that is entered with the divergence `on_entry`.
    fn check_block(&mut self, block: &Block, on_entry: Option<Divergence>) -> DivergentExits {
        let (mut divergence, mut exits) = (on_entry, DivergentExits::default());
        for statement in block {
            let found = self.check_statement(statement, divergence);
            exits = exits.or(found);
            divergence = divergence.or(found.divergence());
        }
        exits
    }

    /// Checks a statement that is reached with the given divergence.
    fn check_statement(
        &mut self,
        statement: &Statement,
        divergence: Option<Divergence>,
    ) -> DivergentExits {
        let is_divergent = divergence.is_some();
        match statement {
            Statement::ControlBarrier(_) | Statement::MemoryBarrier(_) => {
                self.summary.divergent_barrier = self.summary.divergent_barrier.or(divergence);
            }
            Statement::WorkGroupUniformLoad { pointer, .. } => {
                let differs = (!self.is_uniform_pointer(*pointer)).then_some(DIFFERENT_ELEMENTS);
                self.summary.divergent_barrier =
                    self.summary.divergent_barrier.or(divergence).or(differs);
            }
            Statement::Block(block) => return self.check_block(block, divergence),
            Statement::If { condition, accept, reject } => {
                let inside = divergence.or((!self.is_uniform(*condition)).then_some(IN_BRANCH));
                return self.check_block(accept, inside).or(self.check_block(reject, inside));
            }
            Statement::Switch { selector, cases } => {
                let inside = divergence.or((!self.is_uniform(*selector)).then_some(IN_BRANCH));
                let (mut exits, mut fall_through) = (DivergentExits::default(), None);
                for case in cases {
                    let case_exits = self.check_block(&case.body, inside.or(fall_through));
                    fall_through = if case.fall_through { case_exits.divergence() } else { None };
                    exits = exits.or(case_exits);
                }
                // A `break` leaves the switch only.
                return DivergentExits { breaks: false, ..exits };
            }
            Statement::Loop { body, continuing, break_if } => {
                return self.check_loop(body, continuing, *break_if, divergence);
            }
            Statement::Break => {
                return DivergentExits { breaks: is_divergent, ..DivergentExits::default() };
            }
            Statement::Continue => {
                return DivergentExits { continues: is_divergent, ..DivergentExits::default() };
            }
            Statement::Return { value } => {
                let uniform = value.is_none_or(|value| self.is_uniform(value));
                self.summary.returns_uniform &= uniform && !is_divergent;
                return DivergentExits { returns: is_divergent, ..DivergentExits::default() };
            }
            // WGSL's `discard`, which ends the invocation.
            Statement::Kill => {
                return DivergentExits { returns: true, ..DivergentExits::default() };
            }
            Statement::Store { pointer, value }
                if is_divergent
                    || !self.is_uniform(*value)
                    || !self.is_uniform_pointer(*pointer) =>
            {
                self.mark_non_uniform(*pointer);
            }
            Statement::Call { function, arguments, result } => {
                self.check_call(*function, arguments, *result, divergence);
            }
            _ => {}
        }
        DivergentExits::default()
    }

    /// Checks a call that is reached with the given divergence.
    fn check_call(
        &mut self,
        function: Handle<Function>,
        arguments: &[Handle<Expression>],
        result: Option<Handle<Expression>>,
        divergence: Option<Divergence>,
    ) {
        let called_by_all = divergence.is_none();
        let uniform = arguments.iter().map(|argument| self.is_uniform(*argument)).collect();
        let callee = self.analyzer.analyse_call(function, uniform, called_by_all);
        // The callee may store anything through a pointer argument.
        for argument in arguments {
            self.mark_non_uniform(*argument);
        }
        if let Some(cause_in_callee) = callee.divergent_barrier {
            // If the call itself is divergent, that is the cause to report.
            self.summary.divergent_barrier.get_or_insert(divergence.unwrap_or(cause_in_callee));
        }
        if let Some(result) = result.filter(|_| !called_by_all || !callee.returns_uniform) {
            self.non_uniform_results.insert(result.index());
        }
    }

    /// Checks a loop that is entered with the given divergence. In naga, each iteration runs
    /// `body`, then `continuing` (such as the `i++` of a `for`), and ends the loop if `break_if` is
    /// true.
    fn check_loop(
        &mut self,
        body: &Block,
        continuing: &Block,
        break_if: Option<Handle<Expression>>,
        divergence: Option<Divergence>,
    ) -> DivergentExits {
        let mut iteration = |divergence: Option<Divergence>| {
            let body_exits = self.check_block(body, divergence);
            // Invocations that took `continue` reconverge at the `continuing` block.
            let loop_exits = DivergentExits { continues: false, ..body_exits };
            let continuing_exits =
                self.check_block(continuing, divergence.or(loop_exits.divergence()));
            let differs = break_if.is_some_and(|condition| !self.is_uniform(condition));
            loop_exits
                .or(continuing_exits)
                .or(DivergentExits { breaks: differs, ..DivergentExits::default() })
        };
        let exits = iteration(divergence);
        // If some invocations left in one iteration, only some take part in the next one.
        let exits = match (divergence, exits.divergence()) {
            (None, Some(cause)) => iteration(Some(cause)),
            _ => exits,
        };
        // After the loop, all invocations that did not return reconverge.
        DivergentExits { returns: exits.returns, ..DivergentExits::default() }
    }

    /// Marks the local variable behind `pointer` as non-uniform. Does nothing for other
    /// expressions.
    fn mark_non_uniform(&mut self, pointer: Handle<Expression>) {
        if let Some(variable) = self.local_behind(pointer) {
            self.non_uniform_locals.insert(variable);
        }
    }

    /// The local variable that a pointer points into.
    fn local_behind(&self, mut handle: Handle<Expression>) -> Option<usize> {
        loop {
            handle = match &self.function.expressions[handle] {
                Expression::LocalVariable(variable) => return Some(variable.index()),
                Expression::Access { base, .. } | Expression::AccessIndex { base, .. } => *base,
                _ => return None,
            };
        }
    }

    /// Whether a pointer points to the same element in all invocations.
    fn is_uniform_pointer(&self, pointer: Handle<Expression>) -> bool {
        match self.function.expressions[pointer] {
            Expression::Access { base, index } => {
                self.is_uniform(index) && self.is_uniform_pointer(base)
            }
            Expression::AccessIndex { base, .. } => self.is_uniform_pointer(base),
            _ => true,
        }
    }

    fn is_uniform(&self, handle: Handle<Expression>) -> bool {
        self.uniformity.get(handle.index()).copied().unwrap_or(false)
    }
}
