//! The items of a running tool.
//!
//! They are kept in a spool of the run's own, which its caller reads directly. If the tool runs for
//! other callers too, they are also sent to the node. In the end they are part of the reply.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use crate::client::Host;
use crate::error::EvalError;
use crate::evaluator::live::Live;
use crate::id::{ContentId, NodeId};
use crate::node::control::calls;
use crate::node::streams::Items;
use crate::stream::protocol::{Cursor, Outcome, RunName};
use crate::stream::{Limits, Profile, Spool};

/// The items of one run of a tool.
#[derive(Debug, Clone)]
pub(super) struct Emitted(pub(super) Arc<Live>);

impl Default for Emitted {
    fn default() -> Self {
        Self(Live::new(Spool::new(OWN_RUN, Limits::default()), None, false))
    }
}

/// The name of an evaluation that no node has named.
const OWN_RUN: RunName = RunName { node: NodeId::from_bytes([0; 32]), number: 0 };

/// Who may read the items of a run, besides its own caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// The tool has used something that is not in its question, and may differ for other callers.
    Nobody,
    /// Its result could not be recorded if it ended now.
    ThisMachine,
    Fleet,
}

/// The tools of other programs whose last run has turned out not to hold for every caller. Those
/// cannot take back items, so they get none of the next run before its end.
#[derive(Default)]
pub(super) struct Unshared(Mutex<BTreeSet<String>>);

impl Unshared {
    pub(super) fn of(host: &Host) -> Arc<Self> {
        host.tool_definitions().get()
    }

    pub(super) fn has(&self, tool: &str) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(tool)
    }

    pub(super) fn set(&self, tool: &str, is_unshared: bool) {
        let mut tools = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if is_unshared {
            tools.insert(tool.to_owned());
        } else {
            tools.remove(tool);
        }
    }
}

/// The questions for which other programs are running a generator.
#[derive(Default)]
pub(super) struct Generators(Mutex<Vec<Weak<ContentId>>>);

impl Generators {
    pub(super) fn of(host: &Host) -> Arc<Self> {
        host.tool_definitions().get()
    }

    /// Has the question until the result is dropped.
    pub(super) fn add(&self, id: ContentId) -> Arc<ContentId> {
        let id = Arc::new(id);
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&id));
        id
    }

    pub(super) fn has(&self, id: ContentId) -> bool {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter_map(Weak::upgrade).any(|it| *it == id)
    }
}

/// Sends a tool's items to the node that has granted the claim to `id`, for as long as they have an
/// audience. Never completes.
pub(super) async fn forward<T>(
    host: &Host,
    id: ContentId,
    live: &Live,
    audience: impl Fn() -> Audience,
) -> T {
    let mut writer = None;
    let mut cursor =
        Cursor { run: Some(OWN_RUN), position: 0, credit: !0, profile: Profile::Preview };
    while let Some(Outcome::Chunks(batch)) = live.read(&cursor).await
        && !batch.pieces.is_empty()
        && let audience = audience()
        && audience != Audience::Nobody
    {
        let random = || crate::node::random().map_or(0, u64::from_le_bytes);
        let encoded = batch.pieces.into_iter().map(|piece| piece.data).collect();
        let (writer, is_shared) = (*writer.get_or_insert_with(random), audience == Audience::Fleet);
        let items = Items { id, writer, first: cursor.position, encoded, is_shared };
        match host.call(calls::emit(items)).await.map_err(EvalError::from) {
            Ok(count) => cursor.position = count,
            // After a failover the claim is renewed in a moment.
            Err(EvalError::CLAIM_UNKNOWN) if host.sleep(RENEWAL_PAUSE).await => {}
            Err(_) => break,
        }
    }
    std::future::pending().await
}

const RENEWAL_PAUSE: Duration = Duration::from_millis(100);
