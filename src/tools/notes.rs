//! Notes: values that a program stores under a key by hand, together with the files and other
//! recorded results that they were derived from. A lookup hits only while these sources are
//! unchanged.
//!
//! A note is stored like the result of a [`Tool`] (a memoised function) whose argument is the key
//! and whose function never runs. The store, reached through a `Host`, maps [`Question`]s (cache
//! keys) to *answers*. A lookup follows a chain of them: the note's key alone leads to a list of
//! dependencies, and the key with their *fingerprints* (hashes of their current state) leads to the
//! value or to a further list. To *retract* an answer is to withdraw it, so that lookups miss it.
//!
//! Invariant: notes never collide with tools, because only their questions have an empty entry
//! point.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::encoding::preview;
use super::function::with_encoding;
use super::identity::Identity;
use super::question::{MAX_CHAIN_LEN, Question};
use super::run::record;
use super::{Host, NoAnswer, Tool, Workspace};
use crate::compact::CollectMap;
use crate::error::{EvalError, NotHeld};
use crate::id::{ContentId, Digest};
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::node::{Node, Selection};
use crate::record::{Record, RootKind};
use crate::reply::{Payload, Reply};
use crate::request::{Accept, Class};

/// What a note was made from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sources {
    /// Files with their fingerprints. `None` for a file as it is when the note is recorded.
    files: Vec<(PathBuf, Option<Digest>)>,
    answers: Vec<ContentId>,
}

impl Sources {
    /// No sources: such a note stays valid until it is retracted.
    #[must_use]
    pub fn none() -> Self {
        Self::default()
    }

    /// Adds a file as it is when the note is recorded. It may be missing then.
    ///
    /// A file outside the directory of the notes needs an absolute path. Such a note, and any note
    /// made from it, stays on this machine.
    #[must_use]
    pub fn file(mut self, path: impl Into<PathBuf>) -> Self {
        self.files.push((path.into(), None));
        self
    }

    /// Adds a file as it was when [`file_hash`](super::file_hash) returned `hash`.
    #[must_use]
    pub fn file_as(mut self, path: impl Into<PathBuf>, hash: Digest) -> Self {
        self.files.push((path.into(), Some(hash)));
        self
    }

    /// Adds another answer, and all that it was made from. `id` is
    /// [`Called::id`](super::Called::id) for a tool, and [`Notes::id`] for a note.
    #[must_use]
    pub fn answer(mut self, id: ContentId) -> Self {
        self.answers.push(id);
        self
    }
}

/// Notes of one kind; see [`Node::notes`].
#[derive(Clone)]
pub struct Notes(Tool<(), (), ()>);

impl Node {
    /// Notes of one kind, which a program records by hand. The kind is a namespace for their keys,
    /// such as `summary`.
    #[must_use]
    pub fn notes(&self, kind: &str) -> Notes {
        Host::from(self.clone()).notes(kind)
    }
}

impl Host {
    /// As [`Node::notes`].
    #[must_use]
    pub fn notes(&self, kind: &str) -> Notes {
        let never_called = |_, ()| std::future::ready(Ok::<(), ()>(()));
        let tool = Tool::new(self, Identity::of_notes(kind), with_encoding(never_called));
        // A note can be reused but not recomputed.
        Notes(Tool { class: Class::Observed, ..tool })
    }
}

impl Notes {
    /// The same notes, but the paths of their sources are in another directory.
    #[must_use]
    pub fn in_dir(&self, dir: impl Into<PathBuf>) -> Self {
        Self(self.0.in_dir(dir))
    }

    /// The id of the notes with this key, whatever they were made from. For [`Sources::answer`] and
    /// [`Forget`](super::Forget).
    pub fn id(&self, key: impl AsRef<[u8]>) -> Result<ContentId, EvalError> {
        Ok(self.first_question(key.as_ref())?.id)
    }

    /// Records a note, and returns its id when it is on disk. It replaces an earlier note with this
    /// key, unless that one was made from other contents of the same files.
    pub async fn record(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        sources: Sources,
    ) -> Result<ContentId, EvalError> {
        let (host, mut question) = (&self.0.host, self.first_question(key.as_ref())?);
        let fingerprints = self.fingerprint_sources(sources).await?;
        // Follow the dependency lists of earlier notes with this key, as long as our sources
        // include all their entries. Anything else in the chain, be it an old value or an
        // incompatible list, would hide the new note and is retracted.
        for _ in 0..MAX_CHAIN_LEN {
            let answer = match host.lookup(question.to_request()).await {
                Err(EvalError::NotHeld { .. }) => {
                    let machine = Dependency::machine();
                    let secret = fingerprints.get(&machine);
                    let secret = secret.filter(|_| !question.fingerprints.contains_key(&machine));
                    let Some(secret) = secret else { break };
                    // This list is all that other nodes can find, so it names no file.
                    let list = Dependency::encode_list(std::slice::from_ref(&machine))?;
                    host.record_evaluated(question.to_request(), list.into()).await?;
                    question = question.extended([(machine, *secret)].into())?;
                    continue;
                }
                answer => answer?,
            };
            let dependencies = Dependency::decode_list(&answer.reply).unwrap_or_default();
            let covered = dependencies
                .iter()
                .map(|dependency| Some((dependency.clone(), *fingerprints.get(dependency)?)));
            match covered.collect::<Option<Fingerprints>>().filter(|covered| !covered.is_empty()) {
                Some(covered) => question = question.extended(covered)?,
                None => host.retract(question.id, answer.reply.answer()).await?,
            }
        }
        let is_new = |(dependency, _): &(&Dependency, &Digest)| {
            !question.fingerprints.contains_key(dependency)
        };
        let unlisted = fingerprints
            .iter()
            .filter(is_new)
            .map(|(dependency, fingerprint)| (dependency.clone(), *fingerprint))
            .collect();
        // Store the value under the question with all sources, and link the chain's end to it.
        let (end_answer, full_question) = record(
            host,
            &question,
            preview(key.as_ref()),
            unlisted,
            fingerprints,
            Reply::ok(value),
        )
        .await?;
        host.record_evaluated(question.to_request(), end_answer).await?;
        Ok(full_question.id)
    }

    /// The note with this key, if what it was made from is the same. Otherwise the error says what
    /// differs, that there never was a note, or that it was retracted.
    pub async fn lookup(&self, key: impl AsRef<[u8]>) -> Result<Bytes, NoAnswer> {
        let (question, recorded) =
            self.0.walk_as_listed(self.first_question(key.as_ref())?).await?;
        match recorded {
            Ok(answer) => Ok(value_of(&answer.reply)),
            Err(why) => {
                Err(self.0.explain_miss(&question, preview(key.as_ref()), Some(why)).await?.into())
            }
        }
    }

    /// The newest note with this key that the node holds, whatever has happened to its sources. If
    /// it holds none, this is what [`Self::lookup`] finds on its peers, or `None`.
    pub async fn newest(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, EvalError> {
        let first = self.first_question(key.as_ref())?;
        let answer = match newest_result(&self.0.host, first.id).await? {
            Some(record) => Some(self.0.host.get(record.request).await?),
            // This includes a note that a lookup has just fetched, and that is still being stored.
            None => self.0.walk_as_listed(first).await?.1.ok(),
        };
        // A later note with more sources puts a list in the place of an earlier one.
        let note = answer.filter(|it| Dependency::decode_list(&it.reply).is_none());
        Ok(note.map(|it| value_of(&it.reply)))
    }

    /// The question that contains only the key.
    fn first_question(&self, key: &[u8]) -> Result<Question, EvalError> {
        let request = self.0.checked_identity()?.plain_request();
        Question::first(&self.0, request, Bytes::copy_from_slice(key))
    }

    /// Fingerprints all sources, including the dependencies of the answers among them.
    async fn fingerprint_sources(
        &self,
        Sources { files, answers }: Sources,
    ) -> Result<Fingerprints, EvalError> {
        let workspace: &Workspace = &self.0.workspace;
        let (mut fingerprints, mut unhashed) = (Fingerprints::new(), Vec::new());
        for (path, hash) in files {
            let name = workspace.name_or_absolute(&path);
            let name = name.map_err(|error| EvalError::Failed(error.to_string()))?;
            if Path::new(&name).is_absolute() {
                unhashed.push(Dependency::machine());
            }
            let literal = workspace.literal_name(&path).ok().filter(|it| *it != name);
            unhashed.extend(literal.map(|name| Dependency { kind: RootKind::Content, name }));
            let dependency = Dependency { kind: RootKind::Content, name };
            match hash {
                Some(hash) => drop(fingerprints.insert(dependency, hash)),
                None => unhashed.push(dependency),
            }
        }
        fingerprints.extend(self.0.current_fingerprints(unhashed).await?);
        for id in answers {
            // The caller has named this answer, whoever has made it.
            let record = newest_result(&self.0.host.accept(Accept::Members), id).await?;
            let record = record.ok_or(EvalError::NotHeld { id, why: NotHeld::NeverSeen })?;
            for (dependency, fingerprint) in dependencies_of(&record) {
                if *fingerprints.entry(dependency.clone()).or_insert(fingerprint) != fingerprint {
                    let what = format!(
                        "the sources of a note saw different states of {}",
                        dependency.name
                    );
                    return Err(EvalError::Failed(what));
                }
            }
        }
        Ok(fingerprints)
    }
}

/// The newest accepted result for `id` that the node holds. If `id` names just a tool and its
/// arguments, this is the call's newest result, for whatever state of its files.
async fn newest_result(host: &Host, id: ContentId) -> Result<Option<Record>, EvalError> {
    let filter = match host.accepted() {
        Some(accept) => Some((host.id().await?, accept)),
        None => None,
    };
    let is_accepted =
        |record: &Record| filter.iter().all(|(me, accept)| record.is_accepted(*me, accept));
    if let Some(record) = host.select(Selection::Of(id)).await?.into_iter().find(is_accepted) {
        return Ok(Some(record));
    }
    // A node can hold a peer's list of dependencies without any result that follows from it.
    Ok(host.record_of(id).await?.filter(|it| is_accepted(it) && !Dependency::is_list(it)))
}

/// The dependencies that using a recorded answer brings: what it read (its trace), the answers that
/// it used (its upstream), and the answer itself.
fn dependencies_of(record: &Record) -> Fingerprints {
    let roots = record.trace.iter().flat_map(|trace| &trace.roots);
    // Roots are the entries of the trace. The `Question` root only identifies the call.
    let roots = roots.filter(|root| root.kind != RootKind::Question);
    let roots = roots
        .map(|root| (Dependency { kind: root.kind, name: root.name.clone() }, root.fingerprint));
    // A note is made from an answer, whatever becomes of the tools that gave it.
    let roots = roots.filter(|(it, _)| it.tool().is_none() && *it != Dependency::nested());
    let reply = |id: ContentId, answer| {
        (Dependency { kind: RootKind::Reply, name: id.to_string() }, answer)
    };
    let upstream = record.upstream.iter().map(|upstream| reply(upstream.request, upstream.answer));
    roots.chain(upstream).chain([reply(record.request, record.answer())]).collect_large_map()
}

fn value_of(reply: &Reply) -> Bytes {
    reply.stdout.as_ref().and_then(Payload::bytes).cloned().unwrap_or_default()
}
