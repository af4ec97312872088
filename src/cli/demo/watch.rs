//! A round of `evalmesh demo`: B reads the output of a program while A runs it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::oneshot;

use super::batch::long_question;
use super::{Row, millis};
use crate::cli::{Failure, note};
use crate::client::Host;
use crate::error::EvalError;
use crate::evaluator::stopwatch::Stopwatch;
use crate::id::NodeId;
use crate::stream::Event;

/// Asks A, and B as soon as A has written something. Their chunks must add up to the answer.
pub(super) async fn run(
    a: &Host,
    b: &Host,
    names: &BTreeMap<NodeId, &'static str>,
) -> Result<[Row; 2], Failure> {
    let question = long_question();
    let read = async |node_name, host: &Host, mut on_chunk: Option<oneshot::Sender<()>>| {
        let started = Stopwatch::start();
        let mut events = host.ask(question.request.clone()).stream();
        let (mut output, mut arrivals) = (Vec::new(), Vec::<Duration>::new());
        let answer = loop {
            match events.next().await.ok_or(EvalError::Closed)? {
                Event::Chunk(chunk) => {
                    output.extend_from_slice(&chunk.data);
                    arrivals.push(started.elapsed());
                    drop(on_chunk.take());
                }
                Event::End(answer) => break answer?,
                Event::Started(_) | Event::Diagnostic(_) => {}
            }
        };
        let mut row = Row::new("5", node_name, &question, &answer, started.elapsed(), names);
        row.is_correct &= output == question.expected;
        Ok::<_, EvalError>((row, arrivals))
    };
    let (on_chunk, has_begun) = oneshot::channel();
    let watching = async {
        let _ = has_begun.await;
        read("B", b, None).await
    };
    let ((of_a, _), (of_b, arrivals)) = tokio::try_join!(read("A", a, Some(on_chunk)), watching)?;
    if let Some(first) = arrivals.first() {
        let (count, first, end) = (arrivals.len(), millis(*first), millis(of_b.took));
        note!(
            "B got the first of {count} chunks after {first}, and the verified answer after {end}"
        );
    }
    Ok([of_a, of_b])
}
