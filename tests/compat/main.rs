//! What programs stored through the library of a release is found by the same calls today.
//!
//! `data/RELEASE.rs` made these calls. `data.py` reads all else in the same data directories.
#![cfg(all(unix, feature = "node"))]

use std::collections::BTreeMap;
use std::process::Command;

use evalmesh::error::EvalError;
use evalmesh::reply::Reply;
use evalmesh::request::{AnswerFrom, Class, Program, Request};
use evalmesh::stream::Event;
use evalmesh::{Call, Node, Policy, ToolError};
use tempfile::TempDir;

/// Starts a node on a copy of the data directory that this release wrote.
fn open(release: &str) -> (Node, TempDir) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let archive = format!("{}/tests/compat/data/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf", &archive, "-C"]).arg(folder.path());
    assert!(tar.status().expect("tar runs").success());
    let builder = Node::builder().data_dir(folder.path().join("a"));
    #[cfg(feature = "gpu")]
    let builder = builder.without_gpu();
    (builder.start().expect("the directory opens"), folder)
}

/// The stored answer of a host function that this node does not have.
fn weather(node: &Node, day: &'static str) -> Result<evalmesh::id::Digest, EvalError> {
    let request = Request::new(Program::host("weather", 1).expect("a name")).class(Class::Observed);
    Ok(node.eval_blocking(request.stdin(day).answer_from(AnswerFrom::HeldOnly))?.reply.answer())
}

/// A function's path is part of its questions, so this must stay `released::shout`.
fn shout(_: Call, _: String) -> std::future::Ready<Result<String, ToolError>> {
    std::future::ready(Ok("ran again".to_owned()))
}

/// Must stay `released::words`, for the same reason.
fn words(_: Call, _: String) -> std::future::Ready<Result<usize, ToolError>> {
    std::future::ready(Ok(0))
}

#[test]
fn an_observation_of_da30a29_is_found_unless_it_was_retracted() {
    let (node, _folder) = open("da30a29");
    assert_eq!(weather(&node, "today").expect("it is held"), Reply::ok("rain").answer());
    assert!(matches!(weather(&node, "tomorrow"), Err(EvalError::NotHeld { .. })));
    node.shutdown();
}

#[test]
fn an_observation_of_later_releases_is_found() {
    for release in ["c804c23", "490660e6"] {
        let (node, _folder) = open(release);
        let found = weather(&node, "today").expect("it is held");
        assert_eq!(found, Reply::ok("rain").answer(), "{release}");
        node.shutdown();
    }
}

#[test]
fn notes_and_tool_answers_of_c804c23_are_found_until_their_file_changes() {
    find_notes_and_tool_answers("c804c23");
}

#[test]
fn notes_and_tool_answers_of_490660e6_are_found_until_their_file_changes() {
    find_notes_and_tool_answers("490660e6");
}

#[test]
fn an_answer_of_490660e6_with_identity_key_and_sample_is_found() {
    type Unusual = (f64, Option<Option<u8>>, BTreeMap<(u8, u8), u128>);

    let (node, _folder) = open("490660e6");
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let unusual = (f64::INFINITY, Some(None), BTreeMap::from([((1, 2), u128::MAX)]));
        let nothing = async |_: Call, _: Unusual| Ok::<_, ToolError>(Unusual::default());
        let echo = node.tool("echo", 1, nothing).pure().identity("example.com/echo");
        let found = echo.key("small").sample(1).call(&unusual).await.expect("an answer");
        assert_eq!(found.value, unusual);
    });
    node.shutdown();
}

#[test]
fn a_stream_of_490660e6_is_replayed_from_the_node_and_from_a_tape() {
    let (node, folder) = open("490660e6");
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let taped = node.with(Policy::Replay).tape(folder.path().join("project/rust.jsonl"));
        for tool in [node.tool("words", 1, words), taped.tool("words", 1, words)] {
            let mut events = tool.observed().stream::<String>(&"one two".to_owned());
            let mut replayed = Vec::new();
            while let Some(event) = events.next().await {
                match event {
                    Event::Chunk(word) => replayed.push(word),
                    Event::End(end) => replayed.push(end.expect("an answer").value.to_string()),
                    Event::Started(_) | Event::Diagnostic(_) => {}
                }
            }
            assert_eq!(replayed, ["one", "two", "7"]);
        }
    });
    node.shutdown();
}

fn find_notes_and_tool_answers(release: &str) {
    let (node, folder) = open(release);
    let project = folder.path().join("project");
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let notes = node.notes("summary").in_dir(&project);
        let (shout, file) = (node.tool("shout", 1, shout).in_dir(&project), "input".to_owned());
        assert_eq!(notes.lookup("plain").await.expect("a note"), "from nothing");
        assert_eq!(notes.lookup("derived").await.expect("a note"), "from a file");
        assert_eq!(shout.call(&file).await.expect("an answer").value, "ONE LINE\n");

        std::fs::write(project.join(&file), "another line\n").expect("it is written");
        assert!(notes.lookup("derived").await.is_err());
        assert_eq!(shout.call(&file).await.expect("an answer").value, "ran again");
    });
    node.shutdown();
}
