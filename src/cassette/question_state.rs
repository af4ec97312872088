//! Which answers to one question (a request) are valid, and which of them is preferred.
//!
//! The index of the local store builds a [`QuestionState`] from the question's entries in the
//! ledger, the node's append-only log. An entry either records an answer or *retracts* one, which
//! invalidates all earlier entries with the same answer. Recording the answer again makes it valid
//! again. Answers are compared by *fingerprint*, the first 8 bytes of their digest.
//!
//! Most questions have only one correct answer, so the first entry is preferred. An *observation*
//! ([`Class::Observed`], such as a fetched web page) can change, so its latest answer is preferred.
//! If that one is lost, the answers that it replaced are outdated, and count as lost too.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::compact::CollectMap;
use crate::error::NotHeld;
use crate::id::Digest;
use crate::ledger::{EntryEffect, Fact};
use crate::record::Record;
use crate::request::Class;

/// The summary of a ledger entry that records or retracts an answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct AnswerEntry {
    /// The sequence number of the entry.
    pub(super) seq: u64,
    /// The Unix time of an observation in microseconds, at least 1. `None` for all other entries.
    pub(super) observed_at: Option<u64>,
    /// The fingerprint of the answer. `None` if the entry is lost, and its answer unknown.
    answer: Option<u64>,
}

impl AnswerEntry {
    /// Summarizes the entry `seq`. `record` is the metadata of its answer.
    pub(super) fn new(seq: u64, record: &Record, answer: Digest) -> Self {
        let observed_at = (record.class == Class::Observed).then_some(record.observed_at.max(1));
        Self { seq, observed_at, answer: Some(answer.fingerprint()) }
    }

    pub(super) fn is_preferred_to(&self, other: &Self) -> bool {
        let sort_key = |entry: &Self| {
            // Simultaneous observations are ordered by answer, because `seq` differs between nodes
            // and all nodes must prefer the same one.
            let tie_breaker = entry.observed_at.and(entry.answer);
            (Reverse(entry.observed_at), tie_breaker, entry.seq)
        };
        sort_key(self) < sort_key(other)
    }
}

/// The entries of one question.
#[derive(Debug, Clone, Default)]
pub(super) struct QuestionState {
    /// Answers that are not retracted, the preferred one first.
    valid: Vec<AnswerEntry>,
    /// Entries that are damaged or gone, and answers that they may have retracted or replaced.
    lost: Vec<AnswerEntry>,
    /// The last retraction of each answer.
    retracted: Vec<AnswerEntry>,
    /// The answers that these have removed from `valid`. Their records can be large, so what is
    /// known of them is kept.
    removed: Vec<AnswerEntry>,
}

impl QuestionState {
    /// Adds an answer, unless its entry was added before or a later entry retracts it.
    pub(super) fn add(&mut self, entry: AnswerEntry) {
        let is_retracted = |retraction: &AnswerEntry| {
            retraction.answer == entry.answer && retraction.seq > entry.seq
        };
        let is_known = self.valid.iter().chain(&self.lost).any(|other| other.seq == entry.seq);
        if !is_known && !self.retracted.iter().any(is_retracted) {
            let position = self.valid.partition_point(|other| other.is_preferred_to(&entry));
            self.valid.insert(position, entry);
        }
    }

    /// Applies the retraction in the entry `seq` to the entries before it. Later entries may be
    /// present already, because a retraction waits for an fsync and most answers do not.
    pub(super) fn retract(&mut self, seq: u64, answer: u64) {
        let entry = AnswerEntry { seq, observed_at: None, answer: Some(answer) };
        let is_unaffected = |other: &AnswerEntry| other.answer != entry.answer || other.seq > seq;
        self.removed.extend(self.valid.extract_if(.., |other| !is_unaffected(other)));
        self.lost.retain(is_unaffected);
        match self.retracted.iter_mut().find(|retraction| retraction.answer == entry.answer) {
            Some(retraction) => retraction.seq = retraction.seq.max(seq),
            None => self.retracted.push(entry),
        }
    }

    /// Adds an unreadable entry. `fact` is what the ledger's index files still know of it: whether
    /// it records or retracts, and which answer. Must be called before any later entry is added.
    pub(super) fn add_lost(&mut self, seq: u64, fact: Option<(EntryEffect, Fact)>) {
        match fact {
            Some((EntryEffect::Retraction, fact)) => self.retract(seq, fact.answer),
            Some((_, fact)) => {
                // Its time is unknown, so it may have replaced any observation before it.
                let entry = AnswerEntry { seq, observed_at: None, answer: Some(fact.answer) };
                self.lose_with_replaced(entry, 0);
            }
            // Nothing is known of this entry. It may have retracted any answer before it.
            None => {
                self.lost.append(&mut self.valid);
                self.lost.push(AnswerEntry { seq, observed_at: None, answer: None });
            }
        }
    }

    /// Moves a valid entry to the lost ones. Returns `false` if it was not valid.
    pub(super) fn mark_lost(&mut self, seq: u64) -> bool {
        let Some(position) = self.valid.iter().position(|entry| entry.seq == seq) else {
            return false;
        };
        let entry = self.valid.remove(position);
        self.lose_with_replaced(entry, position);
        true
    }

    /// Adds `entry` to the lost ones, with the differing observations in `valid[first_older..]`.
    fn lose_with_replaced(&mut self, entry: AnswerEntry, first_older: usize) {
        let is_replaced =
            |older: &mut AnswerEntry| older.observed_at.is_some() && older.answer != entry.answer;
        self.lost.extend(self.valid.extract_if(first_older.., is_replaced));
        self.lost.push(entry);
    }

    pub(super) fn is_valid(&self, seq: u64) -> bool {
        self.valid.iter().any(|entry| entry.seq == seq)
    }

    pub(super) fn answer_state(&self, answer: u64) -> AnswerState {
        let has_answer = |entry: &AnswerEntry| entry.answer == Some(answer);
        if let Some(entry) = self.valid.iter().copied().find(has_answer) {
            return AnswerState::Recorded(entry.seq);
        }
        // A retraction removes earlier lost entries. So a lost entry with this answer came after
        // the retraction, and recorded the answer again.
        if self.retracted.iter().any(has_answer) && !self.lost.iter().any(has_answer) {
            return AnswerState::Retracted;
        }
        AnswerState::Unknown
    }

    /// The sequence numbers of the valid entries, preferred first.
    pub(super) fn valid_seqs(&self) -> Vec<u64> {
        self.valid_seqs_since(0)
    }

    /// The same without the observations from before this time.
    pub(super) fn valid_seqs_since(&self, time: u64) -> Vec<u64> {
        let recent = self.valid.iter().filter(|it| it.observed_at.is_none_or(|at| at >= time));
        recent.map(|entry| entry.seq).collect()
    }

    /// The times of the valid and the retracted observations, by their sequence numbers.
    pub(super) fn times(&self) -> BTreeMap<u64, u64> {
        let known = self.valid.iter().chain(&self.removed);
        known.filter_map(|entry| Some((entry.seq, entry.observed_at?))).collect_map()
    }

    /// The sequence numbers of retractions, and of answers that are [`AnswerState::Retracted`].
    #[cfg(any(test, feature = "node"))]
    pub(super) fn retracted_seqs(&self) -> std::collections::BTreeSet<u64> {
        let is_back = |entry: &AnswerEntry| {
            self.valid.iter().chain(&self.lost).any(|other| other.answer == entry.answer)
        };
        let answers = self.removed.iter().filter(|entry| !is_back(entry));
        answers.chain(&self.retracted).map(|entry| entry.seq).collect()
    }

    /// Whether `answer` is the preferred one.
    pub(super) fn prefers(&self, answer: u64) -> bool {
        self.valid.first().is_some_and(|entry| entry.answer == Some(answer))
    }

    /// The entry with the preferred answer, or why there is none.
    pub(super) fn preferred_seq(&self) -> Result<u64, NotHeld> {
        match self.valid.first() {
            Some(first) => Ok(first.seq),
            None if !self.lost.is_empty() => Err(NotHeld::PayloadGone),
            None if !self.retracted.is_empty() => Err(NotHeld::Retracted),
            None => Err(NotHeld::NeverSeen),
        }
    }
}

/// What the ledger says about one answer to a question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AnswerState {
    /// Valid, and in the entry with this sequence number.
    Recorded(u64),
    /// Retracted, and not recorded again since.
    Retracted,
    /// Never recorded, or lost.
    Unknown,
}
