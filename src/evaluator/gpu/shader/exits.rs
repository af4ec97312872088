//! Keeps a driver from counting the rounds of a loop that has several exits.
//!
//! If it can count them for two exits, lavapipe (Mesa 25.0.7) drops the later one. It miscounts
//! when the counter wraps around. So each such exit also depends on a test that never holds, which
//! no compiler can know. That costs the unrolling of these loops.

use naga::{
    Arena, BinaryOperator, Block, Expression, GlobalVariable, Handle, Literal, Module, Range,
    ScalarKind, Span, Statement, SwitchValue,
};

use super::operands;
use crate::evaluator::gpu::limits::MAX_STEPS;

/// The module has been rewritten, and `steps_left` is its step counter.
pub(super) fn hide(module: &mut Module, steps_left: Handle<GlobalVariable>) {
    let helpers = module.functions.iter_mut().map(|(_, function)| function);
    for function in helpers.chain(module.entry_points.iter_mut().map(|it| &mut it.function)) {
        let mut hider = Hider { expressions: &mut function.expressions, steps_left };
        hider.block(&mut function.body, false);
    }
}

struct Hider<'a> {
    expressions: &'a mut Arena<Expression>,
    steps_left: Handle<GlobalVariable>,
}

impl Hider<'_> {
    /// `hides` says whether the innermost loop around the block has several exits.
    fn block(&mut self, block: &mut Block, hides: bool) {
        for (mut statement, span) in std::mem::take(block).span_into_iter() {
            match &mut statement {
                Statement::Block(inner) => self.block(inner, hides),
                Statement::If { condition, accept, reject } => {
                    if hides && count_exits(accept) + count_exits(reject) > 0 {
                        *condition = self.opaque(*condition, None, block);
                    }
                    self.block(accept, hides);
                    self.block(reject, hides);
                }
                Statement::Switch { selector, cases } => {
                    let kind = cases.iter().find_map(|case| match case.value {
                        SwitchValue::I32(_) => Some(ScalarKind::Sint),
                        SwitchValue::U32(_) => Some(ScalarKind::Uint),
                        SwitchValue::Default => None,
                    });
                    if hides && kind.is_some() && cases.iter().any(|it| count_exits(&it.body) > 0) {
                        *selector = self.opaque(*selector, kind, block);
                    }
                    for case in cases {
                        self.block(&mut case.body, hides);
                    }
                }
                Statement::Loop { body, continuing, break_if } => {
                    // One exit is that of the step counter.
                    let hides = count_exits(body) + usize::from(break_if.is_some()) > 2;
                    self.block(body, hides);
                    self.block(continuing, hides);
                    if hides && let Some(condition) = break_if {
                        *condition = self.opaque(*condition, None, continuing);
                    }
                }
                _ => {}
            }
            block.push(statement, span);
        }
    }

    /// Adds `value ^ (steps_left == NEVER)` to a block. The value is an `integer` or a boolean.
    fn opaque(
        &mut self,
        value: Handle<Expression>,
        integer: Option<ScalarKind>,
        block: &mut Block,
    ) -> Handle<Expression> {
        const NEVER: u32 = 2 * MAX_STEPS;
        let mut append = |expression| self.expressions.append(expression, Span::UNDEFINED);
        let pointer = append(Expression::GlobalVariable(self.steps_left));
        let right = append(Expression::Literal(Literal::U32(NEVER)));
        let left = append(Expression::Load { pointer });
        let never = append(Expression::Binary { op: BinaryOperator::Equal, left, right });
        let (op, right) = match integer {
            Some(kind) => (
                BinaryOperator::ExclusiveOr,
                append(Expression::As { expr: never, kind, convert: Some(4) }),
            ),
            None => (BinaryOperator::NotEqual, never),
        };
        let opaque = append(Expression::Binary { op, left: value, right });
        block.push(Statement::Emit(Range::new_from_bounds(left, opaque)), Span::UNDEFINED);
        opaque
    }
}

/// Also counts those of inner loops and of `switch`, which only hides more.
fn count_exits(block: &Block) -> usize {
    let mut count = 0;
    operands::walk(block, &mut |statement| {
        count += usize::from(matches!(statement, Statement::Break | Statement::Return { .. }));
    });
    count
}
