//! Runs the agent of `agent_tool.rs` on three simulated machines, of which one crashes.

#[expect(dead_code, reason = "it has a `main` of its own")]
mod agent_tool;

use std::time::Duration;

use evalmesh::{Call, sim};

fn main() {
    // Stands in for `sh test.sh`. The tool depends on what this reads.
    let sh = async |call: Call, _| {
        let adds = call.read_to_string("add.sh").await?.contains('+');
        Ok(sim::output(u8::from(!adds), ""))
    };
    sim::fleet(3).seeds(5).command("sh", sh).run(async |fleet| {
        let agents = fleet.spawn_on_all(async |node| agent_tool::session(&node).await);
        fleet.partition(&[0], &[1, 2]);
        fleet.sleep(Duration::from_millis(15)).await;
        fleet.crash(1);
        fleet.heal();
        assert!(agents.join().await.iter().all(Result::is_ok));
        // Once all have met, a new session asks no model.
        fleet.sleep(Duration::from_secs(5)).await;
        let paid = fleet.evaluations("fix");
        fleet.spawn_on_all(async |node| agent_tool::session(&node).await).join().await;
        assert_eq!(fleet.evaluations("fix"), paid);
    });
}
