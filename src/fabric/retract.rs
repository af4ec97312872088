//! Answers that were taken back. This node tells its peers of those that it took back itself, and
//! they obey if it had given the answer.
//!
//! Peers that were away hear of the last ones when they are there again.

use std::collections::VecDeque;

use super::{Fabric, Output, Step};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::MAX_RETRACTED;
use crate::message::Message;

/// The last answers that this node took back, at most [`MAX_RETRACTED`].
#[derive(Debug, Default)]
pub(super) struct Retractions(VecDeque<(ContentId, Digest)>);

impl Fabric {
    /// This node took answers back.
    pub(super) fn on_retracted(&mut self, step: &mut Step<'_>, answers: Vec<(ContentId, Digest)>) {
        let peers: Vec<_> = self.live_peers().collect();
        for chunk in answers.chunks(MAX_RETRACTED) {
            let send = |peer: &NodeId| Output::Send(*peer, Message::Retracted(chunk.to_vec()));
            step.out.extend(peers.iter().map(send));
        }
        let Retractions(recent) = &mut self.retractions;
        recent.extend(answers);
        recent.drain(..recent.len().saturating_sub(MAX_RETRACTED));
    }

    /// A peer is connected. It may have been away.
    pub(super) fn send_recent_retractions(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let Retractions(recent) = &self.retractions;
        if !recent.is_empty() {
            let recent = recent.iter().copied().collect();
            step.out.push(Output::Send(peer, Message::Retracted(recent)));
        }
    }
}
