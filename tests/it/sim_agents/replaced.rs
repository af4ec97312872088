//! An observation that was replaced, or has expired, does not come back.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use evalmesh::placement::Place;
use evalmesh::request::Accept;
use evalmesh::sim::{self, Fleet};
use evalmesh::{Call, Host, Tool, ToolError};

const MINUTE: Duration = Duration::from_mins(1);

/// Gives `now` if it runs.
fn price(node: &Host, now: u32) -> Tool<(), u32, ToolError> {
    slow_price(node, now, Duration::ZERO)
}

fn slow_price(node: &Host, now: u32, takes: Duration) -> Tool<(), u32, ToolError> {
    let read = move |_: Call, (): ()| async move {
        tokio::time::sleep(takes).await;
        Ok(now)
    };
    node.tool("price", 1, read).observed().key(&())
}

/// Asks for the price, and gives `now` if it runs.
fn report(node: &Host, now: u32) -> Tool<(), u32, ToolError> {
    let inner = price(node, 0);
    let write = move |call: Call, (): ()| {
        let inner = inner.clone();
        async move { call.ask(&inner, &()).await.map(|_| now).map_err(ToolError::from) }
    };
    node.tool("report", 1, write).observed().key(&())
}

async fn call(fleet: &Fleet, index: usize, now: u32) -> u32 {
    let call = move |node: Host| async move { price(&node, now).call(&()).await };
    fleet.spawn(index, call).join().await.expect("an answer").value
}

/// Node 1, which is no administrator, replaces the price with 2 and retracts that at once.
async fn refresh_and_forget(fleet: &Fleet) {
    let agent = fleet.spawn(1, async |node: Host| {
        price(&node, 2).refresh(&()).await.expect("an answer");
        assert!(price(&node, 2).forget(&()).await.expect("a node"));
    });
    agent.join().await;
}

#[test]
fn forgetting_a_refreshed_answer_does_not_revive_the_one_before() {
    for is_away in [false, true] {
        sim::fleet(4).seeds(2).run(async |fleet| {
            assert_eq!([call(&fleet, 2, 1).await, call(&fleet, 3, 9).await], [1, 1]);
            if is_away {
                fleet.partition(&[0, 1], &[2, 3]);
            }
            refresh_and_forget(&fleet).await;
            fleet.heal();
            fleet.sleep(MINUTE).await;
            for index in [3, 2, 1, 0] {
                assert_eq!(call(&fleet, index, 3).await, 3, "node {index}");
            }
            assert_eq!(fleet.evaluations("price"), 3);
        });
    }
}

#[test]
fn a_refresh_reaches_a_member_that_was_off_although_the_refresher_has_restarted() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        assert_eq!([call(&fleet, 1, 1).await, call(&fleet, 2, 9).await], [1, 1]);
        fleet.sleep(MINUTE).await;
        fleet.crash(2);
        let refresh = async |node: Host| price(&node, 2).refresh(&()).await.unwrap().value;
        fleet.spawn(1, refresh).join().await;
        fleet.crash(1);
        for index in [1, 2] {
            fleet.sleep(MINUTE).await;
            fleet.restart(index);
        }
        fleet.sleep(MINUTE).await;
        assert_eq!(call(&fleet, 2, 9).await, 2);
    });
}

#[test]
fn a_member_that_has_forgotten_its_answer_takes_an_equal_new_one() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        call(&fleet, 2, 1).await;
        fleet.spawn(2, async |node: Host| price(&node, 1).forget(&()).await.unwrap()).join().await;
        for index in [1, 2] {
            fleet.sleep(MINUTE).await;
            call(&fleet, index, 1).await;
        }
        assert_eq!(fleet.evaluations("price"), 2);
    });
}

#[test]
fn a_node_keeps_its_answer_if_it_would_not_have_used_the_retracted_one() {
    let own = || "own".parse::<Accept>().unwrap();
    let test = sim::fleet(3).seeds(2);
    let test =
        test.configure(move |index, node| if index == 2 { node.accept(own()) } else { node });
    test.run(async |fleet| {
        call(&fleet, 2, 1).await;
        refresh_and_forget(&fleet).await;
        fleet.sleep(MINUTE).await;
        assert_eq!(call(&fleet, 2, 3).await, 1);
    });
}

#[test]
fn an_inner_tool_without_an_accept_has_that_of_its_caller() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        call(&fleet, 1, 1).await;
        let asked = fleet.spawn(0, async |node: Host| {
            let inner = price(&node, 0);
            let outer = node.tool("outer", 1, move |call: Call, (): ()| {
                let inner = inner.clone();
                async move { Ok::<_, ToolError>(call.ask(&inner, &()).await?.value) }
            });
            outer.key(&()).accept("label:ci".parse().unwrap()).call(&()).await.unwrap().value
        });
        assert_eq!(asked.join().await, 0);
    });
}

#[test]
fn an_expired_answer_is_computed_again_in_its_place() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        fleet.spawn(1, async |node: Host| {
            let _offered = price(&node, 1).max_age(MINUTE).offer().await.unwrap();
            std::future::pending::<()>().await;
        });
        let worker = fleet.spawn(1, async |node: Host| node.id().await.unwrap()).join().await;
        for payments in 1..=2 {
            fleet.sleep(2 * MINUTE).await;
            let placed = fleet.spawn(0, move |node: Host| async move {
                price(&node, 0).max_age(MINUTE).place(Place::Node(worker)).call(&()).await
            });
            assert_eq!(placed.join().await.unwrap().value, 1);
            assert_eq!(fleet.evaluations("price"), payments);
        }
    });
}

#[test]
fn an_answer_that_only_a_peer_holds_can_be_forgotten() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        call(&fleet, 1, 1).await;
        fleet.sleep(MINUTE).await;
        let forget = async |node: Host| price(&node, 1).forget(&()).await.unwrap();
        assert!(fleet.spawn(0, forget).join().await);
        fleet.sleep(MINUTE).await;
        assert_eq!(call(&fleet, 2, 2).await, 2);
    });
}

#[test]
fn a_slow_run_that_began_before_a_refresh_does_not_undo_it() {
    for has_expired_answer in [false, true] {
        sim::fleet(3).seeds(2).run(async |fleet| {
            if has_expired_answer {
                call(&fleet, 0, 1).await;
            }
            fleet.sleep(2 * MINUTE).await;
            let slow = fleet.spawn(0, async |node: Host| {
                slow_price(&node, 2, MINUTE).max_age(MINUTE).call(&()).await.unwrap();
            });
            fleet.sleep(MINUTE / 4).await;
            let refresh = async |node: Host| price(&node, 3).refresh(&()).await.unwrap().value;
            assert_eq!(fleet.spawn(1, refresh).join().await, 3);
            slow.join().await;
            fleet.sleep(MINUTE).await;
            for index in 0..3 {
                assert_eq!(call(&fleet, index, 9).await, 3, "node {index}");
            }
        });
    }
}

#[test]
fn a_refresh_that_was_overtaken_leaves_the_winner_in_spite_of_a_renewal() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        call(&fleet, 0, 1).await;
        let refresh = |index, now, takes| {
            let refresh = move |node: Host| async move {
                slow_price(&node, now, takes).refresh(&()).await.expect("an answer");
            };
            fleet.spawn(index, refresh)
        };
        let loser = refresh(0, 2, 9 * MINUTE);
        fleet.sleep(MINUTE).await;
        let winner = refresh(1, 3, 4 * MINUTE);
        fleet.sleep(MINUTE).await;
        let renew = async |node: Host| price(&node, 4).max_age(MINUTE).call(&()).await.unwrap().id;
        fleet.spawn(0, renew).join().await;
        winner.join().await;
        fleet.sleep(MINUTE).await;
        let before = call(&fleet, 0, 8).await;
        loser.join().await;
        fleet.sleep(MINUTE).await;
        assert!([3, 4].contains(&before), "{before}");
        assert_eq!([call(&fleet, 0, 9).await, call(&fleet, 1, 9).await], [before; 2]);
    });
}

#[test]
fn a_renewal_begins_only_once_if_the_expired_answer_is_late() {
    /// How often a call with a `max_age` starts the tool.
    async fn starts(node: Host) -> u32 {
        let starts = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&starts);
        let read = move |_: Call, (): ()| {
            counted.fetch_add(1, Ordering::SeqCst);
            async move {
                tokio::time::sleep(Duration::from_secs(3)).await;
                Ok::<_, ToolError>(1)
            }
        };
        let tool = node.tool("price", 1, read).pure().key(&()).max_age(MINUTE);
        tool.call(&()).await.expect("an answer");
        starts.load(Ordering::SeqCst)
    }
    sim::fleet(2).seeds(2).run(async |fleet| {
        fleet.spawn(1, starts).join().await;
        fleet.sleep(2 * MINUTE).await;
        fleet.pause(1, Duration::from_secs(2));
        assert_eq!(fleet.spawn(0, starts).join().await, 1);
        assert_eq!(fleet.spawn(0, starts).join().await, 0);
    });
}

#[test]
fn refresh_and_forget_reach_the_shared_answer_while_the_inner_tool_has_a_variant() {
    for forgets in [false, true] {
        sim::fleet(1).seeds(1).run(async |fleet| {
            let agent = fleet.spawn(0, move |node: Host| async move {
                assert_eq!(report(&node, 1).call(&()).await.unwrap().value, 1);
                let variant = price(&node, 0).sample(1);
                if forgets {
                    assert!(report(&node, 2).forget(&()).await.unwrap());
                } else {
                    report(&node, 2).refresh(&()).await.unwrap();
                }
                drop(variant);
                assert_eq!(report(&node, 3).call(&()).await.unwrap().value, 3);
            });
            agent.join().await;
        });
    }
}

#[test]
fn a_refresh_that_is_not_recorded_retracts_the_old_answer() {
    fn dated(node: &Host, now: u32) -> Tool<(), u32, ToolError> {
        let read = move |call: Call, (): ()| {
            if now == 2 {
                let _ = call.now();
            }
            std::future::ready(Ok(now))
        };
        node.tool("dated", 1, read).observed().key(&())
    }
    sim::fleet(2).seeds(1).run(async |fleet| {
        for index in [0, 1] {
            let call = async |node: Host| dated(&node, 1).call(&()).await.unwrap().value;
            fleet.spawn(index, call).join().await;
        }
        let agent = fleet.spawn(0, async |node: Host| {
            assert_eq!(dated(&node, 2).refresh(&()).await.unwrap().id, None);
        });
        agent.join().await;
        fleet.sleep(MINUTE).await;
        let call = async |node: Host| dated(&node, 3).call(&()).await.unwrap().value;
        assert_eq!(fleet.spawn(1, call).join().await, 3);
    });
}

#[test]
fn a_refresh_that_confirms_the_value_reaches_a_member_that_was_off() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        assert_eq!([call(&fleet, 0, 1).await, call(&fleet, 1, 9).await], [1, 1]);
        fleet.sleep(2 * MINUTE).await;
        fleet.crash(1);
        let agent = fleet.spawn(0, async |node: Host| {
            price(&node, 2).max_age(MINUTE).call(&()).await.unwrap();
            price(&node, 2).refresh(&()).await.unwrap();
        });
        agent.join().await;
        fleet.crash(0);
        for index in [0, 1] {
            fleet.sleep(MINUTE).await;
            fleet.restart(index);
        }
        fleet.sleep(MINUTE).await;
        assert_eq!(call(&fleet, 1, 9).await, 2);
    });
}

#[test]
fn forgetting_a_copy_does_not_retract_the_equal_answer_that_follows() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        assert_eq!([call(&fleet, 1, 1).await, call(&fleet, 2, 9).await], [1, 1]);
        fleet.sleep(MINUTE).await;
        fleet.crash(1);
        fleet.sleep(MINUTE).await;
        fleet.spawn(2, async |node: Host| price(&node, 1).forget(&()).await.unwrap()).join().await;
        for _ in 0..2 {
            assert_eq!([call(&fleet, 2, 1).await, call(&fleet, 0, 9).await], [1, 1]);
            fleet.sleep(2 * MINUTE).await;
        }
    });
}

#[test]
fn refresh_and_forget_reach_an_answer_from_when_the_inner_tool_had_a_variant() {
    for (forgets, elsewhere) in [(false, 2), (true, 0), (true, 1)] {
        sim::fleet(3).seeds(1).run(async |fleet| {
            let copy = fleet.spawn(1, async |node: Host| {
                let (report, mut origins) = (report(&node, 1), Vec::new());
                for _ in 0..2 {
                    let variant = price(&node, 0).sample(1);
                    origins.push(report.call(&()).await.unwrap().origin);
                    drop(variant);
                    tokio::time::sleep(MINUTE / 2).await;
                }
                origins
            });
            fleet.sleep(MINUTE / 4).await;
            fleet.spawn(elsewhere, move |node: Host| async move {
                if forgets {
                    report(&node, 2).forget(&()).await.unwrap();
                } else {
                    report(&node, 2).refresh(&()).await.unwrap();
                }
            });
            assert_eq!(copy.join().await, [evalmesh::Origin::Computed; 2]);
        });
    }
}

#[test]
fn a_forgotten_outer_answer_is_computed_again_in_its_place() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        fleet.spawn(1, async |node: Host| {
            let _offered = report(&node, 1).offer().await.unwrap();
            std::future::pending::<()>().await;
        });
        let place = Place::Node(fleet.id(1));
        for _ in 0..2 {
            fleet.sleep(MINUTE / 4).await;
            let agent = fleet.spawn(0, move |node: Host| async move {
                let report = report(&node, 0).place(place);
                assert_eq!(report.call(&()).await.unwrap().value, 1);
                assert!(report.forget(&()).await.unwrap());
            });
            agent.join().await;
        }
    });
}

#[test]
fn a_replacement_by_age_reaches_a_member_that_was_off() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        assert_eq!([call(&fleet, 1, 1).await, call(&fleet, 2, 9).await], [1, 1]);
        fleet.sleep(2 * MINUTE).await;
        fleet.crash(2);
        let replace = async |node: Host| price(&node, 2).max_age(MINUTE).call(&()).await;
        fleet.spawn(1, replace).join().await.unwrap();
        fleet.sleep(MINUTE).await;
        fleet.crash(1);
        for index in [1, 2] {
            fleet.sleep(MINUTE).await;
            fleet.restart(index);
        }
        fleet.sleep(MINUTE).await;
        assert_eq!(call(&fleet, 2, 9).await, 2);
    });
}

#[test]
fn observations_settle_although_both_nodes_were_restarted() {
    let observe = async |node: Host| {
        let observe = async |_: Call, (): ()| Ok::<_, ToolError>(evalmesh::node::unix_micros());
        node.tool("observe", 1, observe).observed().call(&()).await.unwrap().value
    };
    for is_used_while_apart in [false, true] {
        sim::fleet(2).seeds(2).run(async |fleet| {
            fleet.partition(&[0], &[1]);
            let earlier = fleet.spawn(0, observe).join().await;
            let later = fleet.spawn(1, observe).join().await;
            assert!(earlier < later);
            for node in [0, 1] {
                fleet.crash(node);
                fleet.restart(node);
            }
            if !is_used_while_apart {
                fleet.heal();
                fleet.sleep(Duration::from_secs(5)).await;
            }
            fleet.spawn(0, observe).join().await;
            fleet.heal();
            fleet.sleep(Duration::from_secs(5)).await;
            assert_eq!(fleet.spawn_on_all(observe).join().await, [later; 2]);
        });
    }
}
