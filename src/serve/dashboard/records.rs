//! What the dashboard shows of recorded answers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::client::Host;
use crate::error::EvalError;
use crate::id::ContentId;
use crate::memo::refuted;
use crate::node::Selection;
use crate::node::activity::millis;
use crate::record::{Record, Root, RootKind};

/// Limit on the inputs of an answer that are listed.
const MAX_INPUTS: usize = 200;
const MAX_FLAKY: usize = 100;

/// The newest commands and keys that ended differently with the same inputs.
pub(super) async fn flaky(host: &Host) -> Result<Vec<Value>, EvalError> {
    let mut records = host.select(Selection::Kind(crate::memo::FLAKY.parse()?)).await?;
    // Each repetition has a record of its own.
    let mut listed = BTreeSet::new();
    records.retain(|record| listed.insert(record.request));
    let copies = host.argument_copies();
    let disagreements = host.disagreements().await?;
    host.blocking(move || {
        let mut rows = Vec::new();
        for it in disagreements.into_iter().take(MAX_FLAKY) {
            let report = refuted::report(it.subject)?;
            let id = report.id()?;
            rows.push(json!({
                "id": id.to_string(),
                "kind": report.kind().as_str(),
                "name": copies.of(id).unwrap_or(it.program),
                "producer": it.by.to_string(),
                "other": it.other.to_string(),
                "at": it.at / 1_000_000,
            }));
        }
        rows.extend(records.iter().map(|record| describe(record, copies.of(record.request))));
        Ok(rows)
    })
    .await?
}

/// An answer that this node holds, with its inputs and its other holders.
pub(super) async fn answer(host: &Host, id: ContentId) -> Result<Value, EvalError> {
    let (record, holders) = (host.explain(id).await?, host.holders(id).await?);
    let copies = host.argument_copies();
    let mut answer = describe(&record, host.blocking(move || copies.of(id)).await?);
    let inputs = || roots(&record).filter(|root| root.kind != RootKind::Question);
    let input = |root: &Root| json!({ "kind": format!("{:?}", root.kind), "name": root.name });
    answer["inputs"] = inputs().take(MAX_INPUTS).map(input).collect();
    answer["input_count"] = inputs().count().into();
    answer["upstream"] = record.upstream.iter().map(|used| used.request.to_string()).collect();
    answer["holders"] = holders.nodes.iter().map(|holder| holder.node.to_string()).collect();
    Ok(answer)
}

/// Only the machine that made a call has its `arguments`.
fn describe(record: &Record, arguments: Option<String>) -> Value {
    let title = roots(record).find(|root| root.kind == RootKind::Question);
    json!({
        "id": record.request.to_string(),
        "kind": record.kind.as_str(),
        "name": arguments.or_else(|| title.map(|root| root.name.clone())),
        "status": record.status.to_string(),
        "producer": record.producer.to_string(),
        "at": record.made_at() / 1_000_000,
        "took_ms": millis(record.duration),
    })
}

fn roots(record: &Record) -> impl Iterator<Item = &Root> {
    record.trace.iter().flat_map(|trace| &trace.roots)
}
