//! Copies the list of a failure's inputs as soon as the node hears of the failure.
//!
//! Without its list, a failure ends the passes of all versions, and its signer may be gone by the
//! time of a lookup. The statement has the list's hash, so a node can record the list as its own
//! answer. That copy outlasts the signer's membership.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Node, spawn};
use crate::error::EvalError;
use crate::message::{Finding, ListHash, Refutation, Retraction};
use crate::reply::Reply;
use crate::request::{Accept, Class, Code, Engine, Program, Request, Terms};

/// Limit on the pages of statements whose lists are being copied. Others are left to lookups.
pub(super) const MAX_COPYING: usize = 256;
/// Older lists are left to lookups too, so that a new member does not fetch the whole history.
const MAX_AGE: Duration = Duration::from_hours(1);
/// The pause before each attempt. A statement may arrive before its list is announced.
const PAUSES_MILLIS: [u64; 4] = [0, 200, 1000, 10_000];

/// The question whose answer is the list with this hash.
pub(crate) fn list_request(list: ListHash) -> Result<Request, EvalError> {
    let key = Bytes::copy_from_slice(&list.0);
    let code = Code::Opaque { key, kind: "command-inputs".parse()?, version: 0 };
    let program = Program { engine: Engine::Tool, abi: 1, code, entry: String::new() };
    Ok(Request::new(program).class(Class::Portable))
}

impl Node {
    /// The lists of the new and recent failures in a peer's page that can count on this node.
    pub(super) fn lists_to_copy(&self, page: &[Retraction]) -> Vec<ListHash> {
        let earliest = Terms::earliest(self.unix_micros(), Some(MAX_AGE));
        let label = self.cassette().own_label();
        let new = page.iter().filter(|it| self.cassette().lacks_retraction(it));
        let failures = new.filter_map(Refutation::of).filter(|it| {
            it.finding == Finding::Failed
                && it.at >= earliest
                && it.list().names_list()
                && (it.of_anybody || label.is_none_or(|label| it.has_label(label)))
        });
        failures.map(|it| it.list()).collect()
    }

    /// Copies these lists in the background.
    pub(super) fn copy_lists(&self, mut lists: Vec<ListHash>) {
        if lists.is_empty() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.inner.copying_lists).try_acquire_owned() else { return };
        let node = self.clone();
        spawn(&self.inner.runtime, async move {
            let copy = async {
                for pause in PAUSES_MILLIS {
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    for list in std::mem::take(&mut lists) {
                        if let Err(error) = Box::pin(node.copy_list(list)).await {
                            tracing::debug!(%error, "the list of a failure is not copied");
                            lists.push(list);
                        }
                    }
                    if lists.is_empty() {
                        break;
                    }
                }
            };
            tokio::select! {
                biased;
                () = node.closed() => {}
                () = copy => {}
            }
            drop(permit);
        });
    }

    async fn copy_list(&self, list: ListHash) -> Result<(), EvalError> {
        let request = list_request(list)?;
        let id = request.id()?;
        let held = self.accepted_record(id, Accept::Only([].into())).await?;
        if held.is_some_and(|record| record.producer == self.id()) {
            return Ok(());
        }
        let found = self.get_accepted(id, Accept::Members).await?.reply;
        let reply = Reply { stdout: found.stdout, ..Reply::ok("") };
        if ListHash::of(reply.answer()) == list {
            self.record(request, reply).await?;
        }
        Ok(())
    }
}
