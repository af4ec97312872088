//! The programs of `tests/fixtures/strangers`: each costs its own limits and nothing else. While
//! one runs, an honest caller is answered as fast as before, and the node needs no more memory than
//! the limits say.
//!
//! The first line of each program says how it must end.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use evalmesh::error::EvalError;
use evalmesh::evaluator::gpu::{GpuConfig, GpuLimits};
use evalmesh::evaluator::wasm::worker::WorkerConfig;
use evalmesh::evaluator::wasm::{Compilation, WasmEvaluator, WasmLimits, WasmSetup};
use evalmesh::node::Node;
use evalmesh::request::{Program, Request};
use evalmesh::thread_pool::ThreadPool;

use crate::Check;
use crate::conformance::{ends_with, guests_in};
use crate::drivers::{Driver, config, program, request};

pub(crate) const CHECKS: &[Check] =
    &[("a stranger's program costs its own limits and nothing else", strangers)];

/// What a program may make the node hold, all limits together: memory, output, names, tables.
const HELD: u64 = 64 << 20;
/// What other processes of the machine may add. A stranger that is in the way adds its whole time
/// limit.
const OTHER_LOAD: Duration = Duration::from_millis(10);
/// How often a program may be asked again because the machine was busy with something else.
const TRIES: usize = 4;

fn node() -> Node {
    let limits = WasmLimits {
        memory: 16 << 20,
        output: 1 << 20,
        table_elements: 10_000,
        time: Duration::from_millis(500),
        ..WasmLimits::default()
    };
    let exe = std::env::current_exe().expect("this program");
    let worker = WorkerConfig { time: Duration::from_secs(2), ..WorkerConfig::new(exe) };
    let setup =
        WasmSetup { limits, compilation: Compilation::Worker(worker), ..WasmSetup::default() };
    let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let pool = ThreadPool::start("strangers", threads).expect("threads");
    let limits =
        GpuLimits { memory: 64 << 20, time: Duration::from_secs(1), ..GpuLimits::default() };
    let mut gpu = GpuConfig { limits, ..config(&[Driver::Lavapipe]) };
    // A software driver would take all processors, which a GPU does not.
    gpu.env.push(("LP_NUM_THREADS".into(), "1".into()));
    let node = Node::builder().evaluator(WasmEvaluator::with(pool, setup).expect("workers"));
    node.gpu(gpu).grant("eval".parse().expect("a name")).start().expect("a node in memory")
}

/// All of them, each with how it must end.
fn programs() -> Vec<(String, Request, String)> {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/strangers");
    let wasm = guests_in(&folder).into_iter();
    let mut all: Vec<_> = wasm
        .map(|guest| {
            let error = guest.get("error").expect("an error").to_owned();
            (guest.name, guest.request, error)
        })
        .collect();
    let shaders = fs::read_dir(folder).expect("the folder").map(|entry| entry.expect("one").path());
    for path in shaders.filter(|path| path.extension().is_some_and(|ending| ending == "wgsl")) {
        let text = fs::read_to_string(&path).expect("a shader");
        let (first, _) = text.split_once('\n').expect("lines");
        let error = first.strip_prefix("// error: ").expect("an error").to_owned();
        let name = path.file_name().expect("a name").to_string_lossy().into_owned();
        all.push((name, request(&program(&text, 64, 1), &[1; 64]), error));
    }
    assert!(all.len() > 15, "{} are too few to be all", all.len());
    all
}

/// An honest caller, who asks something new each time.
struct Honest<'a> {
    node: &'a Node,
    program: Program,
    asked: u32,
}

impl Honest<'_> {
    fn ask(&mut self) -> Duration {
        self.asked += 1;
        let request = Request::new(self.program.clone()).arg(self.asked.to_string());
        let start = Instant::now();
        self.node.eval_blocking(request).expect("an honest caller is answered");
        start.elapsed()
    }

    /// The median of the times that answers take while `goes_on`. `None` if there were too few.
    fn time(&mut self, goes_on: impl Fn(usize) -> bool) -> Option<Duration> {
        let mut times = Vec::new();
        while goes_on(times.len()) {
            times.push(self.ask());
        }
        times.sort();
        (times.len() >= 20).then(|| times[times.len() / 2])
    }
}

fn strangers() {
    let node = node();
    let work = "(module (func (export \"f\") (param i32) (result i32) (local i32)
        (loop $more
          (local.set 1 (i32.add (local.get 1) (i32.const 1)))
          (br_if $more (i32.lt_u (local.get 1) (i32.const 1000000))))
        (local.get 0)))";
    let program = Program::wasm(wat::parse_str(work).expect("a module")).entry("f");
    let mut honest = Honest { node: &node, program, asked: 0 };
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(node.devices()).expect("devices");
    for (name, mut request, error) in programs() {
        // On a slow machine too, it must get as far as the limit that is tested.
        if !error.contains("no answer within") {
            request = request.timeout(Duration::from_secs(30));
        }
        for round in 1..=TRIES {
            let usual = honest.time(|asked| asked < 50).expect("enough");
            let before = peak_memory();
            let ended = AtomicBool::new(false);
            let (outcome, during) = std::thread::scope(|scope| {
                let stranger = scope.spawn(|| {
                    let outcome = node.eval_blocking(request.clone());
                    ended.store(true, Ordering::Relaxed);
                    outcome
                });
                let during = honest.time(|_| !ended.load(Ordering::Relaxed));
                (stranger.join().expect("it does not panic"), during)
            });
            let outcome: Result<_, EvalError> = outcome.map(|answer| answer.reply);
            assert!(ends_with(&outcome, &error), "{name}: wanted `{error}`, found {outcome:?}");
            let held = peak_memory().saturating_sub(before);
            assert!(held <= HELD, "{name}: {} MiB", held >> 20);
            println!("   {name}: {usual:?}, then {during:?}; {} MiB", held >> 20);
            if during.is_none_or(|during| during <= usual * 2 + OTHER_LOAD) {
                break;
            }
            assert!(round < TRIES, "{name}: others wait {during:?} instead of {usual:?}");
        }
    }
    node.shutdown();
}

/// The most memory that this process had since the last call, in bytes.
fn peak_memory() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    drop(fs::write("/proc/self/clear_refs", "5"));
    kib.unwrap_or(0) * 1024
}
