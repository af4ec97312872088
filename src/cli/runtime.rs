//! The async runtime of a subcommand.

use std::pin::{Pin, pin};

use futures::FutureExt;

use super::{Failure, exit};

/// A runtime on the calling thread.
pub(super) struct Runtime(tokio::runtime::Runtime);

pub(super) fn runtime() -> Result<Runtime, Failure> {
    // tokio panics where a sandbox denies the sockets by which it learns of signals.
    #[cfg(unix)]
    let sockets = std::os::unix::net::UnixStream::pair().map(drop);
    #[cfg(not(unix))]
    let sockets = Ok::<(), std::io::Error>(());
    let built =
        sockets.and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
    built.map(Runtime).map_err(|error| {
        Failure::new(exit::FAILED, format!("cannot start a runtime: {error}"), None)
    })
}

impl Runtime {
    /// Runs a future to its end. Its type is erased, so that tokio's schedulers are compiled once
    /// and not for each subcommand.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut output = None;
        {
            let store = pin!(future.map(|value| output = Some(value)));
            let erased: Pin<&mut dyn Future<Output = ()>> = store;
            self.0.block_on(erased);
        }
        output.expect("the future has ended")
    }

    /// Ends the runtime without waiting for its blocking threads.
    pub(super) fn shutdown_background(self) {
        self.0.shutdown_background();
    }
}

/// Waits for Ctrl-C or SIGTERM.
#[cfg(unix)]
pub(super) async fn stop_signal() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
pub(super) async fn stop_signal() -> std::io::Result<()> {
    tokio::signal::ctrl_c().await
}
