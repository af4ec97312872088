//! Places for newcomers: those of nodes that are gone, and those at a node with too many peers.

use super::*;
use crate::limits::{MAX_HOLDERS, MAX_LOGS};

/// The nodes with these seeds join, one after the other, and announce the same answer.
fn holders(script: &mut Script, seeds: std::ops::Range<usize>) -> Vec<Remote> {
    let join = |seed| {
        let mut peer = Remote::new(u8::try_from(seed).expect("few"));
        script.join(&peer, ms(1));
        script.learn(&mut peer, &[request(1).0]);
        peer
    };
    seeds.map(join).collect()
}

fn leave(script: &mut Script, peers: &[Remote]) {
    for peer in peers {
        script.give(Input::PeerDown(peer.node()));
    }
}

#[test]
fn holders_that_are_gone_make_room_for_newcomers() {
    let mut script = Script::new();
    let known = |script: &Script| script.fabric.holders().holders(request(1).0.fingerprint());
    let first = holders(&mut script, 0..MAX_HOLDERS);
    leave(&mut script, &first);
    assert_eq!(known(&script).len(), MAX_HOLDERS, "they may come back");
    let next = holders(&mut script, MAX_HOLDERS..2 * MAX_HOLDERS);
    let known = known(&script);
    assert_eq!(known.len(), MAX_HOLDERS);
    assert!(next.iter().all(|peer| known.contains(&peer.node())));
}

#[test]
fn peers_that_are_gone_do_not_keep_others_from_announcing() {
    let mut script = Script::new();
    let me = Identity::from_seed([99; 32]);
    let (own, id) = (Remote { me, ..Remote::new(99) }, request(1).0);
    let mut announcing = |seed| {
        let peer = Remote::new(seed);
        script.join(&peer, ms(1));
        script.say(&peer, Message::Ask { ask: AskId(7), id });
        script.give(Input::FoundAnswer(peer.node(), AskId(7), Some(own.answer(id, 10))));
        let told = script.sent(&peer);
        let may = matches!(told[..], [Message::Held { announce: true, .. }]);
        script.give(Input::PeerDown(peer.node()));
        may
    };
    assert!((0..50).all(&mut announcing));
    // The same for an answer that this node fetched, and that others announced.
    let mut script = Script::new();
    let gone = holders(&mut script, 0..MAX_HOLDERS);
    leave(&mut script, &gone);
    let [holder] = &holders(&mut script, 20..21)[..] else { panic!("one") };
    script.outputs.clear();
    script.ask(1, AnswerFrom::Anywhere);
    let ask = script.asks(holder)[0];
    script.say(holder, holder.held(ask, id, 10));
    script.check_all();
    assert_eq!(script.adoptions(), [true]);
}

#[test]
fn a_log_is_forgotten_with_its_author_and_others_are_not_mixed_up() {
    let (mut script, founder) = (Script::new(), Identity::from_seed([99; 32]));
    let mut peers = holders(&mut script, 0..3);
    for (peer, n) in peers.iter_mut().zip(10..) {
        script.learn(peer, &[request(n).0]);
    }
    let expelled = members().sign(&founder, peers[0].node(), None);
    script.give(Input::GrantIssued(expelled));
    let index = script.fabric.holders();
    assert_eq!((index.stats().logs, index.known_length(peers[0].node())), (2, 0));
    let holders = |n| index.holders(request(n).0.fingerprint());
    assert_eq!((holders(10), holders(11)), (vec![], vec![peers[1].node()]));
    assert_eq!((holders(12), holders(1).len()), (vec![peers[2].node()], 2));
    script.learn(&mut peers[2], &[request(13).0]);
    let index = script.fabric.holders();
    assert_eq!(index.holders(request(13).0.fingerprint()), [peers[2].node()]);
    assert!(!script.fabric.members().is_member(peers[0].node()), "the expulsion is not forgotten");
}

#[test]
fn names_of_strangers_keep_no_newcomer_from_being_learned() {
    let (mut script, peer, mut newcomer) = (Script::new(), Remote::new(1), Remote::new(2));
    script.join(&peer, ms(1));
    let row = |n: usize| {
        let mut name = [7; 32];
        name[..8].copy_from_slice(&n.to_le_bytes());
        Row { node: NodeId::from_bytes(name), epoch: peer.epoch.epoch, length: 1 }
    };
    let heads = Message::Heartbeat {
        epoch: peer.epoch.epoch,
        length: 0,
        floor: 0,
        rows: (0..MAX_LOGS).map(row).collect(),
        nonce: NO_PONG,
        pace: 1,
        members: members().digest(),
    };
    script.say(&peer, heads);
    leave(&mut script, &[peer]);
    newcomer.announce(&[request(1).0]);
    script.join(&newcomer, ms(1));
    assert!(script.sent(&newcomer).iter().any(|sent| matches!(sent, Message::Pull { .. })));
}

/// The peers that this node leaves because it has too many.
fn left(script: &mut Script) -> Vec<NodeId> {
    let left = script.disconnects().into_iter();
    left.map(|(peer, why)| (why == Disconnect::TooManyPeers).then_some(peer).expect("full"))
        .collect()
}

#[test]
fn a_full_node_takes_a_newcomer_and_leaves_another_peer() {
    let mut script = Script::with(Config { max_peers: 8, ..config() });
    let settled = holders(&mut script, 0..8);
    let beat = |script: &mut Script| {
        script.pass(ms(1000));
        script.fabric.peers.keys().copied().collect::<Vec<_>>()
    };
    for _ in 0..10 {
        assert_eq!(beat(&mut script).len(), 8);
        for peer in &settled {
            script.say(peer, Message::Pong { nonce: 0 });
        }
    }
    assert!(left(&mut script).is_empty());
    let newcomers = holders(&mut script, 20..23);
    let peers = beat(&mut script);
    assert!(peers.len() == 8 && newcomers.iter().all(|peer| peers.contains(&peer.node())));
    let left = left(&mut script);
    assert!(left.len() == 3 && settled.iter().filter(|it| left.contains(&it.node())).count() == 3);
}

#[test]
fn a_node_with_enough_peers_dials_only_whom_it_wants_to_ask() {
    let mut script = Script::with(Config { max_peers: 8, ..config() });
    let tell = |script: &mut Script, from: &Remote, seed: u8| {
        let others = vec![(Remote::new(seed).node(), vec![([10, 0, 0, seed], 7).into()])];
        script.say(from, Message::Addresses(Addresses { others, ..Addresses::default() }));
        let dialed = |output: &Output| matches!(output, Output::Dial(..)).then_some(());
        !script.take(dialed).is_empty()
    };
    let peers = holders(&mut script, 0..5);
    assert!(tell(&mut script, &peers[0], 50));
    let gone = holders(&mut script, 5..7);
    assert!(!tell(&mut script, &peers[0], 51));
    leave(&mut script, &gone[..1]);
    let mut away = Remote::new(52);
    script.join(&away, ms(1));
    script.learn(&mut away, &[request(2).0]);
    script.give(Input::PeerDown(away.node()));
    holders(&mut script, 60..61);
    script.ask(2, AnswerFrom::Anywhere);
    assert!(tell(&mut script, &peers[0], 52), "it holds the answer");
}

#[test]
fn a_late_signature_check_does_not_pull_the_log_of_an_expelled_node() {
    let (mut script, founder) = (Script::new(), Identity::from_seed([99; 32]));
    let [relay, author] = &mut holders(&mut script, 0..2)[..] else { panic!("two") };
    script.say(relay, Message::Announce(author.announce(&[request(2).0])));
    script.give(Input::GrantIssued(members().sign(&founder, author.node(), None)));
    script.check_all();
    assert_eq!(script.fabric.holders().stats().logs, 1);
    assert!(!script.sent(relay).iter().any(|sent| matches!(sent, Message::Pull { .. })));
}
