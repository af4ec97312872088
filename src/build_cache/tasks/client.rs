//! Transfers results and blobs to and from a [`Backend`], with checks and retries.
//!
//! Invariant: an upload or download succeeds only if the bytes match their digest.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use prost::Message;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::backend::{Backend, BlobId};
use super::error::TaskError;
use super::outputs::{Blobs, Source, finalize_hex};
use super::progress::Progress;
use crate::build_cache::store::actions::MAX_IN_MEMORY_BYTES;

/// How many blobs are uploaded or downloaded concurrently.
pub(super) const CONCURRENT_TRANSFERS: usize = 16;
/// Maximum size of one chunk of an upload. It is small, so that a slow link shows progress.
const CHUNK_BYTES: u64 = 128 * 1024;
/// Maximum number of blobs in one query for those that are missing.
const BLOBS_PER_QUERY: usize = 10_000;
/// The pauses before the second and third attempt of an operation.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];
/// An operation without progress for this long is not repeated, so that timeouts do not add up.
const RETRY_WINDOW: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub(super) struct Client(pub(super) Arc<dyn Backend>);

impl Client {
    pub(super) async fn health(&self, must_write: bool) -> Result<(), TaskError> {
        with_retries(|| self.0.health(must_write)).await
    }

    /// The result that is stored under the digest `task`. `None` on a cache miss.
    pub(super) async fn get_result(
        &self,
        task: api::Digest,
    ) -> Result<Option<api::ActionResult>, TaskError> {
        let task = BlobId::parse(&task)?;
        let result = with_retries(|| self.0.get_result(task.clone())).await?;
        let result = result.map(api::ActionResult::decode).transpose();
        result.map_err(|error| TaskError::Malformed(error.to_string()))
    }

    pub(super) async fn set_result(
        &self,
        task: api::Digest,
        result: api::ActionResult,
    ) -> Result<(), TaskError> {
        let (task, result) = (BlobId::parse(&task)?, Bytes::from(result.encode_to_vec()));
        with_retries(|| self.0.put_result(task.clone(), result.clone())).await
    }

    /// Uploads those of the blobs that the cache does not have yet.
    pub(super) async fn upload_missing(&self, mut blobs: Blobs) -> Result<(), TaskError> {
        blobs.retain(|_, (digest, _)| digest.size_bytes > 0);
        let ids = blobs.values().map(|(digest, _)| BlobId::parse(digest));
        for ids in ids.collect::<Result<Vec<_>, _>>()?.chunks(BLOBS_PER_QUERY) {
            let missing = with_retries(|| self.0.missing_blobs(ids.to_vec())).await?;
            let to_send: Vec<_> = missing.iter().filter_map(|it| blobs.remove(it.hash())).collect();
            let sent = stream::iter(to_send)
                .map(|(digest, source)| self.upload(digest, source))
                .buffer_unordered(CONCURRENT_TRANSFERS);
            sent.try_collect::<()>().await?;
        }
        Ok(())
    }

    async fn upload(&self, digest: api::Digest, source: Source) -> Result<(), TaskError> {
        let blob = BlobId::parse(&digest)?;
        let mut retries = Retries::new();
        loop {
            let progress = retries.progress.clone();
            let content = read(&blob, &source).await?.inspect(move |_| progress.advance());
            match self.0.put_blob(blob.clone(), content.boxed()).await {
                Ok(()) => return Ok(()),
                Err(error) => retries.pause_or_fail(error).await?,
            }
        }
    }

    /// Downloads a blob to `writer` and verifies it. `path` is used only in error messages.
    pub(super) async fn download(
        &self,
        digest: &api::Digest,
        mut writer: impl AsyncWrite + Unpin,
        path: &Path,
    ) -> Result<(), TaskError> {
        // The empty blob is never stored.
        if digest.size_bytes == 0 {
            return Ok(());
        }
        let (blob, mut retries) = (BlobId::parse(digest)?, Retries::new());
        let wrong = || TaskError::WrongContent(digest.hash.clone());
        let (mut hasher, mut written, mut received) = (Sha256::new(), 0, 0);
        let mut chunks = self.0.get_blob(blob.clone());
        while let Some(chunk) = chunks.next().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(error) => {
                    retries.pause_or_fail(error).await?;
                    (chunks, received) = (self.0.get_blob(blob.clone()), 0);
                    continue;
                }
            };
            retries.progress.advance();
            // After a retry, the start of the blob is written already.
            let known = usize::try_from(written - received).unwrap_or(usize::MAX);
            let new = chunk.get(known..).unwrap_or_default();
            received += chunk.len() as u64;
            written += new.len() as u64;
            if written > blob.size() {
                return Err(wrong());
            }
            hasher.update(new);
            writer.write_all(new).await.map_err(TaskError::io("write", path))?;
        }
        writer.flush().await.map_err(TaskError::io("write", path))?;
        if finalize_hex(hasher) == digest.hash { Ok(()) } else { Err(wrong()) }
    }

    /// Downloads a blob into memory.
    pub(super) async fn download_bytes(&self, digest: &api::Digest) -> Result<Bytes, TaskError> {
        if u64::try_from(digest.size_bytes).is_ok_and(|len| len > MAX_IN_MEMORY_BYTES) {
            return Err(TaskError::Malformed(format!("{} is too large", digest.hash)));
        }
        let mut bytes = Vec::new();
        self.download(digest, &mut bytes, Path::new("memory")).await?;
        Ok(bytes.into())
    }
}

/// The content of a blob. If its file has changed, an error takes the place of the last chunk.
async fn read(
    blob: &BlobId,
    source: &Source,
) -> Result<BoxStream<'static, Result<Bytes, TaskError>>, TaskError> {
    let (reader, path): (Box<dyn AsyncRead + Send + Unpin>, _) = match source {
        Source::Bytes(bytes) => (Box::new(io::Cursor::new(bytes.clone())), "memory".into()),
        Source::File(path) => {
            let file = tokio::fs::File::open(path).await.map_err(TaskError::io("read", path))?;
            (Box::new(file), path.clone())
        }
    };
    let upload = Arc::new((blob.clone(), source.clone(), path));
    let start = (reader, Sha256::new(), blob.size());
    let chunks = stream::try_unfold(start, move |(mut reader, mut hasher, left)| {
        let upload = Arc::clone(&upload);
        async move {
            let ((blob, source, path), len) = (&*upload, left.min(CHUNK_BYTES));
            if len == 0 {
                return Ok(None);
            }
            let mut chunk = Vec::with_capacity(usize::try_from(len).unwrap_or_default());
            let read = (&mut reader).take(len).read_to_end(&mut chunk).await;
            let is_short = read.map_err(TaskError::io("read", path))? as u64 != len;
            hasher.update(&chunk);
            if is_short || len == left && finalize_hex(hasher.clone()) != blob.hash() {
                return Err(TaskError::WrongContent(source.to_string()));
            }
            Ok(Some((chunk.into(), (reader, hasher, left - len))))
        }
    });
    Ok(chunks.boxed())
}

async fn with_retries<T, F>(operation: impl Fn() -> F) -> Result<T, TaskError>
where
    F: Future<Output = Result<T, TaskError>>,
{
    let mut retries = Retries::new();
    loop {
        match operation().await {
            Ok(value) => return Ok(value),
            Err(error) => retries.pause_or_fail(error).await?,
        }
    }
}

/// The attempts that one operation has left.
struct Retries {
    pauses: std::slice::Iter<'static, Duration>,
    progress: Progress,
}

impl Retries {
    fn new() -> Self {
        Self { pauses: RETRY_PAUSES.iter(), progress: Progress::start() }
    }

    /// Waits until the next attempt is due, or returns the error if there is none.
    async fn pause_or_fail(&mut self, error: TaskError) -> Result<(), TaskError> {
        let may_pass = matches!(error, TaskError::Unavailable(_));
        match self.pauses.next().filter(|_| may_pass && self.progress.idle_time() < RETRY_WINDOW) {
            Some(pause) => {
                tracing::debug!(%error, "an operation of the task cache is repeated");
                tokio::time::sleep(*pause).await;
                Ok(())
            }
            None => Err(error),
        }
    }
}
