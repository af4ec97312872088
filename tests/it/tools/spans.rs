//! What a tool logs is in the span of its caller.

use tracing::Instrument;

use super::*;

#[tokio::test]
async fn a_tool_logs_in_the_span_of_its_caller() {
    let node = Node::builder().start().expect("a node in memory");
    let tool = node.tool("speaks", 1, async |_: Call, (): ()| {
        tracing::info!("inside");
        Ok::<_, ToolError>(())
    });
    // Other tests run in this process, without a subscriber. What one of them logs for the first
    // time just while this one begins is never logged, so these lines are reached before.
    tool.call(&()).await.expect("an answer");
    let (log, _guard) = Log::start();
    let span = tracing::info_span!("step", number = 7);
    tool.call(&()).instrument(span).await.expect("an answer");
    let log = log.text();
    let line = log.lines().find(|line| line.ends_with("inside")).expect("it was logged");
    assert!(line.contains(r#"step{number=7}:tool{name="speaks"}"#), "{line}");
}
