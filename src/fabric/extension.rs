//! The private supersets of [`Input`] and [`Output`], and the messages beyond protocol 9.
//!
//! The public enums and [`Effects`] are released and cannot grow. The node and the simulator drive
//! the fabric with [`ExtendedInput`] and [`Outputs`] instead.
//!
//! Invariants: a fabric from [`Fabric::new`] speaks protocol 9 and has only public outputs. No peer
//! is sent an [`Extension`] that its protocol lacks.

#![cfg_attr(
    not(any(feature = "node", feature = "sim")),
    expect(dead_code, reason = "only nodes use it")
)]

use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;

use super::effects::perform_one;
use super::{CallerQuestion, Config, Effects, Fabric, Input, Output, Step, Time};
use crate::compact::CollectMap;
use crate::id::{ContentId, Digest, NodeId};
use crate::membership::{ForgedGrant, LabelGrant, Members};
use crate::message::{
    AskId, CheckedRetractions, EXTENDED_PROTOCOL, Extension, Frame, KeepingMessage, Kept,
    ListedAnswer, Listing, MAX_BUILD, NEWEST_PROTOCOL, PROTOCOL, Retraction, StoredRetractions,
};
use crate::request::{Accept, Label, Terms};
use crate::stream::protocol::{Caller, StreamMessage};

/// A peer, and when its connection opened.
pub(crate) type PeerConnection = (NodeId, Time);

/// An event for [`Fabric::handle_extended`].
#[derive(Debug)]
pub(crate) enum ExtendedInput {
    /// An input of the public interface.
    Public(Input),
    /// As [`Input::Eval`], with the caller's terms.
    Eval(CallerQuestion, Terms),
    /// A caller has recorded an observation that no flight has computed, with this `observed_at`.
    Observed(ContentId, Digest, u64),
    /// A peer sent an extension.
    Extension(NodeId, Extension),
    /// Signed retractions were loaded at the start, or made by this node's user.
    OwnRetractions(StoredRetractions),
    /// The result of [`PrivateOutput::CheckRetractions`].
    RetractionsChecked(PeerConnection, CheckedRetractions),
    /// The result of [`PrivateOutput::CheckLabels`], or labels that this node has signed.
    LabelsChecked(NodeId, Result<Vec<LabelGrant>, ForgedGrant>),
    /// The result of [`PrivateOutput::ListAnswers`]; `None` on failure.
    AnswersListed(NodeId, AskId, Option<Listing>),
    /// The result of [`PrivateOutput::CheckKept`]; `None` on failure.
    KeptChecked(AskId, Option<Kept>),
    /// The disk has refused the answer of an [`Output::RecordFetched`].
    #[cfg_attr(
        all(feature = "sim", not(feature = "node")),
        expect(dead_code, reason = "for nodes")
    )]
    FetchedNotStored(ContentId),
    /// A tool's observation of this question, made at this time, was a hit.
    #[cfg_attr(
        all(feature = "sim", not(feature = "node")),
        expect(dead_code, reason = "for nodes")
    )]
    ObservationUsed(ContentId, u64),
    /// These questions wait for the call that a peer has placed here under this name.
    #[cfg_attr(
        all(feature = "sim", not(feature = "node")),
        expect(dead_code, reason = "for nodes")
    )]
    Waiting(ContentId, Vec<u64>),
    /// This node is about to stop, and its log has this length. Repeated while it waits.
    #[cfg_attr(
        all(feature = "sim", not(feature = "node")),
        expect(dead_code, reason = "for nodes")
    )]
    HandOver(u64),
}

impl ExtendedInput {
    /// The input for a frame that a peer sent; `None` if the frame is to be skipped.
    pub(crate) fn of_frame(from: NodeId, decoded: Result<Frame, impl Display>) -> Option<Self> {
        match decoded {
            Ok(Frame::Message(message)) => Some(Input::Message(from, message).into()),
            Ok(Frame::Extension(extension)) => Some(Self::Extension(from, extension)),
            Ok(Frame::Unknown) => None,
            Err(error) => Some(Input::MalformedMessage(from, error.to_string()).into()),
        }
    }
}

impl From<Input> for ExtendedInput {
    fn from(input: Input) -> Self {
        Self::Public(input)
    }
}

/// An action that [`Output`] lacks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PrivateOutput {
    /// Send an extension. It is lost if the peer is not connected.
    Send(NodeId, Extension),
    /// Report the protocol version in use with a peer, and the version of its program.
    PeerBuild(NodeId, u16, String),
    /// Handle a peer's message about a stream. Streams only watch flights, so the fabric does no
    /// more than say who the peer is.
    Stream(Caller, StreamMessage),
    /// Send a peer the page of signed retractions that begins with this number.
    SendRetractions(NodeId, u64),
    /// Verify and store a peer's signed retractions.
    CheckRetractions(PeerConnection, Vec<Retraction>, Arc<Members>),
    /// Verify the labels that a peer has sent.
    CheckLabels(NodeId, Vec<LabelGrant>, Arc<Members>),
    /// As [`Output::LookUp`], for a peer that has said whose answers it accepts.
    LookUpAccepted(NodeId, AskId, ContentId, Accept),
    /// List the answers at these positions of this node's log, for a keeper.
    ListAnswers(NodeId, AskId, Range<u64>),
    /// Find out whether this node lacks an answer that a member with this label has listed.
    CheckKept(AskId, ListedAnswer, Option<Label>),
}

/// Carries out the private outputs too. There is one method for each.
pub(crate) trait ExtendedEffects: Effects {
    /// See [`PrivateOutput::Send`].
    fn send_extension(&mut self, to: NodeId, extension: Extension);
    /// See [`PrivateOutput::PeerBuild`].
    fn peer_build(&mut self, peer: NodeId, protocol: u16, build: String);
    /// See [`PrivateOutput::Stream`].
    fn stream_message(&mut self, from: Caller, message: StreamMessage);
    /// See [`PrivateOutput::SendRetractions`].
    fn send_retractions(&mut self, to: NodeId, from: u64);
    /// See [`PrivateOutput::CheckRetractions`].
    fn check_retractions(
        &mut self,
        from: PeerConnection,
        page: Vec<Retraction>,
        members: Arc<Members>,
    );
    /// See [`PrivateOutput::CheckLabels`].
    fn check_labels(&mut self, from: NodeId, grants: Vec<LabelGrant>, members: Arc<Members>);
    /// See [`PrivateOutput::LookUpAccepted`].
    fn look_up_accepted(&mut self, peer: NodeId, ask: AskId, id: ContentId, accept: Accept);
    /// See [`PrivateOutput::ListAnswers`].
    fn list_answers(&mut self, keeper: NodeId, ask: AskId, positions: Range<u64>);
    /// See [`PrivateOutput::CheckKept`].
    fn check_kept(&mut self, ask: AskId, answer: ListedAnswer, label: Option<Label>);
}

/// A list of public and private outputs.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub(super) public: Vec<Output>,
    /// Each comes with the number of public outputs that precede it.
    pub(super) private: Vec<(usize, PrivateOutput)>,
}

impl Outputs {
    /// Carries out all outputs in the order in which they were made, and empties the list.
    pub(crate) fn perform(&mut self, effects: &mut impl ExtendedEffects) {
        let (mut public, mut performed) = (self.public.drain(..), 0);
        for (position, output) in self.private.drain(..) {
            public.by_ref().take(position - performed).for_each(|it| perform_one(it, effects));
            performed = position;
            match output {
                PrivateOutput::Send(to, extension) => effects.send_extension(to, extension),
                PrivateOutput::PeerBuild(peer, protocol, build) => {
                    effects.peer_build(peer, protocol, build);
                }
                PrivateOutput::Stream(from, message) => effects.stream_message(from, message),
                PrivateOutput::SendRetractions(to, from) => effects.send_retractions(to, from),
                PrivateOutput::CheckRetractions(from, page, members) => {
                    effects.check_retractions(from, page, members);
                }
                PrivateOutput::CheckLabels(from, grants, members) => {
                    effects.check_labels(from, grants, members);
                }
                PrivateOutput::LookUpAccepted(peer, ask, id, accept) => {
                    effects.look_up_accepted(peer, ask, id, accept);
                }
                PrivateOutput::ListAnswers(keeper, ask, positions) => {
                    effects.list_answers(keeper, ask, positions);
                }
                PrivateOutput::CheckKept(ask, answer, label) => {
                    effects.check_kept(ask, answer, label);
                }
            }
        }
        public.for_each(|it| perform_one(it, effects));
    }
}

impl Step<'_> {
    pub(super) fn push_private(&mut self, output: PrivateOutput) {
        self.private.push((self.out.len(), output));
    }
}

impl Fabric {
    /// A fabric that speaks the newest protocol, and tells its peers that its program is `build`.
    /// It must be driven with [`Self::handle_extended`].
    pub(crate) fn extended(config: Config, build: &str) -> Self {
        let build = build[..build.floor_char_boundary(MAX_BUILD)].to_owned();
        Self { build: Some(build), ..Self::new(config) }
    }

    /// The same fabric, which tells its peers the name of its machine.
    #[cfg_attr(
        all(feature = "sim", not(feature = "node"), not(test)),
        expect(dead_code, reason = "simulated machines have no names")
    )]
    pub(crate) fn named(self, name: String) -> Self {
        Self { name: Some(name), ..self }
    }

    /// The names of this machine and of the connected peers that have told theirs.
    #[cfg_attr(
        all(feature = "sim", not(feature = "node"), not(test)),
        expect(dead_code, reason = "simulated machines have no names")
    )]
    pub(crate) fn names(&self) -> std::collections::BTreeMap<NodeId, String> {
        let peers = self.peers.iter().map(|(node, peer)| (*node, &peer.name));
        let all = peers.chain([(self.config.me, &self.name)]);
        all.filter_map(|(node, name)| Some((node, name.clone()?))).collect_map()
    }

    /// Like [`Self::handle`], with the private inputs and outputs.
    pub(crate) fn handle_extended(&mut self, now: Time, input: ExtendedInput, out: &mut Outputs) {
        let step = &mut Step { now, out: &mut out.public, private: &mut out.private };
        self.absences.note_step(now, !self.peers.is_empty());
        match input {
            ExtendedInput::Public(input) => self.on_input(step, input),
            ExtendedInput::Eval(question, terms) => self.on_eval(step, &question, terms),
            ExtendedInput::Observed(id, answer, at) => {
                self.observations.note_own(id, at);
                self.on_observed(step, id, answer);
            }
            ExtendedInput::Extension(peer, extension) => self.on_extension(step, peer, extension),
            ExtendedInput::OwnRetractions(stored) => self.on_own_retractions(step, &stored),
            ExtendedInput::RetractionsChecked(from, checked) => {
                self.on_retractions_checked(step, from, &checked);
            }
            ExtendedInput::LabelsChecked(from, checked) => {
                self.on_labels_checked(step, from, checked);
            }
            ExtendedInput::AnswersListed(keeper, ask, listing) => {
                self.on_answers_listed(step, keeper, ask, listing);
            }
            ExtendedInput::KeptChecked(ask, kept) => self.on_kept_checked(step, ask, kept),
            ExtendedInput::FetchedNotStored(id) => {
                self.compare_at_next_use(id);
                self.on_fetched_not_stored(now, id);
            }
            ExtendedInput::ObservationUsed(id, at) => self.on_observation_used(step, id, at),
            ExtendedInput::Waiting(name, all) => self.on_waiting_for_session(now, name, all),
            ExtendedInput::HandOver(length) => self.hand_over(step, length),
        }
        self.finish_step(step);
    }

    /// Whether a peer is a connected member whose protocol has streams.
    pub(crate) fn has_streams(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|it| it.is_member() && it.protocol >= EXTENDED_PROTOCOL)
    }

    /// The newest protocol version that this fabric speaks.
    pub(super) fn newest_protocol(&self) -> u16 {
        if self.build.is_some() { NEWEST_PROTOCOL } else { PROTOCOL }
    }

    /// Sends an extension, unless the protocol in use with the peer lacks it.
    pub(super) fn send_extension(&self, step: &mut Step<'_>, to: NodeId, extension: Extension) {
        if self.peers.get(&to).is_some_and(|peer| peer.protocol >= extension.since()) {
            step.push_private(PrivateOutput::Send(to, extension));
        }
    }

    /// Tells a new peer the version of this program, whether this node is a keeper, and its name.
    pub(super) fn introduce(&self, step: &mut Step<'_>, to: NodeId) {
        if let Some(build) = &self.build {
            self.send_extension(step, to, Extension::Build(build.clone()));
        }
        if self.keeper.is_some() {
            self.send_extension(step, to, Extension::Keeping(KeepingMessage::Keeper));
        }
        if let Some(name) = &self.name {
            self.send_extension(step, to, Extension::Name(name.clone()));
        }
        self.introduce_label(step, to);
        // A CI job asks for an answer right after it has connected.
        self.offer_retractions(step, to);
    }

    /// Dispatches an extension from an admitted peer, which may be a reader.
    fn on_extension(&mut self, step: &mut Step<'_>, from: NodeId, extension: Extension) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if peer.role.is_none() || peer.protocol < extension.since() {
            self.counters.ignored_messages += 1;
            return;
        }
        match extension {
            Extension::Build(build) => {
                // Only the first is reported, so that a peer cannot flood the log.
                if peer.build.replace(build.replace(char::is_control, "?")).is_none() {
                    step.push_private(PrivateOutput::PeerBuild(from, peer.protocol, build));
                }
            }
            // A line break would let a peer add rows to a table.
            Extension::Name(name) => peer.name = Some(name.replace(char::is_control, "?")),
            Extension::Stream(message) => {
                let caller = if peer.is_member() { Caller::Member } else { Caller::Reader };
                step.push_private(PrivateOutput::Stream(caller(from), message));
            }
            Extension::Retractions(message) => self.on_retraction_message(step, from, message),
            Extension::Listing(message) if peer.is_member() => {
                self.on_listing_message(step, from, message);
            }
            Extension::Keeping(message) if peer.is_member() => {
                self.on_keeping_message(step, from, &message);
            }
            Extension::Listing(_) | Extension::Keeping(_) => self.counters.ignored_messages += 1,
            Extension::Labels(message) => self.on_label_message(step, from, message),
            Extension::Sharing(message) => self.on_sharing(step, from, message),
        }
    }
}
