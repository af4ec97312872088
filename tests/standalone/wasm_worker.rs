//! Tests of compilation in worker processes. This program is its own worker, so it cannot use the
//! usual test harness: `main` calls each check, and a failed assertion ends the process.

#![expect(clippy::disallowed_methods, reason = "these tests measure how long killing takes")]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use evalmesh::error::{EvalError, LimitHit, Refusal};
use evalmesh::evaluator::Job;
use evalmesh::evaluator::wasm::worker::WorkerConfig;
use evalmesh::evaluator::wasm::{AotConfig, Compilation, WasmEvaluator, WasmLimits, WasmSetup};
use evalmesh::evaluator::worker::enter_worker_role;
use evalmesh::reply::Reply;
use evalmesh::request::{Program, Request};
use evalmesh::thread_pool::ThreadPool;

#[cfg(target_os = "linux")]
#[path = "../support/attack.rs"]
mod attack;
#[path = "../support/conformance.rs"]
mod conformance;

fn main() {
    #[cfg(target_os = "linux")]
    attack::prepare();
    enter_worker_role();
    let checks: [(&str, fn()); 12] = [
        ("conformance programs run, compiled and from disk", conformance_programs_run),
        ("code from a worker runs, in both classes", code_from_a_worker_runs),
        ("native code from a worker is stored on disk", native_code_is_stored),
        ("a compilation beyond its time limit is killed", a_compilation_beyond_its_time_is_killed),
        ("a small program may not cost as much as a large one", a_small_program_with_much_code),
        ("a compilation beyond its memory limit ends", a_compilation_beyond_its_memory_is_ended),
        (
            "a caller does not wait for a compilation after its deadline",
            a_caller_does_not_wait_after_its_deadline,
        ),
        ("an executable that is no worker is an error", an_executable_that_is_no_worker),
        ("no worker outlives its evaluator", no_worker_outlives_its_evaluator),
        (
            "a worker has no environment and no open files",
            a_worker_has_no_environment_and_no_open_files,
        ),
        (
            "a worker that died without work is replaced",
            a_worker_that_died_without_work_is_replaced,
        ),
        ("an attack on the compiler reaches nothing", an_attack_on_the_compiler_reaches_nothing),
    ];
    let wanted = std::env::args().skip(1).find(|arg| !arg.starts_with("--"));
    for (name, check) in checks {
        if wanted.as_ref().is_none_or(|wanted| name.contains(wanted.as_str())) {
            check();
            println!("ok: {name}");
        }
    }
}

fn config() -> WorkerConfig {
    WorkerConfig::new(std::env::current_exe().expect("this program"))
}

fn evaluator(config: WorkerConfig, aot: Option<AotConfig>) -> Result<WasmEvaluator, EvalError> {
    let setup = WasmSetup {
        limits: WasmLimits::default(),
        compilation: Compilation::Worker(config),
        aot,
        remotes: Vec::new(),
    };
    WasmEvaluator::with(ThreadPool::start("test", 2).expect("threads"), setup)
}

fn run(evaluator: &WasmEvaluator, request: Request) -> Result<Reply, EvalError> {
    evaluator.evaluate(&Job::inline(request)?)
}

fn call(text: &str) -> Request {
    Request::new(Program::wasm(wat::parse_str(text).expect("a module")).entry("f"))
}

fn stdout(reply: &Reply) -> &[u8] {
    reply.stdout.as_ref().expect("a stdout").bytes().expect("inline")
}

fn code_from_a_worker_runs() {
    let evaluator = evaluator(config(), None).expect("workers");
    for n in 0..3 {
        let request = call(&format!("(module (func (export \"f\") (result i32) (i32.const {n})))"));
        let native =
            Request { class: WasmEvaluator::native_class().expect("a class"), ..request.clone() };
        for request in [request, native] {
            assert_eq!(
                stdout(&run(&evaluator, request).expect("a reply")),
                format!("{n}\n").as_bytes()
            );
        }
    }
    assert_eq!(evaluator.artifacts().compiled, 6);
    let refused = run(&evaluator, call("(module (func (export \"g\")))"));
    assert!(matches!(refused, Err(EvalError::Refused(Refusal::Entry { .. }))), "{refused:?}");
}

/// Runs the conformance programs twice: compiled by workers, and loaded from disk. `tests/it`
/// compiles them within the node.
fn conformance_programs_run() {
    let folder = tempfile::tempdir().expect("a folder");
    for from_disk in [false, true] {
        let aot = Some(AotConfig::new(folder.path().join("aot"), b"secret"));
        let evaluator = evaluator(config(), aot).expect("workers");
        // Programs with nested requests need a node.
        let asks = |request: &Request| {
            request.capabilities.iter().any(|capability| capability.as_str() == "eval")
        };
        let guests = conformance::guests().into_iter().filter(|guest| !asks(&guest.request));
        let wrong: Vec<_> = guests
            .filter_map(|guest| guest.check(&run(&evaluator, guest.request.clone())))
            .collect();
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        let report = evaluator.artifacts();
        assert_eq!(
            (report.compiled == 0, report.disk_hits > 0),
            (from_disk, from_disk),
            "{report}"
        );
    }
}

fn native_code_is_stored() {
    let folder = tempfile::tempdir().expect("a folder");
    let aot = || Some(AotConfig::new(folder.path().join("aot"), b"secret"));
    let request = || call("(module (func (export \"f\") (result i32) (i32.const 9)))");
    for (compiled, disk) in [(1, 0), (0, 1)] {
        let evaluator = evaluator(config(), aot()).expect("workers");
        assert_eq!(stdout(&run(&evaluator, request()).expect("a reply")), b"9\n");
        let report = evaluator.artifacts();
        assert_eq!((report.compiled, report.disk_hits), (compiled, disk));
    }
}

/// A valid program that takes seconds to compile: each function has the maximum number of loops.
fn costly_program() -> Request {
    let one = format!("(func (param i32) {})", "(loop (br_if 0 (local.get 0))) ".repeat(1_900));
    call(&format!("(module {} (func (export \"f\")))", one.repeat(30)))
}

fn a_compilation_beyond_its_time_is_killed() {
    let evaluator = evaluator(WorkerConfig { time: Duration::from_secs(1), ..config() }, None)
        .expect("workers");
    let limit = Err(EvalError::Limit(LimitHit::CompileTime { ms: 1000 }));
    let costly = costly_program();
    assert_eq!(run(&evaluator, costly.clone()), limit);
    assert_eq!(run(&evaluator, costly), limit);
    assert_eq!(evaluator.artifacts().ram_hits, 1, "the error is cached");
    run(&evaluator, call("(module (func (export \"f\")))")).expect("the next program compiles");
}

/// A valid program of some kilobytes with thousands of times as much native code: each of its calls
/// passes 128 values on.
fn a_small_program_with_much_code() {
    let (values, calls) = ("i64 ".repeat(128), "(call $g) ".repeat(4_000));
    let ty = format!("(param {values}) (result {values})");
    let results = (0..128).map(|at| format!("(local.get {at}) ")).collect::<Vec<_>>().concat();
    let bomb = call(&format!(
        "(module (func $g {ty} {results}) (func {ty} {results} {calls}) (func (export \"f\")))"
    ));
    let refused = run(&evaluator(config(), None).expect("workers"), bomb);
    let is_refused = match &refused {
        Err(EvalError::Refused(Refusal::TooLarge { rule, .. })) => rule == "native code in bytes",
        Err(EvalError::Limit(LimitHit::CompileTime { ms })) => *ms < 10_000,
        _ => false,
    };
    assert!(is_refused, "{refused:?}");
}

fn a_compilation_beyond_its_memory_is_ended() {
    let evaluator =
        evaluator(WorkerConfig { memory: 192 << 20, ..config() }, None).expect("workers");
    run(&evaluator, call("(module (func (export \"f\")))"))
        .expect("a small program compiles within it");
    let result = run(&evaluator, Request::new(Program::wasm(large_program()).entry("f")));
    assert_eq!(result, Err(EvalError::Limit(LimitHit::CompileMemory { bound: 192 << 20 })));
}

/// A function `f` and a data segment of 60 MB, which the compiler copies.
fn large_program() -> Vec<u8> {
    const LEN: u32 = 60_000_000;
    let leb = |value: u32| {
        (0..5_u32)
            .map(move |i| (value >> (7 * i)).to_le_bytes()[0] & 0x7f | if i < 4 { 0x80 } else { 0 })
    };
    let mut module = b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x07\x05\x01\x01f\0\0\
          \x0a\x04\x01\x02\0\x0b\x0b"
        .to_vec();
    module.extend(leb(LEN + 7));
    module.extend([1, 1]);
    module.extend(leb(LEN));
    module.resize(module.len() + LEN as usize, 7);
    module
}

fn a_caller_does_not_wait_after_its_deadline() {
    let evaluator = evaluator(WorkerConfig { time: Duration::from_secs(3), ..config() }, None)
        .expect("workers");
    let costly = costly_program();
    let start = Instant::now();
    let result = run(&evaluator, costly.timeout(Duration::from_millis(100)));
    assert_eq!(result, Err(EvalError::Limit(LimitHit::Deadline { ms: 100 })));
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}

fn an_executable_that_is_no_worker() {
    let missing = evaluator(WorkerConfig::new("/nowhere/evalmesh"), None);
    assert!(
        matches!(missing, Err(EvalError::Refused(Refusal::WorkerUnavailable(_)))),
        "{missing:?}"
    );
    // This one ends at once.
    let other = evaluator(WorkerConfig::new("/bin/true"), None).expect("it can be started");
    let result = run(&other, call("(module (func (export \"f\")))"));
    assert!(matches!(result, Err(EvalError::Failed(_))), "{result:?}");
}

/// The processes whose parent is this one.
fn children() -> Vec<PathBuf> {
    let me = std::process::id().to_string();
    let processes = std::fs::read_dir("/proc")
        .map(|entries| entries.flatten().map(|entry| entry.path()).collect());
    let is_child = |path: &PathBuf| {
        let stat = std::fs::read_to_string(path.join("stat")).unwrap_or_default();
        stat.rsplit_once(')')
            .and_then(|(_, rest)| rest.split_whitespace().nth(1))
            .is_some_and(|parent| parent == me)
    };
    let processes: Vec<PathBuf> = processes.unwrap_or_default();
    processes.into_iter().filter(is_child).collect()
}

/// Waits until no worker is left. Threads of a dropped evaluator, and their compilations, end
/// later.
fn wait_for_workers() {
    let start = Instant::now();
    while !children().is_empty() {
        assert!(start.elapsed() < Duration::from_mins(2), "{:?}", children());
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn no_worker_outlives_its_evaluator() {
    if !cfg!(target_os = "linux") {
        return;
    }
    wait_for_workers();
    let folder = tempfile::tempdir().expect("a folder");
    let files = folder.path().join("workers");
    let evaluator =
        evaluator(WorkerConfig { folder: Some(files.clone()), ..config() }, None).expect("workers");
    let count = |folder: &Path| std::fs::read_dir(folder).expect("a folder").count();
    assert_eq!((children().len(), count(&files)), (1, 1), "one worker and its file");
    run(&evaluator, call("(module (func (export \"f\")))")).expect("a reply");
    assert_eq!((children().len(), count(&files)), (1, 1), "the next worker");
    drop(evaluator);
    wait_for_workers();
    assert_eq!(count(&files), 0);
}

fn a_worker_has_no_environment_and_no_open_files() {
    if !cfg!(target_os = "linux") {
        return;
    }
    wait_for_workers();
    // A file that this process leaves open for those that it starts, as a shell may do.
    let inherited = tempfile::tempfile().expect("a file");
    #[cfg(target_os = "linux")]
    rustix::io::fcntl_setfd(&inherited, rustix::io::FdFlags::empty()).expect("an open file");
    let evaluator = evaluator(config(), None).expect("workers");
    let [worker] = &children()[..] else { panic!("one spare") };
    let read = |name: &str| std::fs::read_to_string(worker.join(name)).unwrap_or_default();
    let start = Instant::now();
    // It gives up system calls last, after a moment.
    while !read("status").lines().any(|line| line == "Seccomp:\t2") {
        assert!(start.elapsed() < Duration::from_secs(20), "{}", read("status"));
        std::thread::sleep(Duration::from_millis(5));
    }
    assert_eq!(read("environ"), "", "an empty environment");
    let open = std::fs::read_dir(worker.join("fd")).expect("its descriptors").flatten();
    let open: Vec<_> = open.map(|fd| std::fs::read_link(fd.path()).expect("a target")).collect();
    let harmless = |target: &PathBuf| {
        let target = target.to_string_lossy();
        target.starts_with("pipe:") || target == "/dev/null"
    };
    assert!(open.iter().all(harmless), "{open:?}");
    drop(evaluator);
}

/// The worker of this program runs code of an attacker while it compiles: see `attack`.
fn an_attack_on_the_compiler_reaches_nothing() {
    #[cfg(target_os = "linux")]
    {
        let folder = tempfile::tempdir().expect("a folder");
        let attacker = attack::install(folder.path());
        let free =
            std::process::Command::new(&attacker).arg(attack::FREE).output().expect("it runs");
        assert_eq!(String::from_utf8_lossy(&free.stdout), attack::EVERYTHING);
        let evaluator = evaluator(WorkerConfig::new(attacker), None).expect("workers");
        let refused = run(&evaluator, call("(module (func (export \"f\")))"));
        let told = "it reached: ".to_owned();
        assert_eq!(refused, Err(EvalError::Refused(Refusal::Malformed(told))));
    }
}

fn a_worker_that_died_without_work_is_replaced() {
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{Pid, Signal, kill_process};

        wait_for_workers();
        let evaluator = evaluator(config(), None).expect("workers");
        let [spare] = &children()[..] else { panic!("one spare") };
        let id = spare.file_name().and_then(|id| id.to_str()?.parse().ok()).and_then(Pid::from_raw);
        // As after a failed allocation.
        kill_process(id.expect("a process id"), Signal::ABORT).expect("it runs");
        let status = || std::fs::read_to_string(spare.join("status")).unwrap_or_default();
        while !status().contains("State:\tZ") {
            std::thread::sleep(Duration::from_millis(5));
        }
        run(&evaluator, call("(module (func (export \"f\")))")).expect("a reply");
    }
}
