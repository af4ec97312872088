//! An expired answer stays expired, and its replacement leaves other answers alone.

use evalmesh::request::Accept;
use evalmesh::tools::Forget;
use evalmesh::{Call, Host, Tool, ToolError, sim};
use tokio::time::sleep;

use super::SECOND;

type Paid = Tool<(), u32, ToolError>;

fn price(host: &Host, value: u32) -> Paid {
    host.tool("price", 1, move |_: Call, ()| async move { Ok(value) }).observed().key(&())
}

fn quote(host: &Host, price: Paid, fee: u32) -> Paid {
    let function = move |call: Call, ()| {
        let price = price.clone();
        async move { Ok(call.ask(&price, &()).await?.value + fee) }
    };
    host.tool("quote", 1, function).observed().key(&())
}

#[test]
fn an_inner_answer_expires_although_its_successor_cannot_be_stored() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        let ask = |node, value| {
            fleet.spawn(node, move |host: Host| async move {
                let price = price(&host, value).max_age(60 * SECOND);
                let tool = if node == 0 { quote(&host, price, 0) } else { price };
                tool.call(&()).await.unwrap().value
            })
        };
        fleet.partition(&[0], &[1]);
        ask(0, 1).join().await;
        fleet.sleep(100 * SECOND).await;
        ask(1, 2).join().await;
        fleet.heal();
        fleet.fill_disk(0);
        fleet.sleep(10 * SECOND).await;
        assert_eq!(ask(0, 3).join().await, 2);
    });
}

#[test]
fn replacing_a_local_answer_withdraws_only_those_of_its_question() {
    sim::fleet(2).seeds(1).run(async |fleet| {
        let session = fleet.spawn(0, async |host: Host| {
            let ask = async |shop: &str, fee, seconds: u32| {
                let price = price(&host, 0).key(&shop).accept(Accept::Only([].into()));
                quote(&host, price, fee).max_age(seconds * SECOND).call(&()).await.unwrap()
            };
            ask("a", 1, 60).await;
            sleep(100 * SECOND).await;
            ask("b", 2, 60).await;
            let renewed = ask("a", 3, 60).await;
            assert_eq!((renewed.value, ask("a", 4, 60).await.value), (3, 3));
            assert_eq!(ask("b", 5, 60).await.value, 2);
            host.forget(Forget::Answer(renewed.id.unwrap())).await.unwrap();
            assert_eq!(ask("a", 6, 1000).await.value, 6);
        });
        session.join().await;
    });
}

#[test]
fn a_full_disk_hardly_delays_a_fresh_answer_of_a_peer() {
    sim::fleet(2).seeds(1).time_limit(3 * SECOND).run(async |fleet| {
        fleet.fill_disk(0);
        for (node, value) in [(1, 1), (0, 2)] {
            let ask = fleet.spawn(node, move |host: Host| async move {
                price(&host, value).max_age(60 * SECOND).call(&()).await.unwrap().value
            });
            assert_eq!(ask.join().await, 1);
        }
    });
}

#[test]
fn an_answer_from_the_future_has_no_age_even_if_it_cannot_be_stored() {
    for is_nested in [false, true] {
        sim::fleet(2).seeds(1).time_limit(110 * SECOND).run(async |fleet| {
            fleet.fill_disk(0);
            fleet.jump_clock(1, 3600);
            for (node, value) in [(1, 1), (0, 2)] {
                let ask = fleet.spawn(node, move |host: Host| async move {
                    sleep(50 * SECOND).await;
                    let price = price(&host, value).max_age(40 * SECOND);
                    let tool = if is_nested { quote(&host, price, 0) } else { price };
                    tool.call(&()).await.unwrap().value
                });
                assert_eq!(ask.join().await, value);
            }
        });
    }
}

#[test]
fn a_check_does_not_wait_for_the_run_that_encloses_it() {
    /// The page `from` redirects to the other one.
    fn resolve(host: &Host, from: u8) -> Tool<u8, u8, ToolError> {
        let inner = host.clone();
        let function = move |call: Call, page: u8| -> futures::future::BoxFuture<'static, _> {
            let me = resolve(&inner, from);
            Box::pin(async move {
                Ok(if page == from { call.ask(&me, &(1 - page)).await?.value } else { page })
            })
        };
        host.tool("resolve", 1, function).observed().key(&()).max_age(60 * SECOND)
    }
    sim::fleet(1).seeds(1).repeat_every(0).run(async |fleet| {
        for (from, page) in [(0, 1), (0, 0), (1, 1)] {
            let began = fleet.now();
            let call = move |host: Host| async move { resolve(&host, from).call(&page).await };
            assert_eq!(fleet.spawn(0, call).join().await.unwrap().value, 1 - from);
            assert!(fleet.now() < began + 5 * SECOND);
            fleet.sleep(35 * SECOND).await;
        }
    });
}

#[test]
fn copies_of_an_old_inner_answer_on_several_nodes_cost_no_second_payment() {
    sim::fleet(4).seeds(8).run(async |fleet| {
        let ask_on_all = |value, is_top: bool| {
            fleet.spawn_on_all(move |host: Host| async move {
                let middle = quote(&host, price(&host, value).max_age(100 * SECOND), 0).pure();
                let inner = middle.clone();
                let function = move |call: Call, ()| {
                    let inner = inner.clone();
                    async move {
                        sleep(2 * SECOND).await;
                        Ok(call.ask(&inner, &()).await?.value)
                    }
                };
                let top: Paid = host.tool("top", 1, function).observed().key(&());
                let tool = if is_top { top } else { middle };
                assert_eq!(tool.call(&()).await.unwrap().value, value);
            })
        };
        fleet.delay_messages(SECOND / 100..SECOND / 25);
        ask_on_all(1, false).join().await;
        ask_on_all(1, true).join().await;
        fleet.sleep(110 * SECOND).await;
        ask_on_all(2, true).join().await;
        assert_eq!(fleet.evaluations("top"), 2);
    });
}
