//! What a tool logs is in the span of its caller.

use std::io::{self, Write};
use std::sync::Mutex;

use tracing::Instrument;

use super::*;

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().expect("nobody panics").write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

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
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::DEBUG)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let span = tracing::info_span!("step", number = 7);
    tool.call(&()).instrument(span).await.expect("an answer");
    let log = String::from_utf8(log.0.lock().expect("nobody panics").clone()).expect("text");
    let line = log.lines().find(|line| line.ends_with("inside")).expect("it was logged");
    assert!(line.contains(r#"step{number=7}:tool{name="speaks"}"#), "{line}");
}
