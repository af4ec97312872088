//! Measures a hundred connected nodes in one process: how fast all of them know of a new answer,
//! and how fast their indexes are equal after a partition.
//!
//! ```sh
//! benches/run.sh fleet [-- NODES]   # needs root
//! benches/run.sh fleet -- once 32   # all ask at once
//! ```
//!
//! Half of the nodes are in one network namespace and half in another. Their ledgers are in memory.
//!
//! - New answer: a node computes something; the time until every other node has it in its index.
//! - Partition: the link between the halves is down for three seconds, in which every node computes
//!   something; the time from its return until all indexes are complete.
//! - Lost holders: eight of ten nodes request answers that only the other two hold, whose link is
//!   down; the time until they compute them.

#[path = "../../../tests/it/fleet/halves.rs"]
#[expect(dead_code, reason = "tests use the rest")]
mod halves;
mod lost;
#[path = "../../../tests/it/fleet/namespaces.rs"]
#[expect(dead_code, reason = "tests use the rest")]
mod namespaces;

use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

use halves::Halves;

/// The allocator of the `evalmesh` program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const NODES: usize = 100;
const ANSWERS: usize = 300;
/// Time in which the nodes measure their round trips.
const REST: Duration = Duration::from_secs(40);
/// Time between two answers, so that they do not share a message.
const PAUSE: Duration = Duration::from_millis(100);
const PARTITION: Duration = Duration::from_secs(3);
const PARTITIONS: usize = 5;

/// CPU time of this process.
fn cpu() -> Duration {
    let tasks = std::fs::read_dir("/proc/self/task").expect("Linux");
    let nanos = |path: std::path::PathBuf| {
        let stat = std::fs::read_to_string(path.join("schedstat")).unwrap_or_default();
        stat.split(' ').next().and_then(|nanos| nanos.parse::<u64>().ok()).unwrap_or(0)
    };
    Duration::from_nanos(tasks.map(|task| nanos(task.expect("a thread").path())).sum())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// A percentile, in milliseconds.
fn rank(times: &mut [Duration], percent: usize) -> f64 {
    times.sort_unstable();
    ms(times[(times.len() * percent).div_ceil(100).max(1) - 1])
}

fn new_answers(halves: &mut Halves) {
    sleep(REST);
    let idle = {
        let before = cpu();
        sleep(Duration::from_secs(10));
        (cpu() - before) / 10
    };
    let (mut everywhere, mut each) = (Vec::new(), Vec::new());
    let (begin, before) = (Instant::now(), cpu());
    for number in 0..ANSWERS {
        let asked = Instant::now();
        halves.compute(number * 37 % halves.nodes.len());
        let computed = asked.elapsed();
        let waits: Vec<_> =
            halves.know_everything().into_iter().map(|wait| wait + computed).collect();
        everywhere.extend(waits.iter().max().copied());
        each.extend(waits);
        sleep(PAUSE);
    }
    let spent = (cpu() - before).saturating_sub(idle.mul_f64(begin.elapsed().as_secs_f64()))
        / ANSWERS as u32;
    println!("idle: {:.0} ms of CPU per second, all nodes together", ms(idle));
    println!("a new answer costs {:.1} ms of CPU, all nodes together", ms(spent));
    println!("{:<26} {:>8} {:>8} {:>8}", "a new answer is known, ms", "p50", "p99", "max");
    for (what, times) in [("at a node", &mut each), ("at every node", &mut everywhere)] {
        println!(
            "{what:<26} {:>8.1} {:>8.1} {:>8.1}",
            rank(times, 50),
            rank(times, 99),
            rank(times, 100)
        );
    }
}

fn partitions(halves: &mut Halves) {
    for _ in 0..PARTITIONS {
        halves.cut(true);
        for node in 0..halves.nodes.len() {
            halves.compute(node);
        }
        sleep(PARTITION);
        halves.cut(false);
        let before = cpu();
        let waits = halves.know_everything();
        let (last, spent) = (waits.iter().max().copied().unwrap_or_default(), cpu() - before);
        let differences = halves.differences();
        println!(
            "after a partition of {PARTITION:?}: all indexes are complete after {:.0} ms \
             ({:.0} ms of CPU), {} differences",
            ms(last),
            ms(spent),
            differences.len()
        );
        sleep(Duration::from_secs(2));
    }
}

fn lost_holders() -> Result<(), String> {
    let mut waits = lost::waits(REST)?;
    println!(
        "ten nodes, two of them lost, until an answer is computed, ms:       p50      p99      max"
    );
    for (what, times) in
        [("held by a lost node", &mut waits.lost), ("held by nobody", &mut waits.nobody)]
    {
        println!(
            "{what:<62} {:>8.2} {:>8.2} {:>8.2}",
            rank(times, 50),
            rank(times, 99),
            rank(times, 100)
        );
    }
    println!("one round trip and 2 ms: {:.2}", ms(waits.round_trip) + 2.0);
    Ok(())
}

/// All nodes ask the same new questions at the same moment.
fn once(nodes: usize) -> Result<(), String> {
    const QUESTIONS: usize = 1000;

    let halves = Halves::start(nodes)?;
    halves.connect();
    let (begin, before) = (Instant::now(), cpu());
    let (begun, computed) = halves.ask_everybody(QUESTIONS);
    let lost: u64 = halves.nodes.iter().map(|node| halves.status(node).leases.lost).sum();
    println!(
        "{nodes} nodes ask {QUESTIONS} new questions of 100 ms each at the same moment: {computed} \
         computed answers, {begun} computations begun, {lost} lost leases; {:.1} s, {:.1} s of CPU",
        begin.elapsed().as_secs_f64(),
        (cpu() - before).as_secs_f64()
    );
    Ok(())
}

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some("once") {
        let nodes = std::env::args().nth(2).and_then(|nodes| nodes.parse().ok()).unwrap_or(32);
        return once(nodes).map_or_else(
            |why| {
                eprintln!("no network namespaces ({why})");
                ExitCode::FAILURE
            },
            |()| ExitCode::SUCCESS,
        );
    }
    let nodes = std::env::args().nth(1).and_then(|nodes| nodes.parse().ok()).unwrap_or(NODES);
    let begun = lost_holders().map(|()| (Instant::now(), cpu()));
    let (begin, before, mut halves) =
        match begun.and_then(|(begin, cpu)| Ok((begin, cpu, Halves::start(nodes)?))) {
            Ok(begun) => begun,
            Err(why) => {
                eprintln!("no network namespaces ({why}); run it as root on Linux with iproute2");
                return ExitCode::FAILURE;
            }
        };
    halves.connect();
    println!(
        "{nodes} nodes were connected after {:.1} s ({:.1} s of CPU)",
        begin.elapsed().as_secs_f64(),
        (cpu() - before).as_secs_f64()
    );
    new_answers(&mut halves);
    partitions(&mut halves);
    ExitCode::SUCCESS
}
