//! log_sync/announcements

use std::sync::Arc;

use super::{PendingCheck, VerifiedAnnouncement};
use crate::fabric::{Fabric, Merge, Output, SignatureCheck, Step};
use crate::id::NodeId;
use crate::message::{Announcement, BatchDigest, Row};

impl Fabric {
    /// Has an announcement verified if it brings something new. If entries before it are missing,
    /// those are pulled instead.
    pub(in crate::fabric) fn on_announcement(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        announcement: Arc<Announcement>,
    ) {
        let (author, first) = (announcement.author(), announcement.batch.first);
        if author == self.config.me || !self.fleet.members.is_member(author) {
            return;
        }
        let (epoch, end) = (announcement.batch.head.epoch, announcement.batch.end());
        // The sender has these entries, so they are not sent to it.
        self.note_peer_has(from, &Row { node: author, epoch, length: end });
        // The result of merging it, if its signature is valid.
        let expected = self.holders.predict_merge(&announcement);
        if expected == Merge::Known || self.log_sync.is_pending(author, first) {
            self.counters.duplicates += 1;
            // A neighbour that sends duplicates is told to send only rows.
            return self.on_duplicate(step, from);
        }
        if expected == Merge::Gap && !self.log_sync.is_predecessor_pending(author, first) {
            // This is enough to show that entries are missing here. The end is noted once a
            // signature for it was verified.
            self.note_reported_length(author, first.saturating_add(1));
            return self.pull(step, author, from);
        }
        // Verified now: what can be merged, what follows an announcement that is being verified, and
        // what contradicts the known epochs (`Merge::OutOfRange`). For that one, the signature tells
        // whether the author or the sender lies.
        if self.reserve_check(from) {
            self.log_sync.checking.insert((author, first), PendingCheck { sender: from, end });
            step.out.push(Output::CheckAnnouncement(from, announcement));
        }
    }

    /// Merges an announcement if it is valid, unless an earlier one has to be merged first.
    pub(in crate::fabric) fn on_announcement_checked(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        announcement: Arc<Announcement>,
        verdict: SignatureCheck,
    ) {
        let (author, first) = (announcement.author(), announcement.batch.first);
        self.log_sync.checking.remove(&(author, first));
        if let SignatureCheck::Valid(digest) = verdict
            && first > self.holders.known_length(author)
            && self.log_sync.is_predecessor_pending(author, first)
        {
            let waiting = VerifiedAnnouncement { sender: from, announcement, digest };
            // A second peer may have sent the same, after the first one was silent; see
            // `reassign_log_requests`.
            if let Some(replaced) = self.log_sync.out_of_order.insert((author, first), waiting) {
                self.release_check(replaced.sender);
            }
            return;
        }
        self.release_check(from);
        match verdict {
            SignatureCheck::Valid(digest) => {
                self.merge_announcement(step, from, announcement, digest)
            }
            SignatureCheck::Forged => {
                self.ban(step, from, "an announcement without a valid signature".to_owned())
            }
            SignatureCheck::Overloaded => {}
        }
        self.merge_successors(step, author);
        self.pull_if_behind(step, author, from);
        self.pull_postponed(step, from);
    }

    /// Merges the verified announcements that can follow now. Drops those that never can, because
    /// an earlier one was not merged.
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
        from: NodeId,
        announcement: Arc<Announcement>,
        digest: BatchDigest,
    ) {
        let (author, end) = (announcement.author(), announcement.batch.end());
        match self.holders.merge(&announcement, digest) {
            Merge::Merged => {
                self.note_reported_length(author, end);
                self.log_sync.pulls.remove(&author);
                let row = Row { node: author, epoch: announcement.batch.head.epoch, length: end };
                self.broadcast(step, Some(from), row, announcement);
            }
            Merge::Known => {}
            Merge::Gap => self.pull(step, author, from),
            Merge::OutOfRange | Merge::Equivocation => {
                // Its signature is valid, so the author lied, not the sender. An honest restart
                // never ends here: its new epoch is a `Gap` until its lineage is known.
                self.counters.equivocations += 1;
                self.ban(step, author, "two signed histories of one epoch".to_owned());
            }
        }
    }
}
