//! What a node does because it runs for a long time: it tells its supervisor that it is ready or
//! cannot start, and notices when its executable is replaced.

use std::time::Duration;

use tracing::{error, warn};

use crate::cli::{Failure, exit};
use crate::node::Node;
use crate::node::activity::Problem;

/// How often the executable is looked at while no client connects.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// Names the service manager. The files of `evalmesh service` set it.
pub(super) const SUPERVISOR_VAR: &str = "EVALMESH_SUPERVISOR";
/// The exit code after which systemd does not start the node again: `EX_CONFIG` of `sysexits.h`.
/// The usual one would not do, since it also stands for a disk that is full or not mounted yet.
pub(super) const BAD_CONFIGURATION: u8 = 78;

/// Ends a node whose configuration is wrong, in such a way that it is not started again and again.
pub(super) fn give_up(failure: Failure) -> Result<u8, Failure> {
    let code = match std::env::var(SUPERVISOR_VAR).as_deref() {
        Ok("systemd") => BAD_CONFIGURATION,
        // It tells only success from failure, and restarts after the latter.
        Ok("launchd") => exit::OK,
        _ => return Err(failure),
    };
    error!("{failure}");
    error!("the service stays stopped; correct that, and run `evalmesh service install`");
    Ok(code)
}

/// Tells systemd that the node answers, as `sd_notify(3)` does.
#[cfg(target_os = "linux")]
pub(crate) fn notify_ready() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    if let Err(error) =
        address.and_then(|to| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &to))
    {
        warn!(%error, "cannot tell the service manager that the node is ready");
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn notify_ready() {}

/// Remembers this process's executable. The future reports when it is replaced, and never
/// completes.
pub(crate) fn watch_executable(node: &Node) -> impl Future<Output = ()> + use<> {
    let node = node.clone();
    let path = std::env::current_exe().unwrap_or_default();
    let version = move || {
        let file = path.metadata().ok()?;
        Some((file.len(), file.modified().ok()?))
    };
    let running = version();
    async move {
        // It may be missing for a moment while it is being installed.
        while running.is_none() || version().is_none_or(|installed| Some(installed) == running) {
            drop(tokio::time::timeout(CHECK_INTERVAL, node.clients_changed()).await);
        }
        let what = "a newer evalmesh is installed than the one that runs this node";
        let remedy = "restart the node: `evalmesh service install` for a service, else `evalmesh \
                      stop`";
        warn!("{what}; {remedy}");
        node.set_problem("executable", Some(Problem::warning("node", what, remedy)));
        std::future::pending().await
    }
}
