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
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Exit {
    Break,
    Continue,
    Return,
}

impl Branches {
    /// Of statements that lie side by side.
    fn beside(self, other: Self) -> Self {
        Self {
            depth: self.depth.max(other.depth),
            farthest_exit: self.farthest_exit.max(other.farthest_exit),
        }
    }

    /// As seen from outside of a statement that exits up to this one do not leave.
    fn within(self, caught: Option<Exit>) -> Self {
        let farthest_exit = self.farthest_exit.filter(|exit| Some(*exit) > caught);
        Self { depth: self.depth + 1, farthest_exit }
    }
}

fn of_block(block: &Block, callees: &[u32]) -> Branches {
    in_sequence(block.iter().map(|statement| of_statement(statement, callees)))
}

fn in_sequence(parts: impl Iterator<Item = Branches>) -> Branches {
    let mut all = Branches::default();
    let mut open = 0;
    for part in parts {
        all = all.beside(Branches { depth: part.depth + open, ..part });
        open += u32::from(part.farthest_exit.is_some());
    }
    all
}

fn of_statement(statement: &Statement, callees: &[u32]) -> Branches {
    let inner = |block| of_block(block, callees);
    let exit = |exit| Branches { depth: 0, farthest_exit: Some(exit) };
    match statement {
        Statement::Block(block) => inner(block),
        Statement::If { accept, reject, .. } => inner(accept).beside(inner(reject)).within(None),
        // Each case becomes an `if`, and they follow each other.
        Statement::Switch { cases, .. } => {
            in_sequence(cases.iter().map(|case| inner(&case.body).within(Some(Exit::Break))))
        }
        Statement::Loop { body, continuing, .. } => {
            inner(body).beside(inner(continuing)).within(Some(Exit::Continue))
        }
        Statement::Call { function, .. } => {
            Branches { depth: callees[function.index()], farthest_exit: None }
        }
        Statement::Break => exit(Exit::Break),
        Statement::Continue => exit(Exit::Continue),
        Statement::Return { .. } => exit(Exit::Return),
        _ => Branches::default(),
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
