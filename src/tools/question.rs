//! The cache keys of tools (memoized functions).
//!
//! What a tool will read is unknown before it runs, so a lookup follows a *chain* of keys, called
//! questions. The first holds only the tool and its arguments. Its recorded answer is a list of
//! dependencies. The caller fingerprints (hashes) them in its own directory and adds them to get
//! the next question, whose answer is another list or the tool's result. For example:
//!
//! - `count("a.txt")` is answered with "depends on the content of `a.txt`";
//! - `count("a.txt")` plus the hash of that content is answered with `42`.
//!
//! Every question is an ordinary [`Request`], so nodes store and share its answer like any other.
//! They store it with a *record*, whose *trace* lists what the tool read, one `Root` per item.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use super::Tool;
use super::nested::{Chosen, DefinitionsByName, has_unchecked_calls};
use super::workspace::{Choice, Workspace};
use crate::client::Host;
use crate::error::{EvalError, LimitHit};
use crate::eval::Origin;
use crate::id::{ContentId, Digest};
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::placement::{MAX_TOOL_DEPTH, TakenCall};
use crate::record::{Root, RootKind, RouteStep};
use crate::reply::Reply;
use crate::request::{Class, Code, Request};

/// Limit on the questions in a chain. Only a tool whose dependencies keep changing reaches it.
pub(super) const MAX_CHAIN_LEN: usize = 32;

/// A lookup that takes longer is taken to wait for a run.
const MAX_WAIT_WITH_JOB: Duration = Duration::from_secs(1);
/// The same before the tool has begun. A wait for absent members must not start a whole `map`.
const MAX_FIRST_WAIT_WITH_JOB: Duration = Duration::from_secs(9);

/// A reply, its origin (computed, memory, disk or a peer), and the question under which it is
/// recorded, if any.
pub(super) type Answered = (Reply, Origin, Option<Question>);

/// A cache key: a tool, its arguments, and zero or more dependencies with their fingerprints.
#[derive(Clone)]
pub(super) struct Question {
    /// Shared, since each future of a lookup holds several questions and copies them when it moves.
    pub(super) request: Arc<Request>,
    /// The hash of `request`.
    pub(super) id: ContentId,
    /// The id of the first question of the chain.
    pub(super) first: ContentId,
    /// All dependencies that were added since the first question.
    pub(super) fingerprints: Arc<Fingerprints>,
    /// What the fingerprints of nested tools among them were made from.
    pub(super) tools: Arc<DefinitionsByName>,
    /// For an entry of a tape, which of those its run has asked.
    pub(super) chosen: Chosen,
    /// The earlier questions of the chain, each with the digest of the list that led on from it.
    pub(super) lists: Vec<(ContentId, Digest)>,
    /// Those of them whose latest list wins, in full, for a refresh to renew.
    pub(super) dated_lists: Vec<Arc<(Request, Reply)>>,
}

impl Question {
    /// The first question of a chain: a tool and its arguments. `request` is that of the tool's
    /// identity.
    pub(super) fn first<A, T, E>(
        tool: &Tool<A, T, E>,
        request: Request,
        arguments: Bytes,
    ) -> Result<Self, EvalError> {
        let mut request = request.class(tool.class.clone()).stdin(arguments);
        request.scope = tool.host.scope_of_questions();
        let id = request.id()?;
        // Naming the enclosing question lets the node detect deadlocks between callers.
        request.options.parent = tool.callers.check(id, &tool.class, &tool.workspace)?;
        let (fingerprints, tools, chosen, lists, dated_lists) = Default::default();
        let request = Arc::new(request);
        Ok(Self { id, first: id, request, fingerprints, tools, chosen, lists, dated_lists })
    }

    pub(super) fn to_request(&self) -> Request {
        self.request.as_ref().clone()
    }

    /// The entry of a record's trace that identifies the call: the id of the first question. After
    /// a cache miss, it finds the records of the same call that were made with other file contents.
    /// It has no name, because records reach other machines and arguments must not.
    pub(super) fn root(&self) -> Root {
        let fingerprint = Digest::from_bytes(*self.first.as_bytes());
        Root { kind: RootKind::Question, name: String::new(), fingerprint }
    }

    /// The next question of the chain, whose key is the hash of this one's key and `added`.
    pub(super) fn extended(&self, mut added: Fingerprints) -> Result<Self, EvalError> {
        let mut next = self.clone();
        if added.is_empty() {
            return Ok(next);
        }
        let request = Arc::make_mut(&mut next.request);
        let Code::Opaque { key, .. } = &mut request.program.code else { return Ok(next) };
        let encoded = postcard::to_vec(&(&*key, &added))
            .map_err(|error| EvalError::Failed(format!("cannot encode dependencies: {error}")))?;
        *key = Bytes::copy_from_slice(Digest::of(&encoded).as_bytes());
        if added.contains_key(&Dependency::nested()) && request.class.is_memoised() {
            // Even a pure tool gets a new result when an inner answer is replaced. This is the
            // class in which the latest answer wins.
            request.class = Class::Observed;
        }
        next.id = next.request.id()?;
        // `self.fingerprints` is usually the smaller map, so it is the one that is copied.
        added.extend(
            self.fingerprints
                .iter()
                .map(|(dependency, fingerprint)| (dependency.clone(), *fingerprint)),
        );
        next.fingerprints = Arc::new(added);
        Ok(next)
    }

    /// Whether this list would add nested calls that cannot be checked.
    pub(super) fn has_unchecked_calls(&self, list: &[Dependency]) -> bool {
        list.iter().any(|dependency| dependency.kind == RootKind::Reply)
            && has_unchecked_calls(self.fingerprints.keys().chain(list))
    }

    /// Notes that this question follows from `list`, the answer to the question `earlier`.
    pub(super) fn after(mut self, earlier: &Self, list: &Reply) -> Self {
        self.lists.push((earlier.id, list.answer()));
        if earlier.request.class == Class::Observed {
            self.dated_lists.push(Arc::new((earlier.to_request(), list.clone())));
        }
        self
    }

    /// The steps to a result of this question at which the latest answer wins. The first question
    /// needs none.
    pub(super) fn route(&self) -> Vec<RouteStep> {
        if self.id == self.first || self.request.class != Class::Observed {
            return Vec::new();
        }
        let dated = &self.lists[self.lists.len() - self.dated_lists.len()..];
        let steps = dated.iter().map(|(id, list)| RouteStep::through(*id, *list));
        steps.chain([RouteStep::end_at(self.id)]).collect()
    }

    /// Notes the definitions of further nested tools.
    pub(super) fn with_tools(mut self, tools: DefinitionsByName) -> Self {
        if !tools.is_empty() {
            Arc::make_mut(&mut self.tools).extend(tools);
        }
        self
    }
}

/// The stack of tools that are waiting in nested calls, outermost first.
#[derive(Clone, Default)]
pub(super) struct CallStack {
    /// For each tool, the id of its first question (the one with its arguments only) and its
    /// directory.
    calls: Vec<(ContentId, Arc<Workspace>)>,
    /// The questions that they have claimed on this node.
    pub(super) claims: Vec<ContentId>,
    /// The question of the innermost tool for which other callers may wait.
    innermost: Option<ContentId>,
    /// The same, if that is the last of them.
    pub(super) claimed: Option<ContentId>,
    /// Set once a tool that the last of them has asked has dropped a call, or seen one fail.
    has_incomplete_answer: Arc<AtomicBool>,
    /// Set if one of them was placed on this node, and so takes one of its jobs. Notifying it gives
    /// the job back.
    pub(super) job: Option<Arc<Notify>>,
    /// Whether the tool that has got that job is running.
    has_begun_job: bool,
}

impl CallStack {
    /// Adds the tool that runs to answer `question`.
    pub(super) fn push(
        mut self,
        question: &Question,
        workspace: &Arc<Workspace>,
        has_claim: bool,
    ) -> Self {
        self.calls.push((question.first, Arc::clone(workspace)));
        self.claimed = has_claim.then_some(question.id);
        self.claims.extend(self.claimed);
        self.innermost = self.claimed.or(self.innermost);
        self.has_begun_job = self.job.is_some();
        Self { has_incomplete_answer: Arc::default(), ..self }
    }

    /// Puts the callers of a peer's call on an empty stack. Their directories are not known here.
    pub(super) fn adopt(&mut self, call: &TakenCall, workspace: &Arc<Workspace>) {
        self.calls = call.terms.callers.iter().map(|id| (*id, Arc::clone(workspace))).collect();
        self.innermost = call.session.filter(|_| !self.calls.is_empty());
    }

    /// Gives the job back during a long wait for a peer or another caller, who may need it.
    pub(super) async fn freeing_job<R>(
        &self,
        host: &Host,
        mut wait: impl Future<Output = R> + Unpin,
    ) -> R {
        if let Some(job) = &self.job {
            let patience =
                if self.has_begun_job { MAX_WAIT_WITH_JOB } else { MAX_FIRST_WAIT_WITH_JOB };
            tokio::select! {
                biased;
                found = &mut wait => return found,
                _ = host.sleep(patience) => job.notify_one(),
            }
        }
        wait.await
    }

    /// Whether one of the tools runs for a peer.
    pub(super) fn is_for_peer(&self) -> bool {
        self.calls.iter().any(|(_, workspace)| workspace.choice() == Choice::Sealed)
    }

    /// Lets a run that is not on this stack wait for the next call. The stack waits for that run.
    #[cfg(feature = "cli")]
    pub(super) fn hold_up(&mut self, run: &Self) {
        self.innermost = run.innermost.or(self.innermost);
    }

    /// Adds a tool that has lost its claim with an earlier node, and claims its question again.
    #[cfg(feature = "cli")]
    pub(super) fn push_resumed(
        &mut self,
        first: ContentId,
        at: Workspace,
        claimed: Option<ContentId>,
    ) {
        self.calls.push((first, Arc::new(at)));
        self.claims.extend(claimed);
        self.innermost = claimed.or(self.innermost);
    }

    pub(super) fn report_incomplete_answer(&self) {
        self.has_incomplete_answer.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_incomplete_answer(&self) -> bool {
        self.has_incomplete_answer.load(Ordering::Relaxed)
    }

    /// Fails if a call with this first question would be recursive or nested too deeply. Otherwise
    /// returns the question that waits for the call.
    fn check(
        &self,
        first: ContentId,
        class: &Class,
        workspace: &Workspace,
    ) -> Result<Option<ContentId>, EvalError> {
        // A tool that runs for each call may do otherwise the next time, as a retry does.
        let is_circle = class.is_memoised()
            && self.calls.iter().any(|(id, at)| *id == first && at.root() == workspace.root());
        if self.calls.len() > MAX_TOOL_DEPTH || is_circle {
            return Err(LimitHit::Depth { bound: MAX_TOOL_DEPTH as u64 }.into());
        }
        Ok(self.innermost)
    }

    pub(super) fn first_questions<C: FromIterator<ContentId>>(&self) -> C {
        self.calls.iter().map(|(first, _)| *first).collect()
    }
}
