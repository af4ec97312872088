//! Nested tools whose callers trust only some nodes.

use evalmesh::request::Accept;
use evalmesh::sim::{self, Fleet};
use evalmesh::{Call, Host, Tool, ToolError, ToolFailure};

use super::SECOND;

type Paid = Tool<(), usize, ToolError>;

/// Gives the index of the node that has paid.
fn inner(node: &Host, index: usize) -> Paid {
    node.tool("inner", 1, move |_: Call, (): ()| async move { Ok(index) }).observed().key(&())
}

fn around(node: &Host, inner: Paid) -> Paid {
    let ask = move |call: Call, (): ()| {
        let inner = inner.clone();
        async move { Ok(call.ask(&inner, &()).await?.value) }
    };
    node.tool("outer", 1, ask).observed().key(&())
}

fn outer(node: &Host, index: usize) -> Paid {
    around(node, inner(node, index))
}

fn own() -> Accept {
    Accept::Only([].into())
}

async fn call(
    fleet: &Fleet,
    index: usize,
    define: impl Fn(&Host, usize) -> Paid + 'static,
) -> usize {
    fleet.sleep(SECOND).await;
    let agent = fleet.spawn(index, move |node: Host| {
        let tool = define(&node, index);
        async move { tool.call(&()).await.expect("an answer").value }
    });
    agent.join().await
}

#[test]
fn an_outer_answer_is_shared_if_the_inner_one_is_accepted_too() {
    for (inner_payer, expected, payments) in [(1, 1, 1), (2, 0, 2)] {
        sim::fleet(3).seeds(2).run(async |fleet| {
            let trusted = fleet.id(1);
            let wary =
                move |node: &Host, at| outer(node, at).accept(Accept::Only([trusted].into()));
            call(&fleet, inner_payer, inner).await;
            call(&fleet, 1, outer).await;
            assert_eq!([call(&fleet, 0, wary).await, call(&fleet, 0, wary).await], [expected; 2]);
            assert_eq!(fleet.evaluations("outer"), payments);
        });
    }
}

#[test]
fn the_inner_answer_must_suit_the_present_caller() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        let peer = Accept::Only([fleet.id(1)].into());
        call(&fleet, 1, inner).await;
        assert_eq!(call(&fleet, 0, move |node, at| outer(node, at).accept(peer.clone())).await, 1);
        assert_eq!(call(&fleet, 0, |node, at| outer(node, at).accept(own())).await, 0);
    });
}

#[test]
fn one_wary_caller_does_not_make_all_others_pay() {
    for (is_on_inner, payments) in [(false, 1), (true, 2)] {
        sim::fleet(3).seeds(2).run(async |fleet| {
            if is_on_inner {
                call(&fleet, 0, |node, at| around(node, inner(node, at).accept(own()))).await;
            } else {
                call(&fleet, 0, |node, at| outer(node, at).accept(own())).await;
            }
            assert_eq!([call(&fleet, 1, outer).await, call(&fleet, 2, outer).await], [0, 0]);
            assert_eq!(fleet.evaluations("outer"), payments);
        });
    }
}

#[test]
fn a_wary_caller_does_not_start_the_function_of_one_who_waits() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        let mut agents = Vec::new();
        for (number, index) in [0, 1, 1].into_iter().enumerate() {
            fleet.sleep(SECOND).await;
            agents.push(fleet.spawn(index, move |node: Host| async move {
                let slow = move |_: Call, (): ()| async move {
                    tokio::time::sleep(10 * SECOND).await;
                    Ok(number)
                };
                let tool: Paid = node.tool("slow", 1, slow).observed().key(&());
                let tool = if number == 2 { tool.accept(own()) } else { tool };
                tool.call(&()).await.expect("an answer").value
            }));
        }
        for (agent, payer) in agents.into_iter().zip([0, 0, 2]) {
            assert_eq!(agent.join().await, payer);
        }
    });
}

#[test]
fn nested_callers_with_different_trust_share_a_payment() {
    async fn slow(_: Call, (): ()) -> Result<usize, ToolError> {
        tokio::time::sleep(SECOND).await;
        Ok(7)
    }
    for is_paid in [true, false] {
        sim::fleet(2).seeds(2).run(async |fleet| {
            let agent = fleet.spawn(0, move |node: Host| async move {
                let model = node.tool("model", 1, slow);
                let model = if is_paid { model.observed() } else { model.pure() };
                let trusting = around(&node, model);
                let wary = trusting.sample(1).accept(own());
                futures::try_join!(trusting.call(&()), wary.call(&())).expect("answers");
            });
            agent.join().await;
            assert!(fleet.evaluations("model") <= if is_paid { 1 } else { 2 });
        });
    }
}

#[test]
fn waiting_for_a_payer_with_other_trust_neither_pays_nor_fails_a_lookup() {
    async fn model(_: Call, millis: u32) -> Result<(), ToolError> {
        tokio::time::sleep(SECOND + SECOND / 1000 * millis).await;
        Ok(())
    }
    sim::fleet(1).seeds(2).run(async |fleet| {
        let agent = fleet.spawn(0, |node: Host| async move {
            let model = node.tool("model", 1, model).observed();
            let wary = model.accept(own());
            // Some of these runs are being recorded just when the waiter looks.
            for millis in 0..250 {
                let later = async {
                    tokio::time::sleep(SECOND / 4).await;
                    model.call(&millis).await
                };
                let looking = async {
                    tokio::time::sleep(SECOND / 2).await;
                    model.lookup(&millis).await
                };
                let (first, second, looked) = tokio::join!(wary.call(&millis), later, looking);
                first.and(second).expect("answers");
                assert!(!matches!(looked, Err(ToolFailure::Node(_))), "{looked:?}");
            }
        });
        agent.join().await;
        assert_eq!(fleet.evaluations("model"), 250);
    });
}

#[test]
fn the_clients_of_daemons_keep_their_own_outer_answers() {
    sim::fleet(2).daemons().seeds(2).run(async |fleet| {
        let wary = |node: &Host, index| around(node, inner(node, index).accept(own()));
        for index in [0, 1, 0] {
            assert_eq!(call(&fleet, index, wary).await, index);
        }
    });
}
