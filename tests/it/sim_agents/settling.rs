//! Nodes that have each made an observation agree on the right one.

use evalmesh::sim::{self, Agent, Fleet};
use evalmesh::{Call, Host, Policy, ToolError};

use super::{SECOND, ask_on};

/// The first calls may still get the nodes' own answers.
async fn do_agree(fleet: &Fleet) -> bool {
    let mut are_equal = false;
    for _ in 0..2 {
        fleet.sleep(30 * SECOND).await;
        are_equal = ask_on(fleet, 0).await.value == ask_on(fleet, 1).await.value;
    }
    are_equal
}

#[test]
fn after_a_long_partition_in_one_direction() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        fleet.sleep(6 * SECOND).await;
        fleet.partition_one_way(&[1], &[0]);
        assert_ne!(ask_on(&fleet, 1).await.value, ask_on(&fleet, 0).await.value);
        fleet.sleep(60 * SECOND).await;
        fleet.heal();
        assert!(do_agree(&fleet).await);
    });
}

#[test]
fn after_a_disk_was_full_at_the_end_of_a_partition() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        fleet.sleep(6 * SECOND).await;
        fleet.partition(&[0], &[1]);
        assert_ne!(ask_on(&fleet, 0).await.value, ask_on(&fleet, 1).await.value);
        fleet.heal();
        fleet.fill_disk(0);
        fleet.sleep(60 * SECOND).await;
        fleet.heal();
        assert!(do_agree(&fleet).await);
    });
}

/// Asks for a price that is good for a minute. A run takes so many seconds, and returns them.
fn price(fleet: &Fleet, node: usize, policy: Policy, seconds: u32) -> Agent<u32> {
    fleet.spawn(node, move |node: Host| async move {
        let read = move |_: Call, (): ()| async move {
            tokio::time::sleep(seconds * SECOND).await;
            Ok::<_, ToolError>(seconds)
        };
        let tool = node.tool("price", 1, read).observed().identity("price").key(&());
        tool.max_age(60 * SECOND).with(policy).call(&()).await.expect("a price").value
    })
}

#[test]
fn an_older_run_does_not_undo_a_refresh() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        let older = price(&fleet, 0, Policy::Normal, 50);
        fleet.sleep(6 * SECOND).await;
        fleet.partition(&[0], &[1]);
        price(&fleet, 1, Policy::WriteOnly, 1).join().await;
        fleet.heal();
        older.join().await;
        fleet.sleep(5 * SECOND).await;
        assert_eq!(price(&fleet, 1, Policy::Normal, 2).join().await, 1);
    });
}

#[test]
fn what_was_read_before_a_sleep_does_not_pass_for_new() {
    sim::fleet(1).seeds(1).run(async |fleet| {
        let sleeper = price(&fleet, 0, Policy::Normal, 10);
        fleet.sleep(6 * SECOND).await;
        fleet.pause(0, 100 * SECOND);
        sleeper.join().await;
        // A long run is no sleep.
        assert_eq!(price(&fleet, 0, Policy::Normal, 100).join().await, 100);
        assert_eq!(price(&fleet, 0, Policy::Normal, 1).join().await, 100);
    });
}

#[test]
fn what_was_read_before_a_sleep_does_not_replace_a_later_observation() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        let sleeper = price(&fleet, 0, Policy::Normal, 10);
        fleet.sleep(6 * SECOND).await;
        fleet.pause(0, 100 * SECOND);
        fleet.sleep(90 * SECOND).await;
        assert_eq!(price(&fleet, 1, Policy::Normal, 1).join().await, 1);
        sleeper.join().await;
        fleet.sleep(10 * SECOND).await;
        for node in [1, 0] {
            assert_eq!(price(&fleet, node, Policy::Normal, 2).join().await, 1);
        }
    });
}

#[test]
fn of_two_refreshes_the_one_that_begins_later_wins() {
    for (nodes, first, second) in [(1, 9, 2), (1, 4, 5), (2, 9, 2), (2, 4, 5)] {
        sim::fleet(nodes).seeds(1).run(async move |fleet| {
            fleet.sleep(6 * SECOND).await;
            let earlier = price(&fleet, 0, Policy::WriteOnly, first);
            fleet.sleep(2 * SECOND).await;
            price(&fleet, nodes - 1, Policy::WriteOnly, second).join().await;
            earlier.join().await;
            fleet.sleep(5 * SECOND).await;
            assert_eq!(price(&fleet, 0, Policy::Normal, 1).join().await, second);
        });
    }
}

#[test]
fn a_refresh_ends_the_answer_of_a_node_whose_clock_is_ahead() {
    sim::fleet(2).seeds(1).run(async |fleet| {
        fleet.jump_clock(1, 20);
        price(&fleet, 1, Policy::WriteOnly, 1).join().await;
        fleet.sleep(SECOND).await;
        price(&fleet, 0, Policy::WriteOnly, 30).join().await;
        fleet.sleep(SECOND).await;
        assert_ne!(price(&fleet, 1, Policy::Normal, 2).join().await, 1);
    });
}
