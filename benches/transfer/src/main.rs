//! Measures large replies between nodes.
//!
//! ```sh
//! benches/run.sh transfer [-- cpu|small|holders|all]
//! ```
//!
//! - `cpu`: CPU time of both sides for fetching and verifying 64 MiB, compared with iroh-blobs.
//! - `small`: latency of small requests (256 bytes, one at a time), alone and during such a fetch.
//! - `holders`: throughput of a fetch from four nodes with 20 MiB/s each. Their links are limited
//!   by `tc` in network namespaces, which need root.
//!
//! Servers and clients are processes on the loopback interface that keep everything in memory.
//! Compare the ratios: machines differ.

#[cfg(feature = "blobs")]
mod blobs;
#[path = "../../../tests/it/fleet/namespaces.rs"]
#[expect(dead_code, reason = "tests use the rest")]
mod namespaces;
mod node;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use namespaces::Namespaces;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

/// The allocator of the `evalmesh` program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Size of the large reply.
pub(crate) const LARGE: usize = 64 << 20;
/// Bytes per second of each holder's link.
const NARROW: u64 = 20 << 20;
const HOLDERS: usize = 4;
const ROUNDS: usize = 7;

/// CPU time of all live threads of a process.
pub(crate) fn cpu(pid: u32) -> Result<Duration, Failure> {
    let mut nanos = 0;
    for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let stat = std::fs::read_to_string(task?.path().join("schedstat"))?;
        nanos += stat.split(' ').next().unwrap_or_default().parse::<u64>()?;
    }
    Ok(Duration::from_nanos(nanos))
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// This program in another role. The process is killed when this is dropped.
pub(crate) struct Role {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Role {
    pub(crate) fn start(args: &[&str]) -> Result<Self, Failure> {
        Self::spawn(tokio::process::Command::new(std::env::current_exe()?).args(args))
    }

    /// As `start`, in a network namespace.
    fn start_in(namespace: &str, args: &[&str]) -> Result<Self, Failure> {
        let program = std::env::current_exe()?;
        Self::spawn(
            tokio::process::Command::new("ip")
                .args(["netns", "exec", namespace])
                .arg(program)
                .args(args),
        )
    }

    fn spawn(command: &mut tokio::process::Command) -> Result<Self, Failure> {
        let mut process = command
            .stdout(std::process::Stdio::piped())
            .stdin(std::process::Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let stdout = process.stdout.take().ok_or("no output")?;
        Ok(Self { process, lines: BufReader::new(stdout).lines() })
    }

    /// Its next line of output.
    pub(crate) async fn line(&mut self) -> Result<String, Failure> {
        Ok(self.lines.next_line().await?.ok_or("it said nothing")?)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id().unwrap_or_default()
    }
}

/// The times of a fetch in milliseconds: wall time, and CPU of both sides.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fetch {
    wall: f64,
    client: f64,
    server: f64,
}

impl Fetch {
    /// Runs a fetch from the server `pid` in this process, and prints its times.
    pub(crate) async fn print(
        pid: u32,
        fetch: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let (me, begin) = (std::process::id(), Instant::now());
        let before = (cpu(me)?, cpu(pid)?);
        fetch.await?;
        let wall = begin.elapsed();
        // The reply is recorded in the background, which counts too.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let after = (cpu(me)?, cpu(pid)?);
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        println!("{} {} {}", ms(wall), ms(after.0 - before.0), ms(after.1 - before.1));
        Ok(())
    }

    fn parse(line: &str) -> Result<Self, Failure> {
        let numbers: Vec<f64> = line.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        match numbers[..] {
            [wall, client, server] => Ok(Self { wall, client, server }),
            _ => Err(format!("no fetch: {line}").into()),
        }
    }
}

async fn fetched(client: &[&str]) -> Result<Fetch, Failure> {
    Fetch::parse(&Role::start(client)?.line().await?)
}

fn row(name: &str, fetches: &[Fetch]) -> f64 {
    let of = |pick: fn(&Fetch) -> f64| median(fetches.iter().map(pick).collect());
    let sums: Vec<f64> = fetches.iter().map(|fetch| fetch.client + fetch.server).collect();
    let (least, most) =
        (sums.iter().copied().fold(f64::MAX, f64::min), sums.iter().copied().fold(0.0, f64::max));
    let sum = median(sums);
    let (wall, client, server) = (of(|f| f.wall), of(|f| f.client), of(|f| f.server));
    println!(
        "{name:<12} {wall:>9.0} {client:>12.0} {server:>12.0} {sum:>8.0}   {least:.0} to {most:.0}"
    );
    sum
}

async fn cpu_part() -> Result<(), Failure> {
    let mut node = Role::start(&["node-server", "large"])?;
    let (node_at, node_pid) = (node.line().await?, node.pid().to_string());
    #[cfg(feature = "blobs")]
    let mut peer = Role::start(&["blobs-server"])?;
    #[cfg(feature = "blobs")]
    let (peer_at, peer_pid) = (peer.line().await?, peer.pid().to_string());
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        ours.push(fetched(&["node-client", "fetch", &node_pid, &node_at]).await?);
        #[cfg(feature = "blobs")]
        theirs.push(fetched(&["blobs-client", &peer_pid, &peer_at]).await?);
    }
    println!("64 MiB verified, {ROUNDS} rounds, medians; milliseconds");
    println!(
        "{:<12} {:>9} {:>12} {:>12} {:>8}   {}",
        "", "wall", "cpu client", "cpu server", "sum", "sums"
    );
    let ours = row("evalmesh", &ours);
    if !theirs.is_empty() {
        let theirs = row("iroh-blobs", &theirs);
        println!("evalmesh / iroh-blobs, cpu: {:.2} (at most 0.9)", ours / theirs);
    }
    Ok(())
}

async fn small_part() -> Result<(), Failure> {
    let mut node = Role::start(&["node-server", "both"])?;
    let (at, pid) = (node.line().await?, node.pid().to_string());
    let (mut alone, mut beside) = (Vec::new(), Vec::new());
    println!("small requests, microseconds; each line is a new client");
    println!(
        "{:>12} {:>12} {:>12} {:>12} {:>10}",
        "p50 alone", "p99 alone", "p50 during", "p99 during", "requests"
    );
    for _ in 0..ROUNDS {
        let line = Role::start(&["node-client", "small", &pid, &at])?.line().await?;
        let numbers: Vec<f64> = line.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        println!(
            "{:>12.0} {:>12.0} {:>12.0} {:>12.0} {:>10.0}",
            numbers[0], numbers[1], numbers[2], numbers[3], numbers[4]
        );
        alone.push(numbers[0]);
        beside.push(numbers[2]);
    }
    println!(
        "median of the p50: {:.0} alone, {:.0} during a fetch of 64 MiB",
        median(alone),
        median(beside)
    );
    Ok(())
}

/// Limits the links of the holders. The client is in the last namespace.
fn narrow_links() -> Result<Namespaces, Failure> {
    let namespaces = Namespaces::new(HOLDERS + 1)?;
    for holder in 0..HOLDERS {
        let (name, rate) = (namespaces.name(holder), format!("{}bit", NARROW * 8));
        let shape = [
            "-n", &name, "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", &rate, "burst",
            "128kb", "latency", "400ms",
        ];
        if !std::process::Command::new("tc").args(shape).status()?.success() {
            return Err("tc cannot limit a link".into());
        }
    }
    Ok(namespaces)
}

async fn holders_part() -> Result<(), Failure> {
    let namespaces = match narrow_links() {
        Ok(namespaces) => namespaces,
        Err(why) => {
            println!("no limited links ({why}), so several holders are not measured");
            return Ok(());
        }
    };
    let (mut holders, mut servers, mut rates) = (Vec::<Role>::new(), Vec::<String>::new(), vec![]);
    for count in [1, HOLDERS, HOLDERS, HOLDERS] {
        // All join the fleet of the first one.
        while holders.len() < count {
            let listen = format!("{}:0", Namespaces::address(holders.len()));
            let mut args = vec!["node-server", "large", &listen];
            args.extend(servers.first().and_then(|first| first.split_once(' ')).map(|it| it.1));
            let mut holder = Role::start_in(&namespaces.name(holders.len()), &args)?;
            servers.push(holder.line().await?);
            holders.push(holder);
        }
        let pid = holders[0].pid().to_string();
        let mut args = vec!["node-client", "fetch", &pid];
        args.extend(servers.iter().map(String::as_str));
        let mut client = Role::start_in(&namespaces.name(HOLDERS), &args)?;
        let fetch = Fetch::parse(&client.line().await?)?;
        let rate = LARGE as f64 / (1 << 20) as f64 / (fetch.wall / 1e3);
        println!(
            "{count} holders of 20 MiB/s each: {rate:.1} MiB/s, {:.0} ms of CPU at the asker",
            fetch.client
        );
        if count == HOLDERS {
            rates.push(rate);
        }
    }
    println!("four holders, median of three: {:.1} MiB/s", median(rates));
    // Processes end before their namespaces.
    drop(holders);
    Ok(())
}

async fn run(part: &str) -> Result<(), Failure> {
    if matches!(part, "cpu" | "all") {
        cpu_part().await?;
    }
    if matches!(part, "small" | "all") {
        small_part().await?;
    }
    if matches!(part, "holders" | "all") {
        holders_part().await?;
    }
    Ok(())
}

fn main() -> ExitCode {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let args: Vec<String> = std::env::args().skip(1).collect();
    let rest: Vec<&str> = args.iter().skip(1).map(String::as_str).collect();
    let result = match args.first().map_or("all", String::as_str) {
        "node-server" => runtime.block_on(node::serve(&rest)),
        "node-client" => runtime.block_on(node::client(&rest)),
        #[cfg(feature = "blobs")]
        "blobs-server" => blobs::runtime().block_on(blobs::serve()),
        #[cfg(feature = "blobs")]
        "blobs-client" => blobs::runtime().block_on(blobs::client(&rest)),
        part => runtime.block_on(run(part)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
