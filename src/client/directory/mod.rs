//! A directory that stands in for the node, for commands in a sandbox that forbids its socket.
//!
//! It answers the calls that commands make, as a node without a fleet would. So the rules for
//! failures, flaky commands and parts are the same, and are not repeated here. Any number of
//! processes share it through files that are renamed into place, and through `flock`.
//!
//! Invariant: it has no key and no way to a node, so its answers stay in it. A process outside the
//! sandbox only [inspects](Directory::inspect) it.

mod counts;
mod entries;
mod eviction;
mod files;
mod statements;
#[cfg(test)]
mod tests;

use std::fs::TryLockError;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

pub(crate) use self::counts::Counts;
use self::entries::EntryFile;
pub(crate) use self::files::Files;
use crate::compact::SortCompact;
use crate::error::{EvalError, NotHeld};
use crate::eval::{Answer, Origin};
use crate::evaluator::{Done, Evaluated};
use crate::id::{ContentId, NodeId};
use crate::limits::MAX_PAYLOAD;
use crate::node::bucket_calls::BucketResponse;
use crate::node::control::{Call, Response};
use crate::node::forget::CallResults;
use crate::node::trust::{AnswerTime, TrustCall, TrustResponse};
use crate::node::{Forget, Selection, unix_micros};
use crate::record::{Observation, Record, Resolved, Trace};
use crate::request::{Accept, AnswerFrom, Request};

/// What its records have in place of a node's id.
pub(crate) const PRODUCER: NodeId = NodeId::from_bytes([0; 32]);

/// Holds all else. Another layout of the files needs another name.
const FORMAT: &str = "v1";
const ENTRIES: &str = "entries";
const STATEMENTS: &str = "statements";
const CLAIMS: &str = "claims";
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Limit on the payloads and statements that one process outside reads in all.
const MAX_INSPECTED_BYTES: u64 = 64 << 20;

pub(crate) struct Directory {
    root: Files,
    entries: Files,
    statements: Files,
    access: Access,
}

enum Access {
    Write { size_limit: u64 },
    Inspect { bytes_left: AtomicU64 },
}

impl Directory {
    /// Fails unless this process may write there, since it could not tell of its failures.
    pub(crate) fn open(granted: &Files, size_limit: u64) -> io::Result<Self> {
        let root = granted.create_subdirectory(FORMAT)?;
        root.lock_file("writable")?;
        let entries = root.create_subdirectory(ENTRIES)?;
        let statements = root.create_subdirectory(STATEMENTS)?;
        Ok(Self { root, entries, statements, access: Access::Write { size_limit } })
    }

    /// Opens it so that nothing is written, and little is read.
    pub(crate) fn inspect(granted: &Files) -> io::Result<Self> {
        let root = granted.subdirectory(FORMAT)?;
        let entries = root.subdirectory(ENTRIES)?;
        let statements = root.subdirectory(STATEMENTS)?;
        let access = Access::Inspect { bytes_left: MAX_INSPECTED_BYTES.into() };
        Ok(Self { root, entries, statements, access })
    }

    pub(super) fn call(&self, call: Call) -> Result<Response, EvalError> {
        Ok(match call {
            Call::GetOnTerms(id, ..) => Response::Answer(Box::new(self.get(id)?)),
            Call::Explain(id) => {
                Response::Explained(Box::new(self.record_of(id).ok_or_else(|| self.not_held(id))?))
            }
            Call::Record(recorded) => {
                let (request, evaluated) = *recorded;
                Response::Recorded(self.put(request, &evaluated)?)
            }
            Call::Retract(id, _) => self.retract(id).map(|_| Response::Done).map_err(failed)?,
            Call::Forget(Forget::Answer(id)) => {
                Response::Forgotten(Vec::from_iter(self.retract(id).map_err(failed)?.then_some(id)))
            }
            Call::ForgetResults(which) => Response::Forgotten(self.forget(&which).map_err(failed)?),
            Call::Select(Selection::Of(call), max) => {
                let mut records = self.records_of(call).map_err(failed)?;
                records.truncate(max);
                Response::Records(records)
            }
            Call::Trust(call) => Response::Trust(self.trust_call(call).map_err(failed)?),
            Call::Activity(json) => {
                let call = serde_json::from_str(&json).map_err(io::Error::other);
                call.and_then(|call| self.count(call)).map_err(failed)?;
                Response::Activity(serde_json::Value::Null.to_string())
            }
            // There are no peers, and no bucket.
            Call::RetractedHereOnly(_) => Response::Forgotten(Vec::new()),
            Call::Delay(..) => Response::Delay(None),
            Call::Bucket(_) => Response::Bucket(BucketResponse::NoBucket),
            Call::Commit => Response::Commit(None),
            _ => return Err(unsupported()),
        })
    }

    /// A damaged entry counts as missing, and the next run replaces it.
    pub(super) fn get(&self, id: ContentId) -> Result<Answer, EvalError> {
        let read = || {
            let (mut file, record) = self.open_entry(id)?;
            self.charge(record.blobs().map(|blob| blob.len).fold(0, u64::saturating_add))?;
            let reply = file.reply(&record, MAX_PAYLOAD)?;
            if let Access::Write { .. } = self.access {
                file.mark_as_used(unix_micros());
            }
            io::Result::Ok(Answer { id, reply, origin: Origin::Disk, recorded: true })
        };
        read().map_err(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::debug!(%id, %error, "an entry of the sandbox's cache cannot be read");
            }
            self.not_held(id)
        })
    }

    /// As `Node::eval_by`. The claim is a lock, which ends with its process.
    pub(super) async fn eval_by(
        &self,
        request: Request,
        run: impl FnOnce(Bytes, Done),
    ) -> Result<Answer, EvalError> {
        let id = request.id()?;
        let found = self.get(id);
        if found.is_ok() || request.options.answer_from == AnswerFrom::HeldOnly {
            return found;
        }
        self.size_limit().map_err(failed)?;
        let claims = self.root.create_subdirectory(CLAIMS).map_err(failed)?;
        let claim = claims.lock_file(&id.to_string()).map_err(failed)?;
        while let Err(TryLockError::WouldBlock) = claim.try_lock() {
            tokio::time::sleep(CLAIM_POLL_INTERVAL).await;
        }
        if let Ok(answer) = self.get(id) {
            return Ok(answer);
        }
        let (done, result) = tokio::sync::oneshot::channel();
        run(Bytes::new(), Box::new(move |evaluated| drop(done.send(evaluated))));
        let evaluated = result.await.unwrap_or(Err(EvalError::CLAIM_ABANDONED))?;
        self.put(request, &evaluated)?;
        claims.remove(&id.to_string()).map_err(failed)?;
        Ok(Answer { id, reply: evaluated.reply, origin: Origin::Computed, recorded: true })
    }

    /// All answers are the caller's own, so its `accept` changes nothing.
    fn trust_call(&self, call: TrustCall) -> io::Result<TrustResponse> {
        let signed = |()| TrustResponse::Signed;
        Ok(match call {
            TrustCall::Refutations(topics, _) => {
                let known = self.refutations(Some(&topics))?;
                TrustResponse::Statements(known.statements_for(&Accept::Members))
            }
            TrustCall::Reported => TrustResponse::Disagreements(self.refutations(None)?.reported()),
            TrustCall::Fail(subject, list) => {
                self.refute(Some(&[subject.topic()]), &|it| it.fail(subject, list)).map(signed)?
            }
            TrustCall::Refute(findings) => {
                let topics: Vec<_> = findings.subjects.iter().map(|(it, _)| it.topic()).collect();
                self.refute(Some(&topics), &|it| it.refute(&findings)).map(signed)?
            }
            TrustCall::Clear(subjects) => {
                self.refute(None, &|it| it.clear(&subjects)).map(signed)?
            }
            TrustCall::Replace(ids) => {
                ids.into_iter().try_for_each(|id| self.retract(id).map(drop)).map(signed)?
            }
            TrustCall::AnyRetracted(parts, _) => {
                let mut is_any = false;
                for part in parts {
                    is_any |= self.retracted_until(part.id)? >= Some(part.observed_at);
                }
                TrustResponse::AnyRetracted(is_any)
            }
            TrustCall::HasRetraction(id) => {
                TrustResponse::AnyRetracted(self.retracted_until(id)?.is_some())
            }
            TrustCall::AnyWithdrawn(ids) => {
                let mut is_any = false;
                for id in ids {
                    is_any |= self.retracted_until(id)?.is_some() && self.record_of(id).is_none();
                }
                TrustResponse::AnyRetracted(is_any)
            }
            TrustCall::LastWithdrawal { questions, .. } => {
                let mut last = None;
                for id in questions {
                    last = last.max(self.retracted_until(id)?);
                }
                TrustResponse::LastWithdrawal(last)
            }
            TrustCall::AcceptedRecord(id, _) | TrustCall::BriefRecord(id, _) => {
                TrustResponse::Record(self.record_of(id).map(Box::new))
            }
            TrustCall::AcceptedTime(id, _) => {
                // With `None`, the caller would wait for the record to arrive.
                let record = self.record_of(id).ok_or(io::ErrorKind::NotFound)?;
                TrustResponse::Time(Some(AnswerTime::of(&record)))
            }
            TrustCall::Sponsor(_) => TrustResponse::Sponsor(None),
            TrustCall::Accepts(..) | TrustCall::AreMembers(_) => TrustResponse::Accepts(true),
            TrustCall::UsableLabels => TrustResponse::UsableLabels(vec![None]),
            TrustCall::Invite { .. }
            | TrustCall::WithdrawUnheld(_)
            | TrustCall::Labels
            | TrustCall::UnknownLabels(_)
            | TrustCall::Setting => return Err(io::ErrorKind::Unsupported.into()),
        })
    }

    fn put(&self, request: Request, evaluated: &Evaluated) -> Result<ContentId, EvalError> {
        let id = request.id()?;
        let now = unix_micros();
        let resolved = Resolved { request, upstream: Vec::new() };
        let observation = Observation::of(id, &resolved, evaluated, now);
        let record = Record::observe(observation, &evaluated.reply, PRODUCER);
        let limit = self.size_limit().map_err(failed)?;
        let write = || {
            let pieces = entries::encode(&record, &evaluated.reply)?;
            let pieces: Vec<&[u8]> = pieces.iter().map(AsRef::as_ref).collect();
            self.reserve(pieces.iter().map(|piece| piece.len() as u64).sum(), limit, now)?;
            self.entries.replace(&id.to_string(), &pieces)
        };
        if let Err(error) = write() {
            // The value that it was to replace is outdated.
            self.entries.remove(&id.to_string()).map_err(failed)?;
            return Err(failed(error));
        }
        Ok(id)
    }

    fn forget(&self, which: &CallResults) -> io::Result<Vec<ContentId>> {
        let mut retracted = Vec::new();
        for record in self.records_of(which.call)? {
            let inputs = record.trace.as_ref().and_then(Trace::inputs_digest);
            if inputs.is_some_and(|it| which.inputs.contains(&it)) {
                self.retract(record.request)?;
                retracted.push(record.request);
            }
        }
        Ok(retracted)
    }

    /// The records of a command, newest first. This opens every entry.
    fn records_of(&self, call: ContentId) -> io::Result<Vec<Record>> {
        let files = self.entries.names()?.flat_map(|name| EntryFile::open(&self.entries, &name));
        let mut records: Vec<_> =
            files.filter(|file| file.call == call).flat_map(|mut file| file.record()).collect();
        records.sort_compact_by_key(|record| std::cmp::Reverse(record.observed_at));
        Ok(records)
    }

    fn record_of(&self, id: ContentId) -> Option<Record> {
        self.open_entry(id).ok().map(|(_, record)| record)
    }

    fn open_entry(&self, id: ContentId) -> io::Result<(EntryFile, Record)> {
        let mut file = EntryFile::open(&self.entries, &id.to_string())?;
        let record = file.record()?;
        if record.request == id {
            Ok((file, record))
        } else {
            Err(io::ErrorKind::InvalidData.into())
        }
    }

    fn not_held(&self, id: ContentId) -> EvalError {
        match self.retracted_until(id) {
            Ok(Some(_)) => EvalError::NotHeld { id, why: NotHeld::Retracted },
            Ok(None) => EvalError::NotHeld { id, why: NotHeld::NeverSeen },
            Err(error) => failed(error),
        }
    }

    /// Fails if the directory is only inspected. Whatever writes asks this first.
    fn size_limit(&self) -> io::Result<u64> {
        match self.access {
            Access::Write { size_limit } => Ok(size_limit),
            Access::Inspect { .. } => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }

    /// Counts bytes towards [`MAX_INSPECTED_BYTES`].
    fn charge(&self, bytes: u64) -> io::Result<()> {
        let Access::Inspect { bytes_left } = &self.access else { return Ok(()) };
        let take = |left: u64| left.checked_sub(bytes);
        match bytes_left.try_update(Ordering::Relaxed, Ordering::Relaxed, take) {
            Ok(_) => Ok(()),
            Err(_) => Err(io::ErrorKind::FileTooLarge.into()),
        }
    }
}

pub(super) fn unsupported() -> EvalError {
    EvalError::Failed("that needs the node, which a sandbox does not reach".to_owned())
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: io::Error) -> EvalError {
    EvalError::Failed(format!("the sandbox's cache: {error}"))
}
