//! A remote cache for build tools. It stores bytes by key in a node (a running evalmesh instance),
//! which shares them with its fleet (the group of nodes that it belongs to).
//!
//! Bazel, ccache, sccache, Gradle, moon, Nx and Turborepo use it like their own cache servers.
//! [`serve`] accepts HTTP (module `http`) and Bazel's gRPC protocol (`grpc`) on one port. Both
//! authenticate clients with `tokens` and keep the bytes in `store`. `tasks` is a client library
//! for task runners written in Rust.
//!
//! Invariant: a request without a valid token is rejected.

#[cfg(feature = "remote-api")]
mod grpc;
mod http;
mod key;
mod routes;
mod store;
#[cfg(feature = "remote-api")]
pub mod tasks;
mod tokens;
mod value;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

#[cfg(feature = "remote-api")]
use self::grpc::GrpcHandler;
use self::http::HttpHandler;
use self::store::Store;
pub use self::tokens::{Rights, ScopeError, Secret};
use crate::node::Node;

/// Maximum number of open connections; each may buffer several MiB. Further clients wait until one
/// closes. hyper closes idle HTTP/1 connections after 30 seconds.
const MAX_CONNECTIONS: usize = 256;
/// Maximum number of concurrent requests on one HTTP/2 connection.
const MAX_STREAMS: u32 = 128;
/// How long to wait after a connection could not be accepted, for example because this process has
/// too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Serves build tools until the future is dropped. Accepts the tokens that [`Rights::token`] makes
/// from `secret`. A token names the scopes (namespaces such as `main` or `pr-17`) that its owner
/// may read or write.
pub async fn serve(node: Node, listener: TcpListener, secret: Secret) {
    let store = Store::new(node.into());
    #[cfg(feature = "remote-api")]
    let grpc = Arc::new(GrpcHandler::new(store.clone()));
    let http_handler = Arc::new(HttpHandler { store, secret });
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let stream = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "the build cache cannot accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            },
            Some(_) = connections.join_next() => continue,
        };
        // Nagle's algorithm would delay the end of each response.
        let _ = stream.set_nodelay(true);
        let http_handler = Arc::clone(&http_handler);
        #[cfg(feature = "remote-api")]
        let grpc = Arc::clone(&grpc);
        connections.spawn(async move {
            let service = service_fn(move |request: Request<Incoming>| {
                let http_handler = Arc::clone(&http_handler);
                #[cfg(feature = "remote-api")]
                let grpc = Arc::clone(&grpc);
                async move {
                    #[cfg(feature = "remote-api")]
                    if grpc::is_grpc_request(&request) {
                        let rights = http_handler.authenticate(request.headers());
                        return Ok(grpc.handle(rights, request).await.map(grpc::box_body));
                    }
                    Ok::<_, Infallible>(http_handler.handle(request).await.map(http::box_body))
                }
            });
            let mut builder = auto::Builder::new(TokioExecutor::new());
            builder.http1().timer(TokioTimer::new());
            builder.http2().timer(TokioTimer::new()).max_concurrent_streams(MAX_STREAMS);
            let connection = builder.serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection of a build tool ended early");
            }
        });
    }
}
