//! Rewrites an untrusted shader, in the IR of the shader compiler naga, so that it terminates and
//! behaves the same on every driver:
//!
//! - Indices are clamped: `a[i]` becomes `a[min(i, len - 1)]`. An out-of-bounds store is skipped,
//!   while loads and atomic read-modify-writes use the last element.
//! - Shift amounts are masked: for 32 bits, `x << n` becomes `x << (n & 31)`.
//! - Every loop iteration costs one *step*. Each invocation reads its budget of steps from the
//!   *control buffer*, an extra binding that the host fills. A loop that finds the budget exhausted
//!   breaks and sets a flag in that buffer. The host then discards the outputs.
//!
//! naga keeps a function's expressions in an arena, and evaluates a contiguous range of them at
//! each `Emit` statement. So the arena is rebuilt in order, with helper expressions (such as the
//! `min`) directly before the expression that needs them, and each `Emit` is widened to include
//! them. Literals and variables must not be emitted, so the added ones go at the start of the
//! arena.

use std::collections::BTreeMap;

use naga::valid::{FunctionInfo, ModuleInfo};
use naga::{
    AddressSpace, Arena, ArraySize, BinaryOperator, Block, Expression, Function, GlobalVariable,
    Handle, Literal, MathFunction, Module, Range, ResourceBinding, Scalar, ScalarKind, Span,
    Statement, StorageAccess, Type, TypeInner, UniqueArena,
};

use super::{CONTROL_GROUP, control_word, internal_error, operands, races};
use crate::error::Refusal;

type ExprHandle = Handle<Expression>;

/// Rewrites all functions of a validated shader. Returns its step counter.
///
/// `control` is `Some` if the race detector's WGSL runtime (`races`) was prepended to the shader.
/// That runtime declares the control buffer itself, and its functions are trusted and left
/// unchanged.
pub(super) fn rewrite(
    module: &mut Module,
    info: &ModuleInfo,
    control: Option<Handle<GlobalVariable>>,
) -> Result<Handle<GlobalVariable>, Refusal> {
    let globals = AddedGlobals::add_to(module, control);
    let handles = module.functions.iter();
    let handles =
        handles.filter(|(_, function)| control.is_none() || !races::is_runtime_function(function));
    let handles: Vec<_> = handles.map(|(handle, _)| handle).collect();
    for handle in handles {
        let rewritten = Rewriter::rewrite(
            &module.functions[handle],
            module,
            &info[handle],
            globals,
            FunctionKind::Ordinary,
        )?;
        *module.functions.get_mut(handle) = rewritten;
    }
    for index in 0..module.entry_points.len() {
        let rewritten = Rewriter::rewrite(
            &module.entry_points[index].function,
            module,
            info.get_entry_point(index),
            globals,
            FunctionKind::EntryPoint,
        )?;
        module.entry_points[index].function = rewritten;
    }
    Ok(globals.steps_left)
}

/// The variables that are added to a shader.
#[derive(Clone, Copy)]
struct AddedGlobals {
    /// The control buffer: the steps allowed, and whether an invocation needed more.
    control: Handle<GlobalVariable>,
    /// Steps that this invocation has left, plus one. Zero once it has needed more.
    steps_left: Handle<GlobalVariable>,
}

impl AddedGlobals {
    /// Adds the step counter, and the control buffer if `control` is `None`.
    fn add_to(module: &mut Module, control: Option<Handle<GlobalVariable>>) -> Self {
        let word = module
            .types
            .insert(Type { name: None, inner: TypeInner::Scalar(Scalar::U32) }, Span::UNDEFINED);
        // This pass needs only the buffer's first two words: `MAX_STEPS` and `OUT_OF_STEPS`.
        let two = const { std::num::NonZeroU32::new(2).expect("2 is not zero") };
        let pair = TypeInner::Array { base: word, size: ArraySize::Constant(two), stride: 4 };
        let pair = module.types.insert(Type { name: None, inner: pair }, Span::UNDEFINED);
        let variable = |name: &str, space, binding, ty| GlobalVariable {
            name: Some(name.to_owned()),
            space,
            binding,
            ty,
            init: None,
            memory_decorations: naga::MemoryDecorations::empty(),
        };
        let space = AddressSpace::Storage { access: StorageAccess::LOAD | StorageAccess::STORE };
        let binding = ResourceBinding { group: CONTROL_GROUP, binding: 0 };
        let new_control = variable("evalmesh_control", space, Some(binding), pair);
        let steps_left = variable("evalmesh_steps", AddressSpace::Private, None, word);
        let mut append = |variable| module.global_variables.append(variable, Span::UNDEFINED);
        Self {
            control: control.unwrap_or_else(|| append(new_control)),
            steps_left: append(steps_left),
        }
    }
}

/// Rewrites one function.
struct Rewriter<'a> {
    /// The expressions of the function as it was.
    old: &'a Arena<Expression>,
    types: &'a UniqueArena<Type>,
    /// The types of the old expressions.
    info: &'a FunctionInfo,
    /// The expressions of the rewritten function.
    new: Arena<Expression>,
    /// The replacement of each old expression, by its index.
    replacements: Vec<Replacement>,
    /// The literals that may be needed, by value.
    literals: BTreeMap<u32, ExprHandle>,
    /// The last index of each runtime-sized array, by the old expression that points to it.
    last_indices: BTreeMap<ExprHandle, ExprHandle>,
    /// The first helper that was appended for the expression being rewritten.
    first_helper: Option<ExprHandle>,
    /// The index of each new `Access` expression that was clamped.
    clamped: BTreeMap<ExprHandle, ClampedIndex>,
    /// A pointer to the control buffer.
    control: ExprHandle,
    /// A pointer to the step counter.
    steps_left: ExprHandle,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FunctionKind {
    EntryPoint,
    /// A function that only other functions of the shader call.
    Ordinary,
}

/// What an old expression became in the new arena.
struct Replacement {
    /// Its first helper expression, or `handle` if it has none.
    emit_start: ExprHandle,
    /// The rewritten expression itself.
    handle: ExprHandle,
}

/// An index before and after clamping, both as `u32` expressions.
#[derive(Clone, Copy)]
struct ClampedIndex {
    requested: ExprHandle,
    clamped: ExprHandle,
}

/// The number of elements of an array, vector or matrix.
enum Length {
    Known(u32),
    /// A runtime-sized array.
    Dynamic,
    NotIndexable,
}

impl<'a> Rewriter<'a> {
    fn rewrite(
        function: &'a Function,
        module: &'a Module,
        info: &'a FunctionInfo,
        globals: AddedGlobals,
        kind: FunctionKind,
    ) -> Result<Function, Refusal> {
        let mut new = Arena::new();
        let control = new.append(Expression::GlobalVariable(globals.control), Span::UNDEFINED);
        let steps_left =
            new.append(Expression::GlobalVariable(globals.steps_left), Span::UNDEFINED);
        let (old, types) = (&function.expressions, &module.types);
        let mut this = Self {
            old,
            types,
            info,
            new,
            replacements: Vec::new(),
            literals: BTreeMap::new(),
            last_indices: BTreeMap::new(),
            first_helper: None,
            clamped: BTreeMap::new(),
            control,
            steps_left,
        };
        this.add_literals();
        let lengths = this.add_last_indices()?;
        for (handle, expression) in old.iter() {
            let replacement = this.rewrite_expression(handle, expression)?;
            this.replacements.push(replacement);
        }
        let mut rewritten = function.clone();
        // These debug names are keyed by old handles, and are not needed.
        rewritten.named_expressions.clear();
        for (_, variable) in rewritten.local_variables.iter_mut() {
            variable.init = variable.init.map(|init| this.new_handle(init));
        }
        this.rewrite_block(&mut rewritten.body)?;
        rewritten.body.splice(0..0, lengths);
        if kind == FunctionKind::EntryPoint {
            let start = this.init_step_counter()?;
            rewritten.body.splice(0..0, start);
        }
        rewritten.expressions = this.new;
        Ok(rewritten)
    }

    /// Adds every literal that the rewriting may need: 0, 1, last indices, constant indices and
    /// shift masks.
    fn add_literals(&mut self) {
        let mut wanted = vec![0, 1];
        for (_, expression) in self.old.iter() {
            match expression {
                Expression::Access { base, .. } => match self.length(*base) {
                    Length::Known(length) => wanted.push(length.saturating_sub(1)),
                    Length::Dynamic | Length::NotIndexable => {}
                },
                Expression::AccessIndex { base, index }
                    if matches!(self.length(*base), Length::Dynamic) =>
                {
                    wanted.push(*index);
                }
                Expression::Binary {
                    op: BinaryOperator::ShiftLeft | BinaryOperator::ShiftRight,
                    left,
                    ..
                } => {
                    wanted.extend(self.size_and_bits(*left).map(|(_, bits)| bits - 1));
                }
                _ => {}
            }
        }
        for value in wanted {
            let new = &mut self.new;
            let literal = Expression::Literal(Literal::U32(value));
            self.literals.entry(value).or_insert_with(|| new.append(literal, Span::UNDEFINED));
        }
    }

    /// The statements that compute `last_indices` at the start of the function. Drivers do not move
    /// `arrayLength` out of a loop.
    fn add_last_indices(&mut self) -> Result<Block, Refusal> {
        let mut statements = Vec::new();
        let mut by_variable = BTreeMap::new();
        for (handle, expression) in self.old.iter() {
            // `arrayLength` works on a variable, or on a member of one.
            let (root, member) = match *expression {
                Expression::AccessIndex { base, index } => (base, Some(index)),
                _ => (handle, None),
            };
            let Expression::GlobalVariable(variable) = self.old[root] else { continue };
            if !matches!(self.length(handle), Length::Dynamic) {
                continue;
            }
            if let Some(last) = by_variable.get(&variable) {
                self.last_indices.insert(handle, *last);
                continue;
            }
            let base = self.append(Expression::GlobalVariable(variable));
            let member = member.map(|index| self.append(Expression::AccessIndex { base, index }));
            let length = self.append(Expression::ArrayLength(member.unwrap_or(base)));
            let last = self.with_literal(length, BinaryOperator::Subtract, 1)?;
            statements
                .push(Statement::Emit(Range::new_from_bounds(member.unwrap_or(length), last)));
            by_variable.insert(variable, last);
            self.last_indices.insert(handle, last);
        }
        Ok(Block::from_vec(statements))
    }

    /// Copies an expression to the new arena, clamping its index or masking its shift amount.
    fn rewrite_expression(
        &mut self,
        handle: ExprHandle,
        expression: &Expression,
    ) -> Result<Replacement, Refusal> {
        let mut copy = expression.clone();
        let replacements = &self.replacements;
        operands::map_in_expression(&mut copy, &mut |operand| {
            replacements[operand.index()].handle
        })?;
        self.first_helper = None;
        // Operands of `copy` are now new handles. Types are known only for old handles, so each arm
        // also takes `expression` apart.
        let mut indices = None;
        match &mut copy {
            Expression::Access { index, .. } => {
                let Expression::Access { base: old_base, index: old_index } = expression else {
                    return Err(internal_error());
                };
                indices = self.clamp(*old_base, Some(*old_index), *index)?;
                if let Some(ClampedIndex { clamped, .. }) = indices {
                    *index = clamped;
                }
            }
            // naga has checked constant indices, except those into runtime-sized arrays.
            Expression::AccessIndex { base, index } => {
                let Expression::AccessIndex { base: old_base, .. } = expression else {
                    return Err(internal_error());
                };
                let (base, old_base) = (*base, *old_base);
                if matches!(self.length(old_base), Length::Dynamic) {
                    let index = self.literal(*index)?;
                    indices = self.clamp(old_base, None, index)?;
                    let index = indices.ok_or_else(internal_error)?.clamped;
                    copy = Expression::Access { base, index };
                }
            }
            Expression::Binary {
                op: BinaryOperator::ShiftLeft | BinaryOperator::ShiftRight,
                left: _,
                right,
            } => {
                let Expression::Binary { left, .. } = expression else {
                    return Err(internal_error());
                };
                if let Some((size, bits)) = self.size_and_bits(*left) {
                    let mut mask = self.literal(bits - 1)?;
                    if let Some(size) = size {
                        mask = self.append(Expression::Splat { size, value: mask });
                    }
                    *right = self.append(Expression::Binary {
                        op: BinaryOperator::And,
                        left: *right,
                        right: mask,
                    });
                }
            }
            _ => {}
        }
        let new_handle = self.new.append(copy, self.old.get_span(handle));
        if let Some(indices) = indices {
            self.clamped.insert(new_handle, indices);
        }
        Ok(Replacement { emit_start: self.first_helper.unwrap_or(new_handle), handle: new_handle })
    }

    /// Appends the helpers that clamp `index` to the last element of `old_base`. Returns `None` if
    /// no clamping is needed.
    ///
    /// The `old_` handles are expressions in the old arena, for which types are known.
    /// `old_index` is `None` if the index was the constant of an `AccessIndex`.
    fn clamp(
        &mut self,
        old_base: ExprHandle,
        old_index: Option<ExprHandle>,
        index: ExprHandle,
    ) -> Result<Option<ClampedIndex>, Refusal> {
        let last = match self.length(old_base) {
            Length::Known(length) => {
                let fits = |literal: &Literal| match literal {
                    Literal::U32(value) => *value < length,
                    Literal::I32(value) => u32::try_from(*value).is_ok_and(|value| value < length),
                    _ => false,
                };
                if let Some(old_index) = old_index
                    && let Expression::Literal(literal) = &self.old[old_index]
                    && fits(literal)
                {
                    return Ok(None);
                }
                self.literal(length.saturating_sub(1))?
            }
            Length::Dynamic => *self.last_indices.get(&old_base).ok_or_else(|| {
                let why = "passing an array of dynamic length to a function is not supported";
                Refusal::Shader(why.to_owned())
            })?,
            Length::NotIndexable => return Ok(None),
        };
        let is_signed = old_index.is_some_and(|handle| {
            matches!(
                self.info[handle].ty.inner_with(self.types),
                TypeInner::Scalar(Scalar { kind: ScalarKind::Sint, .. })
            )
        });
        // A negative index becomes a large one, and so is clamped to the last element too.
        let index = if is_signed {
            // `convert: None` is a bitcast.
            self.append(Expression::As { expr: index, kind: ScalarKind::Uint, convert: None })
        } else {
            index
        };
        let (fun, arg1) = (MathFunction::Min, Some(last));
        let clamped = Expression::Math { fun, arg: index, arg1, arg2: None, arg3: None };
        Ok(Some(ClampedIndex { requested: index, clamped: self.append(clamped) }))
    }

    /// A statement that stores a value only if the pointer is in bounds. `None` if it always is.
    fn guarded_store(&mut self, pointer: ExprHandle, value: ExprHandle) -> Option<Statement> {
        // Collects the clamped indices along the pointer: `j` and `i` for `a[i].b[j]`.
        let (mut handle, mut indices) = (pointer, Vec::new());
        while let Expression::Access { base, .. } | Expression::AccessIndex { base, .. } =
            &self.new[handle]
        {
            indices.extend(self.clamped.get(&handle).copied());
            handle = *base;
        }
        // The start of the range to emit, and the conjunction of the bounds checks so far.
        let mut all_in_bounds: Option<(ExprHandle, ExprHandle)> = None;
        for ClampedIndex { requested, clamped } in indices {
            // An index is in bounds if clamping did not change it.
            let op = BinaryOperator::Equal;
            let in_bounds = self.append(Expression::Binary { op, left: requested, right: clamped });
            all_in_bounds = Some(all_in_bounds.map_or((in_bounds, in_bounds), |(first, left)| {
                let op = BinaryOperator::LogicalAnd;
                (first, self.append(Expression::Binary { op, left, right: in_bounds }))
            }));
        }
        let (first, condition) = all_in_bounds?;
        let accept = Block::from_vec(vec![Statement::Store { pointer, value }]);
        Some(Statement::Block(Block::from_vec(vec![
            Statement::Emit(Range::new_from_bounds(first, condition)),
            Statement::If { condition, accept, reject: Block::new() },
        ])))
    }

    /// The length of an old expression's value, or of its target if it is a pointer.
    fn length(&self, handle: ExprHandle) -> Length {
        let mut inner = self.info[handle].ty.inner_with(self.types);
        if let TypeInner::Pointer { base, .. } = inner {
            inner = &self.types[*base].inner;
        }
        match inner {
            TypeInner::Vector { size, .. } | TypeInner::ValuePointer { size: Some(size), .. } => {
                Length::Known(*size as u32)
            }
            TypeInner::Matrix { columns, .. } => Length::Known(*columns as u32),
            TypeInner::Array { size: ArraySize::Constant(size), .. } => Length::Known(size.get()),
            TypeInner::Array { size: ArraySize::Dynamic, .. } => Length::Dynamic,
            _ => Length::NotIndexable,
        }
    }

    /// The vector size (`None` for a scalar) and the bit width of a shift's left operand.
    fn size_and_bits(&self, handle: ExprHandle) -> Option<(Option<naga::VectorSize>, u32)> {
        match self.info[handle].ty.inner_with(self.types) {
            TypeInner::Scalar(scalar) => Some((None, u32::from(scalar.width) * 8)),
            TypeInner::Vector { size, scalar } => Some((Some(*size), u32::from(scalar.width) * 8)),
            _ => None,
        }
    }

    /// Switches a block to the new handles, guards its stores, and makes its loops cost steps.
    fn rewrite_block(&mut self, block: &mut Block) -> Result<(), Refusal> {
        for statement in block.iter_mut() {
            let replacements = &self.replacements;
            operands::map_in_statement(statement, &mut |handle| {
                replacements[handle.index()].handle
            })?;
            match statement {
                Statement::Emit(range) => {
                    let Some((first, last)) = range.first_and_last() else { continue };
                    *range = Range::new_from_bounds(
                        self.replacements[first.index()].emit_start,
                        self.replacements[last.index()].handle,
                    );
                }
                Statement::Store { pointer, value } => {
                    if let Some(guarded) = self.guarded_store(*pointer, *value) {
                        *statement = guarded;
                    }
                }
                Statement::Block(block) => self.rewrite_block(block)?,
                Statement::If { accept, reject, .. } => {
                    self.rewrite_block(accept)?;
                    self.rewrite_block(reject)?;
                }
                Statement::Switch { cases, .. } => {
                    cases.iter_mut().try_for_each(|case| self.rewrite_block(&mut case.body))?
                }
                Statement::Loop { body, continuing, .. } => {
                    self.rewrite_block(body)?;
                    self.rewrite_block(continuing)?;
                    let prologue = self.charge_step()?;
                    body.splice(0..0, prologue);
                    // Software drivers pay for a store in a loop even if its branch is not taken.
                    let mut flagged = self.flag_exhaustion()?;
                    flagged.insert(0, std::mem::replace(statement, Statement::Break));
                    *statement = Statement::Block(Block::from_vec(flagged));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// The prologue of an entry point: `steps_left = control[MAX_STEPS] + 1;`.
    fn init_step_counter(&mut self) -> Result<Block, Refusal> {
        let pointer = self
            .append(Expression::AccessIndex { base: self.control, index: control_word::MAX_STEPS });
        let allowed = self.append(Expression::Load { pointer });
        let value = self.with_literal(allowed, BinaryOperator::Add, 1)?;
        Ok(Block::from_vec(vec![
            Statement::Emit(Range::new_from_bounds(pointer, value)),
            Statement::Store { pointer: self.steps_left, value },
        ]))
    }

    /// The prologue of a loop body:
    /// `steps_left = max(steps_left, 1) - 1; if steps_left == 0 { break; }`.
    fn charge_step(&mut self) -> Result<Block, Refusal> {
        let arg = self.append(Expression::Load { pointer: self.steps_left });
        let arg1 = Some(self.literal(1)?);
        let max = Expression::Math { fun: MathFunction::Max, arg, arg1, arg2: None, arg3: None };
        let positive = self.append(max);
        let value = self.with_literal(positive, BinaryOperator::Subtract, 1)?;
        let condition = self.with_literal(value, BinaryOperator::Equal, 0)?;
        let accept = Block::from_vec(vec![Statement::Break]);
        Ok(Block::from_vec(vec![
            Statement::Emit(Range::new_from_bounds(arg, condition)),
            Statement::Store { pointer: self.steps_left, value },
            Statement::If { condition, accept, reject: Block::new() },
        ]))
    }

    /// What follows every loop: `if steps_left == 0 { control[OUT_OF_STEPS] = 1; }`.
    fn flag_exhaustion(&mut self) -> Result<Vec<Statement>, Refusal> {
        let index = control_word::OUT_OF_STEPS;
        let pointer = self.append(Expression::AccessIndex { base: self.control, index });
        let left = self.append(Expression::Load { pointer: self.steps_left });
        let condition = self.with_literal(left, BinaryOperator::Equal, 0)?;
        let accept = Block::from_vec(vec![Statement::Store { pointer, value: self.literal(1)? }]);
        Ok(vec![
            Statement::Emit(Range::new_from_bounds(pointer, condition)),
            Statement::If { condition, accept, reject: Block::new() },
        ])
    }

    /// Appends `left op right`.
    fn with_literal(
        &mut self,
        left: ExprHandle,
        op: BinaryOperator,
        right: u32,
    ) -> Result<ExprHandle, Refusal> {
        let right = self.literal(right)?;
        Ok(self.append(Expression::Binary { op, left, right }))
    }

    /// Appends a helper expression to the new arena.
    fn append(&mut self, expression: Expression) -> ExprHandle {
        let handle = self.new.append(expression, Span::UNDEFINED);
        self.first_helper.get_or_insert(handle);
        handle
    }

    /// A literal that `add_literals` has added.
    fn literal(&self, value: u32) -> Result<ExprHandle, Refusal> {
        self.literals.get(&value).copied().ok_or_else(internal_error)
    }

    fn new_handle(&self, handle: ExprHandle) -> ExprHandle {
        self.replacements[handle.index()].handle
    }
}
