//! Tools that record into a file, and replay from it on another node.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use evalmesh::stream::Event;
use evalmesh::tools::Redaction;
use evalmesh::{Call, Host, Node, Policy, Tool, ToolError};
use futures::StreamExt;
use serde_json::{Value, json};
use tempfile::TempDir;

struct Project {
    dir: TempDir,
    runs: Arc<AtomicU32>,
}

impl Project {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().expect("a directory"), runs: Arc::default() }
    }

    fn tape(&self) -> PathBuf {
        self.dir.path().join("tapes/test.jsonl")
    }

    fn text(&self) -> String {
        fs::read_to_string(self.tape()).expect("a tape")
    }

    /// A new node with the tape.
    fn node(&self, policy: Policy) -> Host {
        Node::builder().start().expect("it starts").with(policy).tape(self.tape())
    }

    /// Emits two items, and returns how often it has run.
    fn model(&self, policy: Policy) -> Tool<Value, u32, ToolError> {
        let runs = Arc::clone(&self.runs);
        let model = self.node(policy).tool("model", 1, move |call: Call, _: Value| {
            let runs = Arc::clone(&runs);
            async move {
                call.emit(&"a")?;
                tokio::task::yield_now().await;
                call.emit(&"b")?;
                Ok(runs.fetch_add(1, Ordering::SeqCst) + 1)
            }
        });
        model.observed().identity("model").key(&()).in_dir(self.dir.path())
    }
}

#[cfg(unix)]
#[tokio::test]
async fn a_recording_keeps_the_mode_and_the_owner_of_the_tape() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    let project = Project::new();
    let model = project.model(Policy::Normal);
    model.call(&json!(0)).await.expect("a value");
    // Only root can do that.
    let _ = chown(project.tape(), Some(4321), Some(4321));
    let access = || fs::metadata(project.tape()).map(|it| (it.mode(), it.uid(), it.gid())).ok();
    for mode in [0o600, 0o664] {
        fs::set_permissions(project.tape(), fs::Permissions::from_mode(mode)).expect("set");
        let before = access();
        assert!(model.call(&json!(mode)).await.expect("a value").id.is_some());
        assert_eq!(access(), before);
    }
}

#[tokio::test]
async fn another_node_replays_and_leaves_the_tape_alone() {
    let project = Project::new();
    let prompt = |text| {
        let headers = json!([
            ["X-Auth-Key", "hunter2"],
            ["Host", "a", "apikey", "hunter2"],
            { "name": "Cookie", "value": "hunter2" },
        ]);
        json!({ "messages": [{ "text": text }], "api_key": "hunter2hunter2", "headers": headers })
    };
    let (hello, model) = (prompt("hello"), project.model(Policy::Normal));
    let (one, other) = tokio::join!(model.call(&hello), model.call(&hello));
    assert_eq!((one.expect("a value").value, other.expect("a value").value), (1, 1));
    model.sample(1).call(&hello).await.expect("a value");
    assert!(project.text().contains("hello") && !project.text().contains("hunter2"));

    let with_crlf = project.text().replace('\n', "\r\n");
    fs::write(project.tape(), &with_crlf).expect("written");
    let model = project.model(Policy::Replay);
    let events = model.sample(1).stream::<String>(&hello).filter_map(|event| {
        std::future::ready(match event {
            Event::Chunk(item) => Some(item),
            Event::End(end) => Some(end.expect("a hit").value.to_string()),
            _ => None,
        })
    });
    assert_eq!(events.collect::<Vec<_>>().await, ["a", "b", "2"]);
    let miss = model.call(&prompt("bye")).await.expect_err("a miss").to_string();
    assert!(
        miss.contains(r#"arguments.messages[0].text ("hello" on the tape, now "bye")"#),
        "{miss}"
    );
    let miss = model.sample(2).call(&hello).await.expect_err("a miss").to_string();
    assert!(miss.contains("the sample (1 on the tape, now 2)"), "{miss}");
    assert_eq!(project.text(), with_crlf);
}

#[tokio::test]
async fn the_file_does_not_depend_on_the_order_of_calls_and_values_are_exact() {
    type Odd = (Option<Option<u8>>, BTreeMap<i128, f64>, Vec<u8>);
    let odd =
        |n: u8| (Some(None), [(i128::MIN, f64::INFINITY)].into(), vec![n; 1000 * usize::from(n)]);
    let mut texts = Vec::new();
    for order in [[0, 1, 2], [2, 0, 1]] {
        let project = Project::new();
        for policy in [Policy::Normal, Policy::Replay] {
            let function = move |_: Call, n: u8| async move { Ok::<Odd, ToolError>(odd(n)) };
            let tool = project.node(policy).tool("odd", 1, function).pure().identity("odd");
            for n in order {
                assert_eq!(tool.call(&n).await.expect("a value").value, odd(n));
            }
        }
        texts.push(project.text());
    }
    assert_eq!(texts[0], texts[1]);
}

#[tokio::test]
async fn an_entry_holds_only_with_its_files_and_the_answers_that_it_used() {
    let project = Project::new();
    let (model, file) = (project.model(Policy::Normal), project.dir.path().join("a.txt"));
    let asked = model.clone();
    let review = project.node(Policy::Normal).tool("review", 1, move |call: Call, (): ()| {
        let model = asked.clone();
        async move {
            let text = call.read_to_string("a.txt").await?;
            Ok::<_, ToolError>(call.ask(&model, &text.into()).await.expect("a value").value)
        }
    });
    let review = review.identity("review").key(&()).in_dir(project.dir.path());
    fs::write(&file, "one").expect("written");
    assert_eq!(review.call(&()).await.expect("a value").value, 1);
    fs::write(&file, "two").expect("written");
    let miss = review.lookup(&()).await.expect_err("a miss").to_string();
    assert!(miss.ends_with("differs: a.txt"), "{miss}");
    fs::write(&file, "one").expect("written");
    assert_eq!(review.lookup(&()).await.expect("a hit").value, 1);
    model.refresh(&"one".into()).await.expect("a value");
    assert_eq!(review.call(&()).await.expect("a value").value, 2);
    assert_eq!(model.forget(&"one".into()).await, Ok(true));
    assert_eq!(review.call(&()).await.expect("a value").value, 3);
}

#[tokio::test]
async fn a_tape_that_cannot_be_read_is_an_error_and_stays() {
    let project = Project::new();
    let model = project.model(Policy::Normal);
    model.call(&json!(1)).await.expect("a value");
    let good = project.text();
    for (text, message) in [
        (format!("{good}<<<<<<< HEAD\n"), "has a merge conflict in line 3"),
        (good.replace("tape\":1", "tape\":2"), "has format 2"),
        (good[..good.len() - 9].to_owned(), "is damaged in line 2"),
        ("# Notes\n".to_owned(), "is some other file"),
    ] {
        fs::write(project.tape(), &text).expect("written");
        let error = model.call(&json!(2)).await.expect_err("an error").to_string();
        assert!(error.contains(message), "{error}");
        assert_eq!((project.text(), project.runs.load(Ordering::SeqCst)), (text, 1));
    }
}

#[tokio::test]
async fn a_result_with_a_secret_is_returned_and_not_recorded() {
    let project = Project::new();
    let node = project.node(Policy::Normal).redaction(Redaction::default().secret_value("hunter2"));
    let echo = node.tool("echo", 1, async |_: Call, text: String| Ok::<_, ToolError>(text)).pure();
    assert!(echo.call(&"plain".to_owned()).await.expect("a value").id.is_some());
    let called = echo.call(&"it is hunter2".to_owned()).await.expect("a value");
    assert_eq!((called.value.as_str(), called.id), ("it is hunter2", None));
    assert!(!project.text().contains("hunter2"));

    let echo = node.tool("mirror", 1, async |_: Call, it: Value| Ok::<_, ToolError>(it)).pure();
    let key = "made-up-0123";
    for header in [json!(["x-api-key", key]), json!({ "name": "x-api-key", "value": key })] {
        assert_eq!(echo.call(&header).await.expect("a value").id, None);
    }
}
