//! The command line: processes and sockets on the loopback interface, with every exit code.

use std::fs;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use evalmesh::id::{ContentId, Digest};
use evalmesh::ledger::DirLock;

const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) fn evalmesh(args: &[&str]) -> Output {
    with_input(args, "")
}

/// Runs a command with this text on its standard input.
pub(crate) fn with_input(args: &[&str], input: &str) -> Output {
    let mut process = crate::support::evalmesh()
        .args(args)
        .env("EVALMESH_NO_DAEMON", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs");
    // Most commands end without reading it.
    drop(process.stdin.take().expect("a pipe").write_all(input.as_bytes()));
    process.wait_with_output().expect("it ends")
}

pub(crate) fn guest(name: &str) -> String {
    format!("{}/examples/guests/{name}.wasm", env!("CARGO_MANIFEST_DIR"))
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A free address to which a node can come back after a stop. A port that the system has chosen
/// may go to any other process meanwhile, so this one is below the range from which it chooses.
pub(crate) fn lasting_address() -> String {
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    loop {
        // Each process has a block of its own, in case the tests run twice at a time.
        let block = std::process::id() % 1000;
        let port = 10_000 + 20 * block + GIVEN.fetch_add(1, Ordering::Relaxed);
        let address = format!("127.0.0.1:{port}");
        if TcpStream::connect(&address).is_err() {
            return address;
        }
    }
}

/// A folder with the data directories of nodes.
pub(crate) struct Folder(tempfile::TempDir);

impl Folder {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary folder"))
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_string_lossy().into_owned()
    }

    pub(crate) fn up(&self, name: &str, more: &[&str]) -> Up {
        let data = self.path(name);
        let mut command = crate::support::evalmesh();
        command.args(["up", "--data", &data, "--no-mdns", "--patience", "5s"]);
        if !more.contains(&"--listen") {
            command.args(["--listen", "127.0.0.1:0"]);
        }
        let log = tempfile::NamedTempFile::new().expect("a temporary file");
        command.args(more).stderr(log.reopen().expect("it exists"));
        let mut up = Up { data, process: command.spawn().expect("it starts") };
        wait_for("the node to answer", || {
            if let Some(status) = up.process.try_wait().expect("it is a child") {
                let told = text(&fs::read(&log).expect("it exists"));
                panic!("the node `{name}` has ended with {status}: {told}");
            }
            evalmesh(&["status", "--data", &up.data]).status.success()
        });
        up
    }
}

pub(crate) struct Up {
    pub(crate) data: String,
    pub(crate) process: Child,
}

impl Drop for Up {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Up {
    pub(crate) fn status(&self) -> String {
        text(&evalmesh(&["status", "--verbose", "--data", &self.data]).stdout)
    }

    pub(crate) fn line(&self, name: &str) -> String {
        let status = self.status();
        status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap_or_default()
            .trim()
            .to_owned()
    }

    /// Makes an invitation.
    pub(crate) fn invite(&self, more: &[&str]) -> String {
        let output = evalmesh(&[&["invite", "--data", &self.data], more].concat());
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Invites the node of this data directory, whether it runs or not.
    pub(crate) fn let_in(&self, data: &str) {
        let output = with_input(&["join", "--data", data], &self.invite(&[]));
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    #[cfg(unix)]
    pub(crate) fn stop(mut self) {
        let pid = self.process.id().to_string();
        assert!(Command::new("kill").args(["-INT", &pid]).status().expect("kill runs").success());
        assert!(self.process.wait().expect("it ends").success(), "Ctrl-C is a clean end");
    }
}

#[expect(clippy::disallowed_methods, reason = "real processes take real time")]
pub(crate) fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < PATIENCE, "waited too long for {what}");
        sleep(Duration::from_millis(20));
    }
}

pub(crate) fn run(data: &str, more: &[&str]) -> (String, String, Option<i32>) {
    let mut args = vec!["run", "--verbose", "--entry", "queens", "--data", data];
    args.extend(more);
    let program = guest("queens");
    args.extend([&program, "6"]);
    let output = evalmesh(&args);
    (text(&output.stdout), text(&output.stderr), output.status.code())
}

#[cfg(unix)]
#[test]
fn an_answer_is_computed_once_then_fetched_then_read_from_disk() {
    let folder = Folder::new();
    let (a, b) = (folder.up("a", &[]), folder.up("b", &[]));
    a.let_in(&b.data);
    wait_for("the two to meet", || !a.line("peer").is_empty() && !b.line("peer").is_empty());
    let (out, line, code) = run(&a.data, &[]);
    assert_eq!((out.as_str(), code), ("4\n", Some(0)));
    assert!(line.starts_with("computed ") && line.lines().count() == 1, "{line}");
    let id = line.split(' ').nth(1).expect("the id").to_owned();
    wait_for("B to hear of it", || b.line("index").starts_with("1 "));
    let (out, line, _) = run(&b.data, &[]);
    let name = a.line("node")[..10].to_owned();
    assert_eq!(
        (out.as_str(), line.split(' ').take(2).collect::<Vec<_>>()),
        ("4\n", vec!["peer", name.as_str()])
    );
    let holders = evalmesh(&["holders", &id, "--data", &b.data, "--format", "json"]);
    assert!(text(&holders.stdout).contains(&a.line("node")[..64]), "{}", text(&holders.stderr));
    assert_eq!(evalmesh(&["holders", &"0".repeat(64), "--data", &b.data]).status.code(), Some(13));
    let peers = text(&evalmesh(&["peers", "--data", &b.data]).stdout);
    assert!(peers.lines().any(|line| line.contains(&name) && line.contains("alive")), "{peers}");
    assert!(run(&b.data, &[]).1.starts_with("ram "));
    assert!(
        run(&b.data, &["--fresh"]).1.starts_with("computed "),
        "--fresh computes although it is held"
    );
    assert_eq!(text(&evalmesh(&["get", &id, "--data", &b.data]).stdout), "4\n");
    a.stop();
    b.stop();
    let b = folder.up("b", &[]);
    assert!(run(&b.data, &[]).1.starts_with("disk "));
    assert!(run(&b.data, &["--cached-only"]).1.starts_with("ram "));
}

/// Where the newest entry about this request is in a segment: its id, and its payload `4`.
fn places(segment: &[u8], id: &str) -> (usize, usize) {
    let last = |needle: &[u8]| {
        segment.windows(needle.len()).rposition(|window| window == needle).expect("there")
    };
    let id: ContentId = id.parse().expect("an id");
    (last(id.as_bytes()), last(Digest::of(b"4\n").as_bytes()) + 36)
}

#[cfg(unix)]
#[test]
fn a_damaged_answer_is_fetched_from_another_holder() {
    for harm_payload in [true, false] {
        let folder = Folder::new();
        let (a, b) = (folder.up("a", &[]), folder.up("b", &[]));
        a.let_in(&b.data);
        wait_for("the two to meet", || !a.line("peer").is_empty() && !b.line("peer").is_empty());
        let id = run(&a.data, &[]).1.split(' ').nth(1).expect("the id").to_owned();
        // Another entry after it, since damage at the end looks like an interrupted write.
        let other = ["run", "--entry", "queens", "--data", &a.data, &guest("queens"), "5"];
        assert!(evalmesh(&other).status.success());
        wait_for("B to hear of both", || b.line("index").starts_with("2 "));
        assert!(run(&b.data, &[]).1.starts_with("peer "));
        let data = a.data.clone();
        a.stop();
        let path = format!("{data}/segments/{:020}.seg", 0);
        let mut bytes = fs::read(&path).expect("there");
        let (body, payload) = places(&bytes, &id);
        bytes[if harm_payload { payload } else { body }] ^= 1;
        fs::write(&path, bytes).expect("writes");
        let verified = evalmesh(&["ledger", "verify", "--data", &data]);
        assert_eq!(verified.status.code(), Some(26), "{}", text(&verified.stdout));

        let a = folder.up("a", &["--peer", &b.line("listening")]);
        wait_for("the two to meet again", || {
            !a.line("peer").is_empty() && !b.line("peer").is_empty()
        });
        wait_for("A to hear that B holds it", || !a.line("index").starts_with("0 "));
        let (out, line, _) = run(&a.data, &["--cached-only"]);
        assert_eq!(out, "4\n", "{line}");
        assert!(line.starts_with("peer "), "{line}");
        a.stop();
        b.stop();
        let a = folder.up("a", &[]);
        assert!(run(&a.data, &["--cached-only"]).1.starts_with("disk "), "it is held again");
    }
}

#[test]
fn two_nodes_find_each_other_through_a_third_one() {
    let folder = Folder::new();
    let [seed, b, c] = ["seed", "b", "c"].map(|name| folder.up(name, &[]));
    seed.let_in(&b.data);
    seed.let_in(&c.data);
    let name = |node: &Up| node.line("node")[..10].to_owned();
    wait_for("B to meet C", || b.status().contains(&format!("peer       {}", name(&c))));
    wait_for("C to meet B", || c.status().contains(&format!("peer       {}", name(&b))));
}

#[test]
fn a_wrong_peer_is_a_warning_and_the_others_are_asked() {
    let folder = Folder::new();
    let (seed, data) = (folder.up("seed", &[]), folder.path("other"));
    seed.let_in(&data);
    fs::remove_file(format!("{data}/known-peers")).expect("it knew one");
    let peers = folder.path("peers.txt");
    let lines = format!("no-such-host.invalid:7\nnonsense\n{}\n", seed.line("listening"));
    fs::write(&peers, lines).expect("written");
    let other = folder.up("other", &["--peers-file", &peers]);
    wait_for("the two to meet", || !other.line("peer").is_empty());
}

#[test]
fn run_remembers_without_a_running_node() {
    let folder = Folder::new();
    let data = folder.path("alone");
    assert!(run(&data, &[]).1.starts_with("computed "));
    assert!(run(&data, &[]).1.starts_with("disk "));
    let rot13 = with_input(&["run", "--data", &data, &guest("rot13")], "Permission");
    assert_eq!((text(&rot13.stdout).as_str(), rot13.status.code()), ("Crezvffvba", Some(0)));
}

#[test]
fn a_node_waits_for_a_command_that_uses_its_directory() {
    let folder = Folder::new();
    let data = folder.path("data");
    fs::create_dir(&data).expect("new");
    let command = DirLock::acquire(Path::new(&data)).expect("nobody else uses it");
    let ends = std::thread::spawn(move || {
        sleep(Duration::from_millis(500));
        drop(command);
    });
    folder.up("data", &[]);
    ends.join().expect("it ends");
}

#[test]
fn every_error_has_its_exit_code_and_a_hint() {
    let folder = Folder::new();
    let data = folder.path("data");
    let file = |name: &str, bytes: &[u8]| {
        fs::write(folder.path(name), bytes).expect("written");
        folder.path(name)
    };
    let garbage = file("garbage.wasm", b"this is no module");
    let trap = file(
        "trap.wasm",
        &wat::parse_str(r#"(module (func (export "f") unreachable))"#).expect("wat"),
    );
    let endless = file(
        "endless.wasm",
        &wat::parse_str(r#"(module (func (export "f") (loop br 0)))"#).expect("wat"),
    );
    let import =
        file("import.wasm", &wat::parse_str(r#"(module (import "env" "x" (func)))"#).expect("wat"));
    let not_a_folder = file("plain-file", b"");
    let nobody = "0".repeat(64);
    let damaged = folder.path("damaged");
    fs::create_dir(&damaged).expect("made");
    file("damaged/fleet", b"\x01garbage");
    let cases: &[(&str, &[&str], i32)] = &[
        ("missing module", &["run", "--data", &data, "/nowhere.wasm"], 127),
        ("malformed module", &["run", "--data", &data, &garbage], 125),
        ("unknown import", &["run", "--data", &data, &import], 125),
        ("a trap", &["run", "--entry", "f", "--data", &data, &trap], 134),
        ("endless", &["run", "--entry", "f", "--timeout", "300ms", "--data", &data, &endless], 125),
        ("a missing file", &["run", "--file", "/nowhere", "--data", &data, &trap], 125),
        ("not held", &["run", "--entry", "f", "--cached-only", "--data", &data, &endless], 125),
        ("an unknown option", &["run", "--no-such-option", &trap], 125),
        ("nobody holds it", &["get", &nobody, "--data", &data], 13),
        ("no node", &["status", "--data", &data], 15),
        ("not a directory", &["get", &nobody, "--data", &not_a_folder], 20),
        ("a damaged fleet", &["up", "--data", &damaged], 24),
        ("no node to invite", &["invite", "--data", &data], 15),
        ("usage", &["get"], 2),
    ];
    for (what, args, code) in cases {
        let output = evalmesh(args);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(*code), "{what}: {stderr}");
        assert!(output.stdout.is_empty(), "{what}: nothing on stdout");
        let from_clap = ["usage", "an unknown option"].contains(what);
        if !from_clap && *code != 134 {
            let last = stderr.lines().last().unwrap_or_default();
            assert!(last.starts_with("evalmesh: ") && last.contains("hint: "), "{what}: {stderr}");
        }
    }
}

#[test]
fn a_second_node_a_used_port_and_another_fleet_are_refused() {
    let folder = Folder::new();
    let (a, b) = (folder.up("a", &[]), folder.up("b", &[]));
    let other = folder.path("other");
    a.let_in(&other);
    let second = evalmesh(&["up", "--data", &a.data, "--no-mdns"]);
    assert_eq!(second.status.code(), Some(21), "{}", text(&second.stderr));
    assert!(text(&second.stderr).contains(&a.process.id().to_string()), "it names the process");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().map(|address| (taken, address.to_string())).expect("bound");
    let third = evalmesh(&["up", "--data", &other, "--no-mdns", "--listen", &taken.1]);
    assert_eq!(third.status.code(), Some(22), "{}", text(&third.stderr));
    b.invite(&[]);
    let stranger = folder.up("b2", &["--peer", &b.line("listening")]);
    a.let_in(&stranger.data);
    wait_for("the other fleet's node to be refused", || !stranger.line("refused").is_empty());
    assert!(b.line("peer").is_empty(), "a node of another fleet is not a peer");
    let left: Vec<PathBuf> =
        fs::read_dir(folder.0.path()).expect("readable").flatten().map(|e| e.path()).collect();
    assert!(
        left.iter().all(|path| path
            .extension()
            .is_none_or(|end| !end.to_string_lossy().starts_with("tmp")))
    );
}

#[test]
fn the_demo_finds_no_wrong_answer() {
    let output = evalmesh(&["demo"]);
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
    assert!(
        out.contains("10 computed, 13 fetched")
            && out.contains("8 replayed")
            && out.contains("0 wrong")
            && err.contains("B got the first of")
            && err.contains("on A"),
        "{out}{err}"
    );
}

#[test]
fn slots_are_kept_over_restarts() {
    let folder = Folder::new();
    let data = folder.path("data");
    let (rot13, wordfreq, licence) =
        (guest("rot13"), guest("wordfreq"), concat!(env!("CARGO_MANIFEST_DIR"), "/LICENSE-MIT"));
    let ran = |args: &[&str]| {
        let output = evalmesh(&[args, &["--data", &data]].concat());
        (text(&output.stdout), text(&output.stderr), output.status.code())
    };
    // Without a running node.
    let set = ran(&["slot", "set", "text/rot13", &rot13, "--kind", "shape", "--probe", licence]);
    assert!(set.2 == Some(0) && set.1.contains("version 1 of text/rot13"), "{}", set.1);
    assert!(
        ran(&["slot", "set", "text/rot13", &rot13, "--kind", "shape"]).1.contains("version 1"),
        "nothing changed"
    );
    let call = |more: &[&str], input: &str| {
        let args = [&["call", "--verbose", "--data", &data], more, &["text/rot13"]].concat();
        let output = with_input(&args, input);
        (text(&output.stdout), text(&output.stderr), output.status.code())
    };
    let called = call(&[], "Permission");
    assert!(called.0 == "Crezvffvba" && called.1.starts_with("computed "), "{}", called.1);
    // With a running node, which finds it.
    let node = folder.up("data", &[]);
    assert!(call(&["--kind", "shape"], "Permission").1.starts_with("disk "));
    assert!(
        ran(&["slot", "set", "text/rot13", &rot13, "--kind", "shape", "--memory", "10"])
            .1
            .contains("version 2")
    );
    assert_eq!(call(&[], "other").2, Some(125), "ten bytes of memory are too few");
    assert_eq!(ran(&["slot", "set", "words", &wordfreq, "--kind", "command"]).2, Some(0));
    assert!(node.line("wasm pool").contains("; 2 slots"), "{}", node.status());
    let json = ran(&["slot", "list", "--format", "json"]).0;
    assert!(json.contains("\"text/rot13\"") && json.contains("\"number\": 2"), "{json}");
    for (args, why) in [
        (
            &["slot", "set", "words", &wordfreq, "--kind", "shape"][..],
            "slot `words` is of kind command and cannot become shape",
        ),
        (&["slot", "set", "new", &wordfreq, "--kind", "filter"], "slot `new` of kind filter: "),
    ] {
        let refused = ran(args);
        assert!(refused.2 == Some(11) && refused.1.contains(why), "{args:?}: {}", refused.1);
    }
    for (args, why) in [
        (&["nothing"][..], "no slot `nothing` is registered"),
        (
            &["--kind", "filter", "words"],
            "slot `words` is of kind command and was called as filter",
        ),
    ] {
        let refused = evalmesh(&[&["call", "--data", &data], args].concat());
        assert!(refused.status.code() == Some(125) && text(&refused.stderr).contains(why));
    }
    assert!(ran(&["slot", "remove", "words"]).1.contains("removed words"));
    assert!(ran(&["slot", "remove", "words"]).1.contains("there is no slot words"));
    assert_eq!(ran(&["slot", "list"]).0.lines().count(), 1);
}

#[test]
fn published_code_is_used_only_if_its_signer_is_trusted() {
    let folder = Folder::new();
    let (maker, copies, queens) = (folder.path("maker"), folder.path("copies"), guest("queens"));
    let published =
        evalmesh(&["publish", &queens, "--to", &copies, "--source", "examples", "--data", &maker]);
    assert!(published.status.success(), "{}", text(&published.stderr));
    let file = text(&published.stdout).trim().to_owned();
    assert!(
        file.starts_with(&copies)
            && Path::new(&file).extension().is_some_and(|end| end == "bin")
            && Path::new(&file).is_file(),
        "{file}"
    );
    let said = text(&published.stderr);
    let signer = said.split_whitespace().nth(2).expect("a name").trim_end_matches(';').to_owned();
    let other = "ab".repeat(32);
    for (name, signer, source, line) in [
        ("lists", signer.as_str(), "examples", "hits: ram 0, disk 0, remote 1; compiled 0"),
        ("lists-another", &other, "examples", "miss: remote: signer not listed: 1"),
        ("wants-another", &signer, "elsewhere", "miss: remote: other provenance: 1"),
    ] {
        let node = folder.up(
            name,
            &["--artifacts", &copies, "--artifact-signer", signer, "--artifact-source", source],
        );
        assert_eq!(run(&node.data, &[]).0, "4\n");
        assert!(node.status().contains(line), "{name}: {}", node.status());
    }
    let alone = evalmesh(&["up", "--artifacts", &copies, "--data", &folder.path("none")]);
    assert_eq!(alone.status.code(), Some(2), "--artifacts needs --artifact-signer");
}

#[test]
fn capabilities_must_be_granted_and_limits_are_enforced() {
    let folder = Folder::new();
    let lattice = guest("lattice");
    let ask = |data: &str, more: &[&str]| {
        let output = evalmesh(&[&["run", "--data", data], more, &[&lattice, "5", "5"]].concat());
        (text(&output.stdout), text(&output.stderr), output.status.code())
    };
    let granting = folder.up("granting", &["--grant", "eval"]);
    assert_eq!(ask(&granting.data, &["--capability", "eval"]).0, "252\n");
    assert!(granting.line("answered").contains("35 computed"), "{}", granting.line("answered"));
    assert_eq!(ask(&granting.data, &[]).2, Some(125), "it did not ask for it");
    let strict = folder.up("strict", &[]);
    let refused = ask(&strict.data, &["--capability", "eval"]);
    assert!(
        refused.2 == Some(125) && refused.1.contains("capability `eval` is not granted here"),
        "{}",
        refused.1
    );
    let alone = folder.path("alone");
    assert_eq!(
        ask(&alone, &["--capability", "eval"]).0,
        "252\n",
        "without a running node every capability is granted"
    );
    for limit in [["--memory", "65536"], ["--output", "1"]] {
        let limited = ask(&folder.path("limited"), &["--capability", "eval", limit[0], limit[1]]);
        assert_eq!(limited.2, Some(125), "{limit:?}: {}", limited.1);
    }
}

/// `environ` is read from the memory of the process.
#[cfg(target_os = "linux")]
#[test]
fn other_processes_of_the_user_cannot_read_the_memory_of_a_node() {
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    // An administrator may read everything, so this thread and the node are none in that.
    let mut own = capabilities(None).expect("the rights of this thread");
    for right in [CapabilitySet::SYS_PTRACE, CapabilitySet::PERFMON, CapabilitySet::SYS_ADMIN] {
        let _ = rustix::thread::remove_capability_from_bounding_set(right);
        own.effective.remove(right);
        own.permitted.remove(right);
    }
    set_capabilities(None, own).expect("fewer rights");
    let folder = Folder::new();
    let node = folder.up("a", &[]);
    let environ = |id: u32| fs::read(format!("/proc/{id}/environ")).map(drop);
    let mut other = Command::new("sleep").arg("60").spawn().expect("it starts");
    let (of_other, of_node) = (environ(other.id()), environ(node.process.id()));
    other.kill().and_then(|()| other.wait()).expect("it ends");
    of_other.expect("the memory of any other process");
    assert_eq!(of_node.map_err(|error| error.kind()), Err(std::io::ErrorKind::PermissionDenied));
}

#[test]
fn the_help_lists_every_subcommand_in_a_group() {
    for args in [&["--help"][..], &["-h"], &["help"], &[]] {
        let output = crate::support::evalmesh().args(args).env("COLUMNS", "80").output();
        let output = output.expect("it runs");
        let help = text(&[output.stdout, output.stderr].concat());
        assert!(help.contains("\nFleet:\n  invite "), "{help}");
        assert!(!help.contains("\nOther:"), "add it to GROUPS in src/cli/help.rs:\n{help}");
        // clap does not wrap the summaries.
        let long = help.lines().find(|line| line.len() > 80);
        assert_eq!(long, None, "move a part of this into a second paragraph");
    }
}

#[test]
fn the_help_of_run_tells_options_of_commands_from_those_of_programs() {
    let help = text(&evalmesh(&["run", "-h"]).stdout);
    for (heading, options) in [
        ("Options:", ["--fresh", "--timeout", "--verbose"]),
        ("Options for native commands:", ["--explain", "--forget", "--local"]),
        ("Options for wasm and GPU programs:", ["--dir", "--json", "--output-dir"]),
    ] {
        let part = help.split("\n\n").find(|part| part.starts_with(heading)).expect(heading);
        assert!(options.iter().all(|option| part.contains(option)), "{part}");
    }
}

/// The binary depends on when mimalloc reserves memory and on how it reads its options.
#[cfg(target_os = "linux")]
#[test]
fn a_small_heap_has_no_huge_pages_but_commands_may_have_them() {
    use std::io::Read;

    if !rustix::process::geteuid().is_root() {
        return crate::support::skip("only root can read the memory map of evalmesh");
    }
    let mut command = crate::support::evalmesh();
    let mut process = command.args(["completions", "bash"]).stdout(Stdio::piped()).spawn().unwrap();
    // The rest of the script does not fit into the pipe, so the process stays.
    process.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let read = |pid: u32, name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap();
    let (mappings, status) = (read(process.id(), "smaps"), read(process.id(), "status"));
    process.kill().unwrap();
    process.wait().unwrap();

    // mimalloc's map of pages is smaller than the heap, and may have them if it is aligned.
    let field = |name| mappings.lines().filter_map(move |line| line.strip_prefix(name));
    let is_heap =
        |size: &str| size.trim_matches([' ', 'k', 'B']).parse::<u64>().unwrap() >= 32 << 10;
    let heaps: Vec<_> = field("Size:").zip(field("VmFlags:")).filter(|it| is_heap(it.0)).collect();
    assert!(!heaps.is_empty() && !heaps.iter().any(|it| it.1.contains(" hg")), "{heaps:?}");
    let setting = |status: &str| status.lines().find(|it| it.starts_with("THP_")).map(String::from);
    assert_eq!(setting(&status), setting(&read(std::process::id(), "status")));
}
