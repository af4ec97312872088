//! Which node computes an answer that many want.

use super::*;
use crate::error::LimitHit;
use crate::eval::Origin;
use crate::request::Class;

/// A node with three peers, which play their parts themselves.
fn fleet() -> (Script, [Remote; 3]) {
    let mut script = Script::new();
    let peers = [1, 2, 3].map(Remote::new);
    for peer in &peers {
        script.join(peer, ms(1));
    }
    script.lenient = false;
    script.outputs.clear();
    (script, peers)
}

/// A question that this peer owns.
fn owned_by(script: &Script, owner: NodeId) -> u32 {
    let owns = |n: &u32| script.fabric.owner(Time(script.now), request(*n).0, &[]) == Some(owner);
    (0..1000).find(owns).expect("each node owns about a quarter")
}

fn leases(script: &mut Script, to: &Remote) -> Vec<Lease> {
    script.take(|output| match output {
        Output::Send(peer, Message::Lease(said)) if *peer == to.node() => Some(*said),
        _ => None,
    })
}

fn wanted(script: &mut Script, to: &Remote) -> (AskId, Option<NodeId>) {
    match leases(script, to)[..] {
        [Lease::Want(ask, _, lost)] => (ask, lost),
        ref other => panic!("{other:?}"),
    }
}

fn say(script: &mut Script, from: &Remote, said: Lease) {
    script.say(from, Message::Lease(said));
}

#[test]
fn a_node_computes_when_the_owner_of_the_question_lets_it() {
    let (mut script, [owner, ..]) = fleet();
    let n = owned_by(&script, owner.node());
    script.ask(n, AnswerFrom::Anywhere);
    let (ask, lost) = wanted(&mut script, &owner);
    assert_eq!((script.computations().len(), lost), (0, None));
    say(&mut script, &owner, Lease::Granted(ask));
    let [flight] = script.computations()[..] else { panic!("one evaluation") };
    script.pass(HEARTBEAT);
    assert_eq!(leases(&mut script, &owner).len(), 1, "it says now and then that it computes");
    script.give(Input::Computed(flight, Ok(Reply::ok("x").into())));
    script.give(Input::Recorded(flight, true));
    let (id, _) = request(n);
    assert_eq!(leases(&mut script, &owner), [Lease::Ended(id, true)]);
    // The next question of this program costs nothing worth asking about.
    let again = (n + 1..n + 1000)
        .find(|n| script.fabric.owner(Time(script.now), request(*n).0, &[]) == Some(owner.node()));
    for _ in 0..20 {
        script.fabric.note_run_time(&request(n).1.request.program, Duration::from_micros(10));
    }
    script.ask(again.expect("one more"), AnswerFrom::Anywhere);
    assert_eq!(script.computations().len(), 1);
    let own = owned_by(&script, script.fabric.config.me);
    script.fabric.note_run_time(&request(n).1.request.program, ms(500));
    script.ask(own, AnswerFrom::Anywhere);
    assert_eq!(script.computations().len(), 1, "nobody has to be asked about its own questions");
}

#[test]
fn a_node_waits_for_the_one_that_computes_already() {
    let (mut script, [owner, busy, _]) = fleet();
    let n = owned_by(&script, owner.node());
    let caller = script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, &owner);
    say(&mut script, &owner, Lease::Taken(ask, busy.node()));
    let (id, _) = request(n);
    let [Lease::Follow(ask, followed)] = leases(&mut script, &busy)[..] else { panic!("it asks") };
    assert_eq!(followed, id);
    for _ in 0..30 {
        say(&mut script, &busy, Lease::Coming(ask));
        script.pass(HEARTBEAT);
        assert_eq!(leases(&mut script, &busy), [Lease::Follow(ask, id)], "it asks again");
    }
    assert_eq!(script.computations().len(), 0);
    script.say(&busy, busy.held(ask, id, 10));
    script.check_all();
    let delivered = script.take(|output| match output {
        Output::Deliver(to, Ok(delivery)) if *to == caller => Some(delivery.origin),
        _ => None,
    });
    assert_eq!(delivered, [Origin::Peer(busy.node())]);
}

#[test]
fn a_node_that_computes_and_is_lost_is_replaced() {
    let (mut script, [owner, busy, other]) = fleet();
    let n = owned_by(&script, owner.node());
    script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, &owner);
    say(&mut script, &owner, Lease::Taken(ask, busy.node()));
    script.give(Input::PeerDown(busy.node()));
    let (ask, lost) = wanted(&mut script, &owner);
    assert_eq!(lost, Some(busy.node()));
    say(&mut script, &owner, Lease::Taken(ask, other.node()));
    let [Lease::Follow(ask, _)] = leases(&mut script, &other)[..] else { panic!("it asks") };
    script.say(&other, Message::NotHeld { ask });
    let (ask, lost) = wanted(&mut script, &owner);
    assert_eq!(lost, Some(other.node()), "its evaluation failed");
    say(&mut script, &owner, Lease::Granted(ask));
    assert_eq!(script.computations().len(), 1);
}

#[test]
fn a_node_that_computes_and_is_busy_is_not_replaced() {
    let (mut script, [owner, busy, _]) = fleet();
    let n = owned_by(&script, owner.node());
    script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, &owner);
    say(&mut script, &owner, Lease::Taken(ask, busy.node()));
    let [Lease::Follow(ask, id)] = leases(&mut script, &busy)[..] else { panic!("it asks") };
    for _ in 0..40 {
        script.say(&busy, Message::Busy { ask });
        assert_eq!(leases(&mut script, &owner), []);
        script.pass(HEARTBEAT);
        assert_eq!(leases(&mut script, &busy), [Lease::Follow(ask, id)], "it asks again");
    }
    script.say(&busy, busy.held(ask, id, 10));
    script.check_all();
    assert_eq!((script.deliveries().len(), script.computations().len()), (1, 0));
}

#[test]
fn an_owner_hears_once_that_a_node_was_followed_in_vain() {
    let (mut script, [owner, busy, _]) = fleet();
    let n = owned_by(&script, owner.node());
    for steps in [10, 1000] {
        let (id, mut resolved) = request(n);
        Arc::make_mut(&mut resolved).request.options.steps = Some(steps);
        script.callers += 1;
        script.give(Input::Eval(CallerQuestion::new(CallerId(script.callers), id, resolved)));
    }
    let (ask, _) = wanted(&mut script, &owner);
    say(&mut script, &owner, Lease::Taken(ask, busy.node()));
    let [Lease::Follow(ask, id)] = leases(&mut script, &busy)[..] else { panic!("it asks") };
    script.say(&busy, Message::NotHeld { ask });
    let (ask, lost) = wanted(&mut script, &owner);
    assert_eq!(lost, Some(busy.node()));
    say(&mut script, &owner, Lease::Granted(ask));
    let [flight] = script.computations()[..] else { panic!("one evaluation") };
    // The caller that allows more needs another evaluation, and the other node may begin first.
    let error = LimitHit::Steps { bound: 10 }.into();
    script.give(Input::Computed(flight, Err(error)));
    let told = leases(&mut script, &owner);
    let [Lease::Ended(ended, false), Lease::Want(_, _, lost)] = told[..] else {
        panic!("{told:?}")
    };
    assert_eq!((ended, lost), (id, None));
}

#[test]
fn nobody_waits_for_an_owner_that_is_silent_or_gone() {
    let (mut script, [owner, busy, _]) = fleet();
    let n = owned_by(&script, owner.node());
    script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, &owner);
    script.pass(ms(3));
    assert_eq!(script.computations().len(), 1, "after a round trip and a little more");
    say(&mut script, &owner, Lease::Taken(ask, busy.node()));
    let cancelled = |output: &Output| matches!(output, Output::CancelCompute(_)).then_some(());
    assert_eq!((script.take(cancelled).len(), leases(&mut script, &busy).len()), (1, 1));

    let (mut script, [owner, ..]) = fleet();
    script.ask(n, AnswerFrom::Anywhere);
    wanted(&mut script, &owner);
    script.give(Input::PeerDown(owner.node()));
    let next = script.fabric.owner(Time(script.now), request(n).0, &[]).expect("an owner");
    if next == script.fabric.config.me {
        assert_eq!(script.computations().len(), 1);
    } else {
        let asked = script.take(|output| match output {
            Output::Send(peer, Message::Lease(Lease::Want(..))) => Some(*peer),
            _ => None,
        });
        assert_eq!(asked, [next], "at once");
    }
}

#[test]
fn nothing_is_computed_for_a_caller_that_wants_only_a_held_answer() {
    let (mut script, [owner, ..]) = fleet();
    let n = owned_by(&script, owner.node());
    let leaves = script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, &owner);
    let stays = script.ask(n, AnswerFrom::HeldOnly);
    script.give(Input::Abandon(leaves));
    assert_eq!(leases(&mut script, &owner), [Lease::Ended(request(n).0, false)]);
    let delivered = script.deliveries();
    let [(caller, Err(EvalError::NotHeld { .. }))] = delivered[..] else { panic!("{delivered:?}") };
    assert_eq!(caller, stays);
    say(&mut script, &owner, Lease::Granted(ask));
    assert_eq!((script.computations().len(), script.fabric.in_flight()), (0, 0));
}

#[test]
fn an_owner_lets_one_node_compute_and_tells_the_others() {
    let (mut script, [first, second, third]) = fleet();
    let (id, _) = request(owned_by(&script, script.fabric.config.me));
    let want = |script: &mut Script, from: &Remote, n, lost: Option<&Remote>| {
        say(script, from, Lease::Want(AskId(n), id, lost.map(Remote::node)));
        leases(script, from)
    };
    assert_eq!(want(&mut script, &first, 1, None), [Lease::Granted(AskId(1))]);
    assert_eq!(want(&mut script, &second, 2, None), [Lease::Taken(AskId(2), first.node())]);
    assert_eq!(want(&mut script, &first, 3, None), [Lease::Granted(AskId(3))], "it renews");
    // One that does not get through to the first is the next to compute.
    assert_eq!(want(&mut script, &third, 4, Some(&first)), [Lease::Granted(AskId(4))]);
    assert_eq!(want(&mut script, &second, 5, Some(&first)), [Lease::Taken(AskId(5), third.node())]);
    // It has the answer: others are sent there until they have heard it.
    say(&mut script, &third, Lease::Ended(id, true));
    assert_eq!(want(&mut script, &second, 6, None), [Lease::Taken(AskId(6), third.node())]);
    script.give(Input::PeerDown(third.node()));
    assert_eq!(want(&mut script, &second, 7, None), [Lease::Granted(AskId(7))]);
    say(&mut script, &second, Lease::Ended(id, false));
    assert_eq!(want(&mut script, &first, 8, None), [Lease::Granted(AskId(8))], "it failed");
    assert_eq!(script.fabric.counters().leases_given, 4);
}

/// Starts an evaluation that a peer waits for.
fn followed(script: &mut Script, by: &Remote, class: &Class) -> (CallerId, ContentId, FlightId) {
    let me = script.fabric.config.me;
    let own = (0..1000).map(|n| {
        let (_, mut resolved) = request(n);
        Arc::make_mut(&mut resolved).request.class = class.clone();
        (resolved.request.id().expect("well-formed"), resolved)
    });
    let is_own = |id| script.fabric.owner(Time(script.now), id, &[]) == Some(me);
    let (id, resolved) = { own }.find(|(id, _)| is_own(*id)).expect("one");
    script.callers += 1;
    let caller = CallerId(script.callers);
    script.give(Input::Eval(CallerQuestion::new(caller, id, resolved)));
    let [flight] = script.computations()[..] else { panic!("one evaluation") };
    say(script, by, Lease::Follow(AskId(9), id));
    assert_eq!(leases(script, by), [Lease::Coming(AskId(9))]);
    (caller, id, flight)
}

fn looked_up(script: &mut Script) -> usize {
    script.take(|output| matches!(output, Output::LookUp(..)).then_some(())).len()
}

#[test]
fn a_peer_that_waits_gets_the_answer_as_soon_as_it_is_durable() {
    let (mut script, [peer, ..]) = fleet();
    let (caller, id, flight) = followed(&mut script, &peer, &Class::Portable);
    script.give(Input::Abandon(caller));
    script.give(Input::Computed(flight, Ok(Reply::ok("x").into())));
    script.give(Input::Recorded(flight, true));
    assert_eq!(looked_up(&mut script), 1);
    script.give(Input::FoundAnswer(peer.node(), AskId(9), None));
    assert!(script.sent(&peer).is_empty(), "it is not durable yet");
    script.pass(ms(5));
    assert_eq!(looked_up(&mut script), 1);
    script.give(Input::FoundAnswer(peer.node(), AskId(9), Some(peer.answer(id, 5))));
    assert!(matches!(script.sent(&peer)[..], [Message::Held { ask: AskId(9), .. }]));
}

#[test]
fn a_peer_does_not_wait_for_an_answer_that_was_retracted() {
    use crate::fabric::extension::{ExtendedInput, Outputs};
    use crate::message::StoredRetractions;

    let (mut script, [peer, ..]) = fleet();
    let (caller, id, flight) = followed(&mut script, &peer, &Class::Portable);
    script.give(Input::Abandon(caller));
    script.give(Input::Computed(flight, Ok(Reply::ok("x").into())));
    script.give(Input::Recorded(flight, true));
    let stored = StoredRetractions { questions: vec![id], ..StoredRetractions::default() };
    let (now, input) = (Time(script.now), ExtendedInput::OwnRetractions(stored));
    script.fabric.handle_extended(now, input, &mut Outputs::default());
    script.give(Input::FoundAnswer(peer.node(), AskId(9), None));
    assert!(matches!(script.sent(&peer)[..], [Message::NotHeld { ask: AskId(9) }]));
}

#[test]
fn a_node_that_is_followed_by_mistake_hears_that() {
    let (mut script, [owner, busy, _]) = fleet();
    let n = owned_by(&script, owner.node());
    script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, &owner);
    say(&mut script, &owner, Lease::Taken(ask, busy.node()));
    script.pass(HEARTBEAT);
    assert_eq!(leases(&mut script, &busy).len(), 2, "it asks again");
    // That is on its way when the peer answers, which then takes it for a new follower.
    script.say(&busy, Message::NotHeld { ask });
    say(&mut script, &busy, Lease::Coming(ask));
    assert_eq!(script.sent(&busy), [Message::Cancel { ask }]);
}

#[test]
fn an_evaluation_ends_with_its_last_caller_unless_it_was_paid_for() {
    let cancelled = |script: &mut Script| {
        script.take(|output| matches!(output, Output::CancelCompute(_)).then_some(())).len()
    };
    for (class, ends) in [(Class::Portable, 1), (Class::Observed, 0)] {
        let (mut script, [peer, ..]) = fleet();
        let (caller, _, flight) = followed(&mut script, &peer, &class);
        script.give(Input::Abandon(caller));
        assert_eq!(cancelled(&mut script), 0, "a peer waits for it");
        script.say(&peer, Message::Cancel { ask: AskId(9) });
        assert_eq!(cancelled(&mut script), ends);
        if ends == 0 {
            script.give(Input::Computed(flight, Ok(Reply::ok("x").into())));
            let recorded = |output: &Output| matches!(output, Output::Record(..)).then_some(());
            assert_eq!(script.take(recorded).len(), 1);
            script.give(Input::Recorded(flight, true));
        }
        assert_eq!(script.fabric.in_flight(), 0);
    }
}

#[test]
fn evaluations_never_wait_for_each_other_in_a_circle() {
    let (mut script, peers) = fleet();
    let me = script.fabric.config.me;
    for busy in &peers {
        let owner = peers.iter().find(|peer| peer.node() != busy.node()).expect("another one");
        let n = owned_by(&script, owner.node());
        let (id, resolved) = request(n);
        script.callers += 1;
        let caller = CallerId(script.callers);
        script.give(Input::Eval(CallerQuestion {
            is_nested: true,
            ..CallerQuestion::new(caller, id, resolved)
        }));
        let (ask, _) = wanted(&mut script, owner);
        say(&mut script, owner, Lease::Taken(ask, busy.node()));
        let waits = leases(&mut script, busy).len();
        assert_eq!(
            (waits, script.computations().len()),
            if busy.node() < me { (1, 0) } else { (0, 1) }
        );
        script.give(Input::Abandon(caller));
        script.outputs.clear();
    }
    // Whoever follows cannot be followed.
    let [owner, busy, other] = &peers;
    let n = owned_by(&script, owner.node());
    script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, owner);
    say(&mut script, owner, Lease::Taken(ask, busy.node()));
    say(&mut script, other, Lease::Follow(AskId(5), request(n).0));
    assert_eq!((leases(&mut script, other).len(), looked_up(&mut script)), (0, 1));
}

#[test]
fn a_peer_that_has_much_to_do_is_waited_for() {
    let (mut script, mut peers) = fleet();
    let questions: Vec<_> = (0..100).map(|n| request(n).0).collect();
    script.learn(&mut peers[0], &questions);
    let [busy, ..] = &peers;
    for n in 0..100 {
        script.ask(n, AnswerFrom::Anywhere);
    }
    let asks = script.asks(busy);
    assert_eq!(asks.len(), 100);
    // It needs ten times as long as a round trip for each answer.
    for (ask, id) in asks.iter().zip(&questions).take(50) {
        script.pass(ms(10));
        script.say(busy, busy.held(*ask, *id, 10));
        script.check_all();
    }
    assert_eq!(script.computations().len(), 0, "it answers one after the other");
    script.pass(ms(300));
    assert_eq!(script.computations().len(), 50, "then it is silent");
}

#[test]
fn an_owner_that_lies_or_dies_costs_at_most_a_second_evaluation() {
    let (mut script, [owner, other, _]) = fleet();
    let n = owned_by(&script, owner.node());
    // It names a node that is not connected, or this one.
    for by in [Remote::new(9).node(), script.fabric.config.me] {
        let caller = script.ask(n, AnswerFrom::Anywhere);
        let (ask, _) = wanted(&mut script, &owner);
        say(&mut script, &owner, Lease::Taken(ask, by));
        assert_eq!(script.computations().len(), 1);
        say(&mut script, &owner, Lease::Granted(ask));
        say(&mut script, &owner, Lease::Taken(ask, other.node()));
        assert_eq!(script.computations().len(), 0, "what it says then does not matter");
        script.give(Input::Abandon(caller));
        script.outputs.clear();
    }
    // It dies after it has let this node compute: the next owner is told.
    script.ask(n, AnswerFrom::Anywhere);
    let (ask, _) = wanted(&mut script, &owner);
    say(&mut script, &owner, Lease::Granted(ask));
    script.give(Input::PeerDown(owner.node()));
    let next = script.fabric.owner(Time(script.now), request(n).0, &[]).expect("an owner");
    let told = script.take(|output| match output {
        Output::Send(peer, Message::Lease(Lease::Want(_, id, None))) => Some((*peer, *id)),
        _ => None,
    });
    let expected = (next != script.fabric.config.me).then_some((next, request(n).0));
    assert_eq!(told, expected.into_iter().collect::<Vec<_>>());
    assert_eq!(script.computations().len(), 1);
}

#[test]
fn a_differing_observation_is_fetched_until_it_is_there() {
    let (mut script, [peer, ..]) = fleet();
    let id = request(1).0;
    script.give(Input::PeerDown(peer.node()));
    script.fabric.fetch_answers(
        &mut Step { now: Time(script.now), out: &mut script.outputs, private: &mut Vec::new() },
        peer.node(),
        vec![id],
    );
    assert_eq!(script.asks(&peer).len(), 0, "it is away");
    script.join(&peer, ms(1));
    script.pass(HEARTBEAT);
    let asks = script.asks(&peer);
    assert_eq!(asks.len(), 1);
    script.say(&peer, peer.held(asks[0], id, 10));
    script.check_all();
    assert_eq!((script.adoptions().len(), script.deliveries().len()), (1, 0), "nobody waits");
    script.pass(HEARTBEAT * 3);
    assert_eq!((script.asks(&peer).len(), script.fabric.in_flight()), (0, 0));
}

#[test]
fn a_large_observation_is_fetched_once_at_a_time() {
    let (mut script, [peer, ..]) = fleet();
    let id = request(1).0;
    let step =
        &mut Step { now: Time(script.now), out: &mut script.outputs, private: &mut Vec::new() };
    script.fabric.fetch_answers(step, peer.node(), vec![id]);
    let asks = script.asks(&peer);
    script.say(&peer, peer.held(asks[0], id, INLINE_REPLY + 1));
    script.check_all();
    script.pass(HEARTBEAT);
    assert_eq!((script.asks(&peer).len(), script.fabric.flights.len()), (0, 1));
}

#[test]
fn a_slow_first_round_trip_does_not_make_a_node_skip_the_lease() {
    let (mut script, owner) = (Script::new(), Remote::new(1));
    script.join(&owner, ms(40));
    script.lenient = false;
    let n = owned_by(&script, owner.node());
    script.fabric.note_run_time(&request(n).1.request.program, ms(50));
    script.ask(n, AnswerFrom::Anywhere);
    wanted(&mut script, &owner);
    assert!(script.computations().is_empty());
}
