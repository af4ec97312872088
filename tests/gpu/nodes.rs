//! Tests of GPU programs with nodes and with the command line.

use std::path::Path;
use std::thread;
use std::time::Duration;

use evalmesh::error::{EvalError, LimitHit, Refusal};
use evalmesh::eval::{Answer, Origin};
use evalmesh::membership::Role;
use evalmesh::node::status::Status;
use evalmesh::node::{Network, Node};
use evalmesh::request::{Class, OutputName, Request, Slot, Source};

use crate::Check;
use crate::drivers::{COMMON, Driver, class, config, out, program, request, shader};

pub(crate) const CHECKS: &[Check] = &[
    ("a node records answers and no errors", a_node_remembers),
    ("callers with and without a runtime get the same answers", blocking_callers),
    ("an output of one program is an input of another one", a_graph),
    ("an answer of another class needs `--approximate`", approximate),
    ("a node without a device has a peer evaluate", placed),
    ("an evaluation at a peer ends after its caller has gone", placed_for_nobody),
    ("the command line evaluates shaders and manifests, and lists devices", the_command_line),
];

fn node(drivers: &[Driver]) -> Node {
    Node::builder().gpu(config(drivers)).start().expect("a node in memory")
}

fn ask(node: &Node, request: Request) -> Result<Answer, EvalError> {
    node.eval_blocking(request)
}

fn status(node: &Node) -> Status {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    runtime.block_on(node.status())
}

fn a_node_remembers() {
    let node = node(&[Driver::SwiftShader]);
    let before = status(&node).ledger.answers;
    assert_eq!(status(&node).gpu, "not looked for yet");
    let good = request(&program(&shader("b[id.x] = a[id.x] * 2u;"), 64, 1), &[21; 64]);
    let first = ask(&node, good.clone()).expect("an answer");
    assert_eq!(
        (first.origin, first.recorded, out(&first.reply)),
        (Origin::Computed, true, vec![42; 64])
    );
    assert_eq!(ask(&node, good.clone()).expect("an answer").origin, Origin::Ram);
    let after = status(&node);
    assert_eq!(
        (after.gpu.as_str(), after.device_classes.len(), after.ledger.answers - before),
        ("1 of 1 adapters may answer", 1, 1)
    );
    let mut endless = request(&program(&shader("loop { b[0] = 1u; }"), 64, 1), &[1]);
    endless.options.steps = Some(100);
    assert_eq!(ask(&node, endless), Err(EvalError::Limit(LimitHit::Steps { bound: 100 })));
    let unbound = program(&shader("b[0] = missing;"), 64, 1);
    assert!(matches!(
        ask(&node, request(&unbound, &[1])),
        Err(EvalError::Refused(Refusal::Shader(_)))
    ));
    assert_eq!(status(&node).ledger.answers - before, 1, "an error is never recorded");
    node.shutdown();
    let without = Node::builder().without_gpu().start().expect("a node");
    assert!(matches!(ask(&without, good), Err(EvalError::Refused(Refusal::NoEvaluator(_)))));
    assert_eq!(status(&without).gpu, "off");
    without.shutdown();
}

/// Two threads ask each question while a runtime asks others.
fn blocking_callers() {
    let node = node(&[Driver::Lavapipe]);
    let program = program(&shader("b[id.x] = a[0] + 1u;"), 64, 1);
    thread::scope(|scope| {
        for caller in 0..4_u32 {
            let (node, program) = (&node, &program);
            scope.spawn(move || {
                for n in 0..200 {
                    let n = (caller / 2) * 1000 + n;
                    let answer = node.eval_blocking(request(program, &[n])).expect("an answer");
                    assert_eq!(out(&answer.reply), [n + 1; 64]);
                }
            });
        }
        for n in 5000..5200 {
            let answer = ask(&node, request(&program, &[n])).expect("an answer");
            assert_eq!(out(&answer.reply), [n + 1; 64]);
        }
    });
    let status = status(&node);
    assert_eq!((status.answers.computed, status.in_flight), (600, 0));
    node.shutdown();
}

fn a_graph() {
    let node = node(&[Driver::Lavapipe]);
    let double = program(&shader("b[id.x] = a[id.x] * 2u;"), 64, 1);
    let first = request(&double, &[5; 64]);
    let output = Source::Output(Box::new(first), OutputName::File("out".parse().expect("a name")));
    let second = double
        .request()
        .expect("a program")
        .input(Slot::File("in".parse().expect("a name")), output);
    assert_eq!(out(&ask(&node, second).expect("an answer").reply), [20; 64]);
    node.shutdown();
}

fn approximate() {
    let node = node(&[Driver::Lavapipe, Driver::SwiftShader]);
    let sines = request(
        &program(&shader("b[id.x] = bitcast<u32>(sin(f32(id.x) + f32(a[0])));"), 64, 1),
        &[1],
    );
    let [one, other] = [Driver::Lavapipe, Driver::SwiftShader]
        .map(|driver| sines.clone().class(Class::Device(class(&COMMON, driver))));
    let tokio = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    tokio.block_on(node.devices()).expect("devices");
    let computed = ask(&node, one).expect("an answer");
    let mut approximate = other.clone();
    approximate.options.approximate = true;
    let near = ask(&node, approximate.clone()).expect("an answer");
    assert_eq!(
        (near.origin, near.id),
        (Origin::Ram, computed.id),
        "the other question's answer, under its name"
    );
    let exact = ask(&node, other).expect("an answer");
    assert_eq!(exact.origin, Origin::Computed, "whoever does not ask for it never gets it");
    assert_eq!(ask(&node, approximate).expect("an answer").id, exact.id, "its own comes first");
    node.shutdown();
}

/// Waits until a node holds an answer itself. Answers of peers are recorded in the background.
fn comes_to_hold(node: &Node, request: &Request) -> bool {
    let start = std::time::Instant::now();
    while start.elapsed() < std::time::Duration::from_secs(20) {
        if matches!(
            ask(node, request.clone()).expect("an answer").origin,
            Origin::Ram | Origin::Disk
        ) {
            return true;
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    false
}

/// Two connected nodes, of which one has a device.
fn able_and_unable() -> (Node, Node) {
    let listen = vec!["127.0.0.1:0".parse().expect("an address")];
    let network = Network { listen, mdns: false, ..Network::default() };
    let able = Node::builder()
        .gpu(config(&[Driver::SwiftShader]))
        .network(network.clone())
        .start()
        .expect("a node");
    let unable = Node::builder().without_gpu().network(network).start().expect("a node");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let invitation = runtime.block_on(able.invite(Role::Member, 1, Duration::from_mins(1)));
    runtime.block_on(unable.join(&invitation.expect("it invites"))).expect("it joins");
    able.prepare_devices();
    (able, unable)
}

/// Asks until the peer has offered its device, which it tests first.
fn ask_a_peer(unable: &Node, wanted: &Request) -> Answer {
    let start = std::time::Instant::now();
    loop {
        match ask(unable, wanted.clone()) {
            Ok(answer) => return answer,
            Err(EvalError::Refused(Refusal::NoEvaluator(_))) => {
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            Err(error) => panic!("{error}"),
        }
        assert!(start.elapsed() < std::time::Duration::from_secs(20), "no offer came");
    }
}

fn placed() {
    let (able, unable) = able_and_unable();
    let wanted = request(&program(&shader("b[id.x] = a[id.x] + 7u;"), 64, 1), &[1; 64]);
    let answer = ask_a_peer(&unable, &wanted);
    assert_eq!((answer.origin, out(&answer.reply)), (Origin::Peer(able.id()), vec![8; 64]));
    assert!(comes_to_hold(&unable, &wanted));
    assert!(comes_to_hold(&able, &wanted), "whoever computed it holds it");
    let sines = request(&program(&shader("b[id.x] = bitcast<u32>(cos(f32(id.x)));"), 64, 1), &[1]);
    let own = sines.clone().class(Class::Device(class(&COMMON, Driver::SwiftShader)));
    assert_eq!(ask(&unable, own).expect("an answer").origin, Origin::Peer(able.id()));
    let other = sines.clone().class(Class::Device(class(&COMMON, Driver::Lavapipe)));
    assert!(
        matches!(ask(&unable, other.clone()), Err(EvalError::Refused(Refusal::NoEvaluator(_)))),
        "nobody offers it"
    );
    let mut near = other;
    near.options.approximate = true;
    assert!(comes_to_hold(&unable, &near), "of a class that a peer offers");
    assert!(
        matches!(ask(&unable, sines), Err(EvalError::Refused(Refusal::ClassNotProven(_)))),
        "the peer's refusal is the caller's"
    );
    let mut here = request(&program(&shader("b[id.x] = a[id.x] + 9u;"), 64, 1), &[1; 64]);
    here.options.compute_locally = true;
    assert!(matches!(ask(&unable, here), Err(EvalError::Refused(Refusal::NoEvaluator(_)))));
    unable.shutdown();
    able.shutdown();
}

fn placed_for_nobody() {
    let (able, unable) = able_and_unable();
    ask_a_peer(&unable, &request(&program(&shader("b[id.x] = a[id.x] + 7u;"), 64, 1), &[1; 64]));
    let long = "var x = a[0]; for (var i = 0u; i < 250000000u; i++) { x = x * 1664525u + \
        i; } b[id.x & 63u] = x;";
    let long = program(&shader(long), 64, 60_000);
    let start = std::time::Instant::now();
    // One runs at the peer, and the others wait in its queue.
    std::thread::scope(|scope| {
        for n in 0..4 {
            let (unable, wanted) =
                (&unable, request(&long, &[n]).timeout(std::time::Duration::from_secs(1)));
            scope.spawn(move || {
                let late = ask(unable, wanted);
                assert!(
                    matches!(late, Err(EvalError::Limit(LimitHit::Deadline { .. }))),
                    "{late:?}"
                );
            });
        }
    });
    let next = request(&program(&shader("b[id.x] = a[id.x] + 8u;"), 64, 1), &[1; 64]);
    assert_eq!(out(&ask(&unable, next).expect("an answer").reply), [9; 64]);
    // Without cancellation it would run for a minute.
    assert!(start.elapsed() < std::time::Duration::from_secs(20), "{:?}", start.elapsed());
    unable.shutdown();
    able.shutdown();
}

fn evalmesh(folder: &Path, args: &[&str]) -> (i32, Vec<u8>, String) {
    let config = config(&[Driver::Lavapipe, Driver::Old]);
    let output = crate::support::evalmesh()
        .args(args)
        .env("EVALMESH_DATA", folder.join("data"))
        .env("EVALMESH_NO_DAEMON", "1")
        .envs(config.env)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("it runs");
    (
        output.status.code().unwrap_or(-1),
        output.stdout,
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

fn the_command_line() {
    let folder = tempfile::tempdir().expect("a folder");
    let (code, text, _) = evalmesh(folder.path(), &["devices"]);
    let text = String::from_utf8_lossy(&text);
    assert_eq!(code, 0);
    for wanted in [
        "sound",
        "class     gpu:llvmpipe",
        "fails the test `flat loop`",
        "install Mesa 25",
        "1 of 2 adapters",
    ] {
        assert!(text.contains(wanted), "no `{wanted}` in\n{text}");
    }
    let (_, json, _) = evalmesh(folder.path(), &["devices", "--format", "json"]);
    let value: serde_json::Value = serde_json::from_slice(&json).expect("JSON");
    assert_eq!(value["devices"].as_array().map(Vec::len), Some(2), "{value}");

    let text = folder.path().join("double.wgsl");
    std::fs::write(&text, shader("b[id.x] = a[id.x] * 2u;")).expect("a file");
    let text = text.to_str().expect("UTF-8");
    let (code, bytes, said) =
        evalmesh(folder.path(), &["run", "--bind", "0=u32:1,2,3", "--bind", "1=out:12", text]);
    assert_eq!((code, crate::drivers::words(&bytes)), (0, vec![2, 4, 6]), "{said}");
    let (code, _, said) = evalmesh(folder.path(), &["run", "--bind", "0=u32:1,2,3", text]);
    assert_eq!(code, 125, "{said}");
    let (code, _, said) = evalmesh(
        folder.path(),
        &["run", "--bind", "0=u32:1", "--bind", "1=out:12", "--class", "gpu:none:0", text],
    );
    assert!(code == 125 && said.contains("no device for"), "{code} {said}");

    let (code, cells, said) =
        evalmesh(folder.path(), &["run", "--verbose", "examples/gpu/automaton.toml"]);
    assert!(code == 0 && cells.len() == 65_536 && said.starts_with("computed"), "{code} {said}");
    let out = folder.path().join("stars");
    let (code, _, said) = evalmesh(
        folder.path(),
        &["run", "--output-dir", out.to_str().expect("UTF-8"), "examples/gpu/nbody.toml"],
    );
    assert!(code == 0 && out.join("places").is_file(), "{code} {said}");
    let (code, _, said) =
        evalmesh(folder.path(), &["run", "--class", "portable", "examples/gpu/nbody.toml"]);
    assert!(code == 125 && said.contains("floating-point"), "{code} {said}");
}
