//! While the node that pays for an answer, or has paid, is up and can be reached, no other node
//! pays for it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use evalmesh::request::Accept;
use evalmesh::sim::{self, Agent, Fleet};
use evalmesh::{Call, Host, Policy, Tool, ToolError};
use tokio::time::sleep;

async fn model(_: Call, (): ()) -> Result<(), ToolError> {
    sleep(Duration::from_secs(20)).await;
    Ok(())
}

fn ask(fleet: &Fleet, node: usize, after_ms: u64) -> Agent<()> {
    fleet.spawn(node, move |node: Host| async move {
        sleep(Duration::from_millis(after_ms)).await;
        node.tool("model", 1, model).observed().call(&()).await.expect("an answer");
    })
}

#[test]
fn a_restarted_node_looks_for_its_peers_first() {
    let impatient = sim::fleet(3).configure(|_, node| node.patience(Duration::from_millis(1)));
    for test in [sim::fleet(3), impatient] {
        test.seeds(5).run(async |fleet| {
            ask(&fleet, 0, 1000).join().await;
            fleet.crash(1);
            fleet.sleep(Duration::from_secs(1)).await;
            fleet.restart(1);
            ask(&fleet, 1, 0).join().await;
            assert_eq!(fleet.evaluations("model"), 1);
        });
    }
}

#[test]
fn so_do_calls_that_cost_nothing() {
    let four = async |node: Host| {
        let tool = node.tool("free", 1, async |call, _: u32| model(call, ()).await).pure();
        futures::future::try_join_all([1, 2, 3, 4].iter().map(|it| tool.call(it))).await.unwrap();
    };
    // By default, such a tool also begins to run if its holder takes more than a round trip.
    let test = sim::fleet(3).configure(|_, node| node.patience(Duration::from_secs(1)));
    test.seeds(5).run(async |fleet| {
        fleet.crash(1);
        fleet.spawn(0, four).join().await;
        fleet.sleep(Duration::from_secs(1)).await;
        fleet.restart(1);
        fleet.spawn(1, four).join().await;
        assert_eq!(fleet.evaluations("free"), 4);
    });
}

/// Node 0 is cut off from the first second to the ninth. Node 1 asks after that.
fn late_asker(begins_ms: u64) {
    sim::fleet(3).seeds(5).run(async |fleet| {
        let agents = [ask(&fleet, 0, begins_ms), ask(&fleet, 1, 15_000)];
        fleet.sleep(Duration::from_secs(1)).await;
        fleet.partition(&[0], &[1, 2]);
        fleet.sleep(Duration::from_secs(8)).await;
        assert_eq!(fleet.evaluations("model"), 1, "the run has begun");
        fleet.heal();
        for agent in agents {
            agent.join().await;
        }
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn a_run_that_began_without_peers_is_joined_later() {
    late_asker(1500);
}

#[test]
fn control_a_run_that_began_before_the_partition_is_joined_later() {
    late_asker(500);
}

#[test]
fn tools_on_three_nodes_that_ask_the_same_prompt_pay_once() {
    sim::fleet(3).seeds(5).run(async |fleet| {
        let agents = [0, 1, 2].map(|index| {
            fleet.spawn(index, move |node: Host| async move {
                let model = node.tool("model", 1, model).observed();
                let step = node.tool("step", 1, move |call: Call, _: usize| {
                    let model = model.clone();
                    async move { call.ask(&model, &()).await.map(drop).map_err(ToolError::from) }
                });
                sleep(Duration::from_secs(2)).await;
                step.key(&()).call(&index).await.unwrap();
            })
        });
        for agent in agents {
            agent.join().await;
        }
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn an_answer_that_is_too_old_is_replaced_once() {
    sim::fleet(3).seeds(5).run(async |fleet| {
        ask(&fleet, 0, 1000).join().await;
        fleet.sleep(Duration::from_secs(70)).await;
        let again = fleet.spawn_on_all(async |node| {
            let model = node.tool("model", 1, model).observed();
            model.max_age(Duration::from_mins(1)).call(&()).await.unwrap();
        });
        again.join().await;
        assert_eq!(fleet.evaluations("model"), 2);
    });
}

#[test]
fn a_connection_that_breaks_for_a_moment_costs_nothing() {
    sim::fleet(3).seeds(5).run(async |fleet| {
        let agents = [ask(&fleet, 0, 1000), ask(&fleet, 1, 2000)];
        fleet.sleep(Duration::from_secs(5)).await;
        fleet.partition(&[0], &[1]);
        fleet.heal();
        for agent in agents {
            agent.join().await;
        }
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn a_run_is_still_shared_after_its_node_has_failed_over() {
    sim::fleet(3).daemons().seeds(5).run(async |fleet| {
        let agents = [ask(&fleet, 0, 1000), ask(&fleet, 1, 2000)];
        fleet.sleep(Duration::from_secs(5)).await;
        fleet.kill_node(0);
        for agent in agents {
            agent.join().await;
        }
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn after_failures_all_callers_still_share_one_run() {
    sim::fleet(4).seeds(5).run(async |fleet| {
        let runs = Arc::new(AtomicU32::new(0));
        let agents = fleet.spawn_on_all(move |node: Host| {
            let runs = Arc::clone(&runs);
            let limited = move |_: Call, (): ()| {
                let run = runs.fetch_add(1, Ordering::Relaxed);
                async move {
                    sleep(Duration::from_millis(300)).await;
                    if run < 5 { Err(ToolError::from("429")) } else { Ok(run) }
                }
            };
            let limited = node.tool("limited", 1, limited).observed().key(&());
            async move { futures::future::join_all((0..5).map(|_| limited.call(&()))).await }
        });
        let answers = agents.join().await.into_iter().flatten().flatten();
        assert_eq!(answers.map(|it| it.value).collect::<Vec<_>>(), [5; 15]);
        assert_eq!(fleet.evaluations("limited"), 6);
    });
}

#[test]
fn callers_of_an_observation_that_cannot_be_cached_do_not_take_turns() {
    sim::fleet(1).seeds(1).run(async |fleet| {
        let agent = fleet.spawn(0, async |node: Host| {
            let timed = async |call: Call, (): ()| {
                sleep(Duration::from_secs(10)).await;
                Ok::<_, ToolError>(call.now())
            };
            let timed = node.tool("timed", 1, timed).observed();
            futures::future::join_all((0..20).map(|_| timed.call(&()))).await;
        });
        agent.join().await;
        assert_eq!(fleet.evaluations("timed"), 20);
        assert!(fleet.now() < Duration::from_secs(35), "{:?}", fleet.now());
    });
}

#[test]
fn only_a_miss_waits_and_only_for_a_member_that_has_just_gone() {
    sim::fleet(3).seeds(3).run(async |fleet| {
        let takes = async |prompt: u32| {
            let began = fleet.now();
            let call = move |node: Host| async move {
                let quick = async |_: Call, _: u32| Ok::<_, ToolError>(());
                node.tool("quick", 1, quick).observed().call(&prompt).await.is_ok()
            };
            assert!(fleet.spawn(0, call).join().await);
            fleet.now().saturating_sub(began).as_secs_f32().round()
        };
        let before = takes(1).await;
        fleet.sleep(Duration::from_secs(10)).await;
        fleet.crash(2);
        fleet.sleep(Duration::from_secs(1)).await;
        let after = [takes(1).await, takes(2).await, takes(3).await];
        assert_eq!(format!("{before} {after:?}"), "0 [0.0, 4.0, 0.0]");
    });
}

#[test]
fn a_circle_over_three_nodes_is_an_error() {
    type Step = Tool<usize, (), ToolError>;
    sim::fleet(3).seeds(5).time_limit(Duration::from_mins(1)).run(async |fleet| {
        let agents = [0, 1, 2].map(|index| {
            fleet.spawn(index, move |node: Host| async move {
                let itself = Arc::<OnceLock<Step>>::default();
                let inner = Arc::downgrade(&itself);
                let step = move |call: Call, index: usize| {
                    let inner = inner.upgrade().and_then(|it| it.get().cloned()).unwrap();
                    async move {
                        sleep(Duration::from_secs(1)).await;
                        call.ask(&inner, &((index + 1) % 3)).await?;
                        Ok(())
                    }
                };
                let step = itself.get_or_init(|| node.tool("step", 1, step).observed().key(&()));
                step.call(&index).await.is_err()
            })
        });
        for agent in agents {
            assert!(agent.join().await);
        }
    });
}

#[test]
fn observations_of_a_file_settle_although_the_clocks_differ() {
    let review = async |node: Host| {
        let review = async |call: Call, (): ()| {
            call.exists("file").await?;
            sleep(Duration::from_secs(10)).await;
            Ok::<_, ToolError>(evalmesh::node::unix_micros())
        };
        node.tool("review", 1, review).observed().call(&()).await.unwrap().value
    };
    sim::fleet(2).seeds(5).run(async |fleet| {
        fleet.jump_clock(0, 3600);
        fleet.partition(&[0], &[1]);
        let first = fleet.spawn(0, review);
        fleet.sleep(Duration::from_secs(12)).await;
        let second = fleet.spawn(1, review);
        // The first has announced its answer when the second makes its own, with an earlier time.
        fleet.sleep(Duration::from_secs(5)).await;
        fleet.heal();
        assert_ne!(first.join().await, second.join().await);
        fleet.sleep(Duration::from_secs(5)).await;
        let settled = fleet.spawn_on_all(review).join().await;
        assert_eq!((settled[0], fleet.evaluations("review")), (settled[1], 2));
    });
}

#[test]
fn a_list_of_inputs_from_a_peer_does_not_start_a_second_run_on_the_payer() {
    let review = async |node: Host| {
        let review = async |call: Call, (): ()| {
            let text = call.read_to_string("file").await?;
            sleep(Duration::from_secs(10)).await;
            Ok::<_, ToolError>(text)
        };
        node.tool("review", 1, review).observed().call(&()).await.unwrap().value
    };
    sim::fleet(2).seeds(3).run(async |fleet| {
        for node in [0, 1] {
            std::fs::write(fleet.workspace(node).join("file"), node.to_string()).unwrap();
        }
        fleet.partition(&[0], &[1]);
        fleet.spawn(0, review).join().await;
        let agents = [fleet.spawn(1, review), fleet.spawn(1, review)];
        fleet.sleep(Duration::from_secs(2)).await;
        fleet.heal();
        for agent in agents {
            assert_eq!(agent.join().await, "1");
        }
        assert_eq!(fleet.evaluations("review"), 2);
    });
}

#[test]
fn a_follower_gives_up_on_a_run_that_never_ends_although_time_is_skipped() {
    sim::fleet(2).seeds(1).run(async |fleet| {
        let ask = |hours: u64| {
            move |node: Host| async move {
                let slow = move |_: Call, (): ()| async move {
                    sleep(Duration::from_hours(hours)).await;
                    Ok::<_, ToolError>(hours)
                };
                node.tool("slow", 1, slow).observed().key(&()).call(&()).await.unwrap().value
            }
        };
        drop(fleet.spawn(0, ask(10)));
        fleet.sleep(Duration::from_secs(1)).await;
        assert_eq!(fleet.spawn(1, ask(0)).join().await, 0);
        assert!((30..32).contains(&(fleet.now().as_secs() / 60)), "{:?}", fleet.now());
    });
}

/// Asks a model that reads a file named after its node, and returns the number of that node.
fn payer_seen_by(fleet: &Fleet, index: usize, is_nested: bool, accept: Accept) -> Agent<usize> {
    let dir = fleet.workspace(index).to_owned();
    fleet.spawn(index, move |node: Host| {
        let (dir, accept) = (dir.clone(), accept.clone());
        async move {
            let function = move |call: Call, (): ()| async move {
                call.exists(index.to_string()).await?;
                Ok::<_, ToolError>(index)
            };
            let model =
                node.tool("model", 1, function).observed().key(&()).accept(accept).in_dir(&dir);
            if !is_nested {
                return model.call(&()).await.expect("an answer").value;
            }
            let outer = node.tool("outer", 1, move |call: Call, (): ()| {
                let model = model.clone();
                async move { Ok::<_, ToolError>(call.ask(&model, &()).await?.value) }
            });
            outer.observed().key(&()).in_dir(&dir).call(&()).await.expect("an answer").value
        }
    })
}

#[test]
fn an_outer_answer_follows_the_side_that_wins_although_the_sides_read_other_files() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        let seen =
            |index, is_nested| payer_seen_by(&fleet, index, is_nested, Accept::Members).join();
        fleet.partition(&[0], &[1]);
        assert_eq!((seen(0, true).await, seen(1, false).await), (0, 1));
        fleet.heal();
        fleet.sleep(Duration::from_mins(1)).await;
        let settled = seen(1, false).await;
        assert_eq!((seen(0, true).await, seen(1, true).await), (settled, settled));
    });
}

#[test]
fn nodes_that_trust_only_their_own_inner_answers_keep_their_outer_ones() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        for index in [0, 1, 0, 1, 0, 1] {
            let own = Accept::Only([].into());
            assert_eq!(payer_seen_by(&fleet, index, true, own).join().await, index);
        }
        assert_eq!((fleet.evaluations("model"), fleet.evaluations("outer")), (2, 2));
    });
}

#[test]
fn a_caller_that_only_reads_waits_for_the_payer() {
    sim::fleet(3).seeds(3).run(async |fleet| {
        let payer = ask(&fleet, 0, 1000);
        let reader = fleet.spawn(1, async |node: Host| {
            sleep(Duration::from_secs(2)).await;
            node.tool("model", 1, model).observed().with(Policy::ReadOnly).call(&()).await.unwrap();
        });
        reader.join().await;
        payer.join().await;
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn a_member_that_is_connected_but_long_silent_holds_up_no_miss() {
    sim::fleet(3).seeds(3).run(async |fleet| {
        fleet.sleep(Duration::from_secs(1)).await;
        fleet.partition_one_way(&[1], &[0, 2]);
        fleet.sleep(Duration::from_secs(12)).await;
        let began = fleet.now();
        let quick = fleet.spawn(0, async |node: Host| {
            let quick = node.tool("quick", 1, async |_: Call, (): ()| Ok::<_, ToolError>(()));
            quick.observed().call(&()).await.unwrap();
        });
        quick.join().await;
        assert!(fleet.now() < began + Duration::from_secs(1));
    });
}

#[test]
fn callers_on_one_node_that_trust_different_members_pay_once() {
    sim::fleet(2).seeds(3).run(async |fleet| {
        let both = fleet.spawn(0, async |node: Host| {
            let trusting = node.tool("model", 1, model).observed();
            let wary = trusting.accept(Accept::Only([].into()));
            let (one, other) = tokio::join!(trusting.call(&()), wary.call(&()));
            assert!(one.is_ok() && other.is_ok());
        });
        both.join().await;
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn callers_of_an_observation_that_always_drops_a_call_stop_taking_turns() {
    sim::fleet(1).seeds(1).run(async |fleet| {
        let callers = fleet.spawn(0, async |node: Host| {
            let slow = node.tool("model", 1, model).volatile();
            let hedged = node.tool("hedged", 1, move |call: Call, (): ()| {
                let slow = slow.clone();
                async move {
                    let asked = tokio::time::timeout(Duration::from_secs(1), call.ask(&slow, &()));
                    Ok::<_, ToolError>(asked.await.is_ok())
                }
            });
            let hedged = hedged.observed().key(&());
            futures::future::join_all((0..30).map(|_| hedged.call(&()))).await;
        });
        callers.join().await;
        assert!(fleet.now() < Duration::from_secs(15), "{:?}", fleet.now());
    });
}

#[test]
fn callers_take_turns_although_a_tool_in_between_hides_the_failures() {
    sim::fleet(1).seeds(3).run(async |fleet| {
        let agent = fleet.spawn(0, |node: Host| async move {
            let runs = Arc::new(AtomicU32::new(0));
            let model = node.tool("model", 1, move |_: Call, (): ()| {
                let has_failed = runs.fetch_add(1, Ordering::SeqCst) < 3;
                async move {
                    sleep(Duration::from_secs(1)).await;
                    if has_failed { Err(ToolError::from("429")) } else { Ok(()) }
                }
            });
            let model = model.observed().key(&());
            let tries = node.tool("tries", 1, move |call: Call, (): ()| {
                let model = model.clone();
                async move { Ok::<_, ToolError>(call.ask(&model, &()).await.is_ok()) }
            });
            let tries = tries.pure().key(&());
            let top = node.tool("top", 1, move |call: Call, (): ()| {
                let tries = tries.clone();
                async move { Ok::<_, ToolError>(call.ask(&tries, &()).await?.value) }
            });
            let top = top.observed().key(&());
            futures::future::join_all((0..10).map(|_| top.call(&()))).await;
        });
        agent.join().await;
        assert_eq!((fleet.evaluations("top"), fleet.evaluations("model")), (4, 4));
    });
}

#[test]
fn an_answer_from_a_clock_that_is_ahead_is_not_taken_for_a_new_one() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        let ask = |node| {
            fleet.spawn(node, |node: Host| async move {
                let model = node.tool("model", 1, model).observed().max_age(Duration::from_mins(1));
                let step = node.tool("step", 1, move |call: Call, (): ()| {
                    let model = model.clone();
                    async move { call.ask(&model, &()).await.map(drop).map_err(ToolError::from) }
                });
                step.key(&()).call(&()).await.unwrap();
            })
        };
        fleet.jump_clock(1, 3600);
        ask(1).join().await;
        fleet.sleep(Duration::from_mins(10)).await;
        ask(0).join().await;
        assert_eq!(fleet.evaluations("model"), 2);
    });
}

#[test]
fn an_answer_that_cannot_be_checked_is_replaced_once() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        let ask = |index: usize, is_defined_late: bool| {
            fleet.spawn(index, move |node: Host| async move {
                let define = |node: &Host| node.tool("model", 1, model).observed();
                let (early, host) = ((!is_defined_late).then(|| define(&node)), node.clone());
                let step = node.tool("step", 1, move |call: Call, (): ()| {
                    let model = early.clone().unwrap_or_else(|| define(&host));
                    async move {
                        sleep(Duration::from_secs(20)).await;
                        call.ask(&model, &()).await.map(drop).map_err(ToolError::from)
                    }
                });
                step.observed().identity("step").key(&()).call(&()).await.unwrap();
            })
        };
        ask(0, true).join().await;
        for agent in [0, 1, 2].map(|index| ask(index, false)) {
            agent.join().await;
        }
        assert_eq!(fleet.evaluations("step"), 2);
    });
}

#[test]
fn a_refresh_to_an_earlier_value_reaches_all_members() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        let observe = async |index: usize, is_refresh: bool, now: u32| {
            let agent = fleet.spawn(index, move |node: Host| async move {
                let read = move |_: Call, (): ()| std::future::ready(Ok::<_, ToolError>(now));
                let price = node.tool("price", 1, read).observed().key(&());
                let called =
                    if is_refresh { price.refresh(&()).await } else { price.call(&()).await };
                called.unwrap().value
            });
            let value = agent.join().await;
            fleet.sleep(Duration::from_secs(5)).await;
            value
        };
        observe(0, false, 1).await;
        observe(1, true, 2).await;
        observe(0, true, 1).await;
        for index in 0..3 {
            assert_eq!(observe(index, false, 9).await, 1, "node {index}");
        }
    });
}

#[test]
fn a_late_list_of_inputs_does_not_restart_a_cheap_tool() {
    let read = async |node: Host| {
        let read = async |call: Call, (): ()| {
            sleep(Duration::from_secs(2)).await;
            Ok::<_, ToolError>(call.exists("file").await?)
        };
        node.tool("read", 1, read).call(&()).await.unwrap()
    };
    sim::fleet(2).seeds(3).run(async |fleet| {
        fleet.spawn(0, read).join().await;
        fleet.sleep(Duration::from_secs(3)).await;
        std::fs::write(fleet.workspace(1).join("file"), "").unwrap();
        fleet.pause(0, Duration::from_millis(500));
        let called = fleet.spawn(1, read).join().await;
        assert_eq!((called.value, called.id.is_some(), fleet.evaluations("read")), (true, true, 2));
    });
}

#[test]
fn an_expired_reader_is_renewed_by_a_node_that_lacks_its_list() {
    let report = async |node: Host| {
        let read = async |call: Call, (): ()| {
            sleep(Duration::from_millis(200)).await;
            Ok::<_, ToolError>(call.exists("file").await?)
        };
        let read = node.tool("read", 1, read).max_age(Duration::from_secs(20));
        let report = node.tool("report", 1, move |call: Call, (): ()| {
            let read = read.clone();
            async move {
                sleep(Duration::from_secs(2)).await;
                Ok::<_, ToolError>(call.ask(&read, &()).await?.value)
            }
        });
        report.observed().key(&()).call(&()).await.unwrap();
    };
    sim::fleet(2).seeds(3).run(async |fleet| {
        fleet.spawn(0, report).join().await;
        fleet.spawn(1, report).join().await;
        fleet.crash(0);
        fleet.sleep(Duration::from_secs(30)).await;
        for _ in 0..2 {
            fleet.spawn(1, report).join().await;
        }
        assert_eq!(fleet.evaluations("report"), 2);
    });
}

#[test]
fn a_tool_that_reads_a_stream_across_the_end_of_its_daemon_is_paid_once() {
    async fn tokens(call: Call, (): ()) -> Result<(), ToolError> {
        call.emit(&1)?;
        model(call, ()).await
    }
    sim::fleet(1).daemons().seeds(2).run(async |fleet| {
        let payer = fleet.spawn(0, async |node: Host| {
            node.tool("tokens", 1, tokens).observed().call(&()).await.unwrap();
        });
        fleet.sleep(Duration::from_secs(3)).await;
        let reader = fleet.spawn(0, async |node: Host| {
            let tokens = node.tool("tokens", 1, tokens).observed();
            let read = move |_: Call, (): ()| {
                let tokens = tokens.clone();
                async move {
                    let mut events = tokens.stream::<u8>(&());
                    while events.next().await.is_some() {}
                    Ok::<_, ToolError>(())
                }
            };
            let outer = node.tool("outer", 1, read).observed().key(&());
            for _ in 0..2 {
                outer.call(&()).await.unwrap();
            }
        });
        fleet.sleep(Duration::from_secs(3)).await;
        fleet.kill_node(0);
        payer.join().await;
        reader.join().await;
        assert_eq!([fleet.evaluations("tokens"), fleet.evaluations("outer")], [1, 1]);
    });
}
