//! The streams of a simulated node: evaluations write into spools, and callers pull from them.
//!
//! The spool, the receiver, the replay, the frames and the fabric's choice of the producer are
//! those of a real node. The timers between them stand in for the tasks of `node::streams`.

mod producer;
mod reader;

use std::collections::BTreeMap;
use std::time::Duration;

use self::producer::{Running, Waiting};
use self::reader::Reader;
use super::Node;
use super::effects::NodeEffects;
use crate::fabric::CallerId;
use crate::id::ContentId;
use crate::sim::event::{Event, StreamEvent};
use crate::sim::rng::Rng;
use crate::sim::shared::Shared;
use crate::stream::Timeline;
use crate::stream::protocol::{Caller, Op, Outcome, StreamMessage};

/// How long an operation waits for its stream, or for news of it.
const POLL_TIME: Duration = Duration::from_secs(1);

pub(super) struct Streams {
    rng: Rng,
    /// By index in `History::evaluations`.
    running: BTreeMap<usize, Running>,
    /// The timeline of the latest evaluation here, which need not be that of the answer.
    timelines: BTreeMap<ContentId, Timeline>,
    /// The reads of peers that have found nothing yet.
    waiting: Vec<Waiting>,
    readers: BTreeMap<CallerId, Reader>,
    next_number: u64,
}

impl Streams {
    pub(super) fn new(rng: Rng, first_number: u64) -> Self {
        Self {
            rng,
            running: BTreeMap::new(),
            timelines: BTreeMap::new(),
            waiting: Vec::new(),
            readers: BTreeMap::new(),
            next_number: first_number,
        }
    }
}

impl Node {
    pub(in crate::sim) fn on_stream_event(&mut self, shared: &mut Shared, event: StreamEvent) {
        let mut effects = NodeEffects { state: &mut self.state, shared };
        match event {
            StreamEvent::Write(evaluation, channel, bytes) => {
                effects.write_output(evaluation, channel, &bytes);
            }
            StreamEvent::Pull(caller) => effects.begin_pull(caller),
            StreamEvent::Unanswered(peer, number) => {
                effects.on_peer_outcome(peer, number, Outcome::Lost);
            }
            StreamEvent::Expired(peer, number) => effects.expire_read(peer, number),
        }
        self.advance_streams(shared);
    }

    /// Tries again all reads that wait.
    pub(super) fn advance_streams(&mut self, shared: &mut Shared) {
        let mut effects = NodeEffects { state: &mut self.state, shared };
        effects.serve_peers();
        effects.serve_readers(&self.fabric);
    }
}

impl NodeEffects<'_> {
    pub(super) fn on_stream_message(&mut self, from: Caller, message: StreamMessage) {
        let (Caller::Member(peer) | Caller::Reader(peer)) = from else { return };
        match message {
            StreamMessage::Outcome(number, outcome) => self.on_peer_outcome(peer, number, outcome),
            StreamMessage::ToolOp(number, _, op) => {
                self.respond(peer, number, Outcome::Refused(op.plain().capability()));
            }
            StreamMessage::Op(number, id, op) => match op {
                Op::Next(cursor) if op.is_allowed(from, &[]) => {
                    self.begin_read(Waiting { peer, number, id, cursor });
                }
                _ => self.respond(peer, number, Outcome::Refused(op.capability())),
            },
        }
    }

    fn set_timer(&mut self, delay: Duration, event: StreamEvent) {
        self.shared.queue.schedule_after(delay, Event::Stream(self.state.incarnation, event));
    }
}
