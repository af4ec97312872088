//! The gRPC interface of the build cache: the caching part of Bazel's Remote Execution API, version
//! 2. It uses the same key-value store as the HTTP interface. The server in the parent module
//! passes each gRPC request to `GrpcHandler::handle`.
//!
//! In that API a blob is content named by its hash and length. An action is one command of a build,
//! and its result refers to its output files as blobs. This file routes requests and has the
//! helpers that the services share:
//!
//! | service | module |
//! |---|---|
//! | `Capabilities`, `ActionCache` | `actions` |
//! | `ContentAddressableStorage`: batches of small blobs | `blobs` |
//! | `ByteStream`: blobs of any size, resumable uploads | `stream` |
//!
//! Actions are never executed. The instance name that a client sends is a namespace for action
//! results; blobs are shared by all instances. Independently of that, the store is divided into
//! *scopes*, and a client's token gives it `Rights`: one scope to write, and some to read.

mod actions;
mod blobs;
mod stream;

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::google::bytestream::byte_stream_server::ByteStreamServer;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use prost::Message;
use tonic::Status;
use tonic::codegen::{Service, StdError};

use self::api::action_cache_server::ActionCacheServer;
use self::api::capabilities_server::CapabilitiesServer;
use self::api::content_addressable_storage_server::ContentAddressableStorageServer;
pub(super) use self::api::digest_function::Value as DigestFunction;
use self::stream::InterruptedUploads;
use super::key::{HASH_DIGITS, HashFunction, Key, is_hex};
use super::store::Store;
use super::tokens::Rights;
use super::usage::Meter;
use crate::error::EvalError;
use crate::serve::door::Body;

/// Maximum size of a response: what gRPC clients accept by default.
const MAX_REPLY_BYTES: usize = 4 * 1024 * 1024;
/// The total size of the blobs in a batch, as advertised to clients. The rest of a message is left
/// for their digests and statuses, which take about 80 bytes for each blob.
const ADVERTISED_BATCH_BYTES: u32 = 2 * 1024 * 1024;
/// Maximum total size of the blobs in a batch. Not all clients keep to the advertised size.
const MAX_BATCH_BYTES: u32 = 4 * 1024 * 1024 - 64 * 1024;
/// Maximum size of a received message. Larger than [`MAX_BATCH_BYTES`], so that an oversized batch
/// gets a clear error message.
pub(super) const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;

/// Whether this is a request of a gRPC client.
pub(super) fn is_grpc_request(request: &hyper::Request<Incoming>) -> bool {
    let content_type = request.headers().get(hyper::header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Erases the error type of a body, so that HTTP and gRPC responses have the same type.
pub(super) fn box_body(response: tonic::body::Body) -> Body {
    response.map_err(Into::into).boxed_unsync()
}

/// The name of the tool that sent a request, if the request's metadata has one.
pub(super) fn tool_name(request: &hyper::Request<Incoming>) -> Option<String> {
    let header = request.headers().get("build.bazel.remote.execution.v2.requestmetadata-bin")?;
    let bytes = BASE64_STANDARD_NO_PAD.decode(header.to_str().ok()?.trim_end_matches('=')).ok()?;
    Some(api::RequestMetadata::decode(&bytes[..]).ok()?.tool_details?.tool_name)
}

/// Implements all gRPC services.
pub(super) struct GrpcHandler {
    store: Store,
    /// Unfinished `ByteStream` uploads, which their clients may resume.
    interrupted: InterruptedUploads,
}

impl GrpcHandler {
    pub(super) fn new(store: Store) -> Self {
        Self { store, interrupted: InterruptedUploads::default() }
    }

    /// Routes a request to its service. `rights` is `None` if the client has no valid token.
    pub(super) async fn handle<B>(
        self: Arc<Self>,
        rights: Option<Rights>,
        mut request: hyper::Request<B>,
    ) -> hyper::Response<tonic::body::Body>
    where
        B: hyper::body::Body + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let Some(rights) = rights else {
            return Status::unauthenticated("missing or invalid token").into_http();
        };
        request.extensions_mut().insert(rights);
        // The path is `/PACKAGE.SERVICE/METHOD`.
        let service = request.uri().path().split('/').nth(1).unwrap_or_default().to_owned();
        // The error type is `Infallible`: gRPC reports failures inside the response.
        let Ok(response) = match service.rsplit('.').next().unwrap_or_default() {
            "Capabilities" => CapabilitiesServer::from_arc(self).call(request).await,
            "ActionCache" => {
                let server = ActionCacheServer::from_arc(self);
                server.max_decoding_message_size(MAX_MESSAGE_BYTES).call(request).await
            }
            "ContentAddressableStorage" => {
                let server = ContentAddressableStorageServer::from_arc(self);
                server.max_decoding_message_size(MAX_MESSAGE_BYTES).call(request).await
            }
            "ByteStream" => {
                let server = ByteStreamServer::from_arc(self);
                server.max_decoding_message_size(MAX_MESSAGE_BYTES).call(request).await
            }
            _ => Ok(Status::unimplemented("the cache has no such service").into_http()),
        };
        response
    }

    /// Whether an upload of a blob would add nothing. A peer's copy does not count: the peer may
    /// leave or evict it, and then the result that the client is about to store would be lost.
    async fn has_blob(&self, rights: &Rights, blob: &BlobId) -> Result<bool, Status> {
        self.store.has_locally(rights, &blob.key, blob.len).await.map_err(to_status)
    }
}

/// The hash function that a request names by the protobuf value of a [`DigestFunction`].
fn hash_function(function: i32) -> Result<HashFunction, Status> {
    match DigestFunction::try_from(function) {
        // Older clients do not name the function.
        Ok(DigestFunction::Unknown | DigestFunction::Sha256) => Ok(HashFunction::Sha256),
        Ok(DigestFunction::Blake3) => Ok(HashFunction::Blake3),
        _ => Err(Status::invalid_argument("the digest function is not SHA-256 or BLAKE3")),
    }
}

/// A validated digest: the store's key for the hash, and the length of the content.
#[derive(Debug, Clone, PartialEq, Eq)]
struct BlobId {
    key: Key,
    len: u64,
}

impl BlobId {
    fn new(hash: &str, len: i64, function: HashFunction) -> Result<Self, Status> {
        let invalid =
            || Status::invalid_argument(format!("`{hash}` with length {len} is not a digest"));
        let len = u64::try_from(len).map_err(|_| invalid())?;
        if !is_hex(hash, HASH_DIGITS) {
            return Err(invalid());
        }
        Ok(Self { key: Key::from_hash(function, hash), len })
    }

    /// Validates a digest from a request. `function` is the protobuf value of a [`DigestFunction`].
    fn from_digest(digest: Option<&api::Digest>, function: i32) -> Result<Self, Status> {
        let digest = digest.ok_or_else(|| Status::invalid_argument("there is no digest"))?;
        Self::new(&digest.hash, digest.size_bytes, hash_function(function)?)
    }
}

/// The client's rights, which [`GrpcHandler::handle`] attached to the request.
fn request_rights<T>(request: &tonic::Request<T>) -> Result<Rights, Status> {
    let rights = request.extensions().get::<Rights>().cloned();
    rights.ok_or_else(|| Status::unauthenticated("no token"))
}

/// What counts the client's requests. Those of a task cache in this process are not counted.
fn request_meter<T>(request: &tonic::Request<T>) -> Meter {
    request.extensions().get::<Meter>().cloned().unwrap_or_default()
}

/// Converts an error of the store to a status after which clients continue without the cache.
/// `EvalError::Ledger` means that the local disk is full or failing.
#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn to_status(error: EvalError) -> Status {
    tracing::warn!(%error, "a request of a build tool failed");
    match error {
        EvalError::Ledger(_) => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}
