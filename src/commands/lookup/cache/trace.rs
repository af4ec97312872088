//! Lists the inputs of an answer in its record.

use super::{Cache, Scope};
use crate::commands::key::input::Inputs;
use crate::limits::MAX_RECORD;
use crate::record::{Evaluated, Root, RootKind, Trace};
use crate::reply::Reply;

/// The approximate encoded size of a [`Root`], excluding its name.
const ROOT_OVERHEAD_BYTES: usize = 40;

impl Cache<'_> {
    /// A reply with the trace by which its record is explained, and retracted for one of its files.
    pub(super) fn traced(&self, reply: Reply, inputs: &Inputs) -> Evaluated {
        Evaluated { reply, trace: Some(self.trace(inputs)), upstream: Vec::new() }
    }

    pub(super) fn trace(&self, inputs: &Inputs) -> Trace {
        let mut roots = vec![self.title()];
        // If not all fit, the project's own files matter most.
        let inside = inputs.iter().filter(|(input, _)| !input.is_outside());
        // Half of a record is left for its other fields.
        let mut bytes_left = MAX_RECORD / 2;
        for (input, fingerprint) in inside.chain(inputs.iter().filter(|(it, _)| it.is_outside())) {
            let root = input.to_root(*fingerprint);
            let Some(rest) = bytes_left.checked_sub(root.name.len() + ROOT_OVERHEAD_BYTES) else {
                // A root for the whole workspace stands for the omitted ones.
                let all: Vec<_> = inputs.iter().map(|(input, it)| input.to_root(*it)).collect();
                roots.push(Root {
                    kind: RootKind::Tree,
                    name: String::new(),
                    fingerprint: Root::digest_of_inputs(&all),
                });
                break;
            };
            bytes_left = rest;
            roots.push(root);
        }
        Trace { roots }
    }

    /// The root by which all records of this command are found. It names only the program, because
    /// records reach other machines and arguments must not.
    pub(super) fn title(&self) -> Root {
        let name = self.question.program.file_name().unwrap_or_default().display().to_string();
        Root { kind: RootKind::Question, name, fingerprint: self.key(Scope::Shared) }
    }
}
