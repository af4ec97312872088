//! Calls that are placed on a peer, or wait for a job.

use evalmesh::placement::Place;
use evalmesh::sim::{self, Agent, Fleet};
use evalmesh::{Call, Host, Tool, ToolError};
use futures::StreamExt;

use super::{SECOND, model};

/// Has node 0 call the model of node 1, a second from now. Gives whether that succeeds.
async fn place_call(fleet: &Fleet) -> Agent<bool> {
    fleet.spawn(1, async |node: Host| {
        let _offered = model(&node).offer().await.expect("it succeeds");
        std::future::pending::<()>().await;
    });
    fleet.sleep(10 * SECOND).await;
    let place = Place::Node(fleet.id(1));
    fleet.spawn(0, move |node: Host| async move {
        tokio::time::sleep(SECOND).await;
        model(&node).place(place).call(&1).await.is_ok()
    })
}

#[test]
fn it_outlasts_a_short_break_of_the_link() {
    for begins in [SECOND / 2, 3 * SECOND / 2, 5 * SECOND / 2] {
        sim::fleet(2).seeds(3).run(async |fleet| {
            // The nodes doze, so that the clocks of their loops fall behind.
            fleet.sleep(100 * SECOND).await;
            let call = place_call(&fleet).await;
            fleet.sleep(begins).await;
            fleet.partition(&[0], &[1]);
            fleet.sleep(2 * SECOND).await;
            fleet.heal();
            assert!(call.join().await, "{begins:?}");
            assert_eq!(fleet.evaluations("model"), 1);
        });
    }
}

#[test]
fn it_fails_if_the_peer_stays_away() {
    sim::fleet(2).seeds(3).time_limit(30 * SECOND).run(async |fleet| {
        let call = place_call(&fleet).await;
        fleet.sleep(2 * SECOND).await;
        fleet.crash(1);
        assert!(!call.join().await);
    });
}

#[test]
fn a_nested_call_uses_the_job_of_its_caller() {
    for index in 0..3 {
        let test = sim::fleet(1).configure(|_, node| node.jobs(2).home("node-0"));
        test.seeds(1).run(async |fleet| {
            let place = [Place::Anywhere, Place::Node(fleet.id(0)), Place::Home][index];
            let agent = fleet.spawn(0, move |node: Host| async move {
                let inner = model(&node).place(place);
                let outer = node.tool("outer", 1, move |call: Call, prompt| {
                let inner = inner.clone();
                async move { call.ask(&inner, &prompt).await.map(drop).map_err(ToolError::from) }
            });
                outer.key(&()).map(0..4).all(async |result| result.is_ok()).await
            });
            assert!(agent.join().await);
        });
    }
}

#[test]
fn it_outlasts_the_background_node_of_the_peer() {
    sim::fleet(2).daemons().seeds(3).run(async |fleet| {
        let call = place_call(&fleet).await;
        fleet.sleep(2 * SECOND).await;
        fleet.kill_node(1);
        assert!(call.join().await);
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn it_runs_again_if_only_the_caller_has_forgotten_its_answer() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        fleet.spawn(0, async |node: Host| {
            let _offered = model(&node).offer().await.unwrap();
            std::future::pending::<()>().await;
        });
        fleet.sleep(10 * SECOND).await;
        let place = Place::Node(fleet.id(0));
        let agent = fleet.spawn(1, move |node: Host| async move {
            let model = model(&node).place(place);
            let first = model.call(&1).await.unwrap().value;
            tokio::time::sleep(SECOND).await;
            model.forget(&1).await.unwrap();
            assert_ne!(model.call(&1).await.unwrap().value, first);
        });
        agent.join().await;
    });
}

#[test]
fn a_run_gets_the_jobs_of_those_who_wait_for_it() {
    let test = sim::fleet(1).configure(|_, node| node.jobs(2)).time_limit(60 * SECOND);
    test.seeds(1).run(async |fleet| {
        let agent = fleet.spawn(0, async |node: Host| {
            let model = model(&node);
            let digest = move |_: Call, (): ()| {
                let model = model.clone();
                async move {
                    tokio::time::sleep(SECOND / 2).await;
                    Ok::<_, ToolError>(model.map(0..2).count().await)
                }
            };
            let digest = node.tool("digest", 1, digest).pure().key(&());
            let asked = digest.clone();
            let answer = node.tool("answer", 1, move |call: Call, _: u32| {
                let digest = asked.clone();
                async move { Ok::<_, ToolError>(call.ask(&digest, &()).await?.value) }
            });
            let answer = answer.key(&());
            let many = async {
                tokio::time::sleep(SECOND / 4).await;
                answer.map(0..4).all(async |result| result.is_ok()).await
            };
            let (one, are_all_answered) = tokio::join!(digest.call(&()), many);
            one.is_ok() && are_all_answered
        });
        assert!(agent.join().await);
    });
}

type Renderer = Tool<u32, Vec<u8>, ToolError>;

fn with_home() -> sim::FleetTest {
    sim::fleet(3).configure(|_, node| node.jobs(4).shared_jobs(4).home("node-1")).seeds(1)
}

async fn offer(fleet: &Fleet, node: usize, define: impl Fn(&Host) -> Renderer + Copy + 'static) {
    fleet.spawn(node, move |host: Host| async move {
        let _offered = define(&host).offer().await.expect("it succeeds");
        std::future::pending::<()>().await;
    });
    fleet.sleep(10 * SECOND).await;
}

/// Its key has a variable, an absent file, and the encoding of its result.
fn renderer(host: &Host, has_credentials: bool, is_observed: bool) -> Renderer {
    let tool = host.tool("render", 1, move |call: Call, _: u32| async move {
        assert!(has_credentials, "it runs on the caller");
        drop((call.env("RENDER_STYLE"), call.exists("style.toml").await?));
        tokio::time::sleep(SECOND).await;
        Ok(vec![0; 2000])
    });
    if is_observed { tool.observed() } else { tool.pure() }.key(&()).max_age(60 * SECOND)
}

fn render(fleet: &Fleet, picture: u32, is_observed: bool) -> Agent<bool> {
    fleet.spawn(0, move |host: Host| async move {
        renderer(&host, false, is_observed).place(Place::Home).call(&picture).await.is_ok()
    })
}

#[test]
fn a_result_behind_a_list_is_computed_and_renewed_only_by_the_peer() {
    for is_observed in [false, true] {
        with_home().run(async |fleet| {
            offer(&fleet, 1, move |host| renderer(host, true, is_observed)).await;
            for runs in [10, 20] {
                for picture in (0..10).chain(0..10) {
                    assert!(render(&fleet, picture, is_observed).join().await);
                }
                assert_eq!(fleet.evaluations("render"), runs);
                fleet.partition(&[0], &[1, 2]);
                assert!(render(&fleet, 9, is_observed).join().await, "it is stored");
                fleet.heal();
                fleet.sleep(100 * SECOND).await;
            }
        });
    }
}

#[test]
fn a_miss_outlasts_a_short_break_from_home_and_a_hit_any() {
    with_home().run(async |fleet| {
        offer(&fleet, 1, |host| renderer(host, true, true)).await;
        fleet.partition(&[0], &[1]);
        fleet.sleep(SECOND / 2).await;
        let miss = render(&fleet, 1, true);
        fleet.sleep(SECOND).await;
        fleet.heal();
        assert!(miss.join().await);
        fleet.crash(1);
        fleet.sleep(20 * SECOND).await;
        assert!(render(&fleet, 1, true).join().await);
        assert!(!render(&fleet, 2, true).join().await);
    });
}

#[test]
fn a_result_arrives_although_the_offer_ends_during_its_run() {
    async fn slow(_: Call, seconds: u32) -> Result<(), ToolError> {
        tokio::time::sleep(seconds * SECOND).await;
        Ok(())
    }
    let define = |host: &Host| host.tool("slow", 1, slow).observed().place(Place::Home);
    for seconds in [2, 20] {
        with_home().run(async |fleet| {
            fleet.spawn(1, move |host: Host| async move {
                let _offered = define(&host).offer().await.expect("it succeeds");
                tokio::time::sleep(2 * SECOND).await;
            });
            fleet.sleep(SECOND).await;
            let call = move |host: Host| async move { define(&host).call(&seconds).await.is_ok() };
            assert!(fleet.spawn(0, call).join().await);
            assert_eq!(fleet.evaluations("slow"), 1);
        });
    }
}
