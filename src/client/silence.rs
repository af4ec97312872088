//! Tells the user when the process that runs the node does not respond.
//!
//! A suspended process keeps the lock of its data directory, so nobody can take over from it. All
//! that the others can do is wait, and say why.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use tokio::runtime::Handle;

use super::warning::warn_user;
use crate::node::Pending;
use crate::node::control::{Client, ClientError};

/// How long a node may take to greet a client before it is reported.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often a client that waits for its node checks that it responds.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// As [`Client::connect`], with a warning if it takes long.
pub(crate) async fn connect(directory: &Path) -> Result<Client, ClientError> {
    let (mut connecting, runtime) = (pin!(Client::connect(directory)), Handle::current());
    tokio::select! {
        biased;
        client = &mut connecting => return client,
        true = sleep(&runtime, PATIENCE) => {}
    }
    warn_user(&format!(
        "waiting for the process that runs the node on {}, which does not respond; if it is \
         suspended, resume it (`fg`, `kill -CONT`) or end it",
        directory.display()
    ));
    connecting.await
}

/// Checks the node whenever `is_waiting` is true, until it returns `None`.
pub(crate) async fn watch(directory: &Path, is_waiting: impl Fn() -> Option<bool>) {
    while sleep(&Handle::current(), CHECK_INTERVAL).await {
        match is_waiting() {
            // A call may take any time, but a greeting is answered at once.
            Some(true) => drop(connect(directory).await),
            Some(false) => {}
            None => break,
        }
    }
}

/// Waits on the timers of `runtime`. Returns `false` at once if it has none, or has ended.
pub(crate) async fn sleep(runtime: &Handle, duration: Duration) -> bool {
    let sleeping = async move { tokio::time::sleep(duration).await };
    duration.is_zero() || Pending::spawn(runtime, sleeping).await.is_ok()
}
