//! Receives announcements: signed batches of consecutive entries of another node's log.
//!
//! A log lists the answers (results of evaluations) that its *author* has. An announcement covers
//! the positions `first..end` of one *epoch* (a period between restarts of the author), and may be
//! relayed by another peer. It takes two steps:
//!
//! 1. `on_announcement` drops duplicates, and has the signature checked asynchronously. If earlier
//!    entries are missing, it *pulls* (requests) them instead.
//! 2. `on_announcement_checked` merges the entries into the index `holders` and passes them on.
//!    Checks finish in any order, but a log is merged in order, so some announcements are queued.
//!
//! `holders` tells which nodes have which answer. An announcement is *pending* while it is being
//! checked or is queued, and occupies one of its sender's limited slots (`reserve_check`). A log's
//! *reported length* is the greatest that this node has heard of; it pulls until it has caught up.
//!
//! A bad signature gets the sender banned. A valid signature on entries that contradict the known
//! log gets the author banned.

use std::sync::Arc;

use super::{PendingCheck, VerifiedAnnouncement};
use crate::fabric::{Fabric, Merge, Output, SignatureCheck, Step};
use crate::id::NodeId;
use crate::message::{Announcement, BatchDigest, Row};

impl Fabric {
    /// Starts the signature check of an announcement, unless it is a duplicate or follows a gap.
    pub(in crate::fabric) fn on_announcement(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        announcement: Arc<Announcement>,
    ) {
        let (author, first) = (announcement.author(), announcement.batch.first);
        // Only the logs of other members of the fleet (the group of nodes that share answers) are
        // indexed.
        if author == self.config.me || !self.fleet.members.is_member(author) {
            return;
        }
        let (epoch, end) = (announcement.batch.head.epoch, announcement.batch.end());
        // Remember not to gossip these entries back to the sender.
        self.note_peer_has(sender, &Row { node: author, epoch, length: end });
        // The result of merging it, if its signature is valid.
        let predicted = self.holders.predict_merge(&announcement);
        if predicted == Merge::Known || self.log_sync.is_pending(author, first) {
            self.counters.duplicates += 1;
            // Prune the redundant gossip link.
            return self.on_duplicate(step, sender);
        }
        if predicted == Merge::Gap && !self.log_sync.is_predecessor_pending(author, first) {
            // `end` is unverified, so note only the least length that implies the gap.
            self.note_reported_length(author, first.saturating_add(1));
            return self.pull(step, author, sender);
        }
        // An announcement that contradicts the known log is checked too: the signature shows
        // whether the author or the sender is at fault.
        if self.reserve_check(sender) {
            self.log_sync.checking.insert((author, first), PendingCheck { sender, end });
            step.out.push(Output::CheckAnnouncement(sender, announcement));
        }
    }

    /// Merges an announcement if it is valid, unless an earlier one has to be merged first.
    pub(in crate::fabric) fn on_announcement_checked(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        announcement: Arc<Announcement>,
        verdict: SignatureCheck,
    ) {
        let (author, first) = (announcement.author(), announcement.batch.first);
        // If `sender` has disconnected, this key of `checking` may now belong to another peer's
        // copy.
        if self.log_sync.checking.get(&(author, first)).is_some_and(|it| it.sender == sender) {
            self.log_sync.checking.remove(&(author, first));
        }
        if let SignatureCheck::Valid(digest) = verdict
            && first > self.holders.known_length(author)
            && self.log_sync.is_predecessor_pending(author, first)
        {
            let waiting = VerifiedAnnouncement { sender, announcement, digest };
            // Two copies can be checked at once if the first sender disconnected meanwhile.
            if let Some(replaced) = self.log_sync.out_of_order.insert((author, first), waiting) {
                self.release_check(replaced.sender);
            }
            return;
        }
        self.release_check(sender);
        match verdict {
            SignatureCheck::Valid(digest) => {
                self.merge_announcement(step, sender, announcement, digest)
            }
            SignatureCheck::Forged => {
                self.ban(step, sender, "an announcement without a valid signature".to_owned())
            }
            SignatureCheck::Overloaded => {}
        }
        self.merge_successors(step, author);
        self.pull_if_behind(step, author, sender);
        // A slot for checks is free again, which a pull may have been waiting for.
        self.pull_postponed(step, sender);
    }

    /// Merges the queued announcements that now continue the log. Drops those whose predecessor
    /// failed its check; their entries are pulled again.
    fn merge_successors(&mut self, step: &mut Step<'_>, author: NodeId) {
        while let Some(next) =
            self.log_sync.out_of_order.remove(&(author, self.holders.known_length(author)))
        {
            self.release_check(next.sender);
            self.merge_announcement(step, next.sender, next.announcement, next.digest);
        }
        let waiting = self.log_sync.out_of_order.range((author, 0)..=(author, u64::MAX));
        let waiting: Vec<_> = waiting.map(|((_, first), _)| *first).collect();
        for first in waiting {
            if !self.log_sync.is_predecessor_pending(author, first)
                && let Some(dropped) = self.log_sync.out_of_order.remove(&(author, first))
            {
                self.release_check(dropped.sender);
                self.note_reported_length(author, dropped.announcement.batch.end());
            }
        }
    }

    /// Merges an announcement with a valid signature.
    fn merge_announcement(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        announcement: Arc<Announcement>,
        digest: BatchDigest,
    ) {
        let (author, end) = (announcement.author(), announcement.batch.end());
        match self.holders.merge(&announcement, digest) {
            Merge::Merged => {
                self.note_reported_length(author, end);
                self.log_sync.pulls.remove(&author);
                let row = Row { node: author, epoch: announcement.batch.head.epoch, length: end };
                self.broadcast(step, Some(sender), row, announcement);
            }
            Merge::Known => {}
            Merge::Gap => self.pull(step, author, sender),
            Merge::OutOfRange | Merge::Equivocation => {
                // The signature is valid, so the author is at fault. An honest restart does not get
                // here: an announcement of an unknown epoch is a `Gap`.
                self.counters.equivocations += 1;
                self.ban(step, author, "two signed histories of one epoch".to_owned());
            }
        }
    }
}
