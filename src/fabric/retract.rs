//! Tells peers about retractions.
//!
//! A user can retract (withdraw) a recorded answer, for example because it is out of date. This
//! node then notifies its peers, which retract the copies that they got from it. The latest
//! retractions are sent again to each peer that connects, in case it missed them, unless this node
//! has given the same answer again since.

use std::collections::VecDeque;

use super::{Fabric, Output, Step};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::MAX_RETRACTED;
use crate::message::Message;

/// The last [`MAX_RETRACTED`] retractions, oldest first: question id and answer digest.
#[derive(Debug, Default)]
pub(super) struct Retractions(VecDeque<(ContentId, Digest)>);

impl Retractions {
    /// Drops the retraction of an answer that this node has produced again. `answer` computes its
    /// digest, and is called only if the question has a retraction.
    pub(super) fn cancel(&mut self, id: ContentId, answer: impl Fn() -> Digest) {
        self.0.retain(|(question, retracted)| *question != id || *retracted != answer());
    }
}

impl Fabric {
    /// Broadcasts and remembers retractions that this node has made.
    pub(super) fn on_retracted(&mut self, step: &mut Step<'_>, answers: Vec<(ContentId, Digest)>) {
        // Peers with the read-only role keep copies of answers too.
        let admitted = self.peers.iter().filter(|(_, peer)| peer.role.is_some());
        let peers: Vec<_> = admitted.map(|(node, _)| *node).collect();
        for chunk in answers.chunks(MAX_RETRACTED) {
            let send = |peer: &NodeId| Output::Send(*peer, Message::Retracted(chunk.to_vec()));
            step.out.extend(peers.iter().map(send));
        }
        let Retractions(recent) = &mut self.retractions;
        recent.extend(answers);
        recent.drain(..recent.len().saturating_sub(MAX_RETRACTED));
    }

    /// Sends the remembered retractions to a peer that has just connected.
    pub(super) fn send_recent_retractions(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let Retractions(recent) = &self.retractions;
        if !recent.is_empty() {
            let recent = recent.iter().copied().collect();
            step.out.push(Output::Send(peer, Message::Retracted(recent)));
        }
    }
}
