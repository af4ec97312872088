//! Arguments are in no record. A redacted copy stays where they were given.

use std::path::Path;

use evalmesh::tools::{Forget, Miss, Redaction, Sources};

use super::*;

const KEY: &str = "sk-live0123456789abcdef";

/// Whether any file below a directory contains this text.
fn is_in(path: &Path, text: &str) -> bool {
    if path.is_dir() {
        let mut entries = fs::read_dir(path).expect("listed");
        return entries.any(|entry| is_in(&entry.expect("listed").path(), text));
    }
    fs::read(path).is_ok_and(|bytes| memchr::memmem::find(&bytes, text.as_bytes()).is_some())
}

fn length(host: &Host) -> Tool<String, usize, ToolError> {
    host.tool("length", 1, async |_: Call, prompt: String| Ok(prompt.len())).observed()
}

async fn nearest(tool: &Tool<String, usize, ToolError>) -> String {
    match tool.lookup(&"never asked".to_owned()).await {
        Err(ToolFailure::Missing(Miss::NeverSeen(Some(nearest)))) => nearest.arguments,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_key_in_a_prompt_is_in_no_file_and_the_rest_goes_with_forget() {
    let data = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(data.path()).control().start().expect("a node");
    let client = Node::open(data.path()).await.expect("its client");
    let tool = length(&client);
    let id = tool.call(&format!("my plans, {KEY}")).await.expect("an answer").id.expect("recorded");
    let diary = client.notes("n").record("my diary", "text", Sources::none()).await.expect("noted");
    for id in [id, diary] {
        let record = format!("{:?}", node.explain(id).await.expect("a record"));
        assert!(!record.contains("my "), "{record}");
    }
    assert!(!is_in(data.path(), KEY));
    assert_eq!(nearest(&tool).await, r#""my plans, <secret>""#);
    assert!(is_in(data.path(), "my plans") && is_in(data.path(), "my diary"));
    for id in [id, diary] {
        node.forget(Forget::Answer(id)).await.expect("retracted");
    }
    assert!(!is_in(data.path(), "my plans") && !is_in(data.path(), "my diary"));
}

#[tokio::test]
async fn the_copy_follows_the_rules_of_the_tool_and_has_no_bytes() {
    let host = Host::from(Node::builder().start().expect("a node in memory"));
    let tool = length(&host).redaction(Redaction::default().secret_value("a \"b\""));
    tool.call(&"say a \"b\"".to_owned()).await.expect("an answer");
    assert_eq!(nearest(&tool).await, r#""say <secret>""#);
    let prompt = format!("{} sk-{} end", "x".repeat(1000), "y".repeat(30));
    let tool = length(&Host::from(Node::builder().start().expect("a node in memory")));
    tool.call(&prompt).await.expect("an answer");
    assert_eq!(nearest(&tool).await, r#""<secret> .."#, "the word that was cut is left out");
    let tool = host.tool("bytes", 1, async |_: Call, _: (Vec<u8>, f64)| Ok::<_, ToolError>(()));
    let tool = tool.pure();
    tool.call(&(KEY.into(), f64::INFINITY)).await.expect("an answer");
    let missed = tool.lookup(&(Vec::new(), 0.0)).await.expect_err("a miss");
    assert!(missed.to_string().contains("with [<23 bytes>,inf]"), "{missed}");
}

#[test]
fn redaction_removes_what_looks_like_a_secret_and_nothing_else() {
    let redaction = Redaction::default().secret_name("pin-code");
    for (text, expected) in [
        (r#"{"apiKey":"a \"b\" é","n":1}"#, r#"{"apiKey":"<secret>","n":1}"#),
        (r#""{\"password\": \"a b\"}""#, r#""{\"password\": \"<secret>\"}""#),
        (r#"{"credentials":{"a":[1]},"n":1}"#, r#"{"credentials":<secret>,"n":1}"#),
        (r#"["--token","abc","x"]"#, r#"["--token","<secret>","x"]"#),
        ("PIN_CODE=1234 x?access_token=a&b=c", "PIN_CODE=<secret> x?access_token=<secret>&b=c"),
        ("Authorization: Basic abc\nBearer abc d", "Authorization: <secret>\nBearer <secret> d"),
        (
            r#"[["x-api-key","a"],["Cookie","b=1; c"]]"#,
            r#"[["x-api-key","<secret>"],["Cookie","<secret>"]]"#,
        ),
        (r#"["Host","a","x-api-key","b"]"#, r#"["Host","a","x-api-key","<secret>"]"#),
        (r#"{"name":"Cookie","value":"a b"}"#, r#"{"name":"Cookie","value":"<secret>"}"#),
        ("{key: token, type: text, value: a}", "{key: token, type: text, value: <secret>}"),
        ("Ocp-Apim-Subscription-Key: a", "Ocp-Apim-Subscription-Key: <secret>"),
        ("Cookie: a=1; b=2\n(a cookie, b)", "Cookie: <secret>\n(a cookie, b)"),
        ("my password is abc and", "my password is <secret> and"),
        (r"one\nghp_abcdefgh1", r"one\n<secret>"),
        ("postgres://me:p@ss@db/x@y", "postgres://<secret>@db/x@y"),
        ("-----BEGIN KEY-----\nabc\n-----END", "<secret>-----END"),
        ("a 0123456789abcdef0123456789abcdef.", "a <secret>."),
        ("Ab3dEf6hIj9lM/nOp2rSt5vWx8z+AbCdEf", "<secret>"),
        (r"/home/ada/x /Users/ada C:\\Users\\ada\\x", r"~/x ~ ~\\x"),
    ] {
        assert_eq!(redaction.redact(text), expected);
    }
    for text in [
        r#"{"max_tokens":100,"file":"src/Components/Button2/a_long_name_of_a_file.rs"}"#,
        "a secret plan for task-12345678 at https://example.com/a@b, token=",
    ] {
        assert_eq!(redaction.redact(text), text);
    }
}

#[tokio::test]
async fn a_miss_is_explained_after_a_restart() {
    let data = tempfile::tempdir().expect("a folder");
    let start = || Host::from(Node::builder().data_dir(data.path()).start().expect("a node"));
    let host = start();
    length(&host).call(&"asked".to_owned()).await.expect("an answer");
    host.close().await;
    assert_eq!(nearest(&length(&start())).await, r#""asked""#);
}
