//! The lookup of a part. It has a thread of its own, so that only the part's stand-in waits for the
//! node, for peers, and for the hashes of its inputs.

use std::sync::Arc;
use std::time::Instant;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::store::in_time;
use crate::client::{Host, Policy};
use crate::commands::key::question::Question;
use crate::commands::lookup::cache::{Before, Cache, Used};
use crate::commands::lookup::download::Downloads;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::Manifest;
use crate::id::ContentId;
use crate::memo::refuted::UsedPart;

#[derive(Clone)]
pub(super) struct Lookup {
    pub(super) question: Arc<Question>,
    pub(super) must_run: bool,
    pub(super) started: Instant,
    /// The answers that earlier attempts have found, and why they could not be replayed.
    pub(super) rejected: Vec<(ContentId, Unreplayable)>,
}

/// An attempt in progress. Dropping it ends that.
pub(super) struct Pending {
    pub(super) lookup: Lookup,
    /// How many changes of files the command had made when it began.
    pub(super) changes_before: u64,
    pub(super) found: oneshot::Receiver<Result<Found, Unrecordable>>,
}

pub(super) enum Found {
    Hit(Box<Hit>),
    Miss(Box<Miss>),
}

pub(super) struct Hit {
    pub(super) used: Used,
    pub(super) manifest: Manifest,
    pub(super) part: Option<UsedPart>,
}

/// A lookup that has ended.
pub(super) enum Settled {
    Hit(Box<Candidate>),
    Miss(Arc<Question>, Box<Before>),
}

/// A hit that is yet to be replayed.
pub(super) struct Candidate {
    pub(super) lookup: Lookup,
    pub(super) changes_before: u64,
    pub(super) hit: Hit,
}

pub(super) struct Miss {
    pub(super) declined: Option<Unreplayable>,
    pub(super) downloads: Downloads,
    pub(super) is_flaky: bool,
    pub(super) before: Before,
}

impl Lookup {
    /// `waiter` is dropped once the result is there, which lets a stand-in or a plugin go on.
    pub(super) fn spawn(self, host: Host, changes_before: u64, waiter: Box<dyn Send>) -> Pending {
        let (mut sender, found) = oneshot::channel();
        let lookup = self.clone();
        let attempt = async move || {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                found = Box::pin(self.find(&host)) => drop(sender.send(found)),
            }
            drop(waiter);
        };
        tokio::task::spawn_blocking(move || Handle::current().block_on(attempt()));
        Pending { lookup, changes_before, found }
    }

    async fn find(&self, host: &Host) -> Result<Found, Unrecordable> {
        let mut cache = Cache::new(host, &self.question);
        cache.downloads = Downloads::before_run(&self.question, Policy::Normal);
        if self.must_run {
            in_time(cache.begin()).await?;
        } else {
            in_time(cache.begin_nearby(None)).await?;
        }
        while !self.must_run && in_time(cache.next_answer()).await?.is_some() {
            // A test runner that tries again after a failure expects a real run.
            if let Some(used) = cache.used.take().filter(|it| it.reply.status.is_ok())
                && self.rejected.iter().all(|(id, _)| *id != used.id)
                && let Some(mut manifest) = Manifest::of(&used.reply)
            {
                // The command takes on the dates of the inner parts, so they must be by its clock.
                if manifest.parts.iter().any(|it| it.made_at.is_some()) {
                    let lead = in_time(host.lead_of_producer(used.id)).await?;
                    for date in manifest.parts.iter_mut().filter_map(|it| it.made_at.as_mut()) {
                        *date = date.saturating_sub(lead);
                    }
                }
                return Ok(Found::Hit(Box::new(Hit { used, manifest, part: cache.part })));
            }
        }
        in_time(cache.find_all_states()).await?;
        let withdrawn_at = if self.question.is_implicit() {
            None
        } else {
            in_time(cache.last_withdrawal()).await?
        };
        let rejection = self.rejected.first().map(|(_, why)| why.clone());
        Ok(Found::Miss(Box::new(Miss {
            declined: cache.declined.clone().or(rejection),
            downloads: std::mem::take(&mut cache.downloads),
            is_flaky: cache.is_flaky(),
            before: cache.suspend(withdrawn_at),
        })))
    }
}
