//! Real wasm programs on simulated nodes.

use evalmesh::stream::Event;
use evalmesh::{Eval, Program, Request};
use futures::future::try_join_all;

use super::*;

fn rot13() -> Request {
    Request::new(Program::wasm(&include_bytes!("../../../examples/guests/rot13.wasm")[..]))
}

fn stdout(answer: &evalmesh::Answer) -> &[u8] {
    answer.reply.stdout.as_ref().and_then(|it| it.bytes()).expect("an output")
}

#[test]
fn a_program_runs_on_one_node_and_is_fetched_by_another() {
    fleet(2, 3).run(async |fleet| {
        let run = async |node: Host| node.eval(rot13().stdin("Uryyb")).await.unwrap();
        assert_eq!(stdout(&fleet.spawn(0, run).join().await), b"Hello");
        fleet.sleep(2 * SECOND).await;
        let fetched = fleet.spawn(1, run).join().await;
        assert_eq!((stdout(&fetched), fetched.origin), (&b"Hello"[..], Origin::Peer(fleet.id(0))));
    });
}

#[test]
fn what_all_nodes_ask_at_the_same_moment_is_computed_once() {
    const QUESTIONS: usize = 30;
    // A program that takes only a few round trips is not worth waiting for.
    let mut scenario = Scenario::default();
    scenario.compute.takes = sim::Span { from: SECOND / 10, to: SECOND / 10 };
    fleet(6, 2).scenario(scenario).run(async |fleet| {
        // The nodes measure their round trips.
        fleet.sleep(3 * SECOND).await;
        let ask_all = async |node: Host| {
            let requests = (0..QUESTIONS).map(|number| rot13().stdin(number.to_string()));
            try_join_all(requests.map(|request| node.eval(request))).await.unwrap();
        };
        fleet.spawn_on_all(ask_all).join().await;
        assert_eq!(fleet.evaluations("wasm"), QUESTIONS);
    });
}

#[test]
fn a_lost_holder_does_not_delay_a_request() {
    fleet(3, 3).run(async |fleet| {
        let ask = async |node: Host| node.eval(rot13().stdin("Uryyb")).await.unwrap().origin;
        fleet.spawn(2, ask).join().await;
        fleet.sleep(3 * SECOND).await;
        fleet.partition(&[0, 1], &[2]);
        let asked_at = fleet.now();
        assert_eq!(fleet.spawn(0, ask).join().await, Origin::Computed);
        let waited = fleet.now().saturating_sub(asked_at);
        assert!(waited < SECOND / 2, "{waited:?} of simulated time");
    });
}

#[test]
fn a_program_waits_for_its_nested_requests() {
    let code =
        wat::parse_str(include_str!("../../fixtures/conformance/nested-asks-itself-smaller.wat"));
    let eval = || "eval".parse().unwrap();
    let request = Request::new(Program::wasm(code.unwrap())).capability(eval());
    fleet(1, 2).configure(move |_, node| node.grant(eval())).run(async |fleet| {
        let request = request.clone();
        let answer = fleet.spawn(0, move |node| node.ask(request.clone()).into_future());
        assert_eq!(stdout(&answer.join().await.unwrap()), b".:::");
        assert_eq!(fleet.evaluations("wasm"), 4);
    });
}

#[test]
fn a_program_waits_for_its_input() {
    fleet(1, 2).run(async |fleet| {
        let agent = async |node: Host| {
            let (mut input, mut events) = node.ask(rot13()).stream_with_input();
            input.push("Ury").await.unwrap();
            sleep(SECOND).await;
            input.push("yb").await.unwrap();
            input.close().await.unwrap();
            loop {
                if let Event::End(answer) = events.next().await.unwrap() {
                    return answer.unwrap();
                }
            }
        };
        assert_eq!(stdout(&fleet.spawn(0, agent).join().await), b"Hello");
    });
}
