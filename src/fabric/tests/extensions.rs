//! Which peers are sent extensions, and whose are handled.

use super::*;
use crate::fabric::extension::{ExtendedInput, Outputs, PrivateOutput};
use crate::message::{Extension, NEWEST_PROTOCOL};
use crate::request::Terms;

/// Gives an input to the fabric, and returns the private outputs.
fn give(fabric: &mut Fabric, input: impl Into<ExtendedInput>) -> Vec<PrivateOutput> {
    let mut outputs = Outputs::default();
    fabric.handle_extended(Time::default(), input.into(), &mut outputs);
    outputs.private.into_iter().map(|(_, output)| output).collect()
}

fn hello(peer: &Remote, newest: u16) -> Input {
    let (oldest, lineage) = (OLDEST_PROTOCOL, vec![peer.epoch]);
    Input::Message(peer.node(), Message::Hello { newest, oldest, lineage, length: 0 })
}

#[test]
fn an_extension_is_sent_only_if_both_sides_speak_its_protocol() {
    let peer = Remote::new(1);
    for (is_extended, newest, is_sent) in
        [(true, 9, false), (true, 10, true), (true, u16::MAX, true), (false, 10, false)]
    {
        let mut fabric =
            if is_extended { Fabric::extended(config(), "mine") } else { Fabric::new(config()) };
        assert_eq!(give(&mut fabric, Input::PeerUp(peer.node(), address())), []);
        assert_eq!(give(&mut fabric, hello(&peer, newest)), []);
        let sent = give(&mut fabric, Input::Message(peer.node(), Message::Prune));
        let build = PrivateOutput::Send(peer.node(), Extension::Build("mine".to_owned()));
        assert_eq!(sent, Vec::from_iter(is_sent.then_some(build)), "{is_extended} {newest}");
    }
}

#[test]
fn the_extension_with_the_build_is_reported_once_and_only_after_admission() {
    let (peer, mut fabric) = (Remote::new(1), Fabric::extended(config(), "mine"));
    let build = || ExtendedInput::Extension(peer.node(), Extension::Build("theirs".to_owned()));
    give(&mut fabric, Input::PeerUp(peer.node(), address()));
    assert_eq!(give(&mut fabric, build()), []);
    give(&mut fabric, hello(&peer, u16::MAX));
    let reported = PrivateOutput::PeerBuild(peer.node(), NEWEST_PROTOCOL, "theirs".to_owned());
    assert_eq!(give(&mut fabric, build()), [reported]);
    assert_eq!(give(&mut fabric, build()), []);
}

#[test]
fn the_name_of_a_peer_is_one_line_and_known_while_it_is_connected() {
    let peer = Remote::new(1);
    let mut fabric = Fabric::extended(config(), "mine").named("desk".to_owned());
    let name = || ExtendedInput::Extension(peer.node(), Extension::Name("a\nb".to_owned()));
    give(&mut fabric, Input::PeerUp(peer.node(), address()));
    give(&mut fabric, name());
    assert_eq!(fabric.names().get(&peer.node()), None, "it is not admitted yet");
    give(&mut fabric, hello(&peer, u16::MAX));
    give(&mut fabric, name());
    assert_eq!(fabric.names()[&peer.node()], "a?b");
    give(&mut fabric, Input::PeerDown(peer.node()));
    assert_eq!(fabric.names().into_values().collect::<Vec<_>>(), ["desk"]);
}

fn look_up_paid(script: &mut Script) {
    let question = CallerQuestion {
        caller: CallerId(1),
        id: request(1).0,
        request: None,
        answer_from: AnswerFrom::HeldOnly,
        accept: Accept::Members,
        timeout: None,
        is_nested: false,
    };
    let input = ExtendedInput::Eval(question, Terms { is_paid: true, ..Terms::default() });
    script.fabric.handle_extended(Time(script.now), input, &mut Outputs::default());
}

#[test]
fn a_restarted_member_is_asked_only_after_its_clients_could_resume() {
    for (has_restarted, waits) in [(false, 0), (true, 2)] {
        let (mut script, mut peer) = (Script::new(), Remote::new(1));
        script.join(&peer, ms(1));
        script.give(Input::PeerDown(peer.node()));
        if has_restarted {
            peer.epoch.epoch = EpochId::from_bytes([2; 16]);
        }
        let connected = script.now;
        script.join(&peer, ms(1));
        look_up_paid(&mut script);
        while script.asks(&peer).is_empty() && script.now < ms(60_000) {
            script.pass(ms(100));
            script.answer_heartbeats(&peer);
        }
        assert_eq!(script.now.saturating_sub(connected).as_secs(), waits);
    }
}

#[test]
fn a_paid_miss_waits_longer_for_a_member_that_says_it_is_busy() {
    for (is_busy, waits) in [(false, 5), (true, 30)] {
        let (mut script, peer) = (Script::new(), Remote::new(1));
        script.join(&peer, ms(1));
        let began = script.now;
        look_up_paid(&mut script);
        while script.deliveries().is_empty() && script.now < ms(60_000) {
            script.pass(ms(100));
            script.answer_heartbeats(&peer);
            for ask in script.asks(&peer).into_iter().filter(|_| is_busy) {
                script.say(&peer, Message::Busy { ask });
            }
        }
        assert_eq!(script.now.saturating_sub(began).as_secs(), waits);
    }
}
