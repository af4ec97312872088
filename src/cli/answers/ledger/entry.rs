//! Formats an entry of the ledger, the node's append-only log on disk, as a line or as JSON, for
//! `evalmesh ledger tail`, `show` and `export`.
//!
//! A *record* describes the result of a request to run a program. It refers to the outputs (blobs)
//! by digest. Its *answer* is the digest of the result's status and outputs. An *epoch* consists of
//! the entries between two openings of the ledger; a *head* gives its length and Merkle root.
//!
//! | entry | meaning |
//! |---|---|
//! | epoch | the ledger was opened for writing; `parent` is the previous epoch |
//! | observed | the record of a result that this node produced |
//! | adopted | another node's record, with a Merkle proof against the signed head of its log |
//! | retracted | an answer to a request must not be served again |
//! | checkpoint | the entries before the sequence number `floor` were deleted |
//! | unknown | written by a newer version, or malformed |

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::cli::names::Names;
use crate::ledger::{Entry, StoredEntry};
use crate::record::Record;
use crate::reply::BlobRef;

/// The first time that RFC 3339 cannot express, in microseconds since 1970.
const YEAR_10000_MICROS: u64 = 253_402_300_800_000_000;

/// The name of an entry's kind.
pub(super) fn kind(entry: &Entry) -> &'static str {
    match entry {
        Entry::Epoch { .. } => "epoch",
        Entry::Observed(_) => "observed",
        Entry::Adopted(_) => "adopted",
        Entry::Retracted { .. } => "retracted",
        Entry::Checkpoint { .. } => "checkpoint",
        Entry::Unknown { .. } => "unknown",
    }
}

/// Formats a time, in microseconds since 1970, by RFC 3339.
pub(super) fn format_time(micros: u64) -> String {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(micros));
    let representable = time.filter(|_| micros < YEAR_10000_MICROS);
    representable.map_or_else(
        || format!("{micros} us"),
        |time| humantime::format_rfc3339_micros(time).to_string(),
    )
}

/// When an entry was made, in microseconds since 1970, by the clock of the node that made it.
pub(super) fn timestamp(entry: &Entry) -> Option<u64> {
    match entry {
        Entry::Epoch { opened_at, .. } => Some(*opened_at),
        Entry::Retracted { at, .. } | Entry::Checkpoint { at, .. } => Some(*at),
        Entry::Observed(_) | Entry::Adopted(_) => entry.record().map(|record| record.observed_at),
        Entry::Unknown { .. } => None,
    }
}

/// An entry as one line.
pub(super) fn line(stored: &StoredEntry, names: &Names) -> String {
    let entry = &stored.entry;
    let details = match entry {
        Entry::Epoch { epoch, .. } => format!("{epoch}"),
        Entry::Observed(record) => record_summary(record),
        Entry::Adopted(evidence) => {
            let record = entry.record().map_or_default(|record| record_summary(&record));
            format!("{record} from {}", names.label(evidence.head.node))
        }
        Entry::Retracted { request, answer, .. } => {
            format!("{} answer {}", request.short(), answer.short())
        }
        Entry::Checkpoint { floor, .. } => format!("floor {floor}"),
        Entry::Unknown { kind, body } => format!("kind {kind}, {} bytes", body.len()),
    };
    let when = timestamp(entry).map_or_default(format_time);
    format!("{:>8}  {when}  {:<10} {details}\n", stored.seq, kind(entry))
}

/// A record's request id, kind (an engine such as `wasm`, or the name of a function or tool),
/// status, total output length and duration.
fn record_summary(record: &Record) -> String {
    let bytes: u64 = record.blobs().map(|blob| blob.len).sum();
    let took = record.duration.as_secs_f64() * 1e3;
    format!(
        "{} {} {}, {bytes} bytes, {took:.1} ms",
        record.request.short(),
        record.kind,
        record.status
    )
}

/// An entry as JSON. The field `announced` says whether peers are told of it.
pub(super) fn json(stored: &StoredEntry) -> Value {
    let entry = &stored.entry;
    let mut value =
        json!({ "seq": stored.seq, "kind": kind(entry), "announced": stored.announced });
    let details = match entry {
        Entry::Epoch { epoch, start, parent, node, .. } => json!({
            "epoch": epoch.to_string(),
            "start": start,
            "node": node.to_string(),
            "parent": parent.map(|parent| json!({
                "epoch": parent.epoch.to_string(),
                "start": parent.start,
                "length": parent.length,
                "root": hex(&parent.root),
            })),
        }),
        Entry::Observed(record) => json!({ "record": record_json(record) }),
        Entry::Adopted(evidence) => json!({
            "record": entry.record().map(|record| record_json(&record)),
            "proof": {
                "index": evidence.index,
                "path": evidence.path.iter().map(|hash| hex(hash)).collect::<Vec<_>>(),
                "epoch": evidence.head.epoch.to_string(),
                "length": evidence.head.length,
                "root": hex(&evidence.head.root),
            },
        }),
        Entry::Retracted { request, answer, .. } => {
            json!({ "request": request.to_string(), "answer": answer.to_string() })
        }
        Entry::Checkpoint { floor, head, .. } => json!({
            "floor": floor,
            "head": head.as_ref().map(|head| json!({
                "epoch": head.epoch.to_string(),
                "length": head.length,
                "root": hex(&head.root),
            })),
        }),
        Entry::Unknown { kind, body } => json!({ "kind_byte": kind, "body": hex(body) }),
    };
    if let (Some(fields), Value::Object(details)) = (value.as_object_mut(), details) {
        fields.extend(timestamp(entry).map(|micros| ("at".to_owned(), format_time(micros).into())));
        fields.extend(details);
    }
    value
}

/// A record as JSON. `class` says how reproducible the result is, `producer` is the node that made
/// it, and `upstream` lists the requests that it depended on.
fn record_json(record: &Record) -> Value {
    let blob = |blob: &BlobRef| json!({ "digest": blob.digest.to_string(), "bytes": blob.len });
    json!({
        "request": record.request.to_string(),
        "answer": record.answer().to_string(),
        "kind": record.kind.to_string(),
        "class": record.class.to_string(),
        "status": record.status.to_string(),
        "stdout": record.stdout.as_ref().map(blob),
        "stderr": record.stderr.as_ref().map(blob),
        "files": record.files.iter().map(|file| json!({
            "path": file.path.to_string(),
            "executable": file.executable,
            "digest": file.data.digest.to_string(),
            "bytes": file.data.len,
        })).collect::<Vec<_>>(),
        "duration_us": u64::try_from(record.duration.as_micros()).unwrap_or(u64::MAX),
        "fuel": record.counted_fuel(),
        "observed_at": format_time(record.observed_at),
        "producer": record.producer.to_string(),
        "host": record.host,
        "evaluator": record.evaluator,
        "upstream": record.upstream.iter().map(|it| it.request.to_string()).collect::<Vec<_>>(),
    })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}
