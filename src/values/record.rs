//! Records: the stored description of one evaluation.
//!
//! A [`Record`] says which reply (exit status and output) a question (a request, named by its id)
//! got, on which node, and when. That node is the record's producer, and is said to have "observed"
//! the reply. Payloads (standard output, standard error and files) appear only by digest and
//! length, as a `BlobRef`. The *answer* is the part of the reply that nodes compare: see
//! `Record::answer`.
//!
//! A request is first [`Resolved`], and running it gives an [`Evaluated`]. [`Observation::of`]
//! collects the metadata of both, and [`Record::observe`] combines it with the reply.
//!
//! The producer's signature covers the record's canonical bytes: a version byte and the postcard
//! encoding. So equal records must have equal bytes. Never reorder the fields: a new format needs a
//! new version byte.

mod age;
mod route;
mod trace;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

pub(crate) use self::route::RouteStep;
#[cfg(feature = "node")]
pub(crate) use self::trace::{NESTED, NESTED_TOOL, RESULT_ENCODING};
pub use self::trace::{Root, RootKind, Trace};
use crate::canonical;
use crate::compact::SortCompact;
use crate::error::LimitHit;
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::{MAX_OUTPUT_FILES, MAX_RECORD};
use crate::reply::{BlobRef, Facts, OutputFile, Payload, Reply, Status, answer_digest};
use crate::request::{Accept, Class, Label, Name, RelPath, Request, Tenure};

/// The version byte of the canonical bytes.
const RECORD_V1: u8 = 1;
/// An upper bound for the encoded size of a record without its files, trace and upstream list.
const RECORD_BASE_BYTES: usize = 4 * 1024;
/// Bytes of a file in a record, without its path: a digest, two lengths and a flag.
const FILE_BYTES: usize = 48;
/// Bytes of an [`Upstream`].
const UPSTREAM_BYTES: usize = 64;

/// The [`Record::evaluator`] of an answer that stays on its machine. Its question's id is derived
/// from a secret, so no other node can ask for it unless it is told that id.
pub(crate) const LOCAL_EVALUATOR: &str = "this machine only";
/// The file of a tool's reply that lists the answers of its nested calls.
pub(crate) const NESTED_ANSWERS: &str = "nested-answers";

/// An output file, by digest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRef {
    /// Its path.
    pub path: RelPath,
    /// Whether it is executable.
    pub executable: bool,
    /// Its bytes.
    pub data: BlobRef,
}

/// A request that an evaluation depended on, and its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    /// The question.
    pub request: ContentId,
    /// See [`Record::answer`].
    pub answer: Digest,
}

/// A request whose inputs are all known: those that are outputs of other requests were filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The request. All its inputs are payloads.
    pub request: Request,
    /// The other requests whose outputs became inputs.
    pub upstream: Vec<Upstream>,
}

/// The result of an evaluation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evaluated {
    /// The reply.
    pub reply: Reply,
    /// See [`Record::trace`].
    pub trace: Option<Trace>,
    /// The requests that the program made, in order of their answers. Each question is listed once.
    pub upstream: Vec<Upstream>,
}

impl Evaluated {
    /// Marks the reply as one that stays on this machine, if the request's scope says so.
    #[cfg(feature = "node")]
    pub(crate) fn mark_if_local(&mut self, request: &Request) {
        if request.stays_local() {
            self.reply.facts.evaluator = LOCAL_EVALUATOR.into();
        }
    }

    /// Fails if the paths of the output files are together too long for a record. Without this
    /// error, the answer could never be recorded, and would be computed again each time.
    pub(crate) fn check_path_lengths(&self, resolved: &Resolved) -> Result<(), LimitHit> {
        let upstream = resolved.upstream.len() + self.upstream.len();
        let other_bytes =
            RECORD_BASE_BYTES + self.reply.files.len() * FILE_BYTES + upstream * UPSTREAM_BYTES;
        let bound = MAX_RECORD.saturating_sub(other_bytes);
        let path_bytes: usize = self.reply.files.iter().map(|file| file.path.as_str().len()).sum();
        if path_bytes > bound { Err(LimitHit::Names { bound: bound as u64 }) } else { Ok(()) }
    }
}

#[cfg(feature = "node")]
impl Request {
    /// Whether its scope keeps its answer on this machine.
    pub(crate) fn stays_local(&self) -> bool {
        let secret = self.scope.as_ref().and_then(|scope| scope.as_str().strip_prefix("local-"));
        secret.is_some_and(|secret| secret.parse::<Digest>().is_ok())
    }
}

impl From<Reply> for Evaluated {
    /// The result of an evaluation that depended only on its request.
    fn from(reply: Reply) -> Self {
        Self { reply, trace: None, upstream: Vec::new() }
    }
}

/// Who observed which reply to which question, when and how.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The question.
    pub request: ContentId,
    /// A label for listing records: the engine (`wasm`, `gpu`), or the name of a function or tool.
    pub kind: Name,
    /// How reproducible the answer is.
    pub class: Class,
    /// How it ended.
    pub status: Status,
    /// Standard output. `None` is not the same as empty.
    pub stdout: Option<BlobRef>,
    /// Standard error. `None` is not the same as empty.
    pub stderr: Option<BlobRef>,
    /// The output files, sorted by path.
    pub files: Vec<FileRef>,
    /// How long it ran.
    pub duration: Duration,
    /// Not for callers. If `observed_at` was moved forward, it holds the real time.
    pub fuel: Option<u64>,
    /// When it ended, in microseconds since 1970. It is moved past the records and retractions that
    /// this one replaces, if a wrong clock has dated those later.
    pub observed_at: u64,
    /// The node that observed it.
    pub producer: NodeId,
    /// Where it ran: architecture and system. If its producer had a label, that is the last word,
    /// as in `label:ci`.
    pub host: SmolStr,
    /// The evaluator and its version.
    pub evaluator: SmolStr,
    /// For tools and commands: the files and other state that the evaluation read.
    pub trace: Option<Trace>,
    /// The requests that it depended on.
    pub upstream: Vec<Upstream>,
}

/// The metadata of a new record: everything but its reply and producer. Every record is made from
/// one, not only those of the class `Observed`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Observation {
    /// The question.
    pub request: ContentId,
    /// See [`Record::kind`].
    pub kind: Name,
    /// How reproducible the answer is.
    pub class: Class,
    /// See [`Record::observed_at`].
    pub observed_at: u64,
    /// See [`Record::trace`].
    pub trace: Option<Trace>,
    /// See [`Record::upstream`].
    pub upstream: Vec<Upstream>,
}

impl Observation {
    /// The metadata of an evaluation of `resolved`, whose id is `id`. It ended at `observed_at`, in
    /// microseconds since 1970.
    #[must_use]
    pub fn of(id: ContentId, resolved: &Resolved, evaluated: &Evaluated, observed_at: u64) -> Self {
        let upstream = resolved.upstream.iter().chain(&evaluated.upstream);
        Self {
            request: id,
            kind: resolved.request.kind(),
            class: resolved.request.class.clone(),
            observed_at,
            trace: evaluated.trace.clone(),
            upstream: upstream.copied().collect(),
        }
    }
}

/// Why bytes cannot be decoded as a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The version is unknown.
    #[error("unknown record version {0}")]
    Version(u8),
    /// The record is too long.
    #[error("a record of {0} bytes is longer than the limit of {MAX_RECORD}")]
    TooLarge(usize),
    /// These are not the canonical bytes of a record.
    #[error("not a canonical record")]
    Encoding,
}

impl Record {
    /// When the evaluation began, in microseconds since 1970.
    #[must_use]
    pub fn began_at(&self) -> u64 {
        age::start(self.fuel, self.observed_at, self.duration)
    }

    /// Whether the id of its question must not be told to other nodes.
    pub(crate) fn stays_local(&self) -> bool {
        self.evaluator == LOCAL_EVALUATOR
    }

    /// Whether the record passes a caller's `accept` filter on the node `me`. `Accept::Members`
    /// allows any member of the fleet (the nodes that share answers), and so passes every record:
    /// membership is checked elsewhere.
    #[must_use]
    pub fn is_accepted(&self, me: NodeId, accept: &Accept) -> bool {
        let is_listed = self.producer == me || accept.lists(self.producer);
        // Upstream answers may have come from a node that the filter excludes. Those of a labelled
        // answer have its label.
        *accept == Accept::Members
            || (is_listed && (self.upstream.is_empty() || self.lists_nested_answers()))
            || accept.lists_label(self.label())
    }

    #[cfg(feature = "node")]
    pub(crate) fn without_trace(&self) -> Self {
        Self {
            kind: self.kind.clone(),
            class: self.class.clone(),
            files: self.files.clone(),
            host: self.host.clone(),
            evaluator: self.evaluator.clone(),
            trace: None,
            upstream: self.upstream.clone(),
            ..*self
        }
    }

    /// Whether it is a tool's result whose nested answers each lookup checks with its own filter.
    pub(crate) fn lists_nested_answers(&self) -> bool {
        self.files.iter().any(|file| file.path.as_str() == NESTED_ANSWERS)
            && self.trace.as_ref().and_then(Trace::call).is_some()
    }

    /// The label under which its producer says that it was made. `Trust` checks that claim.
    pub(crate) fn label(&self) -> Option<Label> {
        self.tenure().map(|it| it.label)
    }

    pub(crate) fn tenure(&self) -> Option<Tenure> {
        let (label, term) = self.host.split_once(Label::PREFIX)?.1.split_once('#')?;
        Some(Tenure { label: label.parse().ok()?, term: u32::from_str_radix(term, 16).ok()? })
    }

    /// The value of [`Self::host`] with this label, in place of any that it has.
    pub(crate) fn host_with_label(host: &SmolStr, label: Option<Tenure>) -> SmolStr {
        let plain = host.split_once(Label::PREFIX).map_or(&**host, |(plain, _)| plain.trim_end());
        match label {
            Some(Tenure { label, term }) => {
                format!("{plain} {}{label}#{term:x}", Label::PREFIX).trim_start().into()
            }
            None => plain.into(),
        }
    }

    /// Makes the record of a reply that `producer` observed. Hashes inline payloads and sorts the
    /// files.
    #[must_use]
    pub fn observe(metadata: Observation, reply: &Reply, producer: NodeId) -> Self {
        let mut files: Vec<_> = reply.files.iter().collect();
        files.sort_compact_by(|a, b| a.path.cmp(&b.path));
        let blobs: Vec<_> = reply
            .stdout
            .iter()
            .chain(&reply.stderr)
            .chain(files.into_iter().map(|file| &file.data))
            .map(Payload::blob_ref)
            .collect();
        Self::observe_with_blobs(metadata, reply, blobs.into_iter(), producer)
    }

    /// Like [`Self::observe`], but hashes nothing: `blobs` has the digests and lengths of the
    /// payloads, in the order of [`Self::blobs`].
    pub(crate) fn observe_with_blobs(
        metadata: Observation,
        reply: &Reply,
        mut blobs: impl Iterator<Item = BlobRef>,
        producer: NodeId,
    ) -> Self {
        let mut next_blob = || blobs.next().expect("there is a name for each payload");
        let stdout = reply.stdout.as_ref().map(|_| next_blob());
        let stderr = reply.stderr.as_ref().map(|_| next_blob());
        let mut files: Vec<_> = reply.files.iter().collect();
        files.sort_compact_by(|a, b| a.path.cmp(&b.path));
        let file_ref = |file: &OutputFile| FileRef {
            path: file.path.clone(),
            executable: file.executable,
            data: next_blob(),
        };
        let files = files.into_iter().map(file_ref).collect();
        let Observation { request, kind, class, observed_at, trace, upstream } = metadata;
        Self {
            request,
            kind,
            class,
            status: reply.status,
            stdout,
            stderr,
            files,
            duration: reply.facts.duration,
            fuel: reply.facts.fuel,
            observed_at,
            producer,
            host: reply.facts.host.clone(),
            evaluator: reply.facts.evaluator.clone(),
            trace,
            upstream,
        }
    }

    /// The answer digest: a hash of the status, standard output and files, on which honest nodes
    /// must agree. Equals [`Reply::answer`] of the reply.
    #[must_use]
    pub fn answer(&self) -> Digest {
        let files = self.files.iter().map(|file| (&file.path, file.executable, file.data));
        answer_digest(self.status, self.stdout, files)
    }

    /// The digests and lengths of all payloads: standard output, standard error, then files.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        self.stdout.into_iter().chain(self.stderr).chain(self.files.iter().map(|file| file.data))
    }

    /// The reply that was recorded, with these payloads in the order of [`Self::blobs`]. If there
    /// are too few, the reply contains only the digests of the others.
    #[must_use]
    pub fn reply_with(&self, payloads: impl IntoIterator<Item = Payload>) -> Reply {
        let mut payloads = payloads.into_iter();
        let mut next_payload = |blob: BlobRef| payloads.next().unwrap_or(Payload::Stored(blob));
        Reply {
            status: self.status,
            stdout: self.stdout.map(&mut next_payload),
            stderr: self.stderr.map(&mut next_payload),
            files: self
                .files
                .iter()
                .map(|file| OutputFile {
                    path: file.path.clone(),
                    executable: file.executable,
                    data: next_payload(file.data),
                })
                .collect(),
            facts: Facts {
                duration: self.duration,
                fuel: self.counted_fuel(),
                host: self.host.clone(),
                evaluator: self.evaluator.clone(),
            },
        }
    }

    /// Whether the files are in order of their paths, each path once, and not too many. Only such a
    /// record can be decoded again.
    #[must_use]
    pub fn has_ordered_files(&self) -> bool {
        self.files.len() <= MAX_OUTPUT_FILES
            && self.files.windows(2).all(|pair| pair[0].path < pair[1].path)
    }

    /// The canonical bytes: version byte, then postcard.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode(RECORD_V1, self)
    }

    /// Decodes canonical bytes and refuses any other encoding of the same values.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        if bytes.len() > MAX_RECORD {
            return Err(RecordError::TooLarge(bytes.len()));
        }
        match bytes.first() {
            Some(&RECORD_V1) => canonical::decode(bytes)
                .filter(Self::has_ordered_files)
                .ok_or(RecordError::Encoding),
            Some(&version) => Err(RecordError::Version(version)),
            None => Err(RecordError::Encoding),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn record() -> Record {
        let metadata = Observation {
            request: ContentId::of(b"x"),
            kind: "k".parse().expect("a name"),
            class: Class::Portable,
            observed_at: 300,
            trace: Some(Trace::default()),
            upstream: Vec::new(),
        };
        let file = |path: &str| OutputFile {
            path: path.parse().expect("a path"),
            executable: false,
            data: Payload::from(&b"z"[..]),
        };
        let reply = Reply { files: vec![file("b"), file("a")], ..Reply::ok(&b"y"[..]) };
        Record::observe(metadata, &reply, NodeId::from_bytes([7; 32]))
    }

    #[test]
    fn a_number_in_more_bytes_than_it_needs_is_refused() {
        let bytes = record().encode();
        assert_eq!(Record::decode(&bytes), Ok(record()));
        for at in 1..bytes.len() {
            if bytes[at] < 0x80 {
                let mut longer = bytes.clone();
                longer[at] |= 0x80;
                longer.insert(at + 1, 0);
                assert_eq!(Record::decode(&longer), Err(RecordError::Encoding), "byte {at}");
            }
        }
    }

    #[test]
    fn a_reply_whose_names_are_accepted_fits_into_a_record() {
        let file = |n: usize, len: usize| OutputFile {
            path: format!("{n:0len$}").parse().expect("a path"),
            executable: true,
            data: Payload::Stored(BlobRef { digest: Digest::of(b""), len: u64::MAX }),
        };
        let with = |len| {
            let files = (0..MAX_OUTPUT_FILES).map(|n| file(n, len)).collect();
            let reply = Reply { files, ..Reply::ok(&b""[..]) };
            let upstream = [Upstream { request: ContentId::of(b""), answer: reply.answer() }];
            Evaluated { reply, trace: None, upstream: upstream.repeat(1_000) }
        };
        let request = Request::new(crate::request::Program::wasm(&b""[..]));
        let resolved = Resolved { request, upstream: Vec::new() };
        let longest =
            (1..255).take_while(|len| with(*len).check_path_lengths(&resolved).is_ok()).last();
        let longest = longest.expect("short names are accepted");
        assert!(longest > 180, "{longest}");
        let evaluated = with(longest);
        let metadata = Observation::of(ContentId::of(b""), &resolved, &evaluated, u64::MAX);
        let record = Record::observe(metadata, &evaluated.reply, NodeId::from_bytes([7; 32]));
        assert!(Record::decode(&record.encode()).is_ok());
    }

    #[test]
    fn files_out_of_order_are_refused() {
        let mut record = record();
        record.files.reverse();
        assert_eq!(Record::decode(&record.encode()), Err(RecordError::Encoding));
        record.files[1] = record.files[0].clone();
        assert_eq!(Record::decode(&record.encode()), Err(RecordError::Encoding), "one path twice");
    }
}
