//! [`Relay`]: a gate in front of whatever answers requests.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::client::Host;
use crate::error::{EvalError, Refusal};
use crate::eval::{Answer, AnswerFuture, Eval};
use crate::id::NodeId;
use crate::node::status::PeerState;
use crate::request::{Name, Request};

/// Passes requests on to another [`Eval`], or to [one peer](crate::Node::relay_to), if it allows
/// all their capabilities. Behind [`Node::cached`](crate::Node::cached) that is also checked for
/// hits, and hits need no connection.
pub struct Relay {
    target: Target,
    allowed: BTreeSet<Name>,
    is_disconnected: AtomicBool,
}

enum Target {
    /// With whether its last request found it closed.
    Local(Box<dyn Eval>, AtomicBool),
    Peer(Host, NodeId),
}

/// Whether a [`Relay`] reaches its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RelayState {
    /// Requests pass.
    Connected,
    /// The target is away. The node keeps dialling a peer; a local target is tried again with the
    /// next request.
    Reconnecting,
    /// [`Relay::disconnect`] was called, or the peer is not in the fleet.
    Disconnected,
}

impl Relay {
    /// A relay to something in this process. It allows no capability yet.
    pub fn new(inner: impl Eval + 'static) -> Self {
        Self::to(Target::Local(Box::new(inner), AtomicBool::new(false)))
    }

    pub(super) fn to_peer(host: Host, peer: NodeId) -> Self {
        Self::to(Target::Peer(host, peer))
    }

    fn to(target: Target) -> Self {
        Self { target, allowed: BTreeSet::new(), is_disconnected: AtomicBool::new(false) }
    }

    /// Lets requests with this capability pass.
    #[must_use]
    pub fn allow(mut self, capability: Name) -> Self {
        self.allowed.insert(capability);
        self
    }

    /// Passes no request on until [`Self::connect`].
    pub fn disconnect(&self) {
        self.is_disconnected.store(true, Ordering::Relaxed);
    }

    /// Undoes [`Self::disconnect`].
    pub fn connect(&self) {
        self.is_disconnected.store(false, Ordering::Relaxed);
    }

    /// Whether requests reach the target.
    pub async fn state(&self) -> RelayState {
        match &self.target {
            _ if self.is_disconnected.load(Ordering::Relaxed) => RelayState::Disconnected,
            Target::Local(_, is_away) if is_away.load(Ordering::Relaxed) => {
                RelayState::Reconnecting
            }
            Target::Local(..) => RelayState::Connected,
            Target::Peer(host, peer) => state_of(host, *peer).await,
        }
    }

    async fn pass_on(&self, request: Request) -> Result<Answer, EvalError> {
        self.admit(&request)?;
        let away = |state| Err(EvalError::Failed(format!("the relay is {state}")));
        match (&self.target, self.state().await) {
            (_, RelayState::Disconnected) => away("disconnected"),
            (Target::Peer(..), RelayState::Reconnecting) => away("reconnecting"),
            (Target::Peer(host, peer), _) => host.ask(request).on(*peer).await,
            (Target::Local(inner, is_away), _) => {
                let answer = inner.eval(request).await;
                is_away.store(matches!(answer, Err(EvalError::Closed)), Ordering::Relaxed);
                answer
            }
        }
    }
}

async fn state_of(host: &Host, peer: NodeId) -> RelayState {
    let Ok(status) = host.status().await else { return RelayState::Reconnecting };
    match status.peers.iter().find(|it| it.node == peer) {
        Some(found) if found.role.is_none() => RelayState::Disconnected,
        Some(found) if found.state == PeerState::Dead => RelayState::Reconnecting,
        Some(_) => RelayState::Connected,
        #[cfg(feature = "net")]
        None if host.absent().await.is_ok_and(|all| all.iter().any(|it| it.node == peer)) => {
            RelayState::Reconnecting
        }
        None => RelayState::Disconnected,
    }
}

impl Eval for Relay {
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        if let Some(refused) = request.capabilities.difference(&self.allowed).next() {
            return Err(Refusal::Capability(refused.to_string()).into());
        }
        // The requests whose outputs are inputs pass this relay, too.
        for source in request.inputs.values() {
            if let crate::request::Source::Output(inner, _) = source {
                self.admit(inner)?;
            }
        }
        match &self.target {
            Target::Local(inner, _) => inner.admit(request),
            Target::Peer(..) => Ok(()),
        }
    }

    fn eval(&self, request: Request) -> AnswerFuture<'_> {
        Box::pin(self.pass_on(request))
    }
}
