//! Opens and closes the door of a node; see [`crate::serve::routes`].

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::net::TcpListener;

use crate::cli::node_args::NodeArgs;
use crate::cli::{Failure, background, exit};
use crate::node::control::{Client, ClientError};
use crate::node::random;
use crate::serve::routes::{Address, SETTINGS_FILE, try_lock};
use crate::{private_files, sys};

/// While this file exists, the process that serves the door does not exit as idle.
const KEEP_FILE: &str = "door.keep";
/// How long a command waits for the door.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The address and the listener of a door that only this process knows.
pub(crate) async fn temporary() -> Result<(Address, TcpListener), Failure> {
    Address::temporary().await.map_err(|error| {
        Failure::new(exit::ADDRESS, format!("cannot listen on loopback: {error}"), None)
    })
}

/// Opens the door, and waits until it is served. Starts a background node if that is allowed.
pub(crate) async fn open(args: &NodeArgs) -> Result<Address, Failure> {
    let directory = args.data.resolve()?;
    let unusable = |error: io::Error| {
        let message = format!("cannot open the API of {}: {error}", directory.display());
        Failure::new(exit::DATA_DIR, message, "check the directory's owner and space")
    };
    let wait = async {
        let mut has_server = false;
        loop {
            let _client = connect(args, &directory).await?;
            match Address::read(&directory) {
                Some(address) if address.is_served().await => return Ok(address),
                Some(_) => {}
                None => create(&directory).map_err(unusable)?,
            }
            if !has_server && try_lock(&directory).is_some() {
                spawn_server(&directory).map_err(unusable)?;
                has_server = true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(STARTUP_TIMEOUT, wait).await.unwrap_or_else(|_| {
        Err(Failure::new(exit::ADDRESS, "the node does not serve its API", "see its log"))
    })
}

/// Writes new settings, unless another command has just done so.
fn create(directory: &Path) -> io::Result<()> {
    let Some(_alone) = background::try_start_lock(directory)? else { return Ok(()) };
    if Address::read(directory).is_some() {
        return Ok(());
    }
    Address { port: 0, secret: random()? }.write(directory)
}

/// Keeps the door served until it is closed, for clients that cannot start a node, such as SDKs.
pub(crate) fn keep_open(directory: &Path) -> Result<(), Failure> {
    private_files::replace(&directory.join(KEEP_FILE), b"").map_err(|error| {
        let message = format!("cannot write to {}: {error}", directory.display());
        Failure::new(exit::DATA_DIR, message, "check the directory's owner and space")
    })
}

pub(crate) fn is_kept_open(directory: &Path) -> bool {
    directory.join(KEEP_FILE).exists()
}

/// Closes the door, which makes its tokens invalid.
pub(crate) async fn close(directory: &Path) -> io::Result<()> {
    drop(std::fs::remove_file(directory.join(KEEP_FILE)));
    match std::fs::remove_file(directory.join(SETTINGS_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => drop(Client::connect(directory).await),
    }
    Ok(())
}

async fn connect(args: &NodeArgs, directory: &Path) -> Result<Client, Failure> {
    if args.may_start_daemon() {
        return background::connect(directory).await;
    }
    Client::connect(directory).await.map_err(|error| match error {
        ClientError::NotRunning(_) => {
            Failure::new(exit::NO_NODE, "no node is running", "start one with `evalmesh up`")
        }
        error => error.into(),
    })
}

fn spawn_server(directory: &Path) -> io::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    sys::inherit_only(&mut command, &[]);
    command.args(["api", "--serve", "--data"]).arg(std::path::absolute(directory)?);
    command.env_clear().envs(background::inherited_variables(directory)).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}
