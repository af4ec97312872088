//! Nested requests: those that programs make while they run. The node answers them like the
//! requests of any caller.
//!
//! [`WaitGraph`] is the graph of which evaluation on this node waits for which. Concurrent callers
//! of the same question (request id) share one evaluation, so a cycle would be a deadlock. A
//! request is refused if it would close a cycle, or nest deeper than [`max_depth`].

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
use crate::placement::MAX_TOOL_DEPTH;
use crate::request::{Accept, Engine, Request};

/// How deep a request for this engine may be nested.
pub(super) fn max_depth(engine: Engine) -> usize {
    if engine == Engine::Tool { MAX_TOOL_DEPTH } else { MAX_GRAPH_DEPTH }
}

/// Which evaluation waits for which, as a graph. Each is named by the id of its question.
#[derive(Default)]
pub(super) struct WaitGraph(Mutex<BTreeMap<ContentId, Vertex>>);

/// An evaluation that waits, or is waited for.
#[derive(Debug, Default)]
struct Vertex {
    /// The deepest nesting level at which it has been requested; 0 for an outermost evaluation.
    depth: usize,
    /// Its outgoing edges, each with a count: a question may be evaluated again while an earlier
    /// evaluation of it still runs, and both may wait for the same answer.
    waits_for: BTreeMap<ContentId, usize>,
    /// How many edges begin or end here. The vertex is removed with the last one.
    edges: usize,
}

impl WaitGraph {
    fn graph(&self) -> MutexGuard<'_, BTreeMap<ContentId, Vertex>> {
        // No change panics half-way, so a poisoned lock still guards a consistent graph.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn depth(&self, id: ContentId) -> usize {
        self.graph().get(&id).map_or(0, |vertex| vertex.depth)
    }

    /// Notes that `from` waits for `to`, until the returned edge is dropped. Does not itself wait.
    /// A cycle is nesting without end, so it fails with the same error as a path that is too long.
    pub(super) fn add_edge(
        self: &Arc<Self>,
        from: ContentId,
        to: ContentId,
        max_depth: usize,
    ) -> Result<Edge, EvalError> {
        let mut graph = self.graph();
        let depth = graph.get(&from).map_or(0, |vertex| vertex.depth) + 1;
        if depth > max_depth || has_path(&graph, to, from) {
            return Err(LimitHit::Depth { bound: max_depth as u64 }.into());
        }
        let waiting = graph.entry(from).or_default();
        *waiting.waits_for.entry(to).or_default() += 1;
        waiting.edges += 1;
        let awaited = graph.entry(to).or_default();
        awaited.depth = awaited.depth.max(depth);
        awaited.edges += 1;
        Ok(Edge { waits: Arc::clone(self), from, to })
    }
}

fn has_path(graph: &BTreeMap<ContentId, Vertex>, from: ContentId, to: ContentId) -> bool {
    let (mut seen, mut stack) = (BTreeSet::new(), vec![from]);
    while let Some(id) = stack.pop() {
        if id == to {
            return true;
        }
        if seen.insert(id) {
            stack.extend(graph.get(&id).iter().flat_map(|vertex| vertex.waits_for.keys()));
        }
    }
    false
}

/// An edge of the graph, which is removed on drop.
pub(super) struct Edge {
    waits: Arc<WaitGraph>,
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

/// Answers the nested requests of one running evaluation, blocking its thread meanwhile.
pub(super) struct NodeAsker {
    pub(super) node: Node,
    /// The question that is being evaluated.
    pub(super) id: ContentId,
    /// Which nodes' answers the outer request accepts. Nested requests inherit this.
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
        check_cancelled: &dyn Fn() -> Result<(), EvalError>,
    ) -> Result<Answer, EvalError> {
        // Refuse the request if it needs a capability that this node does not grant, or if its
        // evaluator rejects it.
        Eval::admit(&self.node, &request)?;
        request.options.accept.clone_from(&self.accept);
        // This makes `eval` add the edge to the `WaitGraph`.
        request.options.parent = Some(self.id);
        block_on_while(self.node.eval(request), check_cancelled)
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
        let waits = Arc::new(WaitGraph::default());
        let too_deep = EvalError::Limit(LimitHit::Depth { bound: MAX_GRAPH_DEPTH as u64 });
        let add_edge = |from, to| waits.add_edge(from, to, MAX_GRAPH_DEPTH);
        let refused = |from, to| add_edge(from, to).map(drop).unwrap_err();
        assert_eq!(refused(id(0), id(0)), too_deep, "itself");
        let chain: Vec<_> =
            (0..MAX_GRAPH_DEPTH).map(|n| add_edge(id(n), id(n + 1)).unwrap()).collect();
        assert_eq!(waits.depth(id(MAX_GRAPH_DEPTH)), MAX_GRAPH_DEPTH);
        assert_eq!(refused(id(MAX_GRAPH_DEPTH), id(1_000)), too_deep, "one deeper");
        assert_eq!(refused(id(3), id(1)), too_deep, "a cycle");
        let again = add_edge(id(1), id(2)).unwrap();
        drop(again);
        assert_eq!(refused(id(2), id(1)), too_deep, "the first edge is still there");
        drop(chain);
        assert!(waits.graph().is_empty());
        drop(add_edge(id(2), id(1)).unwrap());
    }
}
