//! Trees, batches and resumed uploads, with a client that has gRPC's default limit of 4 MiB.

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::google::bytestream::QueryWriteStatusRequest;
use futures::TryStreamExt;
use prost::Message;
use tonic::Code;

use super::{Client, digest, length};
use crate::cache::promises::{counts, pair};
use crate::cache::{Cache, bytes};
use crate::cli::{Folder, wait_for};

impl Client {
    /// Stores blobs in one batch, and returns their digests.
    async fn store_all(&mut self, blobs: Vec<Vec<u8>>) -> Vec<api::Digest> {
        let request = |data: Vec<u8>| api::batch_update_blobs_request::Request {
            digest: Some(digest(&data)),
            data,
            compressor: 0,
        };
        let requests = blobs.into_iter().map(request).collect();
        let batch = api::BatchUpdateBlobsRequest { requests, ..Default::default() };
        let answer = self.content.batch_update_blobs(batch).await.expect("an answer").into_inner();
        assert!(
            answer.responses.iter().all(|it| it.status.as_ref().is_some_and(|it| it.code == 0))
        );
        answer.responses.into_iter().filter_map(|it| it.digest).collect()
    }

    async fn store_dir(&mut self, dir: &api::Directory) -> api::Digest {
        self.store_all(vec![dir.encode_to_vec()]).await.remove(0)
    }

    async fn set_result(&mut self, action: &str, result: api::ActionResult) {
        let update = api::UpdateActionResultRequest {
            action_digest: Some(digest(action.as_bytes())),
            action_result: Some(result),
            ..Default::default()
        };
        self.actions.update_action_result(update).await.expect("stored");
    }

    async fn is_hit(&mut self, action: &str) -> bool {
        let action_digest = Some(digest(action.as_bytes()));
        let ask = api::GetActionResultRequest { action_digest, ..Default::default() };
        let found = self.actions.get_action_result(ask).await;
        found.inspect_err(|status| assert_eq!(status.code(), Code::NotFound)).is_ok()
    }

    async fn tree(&mut self, request: api::GetTreeRequest) -> Vec<api::GetTreeResponse> {
        let pages = self.content.get_tree(request).await.expect("an answer").into_inner();
        pages.try_collect().await.expect("every page is accepted")
    }
}

fn dir_with_file(name: String, content: &[u8]) -> api::Directory {
    let file = api::FileNode { name, digest: Some(digest(content)), ..Default::default() };
    api::Directory { files: vec![file], ..Default::default() }
}

fn dir_with_dirs(digests: Vec<api::Digest>) -> api::Directory {
    let node = |it: api::Digest| api::DirectoryNode { name: it.hash.clone(), digest: Some(it) };
    api::Directory { directories: digests.into_iter().map(node).collect(), ..Default::default() }
}

fn result_with_file(content: &[u8]) -> api::ActionResult {
    let file = api::OutputFile { digest: Some(digest(content)), ..Default::default() };
    api::ActionResult { output_files: vec![file], ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_with_a_root_directory_is_a_hit_once_everything_below_it_is_there() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let mut client = Client::of(&Cache::of(&node, &[])).await;
    for (action, has_tree) in [("only the root", false), ("also a tree", true)] {
        let child = dir_with_file("file".to_owned(), action.as_bytes());
        let root = dir_with_dirs(vec![digest(&child.encode_to_vec())]);
        let mut blobs = vec![root.encode_to_vec(), child.encode_to_vec(), action.into()];
        let tree = api::Tree { root: Some(root), children: vec![child] }.encode_to_vec();
        let output = api::OutputDirectory {
            root_directory_digest: Some(digest(&blobs[0])),
            tree_digest: has_tree.then(|| digest(&tree)),
            ..Default::default()
        };
        let result = api::ActionResult { output_directories: vec![output], ..Default::default() };
        client.set_result(action, result).await;
        if has_tree {
            blobs.push(tree);
            blobs.reverse();
        }
        for blob in blobs {
            assert!(!client.is_hit(action).await, "{action}");
            client.store_all(vec![blob]).await;
        }
        assert!(client.is_hit(action).await, "{action}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tree_comes_in_pages_that_clients_accept() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let mut client = Client::of(&Cache::of(&node, &[])).await;
    let mut children = Vec::new();
    for number in 0..5 {
        let name = number.to_string().repeat(1_000_000);
        children.push(client.store_dir(&dir_with_file(name, b"")).await);
    }
    let root_digest = Some(client.store_dir(&dir_with_dirs(children)).await);
    let whole = api::GetTreeRequest { root_digest, ..Default::default() };
    let shape = |pages: &[api::GetTreeResponse]| -> Vec<_> {
        pages.iter().map(|it| (it.directories.len(), it.next_page_token.is_empty())).collect()
    };
    assert_eq!(shape(&client.tree(whole.clone()).await), [(5, false), (1, true)]);
    let small = api::GetTreeRequest { page_size: 2, ..whole };
    let pages = client.tree(small.clone()).await;
    assert_eq!(shape(&pages), [(2, false), (2, false), (2, true)]);
    let rest = api::GetTreeRequest { page_token: pages[0].next_page_token.clone(), ..small };
    assert!(client.tree(rest.clone()).await == pages[1..], "the other pages differ");
    let wrong = api::GetTreeRequest { page_token: "x".to_owned(), ..rest };
    let refused = client.content.get_tree(wrong).await.expect_err("no token");
    assert_eq!(refused.code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_of_the_advertised_size_is_read_in_order() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let mut client = Client::of(&Cache::of(&node, &[])).await;
    let about = client.about.get_capabilities(api::GetCapabilitiesRequest::default()).await;
    let limits = about.expect("an answer").into_inner().cache_capabilities.expect("a cache");
    let all = bytes(1, usize::try_from(limits.max_batch_total_size_bytes).expect("a size"));
    let digests = client.store_all(all.chunks(4000).map(<[u8]>::to_vec).collect()).await;
    let acceptable_compressors = vec![api::compressor::Value::Zstd.into()];
    let batch =
        api::BatchReadBlobsRequest { digests, acceptable_compressors, ..Default::default() };
    let read = client.content.batch_read_blobs(batch).await.expect("it fits").into_inner();
    // zstd would only make these bytes longer.
    assert!(read.responses.into_iter().flat_map(|it| it.data).eq(all));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compressed_upload_resumes_at_an_offset_in_the_blob() {
    let folder = Folder::new();
    let node = folder.up("a", &["--disk-budget", "10MiB"]);
    let mut client = Client::of(&Cache::of(&node, &[])).await;
    let blob = bytes(1, 1000).repeat(1000);
    let (name, half) = (format!("{}/{}", digest(&blob).hash, blob.len()), 500_000);
    let upload = format!("uploads/1/compressed-blobs/zstd/{name}");
    let [first, rest] =
        [&blob[..half], &blob[half..]].map(|it| zstd::bulk::compress(it, 0).expect("compressed"));
    let offset = length(&blob[..half]);
    assert_eq!(client.write(&upload, 0, &[&first], false).await.expect("taken"), offset);
    let asked = QueryWriteStatusRequest { resource_name: upload.clone() };
    let status = client.stream.query_write_status(asked).await.expect("an answer").into_inner();
    assert_eq!(status.committed_size, offset);
    let parts: Vec<_> = rest.chunks(100).collect();
    let written = client.write(&upload, offset, &parts, true).await.expect("complete");
    assert_eq!(written, offset + length(&rest));
    assert!(client.read(&format!("blobs/{name}"), 0, 0).await.expect("it is there") == blob);

    let huge = format!("uploads/2/blobs/{}/6000000", digest(b"huge").hash);
    let refused = client.write(&huge, 0, &[b"its start"], false).await.expect_err("too large");
    assert!(refused.message().contains("disk budget"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hit_brings_its_outputs_and_a_query_for_missing_blobs_brings_nothing() {
    let folder = Folder::new();
    let [(a, first), (b, second)] = pair(&folder, &[]);
    let [mut here, mut there] = [Client::of(&first).await, Client::of(&second).await];
    let (large, small) = (bytes(1, 5_000_000), b"small".as_slice());
    let name = format!("blobs/{}/{}", digest(&large).hash, large.len());
    here.write(&format!("uploads/1/{name}"), 0, &[&large], true).await.expect("stored");
    here.store_all(vec![small.to_vec()]).await;
    here.set_result("action", result_with_file(&large)).await;
    let both = vec![digest(&large), digest(small)];
    assert_eq!(there.missing(both.clone()).await, both);
    there.store_all(vec![small.to_vec()]).await;
    assert!(b.status().contains(", 0 fetched"), "{}", b.status());

    assert!(there.is_hit("action").await);
    let runtime = tokio::runtime::Handle::current();
    tokio::task::block_in_place(|| {
        wait_for("B to write its copy", || {
            runtime.block_on(there.missing(both.clone())).is_empty()
        });
    });
    drop(a);
    assert!(there.read(&name, 0, 0).await.expect("the hit was a promise") == large);
    wait_for("the counts", || counts(&b.data, "other")["hits"] == 1);
}

#[test]
fn over_http_a_result_needs_its_outputs_and_may_be_stored_again_with_other_times() {
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let (cache, path) = (Cache::of(&node, &[]), format!("/ac/{}", digest(b"action").hash));
    let result = result_with_file(b"output");
    assert_eq!(cache.put(&path, &result.encode_to_vec()), 200);
    assert_eq!(cache.get(&path).status, 404);
    assert_eq!(cache.put(&format!("/cas/{}", digest(b"output").hash), b"output"), 200);
    assert_eq!(cache.get(&path).status, 200);
    let worker = "another one".to_owned();
    let execution_metadata = Some(api::ExecutedActionMetadata { worker, ..Default::default() });
    let again = api::ActionResult { execution_metadata, ..result };
    assert_eq!(cache.put(&path, &again.encode_to_vec()), 200);
    assert_eq!(cache.put(&path, &result_with_file(b"other").encode_to_vec()), 409);
}
