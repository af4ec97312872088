//! A call that only one peer may run.

use evalmesh::Host;
use evalmesh::placement::Place;
use evalmesh::sim::{self, Agent, Fleet};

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
