//! Tells the fleet of each failure, and holds passes against the failures that it has told of.
//!
//! A failing run may not see the passes that it contradicts: their holder is away, or is not
//! accepted. So it only signs what it has read, and whoever is about to use a pass compares.
//!
//! Invariant: a pass is used only if each accepted failure of its command was known when its run
//! began, or had other inputs. That holds alike for a command on its own, as a part of a cached
//! command, and within a cached tool.

use std::collections::HashMap;

use crate::client::Host;
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::key::question::Question;
use crate::commands::key::variables;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::entry::{self, Entry, Key};
use crate::memo::refuted::{Refuted, Start, UsedPart};
use crate::memo::state::BaseDirs;
use crate::message::{ListHash, Subject, Topic};
use crate::node::control::calls;
use crate::request::{Accept, Terms};

/// The kind of the entry that has the inputs of a failure, without their fingerprints.
const LIST_KIND: &str = "input-list";
/// Limit on the lists that one pass is compared with. Further ones count as lost.
const MAX_LISTS: usize = 32;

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

/// The hashes of a list of inputs, as one run has found them.
#[derive(Clone, Copy)]
struct ListState {
    /// Of all inputs but the variables.
    files: Digest,
    /// `None` if a variable is unknown.
    all: Option<Digest>,
}

impl ListState {
    fn new<'a>(
        inputs: impl Iterator<Item = (&'a Input, &'a Digest)>,
        environment: Environment<'_>,
        dirs: &BaseDirs,
    ) -> Self {
        let (variables, files): (Vec<_>, _) = inputs.partition(|(it, _)| it.kind == Kind::Variable);
        let key = files.iter().fold(Key::new("failure"), |key, (_, it)| key.and(**it));
        let files = key.finish();
        let mut values = variables.iter().map(|(it, _)| environment.fingerprint(it, dirs));
        let all = values.try_fold(key, |key, value| Some(key.and(value?)));
        Self { files, all: all.as_ref().map(Key::finish) }
    }

    fn subject(self, topic: Topic) -> Subject {
        Subject::of_failure(topic, self.files, self.all.unwrap_or(self.files))
    }

    fn may_be(self, failure: Subject) -> bool {
        let own = self.subject(failure.topic());
        if self.all.is_some() { own == failure } else { own.has_files_of(failure) }
    }
}

/// Signs that a command has failed with these inputs. Fewer inputs end more passes.
pub(super) async fn announce(
    host: &Host,
    question: &Question,
    start: &Start,
    inputs: &Inputs,
) -> Result<(), EvalError> {
    let names = entry::encode(&inputs.keys().collect::<Vec<_>>());
    let list = ListHash::of(names.answer());
    // The records of another node may end with its membership.
    let own = host.accept(Accept::Only([].into()));
    let entry = list_entry(&own, list)?;
    let stored = if let Ok(Some(_)) = entry.get().await { Ok(()) } else { entry.put(names).await };
    // A statement needs no space on the disk, so it is made even without its list.
    let state = ListState::new(inputs.iter(), Environment::of(question), &question.dirs);
    host.call_if_known(calls::fail(state.subject(start.topic_in(host)), list)).await?;
    stored
}

/// Compares passes with failures in one workspace.
pub(crate) struct Comparison<'a> {
    host: &'a Host,
    dirs: &'a BaseDirs,
    /// Has the topics of all passes that are compared.
    refuted: &'a Refuted,
    /// The present fingerprints of the inputs that only failures have.
    present: Fingerprints,
}

impl<'a> Comparison<'a> {
    pub(crate) fn new(host: &'a Host, dirs: &'a BaseDirs, refuted: &'a Refuted) -> Self {
        Self { host, dirs, refuted, present: Fingerprints::default() }
    }

    /// Why a pass must not be used. `read` has the fingerprints with which it has passed, and the
    /// workspace gives those of other inputs.
    pub(crate) async fn objection(
        &mut self,
        pass: &Start,
        read: &Fingerprints,
        environment: Environment<'_>,
    ) -> Result<Option<Unreplayable>, EvalError> {
        let (mut states, mut doubt) = (HashMap::new(), None);
        for failure in self.refuted.unknown_to(pass, self.host) {
            let (topic, is_later) = (failure.subject.topic(), pass.may_precede(failure.at));
            let key = (topic, failure.list);
            if !states.contains_key(&key) && states.len() < MAX_LISTS {
                let host =
                    if topic == pass.topic { self.host.without_scope() } else { self.host.clone() };
                let here = match fetch_list(&host, failure.list, is_later).await? {
                    Some(list) => Some(self.state_of(&list, read, environment).await?),
                    None => None,
                };
                states.insert(key, here);
            }
            match states.get(&key).copied().flatten() {
                Some(here) if here.may_be(failure.subject) => {
                    return Ok(Some(Unreplayable::Failed));
                }
                // Main knows no failure of a laptop. Those before its pass must not end it
                // whenever the laptop is away.
                None if is_later => doubt = Some(Unreplayable::MayHaveFailed),
                _ => {}
            }
        }
        Ok(doubt)
    }

    /// Whether a part that has passed within a cached command may have failed since.
    pub(super) async fn objects_to_part(&mut self, part: &UsedPart) -> Result<bool, EvalError> {
        let newest = self.refuted.unknown_to(&part.start, self.host).next();
        let Some(newest) = newest.filter(|_| part.has_passed) else { return Ok(false) };
        // The workspace may lack what the command had built for the part, or have another version.
        let read = match part.answer {
            Some(id) => recorded_inputs(self.host, id).await?,
            None => Some(Fingerprints::default()),
        };
        match read {
            Some(read) => {
                Ok(self.objection(&part.start, &read, Environment::Unknown).await?.is_some())
            }
            None => Ok(part.start.may_precede(newest.at)),
        }
    }

    async fn state_of(
        &mut self,
        list: &[Input],
        read: &Fingerprints,
        environment: Environment<'_>,
    ) -> Result<ListState, EvalError> {
        let is_new = |it: &&Input| !read.contains_key(it) && !self.present.contains_key(it);
        let new: Vec<_> = list.iter().filter(is_new).cloned().collect();
        let dirs = self.dirs.clone();
        let examine = move || {
            let fingerprints = input::fingerprints(&new.iter().collect::<Vec<_>>(), &dirs);
            new.into_iter().zip(fingerprints)
        };
        self.present.extend(self.host.blocking(examine).await?);
        let inputs = list.iter().map(|it| (it, read.get(it).unwrap_or_else(|| &self.present[it])));
        Ok(ListState::new(inputs, environment, self.dirs))
    }
}

/// `None` if the list is lost or forged. Unless `is_needed`, it must not cost a poll of the fleet.
async fn fetch_list(
    host: &Host,
    list: ListHash,
    is_needed: bool,
) -> Result<Option<Vec<Input>>, EvalError> {
    let host = host.for_hints();
    let terms = Terms { is_announced: !is_needed, ..Terms::default() };
    match host.lookup_on_terms(list_entry(&host, list)?.request, terms).await {
        Ok(found) if ListHash::of(found.reply.answer()) == list => Ok(entry::decode(&found.reply)),
        Ok(_) | Err(EvalError::NotHeld { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The inputs in the record of an answer, which is fetched if need be.
async fn recorded_inputs(host: &Host, id: ContentId) -> Result<Option<Fingerprints>, EvalError> {
    let Some(trace) = host.fetch_record(id).await?.and_then(|it| it.trace) else { return Ok(None) };
    let inputs = trace.roots.iter().filter_map(|it| Some((Input::from_root(it)?, it.fingerprint)));
    Ok(Some(inputs.collect()))
}

fn list_entry(host: &Host, list: ListHash) -> Result<Entry<'_>, EvalError> {
    host.entry(LIST_KIND, Key::new("failure").with(list.0).finish())
}
