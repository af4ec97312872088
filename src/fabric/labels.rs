//! Spreads the labels of members, and finds answers for callers that want only those with a label.
//!
//! Labels spread as grants do: a node that sees another digest asks for all of them. A fleet
//! without labels sends none of these messages.

use std::sync::Arc;

use super::{Fabric, Output, PrivateOutput, Step, Time};
use crate::id::NodeId;
use crate::limits::HEARTBEAT;
use crate::membership::{ForgedGrant, LabelGrant, MAX_LABELLED};
use crate::message::{Extension, LabelMessage, Message};
use crate::request::Accept;

impl Fabric {
    /// See [`Members::is_source`](crate::membership::Members::is_source).
    pub(super) fn is_source(&self, accept: &Accept, peer: NodeId) -> bool {
        self.fleet.members.is_source(self.config.me, accept, peer)
    }

    /// Whether a label decides which answers a caller gets.
    pub(super) fn wants_label(&self, accept: &Accept) -> bool {
        accept.has_labels() || self.fleet.members.own_label(self.config.me).is_some()
    }

    /// Only flights for `Accept::Members` take leases. On a node with a label, that means the same
    /// as a list with this label.
    pub(super) fn simplified(&self, accept: &Accept) -> Accept {
        let own = self.fleet.members.own_label(self.config.me);
        if accept.lists_label(own) { Accept::Members } else { accept.clone() }
    }

    /// Tells a new peer this node's label, without which it would refuse this node's answers.
    pub(super) fn introduce_label(&self, step: &mut Step<'_>, to: NodeId) {
        if let Some(own) = self.fleet.members.label_grants().find(|it| it.node == self.config.me) {
            self.send_extension(step, to, Extension::Labels(LabelMessage::Grants(vec![own])));
        }
        self.offer_labels(step, to);
    }

    pub(super) fn offer_labels(&self, step: &mut Step<'_>, to: NodeId) {
        let digest = self.fleet.members.label_digest();
        if digest != 0 {
            self.send_extension(step, to, Extension::Labels(LabelMessage::Have(digest)));
        }
    }

    /// Also for a guest, which has sent no hello. A guest of any version skips unknown frames.
    pub(super) fn send_labels(&self, step: &mut Step<'_>, to: NodeId) {
        let grants: Vec<_> = self.fleet.members.label_grants().take(MAX_LABELLED).collect();
        if !grants.is_empty() {
            let message = Extension::Labels(LabelMessage::Grants(grants));
            step.push_private(PrivateOutput::Send(to, message));
        }
    }

    pub(super) fn on_label_message(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: LabelMessage,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let (is_member, exchange) = (peer.is_member(), &mut peer.label_exchange);
        let now = step.now;
        let is_due = |last: Option<Time>| last.is_none_or(|at| now - at >= HEARTBEAT / 2);
        match message {
            LabelMessage::Have(digest) => {
                let differs = is_member && digest != self.fleet.members.label_digest();
                // One response usually settles it, so the first member is asked, and the others
                // only if they still differ at their next heartbeat.
                let still_differs = std::mem::replace(&mut exchange.differs, differs);
                if differs && (still_differs || is_due(self.fleet.labels_requested_at)) {
                    self.fleet.labels_requested_at = Some(now);
                    self.send_extension(step, from, Extension::Labels(LabelMessage::Want));
                }
            }
            LabelMessage::Want if is_due(exchange.last_responded_at) => {
                exchange.last_responded_at = Some(now);
                self.send_labels(step, from);
            }
            LabelMessage::Grants(grants) if is_member && !exchange.is_checking => {
                exchange.is_checking = true;
                let members = Arc::clone(&self.fleet.members);
                step.push_private(PrivateOutput::CheckLabels(from, grants, members));
            }
            // The digests then still differ, so these are repeated.
            LabelMessage::Want | LabelMessage::Grants(_) => {}
            LabelMessage::Ask { ask, id, accept } => {
                if self.begin_serving(from, ask, id.fingerprint()) {
                    step.push_private(PrivateOutput::LookUpAccepted(from, ask, id, accept));
                } else {
                    step.out.push(Output::Send(from, Message::Busy { ask }));
                }
            }
        }
    }

    /// Merges labels that were verified, or that this node has signed.
    pub(super) fn on_labels_checked(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        checked: Result<Vec<LabelGrant>, ForgedGrant>,
    ) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.label_exchange.is_checking = false;
        }
        let members = &mut self.fleet.members;
        match checked {
            Ok(grants) if grants.is_empty() => {}
            Ok(grants) => {
                if Arc::make_mut(members).merge_labels(self.config.me, grants) {
                    step.out.push(Output::MembersChanged(Arc::clone(members)));
                }
            }
            Err(forged) => self.ban(step, from, forged.to_string()),
        }
    }
}
