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
use crate::tools::nested::is_answer;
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
                // A new entry names another former key after an edit that only 0.1 counted.
                let is_later = |new: &&Arc<Entry>| {
                    new.key == present && new.former.is_some() && new.covers(entry)
                };
                (entry.key == present || entry.key == former)
                    && is_current(entry)
                    && !entries.iter().any(is_later)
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
        old.former.is_none() && self.former == Some(old.key) && self.covers(old)
    }

    /// Whether `other` fits wherever this one does, nested answers aside. A copy is no news, so it
    /// stands only for entries with the very same inputs.
    fn covers(&self, other: &Self) -> bool {
        self.has_inputs_of(other) && (!self.is_copy || other.has_inputs_of(self))
    }

    fn has_inputs_of(&self, other: &Self) -> bool {
        let mut inputs = other.inputs.iter().filter(|(input, _)| !is_answer(input));
        inputs.all(|(input, hash)| self.inputs.get(input) == Some(hash))
    }

    fn contradicts(&self, old: &Self) -> bool {
        self.succeeds(old) && self.reply.answer() != old.reply.answer()
    }
}

impl Tape {
    /// Copies an old entry to its present question, unless it was removed or replaced meanwhile.
    pub(in crate::tools) fn adopt(&self, old: &Entry, question: &Question) -> Result<(), String> {
        let new = Arc::new(old.copied_to(question)?);
        let add = |entries: &mut Vec<Arc<Entry>>| {
            let is_there = entries.iter().any(|it| it.text == old.text);
            if is_there && !entries.iter().any(|it| it.former.is_some() && it.id == new.id) {
                // A merge may have left other answers, which would displace the copy.
                entries.retain(|other| !new.contradicts(other));
                entries.push(new);
            }
        };
        self.change(add).map_err(|error| error.to_string())
    }
}

/// Removes entries of a call, and the old ones that they have hidden without naming their key.
/// `former` is the call's former key now.
pub(in crate::tools) fn remove(
    entries: &mut Vec<Arc<Entry>>,
    former: Option<ContentId>,
    is_removed: impl Fn(&Arc<Entry>) -> bool,
) {
    let removed: Vec<_> = entries.extract_if(.., |it| is_removed(it)).collect();
    let hides = |new: &Entry, old: &Entry| {
        let is_of_call = old.key == new.key || Some(old.key) == former;
        let names_other = new.former.is_some_and(|named| named != old.key);
        old.former.is_none() && is_of_call && names_other && new.covers(old)
    };
    entries.retain(|old| !removed.iter().any(|new| hides(new, old)));
}

/// How many successors the old entries have, by their lines. Those without any are left out.
pub(super) fn count_successors(entries: &[Arc<Entry>]) -> BTreeMap<String, usize> {
    let by_key = ByKey::new(entries);
    let mut counts = BTreeMap::new();
    for new in entries {
        for old in by_key.get(new.former).filter(|old| new.succeeds(old)) {
            *counts.entry(old.text.clone()).or_default() += 1;
        }
    }
    counts
}

/// Removes the entries that have lost a successor, since they would bring its answer back.
pub(super) fn remove_orphans(entries: &mut Vec<Arc<Entry>>, before: &BTreeMap<String, usize>) {
    let now = count_successors(entries);
    entries.retain(|it| now.get(&it.text) >= before.get(&it.text));
}

/// Removes the copies whose call has run since, in either version, and then the old entries whose
/// successor has the same id.
pub(super) fn remove_duplicates(entries: &mut Vec<Arc<Entry>>) {
    let by_key = ByKey::new(entries);
    let has_run = |copy: &Entry| {
        let is_new_run = |it: &Entry| it.former.is_some() && !it.is_copy;
        by_key.get(Some(copy.key)).any(|it| is_new_run(it) && it.covers(copy))
            || by_key.get(copy.former).any(|old| copy.contradicts(old))
    };
    entries.retain(|it| !(it.is_copy && has_run(it)));

    let new: BTreeSet<_> =
        entries.iter().filter(|it| it.former.is_some()).map(|it| it.id).collect();
    entries.retain(|it| it.former.is_some() || !new.contains(&it.id));
}

struct ByKey(BTreeMap<ContentId, Vec<Arc<Entry>>>);

impl ByKey {
    fn new(entries: &[Arc<Entry>]) -> Self {
        let mut by_key: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for entry in entries {
            by_key.entry(entry.key).or_default().push(Arc::clone(entry));
        }
        Self(by_key)
    }

    fn get(&self, key: Option<ContentId>) -> impl Iterator<Item = &Arc<Entry>> {
        key.and_then(|key| self.0.get(&key)).into_iter().flatten()
    }
}
