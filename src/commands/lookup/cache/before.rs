//! What a lookup has found before a run, and whether that still applies to the run.
//!
//! Somebody may save a file between the two. The run then says nothing about the earlier state.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use super::{Cache, Fingerprints, Outputs, State};
use crate::client::Host;
use crate::commands::key::input::{Input, Inputs, Kind, is_absent};
use crate::commands::key::question::Question;
use crate::commands::lookup::{failures, nested};
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::refuted::{Start, UsedPart};
use crate::message::ListHash;

/// The end of a part's lookup, kept until its run is committed.
pub(crate) struct Before {
    states: Vec<State>,
    fingerprints: Fingerprints,
    outputs: Outputs,
    looked_up_at: SystemTime,
    start: Start,
    bucket: super::BucketIndex,
    pub(crate) was_refuted: bool,
    /// See [`Cache::last_withdrawal`].
    pub(crate) withdrawn_at: Option<u64>,
}

impl Before {
    /// Whether the part has never been recorded, with any inputs.
    pub(crate) fn is_new(&self) -> bool {
        self.states.is_empty()
    }
}

impl<'a> Cache<'a> {
    /// For a run that begins now, and only tells how it has ended.
    pub(crate) fn without_lookup(host: &'a Host, question: &'a Question) -> Self {
        let start = Start::new(nested::topic(question.key_of_failures()), host.now());
        Self { start, ..Self::new(host, question) }
    }

    /// Adds to the start of a run what only its end shows, and signs it if it has failed.
    pub(super) async fn complete_start(
        &mut self,
        inputs: &Inputs,
        has_failed: bool,
        is_in_doubt: bool,
    ) -> Result<(), EvalError> {
        let of_nested = failures::of_nested(self.host, inputs.keys()).await?;
        self.start.learn_earlier(&of_nested);
        self.note_outputs(inputs);
        if has_failed {
            let announce = self.announce_failure(inputs.clone(), is_in_doubt);
            tokio::join!(biased; announce, self.reload_bucket_index());
            self.start = self.start_after_failure().await?;
            self.start.learn(&of_nested);
        }
        Ok(())
    }

    /// Adds the states of the runs that have failed since the lookup, for a pass with these inputs
    /// to be compared with. Returns whether there may be any.
    pub(super) async fn find_late_failures(&mut self, inputs: &Inputs) -> Result<bool, EvalError> {
        let has_news = self.refuted.unknown_to(&self.start, self.host).next().is_some();
        if !has_news || self.has_read_an_edit(inputs, true) {
            return Ok(false);
        }
        // The run may have changed its inputs, so the workspace speaks only for other paths.
        let of_lookup = self.fingerprints.clone();
        self.fingerprints.extend(inputs.iter().map(|(input, read)| (input.clone(), *read)));
        let read: HashSet<_> = inputs.keys().map(Input::subject).collect();
        let is_known = |input: &Input| {
            inputs.contains_key(input)
                || of_lookup.contains_key(input)
                || !(is_editable(input) && read.contains(input.subject()))
        };
        self.reload_bucket_index().await;
        self.queue_lists(true).await?;
        while self.next_state().await?.is_some() {
            if !self.latest.iter().flat_map(|(_, list)| list).all(is_known) {
                self.states.pop();
            }
        }
        self.fingerprints = of_lookup;
        Ok(true)
    }

    /// Finds out what the known runs make, after a run that had no lookup.
    pub(crate) async fn load_outputs(&mut self) -> Result<(), EvalError> {
        self.queue_lists(false).await?;
        for list in std::mem::take(&mut self.untried) {
            if let Some(inputs) = self.lists(list.0).get(list.1).await? {
                self.outputs.note_list(list, &inputs);
            }
        }
        Ok(())
    }

    /// What the cached runs have read. A path or a terminal may only have tied their replays.
    pub(crate) fn known_inputs(&self) -> Inputs {
        let read = self.fingerprints.iter().filter(|(input, _)| input.kind != Kind::Machine);
        read.map(|(input, found)| (input.clone(), *found)).collect_large_map()
    }

    /// Whether the lookup's states have a run to compare with.
    pub(crate) async fn has_earlier_run(&self) -> Result<bool, EvalError> {
        Ok(!self.verdicts_in(&self.states).await?.is_empty())
    }

    /// How a command names a part that has passed, but has no answer of its own.
    pub(crate) fn into_unrecorded_pass(self, list: Option<ListHash>) -> UsedPart {
        UsedPart { has_passed: true, list, start: self.start, ..UsedPart::default() }
    }

    pub(crate) fn suspend(self, withdrawn_at: Option<u64>) -> Before {
        let was_refuted = self.was_refuted();
        let Self { states, fingerprints, outputs, looked_up_at, start, bucket, .. } = self;
        Before {
            states,
            fingerprints,
            outputs,
            looked_up_at,
            start,
            bucket,
            was_refuted,
            withdrawn_at,
        }
    }

    pub(crate) fn resume(&mut self, before: Before) {
        self.states = before.states;
        self.fingerprints = before.fingerprints;
        self.looked_up_at = before.looked_up_at;
        self.outputs = before.outputs;
        self.start = before.start;
        self.bucket = before.bucket;
    }

    /// Whether a run has found one of its inputs otherwise than the lookup did.
    pub(super) fn has_read_an_edit(&self, inputs: &Inputs, has_passed: bool) -> bool {
        let differs = |(input, read): (&Input, &Digest)| {
            is_editable(input) && self.fingerprints.get(input).is_some_and(|seen| seen != read)
        };
        // A file that has come or gone may be an input of another kind now.
        let has_come_or_gone = |(input, seen): (&Input, &Digest)| {
            is_editable(input)
                && !inputs.contains_key(input)
                && may_have_found_otherwise(inputs, input, *seen, has_passed)
                && input.fingerprint(&self.question.dirs) != *seen
        };
        inputs.iter().any(differs) || self.fingerprints.iter().any(has_come_or_gone)
    }

    /// The same for a run whose inputs are unknown: whether any has been touched since the lookup.
    pub(super) fn may_have_read_an_edit(&self) -> bool {
        let dirs = &self.question.dirs;
        let since = self.looked_up_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let is_touched = |file: std::fs::Metadata| {
            let seconds = file.ctime().try_into().unwrap_or(0);
            file.is_file()
                && Duration::new(seconds, file.ctime_nsec().try_into().unwrap_or(0)) > since
        };
        self.fingerprints.iter().filter(|(input, _)| is_editable(input)).any(|(input, seen)| {
            input.fingerprint(dirs) != *seen
                || (input.kind == Kind::State
                    && dirs.path(&input.name).metadata().is_ok_and(is_touched))
        })
    }
}

/// Whether a run that has an input only in another form may have found it otherwise than `seen`.
/// The workspace cannot tell, since the run itself may have changed it.
fn may_have_found_otherwise(run: &Inputs, input: &Input, seen: Digest, has_passed: bool) -> bool {
    let read_as = |kind| run.get(&Input::new(kind, &input.name));
    let Some(&read) = [Kind::State, Kind::Existence, Kind::Type].into_iter().find_map(read_as)
    else {
        return false;
    };
    // The name of a listing has the entries that the run itself has made.
    let is_other_listing = |(own, listed): (&Input, &Digest)| {
        own.kind == Kind::Listing && own.subject() == input.subject() && *listed != seen
    };
    match input.kind {
        // In doubt, a pass is held against the earlier failures.
        _ if has_passed => is_absent(read) != is_absent(seen),
        Kind::Listing => is_absent(read) || run.iter().any(is_other_listing),
        _ => !(is_absent(read) && is_absent(seen)),
    }
}

fn is_editable(input: &Input) -> bool {
    use Kind::{Above, Existence, Glob, Listing, PackageScope, Relocatable, Type};
    matches!(
        input.kind,
        Kind::State | Existence | Type | Listing | Relocatable | PackageScope | Above | Glob
    )
}
