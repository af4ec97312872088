//! Has a request evaluated on this node or a peer, whichever has a free job.
//!
//! The chosen peer answers it like a request of its own, so leases still keep each evaluation
//! single. The answer is then fetched and verified like any other.
//!
//! `asker` has the side of the node that places a request, and `worker` that of its peer.
//! `payloads` carries large inputs between them, and `tools` reaches the process that offers a
//! tool.

mod asker;
#[cfg(feature = "gpu")]
mod device_class;
mod payloads;
mod tools;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;

use self::payloads::PayloadCache;
use self::tools::OfferedTool;
use super::{Node, NodeBuilder};
use crate::id::{ContentId, NodeId};
use crate::placement::{Bounds, CallTerms, DEVICE, Dispatcher, OPEN, Offer};
use crate::request::Name;

/// A node's settings and state for placement.
pub(super) struct Placement {
    jobs: u32,
    shared_jobs: u32,
    /// The name of a machine, or the start of its id.
    home: Option<String>,
    /// What members are granted.
    pub(super) capabilities: Vec<Name>,
    /// The most that a peer's wasm program gets.
    wasm_bounds: Bounds,
    state: Mutex<State>,
    payloads: PayloadCache,
    /// When the last complete round of asking for offers began. Locked during a round.
    offers_of: tokio::sync::Mutex<Option<Duration>>,
}

struct State {
    dispatcher: Dispatcher,
    /// Tells a waiting task its node.
    waiting: BTreeMap<u64, oneshot::Sender<NodeId>>,
    /// The tasks that take a job of this node, by request and number, and whether each is a peer's.
    here: BTreeMap<(ContentId, u64), bool>,
    /// The key in `here` that each session of a peer has got.
    sessions: BTreeMap<ContentId, (ContentId, u64)>,
    /// By the random name of each offer.
    tools: BTreeMap<ContentId, Arc<OfferedTool>>,
    /// Without a data directory: the device class that was last taken from one peer, or from any.
    #[cfg(feature = "gpu")]
    peer_classes: BTreeMap<Option<NodeId>, Name>,
    next_number: u64,
    /// When jobs were last handed out.
    assigned_at: Duration,
}

impl Placement {
    pub(super) fn new(me: NodeId, settings: &NodeBuilder) -> Self {
        let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let jobs = settings.jobs.unwrap_or_else(|| cores().try_into().unwrap_or(u32::MAX)).max(1);
        let defaults = [OPEN, DEVICE].into_iter().filter_map(|name| name.parse().ok());
        let mut capabilities: Vec<_> =
            defaults.chain(settings.granted_capabilities.clone()).collect();
        capabilities.retain(|name| !settings.withheld_capabilities.contains(name));
        #[cfg(feature = "wasm")]
        let wasm_bounds = {
            let limits = &settings.wasm_limits;
            let (timeout, memory, output) =
                (Some(limits.time), Some(limits.memory), Some(limits.output));
            Bounds { timeout, memory, output, cpu: limits.cpu, ..Bounds::default() }
        };
        #[cfg(not(feature = "wasm"))]
        let wasm_bounds = Bounds::default();
        let (waiting, here, tools) = Default::default();
        let state = State {
            dispatcher: Dispatcher::new(me, jobs),
            waiting,
            here,
            sessions: BTreeMap::new(),
            tools,
            #[cfg(feature = "gpu")]
            peer_classes: BTreeMap::new(),
            next_number: 0,
            assigned_at: Duration::ZERO,
        };
        Self {
            jobs,
            shared_jobs: settings.shared_jobs.unwrap_or(jobs.div_ceil(2)),
            home: settings.home.clone(),
            capabilities,
            wasm_bounds,
            state: Mutex::new(state),
            payloads: PayloadCache::default(),
            offers_of: tokio::sync::Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A task's number. Dropping it frees its job.
struct Ticket {
    node: Node,
    id: ContentId,
    number: u64,
    /// Empty unless the task is a tool's call.
    terms: CallTerms,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.node.dispatch(|state| {
            state.dispatcher.remove(self.number);
            state.waiting.remove(&self.number);
            state.sessions.retain(|_, (_, number)| *number != self.number);
            state.here.remove(&(self.id, self.number));
        });
    }
}

impl Node {
    fn ticket(&self, id: ContentId, terms: CallTerms) -> Ticket {
        let mut state = self.inner.placement.state();
        state.next_number += 1;
        Ticket { node: self.clone(), id, number: state.next_number, terms }
    }

    /// Changes the state, and then hands out the jobs that are free.
    fn dispatch<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.inner.placement.state();
        let result = change(&mut state);
        let now = self.inner.clock.now().0;
        state.assigned_at = now;
        for (number, node) in state.dispatcher.assign(now) {
            if let Some(task) = state.waiting.remove(&number) {
                let _ = task.send(node);
            }
        }
        result
    }

    /// Another node has the lease of a request, so the tasks that wait for it need no job. This is
    /// how two machines with the same list split it.
    pub(super) fn on_following(&self, id: ContentId) {
        self.inner.streams.wake_readers();
        self.dispatch(|state| {
            for ((_, number), _) in state.here.extract_if((id, 0)..=(id, u64::MAX), |_, _| true) {
                state.dispatcher.release(number);
            }
        });
    }

    /// Asks all members for their offers, unless a round has begun since this time.
    async fn update_offers(&self, since: Duration) {
        let mut offers_of = self.inner.placement.offers_of.lock().await;
        if offers_of.is_some_and(|began| began >= since) {
            return;
        }
        let began = self.inner.clock.now().0;
        let members = self.inspect(|driver| driver.fabric.live_peers().collect::<Vec<_>>()).await;
        let ask = async |peer| (peer, self.ask_offer(peer).await);
        let mut responses: FuturesUnordered<_> = members.into_iter().flatten().map(ask).collect();
        let mut offering = BTreeSet::new();
        while let Some((peer, offer)) = responses.next().await {
            if let Some(offer) = offer {
                offering.insert(peer);
                self.dispatch(|state| state.dispatcher.set_offer(peer, offer));
            }
        }
        self.dispatch(|state| state.dispatcher.keep_offers(&offering));
        *offers_of = Some(began);
    }

    /// This node and its members, each with its offer and the number of this node's tasks that it
    /// has. The offer of this node counts the jobs for its own callers.
    pub(super) async fn workers(&self, asks_peers: bool) -> Vec<(NodeId, Offer, u32)> {
        if asks_peers {
            self.update_offers(self.inner.clock.now().0).await;
        }
        let own = Offer { jobs: self.inner.placement.jobs, ..self.own_offer().await };
        let offer =
            |node, offer: &Offer| if node == self.id() { own.clone() } else { offer.clone() };
        let state = self.inner.placement.state();
        state.dispatcher.workers().map(|(node, it, tasks)| (node, offer(node, it), tasks)).collect()
    }
}
