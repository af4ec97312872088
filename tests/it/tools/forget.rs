//! Taking back answers, and what was made from them.

use evalmesh::id::ContentId;
use evalmesh::tools::{Forget, Sources};

use super::*;

async fn forget(node: &Node, what: Forget) -> usize {
    node.forget(what).await.expect("taken back").len()
}

#[tokio::test]
async fn all_that_read_a_path_is_taken_back() {
    let at = Fixture::new();
    at.write("d/a", "1");
    at.write("b", "1");
    let scripts: [&[&str]; 5] =
        [&["read d/a"], &["exists d/a", "read b"], &["try gone"], &["read b"], &["list d"]];
    for steps in scripts {
        at.call(steps).await.expect("an answer");
    }
    let ran = async || {
        let mut ran = Vec::new();
        for steps in scripts {
            ran.push(at.sees(steps).await.1);
        }
        ran
    };
    assert_eq!(ran().await, [false; 5]);
    let inside = |path: &str| Forget::path_in(at.folder.path(), path).expect("inside");
    assert_eq!(forget(&at.node, inside("./d/../d/a")).await, 2);
    assert_eq!(forget(&at.node, inside("d/a")).await, 0, "it was taken back already");
    assert_eq!(ran().await, [true, true, false, false, false]);
    fs::remove_file(at.folder.path().join("d/a")).expect("there");
    let absolute = at.folder.path().join("d/a");
    let absolute = Forget::path_in(at.folder.path(), absolute).expect("inside");
    assert_eq!(forget(&at.node, absolute).await, 2, "a deleted file");
    assert_eq!(forget(&at.node, inside("gone")).await, 1, "there never was such a file");
    assert_eq!(forget(&at.node, inside("d")).await, 1, "the folder itself");
    assert!(Forget::path_in(at.folder.path(), "../elsewhere").is_err());
}

#[tokio::test]
async fn a_path_is_forgotten_with_all_that_was_made_from_its_readers() {
    let at = Fixture::new();
    at.write("a", "1");
    let notes = at.node.notes("n").in_dir(at.folder.path());
    let mut source = at.call(&["read a"]).await.expect("an answer").id.expect("recorded");
    for key in ["near", "far"] {
        source = notes.record(key, "text", Sources::none().answer(source)).await.expect("recorded");
    }
    notes.record("beside", "text", Sources::none().file("b")).await.expect("recorded");
    assert_eq!(forget(&at.node, Forget::path_in(at.folder.path(), "a").expect("inside")).await, 3);
    assert_eq!(at.sees(&["read a"]).await, ran("1"));
    for key in ["near", "far", "beside"] {
        assert_eq!(notes.lookup(key).await.is_ok(), key == "beside", "{key}");
    }
}

/// Notes that are each made from the one before, in a circle, and one beside them.
async fn circle(node: &Node) -> [ContentId; 4] {
    let notes = node.notes("n");
    let id = |key: &str| notes.id(key).expect("an id");
    notes.record("a", "first", Sources::none()).await.expect("recorded");
    for (key, from) in [("b", "a"), ("c", "b"), ("a", "c"), ("beside", "b")] {
        let sources = Sources::none().answer(id(from));
        notes.record(key, key.to_owned(), sources).await.expect("recorded");
    }
    ["a", "b", "c", "beside"].map(id)
}

#[tokio::test]
async fn dependants_are_taken_back_over_any_number_of_hops_also_after_a_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    let start = || Node::builder().data_dir(folder.path()).start().expect("a node");
    let [a, b, c, beside] = circle(&start()).await;
    let node = start();
    let count = async |what| forget(&node, what).await;
    assert_eq!(count(Forget::Answer(beside)).await, 1);
    assert_eq!(count(Forget::Dependants(beside)).await, 0);
    assert_eq!(count(Forget::Dependants(a)).await, 2, "b and c, and not a itself");
    assert_eq!(count(Forget::AnswerAndDependants(b)).await, 1, "only a is left");
    assert_eq!(count(Forget::AnswerAndDependants(c)).await, 0);
}

#[tokio::test]
async fn an_answer_of_a_tool_is_taken_back_with_those_of_tools_that_asked_it() {
    let at = Fixture::new();
    at.write("a", "1");
    let inner = at.tool.clone();
    let outer = at.node.tool("outer", 1, move |call: Call, steps: Vec<String>| {
        let inner = inner.clone();
        async move { Ok::<_, ToolError>(call.ask(&inner, &steps).await?.value.len()) }
    });
    let (outer, steps) = (outer.in_dir(at.folder.path()), vec!["read a".to_owned()]);
    outer.call(&steps).await.expect("an answer");
    let inner = at.tool.lookup(&steps).await.expect("recorded").id.expect("recorded");
    assert_eq!(forget(&at.node, Forget::Dependants(inner)).await, 1);
    assert!(at.tool.lookup(&steps).await.is_ok());
    assert!(outer.lookup(&steps).await.is_err());
    outer.call(&steps).await.expect("an answer");
    assert_eq!(forget(&at.node, Forget::AnswerAndDependants(inner)).await, 2);
}

/// `benches/tools.rs` measures how long that takes.
#[tokio::test]
async fn one_path_among_many_answers_is_found() {
    const ANSWERS: usize = 2_000;
    let at = Fixture::new();
    let notes = at.node.notes("n");
    let mut recorded = tokio::task::JoinSet::new();
    let hash = evalmesh::tools::file_hash("absent");
    for n in 0..ANSWERS {
        let notes = notes.clone();
        recorded.spawn(async move {
            let sources = Sources::none().file_as(format!("{n}"), hash);
            notes.record(n.to_string(), "x", sources).await.expect("recorded");
        });
        if recorded.len() > 200 {
            recorded.join_next().await;
        }
    }
    recorded.join_all().await;
    assert_eq!(forget(&at.node, Forget::path("777").expect("a path")).await, 1);
}

#[tokio::test]
async fn a_path_reaches_the_callers_of_a_tool_with_its_own_directory() {
    use super::nested::{Text, origin, outer, value};
    let at = Fixture::new();
    at.write("file", "1");
    let read = async |call: Call, path: String| Ok(call.read_to_string(path).await?);
    let read: Text = at.node.tool("read", 1, read).in_dir(at.folder.path());
    let summary = outer(&at.node, read.clone());
    value(&summary).await;
    assert_eq!(forget(&at.node, Forget::path("file").unwrap()).await, 2);
    value(&read).await;
    assert_eq!(origin(&summary).await, Origin::Computed);
}

#[tokio::test]
async fn a_tool_that_reads_one_more_file_each_time_stays_cached() {
    use super::nested::{Text, origin, value};
    let at = Fixture::new();
    let count: Text = at.node.tool("count", 1, async |call: Call, _: String| {
        let mut count = 0;
        while call.exists(count.to_string()).await? {
            count += 1;
        }
        Ok(count.to_string())
    });
    let count = count.in_dir(at.folder.path());
    let tools = [count.clone().observed(), count];
    for files in 0..35 {
        for tool in &tools {
            assert_eq!(value(tool).await, files.to_string());
            assert_ne!(origin(tool).await, Origin::Computed, "with {files} files");
        }
        at.write(&files.to_string(), "");
    }
}

#[tokio::test]
async fn forget_reaches_a_version_that_reads_more_in_its_own_directory() {
    use super::nested::{origin, outer, value};
    let at = Fixture::new();
    let review = |version| {
        let read = move |call: Call, _: String| async move {
            for file in 0..version {
                call.exists(format!("{file}")).await?;
            }
            Ok(String::new())
        };
        outer(&at.node, at.node.tool("read", version, read).key(&()).in_dir(at.folder.path()))
    };
    value(&review(1)).await;
    value(&review(2)).await;
    assert!(review(1).forget(&"file".to_owned()).await.unwrap());
    assert_eq!(origin(&review(2)).await, Origin::Computed);
}
