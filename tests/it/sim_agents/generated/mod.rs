//! Random graphs of tools with versions, ages, failures, timeouts, edits and retractions, under
//! drawn faults. Every answer must be fresh, and each second payment must have an excuse.
//!
//! `EVALMESH_SIM_SEEDS=5000 cargo test --release --test it sim_agents::generated` runs many seeds.

mod graph;
mod judge;
mod retraction;

use std::time::Duration;

use evalmesh::sim::{self, Fleet, Rng, Scenario};
use evalmesh::{Host, ToolFailure};
use tokio::time::sleep;

use self::graph::{FILE, Log, Spec, millis, now};
use self::judge::{Given, Judge, Outage};
use self::retraction::Retraction;

const NODES: usize = 3;
const ROUNDS: usize = 3;
const SEEDS: u64 = 12;

#[test]
fn nodes_in_the_agents_processes() {
    sim::fleet(NODES).seeds(SEEDS).run(async |fleet| play(&fleet, false).await);
}

#[test]
fn nodes_in_the_background() {
    let other_seeds = Scenario { seed: 1 << 32, ..Scenario::default() };
    let test = sim::fleet(NODES).scenario(other_seeds).daemons().seeds(SEEDS);
    test.run(async |fleet| play(&fleet, true).await);
}

async fn play(fleet: &Fleet, has_daemons: bool) {
    let (mut rng, log, mut outages) = (Rng::new(fleet.seed()), Log::default(), Vec::new());
    let mut graph = graph::draw(&mut rng);
    let mut files = ["a"; NODES];
    let mut retractions = Vec::new();
    for round in 0..ROUNDS {
        for (node, file) in files.iter().enumerate() {
            std::fs::write(fleet.workspace(node).join(FILE), file).expect("a workspace");
        }
        let first_run = log.runs().len();
        let agents: Vec<_> =
            (0..NODES).map(|node| spawn(fleet, node, &graph, &log, &mut rng)).collect();
        fleet.sleep(millis(&mut rng, 4000)).await;
        outages.extend(cause_fault(fleet, &mut rng, has_daemons).await);
        let mut given = Vec::new();
        for agent in agents {
            given.push(agent.join().await);
        }
        wait_for_runs(fleet, &log, &outages).await;

        let earlier = retractions.len();
        if round + 1 < ROUNDS && rng.happens(600) {
            retractions.push(Retraction::draw(fleet, &graph, &log, &mut outages, &mut rng).await);
        }

        let runs = log.runs().clone();
        let judge = Judge {
            graph: &graph,
            files: &files,
            runs: &runs,
            outages: &outages,
            retractions: &retractions,
        };
        let at_the_calls = Judge { retractions: &retractions[..earlier], ..judge };
        for (node, given) in given.iter().enumerate() {
            for given in given {
                at_the_calls.check_fresh(given, node);
            }
        }
        judge.check_payments(first_run);

        match rng.below(6) {
            0 => graph[rng.index(2)].version += 1,
            1 => graph.last_mut().expect("it has tools").version += 1,
            2 => files[rng.index(NODES)] = "b",
            3 => files = [["a", "b", "c"][rng.index(3)]; NODES],
            4 => {
                // Undoes all edits.
                files = ["a"; NODES];
                for spec in &mut graph {
                    spec.version = 1;
                }
            }
            _ => {}
        }
    }
}

/// Starts an agent that makes some calls at the same time.
fn spawn(
    fleet: &Fleet,
    node: usize,
    graph: &[Spec],
    log: &Log,
    rng: &mut Rng,
) -> sim::Agent<Vec<Given>> {
    let mut draw_call = |()| {
        let tool = if rng.happens(500) { 0 } else { rng.index(graph.len()) };
        (millis(rng, 4000), tool, u64::from(rng.happens(200)))
    };
    let calls = [(); 3].map(&mut draw_call);
    let (graph, log) = (graph.to_vec(), log.clone());
    fleet.spawn(node, move |host: Host| {
        let tools = graph::define(&host, node, &graph, &log);
        async move {
            let call = async |(delay, tool, prompt): (Duration, usize, u64)| {
                sleep(delay).await;
                let began = now();
                match tools[tool].call(&prompt).await {
                    Ok(it) => Some(Given { began, made: it.value, is_recorded: it.id.is_some() }),
                    Err(ToolFailure::Tool(_)) => None,
                    Err(error) => panic!("{error}"),
                }
            };
            futures::future::join_all(calls.map(call)).await.into_iter().flatten().collect()
        }
    })
}

/// Causes a fault, and ends it. Those that are no outage excuse nothing.
async fn cause_fault(fleet: &Fleet, rng: &mut Rng, has_daemons: bool) -> Option<Outage> {
    let (node, from) = (rng.index(NODES), now());
    let others: Vec<_> = (0..NODES).filter(|other| *other != node).collect();
    let lasts = if rng.happens(700) { millis(rng, 2500) } else { millis(rng, 15_000) };
    let kind = rng.below(8);
    match kind {
        0 => fleet.crash(node),
        1 => fleet.partition(&[node], &others),
        2 => fleet.partition(&[node], &others[..1]),
        3 => fleet.partition_one_way(&[node], &others),
        4 => fleet.pause(node, lasts),
        5 => fleet.lose_messages(100),
        _ if has_daemons => fleet.kill_node(node),
        _ => return None,
    }
    fleet.sleep(if kind > 5 { lasts.min(Duration::from_secs(2)) } else { lasts }).await;
    fleet.heal();
    (kind < 5).then(|| Outage { node, from, to: now(), is_crash: kind == 0 })
}

/// Waits for the runs whose callers have timed out, so that no edit falls into one.
async fn wait_for_runs(fleet: &Fleet, log: &Log, outages: &[Outage]) {
    let is_under_way = |run: &graph::Run| {
        let has_crashed = |it: &Outage| it.is_crash && it.node == run.node && it.from >= run.began;
        run.ended.is_none() && !outages.iter().any(has_crashed)
    };
    loop {
        fleet.sleep(Duration::from_secs(3)).await;
        if !log.runs().iter().any(is_under_way) {
            return;
        }
    }
}
