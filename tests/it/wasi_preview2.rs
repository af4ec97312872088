//! WASI preview 2 commands. `world.component.wasm` was made by clang and wasm-tools.

use std::fs;
use std::process::Stdio;

use evalmesh::error::{EvalError, LimitHit};
use evalmesh::reply::{Reply, Status, TrapCode};
use evalmesh::{Node, Program, Request};

use crate::cli::{Folder, evalmesh, guest, text, wait_for, with_input};

fn run(request: Request) -> Result<Reply, EvalError> {
    let node = Node::builder().start().expect("a node in memory");
    node.eval_blocking(request).map(|answer| answer.reply)
}

fn world(name: &str) -> Request {
    let request = Request::new(Program::wasm(fs::read(guest(name)).expect("a program")));
    request.stdin("input").env("A", "b=c").file("d/e.txt", "e").expect("a path")
}

/// A command with these imports, whose `run` is `body`. `function` is a component function, which
/// the body calls as `$f` with the core type `ty`.
fn command(imports: &str, function: &str, ty: &str, body: &str) -> Vec<u8> {
    let text = format!(
        r#"(component {imports}
          (core module $memory (memory (export "memory") 1))
          (core instance $memory (instantiate $memory))
          (alias core export $memory "memory" (core memory $memory))
          (core func $f (canon lower (func {function}) (memory $memory)))
          (core module $main
            (import "" "memory" (memory 1))
            (import "" "f" (func $f {ty}))
            (func (export "run") (result i32) {body}))
          (core instance $main (instantiate $main
            (with "" (instance (export "memory" (memory $memory)) (export "f" (func $f))))))
          (func $run (result (result)) (canon lift (core func $main "run")))
          (instance $run (export "run" (func $run)))
          (export "wasi:cli/run@0.2.3" (instance $run)))"#
    );
    wat::parse_str(text).expect("a component")
}

#[test]
fn a_command_sees_what_the_same_module_sees_and_the_same_on_every_node() {
    let [module, first, second] =
        ["world", "world.component", "world.component"].map(|name| run(world(name)));
    let [module, first, second] = [module, first, second].map(|reply| reply.expect("a reply"));
    assert_eq!(first.answer(), second.answer());
    // The random bytes depend on the program.
    let lines = |reply: &Reply| -> Vec<String> {
        let stdout = text(reply.stdout.as_ref().and_then(|it| it.bytes()).expect("inline"));
        stdout.lines().filter(|line| !line.starts_with("random ")).map(str::to_owned).collect()
    };
    assert_eq!(lines(&first), lines(&module));
    assert!(lines(&first).contains(&"monotonic 3600000003000".to_owned()));
    assert_eq!((first.status, first.stderr), (Status::Exit(1), module.stderr));
    assert_eq!((first.files.len(), first.files), (2, module.files));

    let mut limited = world("world.component");
    limited.options.output = Some(100);
    assert_eq!(run(limited).map(drop), Err(LimitHit::Output { bound: 100 }.into()));
}

#[test]
fn the_command_line_reads_standard_input_only_for_a_command_that_reads_it() {
    let folder = Folder::new();
    let (data, program, exits) = (folder.path("data"), guest("world.component"), folder.path("x"));
    let ran = with_input(&["run", "--data", &data, &program], "12345");
    assert!(text(&ran.stdout).contains("stdin 5\n"), "{}", text(&ran.stderr));
    let set = evalmesh(&["slot", "set", "w", &program, "--kind", "command", "--data", &data]);
    assert!(set.status.success(), "{}", text(&set.stderr));
    assert!(text(&with_input(&["call", "--data", &data, "w"], "123").stdout).contains("stdin 3\n"));

    let exit = r#"(import "wasi:cli/exit@0.2.12"
        (instance $exit (export "exit-with-code" (func (param "status-code" u8)))))"#;
    let body = "(call $f (i32.const 7)) (i32.const 0)";
    fs::write(&exits, command(exit, r#"$exit "exit-with-code""#, "(param i32)", body))
        .expect("written");
    let mut run = crate::support::evalmesh();
    run.args(["run", "--no-daemon", "--data", &data, &exits]).stdin(Stdio::piped());
    let mut run = run.spawn().expect("it starts");
    wait_for("its end, with stdin open", || run.try_wait().expect("a child").is_some());
    assert_eq!(run.wait().expect("it has ended").code(), Some(7));
}

#[test]
fn handles_are_bounded() {
    let imports = r#"
        (import "wasi:io/streams@0.2.0"
          (instance $streams (export "output-stream" (type (sub resource)))))
        (alias export $streams "output-stream" (type $stream))
        (import "wasi:cli/stdout@0.2.0"
          (instance $stdout (export "get-stdout" (func (result (own $stream))))))"#;
    let body = "(loop $again (drop (call $f)) (br $again)) (i32.const 0)";
    let code = command(imports, r#"$stdout "get-stdout""#, "(result i32)", body);
    let reply = run(Request::new(Program::wasm(code))).expect("a reply");
    assert_eq!(reply.status, Status::Trap(TrapCode::Contract));
    assert!(text(reply.stderr.expect("a log").bytes().expect("inline")).contains("open handles"));
}

#[test]
fn sockets_are_not_supported() {
    let imports = r#"(import "wasi:sockets/tcp-create-socket@0.2.6" (instance $tcp
        (export "tcp-socket" (type $socket (sub resource)))
        (type $codes (enum "unknown" "access-denied" "not-supported"))
        (export "error-code" (type $code (eq $codes)))
        (export "create-tcp-socket" (func (result (result (own $socket) (error $code)))))))"#;
    // Fails unless the result is the third error code.
    let body = "(call $f (i32.const 0))
        (i64.ne (i64.load (i32.const 0)) (i64.const 0x200000001))";
    let code = command(imports, r#"$tcp "create-tcp-socket""#, "(param i32)", body);
    assert_eq!(run(Request::new(Program::wasm(code))).expect("a reply").status, Status::Exit(0));
}

#[test]
fn a_name_lookup_fails_and_in_version_2_traps() {
    let code = wat::parse_str(include_str!("../fixtures/name-lookup.wat")).expect("a component");
    let mut request = Request::new(Program::wasm(code));
    assert_eq!(run(request.clone()).expect("a reply").status, Status::Exit(0));
    request.program.abi = 2;
    assert_eq!(run(request).expect("a reply").status, Status::Trap(TrapCode::Contract));
}

#[test]
fn an_import_that_the_host_lacks_traps_only_when_it_is_called() {
    // Like the real interface, it has a resource of its own, and uses one of the host.
    let imports = r#"
        (import "wasi:io/poll@0.2.0" (instance $poll (export "pollable" (type (sub resource)))))
        (alias export $poll "pollable" (type $pollable))
        (import "wasi:http/types@0.2.0" (instance $http
          (export "pollable" (type (eq $pollable)))
          (export "fields" (type $fields (sub resource)))
          (export "[constructor]fields" (func (result (own $fields))))))"#;
    let [unused, called] = ["(i32.const 0)", "(call $f)"].map(|body| {
        let code = command(imports, r#"$http "[constructor]fields""#, "(result i32)", body);
        run(Request::new(Program::wasm(code))).expect("a reply")
    });
    assert_eq!(unused.status, Status::Exit(0));
    assert_eq!(called.status, Status::Trap(TrapCode::Contract));
    let log = called.stderr.expect("a log");
    let log = text(log.bytes().expect("inline"));
    assert!(log.contains("`[constructor]fields` of `wasi:http/types@0.2.0`"), "{log}");
}
