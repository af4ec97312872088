//! What a [`Host`] has in common with a [`Node`]: each has the methods of the other.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::client::Connection;
use crate::client::Host;
use crate::client::{Policy, Redaction};
use crate::error::EvalError;
use crate::eval::{Answer, AnswerFuture, Eval};
use crate::evaluator::Evaluated;
use crate::evaluator::gpu::Devices;
use crate::id::{ContentId, Digest};
#[cfg(feature = "net")]
use crate::membership::Role;
#[cfg(feature = "net")]
use crate::node::Invitation;
use crate::node::control::{Call, CallError, ClientError, Response};
#[cfg(feature = "net")]
use crate::node::status::{AbsentNode, Expelled};
use crate::node::status::{Holders, SlotStatus, Status};
use crate::node::{FleetError, Forget, Node, block_on};
use crate::record::Record;
use crate::reply::{BlobRef, Reply};
use crate::request::{Accept, Name, Request};
use crate::slot::{Reconciled, Registration, SlotError, SlotKind};

impl Node {
    /// A handle whose tools and notes have a caching policy; see [`Host::with`].
    #[must_use]
    pub fn with(&self, policy: Policy) -> Host {
        Host::from(self.clone()).with(policy)
    }

    /// A handle whose tools use no older answer; see [`Host::max_age`].
    #[must_use]
    pub fn max_age(&self, age: Duration) -> Host {
        Host::from(self.clone()).max_age(age)
    }

    /// A handle that uses only the answers of some nodes; see [`Host::accept`].
    #[must_use]
    pub fn accept(&self, accept: Accept) -> Host {
        Host::from(self.clone()).accept(accept)
    }

    /// A handle whose tools and notes are in a namespace; see [`Host::scope`].
    #[must_use]
    pub fn scope(&self, scope: Name) -> Host {
        Host::from(self.clone()).scope(scope)
    }

    /// A handle whose tools and notes have another redaction; see [`Host::redaction`].
    #[must_use]
    pub fn redaction(&self, redaction: Redaction) -> Host {
        Host::from(self.clone()).redaction(redaction)
    }

    /// As [`Self::shutdown`], for async code: running tools get their ten seconds on any runtime.
    pub async fn close(self) {
        Host::from(self).close().await;
    }
}

impl Eval for Host {
    /// Checks only that the request is well-formed. The node checks the rest when it is asked.
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        request.canonical().map(drop).map_err(Into::into)
    }

    /// Of the settings of this handle only [`Host::accept`] applies, and only to a request that has
    /// no such option. If the node's process exits, the request goes to its successor.
    fn eval(&self, request: Request) -> AnswerFuture<'_> {
        let has_own = request.options.accept.is_some();
        Box::pin(self.answer(if has_own { request } else { self.apply_accept(request) }))
    }
}

/// Programs and their answers.
impl Host {
    /// As [`Node::eval_blocking`]. Another thread must drive the runtime that opened this handle.
    pub fn eval_blocking(&self, request: Request) -> Result<Answer, EvalError> {
        block_on(self.eval(request))
    }

    /// A recorded answer of this node or a peer; see [`Node::get`].
    pub async fn get(&self, id: ContentId) -> Result<Answer, EvalError> {
        self.with_failover(async |node| Ok(node.get(id).await?)).await
    }

    /// Who gave an answer, when, and from what; see [`Node::explain`].
    pub async fn explain(&self, id: ContentId) -> Result<Record, EvalError> {
        match self.call(Call::Explain(id)).await.map_err(eval_error)? {
            Response::Explained(record) => Ok(*record),
            other => Err(unexpected(&other)),
        }
    }

    /// The other nodes that have an answer; see [`Node::holders`].
    pub async fn holders(&self, id: ContentId) -> Result<Holders, EvalError> {
        match self.call(Call::Holders(id)).await.map_err(eval_error)? {
            Response::Holders(holders) => Ok(holders),
            other => Err(unexpected(&other)),
        }
    }

    /// Records a reply that was made elsewhere; see [`Node::record`].
    pub async fn record(&self, request: Request, reply: Reply) -> Result<ContentId, EvalError> {
        self.record_evaluated(request, reply.into()).await
    }

    /// As [`Self::record`], with what the evaluation depended on.
    pub(crate) async fn record_evaluated(
        &self,
        request: Request,
        evaluated: Evaluated,
    ) -> Result<ContentId, EvalError> {
        match self.call(Call::Record(Box::new((request, evaluated)))).await.map_err(eval_error)? {
            Response::Recorded(id) => Ok(id),
            other => Err(unexpected(&other)),
        }
    }

    /// Stops the node from serving the answer with this digest; see [`Node::retract`].
    pub async fn retract(&self, id: ContentId, answer: Digest) -> Result<(), EvalError> {
        self.call(Call::Retract(id, answer)).await.map(drop).map_err(eval_error)
    }

    /// Retracts answers, so that they are no longer served; see [`Node::forget`].
    pub async fn forget(&self, what: Forget) -> Result<Vec<ContentId>, EvalError> {
        match self.call(Call::Forget(what)).await.map_err(eval_error)? {
            Response::Forgotten(ids) => Ok(ids),
            other => Err(unexpected(&other)),
        }
    }

    /// How many answers there are of each kind (such as a tool's name); see [`Node::kinds`].
    pub async fn kinds(&self) -> Result<BTreeMap<Name, u64>, EvalError> {
        match self.call(Call::Kinds).await.map_err(eval_error)? {
            Response::Kinds(kinds) => Ok(kinds),
            other => Err(unexpected(&other)),
        }
    }

    /// Stores a payload of any length; see [`Node::write_payload`]. Fails with
    /// [`EvalError::Closed`] if the node's process exits meanwhile.
    pub async fn write_payload(
        &self,
        payload: impl AsyncRead + Unpin + Send,
    ) -> Result<BlobRef, EvalError> {
        self.live_connection().await?.write_payload(payload).await
    }

    /// Copies a payload that the node holds into `to`. Fails with [`EvalError::Closed`] if the
    /// node's process exits meanwhile.
    pub async fn copy_payload(
        &self,
        blob: BlobRef,
        to: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), EvalError> {
        self.live_connection().await?.copy_payload(blob, to).await
    }

    /// The status of the node, with its id; see [`Node::status`].
    pub async fn status(&self) -> Result<Status, EvalError> {
        match self.call(Call::Status).await.map_err(eval_error)? {
            Response::Status(status) => Ok(*status),
            other => Err(unexpected(&other)),
        }
    }

    /// The GPUs of the node, with the results of their tests.
    pub async fn devices(&self) -> Result<Devices, EvalError> {
        match self.call(Call::Devices).await.map_err(eval_error)? {
            Response::Devices(devices) => Ok(*devices),
            other => Err(unexpected(&other)),
        }
    }
}

/// Slots: wasm programs under a name. The node's process needs the feature `wasm`.
impl Host {
    /// Compiles a program and registers it under a name, or replaces the one with that name.
    pub async fn register_slot(&self, wanted: &Registration) -> Result<SlotStatus, SlotError> {
        let refused =
            |source| SlotError::Refused { slot: wanted.name.clone(), kind: wanted.kind, source };
        let response = self.call(Call::SetSlot(Box::new(wanted.clone()))).await;
        match response.map_err(|error| slot_error(error, refused))? {
            Response::Slot(slot) => Ok(*slot),
            other => Err(refused(unexpected(&other))),
        }
    }

    /// Removes a slot. `false` if there was none.
    pub async fn evict_slot(&self, name: &Name) -> Result<bool, SlotError> {
        let stays =
            |error: EvalError| SlotError::NotKept { slot: name.clone(), why: error.to_string() };
        let response = self.call(Call::RemoveSlot(name.clone())).await;
        match response.map_err(|error| slot_error(error, stays))? {
            Response::SlotRemoved(existed) => Ok(existed),
            other => Err(stays(unexpected(&other))),
        }
    }

    /// Registers all of these programs and removes every other slot. If one of them is refused,
    /// nothing changes. An error that concerns no single slot names the slot `all`.
    pub async fn reconcile_slots(&self, wanted: &[Registration]) -> Result<Reconciled, SlotError> {
        let unchanged = |error: EvalError| SlotError::NotKept {
            slot: "all".parse().expect("a name"),
            why: error.to_string(),
        };
        let response = self.call(Call::ReconcileSlots(wanted.to_vec())).await;
        match response.map_err(|error| slot_error(error, unchanged))? {
            Response::Reconciled(changes) => Ok(changes),
            other => Err(unchanged(unexpected(&other))),
        }
    }

    /// The slots of the node, by name.
    pub async fn slots(&self) -> Result<Vec<SlotStatus>, EvalError> {
        match self.call(Call::Slots).await.map_err(eval_error)? {
            Response::Slots(slots) => Ok(slots),
            other => Err(unexpected(&other)),
        }
    }

    /// Calls the program in a slot. `args` are for slots that hold a WASI command. Fails if `kind`
    /// is given and the slot is of another kind.
    pub async fn call_slot(
        &self,
        name: &Name,
        kind: Option<SlotKind>,
        args: Vec<String>,
        input: Option<Bytes>,
    ) -> Result<Answer, SlotError> {
        let called_as = kind.unwrap_or(SlotKind::Command);
        let failed = |source| SlotError::Call { slot: name.clone(), kind: called_as, source };
        let response = self.call(Call::Invoke { slot: name.clone(), kind, args, input }).await;
        match response.map_err(|error| slot_error(error, failed))? {
            Response::Answer(answer) => Ok(*answer),
            other => Err(failed(unexpected(&other))),
        }
    }
}

/// The fleet.
#[cfg(feature = "net")]
impl Host {
    /// Makes an invitation to the node's fleet; see [`Node::invite`].
    pub async fn invite(
        &self,
        role: Role,
        uses: u32,
        lifetime: Duration,
    ) -> Result<Invitation, FleetError> {
        match self.call(Call::Invite(role, uses, lifetime)).await.map_err(fleet_error)? {
            Response::Invitation(line) => line.parse(),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Has the node join a fleet; see [`Node::join`].
    pub async fn join(&self, invitation: &Invitation) -> Result<(), FleetError> {
        self.call(Call::Join(invitation.to_string())).await.map(drop).map_err(fleet_error)
    }

    /// Expels the node whose id starts with `id_prefix`; see [`Node::expel`].
    pub async fn expel(&self, id_prefix: &str) -> Result<Expelled, FleetError> {
        match self.call(Call::Expel(id_prefix.to_owned())).await.map_err(fleet_error)? {
            Response::Expelled(expelled) => Ok(expelled),
            other => Err(unexpected(&other).into()),
        }
    }

    /// The nodes of the fleet that are not connected; see [`Node::absent`].
    pub async fn absent(&self) -> Result<Vec<AbsentNode>, FleetError> {
        match self.call(Call::Absent).await.map_err(fleet_error)? {
            Response::Absent(nodes) => Ok(nodes),
            other => Err(unexpected(&other).into()),
        }
    }
}

impl Host {
    /// Makes a call, and again on the node's successor if the node has stopped.
    pub(super) async fn call(&self, call: Call) -> Result<Response, CallError> {
        let attempt = |node: Connection| {
            let call = call.clone();
            async move {
                match node.call(call).await {
                    Ok(response) => Ok(Ok(response)),
                    Err(ClientError::Call(
                        CallError::Eval(error)
                        | CallError::Fleet(FleetError::Node(error))
                        | CallError::Slot(SlotError::Call {
                            source: error @ EvalError::Closed, ..
                        }),
                    )) => Err(error),
                    Err(ClientError::Call(error)) => Ok(Err(error)),
                    Err(error) => Err(error.into()),
                }
            }
        };
        self.with_failover(attempt).await?
    }

    /// A connection that has just worked, for an operation that cannot be repeated.
    async fn live_connection(&self) -> Result<Connection, EvalError> {
        self.status().await?;
        Ok(self.connection())
    }
}

pub(super) fn unexpected(response: &Response) -> EvalError {
    EvalError::Failed(format!("unexpected response from the node: {response:?}"))
}

pub(super) fn eval_error(error: CallError) -> EvalError {
    ClientError::Call(error).into()
}

fn slot_error(error: CallError, wrap: impl FnOnce(EvalError) -> SlotError) -> SlotError {
    match error {
        CallError::Slot(error) => error,
        other => wrap(eval_error(other)),
    }
}

#[cfg(feature = "net")]
fn fleet_error(error: CallError) -> FleetError {
    match error {
        CallError::Fleet(error) => error,
        other => eval_error(other).into(),
    }
}
