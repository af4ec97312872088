//! Runs tools on other members of the fleet, and for them.
//!
//! A peer only fills the cache. The caller then looks the result up as usual, so it never uses one
//! that depends on the peer's files or variables.

use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::call::direct::Caller;
use super::encoding::{self, Encoded};
use super::lookup::{Asked, Rejected};
use super::question::{Answered, Question};
use super::workspace::{Choice, Workspace};
use super::{Called, NoAnswer, Tool, ToolFailure, decode};
use crate::client::Host;
use crate::client::stream_reader::Source;
use crate::error::{EvalError, NotHeld, Refusal};
use crate::eval::{Answer, Origin};
use crate::id::ContentId;
use crate::memo::dependency::{Dependency, NESTED, RESULT_ENCODING};
use crate::node::Pending;
use crate::node::activity::Reason;
use crate::node::control::calls;
use crate::node::streams::random_name;
use crate::placement::{CallTerms, Place, Report, TakenCall, tool_key};
use crate::record::RootKind;
use crate::request::{Accept, AnswerFrom, Class, Request, Terms};
use crate::stream::protocol::{Op, Outcome};

const RAN_AGAIN: &str = "was given to a peer, and has run here as well; a peer finds no files, and \
    must offer it with the same variables and inner tools and no other `accept`, and keeps what \
    only this node has forgotten";
const NOT_PLACED: &str = "has run here and not on its peer, which would not find the files that \
    earlier runs have read";

/// What a call finds before it is placed.
enum Recorded {
    Nothing,
    Usable(Box<Answered>),
    /// The first question has an answer, which leads to no usable reply.
    Outdated {
        suits_peer: bool,
        rejected: Option<Box<Rejected>>,
    },
}

/// While this exists, members of the fleet can have a tool run here; see [`Tool::offer`].
#[must_use = "dropping it withdraws the offer"]
pub struct Offered {
    _task: Pending<()>,
}

impl<A, T, E> Tool<A, T, E>
where
    A: Serialize + DeserializeOwned + Send + 'static,
    T: DeserializeOwned + Send + 'static,
    E: DeserializeOwned + Send + 'static,
{
    /// Runs this tool for the members of the fleet, with any arguments and with the credentials of
    /// this process. It must be [`pure`](Self::pure) or [`observed`](Self::observed). In their
    /// calls it finds no files.
    pub async fn offer(&self) -> Result<Offered, EvalError> {
        if !self.class.is_memoised() || !self.records_without_dependencies {
            let why = "only a pure or observed tool can be offered".to_owned();
            return Err(Refusal::Arguments(why).into());
        }
        let key = tool_key(&self.asked(Encoded::new(&())?, true).await?.first.request);
        let (offer, host) = (random_name()?, self.host.clone());
        let here = self.place(Place::Here);
        let tool = Self { workspace: Arc::new(nowhere(offer)), ..here };
        take_call(&host, offer, key).await?;
        let serve = async move {
            let mut serving = JoinSet::new();
            loop {
                while serving.try_join_next().is_some() {}
                match take_call(&host, offer, key).await {
                    Ok(Some(call)) => {
                        drop(serving.spawn(tool.on_terms_of(&call).serve_in_job(offer, call)))
                    }
                    Ok(None) => {}
                    // Another process may be taking the node over.
                    Err(_) if host.sleep(Duration::from_secs(1)).await => {}
                    Err(_) => break,
                }
            }
        };
        Ok(Offered { _task: Pending::spawn(&self.host.runtime(), serve) })
    }

    /// The same tool, which uses no answer that a peer's caller would reject.
    fn on_terms_of(&self, call: &TakenCall) -> Self {
        let (mut tool, terms) = (self.clone(), &call.terms);
        tool.callers.adopt(call, &self.workspace);
        if terms.accept != Accept::Members && self.host.accepted().is_none() {
            tool.host = tool.host.accept(terms.accept.clone());
        }
        // If this clock is behind even that, the caller would reject a new answer too.
        if let Some(age) = terms.not_before.and_then(|it| self.host.now().checked_sub(it)) {
            let age = Duration::from_micros(age);
            tool.host = tool.host.max_age(self.host.age_limit().map_or(age, |own| own.min(age)));
        }
        tool
    }

    async fn serve_in_job(self, offer: ContentId, call: TakenCall) {
        let (job, session) = (Arc::<Notify>::default(), call.session);
        let mut serving = Box::pin(self.with_job(Arc::clone(&job)).serve(offer, call));
        tokio::select! {
            biased;
            () = &mut serving => return,
            () = job.notified() => {}
        }
        if let Some(session) = session {
            drop(self.host.call(calls::release_job(session)).await);
        }
        serving.await;
    }

    async fn serve(self, offer: ContentId, TakenCall { number, arguments, .. }: TakenCall) {
        // Decoded and encoded again, because a peer's bytes need not be canonical.
        let arguments =
            encoding::decode::<A>(&arguments).ok().and_then(|it| Encoded::new(&it).ok());
        let error = match arguments {
            None => Some("the arguments have another type"),
            Some(arguments) => match self.answer_encoded(arguments).await {
                Ok((.., Some(_))) => None,
                Ok((reply, ..)) if reply.status.is_ok() => Some("its result cannot be cached"),
                // The text of a tool's error may hold anything.
                _ => Some("the tool failed"),
            },
        };
        let error = error.map(str::to_owned);
        drop(self.host.call(calls::finish_call(offer, number, error)).await);
    }

    /// Calls the tool with each of the arguments, here and on all members that
    /// [offer](Self::offer) it and have a free job. The results come in the same order.
    pub fn map<I>(
        &self,
        arguments: I,
    ) -> impl Stream<Item = Result<Called<T>, ToolFailure<E>>> + Unpin + use<A, T, E, I>
    where
        I: IntoIterator<Item = A>,
    {
        let caller = Caller::current();
        let reader = caller.clone();
        let tool = Arc::new(self.place(Place::Anywhere));
        let start = move |arguments| {
            let (tool, arguments) = (Arc::clone(&tool), Encoded::new(&arguments));
            let caller = caller.clone();
            caller.begin();
            async move {
                let (reply, origin, question) = caller.answer(&tool, arguments?).await?;
                decode(&reply, origin, question.map(|question| question.id))
            }
        };
        reader.receive_all(self.host.in_order(arguments, start, |error| Err(error.into())))
    }
}

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// The same tool, which on a miss runs in this place. A peer must [offer](Self::offer) it.
    #[must_use]
    pub fn place(&self, place: Place) -> Self {
        Self { place, ..self.clone() }
    }

    /// The same tool for a call that has got one of this node's jobs.
    fn with_job(&self, job: Arc<Notify>) -> Self {
        let mut tool = self.clone();
        tool.callers.job = Some(job);
        tool
    }

    /// As `shared_answer`. Dropping `placing` frees the job.
    async fn answer_in_job(
        &self,
        asked: &Asked,
        placing: impl Sized,
    ) -> Result<Answered, EvalError> {
        let job = Arc::<Notify>::default();
        let tool = self.with_job(Arc::clone(&job));
        let mut answering = Box::pin(tool.shared_answer(asked));
        tokio::select! {
            biased;
            answered = &mut answering => return answered,
            () = job.notified() => drop(placing),
        }
        answering.await
    }

    async fn may_run_here(&self) -> Result<bool, EvalError> {
        let me = self.host.id().await?;
        Ok(match self.place {
            Place::Here | Place::Anywhere => true,
            Place::Node(node) => node == me,
            // If it is away, the cache may still answer.
            Place::Home => self.host.call(calls::home()).await.is_ok_and(|home| home == me),
        })
    }

    async fn recorded(&self, asked: &Asked) -> Result<Recorded, EvalError> {
        let may_expire = self.host.age_limit().is_some();
        if self.place == Place::Anywhere && self.watcher.is_some() && !may_expire {
            // This lookup would wait for the end of a run whose items the caller could watch.
            return Ok(Recorded::Nothing);
        }
        let (rejected, question) = match self.find(asked).await? {
            (_, Ok(hit)) if self.is_usable(&hit, asked).await? => {
                return Ok(Recorded::Usable(Box::new(hit.answered())));
            }
            (_, Ok(hit)) => match self.renewed_by_peer(&hit, asked).await? {
                Some(renewed) => return Ok(Recorded::Usable(Box::new(renewed.answered()))),
                None => (self.reject(&hit).await?, hit.question),
            },
            (last, Err(_)) if last.id == asked.first.id => return Ok(Recorded::Nothing),
            // The list of dependencies outlasts a retracted reply.
            (last, Err(_)) => (None, last),
        };
        Ok(Recorded::Outdated { suits_peer: self.suits_peer(&question).await?, rejected })
    }

    /// Whether a peer, which finds no files, may come to the same question.
    async fn suits_peer(&self, question: &Question) -> Result<bool, EvalError> {
        let mut inputs = question.fingerprints.as_ref().clone();
        inputs.retain(|it, _| {
            it.tool().is_none()
                && !(it.kind == RootKind::External
                    && [NESTED, RESULT_ENCODING].contains(&&*it.name))
        });
        // Only a named peer is worth the risk that its variables differ.
        if inputs.is_empty() || self.place == Place::Anywhere {
            return Ok(inputs.is_empty());
        }
        let nowhere = nowhere(random_name()?);
        let compare = move || {
            inputs.iter().all(|(input, here)| {
                nowhere.locate(input).is_none() && nowhere.fingerprint(input) == *here
            })
        };
        self.host.blocking(compare).await
    }

    /// Ends with the answer to the first question, unless this node is to run the tool.
    async fn run_in_place(
        &self,
        session: ContentId,
        place: Place,
        request: Request,
        asked: &Asked,
    ) -> Result<(Answer, Report), EvalError> {
        let terms = CallTerms {
            callers: self.callers.first_questions(),
            not_before: self.host.age_limit().map(|age| Terms::earliest(asked.began, Some(age))),
            ..CallTerms::default()
        };
        let on_terms = calls::place_tool(session, place, request.clone(), terms);
        Ok(match self.host.call_if_known(on_terms).await? {
            Some(placed) => placed,
            None => self.host.call(calls::run(session, place, request, false)).await?,
        })
    }

    /// As `shared_answer`, once a peer has computed the result or this node has a free job.
    pub(super) async fn placed_answer(&self, asked: &Asked) -> Result<Answered, NoAnswer> {
        if self.callers.job.is_some() && self.may_run_here().await? {
            // It would wait for a job that its callers may have taken.
            return Ok(Box::pin(self.place(Place::Here).shared_answer(asked)).await?);
        }
        let (place, from, rejected) = match self.freeing_job(Box::pin(self.recorded(asked))).await?
        {
            Recorded::Usable(answered) => return Ok(*answered),
            // The node would take it for a hit, and the tool would then run here, without a job.
            Recorded::Outdated { suits_peer: true, rejected } => {
                (self.place, AnswerFrom::ComputedOnly, rejected)
            }
            Recorded::Outdated { .. } if self.may_run_here().await? => {
                (Place::Node(self.host.id().await?), AnswerFrom::ComputedOnly, None)
            }
            Recorded::Outdated { .. } | Recorded::Nothing => {
                (self.place, AnswerFrom::Anywhere, None)
            }
        };
        self.freeing_job(Box::pin(self.place_miss(asked, place, from, rejected))).await
    }

    async fn place_miss(
        &self,
        asked: &Asked,
        place: Place,
        from: AnswerFrom,
        rejected: Option<Box<Rejected>>,
    ) -> Result<Answered, NoAnswer> {
        let (host, session) = (&self.host, random_name()?);
        let mut request = asked.first.to_request().answer_from(from);
        request.options.accept = self.host.accepted();
        if let Some(watcher) = &self.watcher {
            watcher.send_replace(Source::Node(session));
        }
        // The job is taken for as long as this call lasts.
        let mut placing = Box::pin(self.run_in_place(session, place, request, asked));
        let turn = async {
            while host.operate(session, None, Op::Wait).await.is_ok_and(|it| it != Outcome::Done) {}
        };
        let fetched_from = tokio::select! {
            biased;
            placed = &mut placing => match placed {
                Ok((answer, report)) => {
                    let origin = report.node.map_or(answer.origin, Origin::Peer);
                    if report.node.is_some() {
                        asked.missed.get_or_init(|| Reason::New);
                    }
                    // Its copy may not be written yet, and a second lookup could start the tool.
                    let is_reply = Dependency::decode_list(&answer.reply).is_none();
                    if is_reply && self.is_usable_as_it_is(&answer, asked).await? {
                        return Ok((answer.reply, origin, Some(asked.first.clone())));
                    }
                    Some(origin)
                }
                Err(error) => match error {
                    // The peer still uses an answer that this node has forgotten.
                    EvalError::NotHeld { why: NotHeld::Retracted, .. } => {
                        asked.missed.get_or_init(|| Reason::Unusable);
                        None
                    }
                    _ if self.place == Place::Anywhere => None,
                    // An observation outlives an offer that is withdrawn during its run.
                    error @ EvalError::Failed(_) if self.class == Class::Observed => {
                        let recorded = Box::pin(self.await_placed(asked)).await;
                        return recorded.ok().flatten().ok_or_else(|| error.into());
                    }
                    error => return Err(error.into()),
                },
            },
            () = turn => None,
        };
        if let Some((origin, rejected)) = fetched_from.zip(rejected)
            && let Ok(Some((reply, _, question))) = Box::pin(self.successor(*rejected, asked)).await
        {
            return Ok((reply, origin, question));
        }
        if let Some(origin) = fetched_from.filter(|_| self.class.is_reproducible())
            && let Ok(Some((reply, _, question))) = Box::pin(self.fetch_placed(asked)).await
        {
            return Ok((reply, origin, question));
        }
        let was_placed = asked.missed.get().is_some();
        let tool = self.place(if fetched_from.is_some() { self.place } else { Place::Here });
        let (reply, origin, question) = tool.answer_in_job(asked, placing).await?;
        let has_run = origin == Origin::Computed && asked.missed.get().is_some();
        if has_run && was_placed {
            self.checked_identity()?.warn_once(RAN_AGAIN);
        } else if has_run && fetched_from.is_some() && self.may_run_here().await == Ok(false) {
            self.checked_identity()?.warn_once(NOT_PLACED);
        }
        Ok((reply, fetched_from.filter(|_| origin != Origin::Computed).unwrap_or(origin), question))
    }
}

/// Renews an offer, and waits a moment for a peer's call.
async fn take_call(
    host: &Host,
    offer: ContentId,
    key: ContentId,
) -> Result<Option<TakenCall>, EvalError> {
    Ok(match host.call_if_known(calls::take_call(offer, key)).await? {
        Some(call) => call,
        None => host.call(calls::take_call_without_terms(offer, key)).await?,
    })
}

/// The directory of a tool that runs for a peer.
fn nowhere(name: ContentId) -> Workspace {
    Workspace::new(format!("/nonexistent-{name}").into()).chosen(Choice::Sealed)
}
