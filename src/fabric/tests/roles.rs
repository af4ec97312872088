//! Who is let in, and what members, readers and strangers may do.

use super::*;
use crate::id::Token;
use crate::limits::HELLO_TIMEOUT;
use crate::membership::{Grant, NotAdmitted};
use crate::message::{Addresses, Membership, Placement};

/// A key that nobody knows: a [`Remote`] of [`members`] has the same byte 32 times.
fn stranger(seed: u8) -> Remote {
    let mut bytes = [seed; 32];
    bytes[0] ^= 0xff;
    Remote { me: Identity::from_seed(bytes), ..Remote::new(seed) }
}

fn said(script: &mut Script, to: &Remote) -> Vec<Membership> {
    script.take(|output| match output {
        Output::Send(peer, Message::Membership(said)) if *peer == to.node() => Some(said.clone()),
        _ => None,
    })
}

fn tell(script: &mut Script, from: &Remote, grants: Vec<Grant>) {
    script.say(from, Message::Membership(Membership::Grants(grants)));
    script.check_all();
}

fn role_given(by: &Remote, to: &Remote, role: Option<Role>) -> Grant {
    members().sign(&by.me, to.node(), role)
}

#[test]
fn an_unknown_key_is_asked_for_its_grants_and_then_let_in_or_refused() {
    for (role, is_in) in [(Some(Role::Member), true), (Some(Role::Reader), true), (None, false)] {
        let (mut script, inviter, guest) = (Script::new(), Remote::new(1), stranger(2));
        script.give(Input::PeerUp(guest.node(), address()));
        script.say(&guest, guest.hello());
        assert_eq!(said(&mut script, &guest), [Membership::Want]);
        assert!(script.fabric.peers[&guest.node()].role().is_none());
        tell(&mut script, &guest, vec![role_given(&inviter, &guest, role)]);
        script.say(&guest, guest.hello());
        assert_eq!(script.fabric.members().role(guest.node()), role);
        let refused = vec![Membership::Refused(NotAdmitted::NoRole)];
        assert_eq!(said(&mut script, &guest), if is_in { vec![] } else { refused });
        assert_eq!(script.disconnects().is_empty(), is_in);
        script.pass(HELLO_TIMEOUT);
        assert_eq!(script.fabric.peers.contains_key(&guest.node()), is_in);
    }
}

#[test]
fn grants_that_were_not_asked_for_and_forged_ones_change_nothing() {
    let (mut script, inviter, guest) = (Script::new(), Remote::new(1), stranger(2));
    script.give(Input::PeerUp(guest.node(), address()));
    let valid = role_given(&inviter, &guest, Some(Role::Member));
    tell(&mut script, &guest, vec![valid]);
    assert!(!script.fabric.members().is_member(guest.node()));
    script.say(&guest, guest.hello());
    tell(&mut script, &guest, vec![Grant { version: 7, ..valid }]);
    assert!(!script.fabric.members().is_member(guest.node()));
    assert!(matches!(script.disconnects()[..], [(_, Disconnect::FailedVerification(_))]));
}

#[test]
fn an_expelled_peer_is_disconnected_and_its_answers_are_forgotten_at_once() {
    let (mut script, mut peer, other) = (Script::new(), Remote::new(1), Remote::new(2));
    script.join(&peer, ms(1));
    script.join(&other, ms(1));
    script.learn(&mut peer, &[request(1).0]);
    assert_eq!(script.fabric.holders().facts_of(peer.node()).len(), 1);
    script.sent(&peer);
    let expelled = members().sign(&Identity::from_seed([99; 32]), peer.node(), None);
    script.give(Input::GrantIssued(expelled));
    assert_eq!(said(&mut script, &peer), [Membership::Refused(NotAdmitted::NoRole)]);
    assert_eq!(script.disconnects(), [(peer.node(), Disconnect::RoleMissingOrChanged)]);
    assert_eq!(script.fabric.live_peers().collect::<Vec<_>>(), [other.node()]);
    assert!(script.fabric.holders().facts_of(peer.node()).is_empty());
    let changed = script.take(|output| match output {
        Output::MembersChanged(members) => Some(members.is_member(peer.node())),
        _ => None,
    });
    assert_eq!(changed, [false]);
    // Another member still passes on its log.
    let announcement = peer.announce(&[request(2).0]);
    script.say(&other, Message::Announce(announcement));
    script.say(&other, Message::Manifest(peer.manifest()));
    script.check_all();
    assert!(script.fabric.holders().facts_of(peer.node()).is_empty());
}

#[test]
fn what_a_reader_says_changes_nothing_unless_it_is_a_question() {
    let (mut script, inviter, mut reader) = (Script::new(), Remote::new(1), stranger(2));
    let other = Remote::new(3);
    script.join(&other, ms(1));
    let told = reader.announce(&[request(1).0]);
    script.give(Input::PeerUp(reader.node(), address()));
    script.say(&reader, reader.hello());
    tell(&mut script, &reader, vec![role_given(&inviter, &reader, Some(Role::Reader))]);
    script.say(&reader, reader.hello());
    script.sent(&reader);
    script.outputs.clear();
    let listens = Addresses {
        mine: vec![([10, 0, 0, 2], 7117).into()],
        others: vec![(Remote::new(9).node(), vec![([10, 0, 0, 9], 7117).into()])],
        wants_peers: false,
    };
    let row = Row { node: Remote::new(9).node(), epoch: reader.epoch.epoch, length: 5 };
    let lies = [
        Message::Announce(told),
        Message::Manifest(reader.manifest()),
        Message::Have { rows: vec![row] },
        Message::Link { on: true },
        Message::Prune,
        Message::Addresses(listens),
        Message::Placement(Placement::Offer(vec!["gpu:a".parse().expect("a name")])),
        Message::Heartbeat {
            epoch: reader.epoch.epoch,
            length: 9,
            floor: 0,
            rows: vec![row],
            nonce: NO_PONG,
            pace: 1,
            members: 1,
        },
    ];
    for lie in lies {
        script.say(&reader, lie.clone());
        script.check_all();
        let led = script.take(|output| match output {
            Output::WakeAt(_) => None,
            other => Some(format!("{other:?}")),
        });
        assert_eq!(led, [""; 0], "{lie:?}");
    }
    assert!(script.fabric.holders().logs().all(|(node, ..)| node != reader.node()));
    assert!(script.fabric.offered_classes().is_empty());
    script.say(&other, Message::WhereIs { node: reader.node() });
    assert!(script.sent(&other).is_empty());
    // It may ask, and is not asked.
    script.say(&reader, Message::Ask { ask: AskId(1), id: request(1).0 });
    assert_eq!(script.take(|it| matches!(it, Output::LookUp(..)).then_some(())).len(), 1);
    script.ask(1, AnswerFrom::HeldOnly);
    assert_eq!((script.asks(&reader).len(), script.asks(&other).len()), (0, 1));
}

#[test]
fn a_member_that_always_tells_of_news_does_not_keep_others_from_being_heard() {
    let (mut script, loud, quiet) = (Script::new(), Remote::new(1), Remote::new(2));
    let heads = |peer: &Remote, members| Message::Heartbeat {
        epoch: peer.epoch.epoch,
        length: 0,
        floor: 0,
        rows: Vec::new(),
        nonce: NO_PONG,
        pace: 1,
        members,
    };
    for peer in [&loud, &quiet] {
        script.join(peer, ms(1));
    }
    let mut asked = [0, 0];
    for n in 0..200 {
        script.say(&loud, heads(&loud, n));
        if n % 10 == 0 {
            script.say(&quiet, heads(&quiet, 7));
        }
        for (count, peer) in asked.iter_mut().zip([&loud, &quiet]) {
            *count += said(&mut script, peer).len();
        }
        script.pass(HEARTBEAT / 10);
    }
    assert!(asked[0] > 5 && asked[1] > 5, "{asked:?}");
}

/// Two nodes that talk to each other.
struct Pair([(Remote, Script); 2]);

impl Pair {
    /// Nodes 1 and 2 know these grants.
    fn new(known: [Vec<Grant>; 2]) -> Self {
        let mut seeds = [1, 2].into_iter();
        let mut pair = Self(known.map(|known| {
            let log = Remote::new(seeds.next().expect("two"));
            let mut members = Members::clone(&members());
            members.merge(log.node(), known);
            let config = Config::new(log.node(), vec![log.epoch], 0..0);
            let script = Script::with(Config { members: Arc::new(members), ..config });
            (log, script)
        }));
        let names = pair.names();
        pair.0[0].1.give(Input::PeerUp(names[1], address()));
        pair.0[1].1.give(Input::PeerUp(names[0], address()));
        pair.talk(&mut |_| false);
        pair
    }

    fn names(&self) -> [NodeId; 2] {
        [self.0[0].0.node(), self.0[1].0.node()]
    }

    /// Carries all messages that are not lost.
    fn talk(&mut self, is_lost: &mut impl FnMut(&Message) -> bool) {
        let names = self.names();
        loop {
            let mut quiet = true;
            for from in [0, 1] {
                self.0[from].1.check_all();
                let messages = self.0[from].1.take(|output| match output {
                    Output::Send(_, message) => Some(message.clone()),
                    _ => None,
                });
                for message in messages.into_iter().filter(|message| !is_lost(message)) {
                    quiet = false;
                    self.0[1 - from].1.give(Input::Message(names[from], message));
                }
            }
            if quiet {
                return;
            }
        }
    }

    fn agree(&self) -> bool {
        self.0[0].1.fabric.members().digest() == self.0[1].1.fabric.members().digest()
    }
}

#[test]
fn nodes_with_different_grants_agree_after_two_heartbeats() {
    let (founder, first, second) = (Remote::new(99), stranger(3), stranger(4));
    let given = [&first, &second].map(|to| vec![role_given(&founder, to, Some(Role::Member))]);
    let mut pair = Pair::new([vec![], vec![]]);
    // Each node learns something that the other does not know, and the first question is lost.
    for ((_, script), grants) in pair.0.iter_mut().zip(given) {
        script.give(Input::GrantIssued(grants[0]));
    }
    assert!(!pair.agree());
    let mut lost = 0;
    for _ in 0..3 {
        pair.0.iter_mut().for_each(|(_, script)| script.pass(HEARTBEAT));
        pair.talk(&mut |message| {
            let is_want = matches!(message, Message::Membership(Membership::Want));
            lost += u8::from(is_want);
            is_want && lost <= 2
        });
    }
    assert!(pair.agree() && lost > 2);
    let members = pair.0[0].1.fabric.members();
    assert!(members.is_member(first.node()) && members.is_member(second.node()));
}

#[test]
fn a_node_that_joins_another_fleet_forgets_what_the_old_one_holds() {
    let (mut script, mut peer, founder) = (Script::new(), Remote::new(1), stranger(2));
    script.join(&peer, ms(1));
    script.learn(&mut peer, &[request(1).0]);
    script.give(Input::PeerDown(peer.node()));
    script.outputs.clear();
    script.give(Input::JoinedFleet(Arc::new(Members::new(founder.node()))));
    assert!(script.fabric.holders().facts_of(peer.node()).is_empty());
    assert_eq!(script.take(|it| matches!(it, Output::MembersChanged(_)).then_some(())).len(), 1);
    script.give(Input::PeerUp(peer.node(), address()));
    script.say(&peer, peer.hello());
    assert_eq!(said(&mut script, &peer), [Membership::Want], "it is a stranger now");
}

#[test]
fn an_inviter_lets_in_whom_it_gave_a_grant() {
    let (mut script, guest) = (Script::new(), stranger(2));
    let token = Token::from_bytes([7; 16]);
    script.give(Input::PeerUp(guest.node(), address()));
    script.say(&guest, Message::Membership(Membership::Join(token)));
    let asked = script.take(|output| match output {
        Output::RedeemInvitation(peer, token, members) => {
            Some((*peer, *token, Arc::clone(members)))
        }
        _ => None,
    });
    let [(peer, shown, members)] = &asked[..] else { panic!("{asked:?}") };
    assert_eq!((*peer, *shown), (guest.node(), token));
    let grant = members.sign(&Identity::from_seed([99; 32]), guest.node(), Some(Role::Reader));
    script.give(Input::InvitationRedeemed(guest.node(), Ok(grant)));
    let [Membership::Grants(grants)] = &said(&mut script, &guest)[..] else { panic!("no grants") };
    assert!(grants.contains(&grant));
    script.say(&guest, guest.hello());
    assert_eq!(script.fabric.peers[&guest.node()].role(), Some(Role::Reader));
    assert_eq!(script.fabric.live_peers().count(), 0);
}

#[test]
fn a_caller_gets_only_answers_of_nodes_that_it_accepts() {
    fn ask(script: &mut Script, accept: &str) -> CallerId {
        let (id, mut resolved) = request(1);
        let accept = accept.parse().expect("it says whose");
        Arc::make_mut(&mut resolved).request.options.accept = Some(accept);
        script.callers += 1;
        script.give(Input::Eval(CallerQuestion::new(CallerId(script.callers), id, resolved)));
        CallerId(script.callers)
    }
    let (mut script, [named, other]) = asks::holders([4, 2]);
    ask(&mut script, "own");
    let asked = script.asks(&named).len() + script.asks(&other).len();
    assert_eq!((asked, script.computations().len()), (0, 1), "nobody is asked");
    ask(&mut script, "members");
    assert_eq!(script.asks(&other).len(), 1, "the nearest one");

    let caller = ask(&mut script, &named.node().to_string());
    for holder in [&named, &other] {
        let asks = script.asks(holder);
        assert_eq!((asks.len(), script.computations().len()), (1, 0));
        script.say(holder, other.held(asks[0], request(1).0, 10));
        script.check_all();
    }
    assert_eq!((script.deliveries().len(), script.computations().len()), (0, 1));
    script.give(Input::Abandon(caller));
    let caller = ask(&mut script, &named.node().to_string());
    let asks = script.asks(&named);
    script.say(&named, named.held(asks[0], request(1).0, 10));
    script.check_all();
    assert!(matches!(&script.deliveries()[..], [(to, Ok(_))] if *to == caller));
}

#[test]
fn readers_are_sent_retractions_at_once_or_when_they_connect() {
    let founder = Identity::from_seed([99; 32]);
    let mut script = Script::with(Config { members: fleet_of(std::iter::empty()), ..config() });
    let readers = [1, 2].map(Remote::new);
    for reader in &readers {
        let grant = script.fabric.members().sign(&founder, reader.node(), Some(Role::Reader));
        script.give(Input::GrantIssued(grant));
    }
    let answers = vec![(request(1).0, crate::id::Digest::of(b"stale"))];
    script.join(&readers[0], ms(1));
    script.give(Input::Retracted(answers.clone()));
    script.join(&readers[1], ms(1));
    for reader in &readers {
        assert!(script.sent(reader).contains(&Message::Retracted(answers.clone())));
    }
}
