//! What programs stored through the library of a release is found by the same calls today.
//!
//! `data/RELEASE.rs` made these calls. `data.py` reads all else in the same data directories.
#![cfg(all(unix, feature = "node"))]

use std::process::Command;

use evalmesh::error::EvalError;
use evalmesh::reply::Reply;
use evalmesh::request::{AnswerFrom, Class, Program, Request};
use evalmesh::{Call, Node, ToolError};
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

#[test]
fn an_observation_of_da30a29_is_found_unless_it_was_retracted() {
    let (node, _folder) = open("da30a29");
    assert_eq!(weather(&node, "today").expect("it is held"), Reply::ok("rain").answer());
    assert!(matches!(weather(&node, "tomorrow"), Err(EvalError::NotHeld { .. })));
    node.shutdown();
}

#[test]
fn an_observation_of_c804c23_is_found() {
    let (node, _folder) = open("c804c23");
    assert_eq!(weather(&node, "today").expect("it is held"), Reply::ok("rain").answer());
    node.shutdown();
}

#[test]
fn notes_and_tool_answers_of_c804c23_are_found_until_their_file_changes() {
    let (node, folder) = open("c804c23");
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
