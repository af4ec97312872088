//! Warnings for the developer or user of a program that embeds a node.

use tracing::subscriber::NoSubscriber;

/// Logs a warning that must not go unseen. In a program that has no log, it goes to standard error.
pub(crate) fn warn_user(text: &str) {
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        let line = format!("evalmesh: warning: {text}\n");
        drop(std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()));
    } else {
        tracing::warn!("{text}");
    }
}
