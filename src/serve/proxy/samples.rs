//! Numbers the equal requests of one run.
//!
//! A request takes the lowest number that is neither used up nor held by a request in progress. It
//! uses the number up when its answer begins. So a retry after an error or a timeout gets the
//! number of its first attempt, whichever client makes it, and finds that attempt's call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use crate::id::Digest;

/// The numbers of a run, by the digests of its requests.
#[derive(Clone, Default)]
pub(super) struct Samples(Arc<Mutex<BTreeMap<Digest, Numbers>>>);

#[derive(Default)]
struct Numbers {
    /// The lowest number that was never taken.
    next: u32,
    returned: BTreeSet<u32>,
}

impl Samples {
    pub(super) fn take(&self, request: Digest) -> Sample {
        let number = self.change(request, |numbers| {
            numbers.returned.pop_first().unwrap_or_else(|| {
                let number = numbers.next;
                numbers.next = number.saturating_add(1);
                number
            })
        });
        Sample { number, is_used: false, source: Some((self.clone(), request)) }
    }

    fn change<T>(&self, request: Digest, change: impl FnOnce(&mut Numbers) -> T) -> T {
        change(self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(request).or_default())
    }
}

/// The number of one request. Dropping it returns the number, unless that is used up.
pub(super) struct Sample {
    pub(super) number: u32,
    is_used: bool,
    source: Option<(Samples, Digest)>,
}

impl Sample {
    /// A number that is not counted.
    pub(super) fn fixed(number: u32) -> Self {
        Self { number, is_used: false, source: None }
    }

    pub(super) fn is_counted(&self) -> bool {
        self.source.is_some()
    }

    pub(super) fn use_up(&mut self) {
        self.is_used = true;
    }

    /// For an answer that broke off.
    pub(super) fn give_back(&mut self) {
        if let Some((samples, request)) = self.source.take() {
            samples.change(request, |numbers| numbers.returned.insert(self.number));
        }
    }
}

impl Drop for Sample {
    fn drop(&mut self) {
        if !self.is_used {
            self.give_back();
        }
    }
}
