//! The control calls about refutations and labels, and how a node answers them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::records::ledger_error;
use super::time_file::TimeFile;
use super::{FleetError, Node};
use crate::cassette::refutations::{Disagreement, Findings, Refutations, Statements};
pub(crate) use crate::cassette::used_answers::PartAnswer;
use crate::cassette::{FoundReply, Lookup};
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::id::{ContentId, Digest, NodeId};
use crate::message::{ListHash, Refutation, Subject, Topic};
use crate::record::Record;
use crate::request::{Accept, Label, Tenure};

/// Without an `Accept`, the node's own holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TrustCall {
    /// The refutations of these topics that count for the caller.
    Refutations(Vec<Topic>, Option<Accept>),
    /// The open refutations that are meant for people.
    Reported,
    Refute(Findings),
    /// Closes the refutations of these subjects, as far as this node may.
    Clear(Vec<Subject>),
    /// The record that a lookup would use, if this node has one.
    AcceptedRecord(ContentId, Option<Accept>),
    /// Makes an invitation with a label.
    Invite {
        label: Label,
        uses: u32,
        lifetime: Duration,
        member_for: Option<Duration>,
    },
    /// The labels of this node and of its invitations.
    Labels,
    /// The labels of the answers that this node can use.
    UsableLabels,
    /// Whether the caller may use what was made from the answers of these producers.
    Accepts(BTreeSet<Producer>, Option<Accept>),
    /// Signs that a run has failed.
    Fail(Subject, ListHash),
    /// The labels that the caller accepts, and that no member has.
    UnknownLabels(Option<Accept>),
    /// Whether one of these answers is retracted. This node need not hold them.
    AnyRetracted(Vec<PartAnswer>, Option<Accept>),
    /// See [`Node::replace`].
    Replace(Vec<ContentId>),
    /// The node's own `accept`.
    Setting,
    /// Whether any answer to this question has a signed retraction. This node need not hold it.
    HasRetraction(ContentId),
    /// When the accepted record was made. The record itself may list thousands of inputs.
    AcceptedTime(ContentId, Option<Accept>),
    /// That of this producer, unless it is the node itself.
    Sponsor(NodeId),
    /// Whether all are still members of the node's fleet.
    AreMembers(BTreeSet<Sponsor>),
    /// Whether one of these questions has a retraction, and no other answer here.
    AnyWithdrawn(Vec<ContentId>),
    /// See [`Node::withdraw_unheld`].
    WithdrawUnheld(ContentId),
    /// The latest of `Cassette::last_withdrawals`.
    LastWithdrawal {
        call: ContentId,
        questions: Vec<ContentId>,
        accept: Option<Accept>,
    },
    /// As `AcceptedRecord`, without the trace.
    BriefRecord(ContentId, Option<Accept>),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TrustResponse {
    Disagreements(Vec<Disagreement>),
    Signed,
    Record(Option<Box<Record>>),
    /// `None` if this node is no administrator.
    Invitation(Option<String>),
    Labels(OwnLabels),
    /// The first is that of the node's own answers. `None` stands for answers without a label.
    UsableLabels(Vec<Option<Label>>),
    Accepts(bool),
    Statements(Statements),
    UnknownLabels(Vec<Label>),
    AnyRetracted(bool),
    Setting(Accept),
    Time(Option<AnswerTime>),
    Sponsor(Option<Sponsor>),
    /// In microseconds since 1970.
    LastWithdrawal(Option<u64>),
}

/// The digest of a record's answer, with [`Record::made_at`] by the node's clock.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnswerTime {
    pub(crate) answer: Digest,
    pub(crate) made_at: u64,
}

impl AnswerTime {
    pub(crate) fn of(record: &Record) -> Self {
        Self { answer: record.answer(), made_at: record.made_at() }
    }
}

/// Who has made a record, and under which label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Producer {
    pub(crate) node: NodeId,
    pub(crate) tenure: Option<Tenure>,
}

/// The lasting member that a producer is, or that has invited it. Nothing else tells later whether
/// a short-lived member has ended, or has gone with an expelled one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Sponsor {
    node: NodeId,
    /// Names the fleet.
    founder: NodeId,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnLabels {
    pub(crate) of_node: Option<Label>,
    /// Whether other nodes believe `of_node`.
    pub(crate) is_in_force: bool,
    /// By the id of the invitation.
    pub(crate) of_invitations: BTreeMap<Digest, Label>,
}

impl Node {
    pub(super) async fn trust_call(&self, call: TrustCall) -> Result<TrustResponse, FleetError> {
        let or_default = |accept: Option<_>| accept.unwrap_or_else(|| self.inner.accept.clone());
        // The lookups of commands have caught up already.
        #[cfg(feature = "bucket")]
        if matches!(call, TrustCall::Reported | TrustCall::UnknownLabels(_) | TrustCall::Clear(_))
            && let Some(bucket) = self.bucket()
        {
            bucket.catch_up().await;
        }
        let node = self.clone();
        Ok(match call {
            TrustCall::Refutations(topics, accept) => {
                let known = self.cassette().refutations(Some(&topics), self.unix_micros());
                TrustResponse::Statements(known.statements_for(&or_default(accept)))
            }
            TrustCall::Fail(subject, list) => {
                self.sign(Some(vec![subject.topic()]), move |it| it.fail(subject, list)).await?;
                TrustResponse::Signed
            }
            TrustCall::UnknownLabels(accept) => {
                TrustResponse::UnknownLabels(self.unknown_labels(&or_default(accept)))
            }
            TrustCall::AnyRetracted(answers, accept) => {
                let accept = or_default(accept);
                let is_gone = move |part| node.cassette().is_part_retracted(&part, &accept);
                let any = self.run_blocking(move || Ok(answers.into_iter().any(is_gone)));
                TrustResponse::AnyRetracted(any.await?)
            }
            TrustCall::Replace(ids) => self.replace(ids).await.map(|()| TrustResponse::Signed)?,
            TrustCall::LastWithdrawal { call, questions, accept } => {
                let dates = self.cassette().last_withdrawals(call, &questions, &or_default(accept));
                let times = dates.into_iter().map(|(by, date)| self.time_of_statement(by, date));
                TrustResponse::LastWithdrawal(join_all(times).await.into_iter().max())
            }
            TrustCall::WithdrawUnheld(id) => {
                self.withdraw_unheld(id).await.map(|()| TrustResponse::Signed)?
            }
            TrustCall::HasRetraction(id) => {
                let has = self.run_blocking(move || Ok(node.cassette().has_signed_retraction(id)));
                TrustResponse::AnyRetracted(has.await?)
            }
            TrustCall::Sponsor(producer) => TrustResponse::Sponsor(self.sponsor_of(producer)),
            TrustCall::AreMembers(sponsors) => TrustResponse::Accepts(
                self.run_blocking(move || Ok(node.are_members(&sponsors))).await?,
            ),
            TrustCall::Setting => TrustResponse::Setting(self.inner.accept.clone()),
            TrustCall::Reported => TrustResponse::Disagreements(self.disagreements().await?),
            TrustCall::Refute(findings) => {
                let topics = findings.subjects.iter().map(|(it, _)| it.topic()).collect();
                self.sign(Some(topics), move |known| known.refute(&findings)).await?;
                TrustResponse::Signed
            }
            TrustCall::Clear(subjects) => {
                self.sign(None, move |known| known.clear(&subjects)).await?;
                TrustResponse::Signed
            }
            TrustCall::AcceptedRecord(id, accept) => {
                let record = self.accepted_record(id, or_default(accept)).await?;
                TrustResponse::Record(record.map(Box::new))
            }
            TrustCall::BriefRecord(id, accept) => {
                let found = self.accepted_reply(id, or_default(accept)).await?;
                TrustResponse::Record(found.map(|it| Box::new(it.record().without_trace())))
            }
            TrustCall::AcceptedTime(id, accept) => {
                TrustResponse::Time(self.accepted_time(id, or_default(accept)).await?)
            }
            TrustCall::AnyWithdrawn(ids) => {
                let is_gone = move |id| node.cassette().is_unanswered_since_retraction(id);
                let any = self.run_blocking(move || Ok(ids.into_iter().any(is_gone)));
                TrustResponse::AnyRetracted(any.await?)
            }
            #[cfg(feature = "net")]
            TrustCall::Invite { label, uses, lifetime, member_for } => {
                let invitation = self.invite_labelled(label, uses, lifetime, member_for).await?;
                TrustResponse::Invitation(invitation.map(|it| it.to_string()))
            }
            #[cfg(not(feature = "net"))]
            TrustCall::Invite { .. } => return Err(FleetError::NoNetwork),
            TrustCall::UsableLabels => TrustResponse::UsableLabels(self.cassette().usable_labels()),
            TrustCall::Accepts(producers, accept) => {
                TrustResponse::Accepts(self.accepts(&producers, &or_default(accept)))
            }
            TrustCall::Labels => {
                TrustResponse::Labels(self.run_blocking(move || Ok(node.own_labels())).await?)
            }
        })
    }

    pub(super) fn refutations(&self, topics: &[Topic], accept: &Accept) -> Vec<Disagreement> {
        self.cassette().refutations(Some(topics), self.unix_micros()).counting_for(accept)
    }

    fn sponsor_of(&self, producer: NodeId) -> Option<Sponsor> {
        let members = self.cassette().trust().filter(|_| producer != self.id())?.members;
        let node = members.inviter_of_short_lived(producer).unwrap_or(producer);
        Some(Sponsor { node, founder: members.founder() })
    }

    /// Blocks while the file `fleet` is written.
    fn are_members(&self, sponsors: &BTreeSet<Sponsor>) -> bool {
        let Some(members) = self.cassette().trust().map(|it| it.members) else { return false };
        // A founder that has left is still the founder of its fleet of one.
        let is_in_fleet = members.founder() != self.id() || self.inner.fleet.read().is_some();
        let is_member =
            |it: &Sponsor| it.founder == members.founder() && members.is_member(it.node);
        is_in_fleet && sponsors.iter().all(is_member)
    }

    fn unknown_labels(&self, accept: &Accept) -> Vec<Label> {
        let Accept::Only(ids) = accept else { return Vec::new() };
        let trust = self.cassette().trust();
        let is_known =
            |label: &Label| trust.iter().any(|it| it.members.labels_in_force().contains(label));
        ids.iter().copied().filter_map(Label::of_id).filter(|label| !is_known(label)).collect()
    }

    fn accepts(&self, producers: &BTreeSet<Producer>, accept: &Accept) -> bool {
        let Some(members) = self.cassette().trust().map(|trust| trust.members) else { return true };
        producers.iter().all(|&Producer { node, tenure }| {
            let is_listed = accept.allows(node) || accept.lists_label(tenure.map(|it| it.label));
            // A short-lived member whose time is up has done nothing wrong.
            let is_trusted = if members.is_member(node) {
                tenure.is_none() || members.tenure(node) == tenure
            } else {
                !members.is_expelled(node)
            };
            node == self.id() || (is_listed && is_trusted)
        })
    }

    /// See [`Refutations::reported`].
    pub(super) async fn disagreements(&self) -> Result<Vec<Disagreement>, EvalError> {
        let (cassette, now) = (self.cassette().clone(), self.unix_micros());
        self.run_blocking(move || Ok(cassette.refutations(None, now).reported())).await
    }

    /// Signs, stores and spreads the statements that `decide` returns. Those of a reader stay here,
    /// like all its retractions. `decide` gets those of these topics, or all.
    async fn sign(
        &self,
        topics: Option<Vec<Topic>>,
        decide: impl FnOnce(&Refutations) -> Vec<Refutation> + Send + 'static,
    ) -> Result<(), EvalError> {
        let (node, now) = (self.clone(), self.unix_micros());
        let sign = move || {
            let new = decide(&node.cassette().refutations(topics.as_deref(), now));
            let signed = new.iter().map(|it| it.sign(&node.inner.identity)).collect();
            Ok(node.cassette().store_retractions(signed))
        };
        let (stored, saved) = self.run_blocking(sign).await?;
        self.spread(stored).await?;
        saved.map_err(ledger_error)
    }

    async fn accepted_time(
        &self,
        id: ContentId,
        accept: Accept,
    ) -> Result<Option<AnswerTime>, EvalError> {
        let mut found = self.accepted_reply(id, accept.clone()).await?;
        if found.is_none() {
            self.inner.unwritten.until_written().await;
            found = self.accepted_reply(id, accept).await?;
        }
        let Some(record) = found.as_ref().map(FoundReply::record) else { return Ok(None) };
        let made_at = self.date_by_own_clock(record).await;
        Ok(Some(AnswerTime { answer: record.answer(), made_at }))
    }

    /// Without an accepted record, this is the one that the node prefers.
    pub(super) async fn accepted_record(
        &self,
        id: ContentId,
        accept: Accept,
    ) -> Result<Option<Record>, EvalError> {
        Ok(self.accepted_reply(id, accept).await?.map(|found| found.record().clone()))
    }

    /// The same without a copy of the record, whose trace may name thousands of files.
    async fn accepted_reply(
        &self,
        id: ContentId,
        accept: Accept,
    ) -> Result<Option<FoundReply>, EvalError> {
        let (cassette, me) = (self.cassette().clone(), self.id());
        self.run_blocking(move || {
            let mut found = cassette.lookup_filtered(id, |it| it.is_accepted(me, &accept));
            if accept != Accept::Members && matches!(found, Ok(Lookup::Miss(_))) {
                found = cassette.lookup(id);
            }
            Ok(match found.map_err(ledger_error)? {
                Lookup::Hit(held) => Some(held),
                Lookup::Miss(_) => None,
            })
        })
        .await
    }

    /// Gives a label to a member that this node has invited. Simulated nodes use no invitations.
    #[cfg(test)]
    #[cfg(all(unix, feature = "cli", feature = "sim"))]
    pub(crate) async fn give_label(&self, member: NodeId, label: Label) {
        let members = self.cassette().trust().unwrap().members;
        let grant = members.current_grant(self.id(), member, crate::membership::Role::Member);
        let signed = members.sign_label(&self.inner.identity, grant.unwrap(), label);
        let input = crate::fabric::ExtendedInput::LabelsChecked(self.id(), Ok(vec![signed]));
        self.tell_fabric(input).await.unwrap();
    }

    /// Blocks.
    pub(super) fn save_labelled_at(&self) {
        if let at @ 1.. = self.cassette().labelled_at() {
            self.save_time(TimeFile::LabelledAt, at);
        }
    }

    #[cfg(feature = "net")]
    pub(super) fn load_labelled_at(&self) {
        if let Some(saved) = self.load_time(TimeFile::LabelledAt) {
            self.cassette().restore_labelled_at(saved);
        }
    }

    /// Blocks while the file `fleet` is written.
    fn own_labels(&self) -> OwnLabels {
        let trust = self.cassette().trust();
        let fleet = self.inner.fleet.read();
        let invitations = fleet.iter().flat_map(|fleet| &fleet.invitations.0);
        OwnLabels {
            of_node: self.cassette().own_label(),
            is_in_force: trust.is_some_and(|it| it.members.label(it.me).is_some()),
            of_invitations: invitations.filter_map(|it| Some((it.id(), it.label?))).collect_map(),
        }
    }
}
