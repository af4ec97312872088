//! Placement: a GPU program goes to a peer that has a device, and to the next one if that fails.

use super::*;
use crate::error::{LimitHit, Refusal};
use crate::eval::Origin;
use crate::limits::MAX_PLACED;
use crate::message::{Placement, Work};
use crate::request::{Class, Engine, Name};

fn class(name: &str) -> Name {
    name.parse().expect("a name")
}

fn no_device() -> EvalError {
    Refusal::NoEvaluator(Engine::Gpu).into()
}

fn gpu_request(n: u8, class: Class) -> (ContentId, Arc<Resolved>) {
    let request = Request::new(Program::gpu(vec![n; 4])).class(class);
    (request.id().expect("well-formed"), Arc::new(Resolved { request, upstream: Vec::new() }))
}

/// A script with peers that offer these classes. They are in order of their ids, in which peers
/// with equally much to do are chosen.
fn offering<const N: usize>(classes: [&str; N]) -> (Script, [Remote; N]) {
    let mut script = Script::new();
    let mut seeds: Vec<u8> = (1..=u8::try_from(N).expect("a few")).collect();
    seeds.sort_by_key(|seed| Remote::new(*seed).node());
    let mut seeds = seeds.into_iter();
    let peers = classes.map(|name| {
        let peer = Remote::new(seeds.next().expect("one for each class"));
        script.join(&peer, ms(1));
        script.say(&peer, Message::Placement(Placement::Offer(vec![class(name)])));
        peer
    });
    script.outputs.clear();
    (script, peers)
}

/// A caller asks for a GPU program, whose evaluation fails here. The bytes are loaded, if they are
/// wanted.
fn ask(script: &mut Script, resolved: Arc<Resolved>) -> CallerId {
    let caller = begin(script, resolved);
    fail_here(script);
    caller
}

fn begin(script: &mut Script, resolved: Arc<Resolved>) -> CallerId {
    script.callers += 1;
    let caller = CallerId(script.callers);
    let id = resolved.request.id().expect("well-formed");
    script.give(Input::Eval(CallerQuestion::new(caller, id, resolved)));
    caller
}

fn fail_here(script: &mut Script) {
    let flights = script.computations();
    script.give(Input::Computed(flights[0], Err(no_device())));
    let loads = script.take(|output| match output {
        Output::LoadForPlacement(flight, resolved) => Some((*flight, Arc::clone(resolved))),
        _ => None,
    });
    for (flight, resolved) in loads {
        let work = Work::new(&resolved.request, Bytes::from_static(b"program"), Vec::new());
        script.give(Input::LoadedForPlacement(flight, Some(work)));
    }
}

/// What was placed at a peer.
fn placed(script: &mut Script, peer: &Remote) -> Vec<AskId> {
    script.take(|output| match output {
        Output::Send(to, Message::Placement(Placement::Work(ask, _))) if *to == peer.node() => {
            Some(*ask)
        }
        _ => None,
    })
}

fn done(ask: AskId, result: Result<(), EvalError>) -> Message {
    Message::Placement(Placement::Done(ask, result))
}

#[test]
fn a_peer_with_a_device_evaluates_and_is_asked_for_the_answer() {
    let (mut script, [other, peer]) = offering(["gpu:b", "gpu:a"]);
    let (id, resolved) = gpu_request(1, Class::Device(class("gpu:a")));
    let caller = ask(&mut script, resolved);
    assert_eq!(placed(&mut script, &other), [], "it has another device");
    let work = placed(&mut script, &peer)[0];
    script.say(&other, done(work, Ok(())));
    assert!(script.asks(&other).is_empty(), "nothing was placed there");
    script.say(&peer, done(work, Ok(())));
    let ask = script.asks(&peer)[0];
    script.say(&peer, peer.held(ask, id, 10));
    script.check_all();
    let delivered = script.deliveries();
    assert!(
        matches!(&delivered[..], [(to, Ok(delivery))]
            if *to == caller && delivery.origin == Origin::Peer(peer.node())),
        "{delivered:?}"
    );
    assert_eq!(script.fabric.in_flight(), 0);
}

#[test]
fn a_claim_takes_the_place_of_one_that_a_silent_owner_left_open() {
    let (mut script, [peer]) = offering(["gpu:a"]);
    script.lenient = false;
    let mut questions = (0..=u8::MAX).map(|n| gpu_request(n, Class::Portable));
    let owner = |id| script.fabric.owner(Time(script.now), id, &[]);
    let (_, resolved) = questions.find(|(id, _)| owner(*id) == Some(peer.node())).expect("half");
    begin(&mut script, Arc::clone(&resolved));
    script.pass(ms(3));
    fail_here(&mut script);
    let work = placed(&mut script, &peer)[0];
    script.say(&peer, done(work, Ok(())));
    begin(&mut script, resolved);
    assert_eq!(
        (script.asks(&peer).len(), script.fabric.flight_of_ask.len()),
        (1, 2),
        "and one claim"
    );
}

#[test]
fn each_peer_is_tried_once_and_then_the_caller_hears_of_the_lost_one() {
    let (mut script, peers) = offering(["gpu:a", "gpu:a", "gpu:a"]);
    let caller = ask(&mut script, gpu_request(1, Class::Portable).1);
    let work = placed(&mut script, &peers[0])[0];
    script.say(&peers[0], done(work, Err(EvalError::Failed("a worker died".to_owned()))));
    assert_eq!(placed(&mut script, &peers[1]).len(), 1);
    script.give(Input::PeerDown(peers[1].node()));
    let work = placed(&mut script, &peers[2])[0];
    assert!(script.deliveries().is_empty());
    script.say(&peers[2], done(work, Err(no_device())));
    let lost = EvalError::Failed(crate::error::PEER_SILENT.to_owned());
    assert_eq!(script.deliveries(), [(caller, Err(lost))]);
}

#[test]
fn an_error_that_every_peer_would_give_ends_the_wait() {
    let (mut script, [peer, other]) = offering(["gpu:a", "gpu:a"]);
    let caller = ask(&mut script, gpu_request(1, Class::Portable).1);
    let work = placed(&mut script, &peer)[0];
    let error = EvalError::from(crate::error::LimitHit::Steps { bound: 1 });
    script.say(&peer, done(work, Err(error.clone())));
    assert_eq!(placed(&mut script, &other), []);
    assert_eq!(script.deliveries(), [(caller, Err(error))]);
}

#[test]
fn a_refused_shader_goes_to_the_next_peer() {
    let (mut script, [peer, other]) = offering(["gpu:a", "gpu:a"]);
    let caller = ask(&mut script, gpu_request(1, Class::Portable).1);
    let error = EvalError::from(Refusal::Shader("no".to_owned()));
    for peer in [&peer, &other] {
        let work = placed(&mut script, peer)[0];
        script.say(peer, done(work, Err(error.clone())));
    }
    assert_eq!(script.deliveries(), [(caller, Err(error))]);
}

#[test]
fn callers_that_want_it_computed_here_get_the_error() {
    let (mut script, [peer]) = offering(["gpu:a"]);
    let (_, mut resolved) = gpu_request(1, Class::Portable);
    Arc::make_mut(&mut resolved).request.options.compute_locally = true;
    let caller = ask(&mut script, resolved);
    assert_eq!(placed(&mut script, &peer), []);
    assert_eq!(script.deliveries(), [(caller, Err(no_device()))]);
}

#[test]
fn work_goes_to_the_peer_with_the_least_of_it_and_is_cancelled_when_nobody_waits() {
    let (mut script, [one, two]) = offering(["gpu:a", "gpu:a"]);
    let first = ask(&mut script, gpu_request(1, Class::Portable).1);
    let work = placed(&mut script, &one);
    ask(&mut script, gpu_request(2, Class::Portable).1);
    assert_eq!((work.len(), placed(&mut script, &two).len()), (1, 1));
    script.give(Input::Abandon(first));
    assert_eq!(script.sent(&one), [Message::Cancel { ask: work[0] }]);
    script.say(&one, done(work[0], Err(EvalError::Cancelled)));
    assert_eq!(placed(&mut script, &two), [], "it is not placed again");
}

/// What a peer was asked about.
fn wanted(script: &mut Script, peer: &Remote) -> Vec<AskId> {
    script.take(|output| match output {
        Output::Send(to, Message::Placement(Placement::Wanted(ask))) if *to == peer.node() => {
            Some(*ask)
        }
        _ => None,
    })
}

/// Lets seconds pass in which a peer is heard of. Returns what it was asked about.
fn wait(script: &mut Script, peer: &Remote, seconds: u32) -> Vec<AskId> {
    (0..seconds).for_each(|_| script.beat(peer, ms(1)));
    wanted(script, peer)
}

#[test]
fn work_that_was_lost_is_sent_again() {
    let (mut script, [peer]) = offering(["gpu:a"]);
    ask(&mut script, gpu_request(1, Class::Portable).1);
    let lost = placed(&mut script, &peer);
    assert_eq!(wait(&mut script, &peer, 5)[..1], lost);
    assert_eq!(placed(&mut script, &peer), [], "it may be evaluating");
    script.say(&peer, Message::Placement(Placement::Unknown(lost[0])));
    assert_eq!(placed(&mut script, &peer).len(), 1);
    script.say(&peer, Message::Placement(Placement::Unknown(lost[0])));
    assert_eq!(placed(&mut script, &peer), [], "that was answered");
}

#[test]
fn work_waits_while_every_peer_is_busy() {
    let (mut script, [peer]) = offering(["gpu:a"]);
    ask(&mut script, gpu_request(1, Class::Portable).1);
    let work = placed(&mut script, &peer);
    let busy = EvalError::Busy { what: "evaluations".to_owned(), bound: 16 };
    script.say(&peer, done(work[0], Err(busy)));
    assert_eq!((placed(&mut script, &peer), script.deliveries()), (vec![], vec![]));
    assert_eq!(wait(&mut script, &peer, 5)[..1], work);
    script.say(&peer, Message::Placement(Placement::Unknown(work[0])));
    assert_eq!(placed(&mut script, &peer).len(), 1);
}

#[test]
fn a_peer_with_more_memory_is_tried() {
    let (mut script, [small, large]) = offering(["gpu:a", "gpu:a"]);
    let caller = ask(&mut script, gpu_request(1, Class::Portable).1);
    let too_small = |bound| EvalError::Limit(LimitHit::Memory { bound });
    let work = placed(&mut script, &small)[0];
    script.say(&small, done(work, Err(too_small(1))));
    let work = placed(&mut script, &large)[0];
    script.say(&large, done(work, Err(too_small(2))));
    assert_eq!(script.deliveries(), [(caller, Err(too_small(2)))], "not that there is no device");
}

#[test]
fn a_node_says_what_it_does_not_evaluate() {
    let (mut script, [peer]) = offering(["gpu:a"]);
    place_here(&mut script, &peer, 1);
    for ask in [1, 2] {
        script.say(&peer, Message::Placement(Placement::Wanted(AskId(ask))));
    }
    assert_eq!(script.sent(&peer), [Message::Placement(Placement::Unknown(AskId(2)))]);
}

/// The evaluations for peers that were started, and those that were cancelled.
fn work(script: &mut Script) -> (Vec<PeerEvalId>, Vec<PeerEvalId>) {
    let started = script.take(|output| match output {
        Output::ComputeForPeer(id, _) => Some(*id),
        _ => None,
    });
    let cancelled = script.take(|output| match output {
        Output::CancelComputeForPeer(id) => Some(*id),
        _ => None,
    });
    (started, cancelled)
}

fn place_here(script: &mut Script, from: &Remote, ask: u64) {
    let (_, resolved) = gpu_request(1, Class::Portable);
    let work = Work::new(&resolved.request, Bytes::from_static(b"program"), Vec::new());
    script.say(from, Message::Placement(Placement::Work(AskId(ask), work)));
}

#[test]
fn a_peer_can_cancel_only_what_it_placed() {
    let (mut script, [one, two]) = offering(["gpu:a", "gpu:a"]);
    place_here(&mut script, &one, 1);
    place_here(&mut script, &two, 1);
    place_here(&mut script, &one, 2);
    let (started, _) = work(&mut script);
    script.say(&one, Message::Cancel { ask: AskId(1) });
    assert_eq!(work(&mut script).1, [started[0]]);
    script.give(Input::ComputedForPeer(started[0], Err(EvalError::Cancelled)));
    assert!(script.sent(&one).is_empty(), "nobody waits for that");
    script.give(Input::ComputedForPeer(started[1], Ok(())));
    assert_eq!(script.sent(&two), [done(AskId(1), Ok(()))]);
    script.give(Input::PeerDown(one.node()));
    assert_eq!(work(&mut script).1, [started[2]], "its work ends with the connection");
}

#[test]
fn the_number_of_evaluations_for_peers_is_bounded() {
    let (mut script, [peer]) = offering(["gpu:a"]);
    for ask in 0..=MAX_PLACED as u64 {
        place_here(&mut script, &peer, ask);
    }
    let (started, _) = work(&mut script);
    assert_eq!(started.len(), MAX_PLACED);
    let refused = script.sent(&peer);
    assert!(
        matches!(&refused[..],
            [Message::Placement(Placement::Done(AskId(last), Err(EvalError::Busy { .. })))]
            if *last == MAX_PLACED as u64),
        "{refused:?}"
    );
    script.give(Input::ComputedForPeer(started[0], Ok(())));
    place_here(&mut script, &peer, 100);
    assert_eq!(work(&mut script).0.len(), 1);
}
