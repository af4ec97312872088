//! Serves the door: the loopback port on which a node has everything but the build cache.
//!
//! The door is open while the data directory has `door.json`, with its port and the secret of its
//! tokens. A command that needs it writes that file. The process that holds `door.lock` serves it
//! ([`serve_while_open`]): the node, or `evalmesh api --serve` if the node runs inside some other
//! program.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tracing::{info, warn};

use super::api::{self, Api};
use super::dashboard::Dashboard;
use super::door::{self, Body, Purpose, Requests, http};
use super::proxy::{self, Proxy};
use super::tally::Tally;
use crate::client::Host;
use crate::node::streams::random_name;
use crate::node::{Node, random};
use crate::private_files;

pub(crate) const SETTINGS_FILE: &str = "door.json";
const LOCK_FILE: &str = "door.lock";
/// The path at which the door proves that it knows the secret.
const HELLO: &str = "/hello/";
const MAX_CONNECTIONS: usize = 4096;
/// How long a command waits for whatever listens on the port.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Where a door is. The content of [`SETTINGS_FILE`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Address {
    /// 0 until the door has been served.
    pub(crate) port: u16,
    pub(crate) secret: [u8; 32],
}

impl Address {
    pub(crate) fn url(&self) -> String {
        format!("http://{}:{}", Ipv4Addr::LOCALHOST, self.port)
    }

    pub(crate) fn token(&self, purpose: Purpose) -> String {
        purpose.token(&self.secret)
    }

    /// A new secret, with a listener on a free port.
    pub(crate) async fn temporary() -> io::Result<(Self, TcpListener)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok((Self { port: listener.local_addr()?.port(), secret: random()? }, listener))
    }

    pub(crate) fn read(directory: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(directory.join(SETTINGS_FILE)).ok()?).ok()
    }

    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        private_files::replace(&directory.join(SETTINGS_FILE), &serde_json::to_vec(self)?)
    }

    /// Listens on the port, or on a free one that is then saved.
    async fn listen(&mut self, directory: &Path) -> io::Result<TcpListener> {
        let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).await {
            Ok(listener) => listener,
            Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
        };
        let port = listener.local_addr()?.port();
        if std::mem::replace(&mut self.port, port) != port {
            self.write(directory)?;
        }
        Ok(listener)
    }

    /// Whether this door is on the port. Another program may be, and must not get a token.
    pub(crate) async fn is_served(&self) -> bool {
        let ask = async {
            let challenge = random_name().ok()?.to_string();
            let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await.ok()?;
            let request = format!("GET {HELLO}{challenge} HTTP/1.0\r\n\r\n");
            stream.write_all(request.as_bytes()).await.ok()?;
            let mut response = String::new();
            stream.take(1024).read_to_string(&mut response).await.ok()?;
            Some(response.ends_with(&proof(&self.secret, &challenge)))
        };
        self.port != 0 && tokio::time::timeout(HELLO_TIMEOUT, ask).await == Ok(Some(true))
    }
}

/// The answer to a challenge. No token is the hash of a text that begins like this.
fn proof(secret: &[u8; 32], challenge: &str) -> String {
    blake3::keyed_hash(secret, format!("hello {challenge}").as_bytes()).to_string()
}

/// What a door serves.
pub(crate) struct Routes {
    secret: [u8; 32],
    api: Api,
    pub(crate) proxy: Proxy,
    dashboard: Dashboard,
}

impl Routes {
    pub(crate) fn new(host: Host, secret: [u8; 32]) -> Self {
        let tally = Tally::default();
        let proxy = Proxy::new(host.clone(), secret, tally.clone());
        let dashboard = Dashboard::new(host.clone(), secret);
        Self { secret, proxy, dashboard, api: Api::new(host, secret, tally) }
    }

    /// Serves until the future is dropped.
    pub(crate) async fn serve(self, listener: TcpListener, usage: Arc<Requests>) {
        raise_limit_of_open_files();
        let routes = Arc::new(self);
        let handler = move |request| {
            let routes = Arc::clone(&routes);
            async move { routes.handle(request).await }
        };
        door::serve(listener, None, MAX_CONNECTIONS, usage, handler).await;
    }

    async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path();
        if path.starts_with(api::PREFIX) {
            self.api.handle(request).await
        } else if path.starts_with(proxy::PREFIX) {
            let claim = request.headers().get(proxy::CLAIM_HEADER).and_then(|it| it.to_str().ok());
            let caller = claim.and_then(|claim| self.api.running_call(claim));
            self.proxy.handle(request, caller).await
        } else if Dashboard::serves(path) {
            self.dashboard.handle(request).await
        } else if let Some(challenge) = path.strip_prefix(HELLO) {
            http::whole(StatusCode::OK, "text/plain", proof(&self.secret, challenge))
        } else {
            http::whole(StatusCode::NOT_FOUND, "text/plain", "not found\n")
        }
    }
}

/// The usual limit of 1,024 is too low for [`MAX_CONNECTIONS`].
fn raise_limit_of_open_files() {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, getrlimit, setrlimit};
        let (mut limit, wanted) = (getrlimit(Resource::Nofile), 2 * MAX_CONNECTIONS as u64);
        if limit.current.is_some_and(|current| current < wanted) {
            limit.current = Some(limit.maximum.map_or(wanted, |maximum| maximum.min(wanted)));
            let _ = setrlimit(Resource::Nofile, limit);
        }
    }
}

/// The right to serve the door of a directory. `None` if another process has it.
pub(crate) fn try_lock(directory: &Path) -> Option<File> {
    private_files::create_dir_all(directory).ok()?;
    let file = private_files::options().write(true).create(true).open(directory.join(LOCK_FILE));
    file.ok().filter(|file| file.try_lock().is_ok())
}

/// Serves the door of a directory whenever it is open. Never returns. The settings are read again
/// each time that `changed` completes.
pub(crate) async fn serve_while_open(
    host: Host,
    directory: &Path,
    mut lock: Option<File>,
    usage: &Arc<Requests>,
    changed: impl AsyncFn(),
) {
    loop {
        lock = lock.or_else(|| try_lock(directory));
        let Some(mut address) = Address::read(directory).filter(|_| lock.is_some()) else {
            changed().await;
            continue;
        };
        let listener = match address.listen(directory).await {
            Ok(listener) => listener,
            Err(error) => {
                warn!(%error, "cannot serve the API");
                changed().await;
                continue;
            }
        };
        info!(port = address.port, "serving the API");
        let replaced = async {
            while Address::read(directory).as_ref() == Some(&address) {
                changed().await;
            }
        };
        let routes = Routes::new(host.clone(), address.secret);
        tokio::select! {
            () = routes.serve(listener, Arc::clone(usage)) => {}
            () = replaced => {}
        }
    }
}

/// Serves the door in the process of the node, which reads the settings when a client connects.
pub(crate) async fn serve_in(
    node: &Node,
    directory: &Path,
    lock: Option<File>,
    usage: &Arc<Requests>,
) {
    let changed = async || node.clients_changed().await;
    serve_while_open(node.clone().into(), directory, lock, usage, changed).await;
}
