//! Keeps a run, such as a slow refresh, from replacing one that has begun later.

use super::{Run, provenance};
use crate::client::Host;
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::node::Selection;
use crate::record::Record;
use crate::reply::Reply;
use crate::request::Class;
use crate::tools::call::Tracked;
use crate::tools::question::Question;

impl Run {
    /// Whether the call has a later result that fits the inputs of this run.
    pub(super) async fn has_later_answer(&self, reply: &Reply, tracked: &Tracked) -> bool {
        // Such an answer would have ended a claim that was there all along.
        if (self.has_claim && !self.is_resumed) || self.class != Class::Observed {
            return false;
        }
        let now = self.host.now();
        let has_stood_still = reply.facts.made_at(now) < now;
        let (own, _) = provenance(&self.question, tracked.all.clone());
        let others = self.host.select(Selection::Of(self.question.first)).await;
        for other in others.unwrap_or_default() {
            let Some(trace) = other.trace.as_ref().filter(|it| !it.contradicts(&own)) else {
                continue;
            };
            // For the same inputs, dates and cutoffs decide. But a new record is never dated before
            // an existing one, as that of a run which has stood still would have to be.
            let is_undecided = has_stood_still
                || trace.inputs_digest() != own.inputs_digest()
                || self.has_newer_calls(&other, tracked).await;
            if is_undecided && is_later(&self.host, &other, reply).await {
                return true;
            }
        }
        false
    }

    /// Whether a record was made from a nested answer that has replaced the one of this run.
    async fn has_newer_calls(&self, other: &Record, tracked: &Tracked) -> bool {
        let used: Fingerprints = tracked.used.fingerprints().collect();
        for call in &other.upstream {
            if used.get(&Dependency::on_answer(call.request)).is_some_and(|own| *own != call.answer)
                && let Ok(Some(present)) = self.host.record_of(call.request).await
                && present.answer() == call.answer
            {
                return true;
            }
        }
        false
    }

    /// Whether the reply has been recorded behind a new list, and was retracted during its run.
    /// That list would only displace the one that leads to a later answer.
    pub(super) async fn is_cut_off(&self, recorded: &Question) -> bool {
        self.class == Class::Observed
            && recorded.id != self.question.id
            && matches!(self.host.record_of(recorded.id).await, Ok(None))
    }
}

/// Whether the run of a record is known to have begun after the one that has just given `reply`.
pub(in crate::tools) async fn is_later(host: &Host, record: &Record, reply: &Reply) -> bool {
    let now = host.now();
    if record.began_at() <= reply.facts.began_at(now) || record.made_at() > now {
        return false;
    }
    // Another node's clock may be ahead. That is the smaller risk only for a reply that is old.
    reply.facts.made_at(now) < now || host.id().await.is_ok_and(|me| me == record.producer)
}
