//! Tells the fleet of each failure, and holds passes against the failures that it has told of.
//!
//! A failing run may not see the passes that it contradicts: their holder is away, or is not
//! accepted. So it only signs what it has read, and whoever is about to use a pass compares.
//!
//! Invariant: a pass is used only if each accepted failure of its command was known when its run
//! began, or had other inputs. That holds alike for a command on its own, as a part of a cached
//! command, and within a cached tool.

mod overlap;

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use self::overlap::{Overlap, PassInputs, exists};
use super::nested;
use crate::client::Host;
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::key::question::Question;
use crate::commands::key::variables;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::entry::{self, Key};
use crate::memo::refuted::{Refuted, Start, UsedPart};
use crate::memo::state::BaseDirs;
use crate::message::{ListHash, Subject, Topic};
use crate::node::bucket_calls::{BucketCall, BucketResponse, Offer};
use crate::node::control::calls;
use crate::node::list_request;
use crate::node::refutations::FailedRun;
use crate::request::{Accept, Request, Terms};

/// How long a comparison waits for a peer. After that it uses only what this node has.
const PEER_TIMEOUT: Duration = Duration::from_millis(750);

/// Inputs with 64 bits of their fingerprints. A collision can only make a command run.
type List = Vec<(Input, u64)>;

pub(crate) type Fingerprints = HashMap<Input, Digest, foldhash::fast::RandomState>;

/// Where the values of a run's ambient variables come from.
#[derive(Clone, Copy)]
pub(crate) enum Environment<'a> {
    OfProcess,
    OfPart(&'a Question),
    /// Records do not have them, so they may have been those of any failure.
    Unknown,
}

impl<'a> Environment<'a> {
    pub(super) fn of(question: &'a Question) -> Self {
        if question.part.is_some() { Self::OfPart(question) } else { Self::OfProcess }
    }

    /// One hash of a list and the values of its variables. `None` if one is unknown.
    fn state<'i>(
        self,
        list: ListHash,
        inputs: impl Iterator<Item = &'i Input>,
        dirs: &BaseDirs,
    ) -> Option<Digest> {
        let mut key = Key::new("failure").with(list.0);
        for variable in inputs.filter(|input| input.kind == Kind::Variable) {
            key = key.and(self.fingerprint(variable, dirs)?);
        }
        Some(key.finish())
    }

    fn fingerprint(self, variable: &Input, dirs: &BaseDirs) -> Option<Digest> {
        let is_all = variable.name == input::ALL_VARIABLES;
        match self {
            Self::OfPart(part) if is_all => variable.fingerprint_in_part(part),
            Self::OfPart(part) => {
                let value = part.variable(&String::from_utf8_lossy(&variable.name));
                Some(variables::fingerprint(value, dirs))
            }
            Self::OfProcess if !is_all => Some(variable.fingerprint(dirs)),
            Self::OfProcess | Self::Unknown => None,
        }
    }
}

/// Signs that a command has failed with these inputs. Fewer inputs end more passes.
pub(super) async fn announce(
    host: &Host,
    question: &Question,
    start: &Start,
    inputs: &Inputs,
) -> Result<(), EvalError> {
    let mut inputs = inputs.clone();
    inputs.retain(|input, found| !may_be_output(input, *found, &question.dirs, start.at));
    let signed = sign(host, question, start, &inputs).await;
    // Its inputs have other names in that project.
    if let Some(key) = question.part.as_ref().and_then(|part| part.key_in_own_project) {
        sign(host, question, &Start::new(nested::topic(key), start.at), &Inputs::default()).await?;
    }
    signed.map(drop)
}

pub(super) async fn sign(
    host: &Host,
    question: &Question,
    start: &Start,
    inputs: &Inputs,
) -> Result<Subject, EvalError> {
    let (list, stored) = store_list(host, inputs).await;
    let state = Environment::of(question).state(list, inputs.keys(), &question.dirs);
    // A statement needs no space on the disk, so it is made even without its list.
    let subject =
        Subject::in_state(start.topic_in(host), state.unwrap_or_else(|| Digest::of(&list.0)));
    host.call_if_known(calls::fail(subject, list)).await?;
    if host.scope_of_questions().is_none() {
        let offer = Offer {
            index: bucket_index(start.topic),
            hints: vec![list_request(list)?.id()?],
            entries: Vec::new(),
            by_id: Vec::new(),
            is_new: true,
        };
        host.ask_bucket(BucketCall::Offer(offer)).await?;
    }
    stored.map(|()| subject)
}

/// Whether an input may only show that the command has run here before, as after `mkdir -p out`.
/// A failure in a clean checkout must end the passes of built ones, and the reverse.
pub(super) fn may_be_output(input: &Input, found: Digest, dirs: &BaseDirs, began_at: u64) -> bool {
    if input.is_outside() || !matches!(input.kind, Kind::State | Kind::Existence | Kind::Type) {
        return false;
    }
    let existed = exists(found.fingerprint());
    let Ok(present) = dirs.path(&input.name).symlink_metadata() else { return existed };
    let began = SystemTime::UNIX_EPOCH + Duration::from_micros(began_at);
    let is_written = present.modified().is_ok_and(|it| it >= began);
    present.is_dir() || !existed || is_written && input.kind != Kind::State
}

/// The id of the bucket's index with the lists of a command's latest failures.
fn bucket_index(topic: Topic) -> ContentId {
    topic.bounds()[0]
}

/// The failures of the runs that have a [`nested::marker`] among these inputs.
pub(super) async fn of_nested<'a>(
    host: &Host,
    inputs: impl IntoIterator<Item = &'a Input>,
) -> Result<Refuted, EvalError> {
    let topics = nested::topics(inputs);
    if topics.is_empty() {
        return Ok(Refuted::default());
    }
    host.refuted(topics.into_iter().flat_map(|it| Start::new(it, 0).topics(host)).collect()).await
}

/// Records what a run has read. The hash is valid even if that fails.
pub(crate) async fn store_list(host: &Host, inputs: &Inputs) -> (ListHash, Result<(), EvalError>) {
    // Lists are shared, so they have no hashes of single variables.
    let shorten = |(input, found): (&Input, &Digest)| {
        (input.clone(), if input.kind == Kind::Variable { 0 } else { found.fingerprint() })
    };
    let reply = entry::encode(&inputs.iter().map(shorten).collect::<List>());
    let list = ListHash::of(reply.answer());
    let store = async {
        let request = request_in_scope(host, list)?;
        // The records of another node may end with its membership.
        if host.accept(Accept::Only([].into())).lookup(request.clone()).await.is_err() {
            host.record_evaluated(request, reply.into()).await?;
        }
        Ok(())
    };
    (list, store.await)
}

/// Removes the inputs whose names have the value of a secret variable.
pub(crate) fn remove_secrets(inputs: &mut Inputs, question: &Question) {
    for (name, value) in &question.env {
        if variables::is_secret(name) && !value.is_empty() {
            let secret = memchr::memmem::Finder::new(value.as_encoded_bytes());
            inputs.retain(|input, _| secret.find(&input.name).is_none());
        }
    }
}

/// Compares passes with failures in one workspace.
pub(crate) struct Comparison<'a> {
    host: &'a Host,
    dirs: &'a BaseDirs,
    /// Has the topics of all passes that are compared.
    refuted: &'a Refuted,
    /// Whether a peer has exceeded [`PEER_TIMEOUT`].
    has_timed_out: bool,
}

impl<'a> Comparison<'a> {
    pub(crate) fn new(host: &'a Host, dirs: &'a BaseDirs, refuted: &'a Refuted) -> Self {
        Self { host, dirs, refuted, has_timed_out: false }
    }

    /// Why a run with these inputs must not be used. `found` has their fingerprints.
    pub(crate) async fn objection(
        &mut self,
        pass: &Start,
        inputs: &[Input],
        found: &Fingerprints,
        environment: Environment<'_>,
    ) -> Result<Option<Unreplayable>, EvalError> {
        let has_nested_failure = of_nested(self.host, inputs).await?.has_news_for(pass);
        let of_nested = has_nested_failure.then_some(Unreplayable::FailedPart);
        if self.refuted.unknown_to(pass, self.host).next().is_none() {
            return Ok(of_nested);
        }
        let read: List = inputs
            .iter()
            .filter_map(|it| Some((it.clone(), found.get(it)?.fingerprint())))
            .collect();
        Ok(self.compare(pass, &read, environment).await?.or(of_nested))
    }

    /// Whether a pass is known to have other inputs than each of the last failures.
    pub(super) async fn differs_from_last(
        &mut self,
        pass: &Start,
        inputs: &Inputs,
        environment: Environment<'_>,
    ) -> Result<bool, EvalError> {
        let read: List = inputs.iter().map(|(it, sum)| (it.clone(), sum.fingerprint())).collect();
        let (host, read) = (self.host, PassInputs::new(&read));
        let newest = self.refuted.last_failures(pass.topic_in(host));
        // A node with a label cannot read those lists, and must not wait for their holders.
        if newest.iter().any(|it| !self.refuted.accepts(it)) {
            return Ok(false);
        }
        self.fetch_from_bucket(pass, &newest.iter().collect::<Vec<_>>()).await?;
        for failure in newest {
            let Some(list) = self.fetch_list(host, failure.list, false).await? else {
                return Ok(false);
            };
            if !self.differs(&failure, list, &read, environment).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a part that has passed within a cached command may have failed since.
    pub(super) async fn objects_to_part(&mut self, part: &UsedPart) -> Result<bool, EvalError> {
        let host = self.host;
        let newest = self.refuted.unknown_to(&part.start, host).next();
        let Some(newest) = newest.filter(|_| part.has_passed) else { return Ok(false) };
        // The workspace may lack what the command had built for the part, or have another version.
        let read = match (part.answer, part.list) {
            (Some(it), _) => self.fetch(it.id, Box::pin(recorded_inputs(host, it.id))).await?,
            (None, Some(list)) => self.fetch_list(host, list, true).await?,
            (None, None) => None,
        };
        match read {
            Some(read) => {
                Ok(self.compare(&part.start, &read, Environment::Unknown).await?.is_some())
            }
            None => Ok(part.start.may_precede(newest.at)),
        }
    }

    async fn compare(
        &mut self,
        pass: &Start,
        read: &[(Input, u64)],
        environment: Environment<'_>,
    ) -> Result<Option<Unreplayable>, EvalError> {
        let read = PassInputs::new(read);
        let mut failures: Vec<_> = self.refuted.unknown_to(pass, self.host).collect();
        // A node with a label signs each one twice.
        failures.dedup();
        let has_bucket = self.fetch_from_bucket(pass, &failures).await?;
        let mut doubt = None;
        for failure in failures {
            let is_shared = failure.subject.topic().of_forgetting() == pass.topic.of_forgetting();
            let host = if is_shared { self.host.without_scope() } else { self.host.clone() };
            let is_later = pass.may_precede(failure.at);
            if let Some(mut list) =
                self.fetch_list(&host, failure.list, is_later && !has_bucket).await?
            {
                // The failure may have been in a checkout that this pass has built.
                list.retain(|(input, _)| !input.is_within(|name| pass.has_made(name)));
                if !self.differs(failure, list, &read, environment).await? {
                    return Ok(Some(Unreplayable::Failed));
                }
            } else if is_later {
                doubt = Some(Unreplayable::MayHaveFailed);
            }
        }
        Ok(doubt)
    }

    /// One request, however many have failed. The bucket is not asked for single lists. Returns
    /// whether there is one.
    async fn fetch_from_bucket(
        &self,
        pass: &Start,
        failures: &[&FailedRun],
    ) -> Result<bool, EvalError> {
        let mut has_bucket = false;
        for topic in [pass.topic, pass.topic.of_forgetting()] {
            let shared = failures.iter().filter(|it| it.subject.topic() == topic);
            let lists = shared.map(|it| Ok(list_request(it.list)?.id()?));
            let lists = lists.collect::<Result<Vec<_>, EvalError>>()?;
            if !lists.is_empty() {
                let fetch = BucketCall::Fetch(bucket_index(topic), lists);
                has_bucket = self.host.ask_bucket(fetch).await? != BucketResponse::NoBucket;
            }
        }
        Ok(has_bucket)
    }

    /// Whether a failure had other inputs than a pass.
    async fn differs(
        &self,
        failure: &FailedRun,
        list: List,
        pass: &PassInputs<'_>,
        environment: Environment<'_>,
    ) -> Result<bool, EvalError> {
        let (variables, others): (List, List) =
            list.into_iter().partition(|(input, _)| input.kind == Kind::Variable);
        let variables = variables.iter().map(|(input, _)| input);
        // They have one hash, which proves nothing if the failure has printed `$USER`, for example.
        if variables.clone().all(|variable| pass.has_variable(&variable.name))
            && let Some(state) = environment.state(failure.list, variables, self.dirs)
            && Subject::in_state(failure.subject.topic(), state) != failure.subject
        {
            return Ok(true);
        }
        let mut open = Vec::new();
        for (input, found) in others {
            let differs = match pass.overlap(&input) {
                Overlap::Unrelated => false,
                Overlap::Exact(own) => own != found,
                Overlap::Existence(existed) => existed != exists(found),
                overlap @ (Overlap::Present(_) | Overlap::Listed(_)) => {
                    open.push((input, found, overlap));
                    false
                }
            };
            if differs {
                return Ok(true);
            }
        }
        let dirs = self.dirs.clone();
        let differs_here = move |(input, found, overlap): (Input, u64, Overlap)| {
            let is_here =
                |(input, it): &(Input, u64)| input.fingerprint(&dirs).fingerprint() == *it;
            // The workspace speaks for a part only if it has what the command had built for that.
            match overlap {
                Overlap::Listed(own) => {
                    dirs.path(&input.name).symlink_metadata().is_ok() != exists(found)
                        && is_here(&own)
                }
                Overlap::Present(own) => !is_here(&(input, found)) && own.iter().all(is_here),
                _ => false,
            }
        };
        self.host.blocking(move || open.into_iter().any(differs_here)).await
    }

    /// `None` if the list is lost or forged. Unless `is_needed`, it costs no poll of the fleet.
    async fn fetch_list(
        &mut self,
        host: &Host,
        list: ListHash,
        is_needed: bool,
    ) -> Result<Option<List>, EvalError> {
        let request = request_in_scope(host, list)?;
        let id = request.id()?;
        let terms = Terms { is_announced: !is_needed, ..Terms::default() };
        let lookup = async {
            match host.for_hints().lookup_on_terms(request, terms).await {
                Ok(it) if ListHash::of(it.reply.answer()) == list => Ok(entry::decode(&it.reply)),
                Ok(_) | Err(EvalError::NotHeld { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        };
        self.fetch(id, Box::pin(lookup)).await
    }

    /// Awaits the lookup of `id`, with a time limit if it needs a peer.
    async fn fetch(
        &mut self,
        id: ContentId,
        lookup: impl Future<Output = Result<Option<List>, EvalError>>,
    ) -> Result<Option<List>, EvalError> {
        if self.host.record_of(id).await?.is_some() {
            return lookup.await;
        }
        if self.has_timed_out {
            return Ok(None);
        }
        tokio::select! {
            biased;
            found = lookup => found,
            true = self.host.sleep(PEER_TIMEOUT) => {
                self.has_timed_out = true;
                Ok(None)
            }
        }
    }
}

/// The inputs in the record of an answer, which is fetched if need be.
async fn recorded_inputs(host: &Host, id: ContentId) -> Result<Option<List>, EvalError> {
    let Some(trace) = host.fetch_record(id).await?.and_then(|it| it.trace) else { return Ok(None) };
    let inputs = trace
        .roots
        .iter()
        .filter_map(|it| Some((Input::from_root(it)?, it.fingerprint.fingerprint())));
    Ok(Some(inputs.collect()))
}

fn request_in_scope(host: &Host, list: ListHash) -> Result<Request, EvalError> {
    let mut request = list_request(list)?;
    request.scope = host.scope_of_questions();
    Ok(request)
}
