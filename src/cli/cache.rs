//! `evalmesh cache`: the node as the cache of build tools.
//!
//! The cache is on while the data directory has the file `build-cache.json`. It contains the port,
//! and the secret from which the tokens of clients are made. The node that runs on the directory
//! then answers build tools, on the loopback interface only.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tracing::{info, warn};

use super::command_node::NodeArgs;
use super::{Failure, background, exit, print_text, runtime};
use crate::build_cache::{Rights, ScopeError, Secret, serve};
use crate::node::control::{Client, ClientError};
use crate::node::{Node, random};
use crate::private_files;

const FILE: &str = "build-cache.json";
/// The default scope of tokens. What is written in a scope is read only with tokens that name it.
const SCOPE: &str = "main";
/// How long the node may take until it answers.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long to wait before the node is asked again.
const STEP: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Print the settings for this tool.
    #[arg(value_name = "TOOL")]
    tool: Option<Tool>,
    /// Print a token for another scope, for example a pull request. What is written there is read
    /// nowhere else, unless a token `--reads` it.
    #[arg(long, value_name = "NAME", default_value = SCOPE)]
    scope: String,
    /// Also read what was written in this scope. May be repeated.
    #[arg(long, value_name = "NAME")]
    reads: Vec<String>,
    /// The port on the loopback interface [default: as before, else a free one].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Turn the cache off. All tokens become invalid, and what is stored stays.
    #[arg(long, conflicts_with_all = ["tool", "scope", "reads", "port"])]
    off: bool,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Tool {
    Bazel,
    Ccache,
    Gradle,
    Moon,
    Nx,
    Sccache,
    Turbo,
}

impl Tool {
    /// The settings to paste, so that this tool uses the cache.
    fn settings(self, port: u16, token: &str) -> String {
        let address = format!("http://127.0.0.1:{port}");
        let with_token = format!("http://evalmesh:{token}@127.0.0.1:{port}");
        match self {
            Self::Bazel if cfg!(feature = "remote-api") => format!(
                "# .bazelrc\nbuild --remote_cache=grpc://127.0.0.1:{port}\n\
                 build \"--remote_header=authorization=Bearer {token}\"\n"
            ),
            Self::Bazel => format!("# .bazelrc\nbuild --remote_cache={with_token}\n"),
            Self::Ccache => format!("export CCACHE_REMOTE_STORAGE='{with_token}'\n"),
            Self::Gradle => format!(
                "// settings.gradle; also needs org.gradle.caching=true in gradle.properties\n\
                 buildCache {{\n    remote(HttpBuildCache) {{\n        url = '{address}/gradle/'\n        \
                 push = true\n        allowInsecureProtocol = true\n        credentials {{\n            \
                 username = 'evalmesh'\n            password = '{token}'\n        }}\n    }}\n}}\n"
            ),
            Self::Moon => format!(
                "# .moon/workspace.yml; also needs export MOON_REMOTE_TOKEN='{token}'\n\
                 remote:\n  host: '{address}'\n  api: 'http'\n  auth:\n    token: 'MOON_REMOTE_TOKEN'\n"
            ),
            Self::Nx => format!(
                "export NX_SELF_HOSTED_REMOTE_CACHE_SERVER='{address}'\n\
                 export NX_SELF_HOSTED_REMOTE_CACHE_ACCESS_TOKEN='{token}'\n"
            ),
            Self::Sccache => format!(
                "export SCCACHE_WEBDAV_ENDPOINT='{address}'\nexport SCCACHE_WEBDAV_TOKEN='{token}'\n"
            ),
            Self::Turbo => format!(
                "export TURBO_API='{address}'\nexport TURBO_TOKEN='{token}'\n\
                 export TURBO_TEAM=team_evalmesh\n"
            ),
        }
    }
}

/// The content of [`FILE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Settings {
    port: u16,
    secret: Secret,
}

impl Settings {
    /// `None` while the cache is off.
    fn read(directory: &Path) -> Option<Self> {
        let text = std::fs::read(directory.join(FILE)).ok()?;
        let settings = serde_json::from_slice(&text);
        settings.inspect_err(|error| warn!(%error, "{FILE} is damaged")).ok()
    }

    /// The settings, with this port if one is given. Turns the cache on.
    fn turn_on(directory: &Path, port: Option<u16>) -> std::io::Result<Self> {
        let old = Self::read(directory);
        if let Some(old) = old.clone().filter(|old| port.is_none_or(|port| port == old.port)) {
            return Ok(old);
        }
        let free = || Ok(std::net::TcpListener::bind(loopback(0))?.local_addr()?.port());
        let port = port.map_or_else(free, Ok::<_, std::io::Error>)?;
        let secret = old.map_or_else(random, |old| Ok(old.secret))?;
        let settings = Self { port, secret };
        private_files::create_dir_all(directory)?;
        private_files::replace(&directory.join(FILE), &serde_json::to_vec(&settings)?)?;
        Ok(settings)
    }
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl From<ScopeError> for Failure {
    fn from(error: ScopeError) -> Self {
        Self::new(exit::USAGE, error.to_string(), "for a branch a/b, write a-b")
    }
}

/// `evalmesh cache`.
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let directory = args.node.data.resolve()?;
    let unusable = |error: std::io::Error| {
        let message = format!("cannot change {}: {error}", directory.join(FILE).display());
        Failure::new(exit::DATA_DIR, message, "check the folder's owner and space")
    };
    if args.off {
        match std::fs::remove_file(directory.join(FILE)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(unusable(error));
            }
            _ => {}
        }
        // A running node reads the file again when a client connects.
        drop(runtime()?.block_on(Client::connect(&directory)));
        eprintln!("the build cache is off");
        return Ok(exit::OK);
    }
    let rights = Rights::new(&args.scope, &args.reads)?;
    let settings = Settings::turn_on(&directory, args.port).map_err(unusable)?;
    let token = rights.token(&settings.secret);
    runtime()?.block_on(check(&args.node, &directory, settings.port, &token))?;
    let port = settings.port;
    if let Some(tool) = args.tool {
        return print_text(&tool.settings(port, &token)).map(|()| exit::OK);
    }
    print_text(&format!("address  http://127.0.0.1:{port}\ntoken    {token}\n"))?;
    eprintln!(
        "the build cache is on; `evalmesh cache ccache` prints settings to paste, also for bazel, \
         gradle, moon, nx, sccache and turbo"
    );
    Ok(exit::OK)
}

/// Fails if the node does not answer build tools.
async fn check(args: &NodeArgs, directory: &Path, port: u16, token: &str) -> Result<(), Failure> {
    for _ in 0..PATIENCE.as_millis() / STEP.as_millis() {
        // The node reads the file again when a client connects.
        let client = if args.starts_one() {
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
        let is_ok = tokio::time::timeout(PATIENCE, is_status_ok(port, token)).await;
        drop(client);
        if matches!(is_ok, Ok(Ok(true))) {
            return Ok(());
        }
        tokio::time::sleep(STEP).await;
    }
    let message = format!("the node does not answer build tools on port {port}");
    Err(Failure::new(exit::ADDRESS, message, "if another program has it, name one with --port"))
}

/// Asks for the status of the cache, as a build tool does.
async fn is_status_ok(port: u16, token: &str) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(loopback(port)).await?;
    let request = format!(
        "GET /status HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\
         Connection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).await?;
    Ok(answer == *b"HTTP/1.1 200")
}

/// Answers build tools whenever the cache is on. Never returns. Keeps `is_on` up to date.
pub(super) async fn keep(node: &Node, directory: &Path, is_on: &AtomicBool) {
    loop {
        let settings = Settings::read(directory);
        is_on.store(settings.is_some(), Ordering::Relaxed);
        let (mut listener, mut is_served) = (None, true);
        if let Some(Settings { port, .. }) = settings {
            match TcpListener::bind(loopback(port)).await {
                Ok(bound) => {
                    info!(port, "answers build tools");
                    listener = Some(bound);
                }
                Err(error) => {
                    warn!(port, %error, "cannot answer build tools");
                    is_served = false;
                }
            }
        }
        let serving = async {
            match (listener, &settings) {
                (Some(listener), Some(settings)) => {
                    serve(node.clone(), listener, settings.secret).await;
                }
                _ => std::future::pending().await,
            }
        };
        let changed = async {
            loop {
                node.clients_changed().await;
                // If the port was in use, it may be free now.
                if !is_served || Settings::read(directory) != settings {
                    break;
                }
            }
        };
        tokio::select! {
            () = serving => {}
            () = changed => {}
        }
    }
}
