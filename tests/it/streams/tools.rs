//! The items of tools.

use evalmesh::{Call, Host, Tool, ToolError};
use tokio::sync::Semaphore;

use super::*;

/// Emits the numbers up to its argument, one for each permit.
fn count(host: &Host, permits: &Arc<Semaphore>, reads_clock: bool) -> Tool<u32, String, ToolError> {
    let permits = Arc::clone(permits);
    let count = move |call: Call, last: u32| {
        let permits = Arc::clone(&permits);
        async move {
            let _ = reads_clock.then(|| call.now());
            for number in 1..=last {
                permits.acquire().await?.forget();
                call.emit(&number)?;
            }
            Ok("done".to_owned())
        }
    };
    host.tool("count", 1, count).key(&reads_clock).observed()
}

#[tokio::test]
async fn items_reach_other_processes_and_nodes_while_the_tool_runs_and_a_hit_has_them() {
    let (directory, permits) = (tempfile::tempdir().unwrap(), Arc::new(Semaphore::new(1)));
    let owner = builder().open(directory.path()).await.unwrap();
    let client = builder().open(directory.path()).await.unwrap();
    let peer = builder().start().unwrap();
    peer.join(&owner.invite(Role::Member, 1, MINUTE).await.unwrap()).await.unwrap();
    until(async || peer.status().await.peers.iter().any(|it| it.round_trip.is_some())).await;
    let tools = [&client, &owner, &Host::from(peer)].map(|host| count(host, &permits, false));
    let mut streams = Vec::new();
    for tool in &tools {
        let mut events = tool.stream::<u32>(&3);
        assert_eq!(next(&mut events).await, Event::Chunk(1));
        streams.push(events);
    }
    permits.add_permits(1);
    for events in &mut streams {
        assert_eq!(next(events).await, Event::Chunk(2));
    }
    permits.add_permits(1);
    for events in streams {
        let Rest { chunks, diagnostics, end } = rest(events).await;
        assert_eq!((chunks, diagnostics, &*end.unwrap().value), (vec![3], vec![], "done"));
    }
    assert_eq!(rest(tools[2].stream_paced::<u32>(&3)).await.chunks, [1, 2, 3]);
    assert_eq!(tools[1].call(&3).await.unwrap().value, "done");
    let mistyped = rest(tools[1].stream::<String>(&3)).await;
    assert!(matches!(mistyped.diagnostics[..], [Diagnostic::WrongItem(_), _, _]));
}

#[tokio::test]
async fn the_items_of_a_tool_that_will_not_be_recorded_stay_on_their_machine() {
    let [here, there] = fleet([(); 2].map(|()| (builder(), Role::Member))).await;
    let permits = Arc::new(Semaphore::new(1));
    let mut events = count(&here.clone().into(), &permits, true).stream::<u32>(&2);
    assert_eq!(next(&mut events).await, Event::Chunk(1));
    let id = here.in_flight().await.unwrap()[0].0.id.unwrap();
    expect(&mut here.follow(id), "1").await;
    let remote = rest(there.follow(id)).await;
    assert!(remote.chunks.is_empty() && matches!(remote.end, Err(EvalError::NotHeld { .. })));
}

#[tokio::test]
async fn a_tool_with_inputs_keeps_its_items_and_cannot_emit_one_that_is_too_large() {
    let (node, directory) = (builder().start().unwrap(), tempfile::tempdir().unwrap());
    let words = node.tool("words", 1, async |call: Call, (): ()| {
        call.read_to_string("text").await?.split(' ').try_for_each(|word| call.emit(&word))?;
        Ok::<_, ToolError>(call.emit(&"x".repeat(2 << 20)).is_err())
    });
    let words = words.in_dir(directory.path());
    for (text, origin) in [("a b", Origin::Computed), ("c", Origin::Computed), ("a b", Origin::Ram)]
    {
        std::fs::write(directory.path().join("text"), text).unwrap();
        let Rest { chunks, diagnostics, end } = rest(words.strict().stream::<String>(&())).await;
        let end = end.unwrap();
        assert_eq!(
            (&*chunks.join(" "), diagnostics, end.value, end.origin),
            (text, vec![], true, origin)
        );
    }
}

#[tokio::test]
async fn items_that_follow_a_nested_answer_reach_no_later_caller() {
    let (node, permits) = (Host::from(builder().start().unwrap()), Arc::new(Semaphore::new(1)));
    let prices = Arc::new(std::sync::atomic::AtomicU32::new(1));
    let price = node.tool("price", 1, move |_: Call, (): ()| {
        let price = prices.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        std::future::ready(Ok::<_, ToolError>(price))
    });
    let price = price.key(&()).observed();
    let (inner, gate) = (price.clone(), Arc::clone(&permits));
    let report = node.tool("report", 1, move |call: Call, (): ()| {
        let (inner, gate) = (inner.clone(), Arc::clone(&gate));
        async move {
            call.emit(&call.ask(&inner, &()).await?.value)?;
            gate.acquire().await?.forget();
            Ok::<_, ToolError>(())
        }
    });
    let report = report.key(&());
    report.call(&()).await.unwrap();
    price.refresh(&()).await.unwrap();
    let mut first = report.stream::<u32>(&());
    assert_eq!(next(&mut first).await, Event::Chunk(2));
    price.refresh(&()).await.unwrap();
    let let_both_end = async {
        // The later caller has time to join. On a slow machine the test only proves less.
        tokio::time::sleep(Duration::from_millis(200)).await;
        permits.add_permits(2);
    };
    let (later, _, ()) = tokio::join!(rest(report.stream::<u32>(&())), rest(first), let_both_end);
    assert_eq!((later.chunks, later.diagnostics), (vec![3], vec![]));
}
