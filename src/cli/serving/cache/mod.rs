//! `evalmesh cache`: turns the node (the evalmesh service) on this machine into a remote cache for
//! build tools.
//!
//! The cache is on while the node's data directory has the file `build-cache.json`, with the port,
//! the address, the paths for TLS and the secret from which access tokens are derived. The command
//! ([`run`]) writes that file. The node process ([`serve_while_on`]) rereads it whenever a client
//! connects to its control socket (through which `evalmesh` commands talk to it), and listens
//! accordingly.

mod certificate;
mod stats;
mod tls;
mod tools;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tracing::{info, warn};

use self::certificate::CertificateFiles;
use self::tls::TlsServer;
use self::tools::{Origin, Tool};
use crate::build_cache::{Rights, ScopeError, Secret, Server};
use crate::cli::node_args::NodeArgs;
use crate::cli::stale_node::check_accept;
use crate::cli::{Failure, background, exit, note, print_text, runtime};
use crate::node::activity::Problem;
use crate::node::control::{Client, ClientError};
use crate::node::{Node, random};
use crate::private_files;
use crate::serve::door::Handshake;

const SETTINGS_FILE: &str = "build-cache.json";
/// The default scope. A scope is a namespace of the cache, and tokens grant access by scope.
const DEFAULT_SCOPE: &str = "main";
const ANY_ADDRESS: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
/// How long the command waits for the node to start serving.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which the node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the node waits before it tries again to listen. A bridge may come up after the node.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print the settings for this tool.
    #[arg(value_name = "TOOL")]
    tool: Option<Tool>,
    /// The scope that the token writes to, for example that of a pull request. Other tokens see
    /// its entries only with `--reads`.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_SCOPE)]
    scope: String,
    /// Also read what was written in this scope. May be repeated.
    #[arg(long, value_name = "NAME")]
    reads: Vec<String>,
    /// The port [default: as before, else a free one].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Also listen on this IPv4 address of the machine, such as that of a container bridge, and
    /// print settings with it. It is kept until another one is given; 127.0.0.1 removes it.
    #[arg(long, value_name = "IP")]
    address: Option<Ipv4Addr>,
    /// Require TLS at `--address`, with the certificate chain in this PEM file. The path is kept,
    /// and a renewed file is used at once.
    #[arg(long, value_name = "FILE", requires_all = ["address", "tls_key"])]
    #[arg(conflicts_with_all = ["no_tls", "stats", "off"])]
    tls_cert: Option<PathBuf>,
    /// The PEM file with the certificate's private key, not encrypted.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    #[arg(conflicts_with_all = ["no_tls", "stats", "off"])]
    tls_key: Option<PathBuf>,
    /// The host in the printed settings, for which the certificate must be valid [default: as
    /// before for this certificate, else the address].
    #[arg(long, value_name = "HOST", requires = "address")]
    #[arg(conflicts_with_all = ["no_tls", "stats", "off"])]
    tls_name: Option<String>,
    /// Stop using TLS, and forget the certificate.
    #[arg(long, conflicts_with_all = ["stats", "off"])]
    no_tls: bool,
    /// Print hits, misses, bytes and time saved for each tool, and change nothing.
    #[arg(long, conflicts_with_all = ["tool", "scope", "reads", "port", "address", "off"])]
    stats: bool,
    /// Print the statistics as one JSON object.
    #[arg(long, requires = "stats")]
    json: bool,
    /// Turn the cache off. All tokens become invalid, and what is stored stays.
    #[arg(long, conflicts_with_all = ["tool", "scope", "reads", "port", "address"])]
    off: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// The content of [`SETTINGS_FILE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Settings {
    port: u16,
    /// Where the cache listens besides 127.0.0.1, without TLS.
    address: Option<Ipv4Addr>,
    secret: Secret,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<TlsSettings>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct TlsSettings {
    /// Replaces [`Settings::address`], so that a release without TLS does not listen there.
    address: Option<Ipv4Addr>,
    files: CertificateFiles,
    name: Option<String>,
}

impl Settings {
    /// `None` while the cache is off.
    fn read(directory: &Path) -> Option<Self> {
        let text = std::fs::read(directory.join(SETTINGS_FILE)).ok()?;
        let settings = serde_json::from_slice(&text);
        settings.inspect_err(|error| warn!(%error, "{SETTINGS_FILE} is damaged")).ok()
    }

    /// The settings that `args` ask for. Keeps the secret of the old ones, so that tokens stay
    /// valid, and their port, address and certificate unless others are given.
    fn changed(old: Option<&Self>, args: &Args) -> std::io::Result<Self> {
        let address = args.address.or(old.and_then(Self::outer_address));
        let address = address.filter(|address| *address != Ipv4Addr::LOCALHOST);
        let port = match args.port.or(old.map(|old| old.port)) {
            Some(port) => port,
            None => std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port(),
        };
        let secret = old.map_or_else(random, |old| Ok(old.secret))?;
        let old_tls = old.and_then(|old| old.tls.as_ref());
        let files = match (&args.tls_cert, &args.tls_key, old_tls) {
            (Some(certificate), Some(key), _) => {
                CertificateFiles { certificate: absolute(certificate)?, key: absolute(key)? }
            }
            (_, _, Some(old)) if !args.no_tls => old.files.clone(),
            _ => return Ok(Self { port, address, secret, tls: None }),
        };
        let old_name = old_tls.filter(|old| old.files == files).and_then(|old| old.name.clone());
        let name = args.tls_name.clone().or(old_name);
        Ok(Self { port, address: None, secret, tls: Some(TlsSettings { address, files, name }) })
    }

    /// Where the cache listens besides 127.0.0.1.
    fn outer_address(&self) -> Option<Ipv4Addr> {
        self.tls.as_ref().map_or(self.address, |tls| tls.address)
    }

    /// What to print for `address`. Fails if that needs TLS, and the certificate does not fit.
    fn origin(&self, args: &Args, address: SocketAddr) -> Result<Origin, Failure> {
        // Tools on this machine need no TLS, so their settings do not depend on the certificate.
        let wants_tls = args.tls_cert.is_some()
            || args.tls_name.is_some()
            || args.address.is_some_and(|ip| ip != Ipv4Addr::LOCALHOST);
        match &self.tls {
            Some(tls) if wants_tls => {
                let host = tls.name.clone().unwrap_or_else(|| address.ip().to_string());
                tls.files.load()?;
                tls.files.check_host(&host)?;
                Ok(Origin { authority: format!("{host}:{}", self.port), has_tls: true })
            }
            None if args.tls_name.is_some() => {
                let hint = "add --tls-cert and --tls-key";
                Err(Failure::new(exit::USAGE, "--tls-name needs a certificate", hint))
            }
            _ => Ok(Origin { authority: address.to_string(), has_tls: false }),
        }
    }

    /// Writes the settings, which turns the cache on.
    fn write(&self, directory: &Path) -> std::io::Result<()> {
        private_files::create_dir_all(directory)?;
        private_files::replace(&directory.join(SETTINGS_FILE), &serde_json::to_vec(self)?)
    }

    /// Where the node listens. 0.0.0.0 includes the loopback interface.
    fn listen_addresses(&self) -> Vec<SocketAddr> {
        let outer = self.outer_address();
        let loopback = (outer != Some(ANY_ADDRESS)).then_some(Ipv4Addr::LOCALHOST);
        loopback.into_iter().chain(outer).map(|ip| (ip, self.port).into()).collect()
    }

    /// Fails if the node could not listen at an address that the `old` settings do not have.
    fn check_addresses(&self, old: Option<&Self>) -> Result<(), Failure> {
        let own = old.map_or_default(Self::listen_addresses);
        for address in self.listen_addresses().into_iter().filter(|it| !own.contains(it)) {
            // The node may still have the port, at an address that overlaps with this one.
            let overlaps = |own: &SocketAddr| {
                own.port() == self.port && (own.ip() == ANY_ADDRESS || address.ip() == ANY_ADDRESS)
            };
            let port = if own.iter().any(overlaps) { 0 } else { self.port };
            std::net::TcpListener::bind((address.ip(), port)).map_err(|error| {
                let hint = match error.kind() {
                    std::io::ErrorKind::AddrNotAvailable => "name an address of this machine",
                    _ => "name another port with --port",
                };
                Failure::new(exit::ADDRESS, format!("cannot listen on {address}: {error}"), hint)
            })?;
        }
        Ok(())
    }
}

impl From<ScopeError> for Failure {
    fn from(error: ScopeError) -> Self {
        Self::new(exit::USAGE, error.to_string(), "for a branch a/b, write a-b")
    }
}

/// `evalmesh cache`.
pub(crate) fn run(args: &Args) -> Result<u8, Failure> {
    let directory = args.node.data.resolve()?;
    let unusable = |error: std::io::Error| {
        let message = format!("cannot change {}: {error}", directory.join(SETTINGS_FILE).display());
        Failure::new(exit::DATA_DIR, message, "check the directory's owner and space")
    };
    if args.stats {
        return stats::print(&directory, args.json).map(|()| exit::OK);
    }
    if args.off {
        match std::fs::remove_file(directory.join(SETTINGS_FILE)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(unusable(error));
            }
            _ => {}
        }
        // A running node reads the file again when a client connects.
        drop(runtime()?.block_on(Client::connect(&directory)));
        note!("the build cache is off");
        return Ok(exit::OK);
    }
    let rights = Rights::new(&args.scope, &args.reads)?;
    let old = Settings::read(&directory);
    let settings = Settings::changed(old.as_ref(), args).map_err(unusable)?;
    let ip = args.address.filter(|ip| *ip != ANY_ADDRESS).unwrap_or(Ipv4Addr::LOCALHOST);
    let address = SocketAddr::from((ip, settings.port));
    let origin = settings.origin(args, address)?;
    if old.as_ref() != Some(&settings) {
        // After a failure the settings stay as they are, so that the cache goes on as before.
        settings.check_addresses(old.as_ref())?;
        settings.write(&directory).map_err(unusable)?;
    }
    let token = rights.token(&settings.secret);
    let mut plain = address;
    if origin.has_tls {
        plain.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    runtime()?.block_on(wait_until_serving(&args.node, &directory, plain, &token))?;
    if origin.has_tls {
        runtime()?.block_on(wait_for_tls(address))?;
    }
    runtime()?.block_on(async { check_accept(&args.node.connect().await?, &directory).await })?;
    if let Some(ip) = settings.address {
        note!("the build cache also listens on {ip}, without encryption; see --tls-cert");
    } else if let Some(ip) = settings.outer_address() {
        note!("the build cache also listens on {ip}, with TLS");
    }
    if origin.has_tls && args.tool == Some(Tool::Ccache) {
        note!("for TLS, ccache needs version 4.13 and the helper `ccache-storage-https`");
    }
    if let Some(tool) = args.tool {
        return print_text(&tool.settings(&origin, &token)).map(|()| exit::OK);
    }
    print_text(&format!("address  {}\ntoken    {token}\n", origin.url("http")))?;
    note!(
        "the build cache is on; `evalmesh cache ccache` prints settings to paste, also for bazel, \
         gradle, moon, nx, sccache and turbo"
    );
    Ok(exit::OK)
}

/// Waits until the node serves the cache. Starts a background node if that is needed and allowed.
async fn wait_until_serving(
    args: &NodeArgs,
    directory: &Path,
    address: SocketAddr,
    token: &str,
) -> Result<(), Failure> {
    for _ in 0..STARTUP_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        // The node reads the file again when a client connects.
        let client = if args.may_start_daemon() {
            background::connect(directory).await?
        } else {
            Client::connect(directory).await.map_err(|error| match error {
                ClientError::NotRunning(_) => {
                    let message = "the build cache is on, but no node is running";
                    Failure::new(exit::NO_NODE, message, "start one with `evalmesh up`")
                }
                error => error.into(),
            })?
        };
        let is_ok = tokio::time::timeout(STARTUP_TIMEOUT, is_status_ok(address, token)).await;
        drop(client);
        if matches!(is_ok, Ok(Ok(true))) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = format!("the node does not serve the build cache at {address}");
    Err(Failure::new(exit::ADDRESS, message, "if another program has it, name one with --port"))
}

/// Waits until the node has taken up the settings for TLS, which an earlier release ignores.
async fn wait_for_tls(address: SocketAddr) -> Result<(), Failure> {
    let served = async {
        while !matches!(tls::is_served(address).await, Ok(true)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(STARTUP_TIMEOUT, served).await.map_err(|_| {
        let hint = "if it is of an earlier release, run `evalmesh stop` and try again";
        Failure::new(exit::ADDRESS, format!("the node does not serve TLS at {address}"), hint)
    })
}

/// Asks for the status of the cache, as a build tool does.
async fn is_status_ok(address: SocketAddr, token: &str) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!(
        "GET /status HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\
         Connection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut status_line = [0; b"HTTP/1.1 200".len()];
    stream.read_exact(&mut status_line).await?;
    Ok(status_line == *b"HTTP/1.1 200")
}

pub(crate) fn port_problem(port: u16, error: &std::io::Error) -> Problem {
    let what = format!("the build cache cannot listen on port {port}: {error}");
    Problem::fault("ports", what, "end the program that has it, or use `evalmesh cache --port`")
}

/// Runs in the node's process: serves the cache whenever it is on. Never returns. Sets `is_on`
/// while the cache is on, so that the caller does not shut the node down as idle.
pub(crate) async fn serve_while_on(node: &Node, directory: &Path, is_on: &AtomicBool) {
    loop {
        let settings = Settings::read(directory);
        is_on.store(settings.is_some(), Ordering::Relaxed);
        node.set_problem(SETTINGS_FILE, None);
        node.set_problem(tls::PROBLEM, None);
        let serving = async {
            let Some(settings) = &settings else { return std::future::pending().await };
            let server = Server::new(node.clone(), settings.secret);
            let addresses = settings.listen_addresses().into_iter();
            let tls =
                settings.tls.as_ref().map(|it| TlsServer::new(node.clone(), it.files.clone()));
            let listeners = addresses.map(|address| listen(node, &server, address, tls.clone()));
            let watching = async {
                if let Some(tls) = &tls {
                    tls.watch_files().await;
                }
            };
            tokio::join!(futures::future::join_all(listeners), watching);
        };
        let changed = async {
            while Settings::read(directory) == settings {
                node.clients_changed().await;
            }
        };
        tokio::select! {
            () = serving => {}
            () = changed => {}
        }
    }
}

/// Serves the cache at one address, as soon as that is available. Never returns.
async fn listen(
    node: &Node,
    server: &Arc<Server>,
    address: SocketAddr,
    tls: Option<Arc<TlsServer>>,
) {
    let mut bound = TcpListener::bind(address).await;
    if let Err(error) = &bound {
        warn!(%address, %error, "cannot serve the build cache yet");
        // Another address may be that of a container network that is not up.
        if error.kind() == std::io::ErrorKind::AddrInUse {
            node.set_problem(SETTINGS_FILE, Some(port_problem(address.port(), error)));
        }
    }
    loop {
        if let Ok(listener) = bound {
            info!(%address, "serving the build cache");
            return server.serve(listener, tls.map(|tls| tls as Arc<dyn Handshake>)).await;
        }
        let _ = tokio::time::timeout(BIND_RETRY_DELAY, node.clients_changed()).await;
        let was_in_use = bound.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse);
        bound = TcpListener::bind(address).await;
        if was_in_use && bound.is_ok() {
            node.set_problem(SETTINGS_FILE, None);
        }
    }
}
