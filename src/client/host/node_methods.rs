//! What a [`Host`] has in common with a [`Node`]: each has the methods of the other.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::client::Host;
use crate::client::connection::Connection;
use crate::client::{Policy, Redaction};
use crate::error::EvalError;
use crate::eval::{Answer, AnswerFuture, Eval};
use crate::evaluator::Evaluated;
use crate::evaluator::gpu::Devices;
use crate::id::{ContentId, Digest};
#[cfg(feature = "net")]
use crate::membership::Role;
use crate::node::control::{CallError, ClientError, calls};
#[cfg(feature = "net")]
use crate::node::status::{AbsentNode, Expelled};
use crate::node::status::{Holders, SlotStatus, Status};
#[cfg(feature = "net")]
use crate::node::{FleetError, Invitation};
use crate::node::{Forget, Node, block_on};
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
    /// The id of the node; see [`Node::id`].
    pub async fn id(&self) -> Result<crate::id::NodeId, EvalError> {
        match self.connection() {
            Connection::InProcess(node) => Ok(node.id()),
            #[cfg(all(unix, feature = "cli"))]
            Connection::Directory(_) => Ok(crate::client::directory::PRODUCER),
            Connection::OtherProcess(_) => Ok(self.status().await?.node),
        }
    }

    /// As [`Node::eval_blocking`]. Another thread must drive the runtime that opened this handle.
    pub fn eval_blocking(&self, request: Request) -> Result<Answer, EvalError> {
        block_on(self.eval(request))
    }

    /// A recorded answer of this node or a peer; see [`Node::get`]. It obeys [`Self::accept`].
    pub async fn get(&self, id: ContentId) -> Result<Answer, EvalError> {
        if let Some(accept) = self.accepted() {
            let get = calls::get_on_terms(id, Some(accept), crate::request::Terms::default());
            if let Some(answer) = self.call_if_known(get).await? {
                return Ok(answer);
            }
            // An older node knows no terms.
            let answer = self.inner.node.repeat(async |node| node.get(id).await).await?;
            if Box::pin(self.is_of_accepted_record(&answer)).await? {
                return Ok(answer);
            }
            return Err(EvalError::NotHeld { id, why: crate::error::NotHeld::Untrusted });
        }
        Ok(self.inner.node.repeat(async |node| node.get(id).await).await?)
    }

    /// Who gave an answer, when, and from what; see [`Node::explain`].
    pub async fn explain(&self, id: ContentId) -> Result<Record, EvalError> {
        Ok(self.call(calls::explain(id)).await?)
    }

    /// The other nodes that have an answer; see [`Node::holders`].
    pub async fn holders(&self, id: ContentId) -> Result<Holders, EvalError> {
        Ok(self.call(calls::holders(id)).await?)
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
        Ok(self.call(calls::record(request, evaluated)).await?)
    }

    /// Stops the node from serving the answer with this digest; see [`Node::retract`].
    pub async fn retract(&self, id: ContentId, answer: Digest) -> Result<(), EvalError> {
        Ok(self.call(calls::retract(id, answer)).await?)
    }

    /// Retracts answers, so that they are no longer served; see [`Node::forget`].
    pub async fn forget(&self, what: Forget) -> Result<Vec<ContentId>, EvalError> {
        Ok(self.call(calls::forget(what)).await?)
    }

    /// How many answers there are of each kind (such as a tool's name); see [`Node::kinds`].
    pub async fn kinds(&self) -> Result<BTreeMap<Name, u64>, EvalError> {
        Ok(self.call(calls::kinds()).await?)
    }

    /// Stores a payload of any length; see [`Node::write_payload`]. Fails with
    /// [`EvalError::Closed`] if the node's process exits meanwhile.
    pub async fn write_payload(
        &self,
        payload: impl AsyncRead + Unpin + Send,
    ) -> Result<BlobRef, EvalError> {
        self.inner.node.live_connection().await?.write_payload(payload).await
    }

    /// Copies a payload that the node holds into `to`. Fails with [`EvalError::Closed`] if the
    /// node's process exits meanwhile.
    pub async fn copy_payload(
        &self,
        blob: BlobRef,
        to: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), EvalError> {
        self.inner.node.live_connection().await?.copy_payload(blob, to).await
    }

    /// The status of the node, with its id; see [`Node::status`].
    pub async fn status(&self) -> Result<Status, EvalError> {
        Ok(self.call(calls::status()).await?)
    }

    /// The GPUs of the node, with the results of their tests.
    pub async fn devices(&self) -> Result<Devices, EvalError> {
        Ok(self.call(calls::devices()).await?)
    }

    /// The class of the best GPU at a place. A node without one takes that of a peer.
    #[cfg(all(feature = "cli", feature = "gpu"))]
    pub(crate) async fn device_class(
        &self,
        place: crate::placement::Place,
        accept: Option<Accept>,
    ) -> Result<Name, EvalError> {
        if let Some(class) = self.call_if_known(calls::device_class(place, accept)).await? {
            return Ok(class);
        }
        // An older node tells only of its own devices.
        let devices = self.devices().await?;
        let wanted = "any device".to_owned();
        let refusal = crate::error::Refusal::NoDevice { wanted, why: devices.summary() };
        Ok(devices.best_class().cloned().ok_or(refusal)?)
    }
}

/// Slots: wasm programs under a name. The node's process needs the feature `wasm`.
impl Host {
    /// Compiles a program and registers it under a name, or replaces the one with that name.
    pub async fn register_slot(&self, wanted: &Registration) -> Result<SlotStatus, SlotError> {
        let refused =
            |source| SlotError::Refused { slot: wanted.name.clone(), kind: wanted.kind, source };
        let response = self.call(calls::set_slot(wanted.clone())).await;
        response.map_err(|error| slot_error(error, refused))
    }

    /// Removes a slot. `false` if there was none.
    pub async fn evict_slot(&self, name: &Name) -> Result<bool, SlotError> {
        let stays =
            |error: EvalError| SlotError::NotKept { slot: name.clone(), why: error.to_string() };
        let response = self.call(calls::remove_slot(name.clone())).await;
        response.map_err(|error| slot_error(error, stays))
    }

    /// Registers all of these programs and removes every other slot. If one of them is refused,
    /// nothing changes. An error that concerns no single slot names the slot `all`.
    pub async fn reconcile_slots(&self, wanted: &[Registration]) -> Result<Reconciled, SlotError> {
        let unchanged = |error: EvalError| SlotError::NotKept {
            slot: "all".parse().expect("a name"),
            why: error.to_string(),
        };
        let response = self.call(calls::reconcile_slots(wanted.to_vec())).await;
        response.map_err(|error| slot_error(error, unchanged))
    }

    /// The slots of the node, by name.
    pub async fn slots(&self) -> Result<Vec<SlotStatus>, EvalError> {
        Ok(self.call(calls::slots()).await?)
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
        let response = self.call(calls::call_slot(name.clone(), kind, args, input)).await;
        response.map_err(|error| slot_error(error, failed))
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
        self.call(calls::invite(role, uses, lifetime)).await.map_err(fleet_error)?.parse()
    }

    /// Has the node join a fleet; see [`Node::join`].
    pub async fn join(&self, invitation: &Invitation) -> Result<(), FleetError> {
        self.call(calls::join(invitation.to_string())).await.map_err(fleet_error)
    }

    /// Expels the node whose id starts with `id_prefix`; see [`Node::expel`].
    pub async fn expel(&self, id_prefix: &str) -> Result<Expelled, FleetError> {
        self.call(calls::expel(id_prefix.to_owned())).await.map_err(fleet_error)
    }

    /// The nodes of the fleet that are not connected; see [`Node::absent`].
    pub async fn absent(&self) -> Result<Vec<AbsentNode>, FleetError> {
        self.call(calls::absent()).await.map_err(fleet_error)
    }
}

fn slot_error(error: ClientError, wrap: impl FnOnce(EvalError) -> SlotError) -> SlotError {
    match error {
        ClientError::Call(CallError::Slot(error)) => error,
        other => wrap(other.into()),
    }
}

#[cfg(feature = "net")]
fn fleet_error(error: ClientError) -> FleetError {
    match error {
        ClientError::Call(CallError::Fleet(error)) => error,
        other => EvalError::from(other).into(),
    }
}
