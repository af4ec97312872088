//! A back end of the user's own, which fails when it is told to.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use ::bytes::Bytes;
use evalmesh::build_cache::tasks::{Backend, BlobId};
use futures::future::{BoxFuture, FutureExt, ready};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};

use super::*;

type Pending<'a, T> = BoxFuture<'a, Result<T, TaskError>>;

#[derive(Clone, Default)]
struct Memory {
    stored: Arc<Mutex<HashMap<BlobId, Bytes>>>,
    /// How many of the next operations fail.
    outages: Arc<AtomicUsize>,
    /// A file that changes between its hashing and its upload.
    changing: Option<std::path::PathBuf>,
}

impl Memory {
    fn reach(&self) -> Result<(), TaskError> {
        let is_down = |left: usize| left.checked_sub(1);
        match self.outages.try_update(Ordering::SeqCst, Ordering::SeqCst, is_down) {
            Ok(_) => Err(TaskError::Unavailable("an outage".to_owned())),
            Err(_) => Ok(()),
        }
    }

    fn get(&self, id: &BlobId) -> Option<Bytes> {
        self.stored.lock().expect("nobody panics").get(id).cloned()
    }
}

impl Backend for Memory {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn health(&self, _: bool) -> Pending<'_, ()> {
        ready(self.reach()).boxed()
    }

    fn get_result(&self, task: BlobId) -> Pending<'_, Option<Bytes>> {
        ready(self.reach().map(|()| self.get(&task))).boxed()
    }

    fn put_result(&self, task: BlobId, result: Bytes) -> Pending<'_, ()> {
        self.stored.lock().expect("nobody panics").insert(task, result);
        ready(Ok(())).boxed()
    }

    fn missing_blobs(&self, mut blobs: Vec<BlobId>) -> Pending<'_, Vec<BlobId>> {
        self.changing.iter().for_each(|file| fs::write(file, "2").expect("written"));
        blobs.retain(|blob| self.get(blob).is_none());
        ready(Ok(blobs)).boxed()
    }

    /// An outage comes after a part of the blob, which is shorter at each attempt.
    fn get_blob(&self, blob: BlobId) -> BoxStream<'_, Result<Bytes, TaskError>> {
        let Some(mut rest) = self.get(&blob) else {
            return stream::iter([Err(TaskError::Missing(blob.hash().to_owned()))]).boxed();
        };
        let first = rest.split_to(rest.len() / 4 * (1 + self.outages.load(Ordering::SeqCst)));
        stream::iter([Ok(first), self.reach().map(|()| rest)]).boxed()
    }

    fn put_blob(
        &self,
        blob: BlobId,
        content: BoxStream<'static, Result<Bytes, TaskError>>,
    ) -> Pending<'_, ()> {
        Box::pin(async move {
            let chunks: Vec<_> = content.try_collect().await?;
            self.reach()?;
            self.put_result(blob, chunks.concat().into()).await
        })
    }
}

#[tokio::test]
async fn an_operation_is_tried_three_times() {
    let (memory, first, second) = (Memory::default(), workspace(), workspace());
    let [here, there] =
        [&first, &second].map(|it| TaskCache::from_backend(memory.clone(), it.path()));
    assert_eq!(here.name(), "memory");
    fs::write(first.path().join("out"), bytes(1, 1_000_000)).expect("written");
    let fail = |times| memory.outages.store(times, Ordering::SeqCst);
    fail(2);
    here.store(TASK, &TaskRun::default(), &["out"]).await.expect("stored");
    fail(2);
    let hit = there.find(TASK).await.expect("an answer").expect("a result");
    fail(2);
    there.restore(&hit).await.expect("restored");
    assert_eq!(everything(second.path()), everything(first.path()));
    fail(10);
    assert!(there.health().await.expect_err("it gives up").degrades());
    assert_eq!(memory.outages.load(Ordering::SeqCst), 7);
}

#[tokio::test]
async fn a_file_that_changes_during_its_upload_is_not_stored() {
    let workspace = workspace();
    let file = workspace.path().join("out");
    fs::write(&file, "1").expect("written");
    let memory = Memory { changing: Some(file), ..Memory::default() };
    let cache = TaskCache::from_backend(memory.clone(), workspace.path());
    let failed = cache.store(TASK, &TaskRun::default(), &["out"]).await;
    assert!(matches!(failed, Err(TaskError::WrongContent(_))), "{failed:?}");
    assert!(memory.stored.lock().expect("nobody panics").is_empty());
}

#[tokio::test]
async fn an_evicted_blob_is_a_miss_until_the_task_is_stored_again() {
    let (memory, first, second) = (Memory::default(), workspace(), workspace());
    let [here, there] =
        [&first, &second].map(|it| TaskCache::from_backend(memory.clone(), it.path()));
    let replay = there.clone().with(Policy::Replay);
    let evict = |blob: &[u8]| memory.stored.lock().expect("no panic").retain(|_, it| **it != *blob);
    fs::write(first.path().join("out"), "output").expect("written");
    here.store(TASK, &run(), &["out"]).await.expect("stored");
    let hit = there.find(TASK).await.expect("an answer").expect("a result");

    evict(b"output");
    assert!(there.restore(&hit).await.expect_err("it is gone").degrades());
    assert!(matches!(replay.restore(&hit).await, Err(TaskError::NotStored)));
    evict(&run().stderr);
    assert_eq!(there.find(TASK).await.expect("an answer"), None);
    assert!(matches!(replay.find(TASK).await, Err(TaskError::NotStored)));

    here.store(TASK, &run(), &["out"]).await.expect("stored");
    let hit = there.find(TASK).await.expect("an answer").expect("a result");
    there.restore(&hit).await.expect("restored");
}
