//! Bazel's service `ContentAddressableStorage`: reads and writes several blobs in one message.
//!
//! Build tools call it to use this node as their remote cache. A *blob* is content that is named by
//! its *digest*: its hash and length. `BlobId` is a validated digest. Blobs that are too large for
//! one message go through the sibling module `stream`.
//!
//! `Rights` come from the client's access token, and say which parts of the cache it may read and
//! which one it may write.

use std::collections::{BTreeSet, VecDeque};

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::google::rpc;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use prost::Message;
use tonic::{Code, Request, Response, Status};

use super::stream::compress;
use super::{BlobId, GrpcHandler, MAX_BATCH_BYTES, request_rights, to_status};
use crate::build_cache::store::Upload;
use crate::build_cache::tokens::Rights;

/// How many blobs of a request are looked up concurrently.
const CONCURRENT_LOOKUPS: usize = 32;
/// Maximum number of directories that `GetTree` returns.
const MAX_TREE_DIRS: usize = 100_000;
/// Maximum number of directories in one `GetTree` response.
const DIRS_PER_MESSAGE: usize = 1000;

#[tonic::async_trait]
impl api::content_addressable_storage_server::ContentAddressableStorage for GrpcHandler {
    async fn find_missing_blobs(
        &self,
        request: Request<api::FindMissingBlobsRequest>,
    ) -> Result<Response<api::FindMissingBlobsResponse>, Status> {
        let rights = &request_rights(&request)?;
        let api::FindMissingBlobsRequest { blob_digests, digest_function, .. } =
            request.into_inner();
        let if_missing = |digest: api::Digest| async move {
            let blob = BlobId::from_digest(Some(&digest), digest_function)?;
            let has_blob = self.has_blob(rights, &blob).await?;
            Ok::<_, Status>((!has_blob).then_some(digest))
        };
        let missing = stream::iter(blob_digests).map(if_missing).buffered(CONCURRENT_LOOKUPS);
        let missing: Vec<_> = missing.try_collect().await?;
        let missing_blob_digests = missing.into_iter().flatten().collect();
        Ok(Response::new(api::FindMissingBlobsResponse { missing_blob_digests }))
    }

    async fn batch_update_blobs(
        &self,
        request: Request<api::BatchUpdateBlobsRequest>,
    ) -> Result<Response<api::BatchUpdateBlobsResponse>, Status> {
        use api::batch_update_blobs_response::Response as BlobResponse;

        let rights = request_rights(&request)?;
        let api::BatchUpdateBlobsRequest { requests, digest_function, .. } = request.into_inner();
        check_batch_size(requests.iter().map(|item| item.data.len()).sum())?;
        let mut responses = Vec::with_capacity(requests.len());
        for item in requests {
            let stored = async {
                let blob = BlobId::from_digest(item.digest.as_ref(), digest_function)?;
                let is_compressed = is_compressed(item.compressor)?;
                let data = if is_compressed { decompress(&item.data, &blob)? } else { item.data };
                self.write_blob(&rights, &blob, &data).await
            };
            let status = Some(rpc_status(stored.await.err()));
            responses.push(BlobResponse { digest: item.digest, status });
        }
        Ok(Response::new(api::BatchUpdateBlobsResponse { responses }))
    }

    async fn batch_read_blobs(
        &self,
        request: Request<api::BatchReadBlobsRequest>,
    ) -> Result<Response<api::BatchReadBlobsResponse>, Status> {
        use api::batch_read_blobs_response::Response as BlobResponse;

        let rights = request_rights(&request)?;
        let request = request.into_inner();
        let sizes = request.digests.iter().map(|it| usize::try_from(it.size_bytes).unwrap_or(0));
        check_batch_size(sizes.fold(0, usize::saturating_add))?;
        let zstd = api::compressor::Value::Zstd.into();
        let identity = api::compressor::Value::Identity.into();
        let use_zstd = request.acceptable_compressors.contains(&zstd);
        let mut responses = Vec::with_capacity(request.digests.len());
        for digest in request.digests {
            let read = async {
                let blob = BlobId::from_digest(Some(&digest), request.digest_function)?;
                let missing = || Status::not_found("the blob is not in the cache");
                let bytes = self.read_blob(&rights, &blob).await?.ok_or_else(missing)?;
                if use_zstd { Ok(compress(&bytes)?) } else { Ok(bytes.to_vec()) }
            };
            let (data, error) = match read.await {
                Ok(data) => (data, None),
                Err(error) => (Vec::new(), Some(error)),
            };
            let compressor = if use_zstd && error.is_none() { zstd } else { identity };
            let status = Some(rpc_status(error));
            responses.push(BlobResponse { digest: Some(digest), data, compressor, status });
        }
        Ok(Response::new(api::BatchReadBlobsResponse { responses }))
    }

    type GetTreeStream = BoxStream<'static, Result<api::GetTreeResponse, Status>>;

    async fn get_tree(
        &self,
        request: Request<api::GetTreeRequest>,
    ) -> Result<Response<Self::GetTreeStream>, Status> {
        let rights = request_rights(&request)?;
        let request = request.into_inner();
        let root = BlobId::from_digest(request.root_digest.as_ref(), request.digest_function)?;
        let dirs = self.read_tree(&rights, root, request.digest_function).await?;
        // All directories are sent in this one stream, so there are no page tokens.
        let pages: Vec<_> = dirs
            .chunks(DIRS_PER_MESSAGE)
            .map(|page| {
                let next_page_token = String::new();
                Ok(api::GetTreeResponse { directories: page.to_vec(), next_page_token })
            })
            .collect();
        Ok(Response::new(stream::iter(pages).boxed()))
    }

    async fn split_blob(
        &self,
        _: Request<api::SplitBlobRequest>,
    ) -> Result<Response<api::SplitBlobResponse>, Status> {
        Err(Status::unimplemented("blobs are not split"))
    }

    async fn splice_blob(
        &self,
        _: Request<api::SpliceBlobRequest>,
    ) -> Result<Response<api::SpliceBlobResponse>, Status> {
        Err(Status::unimplemented("blobs are not spliced"))
    }

    type GetChunkMappingStream = BoxStream<'static, Result<api::GetChunkMappingResponse, Status>>;

    async fn get_chunk_mapping(
        &self,
        _: Request<api::GetChunkMappingRequest>,
    ) -> Result<Response<Self::GetChunkMappingStream>, Status> {
        Err(Status::unimplemented("blobs are not split"))
    }

    async fn register_chunk_mapping(
        &self,
        _: Request<tonic::Streaming<api::RegisterChunkMappingRequest>>,
    ) -> Result<Response<api::RegisterChunkMappingResponse>, Status> {
        Err(Status::unimplemented("blobs are not split"))
    }
}

/// Fails if `len`, the total bytes of the blobs in a batch, exceeds the limit.
fn check_batch_size(len: usize) -> Result<(), Status> {
    if len <= MAX_BATCH_BYTES as usize {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "a batch has at most {MAX_BATCH_BYTES} bytes, this one {len}"
    )))
}

/// Whether a client compressed the data, with zstd. Fails for compressors that are not supported.
fn is_compressed(compressor: i32) -> Result<bool, Status> {
    match api::compressor::Value::try_from(compressor) {
        Ok(api::compressor::Value::Identity) => Ok(false),
        Ok(api::compressor::Value::Zstd) => Ok(true),
        _ => Err(Status::invalid_argument("the compressor is not zstd")),
    }
}

/// Decompresses the data of a blob.
fn decompress(data: &[u8], blob: &BlobId) -> Result<Vec<u8>, Status> {
    // The bound protects against decompression bombs.
    let capacity = usize::try_from(blob.len).unwrap_or(usize::MAX).min(MAX_BATCH_BYTES as usize);
    zstd::bulk::decompress(data, capacity).map_err(|error| {
        Status::invalid_argument(format!("the compressed data is invalid: {error}"))
    })
}

/// The status of one blob in a batch response. `None` means success.
fn rpc_status(error: Option<Status>) -> rpc::Status {
    let (code, message) =
        error.map_or((Code::Ok, String::new()), |it| (it.code(), it.message().to_owned()));
    rpc::Status { code: code as i32, message, details: Vec::new() }
}

impl GrpcHandler {
    async fn write_blob(&self, rights: &Rights, blob: &BlobId, data: &[u8]) -> Result<(), Status> {
        let mut upload = Upload::new(self.store.clone(), &blob.key);
        upload.add(data).await.map_err(to_status)?;
        self.commit_upload(rights, blob, upload).await
    }

    /// Verifies the hash and length of an upload, and then makes the blob readable.
    pub(super) async fn commit_upload(
        &self,
        rights: &Rights,
        blob: &BlobId,
        upload: Upload,
    ) -> Result<(), Status> {
        if upload.len() != blob.len || !upload.matches_key() {
            return Err(Status::invalid_argument("the content does not match its digest"));
        }
        let value = upload.finish().await.map_err(to_status)?;
        // The empty blob always exists, and is not stored.
        if value.len > 0 {
            self.store.write(rights, &blob.key, &value).await.map_err(to_status)?;
        }
        Ok(())
    }

    /// A directory and all directories below it that are in the cache. Equal directories are
    /// returned once.
    async fn read_tree(
        &self,
        rights: &Rights,
        root: BlobId,
        digest_function: i32,
    ) -> Result<Vec<api::Directory>, Status> {
        let (mut found, mut seen) = (Vec::new(), BTreeSet::from([root.key.name.clone()]));
        let mut queue = VecDeque::from([root]);
        while let Some(blob) = queue.pop_front() {
            let Some(bytes) = self.read_blob(rights, &blob).await? else {
                // Only a missing root is an error. The API says to omit missing subdirectories.
                if found.is_empty() {
                    return Err(Status::not_found("the directory is not in the cache"));
                }
                continue;
            };
            let dir = api::Directory::decode(bytes)
                .map_err(|_| Status::failed_precondition("the blob is not a directory"))?;
            for child in &dir.directories {
                let blob = BlobId::from_digest(child.digest.as_ref(), digest_function)?;
                if seen.insert(blob.key.name.clone()) {
                    queue.push_back(blob);
                }
            }
            found.push(dir);
            if found.len() > MAX_TREE_DIRS {
                return Err(Status::resource_exhausted("the tree has too many directories"));
            }
        }
        Ok(found)
    }
}
