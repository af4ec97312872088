//! How a node answers a question: a [`Request`], named by its hash, the [`ContentId`].
//!
//! This code runs in the caller's task. It *resolves* the request (fills in the inputs that are
//! outputs of other requests), checks permissions, and looks the id up in the cassette, the local
//! store of recorded answers. On a miss it passes the question to the node's event loop, whose
//! state machine (the fabric) fetches the answer from a peer or has it computed. An answer is
//! "held" if this node or a peer has recorded it.
//!
//! An `Answer` is the *reply* (the program's status and output) plus where it came from. The
//! cassette keeps a `Record` of each answer in the *ledger*, its log on disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[cfg(feature = "bucket")]
use futures::FutureExt;
use tokio::sync::{mpsc, oneshot};

use super::blocking::block_on;
use super::driver::Event;
use super::limits::{EVENT_QUEUE_CAPACITY, MAX_INLINE_HASH_BYTES, queue_full_error};
use super::nested::max_depth;
use super::{Node, inputs, records};
use crate::cassette::{Lookup, Memo, Tier};
use crate::error::{EvalError, NotHeld, Refusal};
use crate::eval::{Answer, AnswerFuture, Eval, Origin};
use crate::fabric::{CallerId, CallerQuestion, Delay, Delivery, ExtendedInput};
use crate::id::ContentId;
use crate::message::Topic;
use crate::record::{Record, Resolved, Trace};
use crate::reply::{BlobRef, Payload};
use crate::request::{Accept, AnswerFrom, Class, Engine, Request, Terms};
use crate::simulated::{Ended, Operation, Traced};

impl Eval for Node {
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        let granted = &self.inner.granted_capabilities;
        match request.capabilities.iter().find(|capability| !granted.contains(capability)) {
            Some(refused) => Err(Refusal::Capability(refused.to_string()).into()),
            None => self.inner.evaluators.admit(request),
        }
    }

    fn eval(&self, request: Request) -> AnswerFuture<'_> {
        // Depth 0: this request is not an input of another one.
        Box::pin(async move {
            if request.program.engine != Engine::Gpu {
                return self.answer_counted(request).await;
            }
            Box::pin(self.answer_gpu_request(request)).await
        })
    }
}

impl Node {
    /// As [`Eval::eval`], for callers without an async runtime: this thread waits. Do not call it
    /// in async code, where it blocks other tasks.
    pub fn eval_blocking(&self, request: Request) -> Result<Answer, EvalError> {
        block_on(self.eval(request))
    }

    /// Puts this node's store in front of anything that answers requests. A request is passed to
    /// `inner` only if this node holds no answer, and the reply is recorded. Unlike with an
    /// [evaluator](super::NodeBuilder::evaluator), peers are not asked, and concurrent callers do
    /// not wait for each other. The result keeps the node running.
    pub fn cached<E: Eval>(&self, inner: E) -> impl Eval + use<E> {
        let node = self.clone();
        Memo::new(inner, self.inner.recorder.clone(), self.id(), move || node.unix_micros())
    }

    /// A recorded answer to a question of which only the id is known, from this node or its peers.
    pub async fn get(&self, id: ContentId) -> Result<Answer, EvalError> {
        self.get_accepted(id, self.inner.accept.clone()).await
    }

    /// Like [`Self::get`], but only an answer that was computed by a node that `accept` allows.
    pub(super) async fn get_accepted(
        &self,
        id: ContentId,
        accept: Accept,
    ) -> Result<Answer, EvalError> {
        self.look_up_or_fetch(id, accept, Terms::default(), None).await
    }

    /// Like [`Self::get`], for a caller that checks an answer which a tool has used. Without
    /// `accept`, the node's own setting holds.
    pub(crate) async fn get_on_terms(
        &self,
        id: ContentId,
        accept: Option<Accept>,
        terms: Terms,
    ) -> Result<Answer, EvalError> {
        /// Such a caller waits for an evaluation that is under way. That may in turn wait for the
        /// caller, and no graph of waits knows of it.
        const TIMEOUT: Duration = Duration::from_mins(1);
        let accept = accept.unwrap_or_else(|| self.inner.accept.clone());
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            bucket.catch_up().await;
        }
        if !self.refutations(&[Topic::of(id)], &accept).is_empty() {
            return Err(EvalError::NotHeld { id, why: NotHeld::Retracted });
        }
        self.look_up_or_fetch(id, accept, terms, Some(TIMEOUT)).await
    }

    /// What the callers of a question wait for. Without `accept`, the node's own setting holds.
    pub(super) async fn delay(
        &self,
        id: ContentId,
        accept: Option<Accept>,
    ) -> Result<Option<Delay>, EvalError> {
        let accept = accept.unwrap_or_else(|| self.inner.accept.clone());
        self.inspect(move |driver| driver.fabric.delay(driver.clock.now(), id, &accept)).await
    }

    async fn look_up_or_fetch(
        &self,
        id: ContentId,
        accept: Accept,
        terms: Terms,
        timeout: Option<Duration>,
    ) -> Result<Answer, EvalError> {
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            let ask = || self.get_nearby(id, accept.clone(), terms, timeout).boxed();
            return Box::pin(bucket.answer(id, None, &accept, terms, &ask)).await;
        }
        self.get_nearby(id, accept, terms, timeout).await
    }

    /// The answer of this node or a peer.
    async fn get_nearby(
        &self,
        id: ContentId,
        accept: Accept,
        terms: Terms,
        timeout: Option<Duration>,
    ) -> Result<Answer, EvalError> {
        let traced = Traced::begin(Operation::Ask(id, None));
        let terms = self.without_replaced(id, &accept, terms);
        let miss = match self.look_up(id, &accept, terms).await {
            Ok(Err(miss)) => miss,
            Ok(Ok(answer)) => return ended(traced, Ok(answer)),
            Err(error) => return ended(traced, Err(error)),
        };
        let question = CallerQuestion {
            caller: self.next_caller_id(),
            id,
            request: None,
            answer_from: AnswerFrom::HeldOnly,
            accept,
            timeout,
            is_nested: false,
        };
        ended(traced, self.ask_loop(question, terms, miss).await)
    }

    /// Answers a caller's request, and counts the hit or miss.
    pub(super) async fn answer_counted(&self, request: Request) -> Result<Answer, EvalError> {
        let count = self.counter(&request);
        self.answer_request(request, 0).await.inspect(|answer| count(answer, false))
    }

    /// Answers a request. An input may be the output of another request, which is answered
    /// recursively; `depth` is the depth of that recursion.
    pub(super) async fn answer_request(
        &self,
        request: Request,
        depth: usize,
    ) -> Result<Answer, EvalError> {
        let resolved = Arc::new(self.resolve(request, depth).await?);
        self.answer_resolved(self.id_of(&resolved).await?, resolved).await
    }

    /// Fills in the inputs and options that a request leaves to the node, and checks it.
    pub(super) async fn resolve(
        &self,
        mut request: Request,
        depth: usize,
    ) -> Result<Resolved, EvalError> {
        request.options.accept.get_or_insert_with(|| self.inner.accept.clone());
        let resolved = inputs::resolve(self, request, depth).await?;
        self.admit(&resolved.request)?;
        Ok(resolved)
    }

    /// Answers the result of [`Self::resolve`].
    pub(super) async fn answer_resolved(
        &self,
        id: ContentId,
        resolved: Arc<Resolved>,
    ) -> Result<Answer, EvalError> {
        // The callers of tools state their terms.
        let Request { class, program, .. } = &resolved.request;
        let is_paid = *class == Class::Observed
            && program.engine != Engine::Tool
            && resolved.request.options.answer_from != AnswerFrom::HeldOnly;
        self.answer_on_terms(id, resolved, Terms { is_paid, ..Terms::default() }).await
    }

    /// As [`Self::answer_resolved`], on these terms.
    pub(super) async fn answer_on_terms(
        &self,
        id: ContentId,
        resolved: Arc<Resolved>,
        terms: Terms,
    ) -> Result<Answer, EvalError> {
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            let accept = resolved.request.options.accept.clone().unwrap_or_default();
            let ask = || self.look_up_or_ask(id, Arc::clone(&resolved), terms).boxed();
            return Box::pin(bucket.answer(id, Some(&resolved.request), &accept, terms, &ask))
                .await;
        }
        let traced = Traced::begin(Operation::Ask(id, Some(&resolved.request)));
        ended(traced, self.look_up_or_ask(id, resolved, terms).await)
    }

    async fn look_up_or_ask(
        &self,
        id: ContentId,
        resolved: Arc<Resolved>,
        terms: Terms,
    ) -> Result<Answer, EvalError> {
        let accept = resolved.request.options.accept.clone().unwrap_or_default();
        let terms = self.without_replaced(id, &accept, terms);
        let mut miss = NotHeld::NeverSeen;
        if resolved.request.accepts_recorded() {
            match self.look_up(id, &accept, terms).await? {
                Ok(answer) => return Ok(answer),
                Err(why) => miss = why,
            }
            // The caller also accepts a recorded answer from another kind of GPU.
            #[cfg(feature = "gpu")]
            if resolved.request.options.approximate
                && let Some(answer) =
                    self.approximate_answer(&resolved.request, id, &accept).await?
            {
                return Ok(answer);
            }
        }
        if resolved.request.options.answer_from != AnswerFrom::HeldOnly
            && let Some(missing) = self.missing_payload(&resolved).await?
        {
            // The program cannot run without this input, but a peer may hold the answer. Pass on
            // only the id: concurrent callers share one evaluation, and if it used this incomplete
            // request, it would also fail those who did supply the input.
            let accepts_recorded = resolved.request.accepts_recorded();
            if !accepts_recorded || self.holders(id).await?.nodes.is_empty() {
                return Err(EvalError::InputMissing(missing));
            }
            let question = CallerQuestion::new(self.next_caller_id(), id, resolved);
            let question =
                CallerQuestion { answer_from: AnswerFrom::HeldOnly, request: None, ..question };
            return match self.ask_loop(question, terms, miss).await {
                Err(EvalError::NotHeld { .. }) => Err(EvalError::InputMissing(missing)),
                answer => answer,
            };
        }
        if resolved.request.options.must_record {
            self.check_recordable(&resolved.request.class).await?;
        }
        let parent = resolved.request.options.parent;
        // If a running program made this request, add an edge to the wait-for graph until it is
        // answered. This fails if the edge would close a cycle.
        let max_depth = max_depth(resolved.request.program.engine);
        let _edge =
            parent.map(|outer| self.inner.waits.add_edge(outer, id, max_depth)).transpose()?;
        let mut question = CallerQuestion::new(self.next_caller_id(), id, Arc::clone(&resolved));
        if parent.is_some() && resolved.request.class.is_memoised() {
            // A mere lookup waits for a run too, and so can be part of a circle across nodes.
            question.request = Some(resolved);
        }
        self.ask_loop(CallerQuestion { is_nested: parent.is_some(), ..question }, terms, miss).await
    }

    /// The answer that this node itself has on these terms.
    pub(super) async fn held_answer(
        &self,
        id: ContentId,
        accept: &Accept,
        terms: Terms,
    ) -> Result<Option<Answer>, EvalError> {
        Ok(self.look_up(id, accept, self.without_replaced(id, accept, terms)).await?.ok())
    }

    /// Tightens the terms, so that they exclude labelled observations that were replaced.
    fn without_replaced(&self, id: ContentId, accept: &Accept, terms: Terms) -> Terms {
        let not_before = terms.not_before.max(self.cassette().first_current_time(id, accept));
        Terms { not_before, ..terms }
    }

    /// A program or input that the request gives by digest and that this node cannot read. Probes
    /// one byte of each.
    async fn missing_payload(&self, resolved: &Resolved) -> Result<Option<BlobRef>, EvalError> {
        let references = resolved.request.payloads().filter_map(|payload| match payload {
            Payload::Stored(blob) => Some(*blob),
            Payload::Inline(_) => None,
        });
        let references: Vec<_> = references.collect();
        if references.is_empty() {
            return Ok(None);
        }
        let cassette = self.cassette().clone();
        let is_missing =
            move |blob: &BlobRef| !matches!(cassette.blob_range(*blob, 0, 1), Ok(Some(_)));
        self.run_blocking(move || Ok(references.into_iter().find(is_missing))).await
    }

    /// Fails if an answer cannot be recorded now: its reproducibility class rules that out, or the
    /// ledger is not writable.
    async fn check_recordable(&self, class: &Class) -> Result<(), EvalError> {
        if *class == Class::Volatile {
            return Err(EvalError::Ledger("volatile answers are never recorded".to_owned()));
        }
        let ledger = self.cassette().ledger().clone();
        let check = move || ledger.check_writable().map_err(records::ledger_error);
        self.run_blocking(check).await
    }

    /// The id of a request. Large inputs are hashed on a blocking thread.
    pub(super) async fn id_of(&self, resolved: &Arc<Resolved>) -> Result<ContentId, EvalError> {
        let inline = resolved.request.payloads().filter_map(Payload::bytes);
        if inline.map(|bytes| bytes.len() as u64).sum::<u64>() <= MAX_INLINE_HASH_BYTES {
            return Ok(resolved.request.id()?);
        }
        let resolved = Arc::clone(resolved);
        self.run_blocking(move || Ok(resolved.request.id()?)).await
    }

    /// Looks an answer up in the cassette: first in memory, then, on a blocking thread, on disk.
    /// The inner error says why there is none.
    async fn look_up(
        &self,
        id: ContentId,
        accept: &Accept,
        terms: Terms,
    ) -> Result<Result<Answer, NotHeld>, EvalError> {
        let (cassette, me, accept) = (self.cassette().clone(), self.id(), accept.clone());
        let accepts = move |record: &Record| {
            record.is_accepted(me, &accept) && record.observed_at >= terms.not_before
        };
        let cached = cassette.lookup_cached(id).filter(|held| accepts(held.record()));
        let held = if let Some(held) = cached {
            held
        } else {
            let look_up = move || {
                let found = cassette.lookup_with(id, u64::MAX, terms.not_before, accepts);
                found.map_err(|error| EvalError::Ledger(error.to_string()))
            };
            match self.run_blocking(look_up).await? {
                Lookup::Hit(held) => held,
                Lookup::Miss(why) => return Ok(Err(why)),
            }
        };
        self.compare_with_members(held.record(), terms);
        let origin = match held.tier {
            Tier::Ram => Origin::Ram,
            Tier::Disk => Origin::Disk,
        };
        let made_at = held.record().made_at();
        let reply = held.into_reply().for_caller(terms, made_at);
        Ok(Ok(self.answer(id, Delivery { reply, origin, recorded: true })))
    }

    /// Has the loop look for later observations of a tool that was a hit. The hit does not wait.
    fn compare_with_members(&self, record: &Record, terms: Terms) {
        let is_of_tool = || terms.is_paid || record.trace.as_ref().and_then(Trace::call).is_some();
        let events = &self.inner.events;
        // A busy loop keeps its queue for misses, and a later hit tries again.
        let has_room = || events.capacity() > EVENT_QUEUE_CAPACITY / 4 * 3;
        if record.class == Class::Observed && is_of_tool() && self.is_in_fleet() && has_room() {
            let used = ExtendedInput::ObservationUsed(record.request, record.observed_at);
            drop(events.try_send(Event::Extended(used)));
        }
    }

    /// Builds the caller's [`Answer`], and updates the cache hit counters.
    fn answer(&self, id: ContentId, delivery: Delivery) -> Answer {
        let Delivery { reply, origin, recorded } = delivery;
        match origin {
            Origin::Ram => self.inner.ram_hits.fetch_add(1, Ordering::Relaxed),
            Origin::Disk => self.inner.disk_hits.fetch_add(1, Ordering::Relaxed),
            Origin::Computed | Origin::Peer(_) => 0,
        };
        Answer { id, reply, origin, recorded }
    }

    fn next_caller_id(&self) -> CallerId {
        CallerId(self.inner.next_caller_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Passes a question to the event loop and waits for the answer. `miss` says why the cassette
    /// has none, and becomes the reason in a `NotHeld` error.
    async fn ask_loop(
        &self,
        question: CallerQuestion,
        terms: Terms,
        miss: NotHeld,
    ) -> Result<Answer, EvalError> {
        let id = question.id;
        let mut guard =
            AbandonOnDrop { events: &self.inner.events, caller_id: Some(question.caller) };
        let outcome = self.call(|responder| Event::Ask(question, terms, responder)).await;
        guard.caller_id = None;
        match outcome.flatten() {
            Ok(delivery) => Ok(self.answer(id, delivery)),
            // The fabric knows only that no other node has an answer.
            Err(EvalError::NotHeld { .. }) => Err(EvalError::NotHeld { id, why: miss }),
            Err(error) => Err(error),
        }
    }

    /// Sends the loop an event and waits for the response. `make_event` is given the channel on
    /// which to respond.
    pub(super) async fn call<T>(
        &self,
        make_event: impl FnOnce(oneshot::Sender<T>) -> Event,
    ) -> Result<T, EvalError> {
        let events = &self.inner.events;
        let (responder, response) = oneshot::channel();
        events.try_send(make_event(responder)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => queue_full_error(),
            mpsc::error::TrySendError::Closed(_) => EvalError::Closed,
        })?;
        tokio::select! {
            biased;
            response = response => response.map_err(|_| EvalError::Closed),
            // The loop has ended. Nobody takes the event out of the queue any more.
            () = events.closed() => Err(EvalError::Closed),
        }
    }
}

/// Shows the outcome of a caller's request to the simulator.
fn ended(traced: Traced, outcome: Result<Answer, EvalError>) -> Result<Answer, EvalError> {
    traced.end(|| match &outcome {
        Ok(Answer { reply, origin, recorded, .. }) => {
            Ended::Answered { answer: reply.answer(), origin: *origin, is_recorded: *recorded }
        }
        Err(error) => Ended::Failed(error.clone()),
    });
    outcome
}

/// Tells the loop if a caller's future is dropped. Disarmed by setting the id to `None`.
struct AbandonOnDrop<'a> {
    events: &'a mpsc::Sender<Event>,
    caller_id: Option<CallerId>,
}

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(caller_id) = self.caller_id {
            // If the queue is full, the evaluation goes on and nobody gets its answer.
            let _ = self.events.try_send(Event::Abandon(caller_id));
        }
    }
}
