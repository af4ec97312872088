//! Warnings for the developer or user of a program that embeds a node.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use tracing::subscriber::NoSubscriber;

/// Logs a warning that must not go unseen. In a program that has no log, it goes to standard error.
pub(crate) fn warn_user(text: &str) {
    /// Each simulated process of each seed would repeat them.
    static SIMULATED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if crate::simulated::current().is_some()
        && !SIMULATED.lock().unwrap_or_else(PoisonError::into_inner).insert(text.to_owned())
    {
        return;
    }
    if tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        let line = format!("evalmesh: warning: {text}\n");
        drop(std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()));
    } else {
        tracing::warn!("{text}");
    }
}
