//! The build cache as the library of a task runner: results of tasks go in at one node and come out
//! of another one, whole or not at all.

mod backend;
#[cfg(target_os = "linux")]
mod casd;
// The feature brings tokio's paused clock.
#[cfg(feature = "sim")]
mod faults;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use evalmesh::build_cache::Rights;
use evalmesh::build_cache::tasks::{TaskCache, TaskError, TaskRun};
use evalmesh::node::Node;
use evalmesh::tools::Policy;
use tempfile::TempDir;

use crate::cache::{Cache, bytes};
use crate::cli::Folder;

const TASK: &[u8] = b"npm run build; sources 1";

fn node() -> Node {
    Node::builder().start().expect("a node in memory")
}

fn cache(node: &Node, workspace: &TempDir) -> TaskCache {
    TaskCache::new(node, Rights::new("main", &[]).expect("a scope"), workspace.path())
}

fn workspace() -> TempDir {
    tempfile::tempdir().expect("a folder")
}

fn run() -> TaskRun {
    TaskRun {
        status: 3,
        stdout: "built\n".into(),
        stderr: "w".repeat(100_000).into(),
        duration: Duration::from_millis(41_500),
    }
}

/// Makes outputs of every kind.
fn build(workspace: &Path) {
    let dist = workspace.join("dist");
    fs::create_dir_all(dist.join("empty")).expect("made");
    fs::create_dir_all(dist.join("copy/deep")).expect("made");
    fs::create_dir_all(dist.join("deep")).expect("made");
    for name in ["dist/deep/a", "dist/copy/deep/a", "report"] {
        fs::write(workspace.join(name), name.split('/').next_back().expect("a name"))
            .expect("made");
    }
    fs::write(dist.join("large"), bytes(7, 9 * 1024 * 1024 + 5)).expect("written");
    fs::write(dist.join("nothing"), "").expect("written");
    fs::set_permissions(dist.join("deep/a"), fs::Permissions::from_mode(0o750)).expect("set");
    symlink("deep/a", dist.join("link")).expect("made");
    symlink("dist/link", workspace.join("latest")).expect("made");
}

const OUTPUTS: &[&str] = &["dist", "latest", "report", "not made"];

/// Every file, folder and link, with its mode and content.
fn everything(workspace: &Path) -> Vec<(String, u32, Vec<u8>)> {
    let mut all = Vec::new();
    let mut folders = vec![workspace.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            let metadata = fs::symlink_metadata(&path).expect("it is there");
            let content = if metadata.is_symlink() {
                fs::read_link(&path).expect("a link").into_os_string().into_encoded_bytes()
            } else if metadata.is_dir() {
                folders.push(path.clone());
                Vec::new()
            } else {
                fs::read(&path).expect("a file")
            };
            let name = path.strip_prefix(workspace).expect("inside").to_string_lossy().into_owned();
            all.push((name, metadata.permissions().mode(), content));
        }
    }
    all.sort();
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_task_made_comes_back_as_it_was() {
    let (node, first, second) = (node(), workspace(), workspace());
    let [here, there] = [&first, &second].map(|workspace| cache(&node, workspace));
    here.health().await.expect("it answers");
    assert_eq!(here.find(TASK).await.expect("an answer"), None);
    build(first.path());
    here.store(TASK, &run(), OUTPUTS).await.expect("stored");
    let hit = there.find(TASK).await.expect("an answer").expect("a result");
    assert_eq!(hit.run, run());
    assert_eq!(hit.key(), "b6b217b6d1d959b060b132b748a143e45b38c1dcad69bb3731d65ac300824d1e");
    assert_eq!(hit.outputs().collect::<Vec<_>>(), ["report", "dist", "latest"]);
    // What is there is replaced, and nothing else.
    fs::create_dir_all(second.path().join("dist/old")).expect("made");
    fs::write(second.path().join("report"), "old").expect("written");
    there.restore(&hit).await.expect("restored");
    assert_eq!(everything(second.path()), everything(first.path()));
    // Nothing to do.
    let written = |name| fs::metadata(second.path().join(name)).expect("a file").modified().ok();
    let before = written("report");
    there.restore(&hit).await.expect("restored");
    assert_eq!(written("report"), before);
    node.shutdown();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_server_of_the_remote_api_will_do() {
    let folder = Folder::new();
    let (a, b) = (folder.up("a", &[]), folder.up("b", &[]));
    a.let_in(&b.data);
    let (first, second) = (workspace(), workspace());
    let connect = |node, workspace: &TempDir| {
        let Cache { port, token, .. } = Cache::of(node, &[]);
        let address = format!("http://127.0.0.1:{port}");
        TaskCache::connect(&address, "team", Some(&token), workspace.path()).expect("an address")
    };
    let (here, there) = (connect(&a, &first), connect(&b, &second));
    there.health().await.expect("it answers");
    build(first.path());
    here.store(TASK, &run(), OUTPUTS).await.expect("stored");
    let mut found = None;
    for _ in 0..200 {
        found = there.find(TASK).await.expect("an answer");
        if found.is_some() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    there.restore(&found.expect("a result")).await.expect("restored");
    assert_eq!(everything(second.path()), everything(first.path()));

    // A wrong token, and a server that has gone: builds go on.
    let address = format!("http://127.0.0.1:{}", Cache::of(&a, &[]).port);
    let stranger = TaskCache::connect(&address, "", Some("x.main"), first.path()).expect("made");
    let refused = stranger.find(TASK).await.expect_err("a wrong token");
    assert!(matches!(refused, TaskError::Refused(_)) && refused.degrades(), "{refused}");
    a.stop();
    let gone = here.find(TASK).await.expect_err("nobody answers");
    assert!(matches!(gone, TaskError::Unavailable(_)) && gone.degrades(), "{gone}");
    assert!(here.health().await.expect_err("nobody answers").degrades());
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_say_what_is_read_and_written() {
    let (node, workspace) = (node(), workspace());
    fs::write(workspace.path().join("out"), "1").expect("written");
    let with = |policy| cache(&node, &workspace).with(policy);
    for policy in [Policy::ReadOnly, Policy::Disabled, Policy::Replay] {
        with(policy).store(TASK, &run(), &["out"]).await.expect("nothing to do");
    }
    let missing = with(Policy::Replay).find(TASK).await.expect_err("it was not stored");
    assert!(matches!(missing, TaskError::NotStored) && !missing.degrades(), "{missing}");
    with(Policy::WriteOnly).store(TASK, &run(), &["out"]).await.expect("stored");
    assert_eq!(with(Policy::WriteOnly).find(TASK).await.expect("an answer"), None);
    assert!(with(Policy::ReadOnly).find(TASK).await.expect("an answer").is_some());
    node.shutdown();
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_outside_of_the_workspace_is_read() {
    let (node, workspace) = (node(), workspace());
    let cache = cache(&node, &workspace);
    symlink("/etc", workspace.path().join("etc")).expect("made");
    symlink("../../x", workspace.path().join("up")).expect("made");
    // It leads out through another link.
    fs::create_dir(workspace.path().join("a")).expect("made");
    symlink("..", workspace.path().join("a/top")).expect("made");
    symlink("top/../x", workspace.path().join("a/out")).expect("made");
    for name in ["/etc/passwd", "../x", "a/../../x", "", ".", "etc/passwd", "etc", "up", "a"] {
        let error = cache.store(TASK, &run(), &[name]).await.expect_err(name);
        assert!(matches!(error, TaskError::Outside(_)) && !error.degrades(), "{name}: {error}");
    }
    node.shutdown();
}
