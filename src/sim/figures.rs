//! Simulations that take long: measurements of speed and memory, and tests of many seeds. They need
//! an optimised build, and run on demand:
//!
//! `cargo test --profile sim --no-default-features --features sim --lib sim::figures -- --ignored
//! --nocapture --test-threads 1`
//!
//! A *scenario*, such as `swarm`, describes the nodes, workload and faults of a simulation. With a
//! *seed* it determines one run. A *violation* is a correctness check that the run failed.

use super::*;

/// The allocator of the `evalmesh` program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The scenario with this name in the directory `simulations/`.
fn built_in(name: &str) -> Scenario {
    library::scenario(name).expect("known").expect("valid")
}

/// The CPU time that this thread has used, in seconds.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("Linux");
    let after_name = stat.rsplit_once(')').expect("a name").1;
    // Fields 14 and 15 are the user and system time. `after_name` begins with field 3.
    let ticks: f64 = after_name
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(|field| field.parse::<f64>().expect("ticks"))
        .sum();
    // Linux counts 100 ticks a second.
    ticks / 100.0
}

/// The peak memory of this process in megabytes.
fn peak_megabytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
    line.split_whitespace().next().and_then(|kb| kb.parse::<u64>().ok()).expect("kilobytes") / 1024
}

#[test]
#[ignore = "a measurement: needs an optimised build"]
fn a_thousand_seeds_of_the_swarm_take_ten_minutes_of_one_core() {
    let seeds = std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(20);
    let swarm = built_in("swarm");
    let before = cpu_seconds();
    let mut events = 0;
    for seed in 0..seeds {
        let report = run(&swarm.with_seed(seed)).expect("valid");
        assert_eq!(report.violations, [], "swarm {seed}");
        events += report.events;
    }
    let took = (cpu_seconds() - before) / f64::from(u32::try_from(seeds).expect("few"));
    println!(
        "swarm: {took:.3} CPU s a seed over {seeds} seeds, {} events a seed, \
         {:.0} s for 1,000 seeds",
        events / seeds,
        took * 1000.0
    );
    assert!(took < 0.6, "{took} s a seed");
}

#[test]
#[ignore = "a measurement: needs an optimised build"]
fn a_thousand_nodes_for_five_minutes_take_two_minutes_and_two_gigabytes() {
    let before = cpu_seconds();
    let report = run(&built_in("thousand")).expect("valid");
    let (took, memory) = (cpu_seconds() - before, peak_megabytes());
    println!(
        "thousand: {took:.1} CPU s, {memory} MB, {} events, {:?}",
        report.events, report.outcomes
    );
    assert_eq!(report.violations, []);
    assert!(took < 120.0 && memory < 2048, "{took} s, {memory} MB");
}

/// The environment variable `NODES` overrides the number of nodes. If `KINDS` is set, events are
/// also counted by kind: the first two words of their description.
#[test]
#[ignore = "a measurement: needs an optimised build"]
fn ten_thousand_nodes_for_five_minutes_take_ten_minutes_and_four_gigabytes() {
    let overlay = built_in("overlay");
    let nodes = std::env::var("NODES").ok().and_then(|nodes| nodes.parse().ok()).unwrap_or(10_000);
    let mut kinds = std::collections::BTreeMap::<String, u64>::new();
    let mut count = |_: crate::fabric::Time, _: Option<NodeIndex>, what: &dyn std::fmt::Display| {
        let description = what.to_string();
        *kinds
            .entry(
                description
                    .split(' ')
                    .filter(|word| word.chars().all(char::is_alphabetic))
                    .take(2)
                    .collect(),
            )
            .or_default() += 1;
    };
    let mut simulation = Simulation::new(Scenario { nodes, ..overlay });
    if std::env::var_os("KINDS").is_some() {
        simulation = simulation.watch(&mut count);
    }
    let before = cpu_seconds();
    let report = simulation.run().expect("valid").report;
    let (took, memory) = (cpu_seconds() - before, peak_megabytes());
    println!("{kinds:?}");
    println!(
        "overlay of {nodes}: {took:.1} CPU s, {memory} MB, {} events, {:?}",
        report.events, report.outcomes
    );
    // How fast log entries reached other nodes, with another gossip library for comparison.
    println!(
        "{:?} (iroh-gossip: p99 1,580 ms); {} frames, {} bytes",
        report.news, report.frames, report.bytes
    );
    assert_eq!(report.violations, []);
    assert!(took < 600.0 && memory < 4096, "{took} s, {memory} MB");
}

/// Runs many seeds. The environment says which: `SCENARIO=storm,disks SEED=0 SEEDS=1000` runs the
/// seeds 0 to 999 of two scenarios.
#[test]
#[ignore = "a long sweep: needs an optimised build"]
fn sweep() {
    let number = |name: &str, default| {
        std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
    };
    let (first, seeds) = (number("SEED", 0), number("SEEDS", 100));
    let mut failed = Vec::new();
    for name in std::env::var("SCENARIO").unwrap_or_else(|_| "storm".to_owned()).split(',') {
        let scenario = built_in(name);
        let (mut evaluations, mut duplicates, mut fetched) = (0, 0, 0);
        for seed in first..first + seeds {
            let report = run(&scenario.with_seed(seed)).expect("valid");
            evaluations += report.evaluations;
            duplicates += report.duplicates;
            fetched += report.outcomes.fetched;
            failed.extend(
                report
                    .violations
                    .first()
                    .map(|first| format!("{name} {seed} {}: {}", first.check, first.what)),
            );
        }
        println!(
            "{name}: {seeds} seeds from {first} on; {evaluations} evaluations, \
             {duplicates} of them duplicates; {fetched} callers answered by peers; \
             {} failures so far",
            failed.len()
        );
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

/// Reduces the run of a failing seed, such as `SCENARIO=disks SEED=39`, and prints the events that
/// are left. `NODE=2` prints the events of that node only.
#[test]
#[ignore = "shows a failing seed on demand"]
fn replay() {
    let number = |name: &str| std::env::var(name).ok().and_then(|value| value.parse::<u64>().ok());
    let name = std::env::var("SCENARIO").unwrap_or_else(|_| "storm".to_owned());
    let failing = built_in(&name).with_seed(number("SEED").unwrap_or(0));
    // The closures leave each simulation unchanged and report no progress.
    let Some(shrunk) = shrink(&failing, &|run| run, &mut |_, _| {}).expect("valid") else {
        return println!("{name} {} passes", failing.seed);
    };
    let node = number("NODE").and_then(|node| usize::try_from(node).ok());
    let mut print =
        |at: crate::fabric::Time, event_node: Option<NodeIndex>, what: &dyn std::fmt::Display| {
            if node.is_none() || event_node.is_none() || event_node == node {
                println!("{} {event_node:?} {what}", format_time(at.0));
            }
        };
    let run = Simulation::new(shrunk.scenario).skip(shrunk.skip).watch(&mut print).run();
    let run = run.expect("valid");
    for episode in run.episodes.iter().filter(|episode| episode.was_injected()) {
        println!("{} {:?}", episode.describe(), episode.steps);
    }
    run.report.violations.iter().for_each(|found| println!("{}: {}", found.check, found.what));
}
