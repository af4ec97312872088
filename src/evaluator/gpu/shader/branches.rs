//! Measures how deeply a driver may nest the branches of a shader.
//!
//! That is more than the text shows. Mesa inlines all calls, and has no jump for a `return`, a
//! `continue`, or the `break` of a loop that runs only once: what follows a statement with one goes
//! into a further `if`. lavapipe keeps a fixed stack of open branches, and beyond it computes wrong
//! values without an error.

use naga::{Block, Module, Statement};

use crate::error::Refusal;

/// Refuses a module that nests more than `bound` branches and loops. Another device may run it.
pub(in crate::evaluator::gpu) fn check_branches(
    module: &Module,
    bound: u32,
) -> Result<(), Refusal> {
    let depth = depth(module);
    if depth <= bound {
        return Ok(());
    }
    Err(Refusal::NoDevice {
        wanted: format!("branches that are {depth} deep"),
        why: format!(
            "this driver takes {bound}, counting each early `return`, `break` and `continue`; \
             look the values up in an array, or split the function"
        ),
    })
}

fn depth(module: &Module) -> u32 {
    // naga orders callees before their callers.
    let mut callees = Vec::new();
    for (_, function) in module.functions.iter() {
        callees.push(of_block(&function.body, &callees).depth);
    }
    let entries = module.entry_points.iter();
    entries.map(|entry| of_block(&entry.function.body, &callees).depth).max().unwrap_or(0)
}

/// What is known of some statements.
#[derive(Clone, Copy, Default)]
struct Branches {
    depth: u32,
    farthest_exit: Option<Exit>,
    /// For each kind of exit, the branches that stay open for what follows. Which of them a driver
    /// closes depends on its optimizations, so all count.
    open: [u32; 3],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Exit {
    Break,
    Continue,
    Return,
}

impl Branches {
    /// With statements that run instead of these.
    fn or(self, other: Self) -> Self {
        Self {
            depth: self.depth.max(other.depth),
            farthest_exit: self.farthest_exit.max(other.farthest_exit),
            open: std::array::from_fn(|exit| self.open[exit] + other.open[exit]),
        }
    }

    /// With statements that run after these.
    fn then(self, next: Self) -> Self {
        self.or(Self { depth: next.depth + self.open.iter().sum::<u32>(), ..next })
    }

    /// As seen from outside of a branch or loop that has these statements.
    fn nested(mut self) -> Self {
        if let Some(exit) = self.farthest_exit {
            self.open[exit as usize] += 1;
        }
        Self { depth: self.depth + 1, ..self }
    }

    /// As seen from outside of a statement that exits up to this one do not leave.
    fn catching(mut self, caught: Exit) -> Self {
        self.open[..=caught as usize].fill(0);
        Self { farthest_exit: self.farthest_exit.filter(|exit| *exit > caught), ..self }
    }
}

fn of_block(block: &Block, callees: &[u32]) -> Branches {
    let parts = block.iter().map(|statement| of_statement(statement, callees));
    parts.fold(Branches::default(), Branches::then)
}

fn of_statement(statement: &Statement, callees: &[u32]) -> Branches {
    let inner = |block| of_block(block, callees);
    let none = Branches::default();
    match statement {
        Statement::Block(block) => inner(block),
        Statement::If { accept, reject, .. } => inner(accept).or(inner(reject)).nested(),
        // Each case becomes an `if`, and they follow each other.
        Statement::Switch { cases, .. } => {
            let cases = cases.iter().map(|case| inner(&case.body).catching(Exit::Break).nested());
            cases.fold(none, Branches::then)
        }
        Statement::Loop { body, continuing, .. } => {
            inner(body).then(inner(continuing)).catching(Exit::Continue).nested()
        }
        Statement::Call { function, .. } => Branches { depth: callees[function.index()], ..none },
        Statement::Break => Branches { farthest_exit: Some(Exit::Break), ..none },
        Statement::Continue => Branches { farthest_exit: Some(Exit::Continue), ..none },
        Statement::Return { .. } => Branches { farthest_exit: Some(Exit::Return), ..none },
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
            ("switch x { case 1 { x = 2; } case 2 { break; } default { x = 4; } }", 1),
            ("switch x { case 1 { return; } case 2 { return; } default { x = 4; } }", 3),
            ("loop { if x > 1 { break; } if x > 2 { return; } if x > 3 { x = 3; } }", 4),
            ("loop { if x > 1 { continue; } if x > 2 { continue; } if x > 3 { break; } }", 4),
            ("loop { if x > 1 { return; } } loop { if x > 2 { return; } }", 4),
            ("{ if x > 1 { return; } if x > 2 { return; } } if x > 3 { x = 3; }", 3),
            ("switch x { case 1 { return; } default { return; } } f();", 4),
            ("loop { if x > 1 { break; } if x > 2 { break; } continuing { f(); } }", 5),
            ("loop { if x > 1 { continue; } break; } if x > 2 { if x > 3 { x = 3; } }", 2),
            ("if x > 1 { f(); } f();", 3),
        ];
        for (body, wanted) in cases {
            // naga would add a `return` to each branch of a last statement.
            let text = format!(
                "var<private> x: u32; fn f() {{ if x > 1 {{ if x > 2 {{ x = 0; }} }} }}
                 @compute @workgroup_size(1) fn main() {{ {body} x = 0; }}"
            );
            assert_eq!(depth(&naga::front::wgsl::parse_str(&text).unwrap()), wanted, "{body}");
        }
    }
}
