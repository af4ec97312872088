//! Whether replies can be recorded at the moment.
//!
//! A full disk is a state that ends when there is space again. Its beginning and its end are
//! logged, and not every reply that is not recorded in between.

use std::sync::{Mutex, MutexGuard};

use crate::ledger::LedgerError;

/// The last failure, unless something was recorded since.
#[derive(Default)]
pub(super) struct Health(Mutex<Option<String>>);

impl Health {
    fn lock(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().expect("no code panics while it holds the failure")
    }

    /// Notes how an attempt to record something ended.
    pub(super) fn note<T>(&self, outcome: &Result<T, LedgerError>) {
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
            Err(_) => {}
        }
    }

    /// Why nothing can be recorded. `None` if the last attempt was successful.
    pub(super) fn failure(&self) -> Option<String> {
        self.lock().clone()
    }
}
