//! A clock that is ahead neither keeps an answer young, nor keeps later ones from being used.

use std::time::Duration;

use evalmesh::sim::{self, Fleet};
use evalmesh::{Call, Host, Tool, ToolError};

const MONTH: i32 = 30 * 24 * 3600;
const MAX_AGE: Duration = Duration::from_mins(1);

fn price(node: &Host) -> Tool<(), (), ToolError> {
    node.tool("price", 1, async |_: Call, (): ()| Ok(())).observed().max_age(MAX_AGE)
}

/// Calls the tool, and returns how often it has run in all.
async fn call(fleet: &Fleet, node: usize) -> usize {
    let agent = fleet.spawn(node, |node: Host| async move {
        price(&node).call(&()).await.expect("an answer");
    });
    agent.join().await;
    fleet.sleep(Duration::from_secs(3)).await;
    fleet.evaluations("price")
}

/// The second answer is used on both nodes, until it is too old.
async fn assert_ages_normally(fleet: &Fleet, first: usize) {
    for node in [first, 0, 1] {
        assert_eq!(call(fleet, node).await, 2, "node {node}");
    }
    fleet.sleep(MAX_AGE).await;
    for node in [0, 1] {
        assert_eq!(call(fleet, node).await, 3, "node {node}");
    }
}

#[test]
fn an_answer_from_the_future_is_replaced_once_by_its_producer_or_another_node() {
    for next in [0, 1] {
        sim::fleet(2).seeds(1).run(async |fleet| {
            fleet.jump_clock(1, MONTH);
            call(&fleet, 1).await;
            fleet.jump_clock(1, -MONTH);
            assert_ages_normally(&fleet, next).await;
        });
    }
}

#[test]
fn a_refresh_replaces_an_answer_from_the_future() {
    sim::fleet(2).seeds(1).run(async |fleet| {
        fleet.jump_clock(1, MONTH);
        call(&fleet, 1).await;
        fleet.jump_clock(1, -MONTH);
        let refresh = fleet.spawn(0, |node: Host| async move {
            price(&node).refresh(&()).await.expect("an answer");
        });
        refresh.join().await;
        assert_ages_normally(&fleet, 0).await;
    });
}

#[test]
fn a_retraction_from_the_future_does_not_spoil_the_next_answer() {
    sim::fleet(2).seeds(1).run(async |fleet| {
        call(&fleet, 0).await;
        fleet.jump_clock(0, MONTH);
        let forget = fleet.spawn(0, |node: Host| async move {
            assert!(price(&node).forget(&()).await.expect("it is retracted"));
        });
        forget.join().await;
        fleet.jump_clock(0, -MONTH);
        fleet.sleep(Duration::from_secs(3)).await;
        assert_ages_normally(&fleet, 1).await;
    });
}
