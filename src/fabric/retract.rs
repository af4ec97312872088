//! Spreads retractions, with which users withdraw wrong or outdated answers.
//!
//! *Signed* retractions hold in the whole fleet. The driver stores them, and each node copies those
//! of every connected member. A node says that it has new ones (`Have`) until the peer acknowledges
//! them (`Want`). Equal digests save the copying, so a retraction is sent to most nodes only once.
//!
//! The message `Retracted` of protocol 9 is not signed. It makes a peer retract its copies of the
//! sender's own answers. The latest are sent again to each peer that connects, unless this node has
//! given the same answer again since. Peers that lack signed retractions are told in this way too.

use std::collections::VecDeque;
use std::sync::Arc;

use super::extension::{PeerConnection, PrivateOutput};
use super::{Fabric, Liveness, Output, Step, Time};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::MAX_RETRACTED;
use crate::message::{
    CheckedRetractions, EXTENDED_PROTOCOL, Extension, Message, RetractionMessage,
    RetractionSummary, StoredRetractions,
};

/// How many ticks pass before retractions that were not authorized are requested again. This node
/// may have learned meanwhile that their signer is a member or an administrator.
const RETRY_TICKS: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Retractions {
    /// The last [`MAX_RETRACTED`] retractions of this node's answers, oldest first.
    recent: VecDeque<Recent>,
    /// Describes the signed retractions in the driver's store.
    summary: RetractionSummary,
    /// Where the last of those ends that no peer has sent.
    own_end: u64,
    /// Some lasting member has acknowledged them up to here. Another may end before it tells any.
    heard: u64,
}

#[derive(Debug, Clone, Copy)]
struct Recent {
    answer: (ContentId, Digest),
    is_signed: bool,
}

/// The exchange of signed retractions over one connection. The fields are numbers of retractions.
#[derive(Debug, Default)]
pub(super) struct RetractionExchange {
    /// The peer has acknowledged this node's up to here.
    acknowledged: u64,
    /// This node has got the peer's up to here.
    received: u64,
    theirs: RetractionSummary,
    /// Where the page ends that is being checked.
    checking: Option<u64>,
    /// Where the first page begins of which this node has left some out.
    incomplete_from: Option<u64>,
}

impl Retractions {
    /// Drops the retraction of an answer that this node has produced again. `answer` computes its
    /// digest, and is called only if the question has a retraction.
    pub(super) fn cancel(&mut self, id: ContentId, answer: impl Fn() -> Digest) {
        self.recent.retain(|recent| recent.answer.0 != id || recent.answer.1 != answer());
    }
}

impl Fabric {
    /// Broadcasts and remembers retractions of this node's answers.
    pub(super) fn on_retracted(
        &mut self,
        step: &mut Step<'_>,
        answers: &[(ContentId, Digest)],
        is_signed: bool,
    ) {
        // Peers with the read-only role keep copies of answers too.
        let admitted = self.peers.iter().filter(|(_, peer)| peer.role.is_some());
        let peers = admitted.filter(|(_, peer)| !is_signed || peer.protocol < EXTENDED_PROTOCOL);
        let peers: Vec<_> = peers.map(|(node, _)| *node).collect();
        for chunk in answers.chunks(MAX_RETRACTED) {
            let send = |peer: &NodeId| Output::Send(*peer, Message::Retracted(chunk.to_vec()));
            step.out.extend(peers.iter().map(send));
        }
        let recent = &mut self.retractions.recent;
        recent.extend(answers.iter().map(|answer| Recent { answer: *answer, is_signed }));
        recent.drain(..recent.len().saturating_sub(MAX_RETRACTED));
    }

    /// Sends the remembered retractions to a peer that has just connected.
    pub(super) fn send_recent_retractions(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let is_old = self.peers.get(&peer).is_some_and(|it| it.protocol < EXTENDED_PROTOCOL);
        let recent = self.retractions.recent.iter().filter(|it| is_old || !it.is_signed);
        let recent: Vec<_> = recent.map(|it| it.answer).collect();
        if !recent.is_empty() {
            step.out.push(Output::Send(peer, Message::Retracted(recent)));
        }
    }

    /// The driver has loaded signed retractions, or its user has made some. Peers are told at once.
    pub(super) fn on_own_retractions(&mut self, step: &mut Step<'_>, stored: &StoredRetractions) {
        self.note_stored(step, stored);
        self.retractions.own_end = stored.summary.end.max(self.retractions.own_end);
        for peer in self.peers.keys() {
            self.offer_retractions(step, *peer);
        }
    }

    fn note_stored(&mut self, step: &mut Step<'_>, stored: &StoredRetractions) {
        // The results of concurrent tasks may arrive in any order.
        if stored.summary.end > self.retractions.summary.end {
            self.retractions.summary = stored.summary;
        }
        for id in &stored.questions {
            self.followers.note_retracted(*id);
        }
        self.on_retracted(step, &stored.own, true);
    }

    /// Tells a peer that there are signed retractions which it has not acknowledged.
    pub(super) fn offer_retractions(&self, step: &mut Step<'_>, to: NodeId) {
        let summary = self.retractions.summary;
        let is_behind = self
            .peers
            .get(&to)
            .is_some_and(|peer| peer.role.is_some() && peer.retractions.acknowledged < summary.end);
        if is_behind && self.fleet.members.is_member(self.config.me) {
            self.send_extension(step, to, Extension::Retractions(RetractionMessage::Have(summary)));
        }
    }

    /// Whether this node has signed retractions that no lasting member has acknowledged.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes stop"))]
    pub(crate) fn has_unheard_retractions(&self) -> bool {
        self.retractions.heard < self.retractions.own_end
    }

    /// Whether a lasting member that takes signed retractions is connected, and responds.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes stop"))]
    pub(crate) fn can_spread_retractions(&self, now: Time) -> bool {
        self.peers.iter().any(|(node, peer)| {
            peer.is_member()
                && self.fleet.members.is_lasting_member(*node)
                && peer.protocol >= EXTENDED_PROTOCOL
                && peer.liveness(now) != Liveness::Dead
        })
    }

    /// Repeats offers and requests. Called for each admitted peer in every tick.
    pub(super) fn retry_retractions(&mut self, step: &mut Step<'_>, node: NodeId) {
        self.offer_retractions(step, node);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let exchange = &mut peer.retractions;
        if self.ticks.is_multiple_of(RETRY_TICKS)
            && exchange.checking.is_none()
            && exchange.received >= exchange.theirs.end
            && let Some(from) = exchange.incomplete_from.take()
        {
            exchange.received = from;
        }
        if exchange.received < exchange.theirs.end {
            self.want_retractions(step, node);
        }
    }

    /// Acknowledges what this node has got from a member, which responds with the rest.
    fn want_retractions(&mut self, step: &mut Step<'_>, from: NodeId) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let exchange = &mut peer.retractions;
        if exchange.checking.is_some() {
            return;
        }
        if exchange.theirs.digest == self.retractions.summary.digest {
            (exchange.received, exchange.incomplete_from) = (exchange.theirs.end, None);
        }
        let want = RetractionMessage::Want(exchange.received);
        self.send_extension(step, from, Extension::Retractions(want));
    }

    pub(super) fn on_retraction_message(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        message: RetractionMessage,
    ) {
        let Some(peer) = self.peers.get_mut(&sender) else { return };
        let (is_member, exchange) = (peer.is_member(), &mut peer.retractions);
        if let RetractionMessage::Have(summary) | RetractionMessage::Page { summary, .. } = &message
        {
            if !is_member {
                self.counters.ignored_messages += 1;
                return;
            }
            if summary.end > exchange.theirs.end {
                exchange.theirs = *summary;
            }
        }
        match message {
            RetractionMessage::Have(_) => self.want_retractions(step, sender),
            RetractionMessage::Want(from) => {
                exchange.acknowledged = from;
                if is_member && self.fleet.members.is_lasting_member(sender) {
                    self.retractions.heard = from.max(self.retractions.heard);
                }
                if from < self.retractions.summary.end {
                    step.push_private(PrivateOutput::SendRetractions(sender, from));
                }
            }
            RetractionMessage::Page { from, to, retractions, .. } => {
                if from == exchange.received && to > from && exchange.checking.is_none() {
                    exchange.checking = Some(to);
                    let (connected_at, members) =
                        (peer.connected_at, Arc::clone(&self.fleet.members));
                    let sender = (sender, connected_at);
                    step.push_private(PrivateOutput::CheckRetractions(
                        sender,
                        retractions,
                        members,
                    ));
                }
            }
        }
    }

    /// A page was checked. It came over the connection that opened at `connected_at`.
    pub(super) fn on_retractions_checked(
        &mut self,
        step: &mut Step<'_>,
        (sender, connected_at): PeerConnection,
        checked: &CheckedRetractions,
    ) {
        let is_complete = match checked {
            CheckedRetractions::Stored { stored, is_complete } => {
                self.note_stored(step, stored);
                Some(*is_complete)
            }
            CheckedRetractions::Forged => {
                return self.ban(step, sender, "a retraction without a valid signature".to_owned());
            }
            CheckedRetractions::Failed => None,
        };
        let peer = self.peers.get_mut(&sender).filter(|peer| peer.connected_at == connected_at);
        let Some(exchange) = peer.map(|peer| &mut peer.retractions) else { return };
        // After a failure, the next tick asks again.
        let (Some(to), Some(is_complete)) = (exchange.checking.take(), is_complete) else { return };
        if !is_complete {
            exchange.incomplete_from.get_or_insert(exchange.received);
        }
        exchange.received = to;
        self.want_retractions(step, sender);
    }
}
