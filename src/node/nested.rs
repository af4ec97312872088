//! Nested requests: those that programs make while they run. The node answers them like the
//! requests of any caller.
//!
//! [`Waits`] is the graph of which evaluation on this node waits for which. Invariant: it has no
//! cycle, and no path longer than [`MAX_GRAPH_DEPTH`]. So every nested request ends.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Node;
use super::blocking::block_on_while;
use crate::error::{EvalError, LimitHit};
use crate::eval::{Answer, Eval};
use crate::evaluator::Asker;
use crate::id::ContentId;
use crate::limits::MAX_GRAPH_DEPTH;
use crate::request::{Accept, Request};

/// Which evaluation waits for which, as a graph. Each is named by the id of its question.
#[derive(Default)]
pub(super) struct Waits(Mutex<BTreeMap<ContentId, Vertex>>);

/// An evaluation that waits, or is waited for.
#[derive(Debug, Default)]
struct Vertex {
    /// The longest chain of evaluations that wait for this one.
    depth: usize,
    /// What it waits for, and how often: a question may be evaluated afresh while an earlier
    /// evaluation of it still runs, and both may wait for the same answer.
    waits_for: BTreeMap<ContentId, usize>,
    /// How many edges begin or end here. The vertex is removed with the last one.
    edges: usize,
}

impl Waits {
    fn graph(&self) -> MutexGuard<'_, BTreeMap<ContentId, Vertex>> {
        // No change panics half-way, so a poisoned lock still guards a consistent graph.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn depth(&self, id: ContentId) -> usize {
        self.graph().get(&id).map_or(0, |vertex| vertex.depth)
    }

    /// Notes that `from` waits for `to`, until the result is dropped. Does not block. Refuses what
    /// would make a cycle or too long a path.
    pub(super) fn wait(
        self: &Arc<Self>,
        from: ContentId,
        to: ContentId,
    ) -> Result<Edge, EvalError> {
        let mut graph = self.graph();
        let depth = graph.get(&from).map_or(0, |vertex| vertex.depth) + 1;
        if depth > MAX_GRAPH_DEPTH || has_path(&graph, to, from) {
            return Err(LimitHit::Depth { bound: MAX_GRAPH_DEPTH as u64 }.into());
        }
        let waiting = graph.entry(from).or_default();
        *waiting.waits_for.entry(to).or_default() += 1;
        waiting.edges += 1;
        let wanted = graph.entry(to).or_default();
        wanted.depth = wanted.depth.max(depth);
        wanted.edges += 1;
        Ok(Edge { waits: Arc::clone(self), from, to })
    }
}

fn has_path(graph: &BTreeMap<ContentId, Vertex>, from: ContentId, to: ContentId) -> bool {
    let (mut seen, mut left) = (BTreeSet::new(), vec![from]);
    while let Some(id) = left.pop() {
        if id == to {
            return true;
        }
        if seen.insert(id) {
            left.extend(graph.get(&id).iter().flat_map(|vertex| vertex.waits_for.keys()));
        }
    }
    false
}

/// The note that one evaluation waits for another one. Dropping it removes the note.
pub(super) struct Edge {
    waits: Arc<Waits>,
    from: ContentId,
    to: ContentId,
}

impl Drop for Edge {
    fn drop(&mut self) {
        let mut graph = self.waits.graph();
        if let Some(waiting) = graph.get_mut(&self.from)
            && let Some(count) = waiting.waits_for.get_mut(&self.to)
        {
            *count -= 1;
            if *count == 0 {
                waiting.waits_for.remove(&self.to);
            }
        }
        for id in [self.from, self.to] {
            if let Some(vertex) = graph.get_mut(&id) {
                vertex.edges -= 1;
                if vertex.edges == 0 {
                    graph.remove(&id);
                }
            }
        }
    }
}

/// Answers the requests of one running evaluation.
pub(super) struct NodeAsker {
    pub(super) node: Node,
    /// The question that is being evaluated.
    pub(super) id: ContentId,
    /// Whose answers the callers of this question accept.
    pub(super) accept: Option<Accept>,
}

impl fmt::Debug for NodeAsker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeAsker").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Asker for NodeAsker {
    fn ask(
        &self,
        mut request: Request,
        go_on: &dyn Fn() -> Result<(), EvalError>,
    ) -> Result<Answer, EvalError> {
        Eval::admit(&self.node, &request)?;
        request.options.accept.clone_from(&self.accept);
        request.options.parent = Some(self.id);
        block_on_while(self.node.eval(request), go_on)
    }

    fn depth(&self) -> usize {
        self.node.inner.waits.depth(self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: usize) -> ContentId {
        ContentId::of(&n.to_le_bytes())
    }

    #[test]
    fn cycles_and_long_paths_are_refused_and_dropped_edges_leave_nothing() {
        let waits = Arc::new(Waits::default());
        let too_deep = EvalError::Limit(LimitHit::Depth { bound: MAX_GRAPH_DEPTH as u64 });
        let refused = |from, to| waits.wait(from, to).map(drop).unwrap_err();
        assert_eq!(refused(id(0), id(0)), too_deep, "itself");
        let chain: Vec<_> =
            (0..MAX_GRAPH_DEPTH).map(|n| waits.wait(id(n), id(n + 1)).unwrap()).collect();
        assert_eq!(waits.depth(id(MAX_GRAPH_DEPTH)), MAX_GRAPH_DEPTH);
        assert_eq!(refused(id(MAX_GRAPH_DEPTH), id(1_000)), too_deep, "one deeper");
        assert_eq!(refused(id(3), id(1)), too_deep, "a cycle");
        let again = waits.wait(id(1), id(2)).unwrap();
        drop(again);
        assert_eq!(refused(id(2), id(1)), too_deep, "the first edge is still there");
        drop(chain);
        assert!(waits.graph().is_empty());
        drop(waits.wait(id(2), id(1)).unwrap());
    }
}
