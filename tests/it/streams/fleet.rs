//! Watching and controlling an evaluation on another node.

use evalmesh::Accept;
use evalmesh::live::RelayState;

use super::*;

const MEMBER: Role = Role::Member;

#[tokio::test(flavor = "multi_thread")]
async fn thirty_two_readers_on_eight_nodes_watch_one_evaluation() {
    let speaker = Speaker::new();
    let nodes = Box::pin(fleet([(); 8].map(|()| (speaker.builder(), MEMBER)))).await;
    let mut readers = vec![nodes[0].ask(speak()).stream()];
    speaker.say("one ");
    expect(&mut readers[0], "one ").await;
    for node in nodes.iter().cycle().skip(1).take(31) {
        let mut late = node.ask(speak()).stream();
        expect(&mut late, "one ").await;
        readers.push(late);
    }
    speaker.say("two");
    for reader in &mut readers {
        assert_eq!(expect(reader, "two").await[0].sequence, 1);
    }
    assert_eq!(readers[1].stats().await.unwrap().unwrap().producer, nodes[0].id());
    speaker.say("");
    for reader in readers {
        let rest = rest(reader).await;
        assert_eq!((rest.chunks, rest.diagnostics), (vec![], vec![]));
        assert_eq!(rest.end.unwrap().reply.stdout, Some("one two".into()));
    }
    assert_eq!(speaker.runs(), 1);
}

#[tokio::test]
async fn when_the_producer_dies_the_stream_goes_on_where_it_was_or_says_that_it_differs() {
    for (again, expected, diagnostics) in
        [("one two", "two", vec![]), ("other", "", vec![Diagnostic::Mismatch])]
    {
        let (first, second) = (Speaker::new(), Speaker::new());
        let [watcher, producer] =
            fleet([(second.builder(), MEMBER), (first.builder(), MEMBER)]).await;
        let mut own = producer.ask(speak()).stream();
        first.say("one ");
        expect(&mut own, "one ").await;
        let mut events = watcher.ask(speak()).stream();
        expect(&mut events, "one ").await;
        producer.shutdown();
        assert_eq!(next(&mut events).await, Event::Diagnostic(Diagnostic::ProducerLost));
        second.say(again);
        second.say("");
        let rest = rest(events).await;
        assert_eq!((rest.text(), &rest.diagnostics), (expected.to_owned(), &diagnostics));
        assert_eq!(rest.end.unwrap().reply.stdout, Some(again.into()));
    }
}

#[tokio::test]
async fn a_follower_is_told_which_producer_it_has_lost() {
    let speaker = Speaker::new();
    let [follower, producer] = fleet([(builder(), MEMBER), (speaker.builder(), MEMBER)]).await;
    let mut own = producer.ask(speak()).stream();
    speaker.say("a");
    expect(&mut own, "a").await;
    let mut stream = follower.follow(speak().id().unwrap());
    expect(&mut stream, "a").await;
    let expected = format!("the machine that ran it, {}", producer.id().short());
    producer.shutdown();
    let error = rest(stream).await.end.unwrap_err().to_string();
    assert!(error.contains(&expected), "{error}");
}

#[tokio::test]
async fn wrong_chunks_of_a_peer_are_exposed_by_the_answer_and_never_recorded() {
    let speaker = Speaker::new();
    let faulty = || (granting(speaker.builder(), &["stream.fault"]), MEMBER);
    let [producer, watcher] = fleet([faulty(), faulty()]).await;
    let _own = producer.ask(speak()).stream();
    until(async || speaker.runs() == 1).await;
    let mut events = watcher.ask(speak()).stream();
    until(async || events.fault(Fault::Corrupt, 1).await.is_ok()).await;
    speaker.say("b");
    expect(&mut events, "c").await;
    speaker.say("");
    let first = rest(events).await;
    assert_eq!(first.diagnostics, [Diagnostic::Mismatch]);
    assert_eq!(first.end.unwrap().reply.stdout, Some("b".into()));
    assert_eq!(rest(watcher.ask(speak()).stream()).await.text(), "b");
}

#[tokio::test]
async fn a_follower_sees_what_is_shared_and_accepted_and_no_arguments() {
    let speaker = Speaker::new();
    let [producer, reader] =
        fleet([(speaker.builder(), MEMBER), (speaker.builder(), Role::Reader)]).await;
    let request = speak().arg("--api-key=two words").arg("a private question");
    let id = request.id().unwrap();
    let unknown = async |events| matches!(rest(events).await.end, Err(EvalError::NotHeld { .. }));
    assert!(unknown(reader.follow(id)).await);

    let mut private = producer.ask(whisper()).stream();
    speaker.say("never recorded");
    expect(&mut private, "never recorded").await;
    assert!(unknown(reader.follow(whisper().id().unwrap())).await);
    speaker.say("");
    rest(private).await.end.unwrap();

    let mut own = producer.ask(request).stream();
    speaker.say("a");
    expect(&mut own, "a").await;
    let listed = producer.in_flight().await.unwrap().remove(0).0.arguments;
    assert_eq!(listed, "--api-key=<secret> a private question");
    assert!(unknown(reader.accept(Accept::Only([].into())).follow(id)).await);
    let mut followed = reader.follow(id);
    expect(&mut followed, "a").await;
    assert_eq!(followed.metadata().await.unwrap().unwrap().arguments, "");
    speaker.say("b");
    speaker.say("");
    let followed = rest(followed).await;
    assert_eq!(followed.text(), "b");
    assert_eq!((followed.end.unwrap().origin, speaker.runs()), (Origin::Peer(producer.id()), 2));
}

#[tokio::test]
async fn a_peer_runs_a_request_only_for_members_and_only_if_it_grants_that() {
    let speaker = Speaker::new();
    let open = granting(speaker.builder(), &["stream.host", "stream.fault"]);
    let reader = (granting(builder(), &["stream.fault"]), Role::Reader);
    let [server, member, reader] = fleet([(open, MEMBER), (builder(), MEMBER), reader]).await;
    assert_eq!(server.ask(speak()).on(member.id()).await, Err(refused("stream.host")));
    assert!(reader.ask(speak()).on(server.id()).await.is_err() && speaker.runs() == 0);
    assert!(member.ask(whisper()).on(server.id()).await.is_err());

    let mut events = member.ask(speak()).on(server.id()).stream();
    speaker.say("a");
    expect(&mut events, "a").await;
    let mut watching = reader.follow(speak().id().unwrap());
    expect(&mut watching, "a").await;
    assert_eq!(watching.fault(Fault::Lost, 1).await, Err(refused("stream.fault")));
    events.cancel();
    assert_eq!(rest(events).await.end, Err(EvalError::Cancelled));
    until(async || server.in_flight().await == Ok(vec![])).await;

    let relay = member.relay_to(server.id());
    assert_eq!(relay.state().await, RelayState::Connected);
    speaker.say("b");
    speaker.say("");
    let answer = relay.eval(speak()).await.unwrap();
    assert_eq!((answer.origin, answer.reply.stdout), (Origin::Peer(server.id()), Some("b".into())));
    server.shutdown();
    until(async || relay.state().await == RelayState::Reconnecting).await;
    assert!(relay.eval(speak().arg("new")).await.is_err());
    let stranger = builder().start().unwrap();
    assert_eq!(member.relay_to(stranger.id()).state().await, RelayState::Disconnected);
}
