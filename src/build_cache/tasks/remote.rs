//! The [`Backend`] that speaks the caching part of Bazel's Remote Execution API, to a server or to
//! a node of this process.
//!
//! The API calls a task an action. Blobs always go over `ByteStream`, which has no size limit.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bazel_remote_apis::build::bazel::remote::execution::v2 as api;
use bazel_remote_apis::google::bytestream::byte_stream_client::ByteStreamClient;
use bazel_remote_apis::google::bytestream::{ReadRequest, ReadResponse, WriteRequest};
use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::{Service, StdError, http};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Status, Streaming};

use self::api::action_cache_client::ActionCacheClient;
use self::api::capabilities_client::CapabilitiesClient;
use self::api::content_addressable_storage_client::ContentAddressableStorageClient;
use super::backend::{Backend, BlobId};
use super::error::{TaskError, is_transient, with_cause};
use super::progress::Progress;
use crate::build_cache::grpc::{DigestFunction, GrpcHandler, MAX_MESSAGE_BYTES};
use crate::build_cache::tokens::Rights;
use crate::id::Digest;

/// How long a server may take to accept a connection, and for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server may take for a unary response, or for the next message of a download.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server may take to accept the next message of an upload, or to respond after the last
/// one. That includes the time to send what is buffered.
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(1);
/// The interval and the timeout of HTTP/2 keep-alive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The address and credentials of a server of Bazel's remote API, version 2.
#[derive(Clone)]
#[must_use]
pub struct Remote {
    address: String,
    instance: String,
    token: Option<String>,
    ca_certificate: Option<Certificate>,
    identity: Option<Identity>,
}

impl Remote {
    /// `address` is `https://HOST:PORT` or, without TLS, `http://HOST:PORT`. Bazel's `grpcs://` and
    /// `grpc://` mean the same.
    pub fn new(address: &str) -> Self {
        let address = address.to_owned();
        Self { address, instance: String::new(), token: None, ca_certificate: None, identity: None }
    }

    /// Sets the instance name, which selects one of a server's caches.
    pub fn instance(self, instance: &str) -> Self {
        Self { instance: instance.to_owned(), ..self }
    }

    /// Sends this bearer token with every request.
    pub fn token(self, token: &str) -> Self {
        Self { token: Some(token.to_owned()), ..self }
    }

    /// Trusts these certificates, in PEM format, instead of those of the system.
    pub fn ca_certificate(self, pem: impl AsRef<[u8]>) -> Self {
        Self { ca_certificate: Some(Certificate::from_pem(pem)), ..self }
    }

    /// Presents this certificate to the server. It and its private key are in PEM format.
    pub fn client_certificate(self, pem: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        Self { identity: Some(Identity::from_pem(pem, key)), ..self }
    }

    /// Checks the settings. The back end connects at its first request.
    pub fn connect(self) -> Result<impl Backend, TaskError> {
        let Self { address, instance, token, ca_certificate, identity } = self;
        let malformed = |why: String| TaskError::Malformed(format!("`{address}`: {why}"));
        let url = address.strip_prefix("grpc").map_or(address.clone(), |it| format!("http{it}"));
        let endpoint = Endpoint::from_shared(url).map_err(|error| malformed(with_cause(&error)))?;
        let mut endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);
        if endpoint.uri().scheme_str() == Some("https") {
            let mut tls = ClientTlsConfig::new().timeout(CONNECT_TIMEOUT);
            tls = match ca_certificate {
                Some(certificate) => tls.ca_certificate(certificate),
                None => tls.with_native_roots(),
            };
            tls = identity.into_iter().fold(tls, ClientTlsConfig::identity);
            endpoint = endpoint.tls_config(tls).map_err(|error| malformed(with_cause(&error)))?;
        } else if ca_certificate.is_some() || identity.is_some() {
            return Err(malformed("certificates need an address with `https://`".to_owned()));
        }
        // As text, it would have to be ASCII.
        let header = |token| http::HeaderValue::from_bytes(format!("Bearer {token}").as_bytes());
        let token = token.map(header).transpose();
        let token = token.map_err(|_| malformed("its token is no valid header".to_owned()))?;
        let authority = endpoint.uri().authority().map_or("", http::uri::Authority::as_str);
        let name = authority.rsplit('@').next().unwrap_or_default().to_owned();
        Ok(Grpc { name, connection: Connection::Server(endpoint.connect_lazy(), token), instance })
    }
}

/// The back end that calls a node's own implementation of the API directly.
pub(super) fn of_node(handler: GrpcHandler, rights: Rights) -> impl Backend {
    let connection = Connection::Node(Arc::new(handler), rights);
    Grpc { name: "evalmesh".to_owned(), connection, instance: String::new() }
}

struct Grpc {
    name: String,
    connection: Connection,
    /// The API's instance name. May be empty.
    instance: String,
}

impl Backend for Grpc {
    fn name(&self) -> &str {
        &self.name
    }

    fn health(&self, must_write: bool) -> BoxFuture<'_, Result<(), TaskError>> {
        let mut client = CapabilitiesClient::new(self.connection.clone());
        let request = api::GetCapabilitiesRequest { instance_name: self.instance.clone() };
        Box::pin(async move {
            let capabilities = receive(client.get_capabilities(request)).await?.cache_capabilities;
            let no_cache = || TaskError::Refused("the server has no cache".to_owned());
            check_capabilities(&capabilities.ok_or_else(no_cache)?, must_write)
        })
    }

    fn get_result(&self, task: BlobId) -> BoxFuture<'_, Result<Option<Bytes>, TaskError>> {
        let request = api::GetActionResultRequest {
            instance_name: self.instance.clone(),
            action_digest: Some(task.into_digest()),
            digest_function: DigestFunction::Sha256.into(),
            ..api::GetActionResultRequest::default()
        };
        Box::pin(async move {
            match receive(self.action_cache().get_action_result(request)).await {
                Err(status) if status.code() == Code::NotFound => Ok(None),
                result => Ok(Some(result?.encode_to_vec().into())),
            }
        })
    }

    fn put_result(&self, task: BlobId, result: Bytes) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(async move {
            let result = api::ActionResult::decode(result);
            let request = api::UpdateActionResultRequest {
                instance_name: self.instance.clone(),
                action_digest: Some(task.into_digest()),
                action_result: Some(result.map_err(|it| TaskError::Malformed(it.to_string()))?),
                digest_function: DigestFunction::Sha256.into(),
                ..api::UpdateActionResultRequest::default()
            };
            receive(self.action_cache().update_action_result(request)).await?;
            Ok(())
        })
    }

    fn missing_blobs(&self, blobs: Vec<BlobId>) -> BoxFuture<'_, Result<Vec<BlobId>, TaskError>> {
        let mut client = ContentAddressableStorageClient::new(self.connection.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        let request = api::FindMissingBlobsRequest {
            instance_name: self.instance.clone(),
            blob_digests: blobs.into_iter().map(BlobId::into_digest).collect(),
            digest_function: DigestFunction::Sha256.into(),
        };
        Box::pin(async move {
            let missing = receive(client.find_missing_blobs(request)).await?.missing_blob_digests;
            missing.iter().map(BlobId::parse).collect()
        })
    }

    fn get_blob(&self, blob: BlobId) -> BoxStream<'_, Result<Bytes, TaskError>> {
        let request = ReadRequest { resource_name: self.resource("", &blob), ..Default::default() };
        let client = ByteStreamClient::new(self.connection.clone());
        let client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
        let download = Download { client, request, messages: None, received: 0 };
        let chunks = stream::try_unfold(download, |mut download| async move {
            Ok(download.next_chunk().await?.map(|chunk| (chunk, download)))
        });
        let missing = move |status: Status| match status.code() {
            Code::NotFound => TaskError::Missing(blob.hash().to_owned()),
            _ => status.into(),
        };
        chunks.map_err(missing).boxed()
    }

    fn put_blob(
        &self,
        blob: BlobId,
        content: BoxStream<'static, Result<Bytes, TaskError>>,
    ) -> BoxFuture<'_, Result<(), TaskError>> {
        let name = self.resource(&format!("uploads/{}/", uuid()), &blob);
        // A request stream cannot yield errors. It ends instead, before the write is finished.
        let failure = Arc::<Mutex<Option<TaskError>>>::default();
        let (failed, size) = (Arc::clone(&failure), blob.size());
        let progress = Progress::start();
        let sent = progress.clone();
        let messages = content.scan(0_u64, move |offset, chunk| {
            sent.advance();
            let fail = |error| *failed.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            ready(chunk.map_err(fail).ok().map(|chunk| {
                let (resource_name, write_offset) = (name.clone(), offset.cast_signed());
                *offset += chunk.len() as u64;
                let (finish_write, data) = (*offset >= size, chunk.into());
                WriteRequest { resource_name, write_offset, finish_write, data }
            }))
        });
        let (messages, mut client) =
            (Upload(messages.boxed()), ByteStreamClient::new(self.connection.clone()));
        Box::pin(async move {
            let written = tokio::select! {
                written = client.write(messages) => written.map(|it| it.get_ref().committed_size),
                () = progress.stalled(UPLOAD_TIMEOUT) => {
                    Err(Status::deadline_exceeded("the upload has stalled"))
                }
            };
            let failure = failure.lock().unwrap_or_else(PoisonError::into_inner).take();
            failure.map_or_else(|| check_upload(written, size), Err)
        })
    }
}

impl Grpc {
    fn action_cache(&self) -> ActionCacheClient<Connection> {
        ActionCacheClient::new(self.connection.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// The name of a blob in `ByteStream`. `upload` is empty for a download.
    fn resource(&self, upload: &str, blob: &BlobId) -> String {
        let slash = if self.instance.is_empty() { "" } else { "/" };
        format!("{}{slash}{upload}blobs/{}/{}", self.instance, blob.hash(), blob.size())
    }
}

/// A download that continues where it broke off, as long as each call brings new bytes.
struct Download {
    client: ByteStreamClient<Connection>,
    /// The request of the current call.
    request: ReadRequest,
    messages: Option<Streaming<ReadResponse>>,
    /// The bytes of all calls.
    received: u64,
}

impl Download {
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let Some(messages) = &mut self.messages else {
                self.request.read_offset = self.received.cast_signed();
                self.messages = Some(receive(self.client.read(self.request.clone())).await?);
                continue;
            };
            let has_advanced = self.received.cast_signed() > self.request.read_offset;
            match with_timeout(messages.message()).await {
                Ok(Some(message)) => {
                    self.received += message.data.len() as u64;
                    return Ok(Some(message.data.into()));
                }
                Ok(None) => return Ok(None),
                Err(status) if has_advanced && is_transient(&status) => self.messages = None,
                Err(status) => return Err(status),
            }
        }
    }
}

/// Fails unless the server has all `size` bytes. A write may succeed with only a part committed.
fn check_upload(committed: Result<i64, Status>, size: u64) -> Result<(), TaskError> {
    match committed {
        // -1 and `AlreadyExists` say that another client was faster.
        Ok(len) if len == size.cast_signed() || len == -1 => Ok(()),
        Err(status) if status.code() == Code::AlreadyExists => Ok(()),
        Ok(len) => Err(TaskError::Unavailable(format!("it has stored {len} of {size} bytes"))),
        Err(status) => Err(status.into()),
    }
}

/// The messages of an upload. Without a named type, rustc cannot prove that the upload is `Send`.
struct Upload(BoxStream<'static, WriteRequest>);

impl Stream for Upload {
    type Item = WriteRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

/// The transport of the generated gRPC clients.
#[derive(Clone)]
enum Connection {
    /// Direct calls of the gRPC handler of a node in this process, with these access rights.
    Node(Arc<GrpcHandler>, Rights),
    /// A connection to a server, and the value of the `Authorization` header.
    Server(Channel, Option<http::HeaderValue>),
}

impl Service<http::Request<Body>> for Connection {
    type Response = http::Response<Body>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_token_may_have_any_text_but_no_control_character() {
        let is_valid = |token| Remote::new("http://127.0.0.1:1").token(token).connect().is_ok();
        assert_eq!(["plain", "clé", "two\nlines"].map(is_valid), [true, true, false]);
    }
}
