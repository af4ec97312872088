//! Measures how deeply a driver nests the branches of a shader.
//!
//! That is more than the text shows. Mesa inlines all calls, and has no jump for a `return` or a
//! `continue`: what follows a statement with one goes into a further `if`. lavapipe keeps a fixed
//! stack of open branches, and beyond it computes wrong values without an error.

use naga::{Block, Module, Statement};

use crate::error::Refusal;

/// Refuses a module that nests more than `bound` branches and loops.
pub(in crate::evaluator::gpu) fn check_branches(
    module: &Module,
    bound: u32,
) -> Result<(), Refusal> {
    let depth = depth(module);
    if depth <= bound {
        return Ok(());
    }
    Err(Refusal::Shader(format!(
        "its branches are {depth} deep, counting each early `return` and `continue`, and this \
         driver takes {bound}; look the values up in an array, or split the function"
    )))
}

fn depth(module: &Module) -> u32 {
    // naga orders callees before their callers.
    let mut callees = Vec::new();
    for (_, function) in module.functions.iter() {
        callees.push(of_block(&function.body, false, &callees).depth);
    }
    let entries = module.entry_points.iter();
    entries.map(|entry| of_block(&entry.function.body, false, &callees).depth).max().unwrap_or(0)
}

/// What is known of some statements.
#[derive(Clone, Copy, Default)]
struct Branches {
    depth: u32,
    may_return: bool,
    may_continue: bool,
}

impl Branches {
    /// Of statements that lie side by side.
    fn beside(self, other: Self) -> Self {
        Self {
            depth: self.depth.max(other.depth),
            may_return: self.may_return || other.may_return,
            may_continue: self.may_continue || other.may_continue,
        }
    }

    fn deeper(self, levels: u32) -> Self {
        Self { depth: self.depth + levels, ..self }
    }

    /// Within a loop, a `return` becomes a `break`, which needs no `if` around the rest.
    fn nests_the_rest(self, is_in_loop: bool) -> bool {
        self.may_continue || (self.may_return && !is_in_loop)
    }
}

fn of_block(block: &Block, is_in_loop: bool, callees: &[u32]) -> Branches {
    let parts = block.iter().map(|statement| of_statement(statement, is_in_loop, callees));
    in_sequence(parts, is_in_loop)
}

fn in_sequence(parts: impl Iterator<Item = Branches>, is_in_loop: bool) -> Branches {
    let mut all = Branches::default();
    let mut open = 0;
    for part in parts {
        all = all.beside(part.deeper(open));
        open += u32::from(part.nests_the_rest(is_in_loop));
    }
    all
}

fn of_statement(statement: &Statement, is_in_loop: bool, callees: &[u32]) -> Branches {
    let inner = |block| of_block(block, is_in_loop, callees);
    let none = Branches::default();
    match statement {
        Statement::Block(block) => inner(block),
        Statement::If { accept, reject, .. } => inner(accept).beside(inner(reject)).deeper(1),
        // Each case becomes an `if`, and they follow each other.
        Statement::Switch { cases, .. } => {
            in_sequence(cases.iter().map(|case| inner(&case.body).deeper(1)), is_in_loop)
        }
        Statement::Loop { body, continuing, .. } => {
            let both = of_block(body, true, callees).beside(of_block(continuing, true, callees));
            Branches { may_continue: false, ..both.deeper(1) }
        }
        Statement::Call { function, .. } => none.deeper(callees[function.index()]),
        Statement::Return { .. } => Branches { may_return: true, ..none },
        Statement::Continue => Branches { may_continue: true, ..none },
        _ => none,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_exits_and_calls_count_as_nesting() {
        let cases = [
            ("if x > 1 { x = 1; } if x > 2 { x = 2; } if x > 3 { x = 3; }", 1),
            ("if x > 1 { return; } if x > 2 { return; } if x > 3 { x = 3; }", 3),
            ("switch x { case 1 { x = 2; } case 2 { x = 3; } default { x = 4; } }", 1),
            ("switch x { case 1 { return; } case 2 { return; } default { x = 4; } }", 3),
            ("loop { if x > 1 { break; } if x > 2 { return; } if x > 3 { x = 3; } }", 2),
            ("loop { if x > 1 { continue; } if x > 2 { continue; } if x > 3 { break; } }", 4),
            ("loop { if x > 1 { return; } } loop { if x > 2 { return; } }", 3),
            ("loop { if x > 1 { continue; } break; } if x > 2 { if x > 3 { x = 3; } }", 2),
            ("if x > 1 { f(); } f();", 3),
        ];
        for (body, wanted) in cases {
            let text = format!(
                "var<private> x: u32; fn f() {{ if x > 1 {{ if x > 2 {{ x = 0; }} }} }}
                 @compute @workgroup_size(1) fn main() {{ {body} }}"
            );
            assert_eq!(depth(&naga::front::wgsl::parse_str(&text).unwrap()), wanted, "{body}");
        }
    }
}
