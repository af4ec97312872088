//! The programs of `tests/fixtures/strangers`: each costs its own limits and nothing else. While
//! one runs, an honest caller is answered, and the node needs no more memory than the limits say.
//!
//! The first line of each program says how it must end.

use std::fs;
use std::time::Duration;

use evalmesh::Eval;
use evalmesh::error::EvalError;
use evalmesh::evaluator::gpu::{GpuConfig, GpuLimits};
use evalmesh::evaluator::wasm::worker::WorkerConfig;
use evalmesh::evaluator::wasm::{Compilation, WasmEvaluator, WasmLimits, WasmSetup};
use evalmesh::node::Node;
use evalmesh::reply::Reply;
use evalmesh::request::{Program, Request};
use evalmesh::thread_pool::ThreadPool;
use futures::executor::block_on;
use futures::future::{Either, select};

use crate::Check;
use crate::conformance::{ends_with, guests_in};
use crate::drivers::{Driver, config, program, request};

pub(crate) const CHECKS: &[Check] =
    &[("a stranger's program costs its own limits and nothing else", strangers)];

/// What a program may make the node hold, all limits together: memory, output, names, tables.
const HELD: u64 = 64 << 20;
/// Enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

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
    fn ask(&mut self) {
        self.asked += 1;
        let request = Request::new(self.program.clone()).arg(self.asked.to_string());
        self.node.eval_blocking(request.timeout(PATIENCE)).expect("an honest caller is answered");
    }

    /// Asks until a stranger's request has ended, and returns how it did.
    fn ask_beside(&mut self, stranger: Request) -> Result<Reply, EvalError> {
        let node = self.node;
        std::thread::scope(|scope| {
            let stranger = scope.spawn(|| node.eval_blocking(stranger));
            while !stranger.is_finished() {
                self.ask();
            }
            stranger.join().expect("it does not panic").map(|answer| answer.reply)
        })
    }

    /// Asks while a program that never ends may run for longer than an honest caller waits.
    fn overtake(&mut self, endless: Request) {
        let node = self.node;
        std::thread::scope(|scope| {
            let (asking, has_asked) = futures::channel::oneshot::channel::<()>();
            let stranger = Box::pin(node.eval(endless.timeout(PATIENCE * 10)));
            let is_overtaken =
                scope.spawn(|| matches!(block_on(select(stranger, has_asked)), Either::Right(_)));
            (0..200).for_each(|_| self.ask());
            drop(asking);
            assert!(is_overtaken.join().expect("it does not panic"), "the stranger has ended");
        });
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
    block_on(node.devices()).expect("devices");
    honest.ask();
    for (name, request, error) in programs() {
        let may_time_out = error.contains("no answer within");
        // On a slow machine too, it must get as far as the limit that is tested.
        let limited =
            if may_time_out { request.clone() } else { request.clone().timeout(PATIENCE) };
        let before = peak_memory();
        let outcome = honest.ask_beside(limited);
        assert!(ends_with(&outcome, &error), "{name}: wanted `{error}`, found {outcome:?}");
        let held = peak_memory().saturating_sub(before);
        assert!(held <= HELD, "{name}: {} MiB", held >> 20);
        println!("   {name}: {} MiB", held >> 20);
        if error == "no answer within" {
            honest.overtake(request);
            peak_memory(); // this peak must not hide the next one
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
