//! Measures how fast agents run on a simulated fleet, on one core.
//!
//! ```sh
//! cargo bench --profile sim --no-default-features --features node,sim --bench sim_agents
//! ```

#![expect(clippy::disallowed_methods, reason = "it measures time")]

use std::time::{Duration, Instant};

use evalmesh::sim::{self, Faults, Fleet, FleetTest, Scenario};
use evalmesh::{Call, Host, ToolError};

/// The allocator of the `evalmesh` program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

async fn model(_: Call, prompt: u32) -> Result<String, ToolError> {
    tokio::time::sleep(Duration::from_millis(100)).await;
    Ok(format!("the answer to {prompt}"))
}

/// Each node makes `calls` calls, one after the other. `prompt` gets its index and the call's.
async fn work(fleet: Fleet, nodes: u32, calls: u32, prompt: fn(u32, u32) -> u32) {
    let start = |index: u32| {
        fleet.spawn(index as usize, move |node: Host| async move {
            let model = node.tool("model", 1, model).observed();
            for call in 0..calls {
                model.call(&prompt(index, call)).await.expect("no disk fails");
            }
        })
    };
    for agent in (0..nodes).map(start).collect::<Vec<_>>() {
        agent.join().await;
    }
}

fn measure(name: &str, test: FleetTest, seeds: u32, body: impl AsyncFn(Fleet)) {
    if std::env::args().skip(1).any(|filter| !filter.starts_with('-') && !name.contains(&filter)) {
        return;
    }
    let began = Instant::now();
    test.seeds(seeds.into()).run(body);
    let each = began.elapsed() / seeds;
    println!("{name:<44} {each:>10.2?} a seed {:>9.2} seeds/s", 1.0 / each.as_secs_f64());
}

fn main() {
    let (same, own) = (|_, call| call, |node, call| 1000 * node + call);
    let five = || sim::fleet(5);
    measure("5 nodes, 100 calls of 20 prompts", five(), 200, async |it| {
        work(it, 5, 20, same).await
    });
    measure("5 nodes, 100 calls of 100 prompts", five(), 200, async |it| {
        work(it, 5, 20, own).await
    });
    let faults = Faults { crashes: 2, partitions: 1, pauses: 1, ..Faults::default() };
    let stormy =
        five().scenario(Scenario { faults, faulty: Duration::from_secs(2), ..<_>::default() });
    measure("the same with 4 faults", stormy, 200, async |it| work(it, 5, 20, own).await);
    let once = |nodes| sim::fleet(nodes).repeat_every(0);
    measure("5 nodes wait for an hour", once(5), 3, async |fleet| {
        fleet.spawn_on_all(|_| tokio::time::sleep(Duration::from_hours(1))).join().await;
    });
    measure("500 nodes, 1000 calls of 2 prompts", once(500), 1, async |it| {
        work(it, 500, 2, same).await;
    });
}
