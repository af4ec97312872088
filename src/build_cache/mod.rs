//! A remote cache for build tools. It stores bytes by key in a node (a running evalmesh instance),
//! which shares them with its fleet (the group of nodes that it belongs to).
//!
//! Bazel, ccache, sccache, Gradle, moon, Nx and Turborepo use it like their own cache servers.
//! [`serve`] accepts HTTP (module `http`) and Bazel's gRPC protocol (`grpc`) on one port. Both
//! authenticate clients with `tokens` and keep the bytes in `store`. `usage` counts their hits.
//! `tasks` is a client library for task runners written in Rust.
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
mod usage;
mod value;

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Request, Response};
use tokio::net::TcpListener;

#[cfg(feature = "remote-api")]
use self::grpc::GrpcHandler;
use self::http::HttpHandler;
use self::store::Store;
pub use self::tokens::{Rights, ScopeError, Secret};
use self::usage::Usage;
use crate::node::Node;
use crate::serve::door::{self, Body, Handshake};

/// Maximum number of open connections; each may buffer several MiB.
const MAX_CONNECTIONS: usize = 512;

/// Serves build tools until the future is dropped. Accepts the tokens that [`Rights::token`] makes
/// from `secret`. A token names the scopes (namespaces such as `main` or `pr-17`) that its owner
/// may read or write.
pub async fn serve(node: Node, listener: TcpListener, secret: Secret) {
    Server::new(node, secret).serve(listener, None).await;
}

/// The cache of a node, which may be served at several addresses.
pub(crate) struct Server {
    http: HttpHandler,
    #[cfg(feature = "remote-api")]
    grpc: Arc<GrpcHandler>,
    usage: Arc<Usage>,
}

impl Server {
    pub(crate) fn new(node: Node, secret: Secret) -> Arc<Self> {
        let usage = Usage::new(node.clone());
        let store = Store::new(node.into());
        Arc::new(Self {
            #[cfg(feature = "remote-api")]
            grpc: Arc::new(GrpcHandler::new(store.clone())),
            http: HttpHandler { store, secret },
            usage,
        })
    }

    /// Answers requests until the future is dropped.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        listener: TcpListener,
        handshake: Option<Arc<dyn Handshake>>,
    ) {
        let server = Arc::clone(self);
        let handler = move |request| Arc::clone(&server).handle(request);
        door::serve(listener, handshake, MAX_CONNECTIONS, Arc::default(), handler).await;
    }

    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let client = http::client_name(&request);
        #[cfg(feature = "remote-api")]
        if grpc::is_grpc_request(&request) {
            let meter = self.usage.meter(grpc::tool_name(&request).as_deref().unwrap_or(client));
            let (rights, mut request) = (self.http.authenticate(request.headers()), request);
            request.extensions_mut().insert(meter);
            return Arc::clone(&self.grpc).handle(rights, request).await.map(grpc::box_body);
        }
        let meter = self.usage.meter(client);
        self.http.handle(&meter, request).await.map(http::box_body)
    }
}
