//! Validates one wasm function and estimates the cost of compiling it.
//!
//! The compiler's time and memory grow with the number of basic blocks times the values that are
//! live in them, and with the square of the number of loops. A function's *weight* estimates that
//! product: each instruction that starts a basic block adds the number of locals and stack
//! operands, and each call adds its parameters and results. A function is refused if its size, its
//! weight, its number of loops or its nesting depth exceeds a limit.

use wasmparser::{
    BlockType, FuncValidator, FuncValidatorAllocations, FunctionBody, Operator, OperatorsReader,
    ValidatorResources, WasmModuleResources,
};

use super::super::limits::{
    MAX_BLOCK_DEPTH, MAX_BODY_BYTES, MAX_FUNCTION_WEIGHT, MAX_LOOP_DEPTH, MAX_LOOPS,
};
use super::{check_limit, malformed};
use crate::error::Refusal;

/// Validates a function. Returns its weight, and the validator's buffers for reuse.
pub(super) fn validate_function(
    mut validator: FuncValidator<ValidatorResources>,
    body: &FunctionBody<'_>,
) -> Result<(u64, FuncValidatorAllocations), Refusal> {
    check_limit("size of a function in bytes", body.as_bytes().len() as u64, MAX_BODY_BYTES)?;
    let mut reader = body.get_binary_reader();
    // The body starts with its locals, in groups of one type.
    for _ in 0..reader.read_var_u32().map_err(malformed)? {
        let offset = reader.original_position();
        let (count, ty) = (reader.read().map_err(malformed)?, reader.read().map_err(malformed)?);
        validator.define_locals(offset, count, ty).map_err(malformed)?;
    }
    let mut operators = OperatorsReader::new(reader);
    let mut complexity = Complexity { weight: 0, open_blocks: Vec::new(), loops: 0, loop_depth: 0 };
    while !operators.eof() {
        let (operator, offset) = operators.read_with_offset().map_err(malformed)?;
        validator.op(offset, &operator).map_err(malformed)?;
        complexity.add_operator(&operator, &validator)?;
    }
    operators.finish().map_err(malformed)?;
    Ok((complexity.weight, validator.into_allocations()))
}

/// What is counted while a function is validated.
struct Complexity {
    /// The weight of the instructions so far.
    weight: u64,
    /// The blocks that enclose the current instruction, outermost first.
    open_blocks: Vec<BlockKind>,
    /// How many open blocks are loops.
    loop_depth: u64,
    /// All loops so far.
    loops: u64,
}

#[derive(PartialEq)]
enum BlockKind {
    Loop,
    Other,
}

impl Complexity {
    /// Accounts for an instruction that `validator` has just accepted, and checks the limits.
    fn add_operator(
        &mut self,
        operator: &Operator<'_>,
        validator: &FuncValidator<ValidatorResources>,
    ) -> Result<(), Refusal> {
        let live_values =
            u64::from(validator.len_locals()) + u64::from(validator.operand_stack_height());
        let weight = match operator {
            Operator::Loop { .. } => {
                self.open_blocks.push(BlockKind::Loop);
                self.loop_depth += 1;
                self.loops += 1;
                live_values
            }
            Operator::Block { .. } | Operator::If { .. } => {
                self.open_blocks.push(BlockKind::Other);
                live_values
            }
            Operator::TryTable { try_table } => {
                self.open_blocks.push(BlockKind::Other);
                // One basic block for the body, and one for each handler.
                live_values.saturating_mul(1 + try_table.catches.len() as u64)
            }
            Operator::End => {
                self.loop_depth -= u64::from(self.open_blocks.pop() == Some(BlockKind::Loop));
                return Ok(());
            }
            Operator::Else | Operator::BrIf { .. } => live_values,
            Operator::BrTable { targets } => {
                // Each target costs 1 for its edge, plus the values that it passes. All targets
                // pass as many as the default one.
                live_values
                    + u64::from(targets.len()) * (1 + branch_arity(validator, targets.default()))
            }
            Operator::Call { function_index } => {
                let resources = validator.resources();
                resources
                    .type_index_of_function(*function_index)
                    .map_or(0, |ty| type_arity(validator, ty))
            }
            Operator::CallIndirect { type_index, .. } => type_arity(validator, *type_index),
            _ => return Ok(()),
        };
        self.weight = self.weight.saturating_add(weight);
        check_limit("depth of nested blocks", self.open_blocks.len() as u64, MAX_BLOCK_DEPTH)?;
        check_limit("depth of nested loops", self.loop_depth, MAX_LOOP_DEPTH)?;
        check_limit("loops of a function", self.loops, MAX_LOOPS)?;
        check_limit("blocks of a function times its values", self.weight, MAX_FUNCTION_WEIGHT)
    }
}

/// The number of parameters and results of a function type.
fn type_arity(validator: &FuncValidator<ValidatorResources>, ty: u32) -> u64 {
    let ty = validator.resources().sub_type_at(ty).and_then(|ty| match &ty.composite_type.inner {
        wasmparser::CompositeInnerType::Func(ty) => Some(ty),
        _ => None,
    });
    ty.map_or(0, |ty| (ty.params().len() + ty.results().len()) as u64)
}

/// An upper bound for the values that a branch to this label passes.
fn branch_arity(validator: &FuncValidator<ValidatorResources>, label: u32) -> u64 {
    match validator.get_control_frame(label as usize).map(|frame| frame.block_type) {
        Some(BlockType::FuncType(ty)) => type_arity(validator, ty),
        Some(BlockType::Type(_)) => 1,
        Some(BlockType::Empty) | None => 0,
    }
}
