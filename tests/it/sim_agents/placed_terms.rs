//! A placed call takes its callers, its `accept` and its `max_age` along, and shares its job.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use evalmesh::placement::Place;
use evalmesh::request::Accept;
use evalmesh::sim::{self, Fleet};
use evalmesh::{Call, Host, Policy, Tool, ToolError};
use futures::StreamExt;
use tokio::time::sleep;

use super::SECOND;

type Step = Tool<usize, u64, ToolError>;

fn with_home() -> sim::FleetTest {
    let test = sim::fleet(3).configure(|_, node| node.jobs(8).shared_jobs(8).home("node-1"));
    test.seeds(1).repeat_every(0).time_limit(200 * SECOND)
}

async fn offer(fleet: &Fleet, node: usize, define: impl Fn(&Host) -> Step + Copy + 'static) {
    fleet.spawn(node, move |host: Host| async move {
        let _offered = define(&host).offer().await.expect("it succeeds");
        std::future::pending::<()>().await;
    });
    fleet.sleep(6 * SECOND).await;
}

async fn call(fleet: &Fleet, node: usize, define: impl Fn(&Host) -> Step + Copy + 'static) -> u64 {
    let agent = move |host: Host| async move { define(&host).call(&0).await.expect("it runs") };
    fleet.spawn(node, agent).join().await.value
}

/// Its value tells who has run it.
fn model(host: &Host, value: u64) -> Step {
    host.tool("model", 1, move |_: Call, _| async move { Ok(value) }).observed().key(&())
}

fn agent(host: &Host, value: u64) -> Step {
    let model = model(host, value);
    let function = move |call: Call, prompt| {
        let model = model.clone();
        async move { Ok(call.ask(&model, &prompt).await?.value) }
    };
    host.tool("agent", 1, function).observed().key(&())
}

/// Each step asks the next one in that one's place. Without a `last` one they form a circle.
fn ring(host: &Host, places: [Place; 3], last: Option<usize>) -> Step {
    let cell = Arc::new(OnceLock::<Step>::new());
    let itself = Arc::clone(&cell);
    let function = move |call: Call, step: usize| {
        let next = (step + 1) % places.len();
        let tool = itself.get().expect("it is defined").place(places[next]);
        async move {
            if Some(step) == last {
                sleep(15 * SECOND).await;
                return Ok(0);
            }
            sleep(SECOND / 10).await;
            Ok(call.ask(&tool, &next).await?.value)
        }
    };
    cell.get_or_init(|| host.tool("step", 1, function).observed().key(&())).clone()
}

#[test]
fn a_circle_through_peers_is_an_error_and_a_chain_is_none() {
    // Each caller has a node and a first step.
    let callers: [&[_]; 3] = [&[(0, 0)], &[(1, 0), (1, 1)], &[(0, 0), (1, 1), (2, 2)]];
    for callers in callers {
        for (placed, last) in [(3, None), (1, None), (3, Some(2))] {
            with_home().run(async |fleet| {
                let place = |it| if it < placed { Place::Node(fleet.id(it)) } else { Place::Here };
                let places = [0, 1, 2].map(place);
                let define = move |host: &Host| ring(host, places, last);
                for node in 0..3 {
                    offer(&fleet, node, define).await;
                }
                let start = |&(node, step)| {
                    fleet.spawn(node, move |it: Host| async move { define(&it).call(&step).await })
                };
                for agent in callers.iter().map(start).collect::<Vec<_>>() {
                    assert_eq!(agent.join().await.is_ok(), last.is_some(), "{callers:?} {placed}");
                }
                fleet.sleep(20 * SECOND).await;
                let most = if last.is_some() { 3 } else { 3 * callers.len() };
                let runs = fleet.evaluations("step");
                assert!(runs <= most, "{runs} for {callers:?} {placed}");
            });
        }
    }
}

#[test]
fn the_peer_uses_no_answer_that_the_caller_does_not_accept() {
    for define in [model, agent] {
        with_home().run(async |fleet| {
            let home = fleet.id(1);
            offer(&fleet, 1, move |host| define(host, 1)).await;
            call(&fleet, 2, |host| model(host, 2)).await;
            let placed = move |host: &Host| {
                define(host, 0).accept(Accept::Only([home].into())).place(Place::Home)
            };
            assert_eq!([call(&fleet, 0, placed).await, call(&fleet, 0, placed).await], [1, 1]);
            assert_eq!(fleet.evaluations("model"), 2);
        });
    }
}

#[test]
fn a_caller_cannot_widen_what_the_peer_accepts() {
    for is_of_node in [false, true] {
        let own = || Accept::Only([].into());
        let test =
            with_home().configure(
                move |index, node| {
                    if index == 1 && is_of_node { node.accept(own()) } else { node }
                },
            );
        test.run(async |fleet| {
            let others = [fleet.id(1), fleet.id(2)];
            let offered = move |host: &Host| {
                if is_of_node { agent(host, 1) } else { agent(host, 1).accept(own()) }
            };
            offer(&fleet, 1, offered).await;
            call(&fleet, 2, |host| model(host, 2)).await;
            let placed = move |host: &Host| {
                agent(host, 0).accept(Accept::Only(others.into())).place(Place::Node(others[0]))
            };
            assert_eq!(call(&fleet, 0, placed).await, 1);
        });
    }
}

#[test]
fn the_peer_renews_what_has_expired_only_for_the_caller() {
    for (own_age, lead) in [(1000, 0), (40, -20)] {
        with_home().run(async |fleet| {
            fleet.jump_clock(1, lead);
            offer(&fleet, 1, move |host| model(host, 1).max_age(own_age * SECOND)).await;
            let placed = |host: &Host| model(host, 0).max_age(40 * SECOND).place(Place::Home);
            for runs in [1, 2] {
                assert_eq!([call(&fleet, 0, placed).await, call(&fleet, 0, placed).await], [1, 1]);
                assert_eq!(fleet.evaluations("model"), runs);
                fleet.sleep(45_u32.saturating_add_signed(lead) * SECOND).await;
            }
        });
    }
}

#[test]
fn a_silent_member_does_not_hold_up_the_choice_of_another() {
    with_home().run(async |fleet| {
        offer(&fleet, 1, |host| model(host, 1).pure()).await;
        fleet.pause(2, 30 * SECOND);
        let began = fleet.now();
        call(&fleet, 0, |host| model(host, 0).pure().place(Place::Home)).await;
        // The lookup may wait five seconds for it, but its offer is not waited for as well.
        assert!(fleet.now() < began + 6 * SECOND, "{began:?} {:?}", fleet.now());
    });
}

/// Works for some seconds, and then asks `inner` with the prompt that `choose` gives.
fn above(host: &Host, inner: Step, seconds: u32, choose: fn(usize) -> usize) -> Step {
    let function = move |call: Call, prompt| {
        let inner = inner.clone();
        async move {
            sleep(seconds * SECOND).await;
            Ok(call.ask(&inner, &choose(prompt)).await?.value)
        }
    };
    host.tool(&format!("after {seconds}"), 1, function).observed().key(&()).max_age(40 * SECOND)
}

fn summary(host: &Host) -> Step {
    above(host, model(host, 1).place(Place::Home), 3, |prompt| prompt)
}

#[test]
fn a_peer_frees_the_jobs_that_wait_for_a_run_which_needs_one() {
    let report = |host: &Host| above(host, summary(host), 1, |_| 0).place(Place::Home);
    with_home().run(async |fleet| {
        offer(&fleet, 1, |host| model(host, 1)).await;
        offer(&fleet, 1, report).await;
        let ask =
            |it| fleet.spawn(0, move |host: Host| async move { report(&host).call(&it).await });
        let reports: Vec<_> = (0..8).map(ask).collect();
        call(&fleet, 0, summary).await;
        for report in reports {
            report.join().await.unwrap();
        }
        assert_eq!(fleet.evaluations("after 3"), 1);
    });
}

#[test]
fn two_nodes_renew_the_same_list_although_one_needs_the_jobs_of_the_other() {
    let define = |host: &Host| {
        let model = model(host, 1).max_age(40 * SECOND).place(Place::Home);
        above(host, model, 3, |prompt| prompt)
    };
    with_home().run(async |fleet| {
        offer(&fleet, 1, |host| model(host, 1).max_age(40 * SECOND)).await;
        let map = move |host: Host| async move { define(&host).map(0..8).count().await };
        for runs in [8, 16] {
            let first = fleet.spawn(0, map);
            fleet.sleep(SECOND).await;
            assert_eq!((fleet.spawn(1, map).join().await, first.join().await), (8, 8));
            assert_eq!(fleet.evaluations("model"), runs);
            fleet.sleep(50 * SECOND).await;
        }
    });
}

#[test]
fn a_map_keeps_to_its_jobs_after_an_edit() {
    async fn check(call: Call, _: usize) -> Result<(), ToolError> {
        call.read("prompt").await?;
        sleep(SECOND).await;
        Ok(())
    }
    with_home().run(async |fleet| {
        for text in ["one", "another"] {
            std::fs::write(fleet.workspace(0).join("prompt"), text).unwrap();
            let began = fleet.now();
            let map = async |host: Host| host.tool("check", 1, check).map(0..24).count().await;
            fleet.spawn(0, map).join().await;
            assert!(fleet.now() >= began + 3 * SECOND, "{text}");
        }
    });
}

#[test]
fn a_call_comes_back_to_the_node_whose_jobs_wait_for_it() {
    with_home().run(async |fleet| {
        let other = Place::Node(fleet.id(2));
        offer(&fleet, 1, |host| model(host, 1)).await;
        offer(&fleet, 2, summary).await;
        let agent = fleet.spawn(1, move |host: Host| async move {
            let report = above(&host, summary(&host).place(other), 1, |prompt| prompt);
            report.map(0..8).all(async |it| it.is_ok()).await
        });
        assert!(agent.join().await);
    });
}

#[test]
fn a_wait_frees_its_job_whatever_the_policy() {
    for policy in [Policy::ReadOnly, Policy::Replay, Policy::WriteOnly] {
        with_home().run(async |fleet| {
            let agent = fleet.spawn(1, move |host: Host| async move {
                let report = above(&host, summary(&host).with(policy), 1, |_| 0);
                report.map(0..8).count().await
            });
            assert_eq!((call(&fleet, 1, summary).await, agent.join().await), (1, 8));
        });
    }
}

#[test]
fn an_effect_below_a_map_happens_once() {
    fn sender(host: &Host) -> Step {
        above(host, model(host, 1).effectful(), 1, |prompt| prompt)
    }
    fn without_ask(host: &Host) -> Step {
        let sender = sender(host);
        let function = move |_: Call, prompt: usize| {
            let sender = sender.clone();
            async move { Ok(sender.call(&prompt).await?.value) }
        };
        host.tool("outer", 1, function).observed().key(&())
    }
    for define in [sender, without_ask] {
        with_home().run(async |fleet| {
            offer(&fleet, 1, define).await;
            let map = move |it: Host| async move {
                define(&it).map(0..16).all(async |it| it.is_ok()).await
            };
            assert!(fleet.spawn(0, map).join().await);
            assert_eq!(fleet.evaluations("model"), 16);
        });
    }
}

#[test]
fn a_peer_bounds_the_calls_that_wait_without_a_job() {
    let slow = |host: &Host| above(host, model(host, 1), 20, |prompt| prompt);
    let report = move |host: &Host| above(host, slow(host), 0, |_| 0).place(Place::Home);
    let test = with_home().configure(|_, node| node.jobs(70).shared_jobs(70).home("node-1"));
    test.run(async |fleet| {
        offer(&fleet, 1, report).await;
        for prompt in 0..220 {
            fleet.spawn(0, move |host: Host| async move { report(&host).call(&prompt).await });
        }
        fleet.sleep(8 * SECOND).await;
        let runs = fleet.evaluations("after 0");
        assert!((129..=128 + 70).contains(&runs), "{runs}");
    });
}

#[test]
fn a_run_that_has_ended_frees_its_job_while_it_follows_a_peer() {
    fn step(host: &Host) -> Step {
        above(host, model(host, 1).place(Place::Home), 2, |prompt| prompt).pure()
    }
    let test = sim::fleet(3).configure(|_, node| node.jobs(4).home("node-1"));
    test.seeds(2).repeat_every(0).time_limit(120 * SECOND).run(async |fleet| {
        offer(&fleet, 1, |host| model(host, 1)).await;
        fleet.delay_messages(SECOND / 500..SECOND / 25);
        fleet.spawn(0, async |host| {
            let step = &step(&host);
            futures::future::join_all((0..24).map(async |it| step.call(&it).await.unwrap())).await;
        });
        fleet.sleep(SECOND / 2).await;
        let map = fleet.spawn(1, async |host| {
            let report = above(&host, step(&host), 0, |prompt| prompt).pure();
            report.map(0..24).all(async |it| it.is_ok()).await
        });
        assert!(map.join().await);
        assert_eq!(fleet.evaluations("model"), 24);
    });
}

#[test]
fn the_caller_gets_the_new_result_although_the_inner_answer_is_renewed_unchanged() {
    fn quote(host: &Host) -> Step {
        let (price, runs) = (model(host, 1).max_age(10 * SECOND), Arc::new(AtomicU64::new(1)));
        let function = move |call: Call, prompt| {
            let (price, run) = (price.clone(), runs.fetch_add(1, Ordering::Relaxed));
            async move { Ok(call.ask(&price, &prompt).await?.value * run) }
        };
        host.tool("quote", 1, function).observed().key(&()).place(Place::Home)
    }
    with_home().seeds(4).run(async |fleet| {
        offer(&fleet, 1, quote).await;
        for (pause, run) in [(0, 1), (15, 2), (2, 2)] {
            fleet.sleep(pause * SECOND).await;
            assert_eq!(call(&fleet, 0, quote).await, run);
        }
    });
}
