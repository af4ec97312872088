//! A round of `evalmesh demo`: A gets a list of questions, and all three nodes compute it.

use std::collections::BTreeMap;

use futures::StreamExt;

use super::batch::list;
use crate::cli::{Failure, note};
use crate::client::Host;
use crate::id::NodeId;
use crate::reply::Payload;

/// Returns whether all answers are right.
pub(super) async fn run(a: &Host, names: &BTreeMap<NodeId, &'static str>) -> Result<bool, Failure> {
    let questions = list();
    let mut answers = a.map(questions.iter().map(|question| question.request.clone()));
    let (mut counts, mut wrong) = (BTreeMap::<_, u32>::new(), 0);
    for question in &questions {
        let Some(placed) = answers.next().await else { return Ok(false) };
        let (answer, report) = placed?;
        let output = answer.reply.stdout.as_ref().and_then(Payload::bytes);
        wrong += u32::from(output != Some(&question.expected));
        let name = report.node.and_then(|node| names.get(&node)).unwrap_or(&"?");
        *counts.entry(name).or_default() += 1;
    }
    let shares: Vec<_> = counts.iter().map(|(name, count)| format!("{count} on {name}")).collect();
    note!("{} pictures were drawn: {}; {wrong} are wrong", questions.len(), shares.join(", "));
    Ok(wrong == 0)
}
