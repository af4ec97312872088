//! Each call of the control socket, with the type of its response and whether it may be repeated.
//!
//! When a node ends during a call, nobody knows whether it has carried the call out. Most calls can
//! then be made again on its successor, because twice has the effect of once. The others are marked
//! with `once`.

#![cfg_attr(
    not(all(unix, feature = "cli")),
    expect(dead_code, reason = "some calls are only made by the command line")
)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::protocol::{Call, CallError, Response};
use crate::cassette::Selection;
use crate::cassette::refutations::{Disagreement, Findings, Statements};
use crate::error::EvalError;
use crate::eval::Answer;
use crate::evaluator::gpu::Devices;
use crate::fabric::Delay;
use crate::id::{ContentId, Digest, NodeId};
use crate::membership::Role;
use crate::message::{ListHash, Subject, Topic};
use crate::node::activity::ActivityCall;
use crate::node::bucket_calls::{BucketCall, BucketResponse};
use crate::node::fleet::calls::{FleetCall, FleetRefusal, FleetResponse, OpenInvitation};
use crate::node::fleet::machines::Machine;
use crate::node::forget::CallResults;
use crate::node::status::{AbsentNode, Expelled, Holders, SlotStatus, Status};
use crate::node::streams::{Items, StreamCall, StreamResponse};
use crate::node::trust::{
    AnswerTime, OwnLabels, PartAnswer, Producer, Sponsor, TrustCall, TrustResponse,
};
use crate::node::{Copies, Forget};
use crate::placement::{CallTerms, Offer, Place, Report, TakenCall};
use crate::record::{Evaluated, Record};
use crate::request::{Accept, Class, Engine, Label, Name, Request, Terms};
use crate::slot::{Reconciled, Registration, SlotKind};
use crate::stream::protocol::{Op, Outcome};
use crate::stream::{Metadata, Profile, Stats};

/// A call whose response is a `T`.
pub(crate) struct Typed<T> {
    pub(crate) call: Call,
    pub(crate) is_repeatable: bool,
    /// Takes the value out of the response.
    pub(crate) read: fn(Response) -> Result<T, CallError>,
}

impl<T> Typed<T> {
    fn once(self) -> Self {
        self.repeatable_if(false)
    }

    fn repeatable_if(self, is_repeatable: bool) -> Self {
        Self { is_repeatable, ..self }
    }
}

/// A repeatable call, and how to take its value out of a response.
macro_rules! typed {
    ($call:expr, $($response:pat => $value:expr),+) => {
        Typed {
            call: $call,
            is_repeatable: true,
            read: |response| match response {
                $($response => Ok($value),)+
                other => Err(unexpected(&other)),
            },
        }
    };
}

/// The error for a response that does not belong to its call.
pub(super) fn unexpected(response: &impl std::fmt::Debug) -> CallError {
    EvalError::Failed(format!("unexpected response from the node: {response:?}")).into()
}

/// Whether a request may be made again if it is unknown how far it got. Wasm and GPU programs have
/// no effects, and a tool runs in the caller's process, which knows whether it has run.
pub(crate) fn is_repeatable(request: &Request) -> bool {
    request.program.engine != Engine::Host || request.class != Class::Effectful
}

// The node.

pub(crate) fn status() -> Typed<Status> {
    typed!(Call::Status, Response::Status(status) => *status)
}

pub(crate) fn devices() -> Typed<Devices> {
    typed!(Call::Devices, Response::Devices(devices) => *devices)
}

#[cfg(all(feature = "cli", feature = "gpu"))]
pub(crate) fn device_class(place: Place, accept: Option<Accept>) -> Typed<Name> {
    typed!(Call::DeviceClass(place, accept), Response::DeviceClass(class) => class)
}

pub(crate) fn commit() -> Typed<Option<String>> {
    typed!(Call::Commit, Response::Commit(commit) => commit)
}

pub(crate) fn clients() -> Typed<Vec<Option<u32>>> {
    typed!(Call::Clients, Response::Clients(processes) => processes)
}

/// [`ActivityCall`] names the type of each response.
pub(crate) fn activity<T: DeserializeOwned>(call: &ActivityCall) -> Typed<T> {
    Typed {
        call: Call::Activity(serde_json::to_string(call).expect("all its keys are strings")),
        is_repeatable: !call.adds_counts(),
        read: |response| match response {
            Response::Activity(json) => serde_json::from_str(&json).map_err(|it| unexpected(&it)),
            other => Err(unexpected(&other)),
        },
    }
}

// Answers.

pub(crate) fn eval(request: Request) -> Typed<Answer> {
    let is_repeatable = is_repeatable(&request);
    typed!(Call::Eval(Box::new(request)), Response::Answer(answer) => *answer)
        .repeatable_if(is_repeatable)
}

pub(crate) fn get(id: ContentId) -> Typed<Answer> {
    typed!(Call::Get(id), Response::Answer(answer) => *answer)
}

pub(crate) fn get_on_terms(id: ContentId, accept: Option<Accept>, terms: Terms) -> Typed<Answer> {
    typed!(Call::GetOnTerms(id, accept, terms), Response::Answer(answer) => *answer)
}

pub(crate) fn delay(id: ContentId, accept: Option<Accept>) -> Typed<Option<Delay>> {
    typed!(Call::Delay(id, accept), Response::Delay(delay) => delay)
}

pub(crate) fn explain(id: ContentId) -> Typed<Record> {
    typed!(Call::Explain(id), Response::Explained(record) => *record)
}

pub(crate) fn holders(id: ContentId) -> Typed<Holders> {
    typed!(Call::Holders(id), Response::Holders(holders) => holders)
}

pub(crate) fn select(selection: Selection, max: usize) -> Typed<Vec<Record>> {
    typed!(Call::Select(selection, max), Response::Records(records) => records)
}

pub(crate) fn kinds() -> Typed<BTreeMap<Name, u64>> {
    typed!(Call::Kinds, Response::Kinds(kinds) => kinds)
}

pub(crate) fn copies() -> Typed<Option<Copies>> {
    typed!(Call::Copies, Response::Copies(copies) => copies)
}

pub(crate) fn record(request: Request, evaluated: Evaluated) -> Typed<ContentId> {
    typed!(Call::Record(Box::new((request, evaluated))), Response::Recorded(id) => id)
}

pub(crate) fn withdraw_replaced(id: ContentId) -> Typed<()> {
    typed!(Call::WithdrawReplaced(id), Response::Done => ())
}

pub(crate) fn retract(id: ContentId, answer: Digest) -> Typed<()> {
    typed!(Call::Retract(id, answer), Response::Done => ())
}

/// A repetition lists only what the first attempt left. That is better than a wrong answer that
/// stays.
pub(crate) fn forget(what: Forget) -> Typed<Vec<ContentId>> {
    typed!(Call::Forget(what), Response::Forgotten(ids) => ids)
}

pub(crate) fn withdraw_expired(id: ContentId) -> Typed<()> {
    typed!(Call::WithdrawExpired(id), Response::Done => ())
}

pub(crate) fn home() -> Typed<NodeId> {
    typed!(Call::Home, Response::Home(node) => node)
}

pub(crate) fn forget_results(which: CallResults) -> Typed<Vec<ContentId>> {
    typed!(Call::ForgetResults(which), Response::Forgotten(ids) => ids)
}

pub(crate) fn retracted_here_only(ids: Vec<ContentId>) -> Typed<Vec<ContentId>> {
    typed!(Call::RetractedHereOnly(ids), Response::Forgotten(ids) => ids)
}

// Refutations and labels; see `TrustCall`.

macro_rules! trust {
    ($call:expr, $response:pat => $value:expr) => {
        typed!(Call::Trust($call), Response::Trust($response) => $value)
    };
}

pub(crate) fn refutations(topics: Vec<Topic>, accept: Option<Accept>) -> Typed<Statements> {
    trust!(TrustCall::Refutations(topics, accept), TrustResponse::Statements(all) => all)
}

pub(crate) fn fail(subject: Subject, list: ListHash) -> Typed<()> {
    trust!(TrustCall::Fail(subject, list), TrustResponse::Signed => ())
}

pub(crate) fn unknown_labels(accept: Option<Accept>) -> Typed<Vec<Label>> {
    trust!(TrustCall::UnknownLabels(accept), TrustResponse::UnknownLabels(labels) => labels)
}

pub(crate) fn disagreements() -> Typed<Vec<Disagreement>> {
    trust!(TrustCall::Reported, TrustResponse::Disagreements(all) => all)
}

pub(crate) fn refute(findings: Findings) -> Typed<()> {
    trust!(TrustCall::Refute(findings), TrustResponse::Signed => ())
}

pub(crate) fn clear_refutations(subjects: Vec<Subject>) -> Typed<()> {
    trust!(TrustCall::Clear(subjects), TrustResponse::Signed => ())
}

pub(crate) fn accepted_record(id: ContentId, accept: Option<Accept>) -> Typed<Option<Record>> {
    trust!(TrustCall::AcceptedRecord(id, accept), TrustResponse::Record(it) => it.map(|it| *it))
}

pub(crate) fn brief_record(id: ContentId, accept: Option<Accept>) -> Typed<Option<Record>> {
    trust!(TrustCall::BriefRecord(id, accept), TrustResponse::Record(it) => it.map(|it| *it))
}

pub(crate) fn accepted_time(id: ContentId, accept: Option<Accept>) -> Typed<Option<AnswerTime>> {
    trust!(TrustCall::AcceptedTime(id, accept), TrustResponse::Time(time) => time)
}

pub(crate) fn invite_labelled(
    label: Label,
    uses: u32,
    lifetime: Duration,
    member_for: Option<Duration>,
) -> Typed<Option<String>> {
    let call = TrustCall::Invite { label, uses, lifetime, member_for };
    trust!(call, TrustResponse::Invitation(line) => line).once()
}

pub(crate) fn accepts(producers: BTreeSet<Producer>, accept: Option<Accept>) -> Typed<bool> {
    trust!(TrustCall::Accepts(producers, accept), TrustResponse::Accepts(accepts) => accepts)
}

pub(crate) fn replace(ids: Vec<ContentId>) -> Typed<()> {
    trust!(TrustCall::Replace(ids), TrustResponse::Signed => ())
}

pub(crate) fn accept_setting() -> Typed<Accept> {
    trust!(TrustCall::Setting, TrustResponse::Setting(accept) => accept)
}

pub(crate) fn any_retracted(answers: Vec<PartAnswer>, accept: Option<Accept>) -> Typed<bool> {
    trust!(TrustCall::AnyRetracted(answers, accept), TrustResponse::AnyRetracted(any) => any)
}

pub(crate) fn has_retraction(id: ContentId) -> Typed<bool> {
    trust!(TrustCall::HasRetraction(id), TrustResponse::AnyRetracted(has) => has)
}

pub(crate) fn any_withdrawn(ids: Vec<ContentId>) -> Typed<bool> {
    trust!(TrustCall::AnyWithdrawn(ids), TrustResponse::AnyRetracted(any) => any)
}

pub(crate) fn last_withdrawal(
    call: ContentId,
    questions: Vec<ContentId>,
    accept: Option<Accept>,
) -> Typed<Option<u64>> {
    let call = TrustCall::LastWithdrawal { call, questions, accept };
    trust!(call, TrustResponse::LastWithdrawal(time) => time)
}

pub(crate) fn withdraw_unheld(id: ContentId) -> Typed<()> {
    trust!(TrustCall::WithdrawUnheld(id), TrustResponse::Signed => ())
}

pub(crate) fn bucket(call: BucketCall) -> Typed<BucketResponse> {
    let makes_key = matches!(call, BucketCall::MakeKey(_));
    let typed = typed!(Call::Bucket(call), Response::Bucket(response) => response);
    if makes_key { typed.once() } else { typed }
}

pub(crate) fn usable_labels() -> Typed<Vec<Option<Label>>> {
    trust!(TrustCall::UsableLabels, TrustResponse::UsableLabels(labels) => labels)
}

pub(crate) fn sponsor(producer: NodeId) -> Typed<Option<Sponsor>> {
    trust!(TrustCall::Sponsor(producer), TrustResponse::Sponsor(sponsor) => sponsor)
}

pub(crate) fn are_members(sponsors: BTreeSet<Sponsor>) -> Typed<bool> {
    trust!(TrustCall::AreMembers(sponsors), TrustResponse::Accepts(are) => are)
}

pub(crate) fn labels() -> Typed<OwnLabels> {
    trust!(TrustCall::Labels, TrustResponse::Labels(labels) => labels)
}

// Slots. A second removal would report that there was nothing to remove.

pub(crate) fn set_slot(wanted: Registration) -> Typed<SlotStatus> {
    typed!(Call::SetSlot(Box::new(wanted)), Response::Slot(slot) => *slot)
}

pub(crate) fn remove_slot(name: Name) -> Typed<bool> {
    typed!(Call::RemoveSlot(name), Response::SlotRemoved(existed) => existed).once()
}

pub(crate) fn reconcile_slots(wanted: Vec<Registration>) -> Typed<Reconciled> {
    typed!(Call::ReconcileSlots(wanted), Response::Reconciled(changes) => changes).once()
}

pub(crate) fn slots() -> Typed<Vec<SlotStatus>> {
    typed!(Call::Slots, Response::Slots(slots) => slots)
}

pub(crate) fn call_slot(
    slot: Name,
    kind: Option<SlotKind>,
    args: Vec<String>,
    input: Option<Bytes>,
) -> Typed<Answer> {
    typed!(Call::Invoke { slot, kind, args, input }, Response::Answer(answer) => *answer)
}

// Streams and placement; see `StreamCall`.

macro_rules! stream {
    ($call:expr, $response:pat => $value:expr) => {
        typed!(Call::Stream($call), Response::Stream($response) => $value)
    };
}

pub(crate) fn operate(stream: ContentId, accept: Option<Accept>, op: Op) -> Typed<Outcome> {
    stream!(StreamCall::Op(stream, accept, op), StreamResponse::Outcome(outcome) => outcome)
}

/// What was pushed into an open input is lost with the node.
pub(crate) fn run(
    session: ContentId,
    place: Place,
    request: Request,
    has_input: bool,
) -> Typed<(Answer, Report)> {
    let is_repeatable = !has_input && is_repeatable(&request);
    let call = StreamCall::Run { session, place, request: Box::new(request), has_input };
    stream!(call, StreamResponse::Answer(answer, report) => (*answer, *report))
        .repeatable_if(is_repeatable)
}

pub(crate) fn follow(session: ContentId, id: ContentId, accept: Option<Accept>) -> Typed<Answer> {
    let call = StreamCall::Follow { session, id, accept };
    stream!(call, StreamResponse::Answer(answer, _) => *answer)
}

pub(crate) fn emit(items: Items) -> Typed<u64> {
    stream!(StreamCall::Emit(items), StreamResponse::Emitted(count) => count)
}

pub(crate) fn require_profile(profile: Profile) -> Typed<()> {
    stream!(StreamCall::Offers(profile), StreamResponse::Outcome(_) => ())
}

pub(crate) fn in_flight() -> Typed<Vec<(Metadata, Stats)>> {
    stream!(StreamCall::List, StreamResponse::List(running) => running)
}

pub(crate) fn workers(asks_peers: bool) -> Typed<Vec<(NodeId, Offer, u32)>> {
    stream!(StreamCall::Workers { asks_peers }, StreamResponse::Workers(workers) => workers)
}

pub(crate) fn place_tool(
    session: ContentId,
    place: Place,
    request: Request,
    terms: CallTerms,
) -> Typed<(Answer, Report)> {
    let call = Call::PlaceTool { session, place, request: Box::new(request), terms };
    typed!(call, Response::Stream(StreamResponse::Answer(answer, report)) => (*answer, *report))
}

pub(crate) fn take_call(offer: ContentId, key: ContentId) -> Typed<Option<TakenCall>> {
    typed!(Call::TakeTool { offer, key }, Response::Taken(call) => call)
}

/// For a node of version 13.
pub(crate) fn take_call_without_terms(
    offer: ContentId,
    key: ContentId,
) -> Typed<Option<TakenCall>> {
    stream!(StreamCall::Take { offer, key }, StreamResponse::Call(call) => {
        call.map(|(number, arguments)| TakenCall { number, arguments, ..TakenCall::default() })
    })
}

pub(crate) fn release_job(session: ContentId) -> Typed<()> {
    typed!(Call::ReleaseJob(session), Response::Done => ())
}

pub(crate) fn finish_call(offer: ContentId, number: u64, error: Option<String>) -> Typed<()> {
    stream!(StreamCall::Finish { offer, number, error }, StreamResponse::Outcome(_) => ())
}

// The fleet. A repetition would make a second invitation, or be refused.

pub(crate) fn names() -> Typed<BTreeMap<NodeId, String>> {
    typed!(Call::Names, Response::Names(names) => names)
}

pub(crate) fn absent() -> Typed<Vec<AbsentNode>> {
    typed!(Call::Absent, Response::Absent(nodes) => nodes)
}

pub(crate) fn invite(role: Role, uses: u32, lifetime: Duration) -> Typed<String> {
    typed!(Call::Invite(role, uses, lifetime), Response::Invitation(line) => line).once()
}

pub(crate) fn join(invitation: String) -> Typed<()> {
    typed!(Call::Join(invitation), Response::Done => ()).once()
}

pub(crate) fn expel(id_prefix: String) -> Typed<Expelled> {
    typed!(Call::Expel(id_prefix), Response::Expelled(expelled) => expelled).once()
}

/// A [`FleetCall`], which the node may refuse.
pub(crate) type Refusable<T> = Typed<Result<T, FleetRefusal>>;

macro_rules! fleet {
    ($call:expr, $response:pat => $value:expr) => {
        typed!(
            Call::Fleet($call),
            Response::Fleet($response) => Ok($value),
            Response::Fleet(FleetResponse::Refused(refusal)) => Err(refusal)
        )
    };
}

pub(crate) fn machines() -> Refusable<Vec<Machine>> {
    fleet!(FleetCall::Machines, FleetResponse::Machines(machines) => machines)
}

pub(crate) fn invitations() -> Refusable<Vec<OpenInvitation>> {
    fleet!(FleetCall::Invitations, FleetResponse::Invitations(open) => open)
}

pub(crate) fn invite_short_lived(
    uses: u32,
    lifetime: Duration,
    member_for: Duration,
) -> Refusable<String> {
    let call = FleetCall::InviteShortLived { uses, lifetime, member_for };
    fleet!(call, FleetResponse::Invitation(line) => line).once()
}

pub(crate) fn revoke(invitation: String) -> Refusable<Digest> {
    fleet!(FleetCall::Revoke(invitation), FleetResponse::Revoked(id) => id).once()
}

/// Also gives the machines that may be too old to obey.
pub(crate) fn expel_by_name(node: String, is_dry_run: bool) -> Refusable<(Expelled, Vec<Machine>)> {
    let call = FleetCall::Expel { node, is_dry_run };
    fleet!(call, FleetResponse::Expelled(expelled, doubtful) => (expelled, doubtful)).once()
}

pub(crate) fn set_administrator(node: String, is_one: bool) -> Refusable<NodeId> {
    let call = if is_one { FleetCall::Promote(node) } else { FleetCall::Demote(node) };
    fleet!(call, FleetResponse::Changed(node) => node).once()
}

/// Gives whether a member has confirmed it.
pub(crate) fn leave(is_forced: bool) -> Refusable<bool> {
    fleet!(FleetCall::Leave { is_forced }, FleetResponse::Left { is_heard } => is_heard).once()
}
