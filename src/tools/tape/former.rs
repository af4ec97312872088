//! The entries that version 0.1 has recorded.
//!
//! A call has a *former key*, which for most Python and TypeScript tools is not its present one.
//! Today's entries name it, and those of 0.1 do not. So a tape shows which of its entries are old,
//! and which are of one call, also after a merge.
//!
//! Invariant: once an old entry has a successor, it answers only clients of 0.1. If their answers
//! are equal it stays, to lead the entries that have used it to that successor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Entry, Tape};
use crate::id::ContentId;
use crate::tools::identity::Identity;
use crate::tools::question::Question;

/// The identity that a tool of another program had in 0.1.
pub(in crate::tools) struct FormerIdentity {
    pub(in crate::tools) identity: Identity,
    /// Whether its entry may well be of another call, as after a change of the tool's key.
    pub(in crate::tools) is_doubtful: bool,
    /// Whether the call is nested in a run that will be recorded.
    pub(in crate::tools) has_recording_caller: bool,
}

/// The keys under which a call may have entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::tools) enum Keys {
    /// The caller knows of no former key: a client of 0.1, or the model proxy.
    Present(ContentId),
    Both {
        present: ContentId,
        former: ContentId,
    },
    /// The call is known only from an entry of 0.1. Several present keys may have this former one.
    Former(ContentId),
}

impl Keys {
    /// Those of the call that an entry answers, for a caller that has these keys.
    pub(in crate::tools) fn of_nested(self, entry: &Entry) -> Self {
        match (self, entry.former) {
            (Self::Present(_), _) => Self::Present(entry.key),
            (_, Some(former)) => Self::Both { present: entry.key, former },
            (_, None) => Self::Former(entry.key),
        }
    }

    /// The entries that may answer the call, if their inputs fit.
    pub(in crate::tools) fn select<'a>(self, entries: &[&'a Arc<Entry>]) -> Vec<&'a Arc<Entry>> {
        let is_current = |old: &Entry| !entries.iter().any(|new| new.succeeds(old));
        let is_selected = |entry: &Entry| match (self, entry.former) {
            (Self::Present(present), _) | (Self::Both { present, .. }, Some(_)) => {
                entry.key == present
            }
            (Self::Both { present, former }, None) => {
                (entry.key == present || entry.key == former) && is_current(entry)
            }
            (Self::Former(former), Some(named)) => named == former || entry.key == former,
            (Self::Former(former), None) => entry.key == former && is_current(entry),
        };
        entries.iter().copied().filter(|entry| is_selected(entry)).collect()
    }
}

impl Entry {
    /// Whether `old` is an entry of 0.1 whose place this one takes.
    pub(super) fn succeeds(&self, old: &Self) -> bool {
        old.former.is_none() && self.former == Some(old.key) && self.has_same_inputs(old)
    }
}

impl Tape {
    /// Copies an old entry to its present question, unless it was removed or replaced meanwhile.
    pub(in crate::tools) fn adopt(&self, old: &Entry, question: &Question) -> Result<(), String> {
        let new = Arc::new(old.copied_to(question)?);
        let add = |entries: &mut Vec<Arc<Entry>>| {
            let is_there = entries.iter().any(|it| it.text == old.text);
            if is_there && !entries.iter().any(|it| it.former.is_some() && it.id == new.id) {
                entries.push(new);
            }
        };
        self.change(add).map_err(|error| error.to_string())
    }
}

/// How many successors the entries have, by their ids. Those without any are left out.
pub(super) fn count_successors(entries: &[Arc<Entry>]) -> BTreeMap<ContentId, usize> {
    let mut old_by_key: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for old in entries.iter().filter(|it| it.former.is_none()) {
        old_by_key.entry(old.key).or_default().push(old);
    }
    let mut counts = BTreeMap::new();
    for new in entries {
        let same_call = new.former.and_then(|key| old_by_key.get(&key)).into_iter().flatten();
        for old in same_call.filter(|old| new.succeeds(old)) {
            *counts.entry(old.id).or_default() += 1;
        }
    }
    counts
}

/// Removes the entries that have lost a successor, since they would bring its answer back.
pub(super) fn remove_orphans(entries: &mut Vec<Arc<Entry>>, before: &BTreeMap<ContentId, usize>) {
    let now = count_successors(entries);
    entries.retain(|it| it.former.is_some() || now.get(&it.id) >= before.get(&it.id));
}

/// Removes the old entries whose successor has the same id, and the copies whose call has run.
pub(super) fn remove_duplicates(entries: &mut Vec<Arc<Entry>>) {
    let new: BTreeSet<_> =
        entries.iter().filter(|it| it.former.is_some()).map(|it| it.id).collect();
    entries.retain(|it| it.former.is_some() || !new.contains(&it.id));

    let mut runs_by_key: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for run in entries.iter().filter(|it| it.former.is_some() && !it.is_copy) {
        runs_by_key.entry(run.key).or_default().push(Arc::clone(run));
    }
    let has_run = |copy: &Entry| {
        runs_by_key.get(&copy.key).into_iter().flatten().any(|run| run.has_same_inputs(copy))
    };
    entries.retain(|it| !(it.is_copy && has_run(it)));
}
