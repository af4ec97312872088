//! Results that somebody forged or of which a part is gone: nothing is changed.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use prost::Message;

use super::*;

const TASK: &[u8] = b"a task";

/// Stores a result as a client could that is not ours, and tries to restore it.
async fn restored(
    cache: &TaskCache,
    contents: &[&[u8]],
    result: api::ActionResult,
) -> Result<(), TaskError> {
    let contents = contents.iter().map(|bytes| {
        let digest = outputs::digest(bytes);
        (digest.hash.clone(), (digest, Source::Bytes(Bytes::copy_from_slice(bytes))))
    });
    cache.client.upload_missing(contents.collect()).await.expect("stored");
    cache.restore(&TaskHit { run: TaskRun::default(), result, key: String::new() }).await
}

fn file(path: &str, content: &[u8]) -> api::OutputFile {
    let digest = Some(outputs::digest(content));
    api::OutputFile { path: path.to_owned(), digest, ..api::OutputFile::default() }
}

fn link(path: &str, target: &str) -> api::OutputSymlink {
    let (path, target) = (path.to_owned(), target.to_owned());
    api::OutputSymlink { path, target, node_properties: None }
}

fn of_files(files: &[(&str, &[u8])]) -> api::ActionResult {
    let output_files = files.iter().map(|(path, content)| file(path, content)).collect();
    api::ActionResult { output_files, ..api::ActionResult::default() }
}

/// A result with one directory, in which there is one file with this name.
fn of_folder(name: &str) -> (Vec<u8>, api::ActionResult) {
    let digest = Some(outputs::digest(b"new"));
    let node = api::FileNode { name: name.to_owned(), digest, ..api::FileNode::default() };
    let root = Some(api::Directory { files: vec![node], ..api::Directory::default() });
    let tree = api::Tree { root, children: Vec::new() }.encode_to_vec();
    let result = with_tree(&tree);
    (tree, result)
}

fn with_tree(tree: &[u8]) -> api::ActionResult {
    let dir = api::OutputDirectory {
        path: "folder".to_owned(),
        tree_digest: Some(outputs::digest(tree)),
        ..api::OutputDirectory::default()
    };
    api::ActionResult { output_directories: vec![dir], ..api::ActionResult::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_is_restored_whole_and_in_the_workspace_or_not_at_all() {
    let (node, dir) = (Node::builder().start().expect("a node"), tempfile::tempdir().unwrap());
    let workspace = dir.path().join("workspace");
    fs::create_dir(&workspace).unwrap();
    fs::write(workspace.join("a"), "old").unwrap();
    std::os::unix::fs::symlink("..", workspace.join("up")).unwrap();
    let cache = TaskCache::new(&node, Rights::new("main", &[]).unwrap(), &workspace);
    let new: &[u8] = b"new";
    let names = |dir: &Path| fs::read_dir(dir).unwrap().count();

    for path in ["../b", "/tmp/b", "up/b", "x/../../b", "", "."] {
        let result = of_files(&[("a", new), (path, new)]);
        let error = restored(&cache, &[new], result).await.expect_err(path);
        assert!(matches!(error, TaskError::Outside(_)), "{path}: {error}");
    }
    for name in ["../b", "/tmp/b", "..", ""] {
        let (tree, result) = of_folder(name);
        let error = restored(&cache, &[new, &tree], result).await.expect_err(name);
        assert!(matches!(error, TaskError::Outside(_)), "{name}: {error}");
    }
    let output_symlinks = vec![link("b", "../../b")];
    let result = api::ActionResult { output_symlinks, ..of_files(&[("a", new)]) };
    let error = restored(&cache, &[new], result).await.expect_err("a symlink that leads out");
    assert!(matches!(error, TaskError::Outside(_)), "{error}");
    let error = restored(&cache, &[new], of_files(&[("a", new), ("b", b"gone")])).await;
    let error = error.expect_err("a part is missing");
    assert!(matches!(error, TaskError::Missing(_)) && error.degrades(), "{error}");
    // The second one cannot be put below a file.
    let error = restored(&cache, &[new], of_files(&[("a", new), ("a/b", new)])).await;
    assert!(matches!(error.expect_err("a file is no directory"), TaskError::Io { .. }));

    // So many directories in each other that nobody could make them.
    let mut children = vec![api::Directory::default()];
    for _ in 0..10_000 {
        let below = children.last().map(|below| outputs::digest(&below.encode_to_vec()));
        let below = api::DirectoryNode { name: "deep".to_owned(), digest: below };
        children.push(api::Directory { directories: vec![below], ..api::Directory::default() });
    }
    let tree = api::Tree { root: children.pop(), children }.encode_to_vec();
    let result = with_tree(&tree);
    let error = restored(&cache, &[&tree], result).await.expect_err("too deep");
    assert!(matches!(error, TaskError::Malformed(_)), "{error}");

    assert_eq!(fs::read_to_string(workspace.join("a")).unwrap(), "old");
    assert_eq!((names(&workspace), names(dir.path())), (2, 1), "nothing is left");
    let (tree, result) = of_folder("b");
    restored(&cache, &[new, &tree], result).await.expect("nothing is wrong");
    assert_eq!(fs::read_to_string(workspace.join("folder/b")).unwrap(), "new");
    assert!(cache.find(TASK).await.unwrap().is_none());
    node.shutdown();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_output_is_not_restored_through_a_symlink_of_the_same_result() {
    let (node, dir) = (Node::builder().start().expect("a node"), tempfile::tempdir().unwrap());
    let workspace = dir.path().join("workspace");
    fs::create_dir(&workspace).unwrap();
    let cache = TaskCache::new(&node, Rights::new("main", &[]).unwrap(), &workspace);
    let (tree, mut result) = of_folder("file");
    // Judged by its name alone, each symlink stays in the workspace.
    result.output_symlinks = vec![link("here", "."), link("here/up", "..")];
    result.output_directories[0].path = "up/escaped".to_owned();

    let outcome = restored(&cache, &[b"new", &tree], result).await;
    assert!(!dir.path().join("escaped").exists());
    assert!(matches!(outcome, Err(TaskError::Outside(_))), "{outcome:?}");
    assert_eq!(fs::read_dir(&workspace).unwrap().count(), 0);
    node.shutdown();
}

#[test]
fn a_read_only_server_is_healthy_for_a_reader_only() {
    let digest_functions = vec![api::digest_function::Value::Sha256.into()];
    let read_only = api::CacheCapabilities { digest_functions, ..Default::default() };
    assert!(super::remote::check_capabilities(&read_only, false).is_ok());
    assert!(super::remote::check_capabilities(&read_only, true).is_err());
    assert!(super::remote::check_capabilities(&api::CacheCapabilities::default(), false).is_err());
}
