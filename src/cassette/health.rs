//! Tracks whether replies can currently be written to the ledger, the node's log on disk.
//!
//! While the disk is full or failing, the node still answers requests, but every write fails. Only
//! the first failure and the recovery are logged. The node's status shows the current failure.

use std::sync::{Mutex, MutexGuard};

use crate::ledger::LedgerError;

/// The message of the last disk error, or `None` if a write has succeeded since.
#[derive(Default)]
pub(super) struct Health(Mutex<Option<String>>);

impl Health {
    fn lock(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().expect("no code panics while it holds the failure")
    }

    /// Updates the state with the outcome of a write.
    pub(super) fn update<T>(&self, outcome: &Result<T, LedgerError>) {
        match outcome {
            Ok(_) => {
                if self.lock().take().is_some() {
                    tracing::info!("answers are recorded again");
                }
            }
            Err(error @ (LedgerError::Io { .. } | LedgerError::Poisoned { .. })) => {
                if self.lock().replace(error.to_string()).is_none() {
                    tracing::error!(%error, "answers are given, but not recorded");
                }
            }
            // Other errors, such as an oversized record, say nothing about the disk.
            Err(_) => {}
        }
    }

    /// Why nothing can be recorded. `None` if the last attempt was successful.
    pub(super) fn failure(&self) -> Option<String> {
        self.lock().clone()
    }
}
