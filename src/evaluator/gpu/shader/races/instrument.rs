//! Instruments a shader's naga IR for data race detection, by inserting calls to the detector's
//! *runtime* (the functions of `races.wgsl`, which are already part of the module).
//!
//! - Each entry point first calls `begin`, which gives the invocation an id.
//! - Each barrier is followed by a call that counts it: accesses that it separates do not race.
//! - Each load or store of a variable that `RaceDetector` lists is followed by a call with the
//!   range of *cells* (scalars) that it touched. The runtime compares the access with the previous
//!   one, which it keeps in extra memory, the *shadow*. For a buffer `a: array<vec2u>`, `a[i] = v`
//!   records a write of 2 cells at offset `i * 2` of `a`.
//!
//! In naga, a computed expression is evaluated by the `Emit` statement whose range covers it, while
//! literals and arguments must not be covered. New expressions are appended after all existing
//! ones, so existing ranges stay valid.

use std::collections::BTreeMap;

use naga::valid::{GlobalUse, ModuleInfo};
use naga::{
    Arena, Barrier, BinaryOperator, Binding, Block, BuiltIn, Expression, Function,
    FunctionArgument, Handle, Literal, Module, Range, Span, Statement, Type, TypeInner,
};

use super::{RaceDetector, cells_per_type, is_runtime_function};
use crate::error::Refusal;
use crate::evaluator::gpu::shader::internal_error;

/// The prefix of all function names in the runtime.
const PREFIX: &str = "evalmesh_";

/// Instruments all functions except the runtime's. Must run after `rewrite`, which makes every
/// dynamic index a `u32` within bounds.
pub(in crate::evaluator::gpu::shader) fn instrument_module(
    module: &mut Module,
    info: &ModuleInfo,
    detector: &RaceDetector,
) -> Result<(), Refusal> {
    let functions = RuntimeFunctions::find(module, detector)?;
    let cells = cells_per_type(module);
    let context = Context { detector, functions: &functions, cells: &cells };
    let handles = module.functions.iter().map(|(handle, _)| handle).collect::<Vec<_>>();
    for handle in handles {
        if !is_runtime_function(&module.functions[handle]) {
            let instrumented = Instrumenter::instrument_function(
                &context,
                module,
                module.functions[handle].clone(),
                None, // Not an entry point.
            );
            *module.functions.get_mut(handle) = instrumented;
        }
    }
    for index in 0..module.entry_points.len() {
        let function = module.entry_points[index].function.clone();
        module.entry_points[index].function = Instrumenter::instrument_function(
            &context,
            module,
            function,
            Some(info.get_entry_point(index)),
        );
    }
    Ok(())
}

/// The functions of `races.wgsl` that the shader calls.
struct RuntimeFunctions {
    begin: Handle<Function>,
    pass_workgroup_barrier: Handle<Function>,
    pass_storage_barrier: Handle<Function>,
    record_workgroup_access: Handle<Function>,
    record_storage_access: Handle<Function>,
}

impl RuntimeFunctions {
    fn find(module: &Module, detector: &RaceDetector) -> Result<Self, Refusal> {
        let find = |name: &str| {
            let has_name = |function: &Function| {
                function.name.as_deref().and_then(|full_name| full_name.strip_prefix(PREFIX))
                    == Some(name)
            };
            let found = module.functions.iter().find(|(_, function)| has_name(function));
            found.map(|(handle, _)| handle).ok_or_else(internal_error)
        };
        Ok(Self {
            begin: find("begin")?,
            pass_workgroup_barrier: find("pass_workgroup_barrier")?,
            pass_storage_barrier: find("pass_storage_barrier")?,
            record_workgroup_access: find("record_workgroup_access")?,
            record_storage_access: find(if detector.has_storage_barriers {
                "record_storage_access_between_barriers"
            } else {
                "record_storage_access"
            })?,
        })
    }
}

/// What is known of the whole shader.
struct Context<'a> {
    detector: &'a RaceDetector,
    functions: &'a RuntimeFunctions,
    /// The number of cells in each type, by type index.
    cells: &'a [u32],
}

/// Instruments one function.
struct Instrumenter<'a> {
    context: &'a Context<'a>,
    module: &'a Module,
    /// How an entry point and its callees use global variables. `None` for other functions.
    entry_info: Option<&'a naga::valid::FunctionInfo>,
    expressions: Arena<Expression>,
    /// The literals that were added, by value.
    literals: BTreeMap<u32, Handle<Expression>>,
}

/// The cells of a checked variable that one load or store accesses.
struct CellRange {
    /// The index in [`RaceDetector::variables`].
    variable: u32,
    /// The part of the first cell's offset that is known at compile time.
    constant_offset: u32,
    /// The rest of that offset, as a sum of terms: each is an index expression and its stride in
    /// cells.
    dynamic_terms: Vec<(Handle<Expression>, u32)>,
    /// How many cells it has.
    cells: u32,
    is_atomic: bool,
}

/// An index into an array, a vector or a structure.
enum Index {
    Constant(u32),
    Dynamic(Handle<Expression>),
}

#[derive(Clone, Copy)]
enum AccessKind {
    Load,
    Store,
}

impl<'a> Instrumenter<'a> {
    /// Returns the instrumented function. `entry` is `None` unless it is an entry point.
    fn instrument_function(
        context: &'a Context<'a>,
        module: &'a Module,
        mut function: Function,
        entry: Option<&'a naga::valid::FunctionInfo>,
    ) -> Function {
        let prologue =
            entry.map(|_| entry_prologue(module, context.functions.begin, &mut function));
        let expressions = std::mem::take(&mut function.expressions);
        let mut instrumenter =
            Self { context, module, entry_info: entry, expressions, literals: BTreeMap::new() };
        instrumenter.instrument_block(&mut function.body);
        function.body.splice(0..0, prologue.unwrap_or_default());
        if entry.is_some() && context.detector.workgroup_shadow_words > 0 {
            // The SwiftShader driver zeroes workgroup memory whenever one of its subgroups starts,
            // which would erase the shadow. After this barrier, all subgroups have started.
            let barrier = Statement::ControlBarrier(Barrier::WORK_GROUP);
            function.body.splice(0..0, Block::from_vec(vec![barrier]));
        }
        function.expressions = instrumenter.expressions;
        function
    }

    fn instrument_block(&mut self, block: &mut Block) {
        let call = |function| Statement::Call { function, arguments: Vec::new(), result: None };
        let functions = self.context.functions;
        let mut instrumented = Block::with_capacity(block.len());
        for (mut statement, span) in std::mem::take(block).span_into_iter() {
            let mut after = Vec::new();
            match &mut statement {
                Statement::Emit(range) => {
                    for handle in range.clone() {
                        if let Expression::Load { pointer } = self.expressions[handle] {
                            after.extend(self.record_access(pointer, AccessKind::Load));
                        }
                    }
                }
                Statement::Store { pointer, .. } => {
                    after = self.record_access(*pointer, AccessKind::Store)
                }
                Statement::ControlBarrier(barrier) => {
                    if barrier.contains(Barrier::STORAGE) {
                        after.push(call(functions.pass_storage_barrier));
                    }
                    if barrier.contains(Barrier::WORK_GROUP) {
                        after.push(call(functions.pass_workgroup_barrier));
                    }
                }
                // `workgroupUniformLoad` has a barrier on each side of its load, which cannot race.
                Statement::WorkGroupUniformLoad { .. } => {
                    after.push(call(functions.pass_workgroup_barrier));
                }
                Statement::Block(inner) => self.instrument_block(inner),
                Statement::If { accept, reject, .. } => {
                    self.instrument_block(accept);
                    self.instrument_block(reject);
                }
                Statement::Switch { cases, .. } => {
                    for case in cases {
                        self.instrument_block(&mut case.body);
                    }
                }
                Statement::Loop { body, continuing, .. } => {
                    self.instrument_block(body);
                    self.instrument_block(continuing);
                }
                _ => {}
            }
            instrumented.push(statement, span);
            instrumented.extend_block(Block::from_vec(after));
        }
        *block = instrumented;
    }

    /// The statements that record a load or store through `pointer`. Empty if it needs no check.
    ///
    /// Of the atomic operations only stores are recorded, since their result depends on which comes
    /// last.
    fn record_access(&mut self, pointer: Handle<Expression>, kind: AccessKind) -> Vec<Statement> {
        let is_write = matches!(kind, AccessKind::Store);
        let Some(range) = self.cell_range(pointer).filter(|range| is_write || !range.is_atomic)
        else {
            return Vec::new();
        };
        let is_buffer = self.context.detector.variables[range.variable as usize].buffer.is_some();
        let functions = self.context.functions;
        let function = if is_buffer {
            functions.record_storage_access
        } else {
            functions.record_workgroup_access
        };
        // All literals are created first, so that they stay outside of the emitted range.
        let variable = self.literal(range.variable);
        let count = self.literal(range.cells);
        let is_write = self.append(Expression::Literal(Literal::Bool(is_write)));
        let mut offset = self.literal(range.constant_offset);
        let strides: Vec<_> =
            range.dynamic_terms.iter().map(|(_, stride)| self.literal(*stride)).collect();
        let mut emit_range = None;
        for ((index, _), stride) in range.dynamic_terms.iter().zip(strides) {
            let binary = |op, left, right| Expression::Binary { op, left, right };
            let term = self.append(binary(BinaryOperator::Multiply, *index, stride));
            let start = emit_range.map_or(term, |(start, _)| start);
            offset = self.append(binary(BinaryOperator::Add, offset, term));
            emit_range = Some((start, offset));
        }
        let emit =
            emit_range.map(|(start, end)| Statement::Emit(Range::new_from_bounds(start, end)));
        let arguments = vec![variable, offset, count, is_write];
        emit.into_iter().chain([Statement::Call { function, arguments, result: None }]).collect()
    }

    /// The cells that `pointer` points to. `None` if they need no check.
    fn cell_range(&self, mut pointer: Handle<Expression>) -> Option<CellRange> {
        // The indices that lead from the variable to `pointer`, last one first.
        let mut path = Vec::new();
        let handle = loop {
            pointer = match &self.expressions[pointer] {
                Expression::GlobalVariable(variable) => break *variable,
                Expression::Access { base, index } => {
                    path.push(match self.expressions[*index] {
                        Expression::Literal(Literal::U32(index)) => Index::Constant(index),
                        Expression::Literal(Literal::I32(index)) => {
                            Index::Constant(index.cast_unsigned())
                        }
                        _ => Index::Dynamic(*index),
                    });
                    *base
                }
                Expression::AccessIndex { base, index } => {
                    path.push(Index::Constant(*index));
                    *base
                }
                _ => return None,
            };
        };
        let mut variables = self.context.detector.variables.iter();
        let variable = variables.position(|variable| variable.handle == handle)?;
        // A variable that this entry point only reads cannot race during its dispatch.
        if self.entry_info.is_some_and(|entry_info| !entry_info[handle].contains(GlobalUse::WRITE))
        {
            return None;
        }
        // Workgroup variables share one shadow array, each at its own offset. A buffer has 0 here.
        let mut constant_offset = self.context.detector.variables[variable].shadow_offset;
        let mut dynamic_terms = Vec::new();
        let mut ty = self.module.global_variables[handle].ty;
        let cells = |ty: Handle<Type>| self.context.cells[ty.index()];
        for step in path.into_iter().rev() {
            match (&self.module.types[ty].inner, step) {
                (TypeInner::Struct { members, .. }, Index::Constant(member)) => {
                    let member = member as usize;
                    let before = members.iter().take(member).map(|earlier| cells(earlier.ty));
                    constant_offset = before.fold(constant_offset, u32::saturating_add);
                    ty = members.get(member)?.ty;
                }
                (TypeInner::Array { base, .. }, step) => {
                    match step {
                        Index::Constant(index) => {
                            constant_offset =
                                constant_offset.saturating_add(index.saturating_mul(cells(*base)))
                        }
                        Index::Dynamic(index) => dynamic_terms.push((index, cells(*base))),
                    }
                    ty = *base;
                }
                // Devices may access a whole vector for one component, so all of it counts.
                _ => break,
            }
        }
        let is_atomic = matches!(self.module.types[ty].inner, TypeInner::Atomic(_));
        let variable = u32::try_from(variable).ok()?;
        Some(CellRange { variable, constant_offset, dynamic_terms, cells: cells(ty), is_atomic })
    }

    fn literal(&mut self, value: u32) -> Handle<Expression> {
        if let Some(known) = self.literals.get(&value) {
            return *known;
        }
        let literal = self.append(Expression::Literal(Literal::U32(value)));
        self.literals.insert(value, literal);
        literal
    }

    fn append(&mut self, expression: Expression) -> Handle<Expression> {
        self.expressions.append(expression, Span::UNDEFINED)
    }
}

/// The statements that call the runtime's `begin` with the built-in ids of the invocation.
fn entry_prologue(module: &Module, begin: Handle<Function>, function: &mut Function) -> Block {
    let parameters = &module.functions[begin].arguments;
    let wanted = [BuiltIn::WorkGroupId, BuiltIn::NumWorkGroups, BuiltIn::LocalInvocationIndex];
    let mut body = Vec::new();
    let arguments = wanted.into_iter().zip(parameters).map(|(builtin, argument)| {
        let (handle, emit) = builtin_argument(module, function, builtin, argument.ty);
        body.extend(emit);
        handle
    });
    let arguments = arguments.collect();
    body.push(Statement::Call { function: begin, arguments, result: None });
    Block::from_vec(body)
}

/// An expression for a built-in value, and its `Emit` if it needs one. WGSL allows each built-in
/// once, so an existing argument is reused; otherwise one is added.
fn builtin_argument(
    module: &Module,
    function: &mut Function,
    builtin: BuiltIn,
    ty: Handle<Type>,
) -> (Handle<Expression>, Option<Statement>) {
    let is_wanted = |binding: &Option<Binding>| *binding == Some(Binding::BuiltIn(builtin));
    // The index of the argument and, if the built-in is inside a structure, of the member.
    let found = function.arguments.iter().enumerate().find_map(|(index, argument)| {
        match &module.types[argument.ty].inner {
            TypeInner::Struct { members, .. } => {
                let member = members.iter().position(|member| is_wanted(&member.binding))?;
                Some((index, Some(member)))
            }
            _ => is_wanted(&argument.binding).then_some((index, None)),
        }
    });
    let (argument, member) = found.unwrap_or_else(|| {
        let binding = Some(Binding::BuiltIn(builtin));
        function.arguments.push(FunctionArgument { name: None, ty, binding });
        (function.arguments.len() - 1, None)
    });
    let mut append = |expression| function.expressions.append(expression, Span::UNDEFINED);
    let to_u32 = |index: usize| u32::try_from(index).unwrap_or(u32::MAX);
    let base = append(Expression::FunctionArgument(to_u32(argument)));
    let Some(member) = member else { return (base, None) };
    let handle = append(Expression::AccessIndex { base, index: to_u32(member) });
    (handle, Some(Statement::Emit(Range::new_from_bounds(handle, handle))))
}
