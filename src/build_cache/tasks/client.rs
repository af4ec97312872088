//! A client of the caching part of Bazel's Remote Execution API. `TaskCache` uses it to talk to a
//! server, or to an evalmesh node (a cache that shares its content with peers) in this process.
//!
//! A *task* is a build step, which the API calls an action. Its result is stored as an
//! `ActionResult`, and its files as blobs named by SHA-256 hash and length. Blobs always go over
//! `ByteStream`, which has no size limit.
//!
//! Invariant: a download succeeds only if the bytes match the requested digest.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::google::bytestream::byte_stream_client::ByteStreamClient;
use bazel_remote_apis::google::bytestream::{ReadRequest, WriteRequest};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, StdError, http};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use self::api::action_cache_client::ActionCacheClient;
use self::api::capabilities_client::CapabilitiesClient;
use self::api::content_addressable_storage_client::ContentAddressableStorageClient;
use super::error::TaskError;
use super::outputs::{Blobs, Source, finalize_hex};
use crate::build_cache::grpc::{
    DigestFunction, GrpcHandler, MAX_IN_MEMORY_BYTES, MAX_MESSAGE_BYTES,
};
use crate::build_cache::tokens::Rights;
use crate::id::Digest;

/// How long a server may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server may take for a unary response, or for the next message of a download.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval and the timeout of HTTP/2 keep-alive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Maximum number of content bytes in one `WriteRequest`.
const MESSAGE_BYTES: usize = 512 * 1024;
/// How many blobs are uploaded or downloaded concurrently.
pub(super) const CONCURRENT_TRANSFERS: usize = 16;
/// Maximum number of digests in one `FindMissingBlobs` request.
const DIGESTS_PER_QUERY: usize = 10_000;

/// The transport of the generated gRPC clients.
#[derive(Clone)]
pub(super) enum Connection {
    /// Direct calls of the gRPC handler of a node in this process, with these access rights.
    Node(Arc<GrpcHandler>, Rights),
    /// A connection to a server, and the value of the `Authorization` header.
    Server(Channel, Option<http::HeaderValue>),
}

impl Connection {
    /// Prepares a connection to the server at the URL `address`. It connects on first use.
    pub(super) fn open(address: &str, token: Option<&str>) -> Result<Self, TaskError> {
        let malformed = |error: &dyn std::fmt::Display| {
            TaskError::Malformed(format!("`{address}` or its token: {error}"))
        };
        let endpoint =
            Endpoint::from_shared(address.to_owned()).map_err(|error| malformed(&error))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        let token = token.map(|token| format!("Bearer {token}").parse()).transpose();
        Ok(Self::Server(endpoint.connect_lazy(), token.map_err(|error| malformed(&error))?))
    }
}

impl Service<http::Request<Body>> for Connection {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        match self {
            Self::Node(..) => Poll::Ready(Ok(())),
            Self::Server(channel, _) => channel.poll_ready(context).map_err(Into::into),
        }
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        match self {
            Self::Node(grpc, rights) => {
                let response = Arc::clone(grpc).handle(Some(rights.clone()), request);
                Box::pin(async { Ok(response.await) })
            }
            Self::Server(channel, token) => {
                if let Some(token) = token {
                    request.headers_mut().insert(http::header::AUTHORIZATION, token.clone());
                }
                let response = channel.call(request);
                Box::pin(async { Ok(response.await?) })
            }
        }
    }
}

#[derive(Clone)]
pub(super) struct Client {
    pub(super) connection: Connection,
    /// The API's instance name, which selects one of a server's caches. May be empty.
    pub(super) instance: String,
}

/// Waits for a message from the server, for at most [`RESPONSE_TIMEOUT`].
async fn with_timeout<T>(next: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timed_out = |_| Status::deadline_exceeded("the server timed out");
    tokio::time::timeout(RESPONSE_TIMEOUT, next).await.map_err(timed_out)?
}

/// Awaits a call with a timeout, and returns the message of its response.
async fn receive<T>(
    request: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Status> {
    with_timeout(request).await.map(tonic::Response::into_inner)
}

impl Client {
    /// Fails if the server does not answer, or cannot store results with SHA-256 digests.
    pub(super) async fn health(&self, must_write: bool) -> Result<(), TaskError> {
        let mut client = CapabilitiesClient::new(self.connection.clone());
        let instance_name = self.instance.clone();
        let request = client.get_capabilities(api::GetCapabilitiesRequest { instance_name });
        let capabilities = receive(request).await?.cache_capabilities;
        let capabilities =
            capabilities.ok_or_else(|| TaskError::Refused("the server has no cache".to_owned()))?;
        check_capabilities(&capabilities, must_write)
    }

    fn action_cache(&self) -> ActionCacheClient<Connection> {
        ActionCacheClient::new(self.connection.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// The result that is stored under the digest `task`. `None` on a cache miss.
    pub(super) async fn get_result(
        &self,
        task: api::Digest,
    ) -> Result<Option<api::ActionResult>, TaskError> {
        let request = api::GetActionResultRequest {
            instance_name: self.instance.clone(),
            action_digest: Some(task),
            digest_function: DigestFunction::Sha256.into(),
            ..api::GetActionResultRequest::default()
        };
        match receive(self.action_cache().get_action_result(request)).await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    pub(super) async fn set_result(
        &self,
        task: api::Digest,
        result: api::ActionResult,
    ) -> Result<(), TaskError> {
        let request = api::UpdateActionResultRequest {
            instance_name: self.instance.clone(),
            action_digest: Some(task),
            action_result: Some(result),
            digest_function: DigestFunction::Sha256.into(),
            ..api::UpdateActionResultRequest::default()
        };
        receive(self.action_cache().update_action_result(request)).await?;
        Ok(())
    }

    /// Uploads those of the blobs that the cache does not have yet. `blobs` maps each hash to the
    /// full digest and the `Source` of the bytes.
    pub(super) async fn upload_missing(&self, mut blobs: Blobs) -> Result<(), TaskError> {
        let digests: Vec<_> = blobs.values().map(|(digest, _)| digest.clone()).collect();
        for digests in digests.chunks(DIGESTS_PER_QUERY) {
            let mut client = ContentAddressableStorageClient::new(self.connection.clone())
                .max_decoding_message_size(MAX_MESSAGE_BYTES);
            let request = api::FindMissingBlobsRequest {
                instance_name: self.instance.clone(),
                blob_digests: digests.to_vec(),
                digest_function: DigestFunction::Sha256.into(),
            };
            let missing = receive(client.find_missing_blobs(request)).await?.missing_blob_digests;
            let to_send: Vec<_> =
                missing.into_iter().filter_map(|it| blobs.remove(&it.hash)).collect();
            let sent = stream::iter(to_send)
                .map(|(digest, source)| self.upload(digest, source))
                .buffer_unordered(CONCURRENT_TRANSFERS);
            sent.try_collect::<()>().await?;
        }
        Ok(())
    }

    async fn upload(&self, digest: api::Digest, source: Source) -> Result<(), TaskError> {
        let reader: Box<dyn AsyncRead + Send + Unpin> = match &source {
            Source::Bytes(bytes) => Box::new(io::Cursor::new(bytes.clone())),
            Source::File(path) => {
                let file = tokio::fs::File::open(path).await;
                Box::new(file.map_err(TaskError::io("read", path))?)
            }
        };
        let name = format!(
            "{}uploads/{}/blobs/{}/{}",
            self.instance_prefix(),
            uuid(),
            digest.hash,
            digest.size_bytes
        );
        let read_error = Arc::<Mutex<Option<io::Error>>>::default();
        let messages = upload_messages(name, digest.size_bytes, reader, Arc::clone(&read_error));
        let mut client = ByteStreamClient::new(self.connection.clone());
        let written = client.write(messages).await;
        if let Some(error) = read_error.lock().unwrap_or_else(PoisonError::into_inner).take() {
            return Err(TaskError::io("read", Path::new(&source.to_string()))(error));
        }
        match written {
            // The server found a digest mismatch: the file changed after it was hashed.
            Err(status) if status.code() == Code::InvalidArgument => {
                Err(TaskError::WrongContent(source.to_string()))
            }
            written => Ok(written.map(drop)?),
        }
    }

    fn instance_prefix(&self) -> String {
        if self.instance.is_empty() { String::new() } else { format!("{}/", self.instance) }
    }

    /// Downloads a blob to `writer` and verifies it. `path` is used only in error messages.
    pub(super) async fn download(
        &self,
        digest: &api::Digest,
        mut writer: impl AsyncWrite + Unpin,
        path: &Path,
    ) -> Result<(), TaskError> {
        // Servers do not store the empty blob.
        if digest.size_bytes == 0 {
            return Ok(());
        }
        let resource_name =
            format!("{}blobs/{}/{}", self.instance_prefix(), digest.hash, digest.size_bytes);
        let request = ReadRequest { resource_name, ..ReadRequest::default() };
        let client = ByteStreamClient::new(self.connection.clone());
        let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
        let missing = |status: Status| match status.code() {
            Code::NotFound => TaskError::Missing(digest.hash.clone()),
            _ => status.into(),
        };
        let mut messages = receive(client.read(request)).await.map_err(missing)?;
        let (mut hasher, mut len) = (Sha256::new(), 0);
        while let Some(message) = with_timeout(messages.message()).await.map_err(missing)? {
            len += message.data.len() as u64;
            // Stop a server that sends too much. What was written so far is still verified below.
            if len > u64::try_from(digest.size_bytes).unwrap_or(0) {
                break;
            }
            hasher.update(&message.data);
            writer.write_all(&message.data).await.map_err(TaskError::io("write", path))?;
        }
        writer.flush().await.map_err(TaskError::io("write", path))?;
        if finalize_hex(hasher) == digest.hash {
            return Ok(());
        }
        Err(TaskError::WrongContent(digest.hash.clone()))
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

/// The messages that upload `len` bytes from `reader` to the resource `name`. A tonic request
/// stream cannot yield errors, so on a read error it ends and leaves the error in `read_error`.
fn upload_messages(
    name: String,
    len: i64,
    reader: Box<dyn AsyncRead + Send + Unpin>,
    read_error: Arc<Mutex<Option<io::Error>>>,
) -> impl Stream<Item = WriteRequest> + Send + 'static {
    stream::unfold((reader, 0, false), move |(mut reader, write_offset, is_done)| {
        let (resource_name, read_error) = (name.clone(), Arc::clone(&read_error));
        async move {
            if is_done {
                return None;
            }
            let mut data = Vec::with_capacity(MESSAGE_BYTES);
            if let Err(error) =
                (&mut reader).take(MESSAGE_BYTES as u64).read_to_end(&mut data).await
            {
                *read_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
                return None;
            }
            let next_offset = write_offset + i64::try_from(data.len()).unwrap_or(i64::MAX);
            // If the file was truncated meanwhile, finish early. The server then rejects the
            // upload.
            let finish_write = next_offset >= len || data.is_empty();
            let message = WriteRequest { resource_name, write_offset, finish_write, data };
            Some((message, (reader, next_offset, finish_write)))
        }
    })
}

/// A random version 4 UUID, which the API requires in the resource name of an upload.
fn uuid() -> String {
    let random: [u8; 32] = crate::node::random().unwrap_or_default();
    let hex = Digest::from_bytes(random).to_string();
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..30])
}

/// Fails unless a server with these capabilities has what the client needs.
pub(super) fn check_capabilities(
    capabilities: &api::CacheCapabilities,
    must_write: bool,
) -> Result<(), TaskError> {
    if !capabilities.digest_functions.contains(&DigestFunction::Sha256.into()) {
        return Err(TaskError::Refused("it does not store SHA-256 results".to_owned()));
    }
    let update = capabilities.action_cache_update_capabilities.as_ref();
    if must_write && !update.is_some_and(|update| update.update_enabled) {
        return Err(TaskError::Refused("it is read-only".to_owned()));
    }
    Ok(())
}
