//! Transfers of large replies from one or several holders, which may be lost, stall, refuse or lie.

mod sources;

use std::collections::{BTreeMap, BTreeSet};

use super::asks::holders;
use super::*;
use crate::bao::{LEAF, proof_of};
use crate::error::LimitHit;
use crate::id::Digest;
use crate::limits::{
    CHUNK, CHUNKS_IN_FLIGHT, QUEUED_TRANSFER_TIMEOUT, SLOW_TRANSFER_WINDOW, SOURCE_STALL_TIMEOUT,
    TRANSFER_STALL_TIMEOUT,
};

/// A chunk that a holder was asked for: the ask, where the chunk begins, and how long it is.
type Wanted = (AskId, u64, u32);

/// A large reply that is being fetched.
struct Fetch {
    script: Script,
    payload: Vec<u8>,
    caller: CallerId,
    computed: Vec<FlightId>,
    digest: Digest,
    /// How often each leaf was asked for.
    asked: BTreeMap<u64, usize>,
    /// The messages that carry each chunk.
    made: BTreeMap<(u64, u32), Vec<Message>>,
}

impl Fetch {
    /// Asks question 1; `primary` sends the record.
    fn start(mut script: Script, primary: &Remote, len: usize) -> Self {
        let caller = script.ask(1, AnswerFrom::Anywhere);
        let ask = script.asks(primary)[0];
        script.say(primary, primary.held(ask, request(1).0, len));
        script.check_all();
        let payload = vec![7; len];
        let digest = Digest::of(&payload);
        Self {
            script,
            payload,
            caller,
            computed: Vec::new(),
            digest,
            asked: BTreeMap::new(),
            made: BTreeMap::new(),
        }
    }

    fn wanted(&mut self, of: &Remote) -> Vec<Wanted> {
        let chunk = |message| match message {
            Message::GetChunk { ask, id, blob, offset, len } => {
                let end = offset + u64::from(len);
                assert!(
                    (id, blob) == (request(1).0, self.digest) && end <= self.payload.len() as u64
                );
                assert!(len <= CHUNK && offset.is_multiple_of(LEAF) && len > 0);
                Some((ask, offset, len))
            }
            Message::Ask { .. } | Message::Cancel { .. } => None,
            other => panic!("{other:?}"),
        };
        let wanted: Vec<Wanted> = self.script.sent(of).into_iter().filter_map(chunk).collect();
        for (_, offset, len) in &wanted {
            for leaf in (*offset..offset + u64::from(*len)).step_by(16 * 1024) {
                *self.asked.entry(leaf).or_default() += 1;
            }
        }
        wanted
    }

    /// The messages that carry a chunk: the hashes of its leaves, then each leaf.
    fn messages(&mut self, (ask, offset, len): Wanted) -> Vec<Message> {
        let make = || {
            let range = offset..offset + u64::from(len);
            let place = |at: u64| usize::try_from(at).expect("small");
            let (bytes, proof) = (
                &self.payload[place(range.start)..place(range.end)],
                proof_of(&self.payload, &range),
            );
            let one =
                |number, bytes| Message::Leaf { ask, number, bytes: Bytes::copy_from_slice(bytes) };
            match bytes.chunks(place(LEAF)) {
                leaves if leaves.len() > 1 => {
                    let leaves = (0..).zip(leaves).map(|(number, bytes)| one(number, bytes));
                    [Message::Leaves { ask, proof }].into_iter().chain(leaves).collect()
                }
                _ => {
                    let (bytes, siblings) = (Bytes::copy_from_slice(bytes), proof.siblings);
                    assert!(!siblings.is_empty());
                    vec![Message::ProvenChunk { ask, bytes, siblings }]
                }
            }
        };
        let mut messages = self.made.entry((offset, len)).or_insert_with(make).clone();
        for message in &mut messages {
            let (Message::Leaves { ask: of, .. }
            | Message::Leaf { ask: of, .. }
            | Message::ProvenChunk { ask: of, .. }) = message
            else {
                unreachable!()
            };
            *of = ask;
        }
        messages
    }

    fn bring(&mut self, from: &Remote, wanted: Wanted) {
        for message in self.messages(wanted) {
            self.script.say(from, message);
        }
        // The assembled reply is verified after the last leaf.
        self.script.check_all();
    }

    /// A holder sends all that it is asked for, until it is asked for nothing more.
    fn bring_all(&mut self, from: &Remote) -> usize {
        let mut brought = 0;
        loop {
            let wanted = self.wanted(from);
            if wanted.is_empty() {
                return brought;
            }
            brought += wanted.len();
            for wanted in wanted {
                self.bring(from, wanted);
            }
        }
    }

    fn computes(&mut self) -> usize {
        self.computed.extend(self.script.computations());
        self.computed.len()
    }

    /// Asserts that the whole reply was delivered and that nothing is left of the transfer.
    fn assert_delivered(&mut self) {
        let delivered = self.script.deliveries();
        let [(to, Ok(delivery))] = &delivered[..] else { panic!("{delivered:?}") };
        let stdout = delivery.reply.payloads().next().and_then(Payload::bytes).cloned();
        assert_eq!((*to, stdout), (self.caller, Some(self.payload.clone().into())));
        assert_eq!(self.computes(), 0, "the bytes were on their way");
        assert!(self.script.fabric.flight_of_ask.is_empty() && self.script.fabric.in_flight() == 0);
    }
}

fn chunks(count: usize) -> usize {
    CHUNK as usize * count
}

#[test]
fn large_replies_are_fetched_in_chunks_with_a_bounded_window() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(10) + 5);
    let (mut count, mut largest) = (0, 0);
    loop {
        let wanted = fetch.wanted(&holder);
        largest = largest.max(wanted.len());
        if wanted.is_empty() {
            break;
        }
        count += wanted.len();
        for wanted in wanted {
            fetch.script.pass(ms(3));
            fetch.bring(&holder, wanted);
        }
    }
    assert_eq!((count, largest), (11, CHUNKS_IN_FLIGHT));
    assert_eq!(fetch.script.fabric.counters().chunks, 11);
    fetch.assert_delivered();
}

#[test]
fn the_window_grows_with_the_round_trip() {
    // As many chunks as a source sends in a round trip of 4 ms, and one more.
    for (pace, window) in [(10, 2), (4, 2), (2, 3), (1, 5)] {
        let (script, [holder]) = holders([4]);
        let mut fetch = Fetch::start(script, &holder, chunks(60));
        let mut open: std::collections::VecDeque<_> = fetch.wanted(&holder).into();
        assert_eq!(open.len(), CHUNKS_IN_FLIGHT, "nothing is known of its pace");
        let mut windows = Vec::new();
        while let Some(first) = open.pop_front() {
            fetch.script.pass(ms(pace));
            fetch.bring(&holder, first);
            open.extend(fetch.wanted(&holder));
            windows.push(open.len());
        }
        assert_eq!(windows[20..50], [window; 30], "a chunk in {pace} ms");
        fetch.assert_delivered();
    }
}

#[test]
fn a_fast_holder_is_asked_for_less_at_once() {
    for (pace, portion) in [(1, CHUNK / 2), (3, CHUNK)] {
        let (script, [holder]) = holders([4]);
        let mut fetch = Fetch::start(script, &holder, chunks(30));
        let mut open: std::collections::VecDeque<_> = fetch.wanted(&holder).into();
        let mut portions = Vec::new();
        while let Some(first) = open.pop_front() {
            portions.push(first.2);
            fetch.script.pass(ms(pace));
            fetch.bring(&holder, first);
            open.extend(fetch.wanted(&holder));
        }
        assert_eq!((portions[0], portions[20]), (CHUNK, portion));
        fetch.assert_delivered();
    }
}

#[test]
fn a_stalled_transfer_is_raced_by_computing_and_given_up_later() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(3));
    for second in 0..TRANSFER_STALL_TIMEOUT.as_secs() {
        assert_eq!(fetch.computes(), usize::from(second >= SLOW_TRANSFER_WINDOW.as_secs()));
        assert!(!fetch.script.fabric.flight_of_ask.is_empty());
        fetch.script.pass(ms(1000));
        fetch.script.answer_heartbeats(&holder);
    }
    fetch.script.pass(SOURCE_STALL_TIMEOUT / 4);
    assert_eq!(fetch.computes(), 1);
    assert!(fetch.script.fabric.flight_of_ask.is_empty(), "no chunk is waited for any more");
}

/// The first holder sends one of these messages every 400 ms.
fn drip(fetch: &mut Fetch, holders: &[&Remote], messages: &[Message]) {
    for message in messages {
        fetch.script.say(holders[0], message.clone());
        fetch.script.pass(ms(400));
        for holder in holders {
            fetch.script.answer_heartbeats(holder);
        }
    }
}

#[test]
fn a_holder_that_sends_a_leaf_now_and_then_is_raced_by_computing() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(3));
    let wanted = fetch.wanted(&holder)[0];
    let messages = fetch.messages(wanted);
    drip(&mut fetch, &[&holder], &messages[..8]);
    assert_eq!(fetch.computes(), 0, "it may only be busy");
    drip(&mut fetch, &[&holder], &messages[8..12]);
    assert_eq!(fetch.computes(), 1);
    assert!(!fetch.script.fabric.flight_of_ask.is_empty(), "its answer still counts");
}

#[test]
fn a_holder_that_sends_a_leaf_now_and_then_is_relieved_by_another_one() {
    let (script, [near, far]) = holders([4, 10]);
    let mut fetch = Fetch::start(script, &near, chunks(4));
    let wanted = fetch.wanted(&near)[0];
    let messages = fetch.messages(wanted);
    drip(&mut fetch, &[&near, &far], &messages[..12]);
    assert!(fetch.bring_all(&far) > 0);
    let delivered = fetch.script.deliveries();
    assert!(matches!(delivered[..], [(_, Ok(_))]), "{delivered:?}");
}

#[test]
fn lost_messages_are_asked_for_again_if_there_is_one_holder() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(3));
    let wanted = fetch.wanted(&holder);
    fetch.bring(&holder, wanted[0]);
    // Two leaves of the second chunk arrive, and none of the third.
    for message in fetch.messages(wanted[1]).drain(..3) {
        fetch.script.say(&holder, message);
    }
    fetch.script.pass(SOURCE_STALL_TIMEOUT - ms(1));
    assert!(fetch.wanted(&holder).is_empty(), "it may only be slow");
    fetch.script.answer_heartbeats(&holder);
    fetch.script.pass(SOURCE_STALL_TIMEOUT / 4 + ms(1));
    let again = fetch.wanted(&holder);
    let left: u32 = again.iter().map(|(.., len)| len).sum();
    assert_eq!(
        (again.len(), left),
        (2, 2 * CHUNK - 2 * 16 * 1024),
        "what is here is not asked for again"
    );
    assert_eq!(fetch.script.fabric.counters().retried, 2);
    fetch.bring(&holder, wanted[2]);
    for wanted in again {
        fetch.bring(&holder, wanted);
    }
    fetch.assert_delivered();
}

#[test]
fn a_holder_that_sends_another_length_is_disconnected() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(3));
    let (ask, ..) = fetch.wanted(&holder)[0];
    fetch.script.say(&holder, Message::Chunk { ask, bytes: Bytes::from_static(b"short") });
    assert!(matches!(fetch.script.disconnects()[..], [(_, Disconnect::FailedVerification(_))]));
    assert_eq!(fetch.computes(), 1);
}

#[test]
fn wrong_leaf_hashes_are_refused_before_any_leaf_arrives() {
    type Twist = fn(&mut crate::bao::ChunkProof);
    let twists: [(&str, Twist); 6] = [
        ("leaf", |proof| proof.leaves[3][0] ^= 1),
        ("sibling", |proof| proof.siblings[0][31] ^= 1),
        ("more siblings", |proof| proof.siblings.push([0; 32])),
        ("no siblings", |proof| proof.siblings.clear()),
        ("fewer leaves", |proof| proof.leaves.truncate(15)),
        // All leaves of this payload have the same bytes, but each has its own place in the tree.
        ("other place", |proof| proof.leaves.rotate_left(1)),
    ];
    for (twist, lie) in twists {
        let (script, [liar, honest]) = holders([4, 10]);
        let mut fetch = Fetch::start(script, &liar, chunks(12));
        let wanted = [fetch.wanted(&liar), fetch.wanted(&honest)];
        let Message::Leaves { ask, mut proof } = fetch.messages(wanted[0][0]).remove(0) else {
            unreachable!()
        };
        lie(&mut proof);
        fetch.script.say(&liar, Message::Leaves { ask, proof });
        let ended = fetch.script.disconnects();
        assert!(
            matches!(&ended[..], [(who, Disconnect::FailedVerification(_))] if *who == liar.node()),
            "{twist}"
        );
        assert_eq!(fetch.script.fabric.counters().wasted, 0);
        wanted[1].iter().for_each(|wanted| fetch.bring(&honest, *wanted));
        fetch.bring_all(&honest);
        fetch.assert_delivered();
    }
}

#[test]
fn leaves_may_arrive_in_any_order_and_twice_but_not_before_their_hashes() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(2) + 5);
    let wanted = fetch.wanted(&holder);
    let mut messages = fetch.messages(wanted[0]);
    let early = messages[5].clone();
    fetch.script.say(&holder, early.clone());
    assert_eq!(fetch.script.fabric.counters().wasted, LEAF, "its hash was not told yet");
    messages[1..].reverse();
    for message in messages {
        fetch.script.say(&holder, message);
    }
    fetch.script.say(&holder, early);
    assert_eq!(fetch.script.fabric.counters().wasted, 2 * LEAF, "it came too late");
    assert!(fetch.script.disconnects().is_empty());
    wanted[1..].iter().for_each(|wanted| fetch.bring(&holder, *wanted));
    fetch.assert_delivered();
}

#[test]
fn a_transfer_ends_when_its_caller_goes_away() {
    let (script, [near, far]) = holders([4, 10]);
    let mut fetch = Fetch::start(script, &near, chunks(20));
    let wanted = fetch.wanted(&near);
    for message in fetch.messages(wanted[0]).drain(..3) {
        fetch.script.say(&near, message);
    }
    fetch.script.give(Input::Abandon(fetch.caller));
    assert!(fetch.script.fabric.flight_of_ask.is_empty() && fetch.script.fabric.in_flight() == 0);
    fetch.script.check_all();
    let late = fetch.wanted(&far);
    for wanted in late {
        fetch.bring(&far, wanted);
    }
    assert!(fetch.script.disconnects().is_empty() && fetch.script.deliveries().is_empty());
    let gone: Vec<_> = fetch.script.deliveries();
    assert!(
        !gone
            .iter()
            .any(|(_, end)| matches!(end, Err(EvalError::Limit(LimitHit::Deadline { .. }))))
    );
}

#[test]
fn an_observation_is_not_downloaded_in_the_background_if_a_local_one_has_replaced_it() {
    use crate::fabric::extension::{ExtendedInput, Outputs};

    for (own_time, is_downloaded) in [(0, true), (u64::MAX, false)] {
        let (mut script, mut holder, id) = (Script::new(), Remote::new(1), request(1).0);
        script.join(&holder, ms(1));
        script.learn(&mut holder, &[id]);
        let mut outputs = Outputs::default();
        let observed = ExtendedInput::Observed(id, Digest::of(b"own"), own_time);
        script.fabric.handle_extended(Time(script.now), observed, &mut outputs);
        script.outputs.extend(outputs.public);
        let ask = script.asks(&holder)[0];
        script.say(&holder, holder.held(ask, id, CHUNK as usize * 2));
        script.check_all();
        let wants_chunk = |message: &Message| matches!(message, Message::GetChunk { .. });
        assert_eq!(script.sent(&holder).iter().any(wants_chunk), is_downloaded);
    }
}

#[test]
fn a_holder_that_has_sent_nothing_is_asked_again_for_one_chunk_only() {
    let (script, [holder]) = holders([4]);
    let mut fetch = Fetch::start(script, &holder, chunks(3));
    assert_eq!(fetch.wanted(&holder).len(), 3);
    fetch.script.pass(SOURCE_STALL_TIMEOUT - ms(1));
    fetch.script.answer_heartbeats(&holder);
    fetch.script.pass(SOURCE_STALL_TIMEOUT / 4 + ms(1));
    let again = fetch.wanted(&holder);
    assert_eq!(again.len(), 1);
    fetch.bring(&holder, again[0]);
    assert_eq!(fetch.bring_all(&holder), 2);
    fetch.assert_delivered();
}

#[test]
fn a_transfer_waits_behind_an_abandoned_one_but_not_for_ever() {
    for (backlog, goes_on) in [(TRANSFER_STALL_TIMEOUT, true), (QUEUED_TRANSFER_TIMEOUT, false)] {
        let (script, [holder]) = holders([4]);
        let mut fetch = Fetch::start(script, &holder, chunks(3));
        let wanted = fetch.wanted(&holder);
        for _ in 0..backlog.as_secs() + 2 {
            let stale = Message::Leaf { ask: AskId(u64::MAX), number: 0, bytes: Bytes::new() };
            fetch.script.say(&holder, stale);
            fetch.script.pass(ms(1000));
            fetch.script.answer_heartbeats(&holder);
        }
        assert_eq!(fetch.script.fabric.flight_of_ask.contains_key(&wanted[0].0), goes_on);
    }
}
