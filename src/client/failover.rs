//! What happens to calls when the process of their node ends. This is the only place that knows.
//!
//! One caller connects to the successor, or starts it, while the others wait. Then each makes its
//! call again, unless the call is one that must not be carried out twice.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::runtime::Handle;

use super::connection::Connection;
use super::silence::sleep;
use crate::error::EvalError;
use crate::node::control::{Call, CallError, ClientError, Response};
use crate::node::{FleetError, spawn};
use crate::slot::SlotError;

/// How often one operation goes on to a new node. One that is stopping may be reached repeatedly.
const MAX_FAILOVERS: u32 = 16;
/// The pause before a failover, times the number of those before it.
const FAILOVER_PAUSE: Duration = Duration::from_millis(50);

/// Connects with the successor of a node, or starts it. The error is a text for the log.
pub(crate) type Reconnect =
    Box<dyn Fn() -> BoxFuture<'static, Result<Connection, String>> + Send + Sync>;

/// The connection with whichever process runs the node at the moment.
pub(super) struct Failover {
    /// The async runtime for callers who have none.
    runtime: Handle,
    shared: Arc<Shared>,
    /// Each operation that waits for the node of another process holds a clone.
    pub(super) waiting: Arc<()>,
}

struct Shared {
    /// `None` if the node has no successor.
    reconnect: Option<Reconnect>,
    current: Mutex<Current>,
    /// Locked during a failover, so that only one caller performs it.
    replacing: tokio::sync::Mutex<()>,
}

#[derive(Clone)]
struct Current {
    connection: Connection,
    /// The number of failovers so far.
    generation: u64,
}

impl Failover {
    pub(super) fn new(runtime: Handle, connection: Connection, next: Option<Reconnect>) -> Self {
        let current = Mutex::new(Current { connection, generation: 0 });
        let shared = Shared { reconnect: next, current, replacing: tokio::sync::Mutex::default() };
        Self { runtime, shared: Arc::new(shared), waiting: Arc::default() }
    }

    /// The present connection. Its node may have ended.
    pub(super) fn connection(&self) -> Connection {
        self.shared.current().connection.clone()
    }

    /// The number of failovers so far.
    pub(super) fn generation(&self) -> u64 {
        self.shared.current().generation
    }

    pub(super) async fn call(
        &self,
        call: Call,
        is_repeatable: bool,
    ) -> Result<Response, ClientError> {
        if is_repeatable {
            self.repeat(async |node| node.call(call.clone()).await).await
        } else {
            self.live_connection().await?.call(call).await
        }
    }

    /// A connection that has just worked, for an operation that cannot be repeated.
    pub(super) async fn live_connection(&self) -> Result<Connection, ClientError> {
        self.repeat(async |node| {
            if node.local().is_none() {
                // The cheapest call, or else one that every version knows.
                match node.call(Call::Commit).await {
                    Err(ClientError::OtherVersion { .. }) => node.call(Call::Status).await?,
                    response => response?,
                };
            }
            Ok(node)
        })
        .await
    }

    /// Runs an operation on the node, and again on its successor if the node's process has ended.
    pub(super) async fn repeat<T, F>(
        &self,
        operation: impl Fn(Connection) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let mut failovers = 0;
        loop {
            let Current { connection, generation } = self.shared.current().clone();
            let is_other_process = connection.local().is_none();
            let _waiting = is_other_process.then(|| Arc::clone(&self.waiting));
            let result = operation(connection).await;
            let is_lost = is_other_process && result.as_ref().is_err_and(has_node_ended);
            if !is_lost || failovers == MAX_FAILOVERS {
                return result;
            }
            sleep(&self.runtime, FAILOVER_PAUSE * failovers).await;
            if !self.replace(generation).await {
                return result;
            }
            failovers += 1;
        }
    }

    /// Replaces the connection of this generation. Returns whether a node is available.
    async fn replace(&self, failed_generation: u64) -> bool {
        // A task does it, so that a caller who gives up or is not polled holds up no other. And
        // connecting needs tokio, which the caller's thread may not have.
        let runtime = Handle::try_current().unwrap_or_else(|_| self.runtime.clone());
        let replacing = Arc::clone(&self.shared).replace(failed_generation);
        spawn(&runtime, replacing).await.unwrap_or(false)
    }
}

impl Shared {
    fn current(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn replace(self: Arc<Self>, failed_generation: u64) -> bool {
        let Some(reconnect) = &self.reconnect else { return false };
        let _alone = self.replacing.lock().await;
        if self.current().generation != failed_generation {
            // Another caller has already failed over.
            return true;
        }
        tracing::debug!("the node has ended; connecting to its successor");
        match reconnect().await {
            Ok(connection) => {
                *self.current() = Current { connection, generation: failed_generation + 1 };
                true
            }
            Err(error) => {
                tracing::warn!(%error, "the node has ended, and has no successor");
                false
            }
        }
    }
}

/// Whether the connection broke, or the node said that it is stopping.
fn has_node_ended(error: &ClientError) -> bool {
    match error {
        ClientError::Broken { .. } | ClientError::NotRunning(_) => true,
        ClientError::Call(
            CallError::Eval(cause)
            | CallError::Fleet(FleetError::Node(cause))
            | CallError::Slot(
                SlotError::Call { source: cause, .. } | SlotError::Refused { source: cause, .. },
            ),
        ) => *cause == EvalError::Closed,
        _ => false,
    }
}
