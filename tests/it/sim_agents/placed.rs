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
