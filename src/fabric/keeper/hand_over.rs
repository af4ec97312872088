//! A member that is about to stop asks the keepers to copy its answers first, and how far they are.
//!
//! The keepers' logs would not tell it that: they show neither which of two observations a keeper
//! has, nor what it will never copy.

use super::Keeper;
use crate::fabric::{Fabric, Step};
use crate::id::NodeId;
use crate::message::{Extension, KeepingMessage, KeepingProgress};

impl Keeper {
    pub(super) fn progress(&self, member: NodeId, length: u64) -> KeepingProgress {
        let mut progress = KeepingProgress { length, ..KeepingProgress::default() };
        let Some(source) = self.sources.get(&member) else { return progress };
        progress.is_listed = source.next >= length && source.backlog_end == 0;
        progress.left_out = source.left_out;
        // Later answers do not count, or a member that is still in use would never be done.
        for wanted in self.waiting(|node| node == member).filter(|it| it.listed_from < length) {
            progress.waiting += 1;
            progress.bytes += wanted.answer.bytes;
            progress.unstored += u64::from(wanted.is_unstored);
        }
        progress
    }
}

impl Fabric {
    /// The connected members that are keepers.
    pub(crate) fn keepers(&self) -> impl Iterator<Item = NodeId> {
        let keepers = self.peers.iter().filter(|(_, peer)| peer.is_keeper && peer.is_member());
        keepers.map(|(node, _)| *node)
    }

    /// Whether a keeper's protocol has hand-overs.
    #[cfg(feature = "node")]
    pub(crate) fn reports_progress(&self, keeper: NodeId) -> bool {
        let since = Extension::Keeping(KeepingMessage::Keeper).since();
        self.peers.get(&keeper).is_some_and(|peer| peer.protocol >= since)
    }

    /// What a keeper has last said about this node's log up to `length`.
    #[cfg(feature = "node")]
    pub(crate) fn progress_of(&self, keeper: NodeId, length: u64) -> Option<KeepingProgress> {
        self.peers.get(&keeper)?.hand_over.filter(|progress| progress.length == length)
    }

    pub(in crate::fabric) fn hand_over(&self, step: &mut Step<'_>, length: u64) {
        for keeper in self.keepers() {
            let message = KeepingMessage::HandOver { length };
            self.send_extension(step, keeper, Extension::Keeping(message));
        }
    }

    pub(in crate::fabric) fn on_keeping_message(
        &mut self,
        step: &mut Step<'_>,
        member: NodeId,
        message: &KeepingMessage,
    ) {
        let Some(peer) = self.peers.get_mut(&member) else { return };
        match *message {
            KeepingMessage::Keeper => peer.is_keeper = true,
            KeepingMessage::Progress(progress) => peer.hand_over = Some(progress),
            KeepingMessage::HandOver { length } => self.on_hand_over(step, member, length),
        }
    }

    /// Does at once what the next tick would do for this member, since somebody waits for it.
    fn on_hand_over(&mut self, step: &mut Step<'_>, member: NodeId, length: u64) {
        if !self.fleet.members.is_member(self.config.me) {
            return;
        }
        self.follow_epoch(member);
        let Some(keeper) = &mut self.keeper else { return };
        keeper.queue_uncovered(step.now, &self.fleet.members);
        keeper.queue_delayed(step.now);
        let progress = KeepingMessage::Progress(keeper.progress(member, length));
        if let Some(source) = keeper.sources.get_mut(&member) {
            source.handing_over = Some(length);
            if source.request.is_none() {
                self.request_listing(step, member, true);
            }
        }
        self.send_extension(step, member, Extension::Keeping(progress));
    }
}
