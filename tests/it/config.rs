//! `config.toml`: one configuration for `evalmesh up`, the background node and `Node::open`.

use std::fs;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use evalmesh::error::{EvalError, Refusal};
use evalmesh::eval::Origin;
use evalmesh::evaluator::{Done, Evaluator, Job};
use evalmesh::reply::Payload;
use evalmesh::request::{Engine, OutputName, Request, Slot, Source};
use evalmesh::{Eval, Node, Program};
use serde_json::{Value, json};

use crate::cli::{Folder, Up, evalmesh, guest, run, text, wait_for};

fn rows(args: &[&str]) -> Vec<Value> {
    let output = evalmesh(&[args, &["--format", "json"]].concat());
    assert!(output.status.success(), "{}", text(&output.stderr));
    let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    rows.map(|row| row.expect("JSON")).collect()
}

/// The value of a key, and the last part of its origin.
fn setting(data: &str, key: &str) -> (Value, String) {
    let rows = rows(&["config", "--data", data]);
    let row = rows.iter().find(|row| row["key"] == key).expect("a key");
    let origin = row["origin"].as_str().and_then(|origin| origin.rsplit('/').next());
    (row["value"].clone(), origin.expect("a text").to_owned())
}

fn status(data: &str) -> Value {
    rows(&["status", "--data", data]).remove(0)
}

fn with_file(folder: &Folder, name: &str, content: &str) -> String {
    let data = folder.path("data");
    fs::create_dir_all(&data).expect("a directory");
    fs::write(format!("{data}/{name}"), content).expect("written");
    data
}

#[tokio::test]
async fn an_agent_that_takes_over_listens_and_trusts_as_the_last_up_did() {
    let folder = Folder::new();
    let (a, b) = (folder.up("a", &[]), folder.up("b", &["--accept", "own"]));
    a.let_in(&b.data);
    let (data, listen) = (b.data.clone(), "127.0.0.1:");
    b.stop();
    let agent = Node::open(&data).await.expect("it opens");
    let addresses = status(&data)["addresses"].clone();
    let address = addresses[0].as_str().expect("an address");
    assert!(address.starts_with(listen) && !address.ends_with(":7117"), "{addresses}");
    assert!(run(&a.data, &[]).1.starts_with("computed "));
    wait_for("the announcement", || status(&data)["index_facts"] != 0);
    assert!(run(&data, &[]).1.starts_with("computed "), "the answer of a is not accepted");
    agent.close().await;
}

#[test]
fn the_options_of_up_hold_for_a_bare_up_and_for_the_background_node() {
    let folder = Folder::new();
    let peer = folder.up("peer", &[]);
    let first = folder.up("data", &[]);
    peer.let_in(&first.data);
    let data = first.data.clone();
    first.stop();
    let address = peer.line("listening");
    let options = ["--accept", "own", "--no-gpu", "--memory", "1MiB", "--peer", &address];
    folder.up("data", &options).stop();

    let mut bare = crate::support::evalmesh();
    let process = bare.args(["up", "--data", &data]).stderr(Stdio::null()).spawn();
    let bare = Up { data: data.clone(), process: process.expect("it starts") };
    wait_for("the node", || !bare.status().is_empty());
    let without_gpu = bare.line("gpu");
    assert_ne!(without_gpu, peer.line("gpu"));
    bare.stop();
    assert_eq!(setting(&data, "accept").0, "own");
    assert_eq!(setting(&data, "memory").0, "1MiB");

    // Only the saved `--peer` leads to the other node now.
    fs::remove_file(format!("{data}/known-peers")).expect("it has met one");
    let started = crate::support::evalmesh().args(["slot", "list", "--data", &data]).output();
    assert!(started.expect("it runs").status.success());
    wait_for("the peer", || !rows(&["peers", "--data", &data]).is_empty());
    let gpu = status(&data)["gpu"].clone();
    evalmesh(&["stop", "--data", &data]);
    assert_eq!(gpu, without_gpu);
}

#[tokio::test]
async fn the_settings_files_of_the_last_release_move_into_the_configuration() {
    let folder = Folder::new();
    let saved = r#"{"listen":["127.0.0.1:0"],"no_mdns":true,"accept":{"Only":[]}}"#;
    with_file(&folder, "disk-budget", "53687091200\n");
    let data = with_file(&folder, "up.json", saved);
    let expected = [
        ("listen", json!(["127.0.0.1:0"]), "up.json"),
        ("mdns", json!(false), "up.json"),
        ("accept", json!("own"), "up.json"),
        ("disk_budget", json!("50GiB"), "disk-budget"),
    ];
    for (key, value, origin) in &expected {
        assert_eq!(setting(&data, key), (value.clone(), (*origin).to_owned()));
    }
    Node::open(&data).await.expect("it opens").close().await;
    for (key, value, _) in &expected {
        let (found, origin) = setting(&data, key);
        assert!(found == *value && origin.starts_with("config.toml:"), "{found} {origin}");
    }
    let file = fs::read_to_string(format!("{data}/config.toml")).expect("it is there");
    let comments: Vec<_> = file.lines().filter(|it| it.is_empty() || it.starts_with('#')).collect();
    assert_eq!(comments.join("\n") + "\n", text(&evalmesh(&["config", "--default"]).stdout));
    with_file(&folder, "config.toml", "");
    assert_eq!(setting(&data, "accept"), (json!("members"), "default".to_owned()));
}

#[test]
fn a_variable_overrides_the_file_and_is_not_saved() {
    let folder = Folder::new();
    let data = with_file(&folder, "config.toml", "name = 'desk'\n");
    let with_variable = |args: &[&str]| {
        let mut command = crate::support::evalmesh();
        command.args(args).args(["--data", &data]).env("EVALMESH_NAME", "attic");
        text(&command.env("EVALMESH_NO_DAEMON", "1").output().expect("it runs").stdout)
    };
    let shown = with_variable(&["config"]);
    let line = shown.lines().find(|line| line.starts_with("name = \"attic\""));
    assert!(line.is_some_and(|line| line.ends_with("# EVALMESH_NAME")), "{shown}");
    with_variable(&["slot", "list"]);
    assert_eq!(setting(&data, "name"), (json!("desk"), "config.toml:1".to_owned()));
}

#[tokio::test]
async fn an_unknown_key_stops_every_kind_of_node_and_names_the_nearest() {
    let folder = Folder::new();
    let data = with_file(&folder, "config.toml", "mdns = false\nacept = 'own'\n");
    let expected = "config.toml:2: unknown key `acept`; the nearest is `accept`";
    for args in [&["config"][..], &["up"], &["slot", "list"]] {
        let output = crate::support::evalmesh().args(args).args(["--data", &data]).output();
        let output = output.expect("it runs");
        assert!(text(&output.stderr).contains(expected), "{args:?}: {}", text(&output.stderr));
        assert_eq!(output.status.code(), Some(20), "{args:?}");
    }
    let error = Node::open(&data).await.expect_err("it is refused");
    assert!(error.to_string().contains(expected), "{error}");
}

#[test]
fn peers_learn_the_name_of_a_machine() {
    let folder = Folder::new();
    let (a, b) = (folder.up("a", &["--name", "Büro 2"]), folder.up("b", &[]));
    a.let_in(&b.data);
    let host = text(&crate::support::command("uname").arg("-n").output().expect("it runs").stdout);
    for (node, own, other) in [(&a, "Büro 2", host.trim()), (&b, host.trim(), "Büro 2")] {
        assert_eq!(node.line("name"), own);
        let peers = || rows(&["peers", "--data", &node.data]);
        wait_for("the name", || peers().iter().any(|peer| peer["name"] == other));
        assert!(text(&evalmesh(&["peers", "--data", &node.data]).stdout).contains(other));
    }
}

#[test]
fn the_compiler_has_the_memory_of_the_configuration() {
    let folder = Folder::new();
    let data = with_file(&folder, "config.toml", "compile_memory = '1MiB'");
    let (_, told, code) = run(&data, &[]);
    assert!(code == Some(125) && told.contains("compil"), "{told}");
    with_file(&folder, "config.toml", "compile_memory = '8GiB'\ncompile_time = '10m'");
    assert_eq!(run(&data, &[]).2, Some(0));
}

#[tokio::test]
async fn the_pool_has_the_size_of_the_configuration() {
    let folder = Folder::new();
    let node = Node::open(with_file(&folder, "config.toml", "wasm_instances = 2")).await;
    let node = node.expect("it opens");
    let endless =
        wat::parse_str(include_str!("../fixtures/strangers/endless.wat")).expect("a module");
    let share_in_use = async {
        loop {
            let wasm = node.status().await.expect("a status").wasm.expect("an evaluator");
            if wasm.instances > 0.0 {
                return wasm.instances;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        ended = node.eval(Request::new(Program::wasm(endless))) => panic!("{ended:?}"),
        share = share_in_use => assert!((share - 0.5).abs() < 0.01, "{share}"),
    }
}

/// Refuses wasm programs as a build without the feature `wasm` does, and counts them.
struct NoWasm(Arc<AtomicU64>);

impl Evaluator for NoWasm {
    fn engine(&self) -> Engine {
        Engine::Wasm
    }

    fn version(&self) -> String {
        "none".to_owned()
    }

    fn admit(&self, _: &Request) -> Result<(), EvalError> {
        Ok(())
    }

    fn start(&self, _: Job, done: Done) {
        self.0.fetch_add(1, Ordering::Relaxed);
        done(Err(Refusal::NoEvaluator(Engine::Wasm).into()));
    }
}

#[test]
fn a_wasm_program_runs_and_is_remembered_although_the_owner_cannot_run_it() {
    let (folder, refused) = (Folder::new(), Arc::<AtomicU64>::default());
    let data = folder.path("data");
    let owner = Node::builder().data_dir(&data).control().evaluator(NoWasm(Arc::clone(&refused)));
    let owner = owner.start().expect("it starts");
    let (first, second) = (run(&data, &[]), run(&data, &[]));
    assert!(first.2 == Some(0) && first.1.starts_with("computed "), "{first:?}");
    assert_eq!((second.0, second.2), (first.0, Some(0)));
    assert_eq!(refused.load(Ordering::Relaxed), 1, "the second answer is the recorded one");
    let compiled = fs::read_dir(format!("{data}/aot")).expect("a directory");
    assert_eq!(compiled.count(), 1, "the next command need not compile it again");
    owner.shutdown();
}

#[tokio::test]
async fn inputs_of_every_kind_reach_a_program_that_the_owner_cannot_run() {
    let folder = Folder::new();
    let data = folder.path("data");
    let eval = || "eval".parse().expect("a name");
    let owner = Node::builder().data_dir(&data).control().evaluator(NoWasm(Arc::default()));
    let owner = owner.grant(eval()).start().expect("it starts");
    let client = Node::open(&data).await.expect("it opens");
    let request = |name| Request::new(Program::wasm(fs::read(guest(name)).expect("a program")));

    let stored = client.write_payload(&b"Hello"[..]).await.expect("it is stored");
    let once = request("rot13").input(Slot::Stdin, Source::Payload(Payload::Stored(stored)));
    let output = Source::Output(Box::new(once.clone()), OutputName::Stdout);
    let twice = request("rot13").input(Slot::Stdin, output);
    let answer = client.eval(twice.clone()).await.expect("an answer");
    assert_eq!(answer.reply.stdout, Some(Payload::Inline("Hello".into())));
    assert!(answer.recorded);
    for request in [once, twice] {
        assert_ne!(owner.eval(request).await.expect("it is recorded").origin, Origin::Computed);
    }

    let mut nesting = request("lattice");
    nesting.args = vec!["2".to_owned(), "2".to_owned()];
    nesting.capabilities.insert(eval());
    let answer = client.eval(nesting).await.expect("an answer");
    assert_eq!(owner.explain(answer.id).await.expect("a record").upstream.len(), 2);
    client.close().await;
    owner.close().await;
}
