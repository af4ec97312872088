//! Runs a GPU program on another node if the node that was asked has no suitable device.
//!
//! The requesting node calls [`load_work`] and sends the resulting [`Work`], the program with its
//! inputs. The peer calls [`start`], records the answer and reports that it is done. The requester
//! then fetches the answer like any other recorded one.
//!
//! The fabric, the node's sans-IO state machine, chooses the peer and sends the messages. It gets
//! the results of both functions as an [`Input`].

use std::sync::Arc;
use std::time::Duration;

use super::NodeEffects;
use crate::error::EvalError;
use crate::eval::{Answer, Eval};
use crate::fabric::{FlightId, Input, PeerEvalId};
use crate::identity::Signer;
use crate::message::Work;
use crate::node::inputs::load;
use crate::node::records::ledger_error;
use crate::node::{Node, spawn};
use crate::record::Resolved;

/// How long an answer that was computed for a peer may take to become durable.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the program and the inputs of a request from the cassette, this node's store. The fabric
/// gets `None` if that fails. `flight` is its id for the pending request.
pub(super) fn load_work(effects: &mut NodeEffects, flight: FlightId, resolved: Arc<Resolved>) {
    let cassette = effects.cassette();
    effects.threads.run(
        move |_| Input::LoadedForPlacement(flight, None),
        move || {
            let loaded = load(&cassette, &resolved.request).ok();
            let work = loaded.map(|(code, inputs)| Work::new(&resolved.request, code, inputs));
            Input::LoadedForPlacement(flight, work)
        },
    );
}

/// Starts an evaluation for a peer. The fabric admits only a few at a time, so each may reserve
/// room for its result in the event queue with the same priority as a local caller.
pub(super) fn start(effects: &mut NodeEffects, id: PeerEvalId, work: Work) {
    let on_failure = move |error| Input::ComputedForPeer(id, Err(error));
    let Some(slot) = effects.threads.reserve(on_failure) else { return };
    let (node, signer) = (effects.node.clone(), Arc::clone(&effects.signer));
    let task = spawn(&effects.node.inner.runtime, async move {
        let result = evaluate_for_peer(&node, signer, work).await;
        slot.send(Input::ComputedForPeer(id, result));
    });
    effects.work_for_peers.insert(id, task.abort_handle());
}

/// Answers a peer's request as if a caller of this node had asked. Ends when peers can fetch the
/// answer.
async fn evaluate_for_peer(
    node: &Node,
    signer: Arc<dyn Signer>,
    work: Work,
) -> Result<(), EvalError> {
    node.check_takes_gpu_work()?;
    let Answer { id, recorded, .. } = node.eval(work.into_request()).await?;
    if !recorded {
        // Peers can fetch only recorded answers. On this error the requester tries another node.
        return Err(EvalError::Ledger("the answer could not be recorded".to_owned()));
    }
    let durable = async {
        loop {
            let (cassette, signer) = (node.cassette().clone(), Arc::clone(&signer));
            let look_up = move || cassette.answer_for_peer(id, &*signer).map_err(ledger_error);
            // An answer is served only once it is synced to disk, which takes a few milliseconds.
            if node.run_blocking(look_up).await?.is_some() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let timed_out = EvalError::Ledger("the answer does not become durable".to_owned());
    tokio::time::timeout(SYNC_TIMEOUT, durable).await.unwrap_or(Err(timed_out))
}
