//! The ids of the answers that wait to be uploaded.
//!
//! It is kept in memory only. What is lost from it is offered again at its next hit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::id::ContentId;

#[derive(Default)]
pub(super) struct Queue {
    updates: BTreeMap<ContentId, Update>,
    /// The keys of `updates`, oldest first.
    order: VecDeque<ContentId>,
    /// How many answers they have together.
    len: usize,
    /// The rows that the bucket was seen to have, by [`row_key`]. Hits of these cost nothing.
    present: BTreeSet<u64>,
}

/// What is to be added to one index.
#[derive(Debug, Clone, Default)]
pub(super) struct Update {
    pub(super) answers: BTreeMap<ContentId, Wish>,
    pub(super) failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Wish {
    /// Whether it replaces what the index has. Otherwise it only fills a gap.
    pub(super) is_new: bool,
    pub(super) is_inline: bool,
}

impl Queue {
    /// Returns `false` if there is no room.
    pub(super) fn add(&mut self, index: ContentId, id: ContentId, wish: Wish) -> bool {
        if wish.is_new {
            self.present.remove(&row_key(index, id));
        } else if self.present.contains(&row_key(index, id)) {
            return true;
        }
        if self.len >= MAX_QUEUED {
            return false;
        }
        if !self.updates.contains_key(&index) {
            self.order.push_back(index);
        }
        let answers = &mut self.updates.entry(index).or_default().answers;
        self.len += usize::from(!answers.contains_key(&id));
        let queued = answers.entry(id).or_insert(wish);
        queued.is_new |= wish.is_new;
        queued.is_inline &= wish.is_inline;
        true
    }

    pub(super) fn take(&mut self, max: usize) -> Vec<(ContentId, Update)> {
        let oldest = self.order.drain(..max.min(self.order.len()));
        let taken: Vec<_> = oldest.filter_map(|index| self.updates.remove_entry(&index)).collect();
        self.len -= taken.iter().map(|(_, update)| update.answers.len()).sum::<usize>();
        taken
    }

    /// Returns `false` if it is given up, so that one bad answer cannot hold up all others.
    pub(super) fn put_back(&mut self, index: ContentId, failed: &Update) -> bool {
        let failures = failed.failures + 1;
        let is_kept = failures < MAX_ATTEMPTS
            && failed.answers.iter().all(|(id, wish)| self.add(index, *id, *wish));
        if let Some(update) = self.updates.get_mut(&index).filter(|_| is_kept) {
            update.failures = failures;
        }
        is_kept
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn note_present(&mut self, index: ContentId, id: ContentId) {
        if self.present.len() >= MAX_QUEUED {
            self.present.pop_first();
        }
        self.present.insert(row_key(index, id));
    }

    pub(super) fn forget_present(&mut self) {
        self.present.clear();
    }
}

fn row_key(index: ContentId, id: ContentId) -> u64 {
    index.fingerprint().rotate_left(1) ^ id.fingerprint()
}

const MAX_QUEUED: usize = 128 * 1024;
const MAX_ATTEMPTS: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hit_is_offered_once_and_a_new_answer_until_it_is_given_up() {
        let id = ContentId::of(b"question");
        let [hit, new] = [false, true].map(|is_new| Wish { is_new, is_inline: true });
        let mut queue = Queue::default();
        queue.note_present(id, id);
        assert!(queue.add(id, id, hit) && queue.is_empty());
        assert!(queue.add(id, id, new) && queue.add(id, id, hit));
        for attempt in 1..=MAX_ATTEMPTS {
            let [(index, update)] = &queue.take(9)[..] else { panic!("one update") };
            assert_eq!(update.answers[&id], new);
            assert_eq!(queue.put_back(*index, update), attempt < MAX_ATTEMPTS);
        }
        assert!(queue.add(id, id, hit) && !queue.is_empty());
    }
}
