//! Keeps a run, such as a slow refresh, from replacing one that has begun later.

use super::{Run, provenance};
use crate::client::Host;
use crate::memo::dependency::Fingerprints;
use crate::node::Selection;
use crate::record::Record;
use crate::reply::Reply;
use crate::request::Class;
use crate::tools::question::Question;

impl Run {
    /// Whether the call has a later result that fits the `inputs` of this run.
    pub(super) async fn has_later_answer(&self, reply: &Reply, inputs: &Fingerprints) -> bool {
        // Such an answer would have ended a claim that was there all along.
        if (self.has_claim && !self.is_resumed) || self.class != Class::Observed {
            return false;
        }
        let now = self.host.now();
        let has_stood_still = reply.facts.made_at(now) < now;
        let (own, _) = provenance(&self.question, inputs.clone());
        let others = self.host.select(Selection::Of(self.question.first)).await;
        for other in others.unwrap_or_default() {
            let Some(trace) = other.trace.as_ref().filter(|it| !it.contradicts(&own)) else {
                continue;
            };
            // For the same inputs, dates and cutoffs decide. But a new record is never dated before
            // an existing one, as that of a run which has stood still would have to be.
            let is_undecided = has_stood_still || trace.inputs_digest() != own.inputs_digest();
            if is_undecided && is_later(&self.host, &other, reply).await {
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
