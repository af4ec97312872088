//! A tool that uses the methods of another one, and not `call.ask`, follows it all the same.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

use evalmesh::stream::Event;
use evalmesh::{Call, Node, Origin, ToolError};
use futures::StreamExt;

use super::nested::{Text, model, origin, value};

async fn ask_with(method: &str, inner: Text, text: String) -> Result<String, ToolError> {
    match method {
        "call" => return Ok(inner.call(&text).await?.value),
        "map" => return Ok(inner.map([text]).next().await.expect("a result")?.value),
        "stream" => {
            let mut events = inner.stream::<()>(&text);
            while let Some(event) = events.next().await {
                if let Event::End(called) = event {
                    return Ok(called?.value);
                }
            }
        }
        "drop a call" => drop(inner.call(&text)),
        "drop a refresh" => drop(inner.refresh(&text)),
        "drop a map" => drop(inner.map([text])),
        "drop a stream" => drop(inner.stream::<()>(&text)),
        _ => drop(inner.forget(&text).await?),
    }
    Ok("a fallback".to_owned())
}

fn outer(node: &Node, method: &'static str, inner: Text) -> Text {
    let tool = if method == "blocking" {
        let function = move |call: &Call, text| call.wait(ask_with("call", inner.clone(), text));
        node.blocking_tool("outer", 1, function)
    } else {
        node.tool("outer", 1, move |_: Call, text| ask_with(method, inner.clone(), text))
    };
    tool.observed().identity("outer").key(method)
}

#[tokio::test]
async fn it_is_cached_until_the_inner_tool_changes() {
    let node = Node::builder().start().unwrap();
    for method in ["call", "blocking", "stream", "map"] {
        for version in [1, 2] {
            let tool = outer(&node, method, model(&node, version, "small"));
            assert_eq!(value(&tool).await, format!("small {version}"), "{method}");
            assert_ne!(origin(&tool).await, Origin::Computed, "{method}");
        }
    }
}

#[tokio::test]
async fn it_is_not_cached_if_it_drops_a_call_or_forgets() {
    let node = Node::builder().start().unwrap();
    for method in ["drop a call", "drop a refresh", "drop a map", "drop a stream", "forget"] {
        let tool = outer(&node, method, model(&node, 1, "small"));
        assert_eq!(tool.call(&String::new()).await.unwrap().id, None, "{method}");
    }
}

#[tokio::test]
async fn the_inner_tool_keeps_the_current_directory() {
    let (node, empty) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let exists = async |call: Call, path: String| Ok(call.exists(path).await?.to_string());
    let tool = outer(&node, "call", node.tool("exists", 1, exists)).in_dir(empty.path());
    let called = tool.call(&"Cargo.toml".to_owned()).await.unwrap();
    assert_eq!((called.value.as_str(), called.id), ("true", None));
}

#[tokio::test]
async fn an_effectful_tool_can_retry_by_asking_itself() {
    let (node, runs) = (Node::builder().start().unwrap(), AtomicU64::new(0));
    let itself = Arc::<OnceLock<Text>>::default();
    let known = Arc::clone(&itself);
    let send = move |call: Call, text: String| {
        let (itself, is_last) = (known.wait().clone(), runs.fetch_add(1, SeqCst) == 2);
        async move { Ok(if is_last { text } else { call.ask(&itself, &text).await?.value + "!" }) }
    };
    let send = itself.get_or_init(|| node.tool("send", 1, send).effectful().key(&()));
    assert_eq!(value(send).await, "file!!");
}

#[tokio::test]
async fn a_direct_call_is_no_sign_that_a_tool_tracks_its_inputs() {
    let node = Node::builder().start().unwrap();
    let inner = model(&node, 1, "small");
    let tool = node.tool("outer", 1, move |_: Call, text| ask_with("call", inner.clone(), text));
    assert_eq!(tool.key(&()).call(&String::new()).await.unwrap().id, None);
}

#[tokio::test]
async fn an_effectful_tool_passes_on_its_tape() {
    let (node, top) = (Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let (inner, tape) = (model(&node, 1, "small"), top.path().join("tape"));
    value(&outer(&node, "call", inner.clone()).effectful().tape(&tape)).await;
    assert_eq!(origin(&inner.tape(&tape)).await, Origin::Disk);
}
