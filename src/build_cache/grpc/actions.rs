//! The services `Capabilities` and `ActionCache` of Bazel's Remote Execution API.
//!
//! An action is one command of a build. Its result refers to the output files as blobs: content
//! named by hash and length. Each request carries the client's `Rights`, which say what parts of
//! the cache it may read and write.
//!
//! Invariant: a result is returned only if all of its blobs are in the cache. Blobs are evicted
//! independently, and a client that cannot download an output may fail the build.

use std::time::Duration;

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::build::bazel::semver::SemVer;
use futures::stream::{self, StreamExt, TryStreamExt};
use prost::Message;
use tonic::{Request, Response, Status};

use super::{BlobId, DigestFunction, GrpcHandler, MAX_BATCH_BYTES, request_rights, to_status};
use crate::build_cache::key::{Key, KeyKind};
use crate::build_cache::store::{Upload, WriteOutcome};
use crate::build_cache::tokens::Rights;

/// How many blobs of a result are looked up concurrently.
const CONCURRENT_LOOKUPS: usize = 16;
/// The longest stdout or stderr that is sent with a result, if the client asks for that.
const MAX_INLINE_BYTES: i64 = 1024 * 1024;

#[tonic::async_trait]
impl api::capabilities_server::Capabilities for GrpcHandler {
    async fn get_capabilities(
        &self,
        _: Request<api::GetCapabilitiesRequest>,
    ) -> Result<Response<api::ServerCapabilities>, Status> {
        let version = |major, minor| SemVer { major, minor, ..SemVer::default() };
        let compressors = vec![api::compressor::Value::Zstd.into()];
        let update = api::ActionCacheUpdateCapabilities { update_enabled: true };
        Ok(Response::new(api::ServerCapabilities {
            cache_capabilities: Some(api::CacheCapabilities {
                digest_functions: vec![
                    DigestFunction::Sha256.into(),
                    DigestFunction::Blake3.into(),
                ],
                action_cache_update_capabilities: Some(update),
                max_batch_total_size_bytes: MAX_BATCH_BYTES.into(),
                symlink_absolute_path_strategy: api::symlink_absolute_path_strategy::Value::Allowed
                    .into(),
                supported_compressors: compressors.clone(),
                supported_batch_update_compressors: compressors,
                ..api::CacheCapabilities::default()
            }),
            low_api_version: Some(version(2, 0)),
            high_api_version: Some(version(2, 11)),
            ..api::ServerCapabilities::default()
        }))
    }
}

/// The key of an action's result. The cache's HTTP interface uses the same key.
///
/// `instance` is a namespace that the client chooses. `function` is the protobuf value of the
/// `DigestFunction` that made `digest`.
fn result_key(instance: &str, digest: Option<&api::Digest>, function: i32) -> Result<Key, Status> {
    // Fails if the digest is malformed.
    BlobId::from_digest(digest, function)?;
    let hash = digest.map_or("", |digest| digest.hash.as_str());
    let instance = instance.trim_matches('/');
    let separator = if instance.is_empty() { "" } else { "/" };
    Ok(Key { name: format!("{instance}{separator}ac/{hash}"), kind: KeyKind::Action })
}

/// A result without its execution metadata, whose timestamps differ even if the outputs are equal.
fn without_metadata(result: &api::ActionResult) -> api::ActionResult {
    api::ActionResult { execution_metadata: None, ..result.clone() }
}

#[tonic::async_trait]
impl api::action_cache_server::ActionCache for GrpcHandler {
    async fn get_action_result(
        &self,
        request: Request<api::GetActionResultRequest>,
    ) -> Result<Response<api::ActionResult>, Status> {
        let rights = request_rights(&request)?;
        let request = request.into_inner();
        let function = request.digest_function;
        let key = result_key(&request.instance_name, request.action_digest.as_ref(), function)?;
        let missing = || Status::not_found("the action has no result, or an output is missing");
        let mut result = self.find_result(&rights, &key).await?.ok_or_else(missing)?;
        if !self.has_all_outputs(&rights, &result, function).await? {
            return Err(missing());
        }
        for (is_wanted, digest, text) in [
            (request.inline_stdout, &result.stdout_digest, &mut result.stdout_raw),
            (request.inline_stderr, &result.stderr_digest, &mut result.stderr_raw),
        ] {
            if let Some(digest) = digest.as_ref().filter(|it| it.size_bytes <= MAX_INLINE_BYTES)
                && is_wanted
                && text.is_empty()
            {
                let blob = BlobId::from_digest(Some(digest), function)?;
                *text = self.read_blob(&rights, &blob).await?.ok_or_else(missing)?.into();
            }
        }
        Ok(Response::new(result))
    }

    async fn update_action_result(
        &self,
        request: Request<api::UpdateActionResultRequest>,
    ) -> Result<Response<api::ActionResult>, Status> {
        let rights = request_rights(&request)?;
        let request = request.into_inner();
        let key = result_key(
            &request.instance_name,
            request.action_digest.as_ref(),
            request.digest_function,
        )?;
        let result =
            request.action_result.ok_or_else(|| Status::invalid_argument("there is no result"))?;
        if let Some(existing) = self.find_result(&rights, &key).await? {
            // An action that ran again with the same outputs is not a conflict.
            if without_metadata(&existing) == without_metadata(&result) {
                return Ok(Response::new(existing));
            }
            // Nor is a result that would never be served again.
            let is_complete = self.has_all_outputs(&rights, &existing, request.digest_function);
            if matches!(is_complete.await, Ok(false)) {
                self.store.remove(&rights, &key).await.map_err(to_status)?;
            }
        }
        let mut upload = Upload::new(self.store.clone(), &key);
        upload.add(&result.encode_to_vec()).await.map_err(to_status)?;
        let mut value = upload.finish().await.map_err(to_status)?;
        value.duration = duration(&result);
        match self.store.write(&rights, &key, &value).await.map_err(to_status)? {
            WriteOutcome::Stored => Ok(Response::new(result)),
            // The key already has a different result. That one stays, and `evalmesh flaky` lists
            // the key. The client is sent that result, because an error would fail its build.
            WriteOutcome::Conflict => {
                Ok(Response::new(self.find_result(&rights, &key).await?.unwrap_or(result)))
            }
        }
    }
}

/// How long an action took. Zero if its timestamps are missing or invalid.
pub(in crate::build_cache) fn duration(result: &api::ActionResult) -> Duration {
    let metadata = result.execution_metadata.as_ref();
    let times = metadata
        .and_then(|it| Some((it.execution_start_timestamp?, it.execution_completed_timestamp?)));
    times.map_or(Duration::ZERO, |(start, end)| {
        // Clients may send any numbers; with 128 bits none overflows.
        let [start, end] = [start, end]
            .map(|time| i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos));
        let millis = (end - start) / 1_000_000;
        Duration::from_millis(u64::try_from(millis).unwrap_or(0))
    })
}

impl GrpcHandler {
    async fn find_result(
        &self,
        rights: &Rights,
        key: &Key,
    ) -> Result<Option<api::ActionResult>, Status> {
        let Some(value) = self.store.find(rights, key).await.map_err(to_status)? else {
            return Ok(None);
        };
        // An HTTP client can store arbitrary bytes under this key. They count as a miss.
        Ok(api::ActionResult::decode(self.read_value(value).await?).ok())
    }

    /// Whether all blobs that a result names are in the cache. `function` is as in `result_key`.
    async fn has_all_outputs(
        &self,
        rights: &Rights,
        result: &api::ActionResult,
        function: i32,
    ) -> Result<bool, Status> {
        // Files with inline contents need no blob.
        let files = result.output_files.iter().filter(|file| file.contents.is_empty());
        let mut digests: Vec<_> = files.map(|file| file.digest.clone()).collect();
        let streams = [&result.stdout_digest, &result.stderr_digest];
        digests.extend(streams.into_iter().filter(|digest| digest.is_some()).cloned());
        for dir in &result.output_directories {
            let blob = BlobId::from_digest(dir.tree_digest.as_ref(), function)?;
            let Some(tree) = self.read_blob(rights, &blob).await? else { return Ok(false) };
            let Ok(tree) = api::Tree::decode(tree) else { return Ok(false) };
            let files = tree.root.into_iter().chain(tree.children).flat_map(|it| it.files);
            digests.extend(files.map(|file| file.digest));
        }
        let has_blob = |digest: Option<api::Digest>| async move {
            self.has_blob(rights, &BlobId::from_digest(digest.as_ref(), function)?).await
        };
        let found = stream::iter(digests).map(has_blob).buffer_unordered(CONCURRENT_LOOKUPS);
        found.try_all(async |has_blob| has_blob).await
    }
}
