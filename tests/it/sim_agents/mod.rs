//! Async agents on a simulated fleet.

mod accepted;
mod chosen_files;
mod clocks;
mod cutoffs;
mod expiry;
mod failures;
mod faults;
mod generated;
mod node_logic;
mod paid;
mod placed;
mod placed_terms;
mod planted;
mod replaced;
mod settling;
#[cfg(feature = "wasm")]
mod wasm;

use std::time::Duration;

use evalmesh::sim::{self, Faults, Fleet, FleetTest, Scenario};
use evalmesh::{Call, Called, Host, Origin, Tool, ToolError};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// Plays each seed twice, and fails unless the traces are equal.
fn fleet(nodes: usize, seeds: u64) -> FleetTest {
    sim::fleet(nodes).seeds(seeds).repeat_every(1).time_limit(120 * SECOND)
}

/// Takes two seconds, and never gives the same text again.
fn model(node: &Host) -> Tool<u32, String, ToolError> {
    async fn complete(_: Call, prompt: u32) -> Result<String, ToolError> {
        sleep(2 * SECOND).await;
        Ok(format!("{prompt} at {}", evalmesh::node::unix_micros()))
    }
    node.tool("model", 1, complete).observed()
}

async fn ask(node: Host) -> Called<String> {
    model(&node).call(&1).await.expect("the model answers")
}

async fn ask_on(fleet: &Fleet, node: usize) -> Called<String> {
    fleet.spawn(node, ask).join().await
}

/// Eight faults in the first ten seconds.
fn stormy() -> Scenario {
    let faults = Faults { crashes: 2, pauses: 2, partitions: 2, resets: 2, ..Faults::default() };
    Scenario { faults, ..Scenario::default() }
}
