//! Tests of one fabric: the test moves the clock, gives all inputs and looks at all outputs.
//!
//! How many fabrics work together is tested in the simulator.

#![expect(
    clippy::unchecked_time_subtraction,
    reason = "a script knows its own times; a wrong one shall panic"
)]

mod asks;
mod departed;
mod extensions;
mod fleet;
mod flights;
mod hostile;
mod leases;
mod logs;
mod members;
mod overlay;
mod placement;
mod roles;
mod transfers;

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::error::EvalError;
use crate::id::EpochId;
use crate::identity::{Ed25519, Identity, Signature, Signer};
use crate::limits::INLINE_REPLY;
use crate::membership::Role;
use crate::message::{
    Announcement, Batch, Lease, LogItem, Manifest, NO_PONG, OLDEST_PROTOCOL, PROTOCOL, chain_start,
};
use crate::proof::{Evidence, Hash, Head, OBSERVED, SignedHead, leaf_hash};
use crate::record::{Observation, Record, Resolved};
use crate::reply::{Payload, Reply};
use crate::request::{Accept, AnswerFrom, Program, Request};
use crate::verified::VerifiedReply;

/// A peer that the test plays: its identity and its log.
struct Remote {
    me: Identity,
    epoch: EpochStart,
    chain: Hash,
    items: Vec<LogItem>,
}

impl Remote {
    fn new(seed: u8) -> Self {
        let me = Identity::from_seed([seed; 32]);
        let epoch = EpochStart { epoch: EpochId::from_bytes([seed; 16]), start: 0 };
        Self { chain: chain_start(me.node(), epoch.epoch), me, epoch, items: Vec::new() }
    }

    fn node(&self) -> NodeId {
        self.me.node()
    }

    fn hello(&self) -> Message {
        let length = self.items.len() as u64;
        Message::Hello {
            newest: PROTOCOL,
            oldest: OLDEST_PROTOCOL,
            lineage: vec![self.epoch],
            length,
        }
    }

    fn batch(&self, first: u64, items: Vec<LogItem>) -> Batch {
        let length = first + items.len() as u64;
        let head = Head { node: self.node(), epoch: self.epoch.epoch, length, root: [0; 32] };
        Batch { first, items, head }
    }

    /// Appends facts to its log and announces them.
    fn announce(&mut self, questions: &[ContentId]) -> Arc<Announcement> {
        let fact = |id: &ContentId| LogItem::Fact {
            question: id.fingerprint().to_le_bytes(),
            answer: [1; 8],
        };
        self.append(questions.iter().map(fact).collect())
    }

    /// Appends items of one position each to its log and announces them.
    fn append(&mut self, items: Vec<LogItem>) -> Arc<Announcement> {
        let batch = self.batch(self.items.len() as u64, items.clone());
        self.items.extend(items);
        let announcement = Arc::new(Announcement::sign(&self.me, &self.chain, batch));
        self.chain = announcement.chain;
        announcement
    }

    fn read(&self, at: u64, max: usize) -> Option<Batch> {
        let items: Vec<_> =
            self.items.iter().skip(usize::try_from(at).ok()?).take(max).copied().collect();
        (!items.is_empty()).then(|| self.batch(at, items))
    }

    fn manifest(&self) -> Arc<Manifest> {
        let unsigned = Manifest {
            node: self.node(),
            lineage: vec![self.epoch],
            segments: Vec::new(),
            end: self.items.len() as u64,
            chain: self.chain,
            signature: Signature::from_bytes([0; 64]),
        };
        Arc::new(
            segment::complete_manifest(unsigned, &self.me, |at, max| self.read(at, max))
                .expect("its whole log is there"),
        )
    }

    fn segment(&self, number: u64, end: u64) -> Bytes {
        segment::read(number, end, |at, max| self.read(at, max))
            .expect("its whole log is there")
            .into()
    }

    /// A signed reply of so many bytes to a question, and its payloads.
    fn answer(&self, id: ContentId, len: usize) -> (Evidence, Vec<Bytes>) {
        let reply = Reply::ok(Bytes::from(vec![7; len]));
        let about = Observation {
            request: id,
            kind: "wasm".parse().expect("a name"),
            class: crate::request::Class::Portable,
            observed_at: 1,
            trace: None,
            upstream: Vec::new(),
        };
        let record = Bytes::from(Record::observe(about, &reply, self.node()).encode());
        let head =
            SignedHead::sign_root(&self.me, self.epoch.epoch, 1, leaf_hash(OBSERVED, &record));
        let payloads = reply.payloads().filter_map(Payload::bytes).cloned().collect();
        (Evidence { record, index: 0, path: Vec::new(), head }, payloads)
    }

    fn held(&self, ask: AskId, id: ContentId, len: usize) -> Message {
        let (evidence, payloads) = self.answer(id, len);
        let payloads = if len <= INLINE_REPLY { payloads } else { Vec::new() };
        Message::Held { ask, evidence, payloads, announce: true }
    }
}

/// A fabric under test, and the outputs that the test has not looked at yet.
struct Script {
    fabric: Fabric,
    now: Duration,
    outputs: Vec<Output>,
    callers: u64,
    /// Whether every peer lets this node compute what it wants. Tests of leases play the owners of
    /// questions themselves.
    lenient: bool,
}

/// Where peers connect from.
fn address() -> SocketAddr {
    ([10, 0, 0, 1], 50000).into()
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn config() -> Config {
    let epoch = EpochStart { epoch: EpochId::from_bytes([9; 16]), start: 0 };
    let config = Config::new(Identity::from_seed([99; 32]).node(), vec![epoch], 0..0);
    Config { members: members(), ..config }
}

/// The fleet of the node under test. Every [`Remote`] is a member.
fn members() -> Arc<Members> {
    static MEMBERS: LazyLock<Arc<Members>> = LazyLock::new(|| {
        fleet_of((0..=u8::MAX).map(|seed| Identity::from_seed([seed; 32]).node()))
    });
    Arc::clone(&MEMBERS)
}

/// A fleet that the node under test founded.
fn fleet_of(nodes: impl Iterator<Item = NodeId>) -> Arc<Members> {
    let founder = Identity::from_seed([99; 32]);
    let mut members = Members::new(founder.node());
    let invited: Vec<_> =
        nodes.map(|node| members.sign(&founder, node, Some(Role::Member))).collect();
    members.merge(founder.node(), invited);
    Arc::new(members)
}

fn request(n: u32) -> (ContentId, Arc<Resolved>) {
    let request = Request::new(Program::wasm(&b"scripted"[..])).arg(n.to_string());
    (request.id().expect("well-formed"), Arc::new(Resolved { request, upstream: Vec::new() }))
}

impl Script {
    fn new() -> Self {
        Self::with(config())
    }

    fn with(config: Config) -> Self {
        let (fabric, outputs) = (Fabric::new(config), Vec::new());
        Self { fabric, now: Duration::ZERO, outputs, callers: 0, lenient: true }
    }

    fn give(&mut self, input: Input) {
        self.fabric.handle(Time(self.now), input, &mut self.outputs);
        if !self.lenient {
            return;
        }
        let said = self.take(|output| match output {
            Output::Send(peer, Message::Lease(said)) => Some((*peer, *said)),
            _ => None,
        });
        for (peer, said) in said {
            if let Lease::Want(ask, ..) = said {
                let granted = Message::Lease(Lease::Granted(ask));
                self.give(Input::Message(peer, granted));
            }
        }
    }

    fn say(&mut self, from: &Remote, message: Message) {
        self.give(Input::Message(from.node(), message));
    }

    /// Moves the clock, and wakes the fabric whenever a timer is due.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(at) = self.fabric.timers.next_at().filter(|at| at.0 <= end) {
            self.now = self.now.max(at.0);
            self.give(Input::Wake);
        }
        self.now = end;
    }

    /// A peer connects and says hello; the measured round trip is `rtt`.
    fn join(&mut self, peer: &Remote, rtt: Duration) {
        self.give(Input::PeerUp(peer.node(), address()));
        self.say(peer, peer.hello());
        self.now += rtt;
        self.answer_heartbeats(peer);
    }

    /// Answers all heartbeats that want a pong. Returns how many did, and how many heartbeats there
    /// were.
    fn answer_heartbeats(&mut self, peer: &Remote) -> (usize, usize) {
        let heads = self.take(|output| match output {
            Output::Send(to, Message::Heartbeat { nonce, .. }) if *to == peer.node() => {
                Some(*nonce)
            }
            _ => None,
        });
        let wanted: Vec<_> = heads.iter().filter(|nonce| **nonce != NO_PONG).collect();
        for nonce in &wanted {
            self.say(peer, Message::Pong { nonce: **nonce });
        }
        (wanted.len(), heads.len())
    }

    /// Waits for the next heartbeat and answers it after a round trip.
    fn beat(&mut self, peer: &Remote, rtt: Duration) {
        let next = HEARTBEAT.as_nanos() - self.now.as_nanos() % HEARTBEAT.as_nanos();
        self.pass(Duration::from_nanos(u64::try_from(next).expect("less than a second")));
        self.now += rtt;
        self.answer_heartbeats(peer);
    }

    /// A peer announces that it holds answers to these questions.
    fn learn(&mut self, peer: &mut Remote, questions: &[ContentId]) {
        let announcement = peer.announce(questions);
        self.say(peer, Message::Announce(announcement));
        self.check_all();
    }

    /// Takes the outputs that `of` accepts; the others stay.
    fn take<T>(&mut self, of: impl Fn(&Output) -> Option<T>) -> Vec<T> {
        let mut picked = Vec::new();
        self.outputs.retain(|output| match of(output) {
            Some(found) => {
                picked.push(found);
                false
            }
            None => true,
        });
        picked
    }

    /// Messages sent to a peer that are neither hello nor heartbeat.
    fn sent(&mut self, to: &Remote) -> Vec<Message> {
        self.take(|output| match output {
            Output::Send(
                _,
                Message::Hello { .. } | Message::Heartbeat { .. } | Message::Pong { .. },
            ) => None,
            Output::Send(peer, message) if *peer == to.node() => Some(message.clone()),
            _ => None,
        })
    }

    fn asks(&mut self, to: &Remote) -> Vec<AskId> {
        self.take(|output| match output {
            Output::Send(peer, Message::Ask { ask, .. }) if *peer == to.node() => Some(*ask),
            _ => None,
        })
    }

    /// Does all the verification that the fabric asked for.
    fn check_all(&mut self) {
        let checked = self.take(|output| match output {
            Output::CheckAnnouncement(from, announcement) => {
                let verdict = SignatureCheck::of(announcement, &Ed25519);
                let announcement = announcement.clone();
                Some(Input::AnnouncementChecked(*from, announcement, verdict, Vec::new()))
            }
            Output::CheckManifest(from, manifest) => Some(Input::ManifestChecked(
                *from,
                manifest.clone(),
                Some(manifest.verify(&Ed25519)),
            )),
            Output::CheckSegment(from, ask, name, bytes) => {
                let checked = segment::check(name, bytes).map(|keys| (keys, bytes.clone()));
                Some(Input::SegmentChecked(*from, *ask, Some(checked)))
            }
            Output::CheckGrants(from, grants, members) => {
                let checked = members.check(grants.clone(), &Ed25519);
                Some(Input::GrantsChecked(*from, Some(checked)))
            }
            Output::CheckAnswer(from, ask, id, evidence, payloads) => {
                let checked =
                    VerifiedReply::check(*id, evidence.clone(), payloads.clone(), &Ed25519);
                Some(Input::AnswerChecked(*from, *ask, checked.map_err(|why| why.to_string())))
            }
            Output::AssembleAnswer(from, ask, id, evidence, proven) => {
                let checked =
                    VerifiedReply::assemble(*id, evidence.clone(), proven.clone(), &Ed25519);
                Some(Input::AnswerChecked(*from, *ask, checked.map_err(|why| why.to_string())))
            }
            _ => None,
        });
        for input in checked {
            self.give(input);
        }
    }

    fn ask(&mut self, n: u32, answer_from: AnswerFrom) -> CallerId {
        let (id, resolved) = request(n);
        self.callers += 1;
        let caller = CallerId(self.callers);
        let request = (answer_from != AnswerFrom::HeldOnly).then_some(resolved);
        self.give(Input::Eval(CallerQuestion {
            caller,
            id,
            request,
            answer_from,
            accept: Accept::Members,
            timeout: None,
            is_nested: false,
        }));
        caller
    }

    fn computations(&mut self) -> Vec<FlightId> {
        self.take(|output| match output {
            Output::Compute(flight, ..) => Some(*flight),
            _ => None,
        })
    }

    fn deliveries(&mut self) -> Vec<(CallerId, Result<Delivery, EvalError>)> {
        self.take(|output| match output {
            Output::Deliver(caller, outcome) => Some((*caller, outcome.clone())),
            _ => None,
        })
    }

    fn disconnects(&mut self) -> Vec<(NodeId, Disconnect)> {
        self.take(|output| match output {
            Output::Disconnect(peer, reason) => Some((*peer, reason.clone())),
            _ => None,
        })
    }

    fn adoptions(&mut self) -> Vec<bool> {
        self.take(|output| match output {
            Output::RecordFetched(_, announce) => Some(*announce),
            _ => None,
        })
    }
}
