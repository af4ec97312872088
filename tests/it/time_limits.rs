//! How long a node lets a program run: the evaluator has a default, which a request may exceed.

use std::time::Duration;

use evalmesh::error::{EvalError, LimitHit};
use evalmesh::evaluator::wasm::{WasmEvaluator, WasmLimits};
use evalmesh::node::Node;
use evalmesh::request::{Program, Request};
use evalmesh::thread_pool::ThreadPool;

#[test]
fn a_program_runs_as_long_as_its_caller_allows() {
    let limits = WasmLimits { time: Duration::from_millis(50), ..WasmLimits::default() };
    let pool = ThreadPool::start("wasm", 1).expect("a thread");
    let wasm = WasmEvaluator::new(pool, limits).expect("an evaluator");
    let node = Node::builder().evaluator(wasm).start().expect("a node in memory");
    let endless = wat::parse_str(r#"(module (func (export "f") (loop br 0)))"#).expect("wat");
    let request = Request::new(Program::wasm(endless).entry("f"));
    let ends_after = |request| match node.eval_blocking(request) {
        Err(EvalError::Limit(LimitHit::Deadline { ms })) => ms,
        other => panic!("{other:?}"),
    };
    assert_eq!(ends_after(request.clone()), 50, "the default");
    assert_eq!(ends_after(request.clone().timeout(Duration::from_millis(10))), 10);
    assert_eq!(ends_after(request.timeout(Duration::from_millis(400))), 400);
    node.shutdown();
}
