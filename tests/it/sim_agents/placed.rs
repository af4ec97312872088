//! Calls that are placed on a peer, or wait for a job.

use evalmesh::placement::Place;
use evalmesh::sim::{self, Agent, Fleet};
use evalmesh::{Call, Host, ToolError};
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
